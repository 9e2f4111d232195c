//! Decides which rows of the spool are read next, and loads them.
//!
//! | Order | Rows | Limited by |
//! | --- | --- | --- |
//! | 1 | those that waiting keys need for a retry | [`retry_budget`](super::retry_budget) |
//! | 2 | the skipped rows of keys whose wait has ended, oldest first | the buffer |
//! | 3 | those at the cursor | the buffer, and the room for skipped rows |

use std::ops::Range;

use tokio::time::Instant;

use super::entry::RowPurpose;
use super::keys::{Key, Keys};
use super::sender::key_of;
use super::spool::{READ_ROWS, Spool};
use super::{ENTRY_OVERHEAD, PendingMessage, Phase, RouteCore, Row};
use crate::engine::counters::MessageKind;
use crate::engine::settings::RouteSettings;
use crate::engine::store::{Rows, SpoolRow};
use crate::message::envelope::Envelope;
use crate::message::outcome::{DropCause, Outcome};

/// How many keys are searched for one that may read into a full buffer.
const MAX_SEARCHED_KEYS: usize = 16;

/// The kind of the next read, with its most rows.
#[derive(Debug)]
pub(super) enum NextRead {
    Retries(usize),
    Released(usize),
    /// The first skipped row of a key that nothing else can unblock.
    Stuck(u64),
    Unread(Range<u64>, usize),
}

/// The rows of a read.
#[derive(Debug)]
pub(super) enum Selection {
    Unread(Range<u64>),
    /// Sorted sequence numbers, each with its key.
    Skipped(Vec<(u64, u64)>),
}

/// The result of a read.
#[derive(Debug)]
pub(super) struct Page {
    /// The numbers that the read has covered.
    selection: Selection,
    rows: Vec<SpoolRow>,
    /// The rows of at-most-once messages that are removed before they are loaded, sorted.
    pub(super) to_remove: Vec<u64>,
}

impl NextRead {
    /// Chooses the rows for `room` bytes. Returns them, the request for the store, and its most
    /// bytes.
    pub(super) fn select(
        self,
        keys: &mut Keys,
        spool: &Spool,
        room: usize,
    ) -> (Selection, Rows, usize) {
        let max_bytes = |rows: usize| room.saturating_sub(rows * ENTRY_OVERHEAD).max(1);
        let skipped = match self {
            Self::Unread(range, limit) => {
                let rows = Rows::Range(range.clone(), limit);
                return (Selection::Unread(range), rows, max_bytes(limit));
            }
            Self::Stuck(key) => spool.oldest_skipped([key].into_iter(), 1, |_| 1),
            Self::Released(limit) => {
                let released = keys.needs_refill.iter().take(limit).map(|(_, id)| *id);
                spool.oldest_skipped(released, limit, |id| 2 * keys.table[&id].share())
            }
            Self::Retries(limit) => {
                let mut rows = Vec::new();
                for ((_, seq), id) in keys.needs_retry_row.iter().take(limit) {
                    if keys.retry_budget.is_spent() {
                        break;
                    }
                    keys.retry_budget.spend(keys.table[id].wait());
                    rows.push((*seq, *id));
                }
                rows.sort_unstable();
                rows
            }
        };
        let rows = Rows::List(skipped.iter().map(|(seq, _)| *seq).collect());
        let max_bytes = max_bytes(skipped.len());
        (Selection::Skipped(skipped), rows, max_bytes)
    }
}

impl Page {
    /// Finds out what a read has covered, and which of its rows have to be removed.
    pub(super) fn new(
        mut selection: Selection,
        mut rows: Vec<SpoolRow>,
        keys: &Keys,
        spool: &Spool,
        settings: &RouteSettings,
    ) -> Self {
        // The store may have stopped at a limit, but only after at least one row.
        let last = rows.last().map(|row| row.seq);
        match &mut selection {
            Selection::Unread(range) => {
                range.end = last.map_or(range.end, |last| last + 1);
                // These messages are in memory, skipped or finished already.
                rows.retain(|row| !spool.is_ignored(row.seq));
            }
            Selection::Skipped(seqs) => {
                seqs.retain(|(seq, _)| last.is_none_or(|last| *seq <= last));
            }
        }
        let is_unread = matches!(selection, Selection::Unread(_));
        let is_removed = |envelope: &Envelope| {
            // The row of an at-most-once message is removed first, so that a crash cannot send it
            // twice. While its key waits, that row has to stay as the only copy.
            let is_read_later = is_unread
                && settings.spool.takes_late()
                && keys.is_skipped(key_of(envelope, settings));
            !is_read_later && !settings.terms(envelope).guarantee.is_kept()
        };
        let removed = rows
            .iter()
            .filter(|row| row.envelope.as_ref().is_some_and(is_removed));
        Self {
            to_remove: removed.map(|row| row.seq).collect(),
            selection,
            rows,
        }
    }
}

impl RouteCore {
    pub(super) fn next_read(&self) -> Option<NextRead> {
        let keys = &self.keys;
        let unread = self.spool.unread();
        if unread.is_none() && keys.needs_refill.is_empty() && keys.needs_retry_row.is_empty() {
            return None;
        }
        if !self.is_delivering() || self.controls.is_spool_locked() {
            return None;
        }
        let usage = self.usage();
        let is_sink_idle = self.is_sink_idle();
        let row_size = self.backlog.mean_bytes().saturating_add(ENTRY_OVERHEAD);
        let limit = self.shares.rows_to_read(row_size, is_sink_idle, usage);
        let limit = limit.min(READ_ROWS);
        // Sources refill a full buffer at once, and it may be full of messages that wait for this
        // row.
        let may_overdraw = is_sink_idle || !self.shares.is_overdrawn(READ_ROWS, usage);
        let has_retries = !keys.needs_retry_row.is_empty() && !keys.retry_budget.is_spent();
        if has_retries && (limit > 0 || may_overdraw) {
            return Some(NextRead::Retries(limit.max(1)));
        }
        // The buffer is full. A key that cannot continue without a row still gets one.
        if limit == 0 {
            let is_stuck = |id: &u64| keys.table.get(id).is_some_and(Key::is_stuck);
            let released = keys.needs_refill.iter().take(MAX_SEARCHED_KEYS);
            let stuck = released.map(|(_, id)| *id).find(is_stuck)?;
            return may_overdraw.then_some(NextRead::Stuck(stuck));
        }
        if !keys.needs_refill.is_empty() {
            return Some(NextRead::Released(limit));
        }
        unread.map(|range| NextRead::Unread(range, limit))
    }

    /// Returns whether messages may move from the spool to the sink.
    pub(super) fn is_delivering(&self) -> bool {
        self.controls.phase == Phase::Running && !self.controls.is_paused() && self.is_connected()
    }

    /// Queues or skips the rows of a read, and counts those that are missing as dropped.
    pub(super) fn load(&mut self, page: Page, now: Instant) {
        let mut lost = 0;
        match page.selection {
            Selection::Unread(range) => {
                self.spool.advance(range.end);
                for SpoolRow { seq, envelope } in page.rows {
                    let Some(envelope) = envelope else {
                        lost += 1;
                        continue;
                    };
                    let message = PendingMessage::from_row(envelope, &self.settings);
                    self.adopt_ordering(&message.envelope);
                    let key = key_of(&message.envelope, &self.settings);
                    let is_removed = page.to_remove.binary_search(&seq).is_ok();
                    let is_kept = message.guarantee().is_kept();
                    let stays_on_disk = !is_removed && (!is_kept || self.keys.is_skipped(key));
                    if stays_on_disk {
                        self.skip(key, message.sender, seq, now);
                    } else {
                        self.load_row(message, seq, key, is_removed, now);
                    }
                }
            }
            Selection::Skipped(seqs) => {
                let mut rows = page.rows.into_iter().peekable();
                for (seq, key) in seqs {
                    self.spool.unskip(key, seq);
                    match rows
                        .next_if(|row| row.seq == seq)
                        .and_then(|row| row.envelope)
                    {
                        Some(envelope) => {
                            let message = PendingMessage::from_row(envelope, &self.settings);
                            let is_removed = page.to_remove.binary_search(&seq).is_ok();
                            self.load_row(message, seq, key, is_removed, now);
                        }
                        None => lost += 1,
                    }
                    self.refresh_key(key, now);
                }
            }
        }
        // With nothing left to read, every message that still counts as spooled is missing.
        if self.spool.is_drained() && !self.spool.has_skipped() {
            lost = u64::MAX;
        }
        for _ in 0..self.backlog.remove_unknown(lost, 0) {
            self.counters.finish(
                1,
                0,
                &Outcome::Dropped(DropCause::Internal),
                MessageKind::Other,
            );
        }
    }

    fn load_row(
        &mut self,
        message: PendingMessage,
        seq: u64,
        key: u64,
        is_removed: bool,
        now: Instant,
    ) {
        self.backlog.remove(&message.envelope, message.sender);
        let index = self.insert(message, None, seq, now);
        let entry = &mut self.entries[index];
        // A skipped row keeps its key across a reload that changes the ordering.
        entry.key = key;
        if is_removed {
            self.adopted_rows.remove(entry);
        } else {
            entry.row = Row::Written(RowPurpose::Delivery);
        }
        let wait = self.keys.table.get(&key).and_then(Key::wait);
        // A row has no count of attempts, so the key has kept that while the message was on disk.
        if let Some(unloaded) = wait.and_then(|wait| wait.unloaded)
            && unloaded.seq == seq
        {
            unloaded.restore(entry);
        }
        self.enqueue_new(index, now);
    }
}
