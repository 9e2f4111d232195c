//! The calls to the store that write, read and remove the rows of the [spool](super::spool).
//!
//! At most one call of each kind runs at a time, and one that fails is repeated.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::entry::RowPurpose;
use super::history::Failures;
use super::keys::Key;
use super::memory::Entries;
use super::read::{Page, Selection};
use super::sender::Sender;
use super::spool::{Arrival, Position};
use super::spool_policy::SPOOL_AFTER;
use super::{Entry, RouteCore, Row, State};
use crate::engine::SpanEvent;
use crate::engine::ack::AckAction;
use crate::engine::settings::Spooling;
use crate::engine::store::{SpoolRow, StoreEvent, StoreRequest, StoreUnavailable};
use crate::message::envelope::SourceKind;
use crate::message::outcome::Outcome;

/// How long to wait after the store has failed.
const STORE_RETRY: Duration = Duration::from_millis(200);
/// The most rows in one write.
const APPEND_ROWS: usize = 1024;

/// The running and the outstanding calls to the store.
#[derive(Debug, Default)]
pub(crate) struct StoreCalls {
    /// Entries that need a row.
    unwritten: BTreeSet<(u64, usize)>,
    appending: Option<Vec<(u64, usize)>>,
    append_failed: bool,
    reading: Reading,
    /// Rows to remove.
    finished: Vec<u64>,
    removing: Option<Vec<u64>>,
    /// After a failure, no call that failed is repeated before this time.
    retry_at: Option<Instant>,
    io_failed: bool,
}

#[derive(Debug, Default)]
enum Reading {
    #[default]
    Idle,
    Busy(Selection),
    /// The rows of at-most-once messages are removed before those messages are sent.
    Removing {
        page: Page,
        /// Whether the running removal includes them.
        has_started: bool,
    },
    /// The cursor has moved back, so the result of the current read is discarded.
    Stale,
    /// The cursor has moved back over rows that are about to be removed.
    Rewound,
}

impl StoreCalls {
    /// Returns whether messages wait for a store that refused the last write.
    pub(super) fn is_failing(&self) -> bool {
        self.append_failed && (!self.unwritten.is_empty() || self.appending.is_some())
    }

    pub(super) fn remove_row(&mut self, seq: u64) {
        self.finished.push(seq);
    }

    /// Forgets the pending writes and the current read, because the spool starts again.
    pub(super) fn rewind(&mut self) {
        self.unwritten.clear();
        self.reading = match self.reading {
            Reading::Busy(_) | Reading::Stale => Reading::Stale,
            Reading::Idle | Reading::Removing { .. } | Reading::Rewound => Reading::Rewound,
        };
    }

    /// Returns whether no write or removal is running, and no row waits to be removed.
    pub(crate) fn is_flushed(&self) -> bool {
        self.finished.is_empty() && self.removing.is_none() && self.appending.is_none()
    }

    /// Returns whether finished rows can be removed now. A row is not removed while a write that
    /// could create it is running.
    fn can_remove(&self, entries: &Entries) -> bool {
        if self.finished.is_empty() || self.removing.is_some() {
            return false;
        }
        let is_gone = |&(seq, index): &(u64, usize)| entries.get_live(seq, index).is_none();
        !self.appending.iter().flatten().any(is_gone)
    }

    fn can_read(&self) -> bool {
        match self.reading {
            Reading::Idle => true,
            Reading::Rewound => self.is_flushed(),
            Reading::Busy(_) | Reading::Removing { .. } | Reading::Stale => false,
        }
    }

    /// Repeats a refused write at once, because a row has been removed.
    pub(super) const fn room_was_made(&mut self) {
        if !self.io_failed {
            self.retry_at = None;
        }
    }

    pub(super) const fn poll_timeout(&self) -> Option<Instant> {
        self.retry_at
    }

    pub(super) fn handle_timeout(&mut self, now: Instant) {
        self.retry_at.take_if(|at| *at <= now);
    }

    fn fail(&mut self, now: Instant) {
        self.retry_at = Some(now + STORE_RETRY);
    }
}

impl RouteCore {
    pub(super) fn request_row(&mut self, index: usize) {
        let entry = &mut self.entries[index];
        let plan = self.settings.spool;
        let mut purpose = entry.row.purpose().unwrap_or(RowPurpose::Delivery);
        if plan.when != Spooling::ToUnblock
            && !plan.spills
            && !self.keys.table.get(&entry.key).is_some_and(Key::is_delayed)
        {
            // The default spool only relieves the source. It must not make a message wait for a
            // subscriber that would have been filtered without it.
            purpose = RowPurpose::Incidental;
            // After a restart, a message that a subscriber may have received waits for one.
            if entry.sent_at.is_none() && entry.envelope.source_kind == SourceKind::AsPlanned {
                Arc::make_mut(&mut entry.envelope).source_kind = SourceKind::Live;
            }
        }
        // This message stays in memory, so the reader must not load its row as a second one.
        if entry.state != State::Spilling {
            self.spool.add_copy(entry.seq);
        }
        if entry.row == Row::None {
            self.adopted_rows.add(entry);
        }
        entry.row = Row::Pending(purpose);
        self.calls.unwritten.insert((entry.seq, index));
    }

    /// Writes the rows of live messages again once a subscriber has left them unacknowledged, so
    /// that they wait for one after a restart too.
    pub(super) fn keep_unacknowledged(&mut self, now: Instant) {
        // Only a listener has subscribers of its own. A broker has taken over the message.
        if self.sink.has_consumers.is_none() {
            return;
        }
        let is_unacknowledged = |entry: &Entry| {
            let is_late = entry.sent_at.is_some_and(|at| at + SPOOL_AFTER <= now);
            entry.envelope.source_kind == SourceKind::Live
                && entry.row.is_written()
                && entry.state != State::DeadLettering
                && (entry.failures != Failures::None || is_late)
        };
        for index in self.entries.select(is_unacknowledged) {
            let entry = &mut self.entries[index];
            entry.row.make_incidental();
            Arc::make_mut(&mut entry.envelope).source_kind = SourceKind::AsPlanned;
            self.calls.unwritten.insert((entry.seq, index));
        }
    }

    pub(crate) fn forget_spooled(&mut self, messages: u64, payload_bytes: u64) {
        self.counters.filtered += self.backlog.remove_unknown(messages, payload_bytes);
    }

    /// Returns whether `poll_store` may return a request.
    pub(crate) fn has_store_requests(&self) -> bool {
        let calls = &self.calls;
        let may_retry = calls.retry_at.is_none();
        let may_use = may_retry || !calls.io_failed;
        (may_retry && calls.appending.is_none() && !calls.unwritten.is_empty())
            || (may_use && self.calls.can_remove(&self.entries))
            || (may_use && calls.can_read() && self.next_read().is_some())
            || self.dead_letters.has_writes()
    }

    /// Returns the next operation for the store.
    pub(crate) fn poll_store(&mut self) -> Option<StoreRequest> {
        // Under steady input, a write would otherwise always be running when the reader checks.
        if matches!(self.calls.reading, Reading::Rewound) && self.calls.is_flushed() {
            self.calls.reading = Reading::Idle;
        }
        let may_retry = self.calls.retry_at.is_none();
        // A store that only refused a write is full. Reads and removals continue, and free space.
        let may_use = may_retry || !self.calls.io_failed;
        if may_use && self.calls.can_remove(&self.entries) {
            let rows = std::mem::take(&mut self.calls.finished);
            self.calls.removing = Some(rows.clone());
            // A removal that was already running did not include the rows of the page.
            if let Reading::Removing { has_started, .. } = &mut self.calls.reading {
                *has_started = true;
            }
            return Some(StoreRequest::Remove(rows));
        }
        if may_retry && self.calls.appending.is_none() {
            // A nearly full store may still have room for a small write.
            let limit = if self.calls.append_failed {
                16
            } else {
                APPEND_ROWS
            };
            let mut batch = Vec::new();
            let mut rows = Vec::new();
            // The store encodes a copy of each row, and the whole buffer can become late at once.
            let mut room = self.settings.spool_write_bytes().max(1);
            while rows.len() < limit
                && room > 0
                && let Some((seq, index)) = self.calls.unwritten.pop_first()
            {
                if let Some(entry) = self.entries.get_live(seq, index) {
                    room = room.saturating_sub(entry.size);
                    batch.push((seq, index));
                    rows.push((seq, Arc::clone(&entry.envelope)));
                }
            }
            if !rows.is_empty() {
                self.calls.appending = Some(batch);
                return Some(StoreRequest::Append(rows));
            }
        }
        if may_use
            && self.calls.can_read()
            && let Some(next) = self.next_read()
        {
            let room = self
                .shares
                .room_for_backlog(self.is_sink_idle(), self.usage());
            let (selection, rows, max_bytes) = next.select(&mut self.keys, &self.spool, room);
            self.calls.reading = Reading::Busy(selection);
            return Some(StoreRequest::Read(rows, max_bytes));
        }
        let (seq, letter) = self.dead_letters.start_write()?;
        Some(StoreRequest::DeadLetter(seq, letter))
    }

    pub(crate) fn handle_store(&mut self, event: StoreEvent, now: Instant) {
        self.advance_clock(now);
        match event {
            StoreEvent::Appended(result) => self.appended(result, now),
            StoreEvent::Read(result) => self.rows_read(result, now),
            StoreEvent::Removed(result) => {
                let rows = self.calls.removing.take().unwrap_or_default();
                self.calls.io_failed = result.is_err();
                if result.is_err() {
                    self.calls.finished.extend(rows);
                    return self.calls.fail(now);
                }
                // A running read may still return these rows, and must then ignore them.
                if !matches!(self.calls.reading, Reading::Busy(_)) {
                    self.spool.forget_rows(&rows);
                }
                match std::mem::take(&mut self.calls.reading) {
                    Reading::Removing {
                        page,
                        has_started: true,
                    } => self.load(page, now),
                    other => self.calls.reading = other,
                }
            }
            StoreEvent::DeadLettered(seq, result) => self.dead_letter_written(seq, result, now),
        }
    }

    fn appended(&mut self, result: Result<(), StoreUnavailable>, now: Instant) {
        let batch = self.calls.appending.take().unwrap_or_default();
        self.calls.append_failed = result.is_err();
        if result.is_err() {
            self.calls.unwritten.extend(batch);
            return self.calls.fail(now);
        }
        for (seq, index) in batch {
            // The message finished during the write, and `finish` has queued the row for removal.
            if self.entries.get_live(seq, index).is_none() {
                continue;
            }
            self.entries[index].record(SpanEvent::Spooled);
            // This comes first, because `acknowledge` times only a message without a row.
            self.acknowledge(index, AckAction::Acknowledge, Outcome::Stored, now);
            self.adopted_rows.end_write(&self.entries[index]);
            self.entries[index].row.finish_write();
            self.dead_letters.set_spooled(seq);
            if self.entries[index].state == State::Spilling {
                self.place_arrival(now);
            }
        }
    }

    /// Queues, skips or unloads the first arriving message, whose row has been written.
    fn place_arrival(&mut self, now: Instant) {
        let Some((Arrival { index, .. }, position)) = self.spool.first_arrival() else {
            return;
        };
        let entry = &self.entries[index];
        let is_behind_rows = match position {
            Position::Next => false,
            // `report` has to see the messages in order.
            Position::MayPass => self.settings.report.is_some(),
            Position::Behind => true,
        };
        let is_skipped = self.keys.is_skipped(entry.key);
        // The reader removes the row of an at-most-once message before that is sent.
        let is_kept = entry.guarantee().is_kept();
        let may_skip = is_kept || self.settings.spool.takes_late();
        if !is_behind_rows && is_skipped && may_skip && self.spool.can_skip(entry.key) {
            self.spool.take_arrival();
            let entry = self.unload(index);
            return self.skip(entry.key, entry.sender, entry.seq, now);
        }
        let usage = self.usage();
        let has_room = if position == Position::Next {
            let is_sink_idle = self.is_sink_idle();
            self.shares.has_capacity(entry.size, usage)
                && !self.shares.exceeds_share(entry.sender, usage)
                && (is_sink_idle || entry.size <= self.shares.room_for_backlog(is_sink_idle, usage))
        } else {
            self.shares.can_pass(entry.sender, entry.size, usage)
        };
        // The row is synced, so a message that cannot be queued now is simply read later.
        if is_behind_rows || is_skipped || !is_kept || !has_room || !self.is_delivering() {
            self.spool.leave_arrival();
            self.unload(index);
            return;
        }
        self.spool.take_arrival();
        if position == Position::MayPass {
            self.entries[index].has_passed_backlog = true;
            self.shares.add_passed(self.entries[index].size);
        }
        self.enqueue_new(index, now);
    }

    /// While the store rejects writes, sends the messages from memory in order. The route then
    /// behaves like one that blocks.
    pub(super) fn queue_unwritten(&mut self, now: Instant) {
        while self.calls.append_failed
            && self.calls.appending.is_none()
            && self.settings.spool.when != Spooling::Always
            && let Some((arrival, Position::Next)) = self.spool.first_arrival()
            && self.is_delivering()
            && self.shares.has_capacity(arrival.size, self.usage())
        {
            self.spool.take_arrival();
            // A row that is written later could send an at-most-once message a second time.
            if !self.entries[arrival.index].guarantee().is_kept() {
                self.calls.unwritten.remove(&(arrival.seq, arrival.index));
            }
            self.enqueue_new(arrival.index, now);
        }
    }

    /// Drops an entry from memory, leaving only its row in the spool.
    pub(super) fn unload(&mut self, index: usize) -> Entry {
        let entry = self.remove(index);
        // A row does not record that its message was sent, so the next delivery cannot count this.
        let is_in_flight = matches!(entry.state, State::InFlight { .. });
        if is_in_flight || entry.may_have_arrived() {
            self.counters.duplicates_possible += 1;
        }
        self.backlog.add(&entry.envelope, entry.sender);
        entry
    }

    /// Leaves a row on disk until its key asks for it.
    pub(super) fn skip(&mut self, key: u64, sender: Sender, seq: u64, now: Instant) {
        self.spool.skip(key, sender, seq);
        self.keys.get_or_add(key, &self.entries, &self.window);
        self.refresh_key(key, now);
    }

    fn rows_read(&mut self, result: Result<Vec<SpoolRow>, StoreUnavailable>, now: Instant) {
        let Reading::Busy(selection) = std::mem::take(&mut self.calls.reading) else {
            // The spool has restarted during the read, so its result is stale.
            self.calls.reading = Reading::Rewound;
            return;
        };
        self.calls.io_failed = result.is_err();
        let Ok(rows) = result else {
            return self.calls.fail(now);
        };
        let page = Page::new(selection, rows, &self.keys, &self.spool, &self.settings);
        if page.to_remove.is_empty() {
            return self.load(page, now);
        }
        self.calls.finished.extend(&page.to_remove);
        self.calls.reading = Reading::Removing {
            page,
            has_started: false,
        };
    }
}
