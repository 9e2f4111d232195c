//! Dispatches queued messages to the sink.

use std::sync::Arc;

use tokio::time::Instant;

use super::entry::{Awaits, Rank};
use super::history::Reordering;
use super::keys::Keys;
use super::turns::Turns;
use super::window::SendWindow;
use super::{Entry, RouteCore, State};
use crate::engine::call_limit::{CallRoom, KeyHealth};
use crate::engine::dedup::{DedupCache, DedupId};
use crate::engine::settings::Lifetime;
use crate::engine::sink::{Delivery, DeliveryId};
use crate::message::envelope::earliest;
use crate::message::outcome::Outcome;

/// The queued message that is next in line.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Candidate {
    index: usize,
    /// Whether it is in the queue of its key. Otherwise it is the first of the main queue.
    is_in_key_queue: bool,
}

impl Keys {
    /// Returns the message that is sent next. Retries of failing keys take turns with the others.
    ///
    /// Failing keys usually have the oldest messages. If those always went first, a few such keys
    /// could keep a slow destination busy indefinitely.
    fn next_to_send(&self, ready: &Turns, lowest: KeyHealth) -> Option<Candidate> {
        let doubtful = || self.next_doubtful(ready, lowest);
        if self.last_sent_was_retry {
            self.next_in_order(ready).or_else(doubtful)
        } else {
            doubtful().or_else(|| self.next_in_order(ready))
        }
    }

    /// Returns the next message of a silent, failing or untried key, down to the `lowest` health.
    ///
    /// The oldest untried keys were probably addressed together with the silent ones. So the newest
    /// gets turns of its own, or it would wait for a timeout of each.
    fn next_doubtful(&self, ready: &Turns, lowest: KeyHealth) -> Option<Candidate> {
        if self.table.is_empty() {
            return None;
        }
        let untried = |place: Option<&(Rank, u64)>| {
            place.and_then(|(rank, key)| self.next_of_key(*key, *rank, ready))
        };
        let of_turn = |turn: usize| match turn % 3 {
            0 => self.next_retry(ready),
            1 => untried(self.untried.last()),
            _ => untried(self.untried.first()),
        };
        match lowest {
            KeyHealth::Silent => (self.doubtful_sent..self.doubtful_sent + 3).find_map(of_turn),
            KeyHealth::Untried => untried(self.untried.last()),
            KeyHealth::Answering => None,
        }
    }

    /// Returns the next message of the failing key that has waited longest and can send.
    fn next_retry(&self, ready: &Turns) -> Option<Candidate> {
        let mut due = self.due_retries.iter();
        due.find_map(|((_, rank), key)| self.next_of_key(*key, *rank, ready))
    }

    /// Returns the sendable message whose turn it is, apart from the queues of failing keys.
    fn next_in_order(&self, ready: &Turns) -> Option<Candidate> {
        let runnable = self.runnable.first();
        let of_key = runnable.and_then(|(rank, key)| self.next_of_key(*key, *rank, ready));
        of_key.or_else(|| {
            ready.front().map(|(_, index)| Candidate {
                index,
                is_in_key_queue: false,
            })
        })
    }

    /// Returns the next message of a key whose queue starts at `first`, unless the main queue has
    /// an earlier message. That one could have the same key, and must then be sent first.
    fn next_of_key(&self, key: u64, first: Rank, ready: &Turns) -> Option<Candidate> {
        if ready.front().is_some_and(|(rank, _)| rank <= first) {
            return None;
        }
        Some(Candidate {
            index: self.table.get(&key)?.next_index()?,
            is_in_key_queue: true,
        })
    }
}

impl Entry {
    fn dedup_id(&self, cache: Option<&DedupCache>) -> Option<DedupId> {
        // The route repeats this message on purpose, and the cache has it as delivered.
        if self.reordering != Reordering::None {
            return None;
        }
        cache?.id(&self.envelope)
    }

    /// Returns whether a suspected poison message has to wait. It is sent alone, so that another
    /// connection loss can be attributed to it.
    const fn waits_for_empty(&self, window: &SendWindow) -> bool {
        self.is_suspect() && !window.is_empty()
    }
}

impl RouteCore {
    /// Appends up to `max` messages for the sink, in the order of [`Keys::next_to_send`].
    pub(crate) fn take(&mut self, out: &mut Vec<Delivery>, max: usize, now: Instant) {
        self.advance_clock(now);
        let end = out.len().saturating_add(max);
        // Each `continue` follows a step that has moved, finished or blocked the candidate, so the
        // loop makes progress.
        while out.len() < end
            && self.may_send()
            && let Some(candidate) = self.next_queued()
        {
            let index = candidate.index;
            if self.move_to_key_queue(candidate, now) {
                continue;
            }
            if self.may_expire && self.expire(index, now) {
                continue;
            }
            if self.finish_if_accepted(index, now) || self.reject_if_superseded(index, now) {
                continue;
            }
            let dedup_id = self.entries[index].dedup_id(self.dedup.as_ref());
            if let Some(id) = dedup_id
                && self.withhold_duplicate(index, id, now)
            {
                continue;
            }
            if self.entries[index].waits_for_empty(&self.window) {
                break;
            }
            // The permit comes last, so that only a message that is sent uses one.
            if !self.throttle.try_acquire(now) {
                // Waiting for the rate limit is not a stall of the destination.
                self.clock.sink_active(now);
                break;
            }
            out.push(self.start_delivery(index, dedup_id, now));
            self.dequeue_sent(candidate, now);
            self.clock.sink_active(now);
        }
    }

    /// Returns whether `take` would do anything. This decides when the sink is woken, so it must
    /// check every condition that ends the loop of `take`.
    pub(crate) fn has_deliveries(&self, now: Instant) -> bool {
        let is_due =
            |candidate: Candidate| !self.entries[candidate.index].waits_for_empty(&self.window);
        self.may_send()
            && self.next_queued().is_some_and(is_due)
            && self.throttle.wait_until(now).is_none()
    }

    fn may_send(&self) -> bool {
        let max_in_flight = if self.sink.has_own_window {
            usize::MAX
        } else {
            self.settings.max_in_flight
        };
        let room = self.replies.room(self.settings.max_in_flight);
        let may_call = room.is_none_or(|room| room.lowest().is_some());
        self.window.is_open(max_in_flight) && may_call && self.controls.may_send()
    }

    pub(crate) fn next_queued(&self) -> Option<Candidate> {
        let room = self.replies.room(self.settings.max_in_flight);
        let lowest = self.sink.lowest_health.max(room.and_then(CallRoom::lowest));
        self.keys
            .next_to_send(&self.ready, lowest.unwrap_or(KeyHealth::Silent))
    }

    /// Returns whether no message is in flight or can be sent.
    pub(super) fn is_sink_idle(&self) -> bool {
        self.window.is_empty() && self.next_queued().is_none()
    }

    /// Moves a message from the main queue to that of its key, if any, and returns whether it did.
    ///
    /// When a key gets a queue, its messages stay in the main queue until they reach the front. If
    /// they were sent from there, they would overtake the one that waits for a retry.
    fn move_to_key_queue(&mut self, candidate: Candidate, now: Instant) -> bool {
        let key = self.entries[candidate.index].key;
        if candidate.is_in_key_queue {
            return false;
        }
        if self.keys.health.of(key) != KeyHealth::Answering {
            self.keys.get_or_add(key, &self.entries, &self.window);
        } else if !self.keys.table.contains_key(&key) {
            return false;
        }
        self.ready.remove(self.entries[candidate.index].rank());
        self.enqueue(candidate.index, now);
        true
    }

    /// Finishes a message that the destination accepted ahead of earlier ones of its key, and
    /// returns whether it did.
    ///
    /// Had one of those been accepted since, [`order`](super::order) would have removed the
    /// confirmation. So the message need not be sent again.
    fn finish_if_accepted(&mut self, index: usize, now: Instant) -> bool {
        let entry = &self.entries[index];
        let Some(accepted) = &entry.accepted else {
            return false;
        };
        // A probe is sent out of turn: the earlier messages are still waiting.
        if let Some(key) = self.keys.table.get(&entry.key)
            && key.probe() == Some(entry.seq)
        {
            return false;
        }
        let outcome = accepted.outcome.clone();
        self.dequeue(index, now);
        self.finish(index, outcome, now);
        true
    }

    /// Filters a duplicate of a delivered message, or delays a duplicate of one in flight. Returns
    /// whether it did either.
    fn withhold_duplicate(&mut self, index: usize, id: DedupId, now: Instant) -> bool {
        let Some(dedup) = &mut self.dedup else {
            return false;
        };
        if dedup.is_delivered(id, now) {
            self.counters.duplicates_suppressed += 1;
            self.dequeue(index, now);
            self.finish(index, Outcome::Filtered, now);
            return true;
        }
        if !dedup.is_in_flight(id) {
            return false;
        }
        let key_id = self.entries[index].key;
        let key = self.keys.get_or_add(key_id, &self.entries, &self.window);
        // The other copy has another key or is exempt from the limits, so this key cannot wait for
        // it. A duplicate is preferred to a loss.
        if key.in_flight == 0 {
            return false;
        }
        // This copy is needed only if the one in flight fails.
        key.state.settle();
        self.refresh_key(key_id, now);
        true
    }

    /// Marks an entry as in flight. `leave_sink` is the inverse.
    fn start_delivery(
        &mut self,
        index: usize,
        dedup_id: Option<DedupId>,
        now: Instant,
    ) -> Delivery {
        if let Some(dedup) = &mut self.dedup
            && let Some(id) = dedup_id
        {
            dedup.record_sent(id);
        }
        if self.entries[index].needs_link(&self.sink, &self.settings) {
            self.send_lists.link(index, &mut self.entries);
        }
        let entry = &mut self.entries[index];
        let serial = self.window.add(entry.is_suspect());
        entry.state = State::InFlight {
            serial,
            epoch: self.epoch,
            dedup_id,
            awaits: Awaits::Sink,
            is_exempt: false,
        };
        entry.sent_at = Some(now);
        // A row does not have this flag, nor does a message from before the route carried requests.
        if self.settings.requests.is_some() && !entry.is_request() && !entry.envelope.is_one_way {
            Arc::make_mut(&mut entry.envelope).is_one_way = true;
        }
        if entry.may_have_arrived() {
            self.counters.duplicates_possible += 1;
            entry.unconfirmed = entry.unconfirmed.after_resend();
            entry.reordering = entry.reordering.after_resend();
            entry.accepted = None;
        }
        let mut envelope = Arc::clone(&entry.envelope);
        // Only the sink's copy gets this, because the route may still write its own to the spool.
        let lifetime = self.settings.lifetime_of(&envelope);
        if matches!(lifetime, Lifetime::Timeout(_)) && !entry.is_request() {
            let deliver_by = earliest(envelope.deliver_by, entry.timeout.end());
            Arc::make_mut(&mut envelope).deliver_by = deliver_by;
        }
        // A tick expires only while it waits. Its call may take longer than the period.
        let mut deadline = if envelope.terms.is_tick {
            entry.envelope.deadline()
        } else {
            entry.deadline()
        };
        let id = DeliveryId { serial, index };
        let health = self.keys.health.of(entry.key);
        // The request expires at a broker when the route stops waiting, so that a slow responder
        // does not run calls that have been given up.
        if let Some(timeout) = self.settings.reply_timeout {
            let reply_by = self.replies.start(id, timeout, health, now);
            deadline = earliest(deadline, Some(reply_by));
        }
        Delivery {
            id,
            envelope,
            key: entry.key,
            health,
            attempt: entry.attempts,
            deadline,
        }
    }

    /// Takes a message that is now in flight out of its queue, and counts it for its key.
    fn dequeue_sent(&mut self, candidate: Candidate, now: Instant) {
        let entry = &self.entries[candidate.index];
        let key_id = entry.key;
        if !candidate.is_in_key_queue {
            self.ready.remove(entry.rank());
        }
        self.ready.record_sent(entry.turn);
        self.keys.last_sent_was_retry = false;
        let has_state = !self.keys.table.is_empty() && self.keys.table.contains_key(&key_id);
        if !has_state && !self.sink.allows_one_per_key(&self.settings) {
            return;
        }
        // `get_or_add` would scan all entries, and count this one a second time.
        let key = self.keys.table.entry(key_id).or_default();
        if candidate.is_in_key_queue {
            key.queue.remove(entry.seq);
            key.set_probe(None);
        }
        key.in_flight += 1;
        if key.is_failing() || self.keys.health.of(key_id) != KeyHealth::Answering {
            self.keys.last_sent_was_retry = true;
            self.keys.doubtful_sent += 1;
        }
        self.refresh_key(key_id, now);
    }
}
