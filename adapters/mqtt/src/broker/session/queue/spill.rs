//! Keeps the copies of a stored session in the store alone while memory is short.
//!
//! ```text
//!                  commit            the client has room, and memory is free
//! lacks memory -------------> stored ---------------------------------------> in flight
//! (its publisher pauses)        ^                                                 | memory is scarce,
//!                               |          the connection ends                    v or the client stalls
//!                               +----------------------------------------------- stub
//! ```
//!
//! A message is in memory until it is written, whatever the budget. So a copy that does not fit is
//! accepted all the same, and what bounds such copies is that each publisher has only one message
//! with them.

use std::sync::Arc;

use super::{
    ClientState, InFlightCopy, JournalToken, MessageCopy, OutboundQueue, Persister, StoredCopy,
};
use crate::broker::session::{SMALL_BYTES, StoreHealth};

impl OutboundQueue {
    /// Reserves memory for a QoS 1 or 2 copy, and spills other copies if necessary. Returns whether
    /// it did.
    pub(super) fn reserve_or_spill(&mut self, copy: &mut MessageCopy) -> bool {
        loop {
            if let Some(reserved) = self.try_reserve(copy) {
                copy.payload_reservation = reserved;
                return true;
            }
            if !self.spill_one() && !self.detach_shared() {
                return false;
            }
        }
    }

    /// Keeps the unsent copies from shared subscriptions in this session for good, if memory has run
    /// out. They and the copies behind them can then be spilled. Returns whether there were any.
    fn detach_shared(&mut self) -> bool {
        if !self.persister.is_durable() || !self.reservation.budget().is_exhausted() {
            return false;
        }
        let copies = self.unsent.in_memory_mut();
        copies.filter_map(|copy| copy.share.take()).count() > 0
    }

    /// Charges a copy beyond the queue's share, until the next commit frees it. Returns whether it
    /// did. `sender_waits` is whether the sender waits for that commit.
    pub(super) fn overdraw(&mut self, copy: &mut MessageCopy, sender_waits: bool) -> bool {
        if !self.persister.is_durable() {
            return false;
        }
        // The copies that delay a route would keep the later ones in memory.
        self.unsent
            .in_memory_mut()
            .for_each(MessageCopy::mark_overdue);
        let is_bounded =
            sender_waits && self.is_store_healthy() && !self.unsent.in_memory().any(is_pinned);
        if !is_bounded && self.reservation.budget().is_exhausted() {
            return false;
        }
        copy.payload_reservation = self.reservation.force_reserve(&copy.message);
        copy.lacks_memory = true;
        self.is_over_budget = true;
        true
    }

    fn is_store_healthy(&self) -> bool {
        self.persister.journal().health() == StoreHealth::Healthy
    }

    /// Returns whether the next copy lacks memory. The socket of a client that does not read would
    /// hold on to it.
    pub(crate) fn awaits_store(&self) -> bool {
        self.is_over_budget
            && self.unsent.peek_in_memory().is_some_and(|copy| copy.lacks_memory)
            // A full store may have room only after this copy is delivered.
            && self.is_store_healthy()
    }

    /// Spills committed copies beyond the cache size to the store.
    pub(super) fn spill(&mut self) {
        let keep = match self.client {
            ClientState::Online => self.limits.cache,
            ClientState::Offline | ClientState::Ended => 0,
        };
        let persister = &self.persister;
        while let Some(copy) = self.unsent.spill(keep, |copy| can_spill(copy, persister)) {
            self.reservation.release(&copy.message);
        }
    }

    /// Spills the committed copies of an absent or stalled client, down to the least allowance.
    pub(super) fn spill_unread(&mut self) {
        while self.has_unread_copies() && self.spill_one() {}
    }

    fn has_unread_copies(&self) -> bool {
        !self.is_responsive() && self.reservation.referenced > SMALL_BYTES
    }

    /// Returns whether the session has to be listed for a spill after the next commit.
    pub(in crate::broker::session) fn request_spill(&mut self) -> bool {
        if self.is_spill_pending || !(self.is_over_budget || self.has_unread_copies()) {
            return false;
        }
        self.is_spill_pending = self.persister.is_durable();
        self.is_spill_pending
    }

    /// Returns the token after which the present copies can be spilled. A later copy lists the session
    /// again.
    pub(in crate::broker::session) fn start_spill(&mut self) -> JournalToken {
        self.is_spill_pending = false;
        let commits = self.unsent.in_memory().map(|copy| copy.commit);
        commits.fold(JournalToken::COMMITTED, JournalToken::max)
    }

    /// Spills the copies that a commit has written. Returns whether the driver has waited for that.
    pub(in crate::broker::session) fn finish_spill(&mut self) -> bool {
        if !self.is_over_budget {
            self.spill_unread();
            return false;
        }
        while self.spill_one() {}
        // A newer copy that is not committed yet must not keep the others in memory.
        self.unsent.move_front_to_back();
        while self.spill_one() {}
        let journal = self.persister.journal();
        self.is_over_budget = false;
        for copy in self.unsent.in_memory_mut().filter(|copy| copy.lacks_memory) {
            // A committed copy that is still here cannot be spilled, so it has to be sent.
            copy.lacks_memory = !journal.is_committed(copy.commit);
            self.is_over_budget |= copy.lacks_memory;
        }
        true
    }

    /// Spills one more copy to free memory. Returns `false` if none can be spilled.
    pub(super) fn spill_one(&mut self) -> bool {
        let persister = &self.persister;
        let waiting = &mut self.unsent;
        let back = waiting.spill(0, |copy| can_spill(copy, persister));
        // A read in progress appends to `front`, so `front` must not be spilled meanwhile.
        let front_is_idle = !self.is_loading;
        let copy = back
            .or_else(|| waiting.spill_front(|copy| front_is_idle && can_spill(copy, persister)));
        let any = copy.is_some();
        if let Some(copy) = copy {
            self.reservation.release(&copy.message);
        }
        any
    }

    /// Frees the message of a copy in flight, if it is in the store or will not be sent again.
    pub(crate) fn spill_in_flight(&mut self, entry: &mut InFlightCopy) {
        if self.client == ClientState::Ended || !entry.is_worth_spilling() {
            return;
        }
        let copy = &mut entry.copy;
        if entry.pubrec_received || is_written(copy, &self.persister) {
            self.reservation.release(&copy.message);
            copy.message = Arc::new(copy.message.stub());
            copy.payload_reservation = self.reservation.force_reserve(&copy.message);
        }
    }

    /// Puts a copy that was in flight back at the front of a stored queue.
    pub(super) fn requeue_sent(&mut self, copy: MessageCopy) {
        if copy.message.is_stub()
            && let Some(stored) = StoredCopy::from_copy(&copy)
        {
            self.reservation.release(&copy.message);
            for spilled in self.unsent.push_front_stored(stored) {
                self.reservation.release(&spilled.message);
            }
        } else {
            self.unsent.push_front(copy);
        }
    }
}

/// Returns whether the copy has state that exists only in memory.
fn is_pinned(copy: &MessageCopy) -> bool {
    copy.share.is_some() || copy.ticket.is_some()
}

fn is_written(copy: &MessageCopy, persister: &Persister) -> bool {
    copy.queue_id.is_some()
        && copy.message.stored().is_some()
        && persister.journal().is_committed(copy.commit)
}

fn can_spill(copy: &MessageCopy, persister: &Persister) -> bool {
    !is_pinned(copy) && is_written(copy, persister)
}
