//! The on-disk spool of a route: which messages are written, and in which order they are read back.
//!
//! ```text
//! sequence numbers:  ... 41 42 43 | 44 45 46 47 | 48 49 | 50
//!                    in memory,     on disk       Spilling  next_seq
//!                    skipped, done  ^ cursor
//! ```
//!
//! A *row* is a message's record in the spool. While `cursor` equals `next_seq`, a new message is
//! queued in memory, and gets a row only if it is not delivered promptly. Otherwise it is appended
//! behind the rows on disk.
//!
//! An ordering key that is in retry backoff is *waiting*. The reader skips its rows and records
//! their numbers, so that they do not block other keys. [`spill`](super::spill) decides when a
//! message is written.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::bypass::Bypass;
use super::keys::{Key, Queue};
use super::lanes::{SHARED_LANE, lane_of};
use super::{Entry, PendingMessage, Phase, RouteCore, Row, State};
use crate::engine::SpanEvent;
use crate::engine::ack::AckAction;
use crate::engine::settings::RouteSettings;
use crate::engine::store::{
    Rows, SpoolContents, SpoolRow, StoreEvent, StoreRequest, StoreUnavailable,
};
use crate::message::outcome::{DropCause, Outcome};

/// How long a message may be undelivered before it is late.
pub(super) const SPOOL_AFTER: Duration = Duration::from_secs(1);
/// How long to wait after the store has failed.
const STORE_RETRY: Duration = Duration::from_millis(200);
/// The most messages that wait to be written.
const MAX_SPILLING: usize = 1024;
/// The most rows in one read, and in one write.
pub(super) const READ_ROWS: usize = 128;
const APPEND_ROWS: usize = 1024;
/// While the sink has work, the reader leaves a quarter of the buffer to the new messages of sites.
const SITE_RESERVE_DIVISOR: usize = 4;
/// The most rows that the reader skips.
pub(super) const MAX_SKIPPED: usize = if cfg!(test) { 64 } else { 1 << 17 };

#[derive(Debug)]
pub(super) struct Spool {
    /// Whether the route has a store.
    pub(super) exists: bool,
    /// Rows below this number are in memory, skipped or finished.
    pub(super) cursor: u64,
    /// The messages that are only on disk, and their payload bytes.
    pub(super) messages: u64,
    pub(super) bytes: u64,
    /// The size of the largest of those messages. `None` if this process has not seen all of them.
    pub(super) largest: Option<usize>,
    /// The values of `messages` and `bytes` when a message was last delivered.
    pub(super) at_last_delivery: (u64, u64),
    /// The approximate arrival time of the oldest message that is only on disk.
    pub(super) oldest: Instant,
    pub(super) spilling: Queue,
    pub(super) spilling_bytes: usize,
    /// Whether a message may have been queued without a row since the route last spilled.
    pub(super) has_unspooled_entries: bool,
    /// Set if the route has fallen behind its sources.
    pub(super) behind: Option<Behind>,
    pub(super) bypass: Bypass,

    /// Entries that need a row.
    unwritten: BTreeSet<(u64, usize)>,
    appending: Option<Vec<(u64, usize)>>,
    append_failed: bool,
    reading: Reading,
    /// Rows to remove.
    finished: Vec<u64>,
    removing: Option<Vec<u64>>,
    /// After a failure, no call that failed is repeated before this time.
    pub(super) retry_at: Option<Instant>,
    io_failed: bool,
}

/// The reason why a message is written to the spool.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SpoolReason {
    /// The route cannot deliver it promptly. All earlier messages are written too.
    Late,
    /// Its ordering key holds up others. The earlier messages of that key are written too.
    BlocksOthers,
}

/// The period in which a route spools messages as they arrive.
#[derive(Debug, Clone, Copy)]
pub(super) struct Behind {
    pub(super) until: Instant,
    /// The most undelivered messages with which the route counts as having caught up.
    pub(super) window: usize,
}

#[derive(Debug)]
enum Reading {
    Idle,
    Busy(Rows),
    /// The rows of at-most-once messages are removed before those messages are sent.
    Removing(Rows, Vec<SpoolRow>),
    /// The cursor has moved back, so the result of the current read is discarded.
    Stale,
    /// The cursor has moved back over rows that are about to be removed.
    Rewound,
}

impl Spool {
    pub(super) fn new(contents: Option<SpoolContents>, now: Instant) -> Self {
        let exists = contents.is_some();
        let contents = contents.unwrap_or_default();
        Self {
            exists,
            cursor: contents.range.start,
            messages: contents.messages,
            bytes: contents.bytes,
            largest: None,
            at_last_delivery: (contents.messages, contents.bytes),
            oldest: now,
            spilling: Queue::default(),
            spilling_bytes: 0,
            has_unspooled_entries: false,
            behind: None,
            bypass: Bypass::new(contents.range.end),
            unwritten: BTreeSet::new(),
            appending: None,
            append_failed: false,
            reading: Reading::Idle,
            finished: Vec::new(),
            removing: None,
            retry_at: None,
            io_failed: false,
        }
    }

    pub(super) fn has_capacity(&self, size: usize, max_bytes: usize) -> bool {
        let fits = self.spilling.len() < MAX_SPILLING && self.spilling_bytes + size <= max_bytes;
        fits || self.spilling.is_empty()
    }

    /// Returns whether messages wait for a store that refused the last write.
    pub(super) fn is_failing(&self) -> bool {
        self.append_failed && (!self.unwritten.is_empty() || self.appending.is_some())
    }

    /// Returns whether messages count as late when they arrive.
    pub(super) fn is_behind(&self, now: Instant) -> bool {
        self.behind.is_some_and(|behind| now < behind.until)
    }

    pub(super) fn remove_row(&mut self, seq: u64) {
        self.finished.push(seq);
    }

    /// Forgets all pending writes, and moves the cursor back to `first_row` if that is earlier.
    pub(super) fn rewind(&mut self, first_row: u64) {
        self.cursor = self.cursor.min(first_row);
        self.spilling = Queue::default();
        self.spilling_bytes = 0;
        self.unwritten.clear();
        self.reading = match self.reading {
            Reading::Busy(_) | Reading::Stale => Reading::Stale,
            Reading::Idle | Reading::Removing(..) | Reading::Rewound => Reading::Rewound,
        };
    }

    fn is_flushed(&self) -> bool {
        self.finished.is_empty() && self.removing.is_none() && self.appending.is_none()
    }

    /// Repeats a refused write at once, because a row has been removed.
    pub(super) const fn room_was_made(&mut self) {
        if !self.io_failed {
            self.retry_at = None;
        }
    }

    fn fail(&mut self, now: Instant) {
        self.retry_at = Some(now + STORE_RETRY);
    }
}

impl RouteCore {
    pub(super) fn spill(&mut self, index: usize, reason: SpoolReason) {
        // After a crash, the spool is sent before anything that a source redelivers. To keep the
        // order, a message therefore never gets a row before the earlier ones of its key.
        let key = self.entries[index].key;
        if reason == SpoolReason::Late {
            if std::mem::take(&mut self.spool.has_unspooled_entries) {
                self.request_rows(|_| true);
            }
        } else if !std::mem::replace(&mut self.key_mut(key).has_rows, true) {
            self.request_rows(|entry| entry.key == key);
        }
        let entry = &mut self.entries[index];
        entry.state = State::Spilling;
        self.spool.spilling.insert(entry.seq, index);
        self.spool.spilling_bytes += entry.size;
        self.request_row(index);
    }

    /// Writes the messages in memory that match `predicate` to the spool, and returns whether there
    /// are any.
    pub(super) fn request_rows(&mut self, predicate: impl Fn(&Entry) -> bool) -> bool {
        let indices = self.select(|entry| predicate(entry) && self.may_get_row(entry));
        for &index in &indices {
            self.request_row(index);
        }
        !indices.is_empty()
    }

    pub(super) fn may_get_row(&self, entry: &Entry) -> bool {
        entry.row == Row::None
            && entry.state != State::DeadLettering
            && !entry.recalled
            && !self.is_expendable(&entry.envelope)
    }

    pub(super) fn request_row(&mut self, index: usize) {
        let entry = &mut self.entries[index];
        // The default spool changes where a message waits, but not whether it waits for a subscriber.
        if self.settings.spools_by_default
            && !self.keys.table.get(&entry.key).is_some_and(Key::is_delayed)
        {
            entry.has_incidental_row = true;
            // After a restart, a message that a subscriber may have received waits for one.
            if entry.sent_at.is_none() {
                Arc::make_mut(&mut entry.envelope).is_live = true;
            }
        }
        entry.row = Row::Pending;
        self.spool.unwritten.insert((entry.seq, index));
    }

    /// Writes the rows of live messages again once a subscriber has left them unacknowledged, so that
    /// they wait for one after a restart too.
    pub(super) fn keep_unacknowledged(&mut self, now: Instant) {
        if self.sink.has_consumers.is_none() {
            return;
        }
        let is_unacknowledged = |entry: &Entry| {
            let is_late = entry.sent_at.is_some_and(|at| at + SPOOL_AFTER <= now);
            entry.envelope.is_live
                && entry.row == Row::Written
                && entry.state != State::DeadLettering
                && (entry.retried || is_late)
        };
        for index in self.select(is_unacknowledged) {
            let entry = &mut self.entries[index];
            entry.has_incidental_row = true;
            Arc::make_mut(&mut entry.envelope).is_live = false;
            self.spool.unwritten.insert((entry.seq, index));
        }
    }

    pub(crate) const fn spooled_bytes(&self) -> u64 {
        self.spool.bytes
    }

    pub(crate) fn forget_spooled(&mut self, messages: u64, payload_bytes: u64) {
        let messages = messages.min(self.spool.messages);
        self.spool.messages -= messages;
        self.counters.filtered += messages;
        self.spool.bytes = match self.spool.messages {
            0 => 0,
            _ => self.spool.bytes.saturating_sub(payload_bytes),
        };
    }

    /// Returns whether no store calls are running or outstanding.
    pub(crate) fn is_store_idle(&self) -> bool {
        self.spool.is_flushed()
    }

    /// Returns whether `poll_store` may return a request.
    pub(crate) fn has_store_requests(&self) -> bool {
        let spool = &self.spool;
        let may_retry = spool.retry_at.is_none();
        let may_use = may_retry || !spool.io_failed;
        (may_retry && spool.appending.is_none() && !spool.unwritten.is_empty())
            || (may_use && self.can_remove())
            || (may_use && self.next_read().is_some())
            || self.dead_letters.has_writes()
    }

    /// Returns the memory that is set aside for writes to the spool.
    pub(super) fn max_write_bytes(&self) -> usize {
        RouteSettings::spool_write_bytes(self.settings.buffer_bytes, self.settings.overflow)
    }

    /// Returns the next operation for the store.
    pub(crate) fn poll_store(&mut self) -> Option<StoreRequest> {
        let may_retry = self.spool.retry_at.is_none();
        let may_use = may_retry || !self.spool.io_failed;
        if may_use && self.can_remove() {
            let rows = std::mem::take(&mut self.spool.finished);
            self.spool.removing = Some(rows.clone());
            return Some(StoreRequest::Remove(rows));
        }
        if may_retry && self.spool.appending.is_none() {
            // A nearly full store may still have room for a small write.
            let limit = if self.spool.append_failed {
                16
            } else {
                APPEND_ROWS
            };
            let mut batch = Vec::new();
            let mut rows = Vec::new();
            // The store encodes a copy of each row, and the whole buffer can become late at once.
            let mut room = self.max_write_bytes().max(1);
            while rows.len() < limit
                && room > 0
                && let Some((seq, index)) = self.spool.unwritten.pop_first()
            {
                if let Some(entry) = self.entries.get_live(seq, index) {
                    room = room.saturating_sub(entry.size);
                    batch.push((seq, index));
                    rows.push((seq, Arc::clone(&entry.envelope)));
                }
            }
            if !rows.is_empty() {
                self.spool.appending = Some(batch);
                return Some(StoreRequest::Append(rows));
            }
        }
        if may_use && let Some(rows) = self.next_read() {
            self.spool.reading = Reading::Busy(rows.clone());
            return Some(StoreRequest::Read(rows));
        }
        let (seq, letter) = self.dead_letters.start_write()?;
        Some(StoreRequest::DeadLetter(seq, letter))
    }

    /// Returns whether finished rows can be removed now. A row is not removed while a write that
    /// could create it is running.
    fn can_remove(&self) -> bool {
        let spool = &self.spool;
        if spool.finished.is_empty() || spool.removing.is_some() {
            return false;
        }
        let is_gone = |&(seq, index): &(u64, usize)| self.entries.get_live(seq, index).is_none();
        !spool.appending.iter().flatten().any(is_gone)
    }

    /// Returns the mean payload size of the rows on disk, at least 1.
    pub(super) fn row_bytes(&self) -> usize {
        let mean = self.spool.bytes / self.spool.messages.max(1);
        usize::try_from(mean).unwrap_or(usize::MAX).max(1)
    }

    /// Returns how many rows may be read. Together they exceed the buffer by one message at most.
    fn fitting_rows(&self) -> usize {
        let settings = &self.settings;
        let mut free = settings.buffer_bytes.saturating_sub(self.buffered_bytes());
        if self.is_busy_with_sites() {
            free = free.saturating_sub(settings.buffer_bytes / SITE_RESERVE_DIVISOR);
        }
        // The next rows may be far larger than the mean.
        let largest = self.spool.largest.unwrap_or(settings.max_message_bytes);
        (free / self.row_bytes()).min(free / largest.max(1) + 1)
    }

    fn next_read(&self) -> Option<Rows> {
        let spool = &self.spool;
        if spool.cursor == self.next_seq && self.keys.needs_refill.is_empty() {
            return None;
        }
        let is_idle = match spool.reading {
            Reading::Idle => true,
            Reading::Rewound => spool.is_flushed(),
            Reading::Busy(_) | Reading::Removing(..) | Reading::Stale => false,
        };
        let is_wanted =
            self.phase == Phase::Running && !self.controls.paused && self.is_connected();
        if !is_idle || !is_wanted || self.spool_locks > 0 {
            return None;
        }
        let used = self.buffered_bytes();
        let mut slots = self.free_slots();
        if self.is_busy_with_sites() {
            slots = slots.saturating_sub(self.settings.buffer_messages / SITE_RESERVE_DIVISOR);
        }
        let mut limit = slots.min(self.fitting_rows()).min(READ_ROWS);
        // An empty route reads a row even if it is larger than the buffer.
        if used == self.parked.bytes {
            limit = limit.max(1);
        }
        // A key may fetch its first row into a full buffer, because nothing else can unblock it.
        for (first, key_id) in &self.keys.needs_refill {
            let key = self.keys.table.get(key_id)?;
            if key.probe() == Some(*first) {
                return Some(Rows::List(vec![*first]));
            }
            let is_stuck = key.queue.front().is_none_or(|(seq, _)| seq > *first);
            let mut limit = if key.wait().is_some() { 1 } else { limit };
            if is_stuck && key.in_flight == 0 {
                limit = limit.max(1);
            }
            if limit > 0 {
                return Some(Rows::List(
                    key.skipped.iter().copied().take(limit).collect(),
                ));
            }
        }
        let end = spool.spilling.front().map_or(self.next_seq, |(seq, _)| seq);
        let can_read = spool.cursor < end && limit > 0 && self.keys.skipped < MAX_SKIPPED;
        can_read.then_some(Rows::Range(spool.cursor..end, limit))
    }

    pub(crate) fn handle_store(&mut self, event: StoreEvent, now: Instant) {
        self.advance_clock(now);
        match event {
            StoreEvent::Appended(result) => self.appended(result, now),
            StoreEvent::Read(result) => self.rows_read(result, now),
            StoreEvent::Removed(result) => {
                let rows = self.spool.removing.take().unwrap_or_default();
                if result.is_ok() && matches!(self.spool.reading, Reading::Idle) {
                    self.spool.bypass.remove(&rows);
                }
                self.spool.io_failed = result.is_err();
                if result.is_err() {
                    self.spool.finished.extend(rows);
                    self.spool.fail(now);
                } else if self.spool.finished.is_empty() {
                    match std::mem::replace(&mut self.spool.reading, Reading::Idle) {
                        Reading::Removing(requested, rows) => self.load(&requested, rows, now),
                        other => self.spool.reading = other,
                    }
                }
            }
            StoreEvent::DeadLettered(seq, result) => self.dead_letter_written(seq, result, now),
        }
    }

    fn appended(&mut self, result: Result<(), StoreUnavailable>, now: Instant) {
        let batch = self.spool.appending.take().unwrap_or_default();
        self.spool.append_failed = result.is_err();
        if result.is_err() {
            self.spool.unwritten.extend(batch);
            return self.spool.fail(now);
        }
        for (seq, index) in batch {
            // The message finished during the write, and `finish` has queued the row for removal.
            if self.entries.get_live(seq, index).is_none() {
                continue;
            }
            self.record_event(index, SpanEvent::Spooled);
            self.acknowledge(index, AckAction::Acknowledge, Outcome::Stored, now);
            self.entries[index].row = Row::Written;
            self.dead_letters.set_spooled(seq);
            let entry = &self.entries[index];
            if entry.state != State::Spilling {
                // The reader will load the row, unless it is passing that number right now.
                if matches!(self.spool.reading, Reading::Idle) && self.remove_parked(index) {
                    self.unload(index);
                }
                continue;
            }
            // If the message is next in line, keep it in memory instead of reading it back.
            let is_expendable = self.is_expendable(&entry.envelope);
            let key = entry.key;
            let size = entry.size;
            let lane = lane_of(key);
            let cursor = self.spool.cursor;
            // `report` has to see the messages in order.
            let may_pass = lane != SHARED_LANE && self.settings.report.is_none();
            let may_stay = (cursor == seq || may_pass)
                && !is_expendable
                && self.can_promote(size)
                && !self.exceeds_share(lane)
                && !self.is_skipped(key);
            self.leave_spilling(index);
            if may_stay && cursor == seq {
                self.spool.cursor = seq + 1;
                self.enqueue_new(index, now);
                self.unpark(now);
            } else if may_stay && self.spool.bypass.try_pass(lane, seq, cursor) {
                self.enqueue_new(index, now);
            } else {
                self.spool.bypass.leave(lane, seq);
                self.unload(index);
            }
        }
    }

    fn can_promote(&self, size: usize) -> bool {
        self.phase == Phase::Running
            && !self.controls.paused
            && self.is_connected()
            && self.has_capacity(size)
    }

    fn leave_spilling(&mut self, index: usize) {
        let entry = &self.entries[index];
        self.spool.spilling.remove(entry.seq);
        self.spool.spilling_bytes -= entry.size;
    }

    /// While the store rejects writes, sends the messages from memory in order. The route then
    /// behaves like one that blocks.
    pub(super) fn promote_unwritten(&mut self, now: Instant) {
        while self.spool.append_failed
            && self.spool.appending.is_none()
            && !self.settings.store_first
            && let Some((seq, index)) = self.spool.spilling.front()
            && self.spool.cursor == seq
            && self.can_promote(self.entries[index].size)
        {
            self.leave_spilling(index);
            self.spool.cursor = seq + 1;
            if self.is_expendable(&self.entries[index].envelope) {
                self.spool.unwritten.remove(&(seq, index));
            }
            self.enqueue_new(index, now);
            self.unpark(now);
        }
    }

    /// Drops an entry from memory, leaving only its row in the spool.
    pub(super) fn unload(&mut self, index: usize) {
        let entry = self.entries.remove(index);
        // A row does not record that its message was sent, so the next delivery cannot count this.
        let is_in_flight = matches!(entry.state, State::InFlight { .. });
        if is_in_flight || entry.may_have_arrived || entry.accepted.is_some() {
            self.counters.duplicates_possible += 1;
        }
        if self.spool.messages == 0 {
            self.spool.oldest = entry.envelope.received_at;
            self.spool.largest = Some(0);
        }
        if let Some(largest) = &mut self.spool.largest {
            *largest = entry.size.max(*largest);
        }
        self.spool.messages += 1;
        self.spool.bytes += entry.envelope.spooled_bytes();
    }

    fn rows_read(&mut self, result: Result<Vec<SpoolRow>, StoreUnavailable>, now: Instant) {
        let Reading::Busy(requested) = std::mem::replace(&mut self.spool.reading, Reading::Idle)
        else {
            self.spool.reading = Reading::Rewound;
            return;
        };
        self.spool.io_failed = result.is_err();
        let Ok(rows) = result else {
            return self.spool.fail(now);
        };
        let is_at_most_once_row = |row: &&SpoolRow| {
            let envelope = row.envelope.as_ref();
            envelope.is_some_and(|envelope| self.is_expendable(envelope))
        };
        let expendable_seqs: Vec<u64> = rows
            .iter()
            .filter(is_at_most_once_row)
            .map(|row| row.seq)
            .collect();
        if expendable_seqs.is_empty() {
            self.load(&requested, rows, now);
        } else {
            self.spool.finished.extend(expendable_seqs);
            self.spool.reading = Reading::Removing(requested, rows);
        }
    }

    /// Returns whether the reader leaves this key's rows on disk.
    fn is_skipped(&self, key_id: u64) -> bool {
        let key = self.keys.table.get(&key_id);
        key.is_some_and(|key| {
            !key.skipped.is_empty() || (key.wait().is_some() && !key.queue.is_empty())
        })
    }

    pub(super) fn skip(&mut self, key: u64, seq: u64, now: Instant) {
        self.key_mut(key).skipped.insert(seq);
        self.keys.skipped += 1;
        self.refresh_key(key, now);
    }

    fn load(&mut self, requested: &Rows, rows: Vec<SpoolRow>, now: Instant) {
        let mut lost = 0;
        let mut owner = None;
        match requested {
            Rows::Range(range, limit) => {
                let end = match rows.last() {
                    // The read stopped at its limit, so the range may have more rows.
                    Some(last) if rows.len() >= *limit => last.seq + 1,
                    Some(_) | None => range.end,
                };
                // Parked messages may have moved the cursor during the read.
                self.spool.cursor = self.spool.cursor.max(end);
            }
            Rows::List(seqs) => {
                lost = seqs.len().saturating_sub(rows.len()) as u64;
                let mut keys = self.keys.table.iter_mut();
                if let Some((key_id, key)) = keys.find(|(_, s)| s.skipped.contains(&seqs[0])) {
                    for seq in seqs {
                        if key.skipped.remove(seq) {
                            self.keys.skipped -= 1;
                        }
                    }
                    owner = Some(*key_id);
                }
            }
        }
        for SpoolRow { seq, envelope } in rows {
            self.unpark_before(seq, now);
            if matches!(requested, Rows::Range(..)) && self.spool.bypass.has_passed(seq) {
                continue;
            }
            let Some(envelope) = envelope else {
                lost += 1;
                continue;
            };
            let key_id = owner.unwrap_or_else(|| self.key_of(&envelope));
            let is_expendable = self.is_expendable(&envelope);
            if owner.is_none() && !is_expendable && self.is_skipped(key_id) {
                self.skip(key_id, seq, now);
                continue;
            }
            self.spool.messages = self.spool.messages.saturating_sub(1);
            self.spool.bytes = self.spool.bytes.saturating_sub(envelope.spooled_bytes());
            self.spool.oldest = envelope.received_at;
            let index = self.insert(PendingMessage::new(None, envelope), None, seq, now);
            self.entries.set_key(index, key_id);
            let entry = &mut self.entries[index];
            entry.row = if is_expendable {
                Row::None
            } else {
                Row::Written
            };
            self.enqueue_new(index, now);
        }
        if let Some(key_id) = owner {
            self.refresh_key(key_id, now);
        }
        self.spool.bypass.advance(self.spool.cursor);
        self.count_lost_rows(lost);
    }

    /// Counts rows that were missing or unreadable as dropped.
    fn count_lost_rows(&mut self, lost: u64) {
        // With nothing left to read, every message that still counts as spooled is missing.
        let is_exhausted = self.spool.cursor == self.next_seq && self.keys.skipped == 0;
        let lost = if is_exhausted {
            self.spool.messages
        } else {
            lost.min(self.spool.messages)
        };
        self.spool.messages -= lost;
        for _ in 0..lost {
            self.counters
                .finish(0, &Outcome::Dropped(DropCause::Internal));
        }
        if self.spool.messages == 0 {
            self.spool.bytes = 0;
        }
    }
}
