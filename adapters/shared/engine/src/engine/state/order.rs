//! Restores the order of a key after the destination has refused one message and accepted a later
//! one.
//!
//! The later message is not finished. It returns to its key's queue and keeps its outcome in
//! `Entry::accepted`. If the earlier one is then accepted, the later one is sent again, so that the
//! newest arrives last. If the earlier one is dead-lettered or expires, the later one is finished
//! with the outcome that it kept.
//!
//! A destination may confirm the later message before it refuses the earlier one, as RabbitMQ does.
//! The messages of a key that are in flight therefore form a list, and a confirmation is *deferred*
//! until the messages before it have their outcomes.
//!
//! A destination may also discard a message without an answer, as AWS IoT Core does above its rate.
//! That shows only when the connection is replaced. Until then, the route finishes all but the newest
//! confirmed message of the key, which is enough to make that one arrive last.

use std::iter::successors;
use std::sync::Arc;
use std::time::Duration;

use rustc_hash::FxHashMap;
use tokio::time::Instant;

use super::entry::SendOrder;
use super::history::{Confirmation, Failures, Reordering, UnconfirmedAttempt};
use super::memory::Entries;
use super::{Entry, RouteCore, SinkState};
use crate::engine::settings::{Ordering, RouteSettings};
use crate::message::id::MessageId;
use crate::message::outcome::Outcome;

/// How long a message in flight can defer the confirmations of later ones, except the newest. They
/// occupy the windows of the source and the sink meanwhile.
const DEFER_FOR: Duration = Duration::from_secs(1);

/// The per-key lists of messages in flight. Their links are in each entry's [`SendOrder`].
#[derive(Debug, Default)]
pub(super) struct SendLists {
    /// The last entry of each key's list.
    tails: FxHashMap<u64, usize>,
    /// Set whenever a confirmation is deferred, and cleared by a tick that finds none.
    has_deferred: bool,
}

impl SendLists {
    /// Appends an entry that is being sent to the list of its key.
    pub(super) fn link(&mut self, index: usize, entries: &mut Entries) {
        let entry = &mut entries[index];
        let previous = self.tails.insert(entry.key, index);
        entry.order = SendOrder {
            previous,
            next: None,
            is_linked: true,
        };
        if let Some(previous) = previous {
            entries[previous].order.next = Some(index);
        }
    }

    /// Removes an entry from the list of its key. The caller then calls `complete_deferred`.
    pub(super) fn unlink(&mut self, index: usize, entries: &mut Entries) {
        let entry = &mut entries[index];
        if !entry.order.is_linked {
            return;
        }
        let key = entry.key;
        let order = std::mem::take(&mut entry.order);
        if let Some(previous) = order.previous {
            entries[previous].order.next = order.next;
        }
        match (order.next, order.previous) {
            (Some(next), previous) => entries[next].order.previous = previous,
            (None, Some(previous)) => drop(self.tails.insert(key, previous)),
            (None, None) => drop(self.tails.remove(&key)),
        }
    }

    /// Keeps a confirmation until the earlier messages of its key have their outcomes.
    pub(super) fn defer(&mut self, entry: &mut Entry, outcome: Outcome, now: Instant) {
        entry.accepted = Some(Box::new(Confirmation { outcome, at: now }));
        self.has_deferred = true;
    }

    pub(super) const fn has_deferred(&self) -> bool {
        self.has_deferred
    }

    pub(super) fn clear(&mut self) {
        self.tails.clear();
    }
}

/// The latest success of a message that has earlier ones of its key waiting.
#[derive(Debug, Clone, Copy)]
pub(super) struct Overtaking {
    pub(super) seq: u64,
    pub(super) at: Instant,
}

impl Entry {
    /// Returns whether the message joins the list of its key when it is sent.
    pub(super) fn needs_link(&self, sink: &SinkState, settings: &RouteSettings) -> bool {
        (settings.plan.best().resends() || self.guarantee().resends())
            && !self.is_request()
            && sink.has_ordered_destination(settings)
            && !sink.allows_one_per_key(settings)
    }

    /// Returns whether the route may send the message again to restore the order.
    fn may_be_resent(&self) -> bool {
        self.guarantee().resends() && !self.ownership.is_recalled()
    }

    /// Returns whether the route may give up this queued message, to make room or after its
    /// timeout. One that was accepted stays, because it is sent again if an earlier one is accepted
    /// after it.
    pub(super) const fn may_be_removed(&self) -> bool {
        self.accepted.is_none()
    }
}

impl RouteCore {
    /// Handles the deferred confirmations from `next` on, if no message before them is in flight.
    pub(super) fn complete_deferred(&mut self, mut next: Option<usize>, now: Instant) {
        while let Some(index) = next
            && self.entries[index].order.previous.is_none()
            && let Some(accepted) = self.entries[index].accepted.take()
        {
            next = self.entries[index].order.next;
            self.handle_outcome(index, accepted.outcome, None, now);
        }
    }

    /// Handles the confirmations that have been deferred for too long, except the newest of a key.
    pub(super) fn end_deferrals(&mut self, now: Instant) {
        if !std::mem::take(&mut self.send_lists.has_deferred) {
            return;
        }
        let mut overdue = Vec::new();
        for tail in self.send_lists.tails.values() {
            let newest_first = successors(Some(*tail), |index| self.entries[*index].order.previous);
            let mut has_newest = false;
            for index in newest_first {
                let entry = &self.entries[index];
                let Some(accepted) = &entry.accepted else {
                    continue;
                };
                self.send_lists.has_deferred = true;
                if !has_newest && entry.may_be_resent() {
                    has_newest = true;
                } else if accepted.at + DEFER_FOR <= now {
                    overdue.push(index);
                }
            }
        }
        for index in overdue.into_iter().rev() {
            if let Some(accepted) = self.entries[index].accepted.take() {
                self.handle_outcome(index, accepted.outcome, None, now);
            }
        }
    }

    /// Treats the messages with a deferred confirmation as having overtaken the unanswered ones,
    /// because the connection has ended. A sink may resend those itself, and report only a success.
    pub(super) fn requeue_deferred(&mut self, now: Instant) {
        if !self.send_lists.has_deferred {
            return;
        }
        let is_deferred = |entry: &Entry| {
            entry.order.is_linked && entry.accepted.is_some() && entry.may_be_resent()
        };
        for index in self.entries.select(is_deferred) {
            self.leave_sink(index, true, now);
            let entry = &mut self.entries[index];
            entry.reordering = Reordering::Overtook;
            let Entry { key, seq, .. } = *entry;
            let key = self.keys.get_or_add(key, &self.entries, &self.window);
            let seq = key.overtaken.map_or(seq, |later| later.seq.max(seq));
            key.overtaken = Some(Overtaking { seq, at: now });
            key.state.settle();
            self.enqueue(index, now);
        }
    }

    /// Finishes a message that the destination has accepted, unless it may have to be sent again.
    pub(super) fn finish_in_order(&mut self, index: usize, outcome: Outcome, now: Instant) {
        let entry = &self.entries[index];
        if entry.is_request() || !self.keys.table.contains_key(&entry.key) {
            return self.finish(index, outcome, now);
        }
        let is_ordered = self.sink.has_ordered_destination(&self.settings)
            || self.settings.ordering != Ordering::None;
        let may_be_resent = entry.may_be_resent();
        let key_id = entry.key;
        let seq = entry.seq;
        // A pipelined destination that answered a later message first has passed over this one.
        let may_be_known = entry.unconfirmed != UnconfirmedAttempt::None
            && self.sink.allows_one_per_key(&self.settings);
        let Some(key) = self.keys.table.get_mut(&key_id) else {
            return;
        };
        // Later messages that arrived before this one lose their confirmations and are sent
        // again, so that the newest arrives last.
        let overtaken = key.overtaken.take();
        if let Some(overtaken) = overtaken {
            for later in key.queue.range(seq..=overtaken.seq) {
                let later = &mut self.entries[later];
                if later.accepted.take().is_none() {
                    continue;
                }
                later.reordering = Reordering::MustRepeat;
                later.clock = self.clock.elapsed;
                // A destination that discards duplicates must not discard this copy, unless it may
                // have had the earlier message all along.
                if !may_be_known {
                    Arc::make_mut(&mut later.envelope).id = MessageId::next_replay();
                }
            }
        }
        // Even where nothing is resent, this success is evidence against an earlier message that
        // has failed.
        let first = key.queue.front().map(|(_, first)| &self.entries[first]);
        let is_evidence = first.is_some_and(|first| first.failures == Failures::Uncertain);
        // The route has sent this message ahead of a suspect on purpose, at any destination.
        let may_resend = may_be_resent && (is_ordered || first.is_some_and(Entry::is_suspect));
        let has_overtaken = key.first_seq().is_some_and(|first| first < seq);
        if has_overtaken && (may_resend || is_evidence || overtaken.is_some()) {
            key.overtaken = Some(Overtaking { seq, at: now });
        }
        if has_overtaken && may_resend {
            let entry = &mut self.entries[index];
            entry.accepted = Some(Box::new(Confirmation { outcome, at: now }));
            entry.reordering = Reordering::Overtook;
            self.enqueue(index, now);
        } else {
            self.finish(index, outcome, now);
        }
    }
}
