//! Limits the rows of the messages that a route [keeps while it has room](crate::Keeps::WhileRoom).

use super::{ENTRY_OVERHEAD, Entry};
use crate::engine::store::SpoolContents;

/// The assumed size of a row without its payload, topic and headers.
const ROW_OVERHEAD: u64 = 128;

/// The part of the spool that messages without an acknowledgement take.
#[derive(Debug)]
pub(crate) struct AdoptedRows {
    /// The estimated size of their rows.
    bytes: u64,
    /// The part of `bytes` that is not written yet.
    pending_bytes: u64,
    /// The most that the store allows them.
    max_bytes: u64,
    /// The rows that senders which can be slowed have added beyond the deliveries since.
    lead: usize,
}

impl AdoptedRows {
    pub(super) const fn new(recovered: &SpoolContents) -> Self {
        Self {
            bytes: recovered.adopted_bytes,
            pending_bytes: 0,
            max_bytes: u64::MAX,
            lead: 0,
        }
    }

    /// Sets the limit to the `share` for the size of the written rows.
    pub(crate) fn update_share(&mut self, share: impl FnOnce(u64) -> u64) {
        self.max_bytes = share(self.bytes.saturating_sub(self.pending_bytes));
    }

    /// Returns whether another such message may get a row.
    pub(super) const fn has_room(&self) -> bool {
        self.bytes < self.max_bytes
    }

    /// Counts the row that an entry gets.
    pub(super) fn add(&mut self, entry: &Entry) {
        if entry.envelope.is_kept_while_room() {
            self.bytes += row_bytes(entry);
            self.pending_bytes += row_bytes(entry);
        }
    }

    /// Records that an entry's row is no longer pending, if it was.
    pub(super) fn end_write(&mut self, entry: &Entry) {
        if entry.envelope.is_kept_while_room() && entry.row.is_pending() {
            self.pending_bytes = self.pending_bytes.saturating_sub(row_bytes(entry));
        }
    }

    /// Undoes [`add`](Self::add), because the row is removed.
    pub(super) fn remove(&mut self, entry: &Entry) {
        self.end_write(entry);
        if entry.envelope.is_kept_while_room() {
            self.bytes = self.bytes.saturating_sub(row_bytes(entry));
        }
    }

    /// Corrects the estimate of an empty route, whose rows may have been moved or lost.
    pub(super) const fn clear(&mut self) {
        self.bytes = 0;
        self.pending_bytes = 0;
        self.lead = 0;
    }

    /// Returns whether the senders that can be slowed are `limit` rows ahead of the destination.
    pub(super) const fn is_ahead_by(&self, limit: usize) -> bool {
        self.lead >= limit
    }

    /// Records a row of such a sender. The lead stops at `limit`, so that the rows of an outage do
    /// not slow the sender afterwards.
    pub(super) fn add_lead(&mut self, limit: usize) {
        self.lead = limit.min(self.lead + 1);
    }

    pub(super) const fn record_delivery(&mut self) {
        self.lead = self.lead.saturating_sub(1);
    }
}

const fn row_bytes(entry: &Entry) -> u64 {
    entry.size.saturating_sub(ENTRY_OVERHEAD) as u64 + ROW_OVERHEAD
}
