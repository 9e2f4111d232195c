//! Making space in a queue: expiry, spilling to the store and blocking publishers.

use std::time::Duration;

use tokio::time::Instant;

use super::{
    BacklogEntry, BlockedPublish, BlockedPublishSlot, ClientState, EnqueueResult, JournalToken,
    MessageCopy, OutboundQueue, Persister, reject_ticket,
};
use crate::broker::session::SMALL_BYTES;
use crate::config::QueueFull;

/// The time between two searches for expired copies in a long queue.
const LONG_QUEUE_SCAN_INTERVAL: Duration = Duration::from_secs(1);

impl OutboundQueue {
    /// Drops expired copies. Returns whether there were any.
    pub(super) fn drop_expired(&mut self, now: Instant) -> bool {
        let provisional = self.next_provisional_expiry.as_ref();
        let bounds = [self.next_expiry, provisional.map(|at| at.instant())];
        if bounds.into_iter().flatten().all(|at| at > now) {
            return false;
        }
        self.next_expiry = None;
        self.next_provisional_expiry = None;
        let waiting = self.unsent.take();
        let before = self.unacked;
        for entry in waiting.into_entries() {
            if entry.expires_at().is_some_and(|at| at <= now) {
                self.metrics.count_expired(entry.has_timeout());
                self.discard(entry);
            } else {
                self.push_backlog(entry);
            }
        }
        if self.unacked > self.limits.messages {
            let earliest = now + LONG_QUEUE_SCAN_INTERVAL;
            self.next_expiry = self.next_expiry.map(|at| at.max(earliest));
        }
        let any = self.unacked < before;
        self.unblock();
        any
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

    /// Spills the committed copies of an absent client, down to the least allowance.
    pub(in crate::broker::session) fn spill_if_offline(&mut self) {
        while self.exceeds_offline_allowance() && self.spill_one() {}
    }

    fn exceeds_offline_allowance(&self) -> bool {
        self.client == ClientState::Offline && self.reservation.referenced > SMALL_BYTES
    }

    /// Returns whether the session has to be listed for a spill after the next commit.
    pub(super) fn request_spill(&mut self) -> bool {
        if self.is_spill_pending || !self.exceeds_offline_allowance() {
            return false;
        }
        self.is_spill_pending = self.persister.is_durable();
        self.is_spill_pending
    }

    /// Returns the token after which the present copies can be spilled. A later copy lists the session
    /// again.
    pub(in crate::broker::session) fn start_spill(&mut self) -> JournalToken {
        self.is_spill_pending = false;
        self.has_waited_out = false;
        let commits = self.unsent.in_memory().map(|copy| copy.commit);
        commits.fold(JournalToken::COMMITTED, JournalToken::max)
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

    /// Drops a queued entry.
    pub(super) fn discard(&mut self, entry: BacklogEntry) {
        match entry {
            BacklogEntry::InMemory(copy) => {
                self.remove(&copy, false);
                reject_ticket(copy);
            }
            BacklogEntry::Stored(copy) => {
                self.sub_usage(copy.cost);
                self.persister.delete_stored_copy(copy.seq, copy.content);
            }
        }
    }

    /// Blocks the publisher on this copy, or drops the copy if that is not possible. A blocked copy
    /// is stored at once, and the token commits then.
    pub(super) fn block(
        &mut self,
        mut copy: MessageCopy,
        blocked_slot: Option<&BlockedPublishSlot>,
    ) -> (EnqueueResult, JournalToken) {
        let reservation = &mut self.reservation;
        let persister = &self.persister;
        self.blocked.retain(|(copy, registration)| {
            let abandoned = registration.is_abandoned();
            if abandoned {
                reservation.release(&copy.message);
                persister.delete_copy(copy, false);
            }
            !abandoned
        });
        if let Some(blocked_slot) = blocked_slot
            && self.blocked.len() < self.limits.messages
            && let Some(payload_reservation) = self.try_reserve(&copy)
        {
            copy.payload_reservation = payload_reservation;
            let commit = self.assign_seq(&mut copy);
            self.record_full();
            let blocked = blocked_slot.get_or_init(|| BlockedPublish::new(&self.metrics));
            self.blocked.push_back((copy, blocked.register()));
            (EnqueueResult::Congested, commit)
        } else {
            self.count_overflow(QueueFull::Block);
            (self.reject(copy), JournalToken::COMMITTED)
        }
    }

    /// Queues blocked copies as far as they fit.
    pub(super) fn unblock(&mut self) {
        while let Some((copy, _)) = self.blocked.front()
            && self.fits(copy.message.cost())
            && let Some((copy, registration)) = self.blocked.pop_front()
        {
            if registration.is_abandoned() {
                self.reservation.release(&copy.message);
                self.persister.delete_copy(&copy, false);
            } else {
                let commit = copy.commit;
                self.add_usage(copy.message.cost());
                self.push_backlog(BacklogEntry::InMemory(copy));
                registration.unblock(commit);
            }
        }
    }
}

/// Returns whether the copy is committed and has no state that exists only in memory.
fn can_spill(copy: &MessageCopy, persister: &Persister) -> bool {
    let is_pinned = copy.share.is_some() || copy.ticket.is_some();
    copy.queue_id.is_some() && !is_pinned && persister.journal().is_committed(copy.commit)
}
