//! The order of a route's messages on disk. `docs/internals/design.md#the-spool` has the
//! design.
//!
//! ```text
//!  ... 41 42 43 | 44 45 46 47 | 48 49    | 50
//!  read, or     | unread, or  | arriving | next_seq
//!  skipped      | ignored     |
//!               ^ cursor      ^ unread_end
//! ```
//!
//! A *row* is a message's record in the spool. A message is *arriving* from its admission until its
//! row is written. Two kinds of rows are out of line: the message of an *ignored* one has been in
//! memory all along, and a *skipped* one stays on disk until its ordering key asks for it.
//!
//! [`spool_policy`](super::spool_policy) decides when a message is written, and
//! [`rows`](super::rows) calls the store.

mod backlog;
mod marks;
#[cfg(test)]
mod tests;

use std::cmp::Reverse;
use std::collections::{BTreeSet, BinaryHeap, VecDeque};
use std::ops::Range;

use rustc_hash::FxHashMap;

pub(super) use self::backlog::Backlog;
use self::marks::Marks;
use super::sender::Sender;

/// The most rows in one read.
pub(super) const READ_ROWS: usize = 128;
/// The most messages that wait to be written.
const MAX_ARRIVING: usize = 1024;
/// The most rows that the reader has to ignore.
const MAX_IGNORED: usize = 1 << 17;

/// The limits of what a [`Spool`] remembers.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct SpoolLimits {
    /// The most keys that have skipped rows.
    pub(super) keys: usize,
    /// The most skipped rows, besides the first of each key.
    pub(super) rows: usize,
    /// The size of the table of keys and senders.
    pub(super) marks: usize,
}

/// A message that waits for its row to be written.
#[derive(Debug, Clone, Copy)]
pub(super) struct Arrival {
    pub(super) seq: u64,
    /// The index of its entry.
    pub(super) index: usize,
    pub(super) size: usize,
    pub(super) key: u64,
    /// `None` if only its key orders the message.
    pub(super) sender: Option<Sender>,
}

/// The position of an [`Arrival`] relative to the unread rows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Position {
    /// There are none.
    Next,
    /// None has its key or its sender.
    MayPass,
    /// One may have its key or its sender.
    Behind,
}

/// The sequence numbers of a route, the reader's cursor, and the rows that are out of line.
#[derive(Debug)]
pub(super) struct Spool {
    limits: SpoolLimits,
    next_seq: u64,
    /// Rows below this number are in memory, skipped or finished.
    cursor: u64,
    /// No row from this number on is left to the reader.
    unread_end: u64,
    /// The rows below this number may have any key and sender.
    unknown_end: u64,
    marks: Marks,
    arriving: VecDeque<Arrival>,
    arriving_bytes: usize,
    /// The number of arriving messages of each key.
    arriving_keys: FxHashMap<u64, usize>,
    ignored: BTreeSet<u64>,
    skipped: FxHashMap<u64, SkippedRows>,
    skipped_rows: usize,
}

/// The skipped rows of one key.
#[derive(Debug)]
struct SkippedRows {
    /// Sorted, and never empty.
    seqs: VecDeque<u64>,
    /// The sender of the row that was skipped first.
    sender: Sender,
}

impl Spool {
    /// Creates a spool whose rows have numbers within `rows`.
    pub(super) fn new(rows: Range<u64>) -> Self {
        Self {
            limits: SpoolLimits::default(),
            next_seq: rows.end,
            cursor: rows.start,
            unread_end: rows.end,
            unknown_end: rows.end,
            marks: Marks::default(),
            arriving: VecDeque::new(),
            arriving_bytes: 0,
            arriving_keys: FxHashMap::default(),
            ignored: BTreeSet::new(),
            skipped: FxHashMap::default(),
            skipped_rows: 0,
        }
    }

    pub(super) const fn set_limits(&mut self, limits: SpoolLimits) {
        self.limits = limits;
    }

    /// Returns the number of the next message.
    pub(super) const fn next_seq(&self) -> u64 {
        self.next_seq
    }

    /// Returns whether no row is unread or arriving.
    pub(super) const fn is_drained(&self) -> bool {
        self.cursor == self.next_seq
    }

    /// Returns whether rows that the reader has not reached may be older than this message.
    pub(super) const fn is_ahead(&self, seq: u64) -> bool {
        seq >= self.cursor
    }

    /// Returns a lower bound for the numbers of the rows that are unread, arriving or skipped.
    pub(super) fn first_seq(&self) -> u64 {
        let skipped = self.skipped.values().map(|rows| rows.seqs[0]);
        skipped.fold(self.cursor, u64::min)
    }

    /// Uses up the next number for a message that is not written.
    pub(super) const fn use_number_without_row(&mut self) {
        if self.is_drained() {
            self.cursor += 1;
        }
        self.next_seq += 1;
    }

    /// Returns whether a row of this key may be unread or arriving.
    pub(super) fn may_have_key(&self, key: u64) -> bool {
        self.arriving_keys.contains_key(&key) || self.may_be_unread(key)
    }

    fn may_be_unread(&self, key_or_sender: u64) -> bool {
        self.cursor < self.unknown_end || self.marks.end(key_or_sender) > self.cursor
    }

    /// Records that a message in memory gets a row, which the reader must not load.
    pub(super) fn add_copy(&mut self, seq: u64) {
        if self.is_ahead(seq) {
            self.ignored.insert(seq);
        }
    }

    /// Returns whether another message of `size` bytes may arrive.
    pub(super) fn has_capacity(&self, size: usize, max_bytes: usize) -> bool {
        let fits = self.arriving.len() < MAX_ARRIVING && self.arriving_bytes + size <= max_bytes;
        fits || self.arriving.is_empty()
    }

    /// Uses up the next number for a message that is written.
    pub(super) fn arrive(&mut self, arrival: Arrival) {
        debug_assert_eq!(arrival.seq, self.next_seq);
        self.next_seq += 1;
        self.arriving_bytes += arrival.size;
        *self.arriving_keys.entry(arrival.key).or_default() += 1;
        self.arriving.push_back(arrival);
    }

    /// Returns the number and the size of the arriving messages.
    pub(super) fn arriving(&self) -> (usize, usize) {
        (self.arriving.len(), self.arriving_bytes)
    }

    /// Returns the oldest arriving message and its position.
    pub(super) fn first_arrival(&self) -> Option<(Arrival, Position)> {
        let arrival = *self.arriving.front()?;
        let has_sender = |sender: Sender| self.may_be_unread(sender.id());
        let position = if self.cursor == arrival.seq {
            Position::Next
        } else if self.may_be_unread(arrival.key)
            || arrival.sender.is_some_and(has_sender)
            || self.ignored.len() >= MAX_IGNORED
        {
            Position::Behind
        } else {
            Position::MayPass
        };
        Some((arrival, position))
    }

    /// Takes the first arrival out of the line. It must not be [`Position::Behind`].
    pub(super) fn take_arrival(&mut self) {
        if let Some(arrival) = self.pop_arrival() {
            self.advance(self.cursor);
            self.add_copy(arrival.seq);
        }
    }

    /// Leaves the row of the first arrival to the reader.
    pub(super) fn leave_arrival(&mut self) {
        let Some(arrival) = self.pop_arrival() else {
            return;
        };
        self.unread_end = arrival.seq + 1;
        for id in arrival
            .sender
            .map(Sender::id)
            .into_iter()
            .chain([arrival.key])
        {
            self.marks.set(id, self.unread_end, self.limits.marks);
        }
    }

    fn pop_arrival(&mut self) -> Option<Arrival> {
        let arrival = self.arriving.pop_front()?;
        self.arriving_bytes -= arrival.size;
        match self.arriving_keys.get_mut(&arrival.key) {
            Some(count) if *count > 1 => *count -= 1,
            Some(_) | None => drop(self.arriving_keys.remove(&arrival.key)),
        }
        Some(arrival)
    }

    /// Returns the numbers that the reader reads next, unless it has nothing to read or has to
    /// wait.
    pub(super) fn unread(&self) -> Option<Range<u64>> {
        (self.cursor < self.unread_end && self.has_room_for_rows())
            .then_some(self.cursor..self.unread_end)
    }

    /// Returns whether the reader has to ignore a row.
    pub(super) fn is_ignored(&self, seq: u64) -> bool {
        self.ignored.contains(&seq)
    }

    /// Moves the cursor to `end`, and further if no row is left to the reader.
    pub(super) fn advance(&mut self, end: u64) {
        self.cursor = end;
        if end >= self.unread_end {
            let first = self.arriving.front();
            self.cursor = first.map_or(self.next_seq, |arrival| arrival.seq);
        }
        if self.ignored.first().is_some_and(|seq| *seq < self.cursor) {
            self.ignored = self.ignored.split_off(&self.cursor);
        }
    }

    /// Forgets rows that no read can return any more.
    pub(super) fn forget_rows(&mut self, seqs: &[u64]) {
        if !self.ignored.is_empty() {
            for seq in seqs {
                self.ignored.remove(seq);
            }
        }
    }

    /// Returns the skipped rows of a key, oldest first.
    pub(super) fn skipped(&self, key: u64) -> &VecDeque<u64> {
        static NONE: VecDeque<u64> = VecDeque::new();
        self.skipped.get(&key).map_or(&NONE, |rows| &rows.seqs)
    }

    pub(super) const fn has_skipped(&self) -> bool {
        self.skipped_rows > 0
    }

    /// Returns whether more rows may be skipped. A read may exceed the limit by its own rows.
    pub(super) fn has_room_for_rows(&self) -> bool {
        self.skipped_rows - self.skipped.len() < self.limits.rows
    }

    /// Returns whether the rows of waiting keys have stopped the spool's reader.
    pub(super) fn is_reader_stopped(&self) -> bool {
        !self.has_room_for_rows() && !self.is_drained()
    }

    /// Returns whether the rows of more keys may be skipped.
    pub(super) fn has_room_for_keys(&self) -> bool {
        self.skipped.len() < self.limits.keys
    }

    /// Returns whether another row of this key may be skipped.
    pub(super) fn can_skip(&self, key: u64) -> bool {
        if self.skipped.contains_key(&key) {
            self.has_room_for_rows()
        } else {
            self.has_room_for_keys()
        }
    }

    /// Leaves a row on disk until its key asks for it. The reader must not read it again.
    pub(super) fn skip(&mut self, key: u64, sender: Sender, seq: u64) {
        let rows = self.skipped.entry(key).or_insert_with(|| SkippedRows {
            seqs: VecDeque::with_capacity(1),
            sender,
        });
        let at = rows.seqs.partition_point(|other| *other < seq);
        rows.seqs.insert(at, seq);
        self.skipped_rows += 1;
    }

    /// Undoes [`skip`](Self::skip), because the row has been read.
    pub(super) fn unskip(&mut self, key: u64, seq: u64) {
        let Some(rows) = self.skipped.get_mut(&key) else {
            return;
        };
        if let Ok(at) = rows.seqs.binary_search(&seq) {
            rows.seqs.remove(at);
            self.skipped_rows -= 1;
        }
        if rows.seqs.is_empty() {
            self.skipped.remove(&key);
        } else if rows.seqs.len() < rows.seqs.capacity() / 4 {
            rows.seqs.shrink_to(rows.seqs.len() * 2);
        }
    }

    /// Returns the `limit` oldest skipped rows of `keys`, each with its key. A key gets at most
    /// `of_key` of them, but at least one.
    pub(super) fn oldest_skipped(
        &self,
        keys: impl Iterator<Item = u64>,
        limit: usize,
        of_key: impl Fn(u64) -> usize,
    ) -> Vec<(u64, u64)> {
        let row = |key: u64, at: usize| Some(Reverse((*self.skipped(key).get(at)?, key, at)));
        let mut fronts: BinaryHeap<_> = keys.filter_map(|key| row(key, 0)).collect();
        let mut rows = Vec::new();
        while rows.len() < limit
            && let Some(Reverse((seq, key, at))) = fronts.pop()
        {
            rows.push((seq, key));
            if at + 1 < of_key(key) {
                fronts.extend(row(key, at + 1));
            }
        }
        rows
    }

    /// Returns the senders that have more than `factor` times the skipped rows or keys that are
    /// left.
    pub(super) fn senders_over_share(&self, factor: usize) -> Vec<Sender> {
        let rows = self.skipped_rows - self.skipped.len();
        let max_rows = self.limits.rows.saturating_sub(rows) * factor;
        let max_keys = self.limits.keys.saturating_sub(self.skipped.len()) * factor;
        if rows <= max_rows && self.skipped.len() <= max_keys {
            return Vec::new();
        }
        let mut held = FxHashMap::<Sender, (usize, usize)>::default();
        for skipped in self.skipped.values() {
            let (rows, keys) = held.entry(skipped.sender).or_default();
            *rows += skipped.seqs.len() - 1;
            *keys += 1;
        }
        held.retain(|_, (rows, keys)| *rows > max_rows || *keys > max_keys);
        held.into_keys().collect()
    }

    /// Lets nothing pass the current rows, because the keys of messages have changed.
    pub(super) const fn forget_keys(&mut self) {
        self.unknown_end = self.next_seq;
    }

    /// Starts again as after a restart, with no message in memory. `rows` must contain the numbers
    /// of the rows that were in memory or have been added.
    pub(super) fn restart(&mut self, rows: Range<u64>) {
        let start = self.first_seq().min(rows.start);
        *self = Self {
            limits: self.limits,
            ..Self::new(start..self.next_seq.max(rows.end))
        };
    }
}
