//! Keeps an ordering key that has to wait from blocking the others.
//!
//! Its messages move to the spool, which frees the route's buffer and the source's window. While
//! nothing shows that other keys could be delivered, only a limited number are moved, so that an
//! outage leaves the backlog at the source.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::Instant;

use super::evidence::PROBE_AFTER;
use super::keys::{KeyState, WaitCause};
use super::saturation::MIN_WINDOW;
use super::spool::{Behind, MAX_SKIPPED, READ_ROWS};
use super::{ENTRY_OVERHEAD, Entry, Phase, RouteCore, Row, State};
use crate::engine::settings::{DeadLetterTarget, Overflow};
use crate::message::outcome::{DropCause, Outcome};

/// How long a message may be undelivered before it is written to the spool.
const SPOOL_AFTER: Duration = Duration::from_secs(1);
/// The usual time of a synced write. The spool cannot relieve a source of a faster destination.
const WRITE_TIME: Duration = Duration::from_millis(20);
/// How long a key may wait before its messages are moved to the spool.
const SPOOL_KEY_AFTER: Duration = Duration::from_secs(2);
/// How long a key may wait before its messages are moved to the spool, if it is unknown whether
/// other keys have consumers.
const LOOK_AHEAD_AFTER: Duration = Duration::from_secs(10);
/// The most messages that are spooled in search of a deliverable one.
const LOOK_AHEAD: u64 = if cfg!(test) { 50 } else { 10_000 };
/// A key with fewer messages than this is assumed to leave room in its source's window.
const FEW_MESSAGES: usize = 32;

impl RouteCore {
    /// Writes the messages in memory that have waited too long, or that a shutdown would lose.
    pub(super) fn spool_waiting(&mut self, now: Instant) {
        let spills = self.settings.overflow == Overflow::Spill;
        let can_spool = self.settings.can_spool;
        let is_draining = self.phase == Phase::Draining;
        let unanswered = self.unanswered_keys(now);
        let any_blocking = can_spool
            && (self.mark_blocking_keys(now)
                || self.window.exempt_count() > 0
                || !unanswered.is_empty());
        let any_source_spools = can_spool
            && self
                .sources
                .iter()
                .any(|source| source.options.spool_when_slow);
        if !self.spool.exists || !(spills || any_blocking || any_source_spools || is_draining) {
            return;
        }
        if spills || any_source_spools {
            self.check_if_behind(spills, now);
        }
        let is_down = !self.is_connected();
        let blocks = self.settings.overflow == Overflow::Block;
        let needs_row = |entry: &Entry| {
            let source_spools = entry
                .source
                .is_some_and(|(id, _)| self.sources[id].options.spool_when_slow);
            let key_spools = self
                .keys
                .states
                .get(&entry.key)
                .is_some_and(|key| key.is_spooling)
                || unanswered.contains(&entry.key);
            let would_be_lost = is_draining && !entry.envelope.redeliverable;
            let is_late = is_down || entry.admitted_at + SPOOL_AFTER <= now;
            let is_wanted = spills && is_late
                || can_spool && (key_spools || entry.is_exempt_from_limits)
                || can_spool && is_late && (would_be_lost || source_spools && blocks);
            is_wanted && self.may_get_row(entry)
        };
        for index in self.select(needs_row) {
            self.request_row(index);
        }
    }

    /// Starts or extends the period in which messages are spooled as they arrive. Otherwise the
    /// spool would take only one window of the source per [`SPOOL_AFTER`].
    fn check_if_behind(&mut self, spills: bool, now: Instant) {
        let mut undelivered = 0;
        let mut longest_wait = Duration::ZERO;
        for (_, entry) in self.entries.iter() {
            // Such a message is spooled by itself, and says nothing about the other keys.
            let key = self.keys.states.get(&entry.key);
            let is_isolated = entry.is_exempt_from_limits || key.is_some_and(|key| key.is_spooling);
            if !is_isolated && matches!(entry.state, State::Queued | State::InFlight { .. }) {
                undelivered += 1;
                longest_wait = longest_wait.max(now - entry.admitted_at);
            }
        }
        let full_windows = if spills {
            self.sources.sample_windows()
        } else {
            0
        };
        let is_slow = longest_wait >= WRITE_TIME;
        let is_late = longest_wait >= SPOOL_AFTER;
        self.spool.behind.take_if(|behind| behind.until <= now);
        let window = match self.spool.behind {
            Some(Behind { window, .. }) if is_late || (is_slow && undelivered > window) => window,
            None if is_slow && full_windows > 0 => full_windows,
            None if is_late => usize::MAX,
            Some(_) | None => return,
        };
        let until = now + SPOOL_AFTER;
        self.spool.behind = Some(Behind { until, window });
    }

    /// Returns whether the source may have deliverable messages behind the waiting ones. If not, a
    /// route with `overflow = "block"` leaves the rest at its source instead of moving them to the
    /// spool.
    pub(super) fn may_look_ahead(&self) -> bool {
        let other_keys_delivering = self.keys.other_keys_delivering && !self.keys.states.is_empty();
        let is_spool_small = self.spool.messages < LOOK_AHEAD
            && self.spool.bytes < self.settings.buffer_bytes as u64;
        self.sink.has_consumers == Some(true)
            || (!self.settings.fixed_destination && (other_keys_delivering || is_spool_small))
    }

    /// Returns whether the spool may take more messages of a key.
    pub(super) fn may_spool_key(&self, key: &KeyState) -> bool {
        match key
            .wait
            .as_ref()
            .map(|wait| (wait.cause, self.sink.has_consumers))
        {
            // Such an answer may depend on the message, even if all have the same destination.
            Some((WaitCause::Uncertain, _) | (WaitCause::Unavailable, None)) => {
                let (messages, bytes) = self.spool.at_last_delivery;
                self.spool.messages < messages + LOOK_AHEAD
                    && self.spool.bytes < bytes.saturating_add(self.settings.buffer_bytes as u64)
            }
            Some(
                (WaitCause::Unavailable, Some(_))
                | (WaitCause::QueueFull | WaitCause::NoSubscriber | WaitCause::ConnectionLost, _),
            )
            | None => self.may_look_ahead(),
        }
    }

    /// Returns whether a key is waiting and may be blocking the messages of other keys.
    fn may_block_others(&self, key: &KeyState, now: Instant) -> bool {
        // Without a connection, no other key could be delivered either.
        if !self.is_connected() {
            return false;
        }
        let Some(wait) = &key.wait else {
            return false;
        };
        let has_waited = |delay| wait.since + delay <= now;
        let is_singled_out = self.evidence.singles_out(wait);
        match (wait.cause, self.sink.has_consumers) {
            (WaitCause::ConnectionLost, _) => false,
            // A spooled message cannot be rejected to its source, so let the probes decide first.
            (WaitCause::Uncertain, _) if self.settings.dead_letter == DeadLetterTarget::Source => {
                (is_singled_out && key.queue.len() >= FEW_MESSAGES)
                    || has_waited(PROBE_AFTER + LOOK_AHEAD_AFTER)
            }
            (WaitCause::Uncertain, _) => {
                (is_singled_out && self.settings.acks_in_order) || has_waited(SPOOL_AFTER)
            }
            (WaitCause::Unavailable, None) if is_singled_out => has_waited(SPOOL_KEY_AFTER),
            // If the key has used up the source's window, no message arrives that could show that
            // the other destinations work.
            (WaitCause::Unavailable, None) => {
                let is_overtaken = key
                    .first_seq()
                    .is_some_and(|seq| seq < self.newest_delivered);
                if self.settings.fixed_destination {
                    false
                } else if is_overtaken {
                    has_waited(SPOOL_KEY_AFTER)
                } else {
                    let smallest_window = MIN_WINDOW.min(self.settings.window_messages());
                    self.entries.len() >= smallest_window && has_waited(LOOK_AHEAD_AFTER)
                }
            }
            (
                WaitCause::Unavailable | WaitCause::QueueFull | WaitCause::NoSubscriber,
                Some(any),
            ) => any && has_waited(SPOOL_KEY_AFTER),
            (WaitCause::QueueFull | WaitCause::NoSubscriber, None) => {
                has_waited(if self.keys.other_keys_delivering {
                    SPOOL_KEY_AFTER
                } else {
                    LOOK_AHEAD_AFTER
                })
            }
        }
    }

    /// Marks the keys that may block others, so that their messages are moved to the spool. Returns
    /// whether any key is marked.
    fn mark_blocking_keys(&mut self, now: Instant) -> bool {
        let is_blocking =
            |key| self.may_spool_key(key) && (key.is_spooling || self.may_block_others(key, now));
        let marks: Vec<bool> = self.keys.states.values().map(is_blocking).collect();
        for (key, is_spooling) in self.keys.states.values_mut().zip(&marks) {
            key.is_spooling = *is_spooling;
        }
        marks.contains(&true)
    }

    /// Returns the keys with a message that the destination has left unanswered while it accepted
    /// later ones, if that holds back the source's acknowledgements.
    fn unanswered_keys(&self, now: Instant) -> BTreeSet<u64> {
        if !self.settings.acks_in_order || !self.settings.can_spool || self.window.is_empty() {
            return BTreeSet::new();
        }
        let is_unanswered = |entry: &&Entry| {
            matches!(entry.state, State::InFlight { .. })
                && entry.seq < self.newest_delivered
                && entry.sent_at.is_some_and(|at| at + SPOOL_AFTER <= now)
        };
        let entries = self.entries.iter().map(|(_, entry)| entry);
        let unanswered = entries.filter(is_unanswered);
        unanswered.map(|entry| entry.key).collect()
    }

    /// Drops the spooled messages of waiting keys from memory, except each key's first message,
    /// which is retried.
    pub(super) fn unload_waiting(&mut self, now: Instant) {
        let mut unloaded = Vec::new();
        for state in self.keys.states.values() {
            if state
                .wait
                .as_ref()
                .is_some_and(|wait| wait.since + SPOOL_AFTER <= now)
            {
                let can_unload = |index: &usize| {
                    let entry = &self.entries[*index];
                    entry.row == Row::Written
                        && !entry.has_overtaken
                        && state.probe != Some(entry.seq)
                };
                unloaded.extend(state.queue.indices().skip(1).filter(can_unload));
            }
        }
        unloaded.truncate(MAX_SKIPPED.saturating_sub(self.keys.skipped));
        for index in unloaded.into_iter().rev() {
            let key = self.entries[index].key;
            let seq = self.entries[index].seq;
            self.key_state(key).queue.remove(seq);
            self.unload(index);
            self.skip(key, seq, now);
        }
    }

    /// Returns whether the rows of waiting keys have stopped the spool's reader.
    pub(super) const fn cannot_skip(&self) -> bool {
        self.keys.skipped >= MAX_SKIPPED && self.spool.cursor < self.next_seq
    }

    /// Returns whether more messages are needed to tell the cause of an uncertain failure.
    pub(super) fn needs_evidence(&self) -> bool {
        self.keys.states.values().any(|key| {
            let cause = key.wait.as_ref().map(|wait| wait.cause);
            cause == Some(WaitCause::Uncertain) && self.may_spool_key(key)
        })
    }

    /// Returns whether the next message of a source or of the spool does not fit into memory.
    pub(super) fn is_full(&self) -> bool {
        let next_in_backlog = self.sources.peek();
        let unread = (self.spool.cursor < self.next_seq).then(|| self.row_bytes());
        let next = next_in_backlog
            .map(|(message, _)| message.size)
            .into_iter()
            .chain(unread)
            .max();
        next.is_some_and(|size| !self.has_capacity(size.saturating_add(ENTRY_OVERHEAD)))
    }

    /// Makes room in a full route by dropping the older half of the at-most-once messages that wait
    /// behind a failing one. They cannot be spooled, and the source would otherwise drop the messages
    /// of all keys.
    pub(super) fn shed_waiting(&mut self, now: Instant) {
        if self.keys.states.is_empty() || !self.is_full() {
            return;
        }
        let mut shed = Vec::new();
        for state in self.keys.states.values() {
            if let Some(wait) = &state.wait
                && wait.cause == WaitCause::Uncertain
                && self.evidence.singles_out(wait)
            {
                let may_drop = |index: &usize| {
                    let envelope = &self.entries[*index].envelope;
                    envelope.at_most_once && !envelope.redeliverable
                };
                let older = state.queue.indices().skip(1).take(state.queue.len() / 2);
                shed.extend(older.filter(may_drop));
            }
        }
        for index in shed {
            self.dequeue(index, now);
            self.finish(index, Outcome::Dropped(DropCause::QueueFull), now);
        }
    }

    /// Dead-letters the oldest messages that have no subscriber, if they block others and cannot be
    /// moved to the spool.
    pub(super) fn evict_unroutable(&mut self, now: Instant) {
        let is_stuck = self.cannot_skip() || self.is_full() || self.spool.is_failing();
        let stops = self.settings.dead_letter == DeadLetterTarget::Stop;
        if !is_stuck || stops || !self.dead_letters.is_empty() {
            return;
        }
        let mut oldest = Vec::new();
        for state in self.keys.states.values() {
            if let Some(wait) = &state.wait
                && wait.cause == WaitCause::NoSubscriber
                && wait.others_had_consumers
                && self.may_block_others(state, now)
            {
                let first_skipped = state.skipped.first().copied().unwrap_or(u64::MAX);
                let entries = state
                    .queue
                    .indices()
                    .filter(|index| self.entries[*index].may_be_removed())
                    .map(|index| (self.entries[index].seq, index));
                oldest.extend(entries.take_while(|(seq, _)| *seq < first_skipped));
            }
        }
        oldest.sort_unstable();
        for (_, index) in oldest.into_iter().take(READ_ROWS) {
            self.dequeue(index, now);
            let cause = DropCause::Unroutable;
            let reason = "the message has no subscriber and was blocking other messages";
            self.reject(index, Outcome::Dropped(cause), cause, reason.into(), now);
        }
    }
}
