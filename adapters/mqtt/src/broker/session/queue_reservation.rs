//! Charges the messages of one queue to a memory budget.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use super::budget::{
    COPY_BYTES, FREE_BYTES, LARGE_BYTES, MemoryBudget, PayloadReservation, Reservation,
    SMALL_BYTES, charge, max_index_bytes,
};
use super::message::Message;

/// The approximate memory of a copy that is only in the store, in the indexes of queue and store.
const INDEX_ENTRY_BYTES: usize = 128;

/// One queue's part of a [`MemoryBudget`].
#[derive(Debug)]
pub(crate) struct QueueReservation {
    /// The per-copy costs.
    overhead: Reservation,
    /// Total size of the messages that the queue references.
    pub(super) referenced: usize,
    /// This queue's part of the budget's `index_bytes`.
    index_bytes: usize,
}

impl QueueReservation {
    /// Reserves memory for a copy of `message`. Returns `None` if the queue has used its fair
    /// share.
    #[must_use = "dropping this releases the reserved bytes"]
    pub(crate) fn try_reserve(&mut self, message: &Message) -> Option<PayloadReservation> {
        let referenced = self.referenced + message.cost();
        let (per_copy, content) = split_cost(message);
        let new = self.overhead.bytes + per_copy;
        let mut payload_reservation = PayloadReservation::default();
        if referenced > FREE_BYTES {
            let extra = charge(new) - charge(self.overhead.bytes);
            let budget = &self.overhead.budget;
            let is_only_message = self.referenced == 0;
            let share = charge(self.referenced + message.cost().min(LARGE_BYTES));
            let reserve = |content| budget.reserve(extra + content, share, is_only_message);
            payload_reservation = message.charge.acquire(budget, content, reserve)?;
        }
        // `reserve` has already charged the budget.
        self.overhead.bytes = new;
        self.referenced = referenced;
        Some(payload_reservation)
    }

    /// Reserves memory beyond the queue's fair share, while half of the budget stays free.
    #[must_use = "dropping this releases the reserved bytes"]
    pub(super) fn try_reserve_spare(&mut self, message: &Message) -> Option<PayloadReservation> {
        let budget = &self.overhead.budget;
        let is_spare = budget.quota.used() + message.cost() <= budget.quota.limit() / 2
            && !budget.is_exhausted();
        is_spare.then(|| self.force_reserve(message))
    }

    /// Records the number of index entries, even above the limit.
    pub(super) fn set_index_entries(&mut self, entries: usize) {
        let bytes = entries * INDEX_ENTRY_BYTES;
        if bytes != self.index_bytes {
            let total = &self.overhead.budget.index_bytes;
            total.fetch_add(bytes, Relaxed);
            total.fetch_sub(self.index_bytes, Relaxed);
            self.index_bytes = bytes;
        }
    }

    /// Returns whether the index may grow. It must leave half of its size free for other queues.
    pub(super) fn has_index_room(&self) -> bool {
        let budget = &self.overhead.budget;
        budget.index_bytes.load(Relaxed) + self.index_bytes / 2
            < max_index_bytes(budget.quota.limit())
    }

    /// Reserves memory for a previously accepted copy, ignoring the limit.
    #[must_use = "dropping this releases the reserved bytes"]
    pub(crate) fn force_reserve(&mut self, message: &Message) -> PayloadReservation {
        let (per_copy, content) = split_cost(message);
        self.referenced += message.cost();
        self.overhead.set(self.overhead.bytes + per_copy);
        if self.referenced <= FREE_BYTES {
            return PayloadReservation::default();
        }
        let budget = &self.overhead.budget;
        let reserve = |content| {
            budget.quota.add(content);
            true
        };
        let payload_reservation = message.charge.acquire(budget, content, reserve);
        payload_reservation.unwrap_or_default()
    }

    /// Releases the per-copy cost of `message`. The payload is released with its
    /// [`PayloadReservation`].
    pub(crate) fn release(&mut self, message: &Message) {
        self.referenced = self.referenced.saturating_sub(message.cost());
        let remaining = self.overhead.bytes.saturating_sub(split_cost(message).0);
        self.overhead.set(remaining);
    }

    /// Releases the per-copy costs of all copies.
    pub(crate) fn clear(&mut self) {
        self.referenced = 0;
        self.set_index_entries(0);
        self.overhead.set(0);
    }
}

/// Returns the per-copy cost and the shared cost of a message.
fn split_cost(message: &Message) -> (usize, usize) {
    match message.cost() {
        cost if cost <= SMALL_BYTES => (cost, 0),
        cost => (COPY_BYTES, cost),
    }
}

impl MemoryBudget {
    /// Returns an empty reservation for a queue.
    pub(crate) fn queue_reservation(self: &Arc<Self>) -> QueueReservation {
        QueueReservation {
            overhead: self.reservation(),
            referenced: 0,
            index_bytes: 0,
        }
    }
}
