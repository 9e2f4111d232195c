//! Requests the rows of the messages that the [`SpoolPolicy`](super::SpoolPolicy) sends to disk.
//!
//! After a crash, the spool is sent before anything that a source redelivers. To keep the order, a
//! message therefore gets no row before the earlier ones of its key, except at a shutdown.

use std::collections::BTreeSet;

use rustc_hash::{FxHashMap, FxHashSet};
use tokio::time::Instant;

use super::keys::Keys;
use super::memory::Entries;
use super::sources::Sources;
use super::spool::Arrival;
use super::spool_policy::{Delay, SpoolReason, UnspooledMessage};
use super::{Entry, Phase, RouteCore, Row, State};
use crate::engine::settings::{Overflow, WhenSlow};

/// A summary of the entries without a row, which saves a scan for each late message.
#[derive(Debug, Default)]
pub(super) struct Unspooled {
    /// Whether a message may have been queued without a row since the last scan.
    is_stale: bool,
    /// The keys of the messages that the scan left without a row, because their source waits.
    keys: FxHashSet<u64>,
}

impl Unspooled {
    pub(super) const fn invalidate(&mut self) {
        self.is_stale = true;
    }
}

impl Entry {
    pub(super) fn may_get_row(&self) -> bool {
        self.row == Row::None
            && self.state != State::DeadLettering
            && !self.ownership.is_recalled()
            && self.guarantee().is_kept()
    }
}

impl Delay {
    /// Measures the wait of the messages whose sources follow the route's plan.
    fn of(entries: &Entries, keys: &Keys, sources: &Sources, now: Instant) -> Self {
        let mut delay = Self::default();
        for entry in entries.one_way() {
            // Such a message is spooled by itself, and says nothing about the other keys.
            let is_isolated = keys.blocks_others(entry);
            let is_waiting = matches!(entry.state, State::Queued | State::InFlight { .. });
            if is_waiting && !is_isolated && sources.when_slow(entry).follows_plan() {
                delay.undelivered += 1;
                delay.longest_wait = delay.longest_wait.max(now - entry.admitted_at);
            }
        }
        delay
    }
}

impl RouteCore {
    /// Writes the messages in memory that have a reason to be on disk.
    pub(super) fn spool_waiting(&mut self, now: Instant) {
        let head_of_line = self.head_of_line();
        let mut unanswered = BTreeSet::new();
        if self.settings.can_spool {
            for key in self.keys.table.values_mut() {
                head_of_line.mark(key, now);
            }
            if !self.window.is_empty() {
                unanswered = head_of_line.unanswered_keys(&self.entries, now);
            }
        }
        let mut delay = Delay::of(&self.entries, &self.keys, &self.sources, now);
        if self.settings.spool.takes_late() {
            delay.full_windows = self.sources.sample_windows();
        }
        self.spool_policy.record_delay(delay, now);
        let is_draining = self.controls.phase == Phase::Draining;
        let is_draining_source = self.is_draining_source(now);
        let describe = |entry: &Entry| UnspooledMessage {
            when_slow: self.sources.when_slow(entry),
            age: now - entry.admitted_at,
            is_connected: self.is_connected(),
            blocks_source: entry.envelope.terms.overflow == Overflow::Block,
            is_lost_at_exit: is_draining && !entry.redelivers(),
            is_only_copy: self.settings.spools_only_copies
                && entry
                    .envelope
                    .is_fire_and_forget(entry.ownership.source().is_some()),
            blocks_others: is_draining_source
                || self.keys.blocks_others(entry)
                || unanswered.contains(&entry.key),
        };
        let needs_row = |entry: &Entry| {
            // `report` replaces most of the messages that it holds, which is not worth a write.
            let stays_in_memory = entry.envelope.is_kept_while_room() && entry.state == State::Held;
            entry.may_get_row()
                && !stays_in_memory
                && self.spool_policy.needs_row(describe(entry), now)
        };
        self.request_rows(&self.entries.select(needs_row));
    }

    /// Sends a message that is being admitted to the spool.
    pub(super) fn spill(&mut self, index: usize, reason: SpoolReason) {
        self.entries[index].state = State::Spilling;
        let key = self.entries[index].key;
        match reason {
            SpoolReason::Late => self.request_rows_before(index),
            SpoolReason::BlocksOthers => {
                let waiting = self.keys.get_or_add(key, &self.entries, &self.window);
                // The flag saves a scan of all entries for each further message of the key.
                if !std::mem::replace(&mut waiting.has_rows, true) {
                    self.request_rows(&self.entries.select(|entry| entry.key == key));
                }
            }
            // The earlier ones may still be delivered, and are otherwise stored before the exit.
            SpoolReason::Shutdown => {}
        }
        let entry = &self.entries[index];
        let has_sender = !self.settings.spool.lets_pass(entry.guarantee())
            || entry.envelope.is_kept_while_room();
        let keeps_order_between_keys = !self.sink.passes_busy_keys(&self.settings);
        self.spool.arrive(Arrival {
            seq: entry.seq,
            index,
            size: entry.size,
            key,
            sender: (has_sender && keeps_order_between_keys).then_some(entry.sender),
        });
        self.request_row(index);
    }

    /// Writes the messages that precede a late one. Those of a source that waits stay in memory,
    /// unless the late one has their key, or is from such a source too.
    fn request_rows_before(&mut self, index: usize) {
        if std::mem::take(&mut self.unspooled.is_stale) {
            let waits = |entry: &Entry| self.sources.when_slow(entry) == WhenSlow::Wait;
            let indices = self
                .entries
                .select(|entry| entry.may_get_row() && !waits(entry));
            self.request_rows(&indices);
            let left = self.entries.one_way().filter(|entry| entry.may_get_row());
            self.unspooled.keys = left.map(|entry| entry.key).collect();
        }
        if self.unspooled.keys.is_empty() {
            return;
        }
        let key = self.entries[index].key;
        if !self.sources.when_slow(&self.entries[index]).follows_plan() {
            self.unspooled.keys.clear();
            self.request_rows(&self.entries.select(Entry::may_get_row));
        } else if self.unspooled.keys.remove(&key) {
            self.request_rows(&self.entries.select(|entry| entry.key == key));
        }
    }

    /// Writes those of these messages to the spool that may get a row, and all earlier ones of their
    /// keys. Returns whether there are any.
    pub(super) fn request_rows(&mut self, indices: &[usize]) -> bool {
        let mut newest = FxHashMap::<u64, u64>::default();
        let entries = indices.iter().map(|index| &self.entries[*index]);
        for entry in entries.filter(|entry| entry.may_get_row()) {
            let seq = newest.entry(entry.key).or_default();
            *seq = entry.seq.max(*seq);
        }
        if newest.is_empty() {
            return false;
        }
        let needs_row = |entry: &Entry| {
            entry.may_get_row() && newest.get(&entry.key).is_some_and(|seq| entry.seq <= *seq)
        };
        for index in self.entries.select(needs_row) {
            // A whole buffer can become late at once. What exceeds the share stays in memory.
            if self.adopted_rows.has_room() || !self.entries[index].envelope.is_kept_while_room() {
                self.request_row(index);
            }
        }
        true
    }
}
