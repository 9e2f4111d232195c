//! Decides whether the queue of a stored session has room in the store and in memory.
//!
//! By default such a queue has no message limit, and the byte limits of all queues together exceed
//! the store. The longest queues therefore count as full first, while there is room for the others.
//! All queues of a login are full when its account is.

use weida_engine::access::account::{Priority, Resource};

use super::{MessageCopy, OutboundQueue};
use crate::broker::session::{FREE_BYTES, PayloadReservation};

/// With less of the store free, it refuses the messages of sessions itself.
const FULL_PERCENT: u64 = 4;
/// The part of the store that every absent client leaves free.
const MIN_FREE_PERCENT: u64 = 5;
/// The part of the store that the longest queues leave free.
const MAX_FREE_PERCENT: u64 = 30;
/// The free room is divided among at most this many absent clients, because most of a large fleet
/// have nothing queued.
const MAX_SHARES: u64 = 32;
/// The stored copies that a client that reads may have although its login has no memory.
const MIN_READER_COPIES: usize = 16;

impl OutboundQueue {
    fn grows_in_store(&self) -> bool {
        !self.limits.is_count_limited && self.persister.is_durable()
    }

    /// Returns whether a queue of `count` copies may take another one, within its byte limit.
    pub(super) fn may_grow(&self, count: usize) -> bool {
        let is_short = count < self.limits.messages;
        if !self.grows_in_store() {
            return is_short || !self.limits.is_count_limited;
        }
        let is_flowing = count == 0 || (is_short && self.is_responsive());
        (is_short || self.reservation.has_index_room())
            && (is_flowing || !self.crowds_store(is_short))
    }

    /// Returns whether the login's account has room for a copy of `bytes`.
    pub(super) fn fits_account(&self, bytes: usize) -> bool {
        if !self.persister.is_durable() {
            return true;
        }
        let is_flowing = self.unacked < self.limits.messages && self.is_responsive();
        // The long queues of other devices must not cost a sleeping one its first commands.
        let priority = if is_flowing || self.unacked_bytes + bytes <= FREE_BYTES {
            Priority::Essential
        } else {
            Priority::Normal
        };
        let journal = &**self.persister.journal();
        let has_memory = if self.is_responsive() {
            self.unacked < MIN_READER_COPIES || self.reservation.may_index(Priority::Essential)
        } else {
            self.reservation.may_index(priority)
        };
        has_memory && self.reservation.has_store_room(bytes, journal, priority)
    }

    /// Returns whether the queue has used its share of the store's free room.
    fn crowds_store(&self, is_short: bool) -> bool {
        let Some(space) = self.persister.journal().space() else {
            return false;
        };
        let below_limit = space.max_bytes.saturating_sub(space.bytes);
        let free = below_limit.min(space.available_disk_bytes);
        let percent = (space.bytes + free) / 100;
        // Other backlogs have used the room, and must not cost this queue its messages.
        if is_short && (self.unacked_bytes as u64) < percent {
            return false;
        }
        let shares = self.metrics.sessions_offline.get().clamp(1, MAX_SHARES);
        let for_others = MIN_FREE_PERCENT * percent + self.unacked_bytes as u64 * shares;
        // A full store refuses the publisher, which then keeps its message.
        let crowded = FULL_PERCENT * percent..for_others.min(MAX_FREE_PERCENT * percent);
        if (crowded.start..crowded.end + percent).contains(&free) {
            self.reservation.account().report_shortage(Resource::Store);
        }
        crowded.contains(&free)
    }

    /// Charges the login for the stored copies, and the index for those beyond the length that every
    /// queue may have.
    pub(super) fn update_stored_usage(&mut self) {
        if self.persister.is_durable() {
            self.reservation
                .set_stored(self.unacked, self.unacked_bytes);
        }
        if self.grows_in_store() {
            let entries = self.unacked.saturating_sub(self.limits.messages);
            self.reservation.set_index_entries(entries);
        }
    }

    /// Reserves memory for a QoS 1 or 2 copy, and spills other copies if necessary.
    pub(super) fn reserve_or_spill(&mut self, copy: &MessageCopy) -> Option<PayloadReservation> {
        loop {
            if let Some(reserved) = self.try_reserve(copy) {
                return Some(reserved);
            }
            if !self.spill_one() {
                break;
            }
        }
        // The copies of a burst can be spilled only after the next sync.
        if self.persister.is_durable() {
            self.reservation
                .try_reserve_spare(&copy.message, self.reader())
        } else {
            None
        }
    }
}
