//! Per-key queues for ordering keys that cannot use the route's main queue.
//!
//! A key has a [`KeyState`] only while it waits for a retry, has spooled messages (*rows*) that the
//! spool reader skipped, or is limited to one message in flight. Other messages never touch this
//! table.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::RangeInclusive;
use std::time::Duration;

use tokio::time::Instant;

use super::evidence::KeyEvidence;
use super::order::Overtaking;
use super::{RouteCore, Row, State};
use crate::engine::settings::Ordering;
use crate::message::outcome::Reason;

/// A key with fewer messages than this in memory fetches more of its skipped rows.
const REFILL_BELOW: usize = 64;

/// Entry indices, sorted by sequence number.
#[derive(Debug, Default)]
pub(super) struct Queue(VecDeque<(u64, usize)>);

impl Queue {
    pub(super) fn insert(&mut self, seq: u64, index: usize) {
        if self.0.back().is_none_or(|(last, _)| *last < seq) {
            self.0.push_back((seq, index));
        } else {
            let at = self.0.partition_point(|(other, _)| *other < seq);
            self.0.insert(at, (seq, index));
        }
    }

    pub(super) fn remove(&mut self, seq: u64) -> bool {
        let found = self.0.binary_search_by_key(&seq, |(seq, _)| *seq);
        found.is_ok_and(|at| self.0.remove(at).is_some())
    }

    pub(super) fn get(&self, seq: u64) -> Option<usize> {
        let at = self.0.binary_search_by_key(&seq, |(seq, _)| *seq).ok()?;
        Some(self.0[at].1)
    }

    /// Returns the indices of the entries with these sequence numbers.
    pub(super) fn range(&self, seqs: RangeInclusive<u64>) -> impl Iterator<Item = usize> {
        let start = self.0.partition_point(|(seq, _)| seq < seqs.start());
        let entries = self.0.range(start..);
        let entries = entries.take_while(move |(seq, _)| seq <= seqs.end());
        entries.map(|(_, index)| *index)
    }

    pub(super) fn front(&self) -> Option<(u64, usize)> {
        self.0.front().copied()
    }

    pub(super) fn pop_front(&mut self) {
        self.0.pop_front();
    }

    pub(super) fn indices(&self) -> impl Iterator<Item = usize> {
        self.0.iter().map(|(_, index)| *index)
    }

    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

#[derive(Debug, Default)]
pub(super) struct Keys {
    pub(super) states: BTreeMap<u64, KeyState>,
    /// Keys that can send now and are not [failing](KeyState::is_failing), by the sequence number
    /// of their first message.
    pub(super) runnable: BTreeSet<(u64, u64)>,
    /// Failing keys that can send now, by the end of their backoff and then as in `runnable`.
    pub(super) due_retries: BTreeSet<((Instant, u64), u64)>,
    /// Whether the route's last delivery was for a failing key.
    pub(super) last_sent_was_retry: bool,
    /// Keys by the time at which their backoff or serial sending ends.
    pub(super) timers: BTreeSet<(Instant, u64)>,
    /// Keys that need their skipped rows read from the spool, ordered by the first such row.
    pub(super) needs_refill: BTreeSet<(u64, u64)>,
    /// The number of skipped rows of all keys.
    pub(super) skipped: usize,
    /// Whether a message of a key without a backoff has been delivered since `states` was last
    /// empty.
    pub(super) other_keys_delivering: bool,
}

#[derive(Debug, Default)]
pub(super) struct KeyState {
    pub(super) queue: Queue,
    /// Rows that the spool reader left on disk while this key was waiting.
    pub(super) skipped: BTreeSet<u64>,
    pub(super) in_flight: usize,
    /// Whether sending is paused until the messages in flight have finished. Any of them may fail
    /// and then has to be resent first.
    pub(super) awaits_in_flight: bool,
    pub(super) wait: Option<RetryWait>,
    /// The time until which only one message is in flight. A destination that was just full may
    /// reject one message and accept the next, which would reorder them.
    pub(super) serial_until: Option<Instant>,
    pub(super) evidence: Option<KeyEvidence>,
    /// The message that is sent next, ahead of the first and regardless of `wait`.
    pub(super) probe: Option<u64>,
    /// While this is set, only one message is in flight.
    pub(super) overtaken: Option<Overtaking>,
    /// Whether the key's messages go to the spool so that they do not block other keys.
    pub(super) is_spooling: bool,
    /// Whether all of the key's messages in memory are in the spool or being written to it.
    pub(super) has_rows: bool,
    /// This key's entries in the indexes of [`Keys`].
    runnable: Option<u64>,
    due_retry: Option<(Instant, u64)>,
    timer: Option<Instant>,
    needs_refill: Option<u64>,
}

impl KeyState {
    /// Returns whether a delivery of this key has recently failed.
    pub(super) fn is_delayed(&self) -> bool {
        self.wait.is_some() || self.serial_until.is_some() || !self.skipped.is_empty()
    }

    /// Returns whether this key has failed at least twice in a row. After a single failure, as in a
    /// short outage, the key keeps its place among the others.
    pub(super) fn is_failing(&self) -> bool {
        self.wait.as_ref().is_some_and(|wait| wait.failures > 1)
    }

    /// Returns the sequence number of the oldest message that waits in memory or in the spool.
    pub(super) fn first_seq(&self) -> Option<u64> {
        let queued = self.queue.front().map(|(seq, _)| seq);
        queued
            .into_iter()
            .chain(self.skipped.first().copied())
            .min()
    }

    pub(super) fn last_seq(&self) -> Option<u64> {
        let queued = self.queue.0.back().map(|(seq, _)| *seq);
        queued.max(self.skipped.last().copied())
    }

    pub(super) fn seq_after(&self, seq: u64) -> Option<u64> {
        let at = self.queue.0.partition_point(|(other, _)| *other <= seq);
        let queued = self.queue.0.get(at).map(|(seq, _)| *seq);
        let skipped = self.skipped.range(seq + 1..).next().copied();
        queued.into_iter().chain(skipped).min()
    }

    /// Clears the limits that no longer apply, and a probe whose message is gone.
    fn clear_ended_limits(&mut self, now: Instant) {
        self.serial_until.take_if(|until| *until <= now);
        if self.in_flight == 0 {
            self.awaits_in_flight = false;
            let oldest = self.first_seq();
            self.overtaken
                .take_if(|later| oldest.is_none_or(|seq| seq > later.seq));
        }
        if let Some(seq) = self.probe
            && self.queue.get(seq).is_none()
            && !self.skipped.contains(&seq)
        {
            self.probe = None;
        }
    }

    /// Returns whether the key may send only while it has no message in flight.
    const fn is_limited_to_one(&self) -> bool {
        self.awaits_in_flight
            || self.wait.is_some()
            || self.overtaken.is_some()
            || self.serial_until.is_some()
    }

    /// Returns the sequence number of the oldest waiting message, unless it is only in the spool.
    fn first_in_memory(&self) -> Option<u64> {
        let (seq, _) = self.queue.front()?;
        let is_oldest = self.skipped.first().is_none_or(|skipped| seq < *skipped);
        is_oldest.then_some(seq)
    }

    /// Returns the skipped row that the spool reader should fetch next.
    fn needed_row(&self) -> Option<u64> {
        let first_skipped = *self.skipped.first()?;
        // A key in backoff needs only its first message and its probe in memory.
        let can_refill = self.wait.is_none() && self.queue.len() < REFILL_BELOW;
        if can_refill || self.first_in_memory().is_none() {
            return Some(first_skipped);
        }
        self.probe.filter(|seq| self.skipped.contains(seq))
    }

    /// Returns the entry that the key sends next.
    pub(super) fn next_index(&self) -> Option<usize> {
        let probe = self.probe.and_then(|seq| self.queue.get(seq));
        probe.or_else(|| Some(self.queue.front()?.1))
    }
}

/// The retry state of a key. After `until`, its first message is sent alone.
#[derive(Debug)]
pub(super) struct RetryWait {
    pub(super) cause: WaitCause,
    pub(super) reason: Reason,
    pub(super) since: Instant,
    /// The serial number of the route's first delivery after `since`.
    pub(super) first_serial: u64,
    pub(super) failed_at: Instant,
    pub(super) until: Instant,
    pub(super) failures: u32,
    /// Whether the destination had consumers for other keys when the last attempt failed.
    pub(super) others_had_consumers: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum WaitCause {
    Unavailable,
    /// The key's queue is full. Other keys may have other queues.
    QueueFull,
    NoSubscriber,
    ConnectionLost,
    /// See [`evidence`](super::evidence).
    Uncertain,
}

impl RouteCore {
    /// Returns whether each key may have only one message in flight.
    pub(super) fn is_one_in_flight_per_key(&self) -> bool {
        let stops = self.settings.dead_letter == crate::engine::DeadLetterTarget::Stop;
        self.sink.is_one_per_key
            || self.settings.ordering != Ordering::None && (!self.sink.preserves_order || stops)
    }

    /// Returns the state of a key, creating it if necessary. Call `refresh_key` after changing it.
    pub(super) fn key_state(&mut self, key: u64) -> &mut KeyState {
        if self.keys.states.is_empty() {
            self.keys.other_keys_delivering = false;
        }
        let entries = &self.entries;
        let total = self.window.in_flight();
        self.keys.states.entry(key).or_insert_with(|| {
            let in_flight = entries.iter().map(|(_, entry)| entry);
            let in_flight = in_flight.filter(|entry| matches!(entry.state, State::InFlight { .. }));
            KeyState {
                in_flight: in_flight
                    .take(total)
                    .filter(|entry| entry.key == key && !entry.is_exempt_from_limits)
                    .count(),
                ..KeyState::default()
            }
        })
    }

    /// Updates the indexes for a key, and removes its state if it is no longer needed.
    pub(super) fn refresh_key(&mut self, key: u64, now: Instant) {
        let is_one_per_key = self.is_one_in_flight_per_key();
        let Keys {
            states,
            runnable,
            due_retries,
            timers,
            needs_refill,
            ..
        } = &mut self.keys;
        let Some(state) = states.get_mut(&key) else {
            return;
        };
        state.clear_ended_limits(now);
        let is_blocked = state.in_flight > 0 && (is_one_per_key || state.is_limited_to_one());
        let is_idle = state.queue.is_empty() && state.skipped.is_empty() && !is_blocked;
        let is_unused = is_idle && state.serial_until.is_none();
        let backoff_end = state.wait.as_ref().map(|wait| wait.until);
        let backoff = backoff_end.filter(|until| *until > now);

        let has_probe = state
            .probe
            .is_some_and(|seq| state.queue.get(seq).is_some());
        let may_send = !is_blocked && (backoff.is_none() || has_probe);
        let sendable = if may_send {
            state.first_in_memory()
        } else {
            None
        };
        let (in_order, due_retry) = if state.is_failing() {
            (None, backoff_end.zip(sendable))
        } else {
            (sendable, None)
        };
        reindex(runnable, key, &mut state.runnable, in_order);
        reindex(due_retries, key, &mut state.due_retry, due_retry);
        let needed = state.needed_row();
        reindex(needs_refill, key, &mut state.needs_refill, needed);
        if is_unused {
            reindex(timers, key, &mut state.timer, None);
            states.remove(&key);
            return;
        }
        let timer = backoff.or(state.serial_until);
        reindex(timers, key, &mut state.timer, timer);
        if is_idle {
            state.wait = None;
            state.evidence = None;
        }
    }

    /// Puts an entry into the queue that it belongs in.
    pub(super) fn enqueue(&mut self, index: usize, now: Instant) {
        let entry = &mut self.entries[index];
        entry.state = State::Queued;
        let seq = entry.seq;
        let key = entry.key;
        match self.keys.states.get_mut(&key) {
            None => self.ready.insert(seq, index),
            Some(state) => {
                state.queue.insert(seq, index);
                if entry.row == Row::None {
                    state.has_rows = false;
                }
                self.refresh_key(key, now);
            }
        }
    }

    /// Takes a queued entry out of its queue.
    pub(super) fn dequeue(&mut self, index: usize, now: Instant) {
        let seq = self.entries[index].seq;
        let key = self.entries[index].key;
        if !self.ready.remove(seq)
            && let Some(state) = self.keys.states.get_mut(&key)
        {
            state.queue.remove(seq);
            self.refresh_key(key, now);
        }
    }

    /// Ends the backoff of every key.
    pub(crate) fn retry_now(&mut self, now: Instant) {
        self.shorten_waits(Duration::ZERO, now);
    }

    /// Ends the backoff of one key.
    pub(crate) fn retry_key_now(&mut self, key: u64, now: Instant) {
        if let Some(state) = self.keys.states.get_mut(&key)
            && let Some(wait) = &mut state.wait
        {
            wait.until = wait.until.min(now);
            self.refresh_key(key, now);
        }
    }

    /// See [`Completer::waiting`](crate::Completer::waiting).
    pub(crate) fn waiting(&self, key: u64) -> u64 {
        let state = self.keys.states.get(&key);
        state.map_or(0, |state| (state.queue.len() + state.skipped.len()) as u64)
    }

    /// Ends the backoff of every key at most `delay` after its last failure.
    pub(super) fn shorten_waits(&mut self, delay: Duration, now: Instant) {
        let keys: Vec<u64> = self.keys.states.keys().copied().collect();
        for key in keys {
            if let Some(wait) = &mut self.key_state(key).wait {
                wait.until = wait.until.min(wait.failed_at + delay);
            }
            self.refresh_key(key, now);
        }
    }
}

fn reindex<T: Ord + Copy>(
    index: &mut BTreeSet<(T, u64)>,
    key: u64,
    slot: &mut Option<T>,
    value: Option<T>,
) {
    if *slot == value {
        return;
    }
    if let Some(old) = std::mem::replace(slot, value) {
        index.remove(&(old, key));
    }
    index.extend(value.map(|value| (value, key)));
}
