//! Decides whether the queue of a stored session has room in the store and in memory.
//!
//! By default such a queue has no limit of its own. The longest queues therefore count as full
//! first, while there is room for the others. All queues of a login are full when its account is.
//! A little earlier, a queue reports a [`Shortage`], so that absent sessions can give way in time.

use weida_engine::access::account::{Priority, Resource};

use super::OutboundQueue;
use crate::broker::session::FREE_BYTES;
use crate::broker::session::queue_reservation::Room;

/// With less of the store free, it refuses the messages of sessions itself.
const FULL_PERCENT: u64 = 4;
/// The part of the store that every absent client leaves free.
const MIN_FREE_PERCENT: u64 = 5;
/// The part of the store that the longest queues leave free.
const MAX_FREE_PERCENT: u64 = 30;
/// The part of the store by which a shortage is reported early.
const LOW_PERCENT: u64 = 3;
/// The free room is divided among at most this many absent clients, because most of a large fleet
/// have nothing queued.
const MAX_SHARES: u64 = 32;
/// The stored copies that a client that reads may have although its login has no memory.
const MIN_READER_COPIES: usize = 16;

/// What a stored queue needs more of.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Shortage {
    /// Room in the store.
    Store,
    /// The memory of its login.
    Memory,
    /// The memory for the indexes of long queues.
    Index,
}

impl OutboundQueue {
    /// Returns what the queue has run short of since the last call.
    pub(crate) fn take_shortage(&self) -> Option<Shortage> {
        self.shortage.take()
    }

    /// Returns the queue's part of the memory for the indexes of long queues.
    pub(in crate::broker::session) const fn index_bytes(&self) -> usize {
        self.reservation.index_bytes
    }

    /// Returns whether `room` is enough. Unless it is ample, asks other sessions to give way.
    fn check_room(&self, room: Room, shortage: Shortage) -> bool {
        if room != Room::Ample {
            self.shortage.set(Some(shortage));
            self.reservation.account().report_shortage(match shortage {
                Shortage::Store => Resource::Store,
                Shortage::Memory | Shortage::Index => Resource::Memory,
            });
        }
        room != Room::Exhausted
    }

    /// Returns whether a queue of `count` copies may take another one, within its byte limit.
    pub(super) fn may_grow(&self, count: usize) -> bool {
        let is_short = count < self.limits.messages;
        if self.limits.is_count_limited && !is_short {
            return false;
        }
        if !self.persister.is_durable() || count == 0 {
            return true;
        }
        let is_small = self.limits.is_size_limited || self.unacked_bytes <= self.limits.bytes;
        if is_short && is_small && (self.limits.is_count_limited || self.is_responsive()) {
            return true;
        }
        (is_short || self.check_room(self.reservation.index_room(), Shortage::Index))
            && self.check_room(self.share_of_store(is_short), Shortage::Store)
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
        let has_memory = |priority| {
            self.check_room(
                self.reservation.login_index_room(priority),
                Shortage::Memory,
            )
        };
        let has_memory = if self.is_responsive() {
            self.unacked < MIN_READER_COPIES || has_memory(Priority::Essential)
        } else {
            has_memory(priority)
        };
        let in_store = || self.reservation.store_room(bytes, journal, priority);
        has_memory && self.check_room(in_store(), Shortage::Store)
    }

    /// Returns what is left of the queue's share of the store's free room.
    fn share_of_store(&self, is_short: bool) -> Room {
        let Some(space) = self.persister.journal().space() else {
            return Room::Ample;
        };
        let below_limit = space.max_bytes.saturating_sub(space.bytes);
        let free = below_limit.min(space.available_disk_bytes);
        let percent = (space.bytes + free) / 100;
        // Other backlogs have used the room, and must not cost this queue its messages.
        if is_short && (self.unacked_bytes as u64) < percent {
            return Room::Ample;
        }
        let shares = self.metrics.sessions_offline.get().clamp(1, MAX_SHARES);
        let for_others = MIN_FREE_PERCENT * percent + self.unacked_bytes as u64 * shares;
        // A full store refuses the publisher, which then keeps its message.
        let crowded = FULL_PERCENT * percent..for_others.min(MAX_FREE_PERCENT * percent);
        if crowded.contains(&free) {
            Room::Exhausted
        } else if free < crowded.end + LOW_PERCENT * percent {
            Room::Low
        } else {
            Room::Ample
        }
    }

    /// Charges the login for the stored copies, and the index for those beyond the length that every
    /// queue may have.
    pub(super) fn update_stored_usage(&mut self) {
        if self.persister.is_durable() {
            self.reservation
                .set_stored(self.unacked, self.unacked_bytes);
        }
        if self.persister.is_durable() && !self.limits.is_count_limited {
            let entries = self.unacked.saturating_sub(self.limits.messages);
            self.reservation.set_index_entries(entries);
        }
    }
}
