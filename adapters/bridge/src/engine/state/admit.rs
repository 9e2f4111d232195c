//! Admission control: moves messages from each source's backlog into the route's memory or spool,
//! and applies the `overflow` policy when the route is full.

use std::collections::{BTreeSet, VecDeque};

use tokio::time::Instant;

use super::{
    DeadLetterStep, ENTRY_OVERHEAD, Entry, OutcomeClass, PendingMessage, Phase, RouteCore, Row,
    Source, SourceId, SourceOptions, State,
};
use crate::engine::ack::{Ack, AckAction};
use crate::engine::settings::Overflow;
use crate::message::outcome::{DropCause, Outcome, Refusal};
use crate::metrics::RetryCause;

/// The admission decision for the first message of a backlog.
pub(super) enum Admission {
    /// Leave it in the backlog.
    Wait,
    /// Queue it in memory.
    Queue,
    /// Write it to the spool, either because its ordering key is blocked or because the route
    /// spools all messages.
    Spill { whole_route: bool },
    /// Finish it at once.
    Finish(Outcome),
}

impl RouteCore {
    pub(crate) fn add_source(&mut self, options: SourceOptions) -> SourceId {
        self.sources.insert(Source {
            options,
            ..Source::default()
        })
    }

    pub(crate) fn set_source_options(
        &mut self,
        id: SourceId,
        options: SourceOptions,
        now: Instant,
    ) {
        self.sources[id].options = options;
        self.admit_with_priority(id, now);
    }

    /// Removes a source and discards its backlog. Its admitted messages are still delivered.
    pub(crate) fn remove_source(&mut self, id: SourceId, now: Instant) {
        self.blocked.retain(|other| *other != id);
        let source = self.sources.remove(id);
        for message in source.backlog {
            if !message.envelope.redeliverable {
                let lost = Outcome::Dropped(self.backlog_drop_cause());
                self.discard(1, message.envelope.payload.len() as u64, &lost, now);
            }
        }
        for message in source.requests {
            self.finish_request(&message, &Outcome::Unavailable, now);
        }
        if source.entries > 0 {
            for (_, entry) in &mut self.entries {
                entry.source.take_if(|(source, _)| *source == id);
            }
        }
    }

    /// Moves `batch` to the end of a source's backlog, and admits what fits.
    pub(crate) fn append_to_backlog(
        &mut self,
        id: SourceId,
        batch: &mut VecDeque<PendingMessage>,
        now: Instant,
    ) {
        if batch.is_empty() {
            return;
        }
        self.advance_clock(now);
        self.last_input = Some(now);
        let source = &mut self.sources[id];
        source.backlog_bytes += batch.iter().map(|message| message.size).sum::<usize>();
        if source.backlog.is_empty() {
            std::mem::swap(&mut source.backlog, batch);
            self.blocked.push_back(id);
        } else {
            source.backlog.append(batch);
        }
        self.admit_with_priority(id, now);
        self.admit_backlogs(now);
    }

    /// Takes a source's acknowledgements and admitted requests, and returns its backlog.
    pub(crate) fn poll_source(
        &mut self,
        id: SourceId,
        acks: &mut Vec<Ack>,
        requests: &mut Vec<PendingMessage>,
    ) -> (usize, usize) {
        let source = &mut self.sources[id];
        source.notified = false;
        acks.append(&mut source.acks);
        requests.append(&mut source.requests);
        self.backlog(id)
    }

    /// Returns the number and the size of the messages in a source's backlog.
    pub(crate) fn backlog(&self, id: SourceId) -> (usize, usize) {
        let source = &self.sources[id];
        (source.backlog.len(), source.backlog_bytes)
    }

    /// Counts messages that never became entries.
    pub(crate) fn discard(&mut self, messages: u64, bytes: u64, outcome: &Outcome, now: Instant) {
        self.last_input = Some(now);
        self.counters.receive_many(messages, bytes);
        self.counters.finish_many(messages, bytes, outcome);
    }

    /// Drops the at-most-once messages in a backlog, which the source's flow control does not
    /// limit, except the first `keep`.
    pub(crate) fn shed(&mut self, id: SourceId, keep: usize, now: Instant) -> usize {
        let at_most_once = self.settings.at_most_once;
        let is_request = self.settings.requests.is_some();
        let mut seen = 0;
        let shed = self.remove_from_backlog(id, |message| {
            let may_drop = match message.tag {
                // A request has a tag for its reply, even if it is not acknowledged.
                Some(_) => is_request && message.envelope.at_most_once,
                None => at_most_once || message.envelope.at_most_once,
            };
            seen += usize::from(may_drop);
            may_drop && seen > keep
        });
        let outcome = Outcome::Dropped(DropCause::QueueFull);
        for message in &shed {
            self.discard(1, message.envelope.payload.len() as u64, &outcome, now);
            self.report(id, message, AckAction::Acknowledge, outcome.clone());
        }
        shed.len()
    }

    /// Returns to a source the messages that it can redeliver. `batch` holds those that the source
    /// has not handed to the route yet.
    pub(crate) fn recall(
        &mut self,
        id: SourceId,
        batch: &mut VecDeque<PendingMessage>,
        now: Instant,
    ) {
        let source = &mut self.sources[id];
        if source.backlog.is_empty() {
            self.blocked.push_back(id);
        }
        source.backlog_bytes += batch.iter().map(|message| message.size).sum::<usize>();
        source.backlog.append(batch);

        let is_recalled = |entry: &Entry| {
            entry.envelope.redeliverable && entry.source.is_some_and(|(source, _)| source == id)
        };
        let probes = self.probes();
        for index in self.select(is_recalled) {
            let entry = &self.entries[index];
            match entry.state {
                State::Queued | State::DeadLettering if probes.contains(&index) => {
                    self.acknowledge(index, AckAction::Requeue, Outcome::Unavailable, now);
                }
                // Later messages of its key may already be in the spool, and would overtake it.
                State::Queued if entry.row == Row::Pending => {}
                State::Queued => {
                    self.dequeue(index, now);
                    self.finish(index, Outcome::Unavailable, now);
                }
                State::InFlight { .. } => self.entries[index].recalled = entry.row == Row::None,
                State::Spilling | State::Held | State::DeadLettering => {}
            }
        }
        for message in self.remove_from_backlog(id, |message| message.envelope.redeliverable) {
            self.report(id, &message, AckAction::Requeue, Outcome::Unavailable);
        }
    }

    /// Returns a source's whole backlog to it, without counting the messages.
    pub(crate) fn withdraw(&mut self, id: SourceId) {
        for message in self.remove_from_backlog(id, |_| true) {
            self.report(id, &message, AckAction::Requeue, Outcome::Unavailable);
        }
    }

    /// Returns the messages that the route keeps as probes while it is suspended because the
    /// destination stalled. Retrying them is the only way to detect that the stall has ended, which
    /// justifies a possible duplicate.
    fn probes(&self) -> Vec<usize> {
        if !self.outage.is_stalled() {
            return Vec::new();
        }
        let mut seen = BTreeSet::new();
        let mut probes = self.select(|_| true);
        probes.retain(|index| {
            let entry = &self.entries[*index];
            entry.state == State::DeadLettering
                || (seen.insert(entry.key) && self.keys.states.contains_key(&entry.key))
        });
        probes
    }

    fn remove_from_backlog(
        &mut self,
        id: SourceId,
        mut remove: impl FnMut(&PendingMessage) -> bool,
    ) -> VecDeque<PendingMessage> {
        let source = &mut self.sources[id];
        let backlog = std::mem::take(&mut source.backlog).into_iter();
        let (removed, remaining): (VecDeque<_>, _) = backlog.partition(|message| remove(message));
        source.backlog = remaining;
        source.backlog_bytes -= removed.iter().map(|message| message.size).sum::<usize>();
        if source.backlog.is_empty() {
            self.blocked.retain(|other| *other != id);
        }
        self.notify(id);
        removed
    }

    fn report(
        &mut self,
        id: SourceId,
        message: &PendingMessage,
        action: AckAction,
        outcome: Outcome,
    ) {
        if let Some(tag) = message.tag {
            self.sources[id].acks.push(Ack {
                tag,
                action,
                outcome,
            });
        }
    }

    fn backlog_drop_cause(&self) -> DropCause {
        match self.phase {
            Phase::Running => DropCause::QueueFull,
            Phase::Draining | Phase::Closed => DropCause::Shutdown,
        }
    }

    /// Moves a source to the front of the admission queue if it may be admitted while others are
    /// blocked.
    fn admit_with_priority(&mut self, id: SourceId, now: Instant) {
        let source = &self.sources[id];
        if source.options != SourceOptions::default() && !source.backlog.is_empty() {
            self.blocked.retain(|other| *other != id);
            self.blocked.push_front(id);
            self.admit_backlogs(now);
        }
    }

    /// Admits messages until one has to wait. Sources are served round-robin, one message each.
    pub(super) fn admit_backlogs(&mut self, now: Instant) {
        while let Some(&id) = self.blocked.front() {
            let admission = self.admission(id, now);
            if matches!(admission, Admission::Wait) {
                return;
            }
            let source = &mut self.sources[id];
            let Some(message) = source.backlog.pop_front() else {
                self.blocked.pop_front();
                continue;
            };
            source.backlog_bytes -= message.size;
            if source.backlog.is_empty() {
                self.blocked.pop_front();
            } else if self.blocked.len() > 1 && source.options == SourceOptions::default() {
                self.blocked.rotate_left(1);
            }
            self.notify(id);
            self.admit(id, message, admission, now);
        }
    }

    fn admission(&mut self, id: SourceId, now: Instant) -> Admission {
        let source = &self.sources[id];
        let (options, Some(message)) = (source.options, source.backlog.front()) else {
            return Admission::Queue;
        };
        if self.epoch == 0 {
            return Admission::Wait;
        }
        if self.phase == Phase::Closed {
            return Admission::Finish(Outcome::Unavailable);
        }
        if self.spool_locks > 0 {
            return Admission::Wait;
        }
        let can_spill = self.spool.exists;
        let source_spools = options.spool_when_slow && self.settings.can_spool && can_spill;
        let is_held = self.paused || self.halted || self.are_dead_letters_full();
        let is_held = is_held && !options.replay;
        if is_held && !source_spools {
            return Admission::Wait;
        }
        let size = message.size + ENTRY_OVERHEAD;
        let has_room = self.has_capacity(size);
        if message.verdict.is_some() {
            // A message whose outcome is already decided needs memory only while its dead letter is
            // written.
            let waits = self.dead_letters.len() >= self.settings.max_in_flight.max(1);
            return if waits {
                Admission::Wait
            } else {
                Admission::Queue
            };
        }
        let is_spool_drained = self.spool.cursor == self.next_seq;
        let spills = can_spill && self.settings.overflow == Overflow::Spill;
        let spooling_key = if can_spill && !self.keys.states.is_empty() {
            self.keys.states.get(&self.key_of(&message.envelope))
        } else {
            None
        };
        let spooling_key = spooling_key.filter(|key| key.is_spooling || !key.skipped.is_empty());
        let drops = !matches!(self.settings.overflow, Overflow::Block | Overflow::Spill);
        let source_spools =
            source_spools && (is_held || !drops) && !self.is_expendable(&message.envelope);
        let key_spools =
            spooling_key.is_some_and(|key| spills || source_spools || self.may_spool_key(key));
        let prefers_spool = (spills || source_spools) && (is_held || !self.is_connected())
            || spills && self.settings.store_first
            || key_spools;
        if is_spool_drained && has_room && !prefers_spool && !is_held {
            return Admission::Queue;
        }
        if spills || source_spools || key_spools {
            let fits = self.spool.has_capacity(size, self.settings.buffer_bytes);
            let whole_route = spills || source_spools;
            return if fits {
                Admission::Spill { whole_route }
            } else {
                Admission::Wait
            };
        }
        let overflow = self.settings.overflow;
        match overflow {
            _ if is_held || options.replay => Admission::Wait,
            Overflow::Block | Overflow::Spill => Admission::Wait,
            // A source that never blocks does not wait for messages that an earlier configuration
            // spooled.
            _ if has_room => Admission::Queue,
            Overflow::Reject => Admission::Finish(Outcome::Refused(Refusal::QueueFull)),
            Overflow::DropOldest if self.drop_oldest(size, now) => Admission::Queue,
            Overflow::DropNewest | Overflow::DropOldest => {
                Admission::Finish(Outcome::Dropped(DropCause::QueueFull))
            }
        }
    }

    fn admit(
        &mut self,
        id: SourceId,
        mut message: PendingMessage,
        admission: Admission,
        now: Instant,
    ) {
        self.counters.receive(message.envelope.payload.len());
        let verdict = message.verdict.take();
        if self.settings.requests.is_some() {
            match (admission, verdict) {
                (Admission::Finish(outcome), _) => {
                    message.verdict = Some(Box::new((outcome, "".into())))
                }
                (Admission::Wait | Admission::Queue | Admission::Spill { .. }, verdict) => {
                    message.verdict = verdict;
                }
            }
            self.open_requests += 1;
            self.request_bytes += message.size;
            self.sources[id].requests.push(message);
            return;
        }
        let spills = matches!(admission, Admission::Spill { .. });
        let seq = self.take_seq(spills);
        let index = self.insert(message, Some(id), seq, now);
        match (admission, verdict) {
            (Admission::Finish(outcome), _) => self.finish(index, outcome, now),
            (_, Some(verdict)) => self.finish_unsent(index, verdict.0, verdict.1, now),
            (Admission::Spill { whole_route }, None) => self.spill(index, whole_route),
            (Admission::Queue | Admission::Wait, None) => {
                self.spool.has_unspooled_entries = true;
                self.enqueue_new(index, now);
            }
        }
    }

    pub(super) fn take_seq(&mut self, spills: bool) -> u64 {
        let seq = self.next_seq;
        self.next_seq += 1;
        if !spills && self.spool.cursor == seq {
            self.spool.cursor = self.next_seq;
        }
        seq
    }

    /// Returns how many more messages fit into memory.
    pub(super) fn free_slots(&self) -> usize {
        let settings = &self.settings;
        let limit = settings
            .buffer_messages
            .saturating_add(settings.max_in_flight);
        let limit = self.memory_limit.map_or(limit, |lower| lower.min(limit));
        let used = self.entries.len() - self.spool.spilling.len() - self.exempt_count;
        let used = used - self.reports.held.len();
        limit.saturating_sub(used.max(self.open_requests))
    }

    pub(super) fn has_capacity(&self, size: usize) -> bool {
        let bytes = self.bytes - self.spool.spilling_bytes - self.exempt_bytes;
        let bytes = (bytes - self.reports.held_bytes).max(self.request_bytes);
        self.free_slots() > 0 && (bytes == 0 || bytes + size <= self.settings.buffer_bytes)
    }

    /// Drops the oldest queued messages until `size` fits, and returns whether it does.
    pub(super) fn drop_oldest(&mut self, size: usize, now: Instant) -> bool {
        while !self.has_capacity(size) && self.settings.requests.is_none() {
            let waiting = self
                .keys
                .states
                .values()
                .filter_map(|key| key.queue.front());
            let Some((_, index)) = waiting.chain(self.ready.front()).min() else {
                break;
            };
            self.dequeue(index, now);
            self.finish(index, Outcome::Dropped(DropCause::QueueFull), now);
        }
        self.has_capacity(size)
    }

    pub(super) fn are_dead_letters_full(&self) -> bool {
        let is_refused = |step| matches!(step, DeadLetterStep::Refused | DeadLetterStep::Rewriting);
        !self.dead_letters.is_empty()
            && self
                .dead_letters
                .values()
                .any(|letter| is_refused(letter.step))
    }

    /// Queues one attempt of an admitted request. The returned source receives its outcome.
    pub(crate) fn start_attempt(
        &mut self,
        message: PendingMessage,
        now: Instant,
    ) -> (SourceId, usize) {
        let id = self.add_source(SourceOptions::default());
        let seq = self.take_seq(false);
        let index = self.insert(message, Some(id), seq, now);
        if self.is_closed() {
            self.finish(index, Outcome::Unavailable, now);
        } else {
            self.enqueue(index, now);
        }
        (id, index)
    }

    /// Returns whether an unfinished attempt has reached the sink.
    pub(crate) fn is_attempt_sent(&self, (id, index): (SourceId, usize)) -> bool {
        self.sources[id].entries == 0 || self.entries[index].state != State::Queued
    }

    /// Ends an attempt, whether or not it has finished. The caller then removes its source.
    pub(crate) fn cancel_attempt(&mut self, (id, index): (SourceId, usize), now: Instant) {
        if self.sources[id].entries == 0 {
            return;
        }
        match self.entries[index].state {
            State::Queued => self.dequeue(index, now),
            State::InFlight { .. } => self.leave_sink(index, false, now),
            State::Spilling | State::Held | State::DeadLettering => return,
        }
        let key = self.entries[index].key;
        self.finish(index, Outcome::Unavailable, now);
        self.refresh_key(key, now);
    }

    pub(crate) fn count_request_retry(&mut self, class: OutcomeClass, timed_out: bool) {
        let is_unknown = class == OutcomeClass::Indeterminate;
        let cause = match (is_unknown, timed_out) {
            (_, true) => RetryCause::Timeout,
            (true, false) => RetryCause::Disconnected,
            (false, false) => RetryCause::Refused,
        };
        self.counters.retries[cause as usize] += 1;
        self.counters.duplicates_possible += u64::from(is_unknown);
        self.counters.indeterminate += u64::from(timed_out);
    }

    /// Counts the outcome of an admitted request.
    pub(crate) fn finish_request(
        &mut self,
        message: &PendingMessage,
        outcome: &Outcome,
        now: Instant,
    ) {
        self.open_requests -= 1;
        self.request_bytes -= message.size;
        self.counters
            .finish(message.envelope.payload.len(), outcome);
        self.latency.record(message.envelope.received_at, now);
    }
}
