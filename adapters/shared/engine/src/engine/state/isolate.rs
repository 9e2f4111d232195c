//! Takes the messages of waiting keys out of memory, so that they do not block the other keys.
//!
//! [`HeadOfLine`] decides which keys are in the way. Their messages are left to the spool if they
//! have a row. Otherwise, as a last resort, they are dropped or dead-lettered.

use tokio::time::Instant;

use super::buffer_shares::{Amount, SHARE_OF_FREE};
use super::head_of_line::HeadOfLine;
use super::history::Reordering;
use super::key_state::{Attempts, WaitCause};
use super::saturation::MIN_WINDOW;
use super::spool::READ_ROWS;
use super::spool_policy::SPOOL_AFTER;
use super::{ENTRY_OVERHEAD, Entry, RouteCore, Row};
use crate::engine::settings::DeadLetterTarget;
use crate::message::outcome::{DropCause, Outcome};
use crate::message::terms::Guarantee;

impl Entry {
    /// Returns whether the row can stand for the message. It does not record that the message has
    /// overtaken another.
    fn may_be_unloaded(&self) -> bool {
        self.row.is_written() && self.reordering == Reordering::None
    }
}

impl RouteCore {
    pub(super) fn head_of_line(&self) -> HeadOfLine {
        let settings = &self.settings;
        let is_small = |(messages, bytes): (u64, u64)| {
            messages < self.limits.look_ahead && bytes < settings.buffer_bytes as u64
        };
        HeadOfLine {
            is_connected: self.is_connected(),
            has_consumers: self.sink.has_consumers,
            fixed_destination: settings.fixed_destination,
            acks_in_order: settings.acks_in_order,
            rejects_to_source: settings.dead_letter == DeadLetterTarget::Source,
            successes: self.evidence.successes(),
            are_others_delivering: self.keys.are_others_delivering(),
            is_backlog_small: is_small((self.backlog.messages(), self.backlog.bytes())),
            is_backlog_growth_small: is_small(self.backlog.growth()),
            may_fill_window: self.entries.len() >= MIN_WINDOW.min(settings.window_messages()),
            has_source_room: self.has_source_room(),
            drains_source: settings.drains_source && !self.is_stopped(),
        }
    }

    /// Returns whether the messages in memory keep no further one from arriving.
    pub(crate) fn has_source_room(&self) -> bool {
        // Some sources also stop reading at half of this size.
        let is_small = self.entries.bytes() < self.settings.window_bytes / 2;
        self.settings.source_is_queue
            && is_small
            && !self.sources.has_backlog()
            && self.spool.is_drained()
            && self.sources.have_room()
    }

    /// Drops the spooled messages of waiting and busy keys from memory. A waiting key keeps its first message,
    /// which is retried, unless those would take the room of the other keys. Then updates which
    /// senders have more than their share of the skipped rows.
    pub(super) fn unload_waiting(&mut self, now: Instant) {
        let head_of_line = self.head_of_line();
        let mut unloaded = Vec::new();
        let mut firsts = Vec::new();
        let mut waiting = Amount::default();
        for key in self.keys.table.values() {
            if key.is_busy() {
                // The key keeps what a refill would bring back at once.
                let excess = key.queue.indices().skip(3 * key.share());
                unloaded.extend(excess.filter(|index| self.entries[*index].may_be_unloaded()));
            }
            let Some(wait) = key.wait() else {
                continue;
            };
            waiting.messages += 1;
            let Some((_, first)) = key.queue.front() else {
                continue;
            };
            waiting.bytes += self.entries[first].size;
            // After a short wait, the messages would only have to be read again.
            if !wait.has_lasted(SPOOL_AFTER, now) {
                continue;
            }
            let can_unload = |index: &usize| {
                let entry = &self.entries[*index];
                // A probe is about to be sent.
                entry.may_be_unloaded() && wait.probe != Some(entry.seq)
            };
            unloaded.extend(key.queue.indices().skip(1).filter(can_unload));
            // The evidence against a message needs it in memory.
            let is_idle = now < wait.until
                && key.in_flight == 0
                && wait.probe.is_none()
                && key.overtaken.is_none()
                && !key.has_suspect();
            let is_in_the_way = wait.unloaded.is_some() || head_of_line.may_block_others(key, now);
            if is_idle && is_in_the_way && can_unload(&first) {
                firsts.push(first);
            }
        }
        // Each retry of an unloaded message costs a read, so a few waiting keys keep theirs.
        if !self.shares.exceeds_waiting_share(waiting) {
            firsts.clear();
        }
        // Newest first, so that the next messages to send stay in memory if the spool cannot skip
        // them all.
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
            let entry = self.unload(index);
            self.skip(entry.key, entry.sender, entry.seq, now);
        }
        let senders = self.spool.senders_over_share(SHARE_OF_FREE);
        self.shares.set_over_quota(senders);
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
        let size = next.map(|size| size.saturating_add(ENTRY_OVERHEAD));
        size.is_some_and(|size| !self.shares.has_capacity(size, self.usage()))
    }

    /// Makes room in a full route by dropping the older half of the at-most-once messages that wait
    /// behind a failing one. They cannot be spooled, and the source would otherwise drop the
    /// messages of all keys.
    pub(super) fn shed_waiting(&mut self, now: Instant) {
        if self.keys.table.is_empty() || !self.is_full() {
            return;
        }
        let head_of_line = self.head_of_line();
        let mut shed = Vec::new();
        for key in self.keys.table.values() {
            let Some(wait) = key.wait() else {
                continue;
            };
            let is_failing = match wait.cause {
                WaitCause::Uncertain | WaitCause::Suspect => true,
                WaitCause::Unavailable => {
                    self.sink.has_consumers.is_none() && head_of_line.may_block_others(key, now)
                }
                WaitCause::QueueFull | WaitCause::NoSubscriber | WaitCause::ConnectionLost => false,
            };
            // In an outage, no other key would gain from the room.
            if is_failing && head_of_line.is_singled_out(wait) {
                let may_drop =
                    |index: &usize| self.entries[*index].guarantee() == Guarantee::BestEffort;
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
        // A rejection would halt a route that stops. Pending dead letters still hold their memory,
        // so the route would evict more than it has to.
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
        let head_of_line = self.head_of_line();
        let mut oldest = Vec::new();
        for key in self.keys.table.values() {
            // If no key has a subscriber, this is an outage, and all messages wait.
            if let Some(wait) = key.wait()
                && wait.cause == WaitCause::NoSubscriber
                && wait.others_had_consumers
                && key.queue.indices().any(is_in_the_way)
                && head_of_line.may_block_others(key, now)
            {
                // The oldest go first, so no entry is evicted ahead of a skipped row.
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
