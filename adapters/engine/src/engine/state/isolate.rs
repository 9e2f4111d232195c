//! Keeps an ordering key that has to wait from blocking the others.
//!
//! Its messages move to the spool, which frees the route's buffer and the source's window. While
//! nothing shows that other keys could be delivered, only a limited number are moved, so that an
//! outage leaves the backlog at the source.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::Instant;

use super::buffer_shares::{Amount, SHARE_OF_FREE};
use super::evidence::PROBE_AFTER;
use super::key_state::{Attempts, Wait, WaitCause};
use super::keys::Key;
use super::read::READ_ROWS;
use super::saturation::MIN_WINDOW;
use super::spill::SPOOL_AFTER;
use super::{ENTRY_OVERHEAD, Entry, RouteCore, Row, State};
use crate::engine::guarantee::Guarantee;
use crate::engine::settings::DeadLetterTarget;
use crate::message::outcome::{DropCause, Outcome};

/// How long a key may wait before its messages are moved to the spool.
const SPOOL_KEY_AFTER: Duration = Duration::from_secs(2);
/// How long a key may wait before its messages are moved to the spool, if it is unknown whether
/// other keys have consumers.
const LOOK_AHEAD_AFTER: Duration = Duration::from_secs(10);
/// A key with fewer messages than this is assumed to leave room in its source's window.
const FEW_MESSAGES: usize = 32;

impl RouteCore {
    /// Returns whether the source may have deliverable messages behind the waiting ones. If not, a
    /// route with `overflow = "block"` leaves the rest at its source instead of moving them to the
    /// spool.
    pub(super) fn may_look_ahead(&self) -> bool {
        let other_keys_delivering = self.keys.other_keys_delivering && !self.keys.table.is_empty();
        let is_spool_small = self.backlog.messages() < self.limits.look_ahead
            && self.backlog.bytes() < self.settings.buffer_bytes as u64;
        self.sink.has_consumers == Some(true)
            || (!self.settings.fixed_destination && (other_keys_delivering || is_spool_small))
    }

    /// Returns whether the spool may take more messages of a key.
    pub(super) fn may_spool_key(&self, key: &Key) -> bool {
        match key.wait().map(|wait| (wait.cause, self.sink.has_consumers)) {
            // Such an answer may depend on the message, even if all have the same destination.
            Some((WaitCause::Uncertain, _) | (WaitCause::Unavailable, None)) => {
                let (messages, bytes) = self.backlog.growth();
                messages < self.limits.look_ahead && bytes < self.settings.buffer_bytes as u64
            }
            Some(
                (WaitCause::Unavailable, Some(_))
                | (WaitCause::QueueFull | WaitCause::NoSubscriber | WaitCause::ConnectionLost, _),
            )
            | None => self.may_look_ahead(),
        }
    }

    /// Returns whether a key is waiting and may be blocking the messages of other keys.
    fn may_block_others(&self, key: &Key, now: Instant) -> bool {
        let Some(wait) = key.wait() else {
            return false;
        };
        // Without a connection, no other key could be delivered either.
        self.is_connected()
            && self
                .blocks_after(key, wait)
                .is_some_and(|time| wait.has_lasted(time, now))
    }

    /// Returns how long a key waits before it counts as blocking others. The more likely it is that
    /// they could be delivered, the shorter is the time. `None` means that they could not.
    fn blocks_after(&self, key: &Key, wait: &Wait) -> Option<Duration> {
        use WaitCause::{ConnectionLost, NoSubscriber, QueueFull, Unavailable, Uncertain};

        let is_singled_out = self.evidence.singles_out(wait);
        let is_overtaken = key
            .first_seq()
            .is_some_and(|seq| seq < self.newest_delivered);
        match (wait.cause, self.sink.has_consumers) {
            (ConnectionLost, _) => None,
            // A spooled message cannot be rejected to its source, so let the probes decide first.
            (Uncertain, _) if self.settings.dead_letter == DeadLetterTarget::Source => {
                if is_singled_out && key.queue.len() >= FEW_MESSAGES {
                    Some(Duration::ZERO)
                } else {
                    Some(PROBE_AFTER + LOOK_AHEAD_AFTER)
                }
            }
            (Uncertain, _) if is_singled_out && self.settings.acks_in_order => Some(Duration::ZERO),
            (Uncertain, _) => Some(SPOOL_AFTER),
            (Unavailable | QueueFull | NoSubscriber, Some(any)) => any.then_some(SPOOL_KEY_AFTER),
            (Unavailable, None) if is_singled_out => Some(SPOOL_KEY_AFTER),
            (Unavailable, None) if self.settings.fixed_destination => None,
            (Unavailable, None) if is_overtaken => Some(SPOOL_KEY_AFTER),
            // If the key has used up the source's window, no message arrives that could show that
            // the other destinations work.
            (Unavailable, None) => {
                let smallest_window = MIN_WINDOW.min(self.settings.window_messages());
                (self.entries.len() >= smallest_window).then_some(LOOK_AHEAD_AFTER)
            }
            (QueueFull | NoSubscriber, None) if self.keys.other_keys_delivering => {
                Some(SPOOL_KEY_AFTER)
            }
            (QueueFull | NoSubscriber, None) => Some(LOOK_AHEAD_AFTER),
        }
    }

    /// Marks the keys that may block others, so that their messages are moved to the spool.
    pub(super) fn mark_blocking_keys(&mut self, now: Instant) {
        let is_blocking = |key: &Key| {
            self.may_spool_key(key) && (key.blocks_others() || self.may_block_others(key, now))
        };
        let marks: Vec<bool> = self.keys.table.values().map(is_blocking).collect();
        for (key, blocks_others) in self.keys.table.values_mut().zip(marks) {
            if let Some(wait) = key.state.wait_mut() {
                wait.blocks_others = blocks_others;
            }
        }
    }

    /// Returns the keys with a message that the destination has left unanswered while it accepted
    /// later ones, if that holds back the source's acknowledgements.
    pub(super) fn unanswered_keys(&self, now: Instant) -> BTreeSet<u64> {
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

    /// Drops the spooled messages of waiting keys from memory. Each key keeps its first message,
    /// which is retried, unless those would take the room of the other keys.
    pub(super) fn unload_waiting(&mut self, now: Instant) {
        let mut unloaded = Vec::new();
        let mut firsts = Vec::new();
        let mut waiting = Amount::default();
        for key in self.keys.table.values() {
            let Some(wait) = key.wait() else {
                continue;
            };
            waiting.messages += 1;
            let Some((_, first)) = key.queue.front() else {
                continue;
            };
            waiting.bytes += self.entries[first].size;
            if !wait.has_lasted(SPOOL_AFTER, now) {
                continue;
            }
            let can_unload = |index: &usize| {
                let entry = &self.entries[*index];
                entry.row == Row::Written && !entry.has_overtaken && wait.probe != Some(entry.seq)
            };
            unloaded.extend(key.queue.indices().skip(1).filter(can_unload));
            // The evidence against a message needs it in memory.
            let is_at_rest = now < wait.until
                && key.in_flight == 0
                && wait.probe.is_none()
                && key.overtaken.is_none();
            let is_in_the_way = wait.unloaded.is_some() || self.may_block_others(key, now);
            if is_at_rest && is_in_the_way && can_unload(&first) {
                firsts.push(first);
            }
        }
        if !self.shares.exceeds_waiting_share(waiting) {
            firsts.clear();
        }
        for index in unloaded.into_iter().rev().chain(firsts) {
            let entry = &self.entries[index];
            let Some(key) = self.keys.table.get_mut(&entry.key) else {
                continue;
            };
            let is_first = key.first_seq() == Some(entry.seq);
            // A key that has skipped rows is already counted, and its first one makes room for it.
            if !(self.spool.can_skip(entry.key) || (is_first && key.first_skipped().is_some())) {
                continue;
            }
            if is_first && let Some(wait) = key.state.wait_mut() {
                wait.unloaded = Some(Attempts::of(entry));
            }
            key.queue.remove(entry.seq);
            self.unload_and_skip(index, now);
        }
        let senders = self.spool.senders_over_share(SHARE_OF_FREE);
        self.shares.set_over_quota(senders);
    }

    /// Returns whether more messages are needed to tell the cause of an uncertain failure.
    pub(super) fn needs_evidence(&self) -> bool {
        self.keys.table.values().any(|key| {
            let cause = key.wait().map(|wait| wait.cause);
            cause == Some(WaitCause::Uncertain) && self.may_spool_key(key)
        })
    }

    /// Returns whether the next message of a source or of the spool does not fit into memory.
    pub(super) fn is_full(&self) -> bool {
        let next_in_backlog = self.sources.peek();
        let unread = (!self.spool.is_drained()).then(|| self.backlog.mean_bytes());
        let next = next_in_backlog
            .map(|(message, _)| message.size)
            .into_iter()
            .chain(unread)
            .max();
        next.is_some_and(|size| {
            !self
                .shares
                .has_capacity(size.saturating_add(ENTRY_OVERHEAD), self.usage())
        })
    }

    /// Makes room in a full route by dropping the older half of the at-most-once messages that wait
    /// behind a failing one. They cannot be spooled, and the source would otherwise drop the messages
    /// of all keys.
    pub(super) fn shed_waiting(&mut self, now: Instant) {
        if self.keys.table.is_empty() || !self.is_full() {
            return;
        }
        let mut shed = Vec::new();
        for key in self.keys.table.values() {
            let Some(wait) = key.wait() else {
                continue;
            };
            let is_failing = match wait.cause {
                WaitCause::Uncertain => true,
                WaitCause::Unavailable => {
                    self.sink.has_consumers.is_none() && self.may_block_others(key, now)
                }
                WaitCause::QueueFull | WaitCause::NoSubscriber | WaitCause::ConnectionLost => false,
            };
            if is_failing && self.evidence.singles_out(wait) {
                let may_drop =
                    |index: &usize| self.entries[*index].guarantee == Guarantee::BestEffort;
                let older = key.queue.indices().skip(1).take(key.queue.len() / 2);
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
        let stops = self.settings.dead_letter == DeadLetterTarget::Stop;
        if stops || !self.dead_letters.is_empty() {
            return;
        }
        let is_spool_full = self.spool.is_reader_stopped() || self.calls.is_failing();
        let is_full = self.is_full();
        let is_in_the_way = |index: usize| {
            let entry = &self.entries[index];
            let can_leave_memory = entry.row != Row::None && self.spool.has_room_for_rows();
            is_spool_full
                || self.shares.is_over_quota(entry.sender)
                || (!can_leave_memory
                    && (is_full || self.shares.exceeds_share(entry.sender, self.usage())))
        };
        let mut oldest = Vec::new();
        for key in self.keys.table.values() {
            if let Some(wait) = key.wait()
                && wait.cause == WaitCause::NoSubscriber
                && wait.others_had_consumers
                && key.queue.indices().any(is_in_the_way)
                && self.may_block_others(key, now)
            {
                let first_skipped = key.first_skipped().unwrap_or(u64::MAX);
                let entries = key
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
