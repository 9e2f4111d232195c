//! Making space in a queue: expiry and blocking publishers.

use std::time::Duration;

use tokio::time::Instant;

use super::{
    BacklogEntry, BlockedPublish, BlockedPublishSlot, EnqueueResult, JournalToken, MessageCopy,
    OutboundQueue, reject_ticket,
};
use crate::config::QueueFull;

/// The time between two searches for expired copies in a long queue.
const LONG_QUEUE_SCAN_INTERVAL: Duration = Duration::from_secs(1);

impl OutboundQueue {
    /// Drops expired copies. Returns whether there were any. A copy that was sent no longer expires.
    pub(crate) fn drop_expired(&mut self, now: Instant) -> bool {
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
            let is_unsent = entry.seq() >= self.sent_below;
            if is_unsent && entry.expires_at().is_some_and(|at| at <= now) {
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
