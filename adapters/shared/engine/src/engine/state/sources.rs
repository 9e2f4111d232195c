//! The sources of a route: their backlogs, their order of admission, and their acknowledgements.

use std::collections::VecDeque;
use std::ops::Index;
use std::time::Duration;

use slab::Slab;
use tokio::time::Instant;

use super::saturation::WindowUse;
use super::{Entry, Pause, PendingMessage, SourceId, SourceOptions};
use crate::engine::ack::{Ack, AckAction};
use crate::engine::settings::WhenSlow;
use crate::message::outcome::Outcome;

/// How long a route may take no message of a source that [slows down](crate::MaxWait::WhileMoving).
/// The MQTT listener drops QoS 0 after a second, and a path after 0.7 s.
pub(super) const STARVED_AFTER: Duration = Duration::from_millis(500);

/// The sources of a route. Other modules can read a [`Source`], but not change it.
#[derive(Debug, Default)]
pub(crate) struct Sources {
    slab: Slab<Source>,
    /// Exactly the sources with a backlog, each once, in round-robin order.
    blocked: VecDeque<SourceId>,
    /// Every source with `is_notified`. May also hold sources that have since polled or left.
    notified: Vec<SourceId>,
    /// The one-way messages in all backlogs whose senders rely on the route.
    reliable: usize,
    /// Set while the route is suspended, with the extent of its pause.
    suspension: Option<Pause>,
}

#[derive(Debug, Default)]
pub(crate) struct Source {
    pub(super) options: SourceOptions,
    pub(super) backlog: VecDeque<PendingMessage>,
    pub(super) backlog_bytes: usize,
    /// Admitted requests that the handle has not started yet.
    pub(super) requests: Vec<PendingMessage>,
    /// The number of entries that refer to this source.
    pub(super) entries: usize,
    window_use: WindowUse,
    /// Whether the source has reported that it could send more without an acknowledgement.
    has_room: bool,
    acks: Vec<Ack>,
    /// Whether the source has something new to poll.
    is_notified: bool,
    /// Whether the source would drop messages of its backlog, which a stopped route must keep.
    must_spool: bool,
    /// When the backlog began or last moved. Once the source is starved, this stays until the
    /// backlog is empty, so that all of it goes to the spool.
    moved_at: Option<Instant>,
}

impl Source {
    fn is_starved(&self, now: Instant) -> bool {
        self.moved_at.is_some_and(|at| at + STARVED_AFTER <= now)
    }

    /// Returns whether the route may admit this source's messages while others have to wait.
    const fn has_priority(&self) -> bool {
        matches!(self.options.when_slow, WhenSlow::Spool) || self.options.replay || self.must_spool
    }
}

impl Sources {
    pub(crate) fn add(&mut self, options: SourceOptions) -> SourceId {
        self.slab.insert(Source {
            options,
            ..Source::default()
        })
    }

    pub(super) fn remove(&mut self, id: SourceId) -> Source {
        self.blocked.retain(|other| *other != id);
        self.reliable -= count_reliable(&self.slab[id].backlog);
        self.slab.remove(id)
    }

    pub(super) fn options(&self, id: SourceId) -> SourceOptions {
        self.slab[id].options
    }

    /// Returns what the source of an entry wants if the entry is late.
    pub(super) fn when_slow(&self, entry: &Entry) -> WhenSlow {
        let of_source = |id| self.options(id).when_slow;
        entry
            .ownership
            .source()
            .map_or(WhenSlow::AsPlanned, of_source)
    }

    pub(super) fn set_options(&mut self, id: SourceId, options: SourceOptions) {
        self.slab[id].options = options;
    }

    /// Sets whether a source's backlog is admitted like that of one that spools when slow.
    pub(super) fn set_must_spool(&mut self, id: SourceId, must_spool: bool) {
        self.slab[id].must_spool = must_spool;
    }

    /// Returns whether a source that [must spool](Self::set_must_spool) still has a backlog.
    pub(super) fn has_backlog_to_spool(&self, id: SourceId) -> bool {
        let source = &self.slab[id];
        source.must_spool && !source.backlog.is_empty()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Source> {
        self.slab.iter().map(|(_, source)| source)
    }

    /// Returns the backlogs, for changes that affect neither their size nor their senders.
    pub(super) fn backlogs_mut(&mut self) -> impl Iterator<Item = &mut VecDeque<PendingMessage>> {
        self.slab.iter_mut().map(|(_, source)| &mut source.backlog)
    }

    /// Returns the sources that have a backlog.
    pub(super) fn blocked(&self) -> impl ExactSizeIterator<Item = &Source> {
        self.blocked.iter().map(|id| &self.slab[*id])
    }

    pub(crate) fn blocked_count(&self) -> usize {
        self.blocked.len()
    }

    pub(super) fn has_backlog(&self) -> bool {
        !self.blocked.is_empty()
    }

    /// Returns whether a backlog has a one-way message whose sender relies on the route.
    pub(super) const fn has_reliable_pending(&self) -> bool {
        self.reliable > 0
    }

    /// Moves `batch` to the end of a source's backlog.
    pub(super) fn append(
        &mut self,
        id: SourceId,
        batch: &mut VecDeque<PendingMessage>,
        now: Instant,
    ) {
        if batch.is_empty() {
            return;
        }
        let source = &mut self.slab[id];
        self.reliable += count_reliable(batch);
        source.backlog_bytes += batch.iter().map(|message| message.size).sum::<usize>();
        if source.backlog.is_empty() {
            std::mem::swap(&mut source.backlog, batch);
            source.moved_at = Some(now);
            self.blocked.push_back(id);
        } else {
            source.backlog.append(batch);
        }
    }

    /// Moves a source to the front if it has priority and a backlog.
    pub(super) fn prioritize(&mut self, id: SourceId) {
        let source = &self.slab[id];
        if source.has_priority() && !source.backlog.is_empty() {
            self.blocked.retain(|other| *other != id);
            self.blocked.push_front(id);
        }
    }

    /// Returns the next message to admit, and the options of its source.
    pub(super) fn peek(&self) -> Option<(&PendingMessage, SourceOptions)> {
        let source = &self.slab[*self.blocked.front()?];
        let mut options = source.options;
        if source.must_spool {
            options.when_slow = WhenSlow::Spool;
        }
        Some((source.backlog.front()?, options))
    }

    /// Returns whether the source of the next message has waited for [`STARVED_AFTER`].
    pub(super) fn is_next_starved(&self, now: Instant) -> bool {
        let next = self.blocked.front();
        next.is_some_and(|id| self.slab[*id].is_starved(now))
    }

    /// Moves the source of the next message to the back.
    pub(super) fn skip_turn(&mut self) {
        self.blocked.rotate_left(1);
    }

    /// Takes the message that `peek` returns. Its source moves to the back, unless it has priority.
    #[inline]
    pub(super) fn pop(&mut self, now: Instant) -> Option<(SourceId, PendingMessage)> {
        let id = *self.blocked.front()?;
        let source = &mut self.slab[id];
        let message = source.backlog.pop_front()?;
        source.backlog_bytes -= message.size;
        if source.moved_at != Some(now) && !source.is_starved(now) {
            source.moved_at = Some(now);
        }
        if is_reliable(&message) {
            self.reliable -= 1;
        }
        if source.backlog.is_empty() {
            self.blocked.pop_front();
        } else if self.blocked.len() > 1 && !source.has_priority() {
            self.blocked.rotate_left(1);
        }
        self.notify(id);
        Some((id, message))
    }

    /// Takes the matching messages out of a backlog, and notifies its source.
    pub(super) fn remove_from_backlog(
        &mut self,
        id: SourceId,
        mut remove: impl FnMut(&PendingMessage) -> bool,
    ) -> VecDeque<PendingMessage> {
        let source = &mut self.slab[id];
        let backlog = std::mem::take(&mut source.backlog).into_iter();
        let (removed, remaining): (VecDeque<_>, _) = backlog.partition(|message| remove(message));
        source.backlog = remaining;
        self.reliable -= count_reliable(&removed);
        source.backlog_bytes -= removed.iter().map(|message| message.size).sum::<usize>();
        if source.backlog.is_empty() {
            self.blocked.retain(|other| *other != id);
        }
        self.notify(id);
        removed
    }

    /// Reports the outcome of a message that `remove_from_backlog` has returned.
    pub(super) fn report(
        &mut self,
        id: SourceId,
        message: &PendingMessage,
        action: AckAction,
        outcome: Outcome,
    ) {
        if let Some(tag) = message.tag {
            self.slab[id].acks.push(Ack {
                tag,
                action,
                outcome,
            });
        }
    }

    /// Hands an admitted request back to its source, which `pop` has notified.
    pub(super) fn push_request(&mut self, id: SourceId, request: PendingMessage) {
        self.slab[id].requests.push(request);
    }

    /// Records that a source waits for the outcome of one more entry.
    pub(super) fn add_entry(&mut self, id: SourceId) {
        let source = &mut self.slab[id];
        source.entries += 1;
        source.window_use.on_arrival(source.entries);
    }

    /// Records the size of a source's window while that is full.
    pub(crate) fn set_full_window(&mut self, id: SourceId, size: Option<usize>) {
        self.slab[id].window_use.known_full = size;
    }

    pub(crate) fn set_has_room(&mut self, id: SourceId, has_room: bool) {
        self.slab[id].has_room = has_room;
    }

    /// Returns whether some sources wait for acknowledgements, and all of those could send more.
    pub(super) fn have_room(&self) -> bool {
        let mut waiting = self.iter().filter(|source| source.entries > 0).peekable();
        waiting.peek().is_some() && waiting.all(|source| source.has_room)
    }

    /// Samples the window of each source, and returns the total size of those that stay full.
    pub(super) fn sample_windows(&mut self) -> usize {
        self.slab
            .iter_mut()
            .filter_map(|(_, source)| source.window_use.sample(source.entries))
            .sum()
    }

    /// Reports the outcome of an entry that `add_entry` has counted.
    #[inline]
    pub(super) fn acknowledge_entry(&mut self, id: SourceId, ack: Ack) {
        let source = &mut self.slab[id];
        source.entries -= 1;
        source.acks.push(ack);
        self.notify(id);
    }

    /// Takes a source's acknowledgements and admitted requests, and returns the size of its
    /// backlog.
    pub(crate) fn poll(
        &mut self,
        id: SourceId,
        acks: &mut Vec<Ack>,
        requests: &mut Vec<PendingMessage>,
    ) -> (usize, usize) {
        let source = &mut self.slab[id];
        source.is_notified = false;
        acks.append(&mut source.acks);
        requests.append(&mut source.requests);
        self.backlog_size(id)
    }

    /// Returns the number and the size of the messages in a source's backlog.
    pub(crate) fn backlog_size(&self, id: SourceId) -> (usize, usize) {
        let source = &self.slab[id];
        (source.backlog.len(), source.backlog_bytes)
    }

    /// Returns the next source that has something new to poll.
    pub(crate) fn poll_notified(&mut self) -> Option<SourceId> {
        loop {
            let id = self.notified.pop()?;
            if let Some(source) = self.slab.get_mut(id)
                && source.is_notified
            {
                source.is_notified = false;
                return Some(id);
            }
        }
    }

    fn notify(&mut self, id: SourceId) {
        let source = &mut self.slab[id];
        if !source.is_notified {
            source.is_notified = true;
            self.notified.push(id);
        }
    }

    /// Notifies all sources if the route's suspension or pause differs from that of the last call.
    #[inline]
    pub(super) fn notify_of_change(&mut self, suspension: Option<Pause>) {
        if std::mem::replace(&mut self.suspension, suspension) != suspension {
            self.notify_all();
        }
    }

    pub(super) fn notify_all(&mut self) {
        for (id, source) in &mut self.slab {
            source.is_notified = true;
            self.notified.push(id);
        }
    }
}

fn is_reliable(message: &PendingMessage) -> bool {
    let envelope = &message.envelope;
    !envelope.is_best_effort() && !envelope.is_kept_while_room() && !message.is_request
}

fn count_reliable(messages: &VecDeque<PendingMessage>) -> usize {
    messages
        .iter()
        .filter(|message| is_reliable(message))
        .count()
}

impl Index<SourceId> for Sources {
    type Output = Source;

    fn index(&self, id: SourceId) -> &Source {
        &self.slab[id]
    }
}
