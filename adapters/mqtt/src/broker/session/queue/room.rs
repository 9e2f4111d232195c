//! Decides whether the queue of a stored session has room in the store and in memory.
//!
//! By default such a queue has no limit of its own, and gets what [`shares`] leaves it of its login's
//! share. Shortly before it is full, it reports a [`Shortage`], so that absent sessions can give way.

use weida_engine::access::account::{Claim, Priority, Resource};
use weida_engine::metrics::LossCause;
use weida_engine::store::shares::{self, Need, Party};

use super::{ClientState, OutboundQueue};
use crate::broker::session::FREE_BYTES;
use crate::broker::session::message::ContentLocation;
use crate::broker::session::queue_reservation::{INDEX_ENTRY_BYTES, ROW_BYTES};

/// The stored copies that a client that reads may have although its login has no memory.
const MIN_READER_COPIES: usize = 16;

/// What a stored queue needs more of.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Shortage {
    /// Room in the store.
    Store,
    /// Memory for its index.
    Memory,
}

impl Shortage {
    /// Returns how much of it a number of stored copies take, whose messages cost `bytes`.
    pub(crate) const fn size_of(self, copies: usize, bytes: usize) -> u64 {
        match self {
            Self::Store => (bytes + copies * ROW_BYTES) as u64,
            Self::Memory => (copies * INDEX_ENTRY_BYTES) as u64,
        }
    }
}

impl OutboundQueue {
    /// Returns what the queue has run short of since the last call, and the cost of its new message.
    pub(crate) fn take_shortage(&self) -> Option<(Shortage, usize)> {
        let (shortage, bytes) = self.shortage.take()?;
        Some((shortage, bytes as usize))
    }

    /// Returns the approximate bytes of the store or of memory that the stored copies take.
    pub(crate) fn held(&self, shortage: Shortage) -> u64 {
        if self.persister.is_durable() {
            shortage.size_of(self.unacked, self.unacked_bytes)
        } else {
            0
        }
    }

    /// Returns the queue as a user of the store, with another copy of `bytes`.
    pub(crate) fn party(&self, bytes: usize) -> Party {
        Party::Session {
            held: Shortage::Store.size_of(self.unacked + 1, self.unacked_bytes + bytes),
            login: self.reservation.account().held(Resource::Store) as u64,
            is_essential: self.is_essential(bytes),
        }
    }

    /// Returns the need for memory, if the index will soon be full.
    pub(crate) fn memory_need(&self, bytes: usize) -> Option<Need> {
        let account = self.reservation.account();
        let all = account
            .held(Resource::Memory)
            .saturating_add(account.free_memory());
        let held = Shortage::Memory.size_of(self.unacked + 1, 0);
        Need::new(
            self.memory_available(bytes),
            held,
            shares::margin(all as u64),
        )
    }

    /// The long queues of other devices must not cost a sleeping one its first commands.
    fn is_essential(&self, bytes: usize) -> bool {
        let is_flowing = self.unacked < self.limits.messages && self.is_responsive();
        is_flowing || self.unacked_bytes + bytes <= FREE_BYTES
    }

    /// Returns the bytes by which the index may grow. The login's messages in memory do not count,
    /// because an entry is what lets a message leave the memory.
    fn memory_available(&self, bytes: usize) -> u64 {
        let account = self.reservation.account();
        if self.is_responsive() && self.unacked < MIN_READER_COPIES {
            u64::MAX
        } else if self.is_essential(bytes) {
            account.memory_room_without_buffers(Priority::Essential) as u64
        } else {
            let for_login = account.memory_room_without_buffers(Priority::Normal);
            shares::memory_available(for_login as u64, self.held(Shortage::Memory))
        }
    }

    /// Returns whether the queue's share of the store and of memory has room for a copy of `bytes`.
    pub(super) fn fits_account(&self, bytes: usize) -> bool {
        if !self.persister.is_durable() {
            return true;
        }
        let account = self.reservation.account();
        if self.memory_need(bytes).is_some() {
            self.report(Shortage::Memory, bytes);
            if self.memory_available(bytes) < Shortage::Memory.size_of(1, bytes) {
                account.record_memory_refusal(Claim::Delivery);
                return false;
            }
        }
        let Some(space) = self.persister.journal().space() else {
            return true;
        };
        let party = self.party(bytes);
        let claim = shares::Claim::of_present(party);
        if space.need(claim).is_some() {
            self.report(Shortage::Store, bytes);
        }
        let fits = space.available_to(party) >= Shortage::Store.size_of(1, bytes);
        if !fits {
            account.record_refusal(Resource::Store);
        }
        fits
    }

    fn report(&self, shortage: Shortage, bytes: usize) {
        let bytes = u32::try_from(bytes).unwrap_or(u32::MAX);
        if self.shortage.replace(Some((shortage, bytes))).is_none() {
            self.reservation.account().request_eviction();
        }
    }

    /// Drops the oldest unsent copies of an offline client until they amount to `bytes` of what is
    /// short. Returns their number.
    pub(crate) fn give_way(&mut self, shortage: Shortage, bytes: u64) -> u64 {
        let limit = self.held(shortage).saturating_sub(bytes);
        let mut dropped = 0;
        while self.client == ClientState::Offline
            && self.held(shortage) > limit
            && let Some(oldest) = self.unsent.remove_first_from(self.sent_below)
        {
            if let Some(version) = oldest.retained_version() {
                self.miss_version(version);
            }
            self.discard(oldest);
            dropped += 1;
        }
        self.unsent.release_unused();
        self.metrics.count_lost(LossCause::SessionEnded, dropped);
        self.update_gauges();
        dropped
    }

    /// Returns the cost of each unsent copy, and the ID of its payload's row if others may share that.
    pub(crate) fn payloads(&self) -> impl Iterator<Item = (usize, Option<u64>)> {
        self.unsent.contents().map(|(cost, content)| match content {
            Some(ContentLocation::Shared(body)) => (cost, Some(body)),
            Some(ContentLocation::Inline) | None => (cost, None),
        })
    }

    /// Charges the login for the stored copies.
    pub(super) fn update_stored_usage(&mut self) {
        if self.persister.is_durable() {
            self.reservation
                .set_stored(self.unacked, self.unacked_bytes);
        }
    }
}
