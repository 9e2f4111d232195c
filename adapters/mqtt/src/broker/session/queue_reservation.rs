//! Charges the messages of one queue to a memory budget.

use std::sync::Arc;

use weida_engine::access::account::{Account, Claim, Priority, Resource};

use super::budget::{
    COPY_BYTES, FREE_BYTES, LARGE_BYTES, MemoryBudget, NewBytes, PayloadReservation, Reader,
    Reservation, SMALL_BYTES,
};
use super::journal::Journal;
use super::message::Message;

/// The approximate memory of a copy that is only in the store, in the indexes of queue and store.
pub(super) const INDEX_ENTRY_BYTES: usize = 128;
/// The approximate size of a stored copy beside the cost of its message.
pub(super) const ROW_BYTES: usize = 32;

/// One queue's part of a [`MemoryBudget`].
#[derive(Debug)]
pub(crate) struct QueueReservation {
    /// The per-copy costs.
    overhead: Reservation,
    /// Total size of the messages that the queue references.
    pub(super) referenced: usize,
    /// The number and the size of the copies in the store.
    stored: (usize, usize),
}

impl QueueReservation {
    /// Reserves memory for a copy of `message`. Returns `None` if the queue has used its fair
    /// share.
    #[must_use = "dropping this releases the reserved bytes"]
    pub(crate) fn try_reserve(
        &mut self,
        message: &Message,
        reader: Reader,
    ) -> Option<PayloadReservation> {
        let referenced = self.referenced + message.cost();
        let (per_copy, content) = split_cost(message);
        let new = self.overhead.bytes + per_copy;
        let mut payload_reservation = PayloadReservation::default();
        self.overhead.borrow_for(referenced.max(new));
        let overhead = &self.overhead;
        if referenced.max(new) > overhead.allowance() {
            let extra = overhead.charge(new) - overhead.charge(overhead.bytes);
            let budget = &overhead.budget;
            let share = match self.referenced {
                0 => 0,
                ahead => overhead.charge(ahead + message.cost().min(LARGE_BYTES)),
            };
            let reserve = |payload| budget.reserve(extra, payload, share, reader);
            let Some(reserved) = message.charge.acquire(budget, content, reserve) else {
                self.overhead.repay(self.referenced);
                return None;
            };
            payload_reservation = reserved;
        }
        // `reserve` has already charged the budget.
        self.overhead.bytes = new;
        self.referenced = referenced;
        Some(payload_reservation)
    }

    /// Reserves memory for copies that are being read from the store, within the queue's fair share.
    /// A read that `is_needed` for any progress waits only while the login has no room at all.
    pub(super) fn try_reserve_read(&self, bytes: usize, is_needed: bool) -> Option<Reservation> {
        let budget = &self.overhead.budget;
        let account = budget.account();
        let limit = budget.queue_limit();
        let free = limit.saturating_sub(budget.shared.quota.used());
        let (own, room) = budget.login_room(limit);
        let room = room.unwrap_or(free);
        let allowance = if account.memory_room(Priority::Essential) > 0 {
            FREE_BYTES
        } else {
            SMALL_BYTES
        };
        let fits = if is_needed {
            let has_memory = || {
                own < FREE_BYTES || account.admit_memory(Claim::Delivery, 1, Priority::Essential)
            };
            bytes <= allowance || (account.admit(Resource::Buffers, 1, room) && has_memory())
        } else {
            let room = room.min(account.memory_room(Priority::Normal));
            self.referenced + bytes <= allowance + room / 6
        };
        fits.then(|| {
            let mut reservation = budget.reservation();
            reservation.set(bytes);
            reservation
        })
    }

    /// Returns an empty reservation of the same login.
    pub(super) fn sibling(&self) -> Reservation {
        self.overhead.budget.reservation()
    }

    pub(super) fn budget(&self) -> &MemoryBudget {
        &self.overhead.budget
    }

    pub(super) fn account(&self) -> &Account {
        self.overhead.budget.account()
    }

    /// Charges the login for `copies` in the store, whose messages cost `bytes`.
    pub(crate) fn set_stored(&mut self, copies: usize, bytes: usize) {
        let bytes = bytes + copies * ROW_BYTES;
        let (old_copies, old_bytes) = std::mem::replace(&mut self.stored, (copies, bytes));
        let account = self.account();
        account.resize(Resource::Store, old_bytes, bytes);
        let index = |copies| copies * INDEX_ENTRY_BYTES;
        account.resize(Resource::Memory, index(old_copies), index(copies));
    }

    /// Returns whether the login may store another copy, whose message costs `bytes`.
    pub(crate) fn may_store(
        &self,
        bytes: usize,
        journal: &dyn Journal,
        priority: Priority,
    ) -> bool {
        let account = self.account();
        let in_store = account.store_room(|| journal.space(), priority);
        if account.memory_room_without_buffers(priority) < INDEX_ENTRY_BYTES {
            account.report_shortage(Resource::Memory);
            account.record_memory_refusal(Claim::Delivery);
            return false;
        }
        account.admit(Resource::Store, bytes + ROW_BYTES, in_store)
    }

    /// Reserves memory for a previously accepted copy, ignoring the limit.
    #[must_use = "dropping this releases the reserved bytes"]
    pub(crate) fn force_reserve(&mut self, message: &Message) -> PayloadReservation {
        let (per_copy, content) = split_cost(message);
        self.referenced += message.memory_bytes();
        let new = self.overhead.bytes + per_copy;
        self.overhead.borrow_for(self.referenced.max(new));
        self.overhead.resize(new);
        if self.referenced <= self.overhead.allowance() {
            return PayloadReservation::default();
        }
        let budget = &self.overhead.budget;
        let reserve = |payload: NewBytes| {
            budget.shared.quota.add(payload.in_budget);
            true
        };
        let payload_reservation = message.charge.acquire(budget, content, reserve);
        payload_reservation.unwrap_or_default()
    }

    /// Releases the per-copy cost of `message`. The payload is released with its
    /// [`PayloadReservation`].
    pub(crate) fn release(&mut self, message: &Message) {
        self.referenced = self.referenced.saturating_sub(message.memory_bytes());
        let remaining = self.overhead.bytes.saturating_sub(split_cost(message).0);
        self.overhead.resize(remaining);
        self.overhead.repay(self.referenced);
    }

    /// Releases the per-copy costs of all copies.
    pub(crate) fn clear(&mut self) {
        self.referenced = 0;
        self.set_stored(0, 0);
        self.overhead.set(0);
    }
}

impl Drop for QueueReservation {
    fn drop(&mut self) {
        self.clear();
    }
}

/// Returns the per-copy cost and the shared cost of a message.
fn split_cost(message: &Message) -> (usize, usize) {
    match message.memory_bytes() {
        cost if cost <= SMALL_BYTES => (cost.max(COPY_BYTES), 0),
        cost => (COPY_BYTES, cost),
    }
}

impl MemoryBudget {
    /// Returns an empty reservation for a queue.
    pub(crate) fn queue_reservation(self: &Arc<Self>) -> QueueReservation {
        QueueReservation {
            overhead: self.reservation(),
            referenced: 0,
            stored: (0, 0),
        }
    }
}
