//! The queue of a shared subscription, with the same limits as a session's queue in memory.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use weida_engine::access::account::Priority;

use super::ShareSettings;
use crate::broker::session::message::Message;
use crate::broker::session::{JournalToken, MessageCopy, Persister, QueueReservation, Reader};
use crate::config::QueueFull;

#[derive(Debug)]
pub(super) struct ShareQueue {
    /// The whole filter, for the alarm about a full queue.
    name: Arc<str>,
    copies: VecDeque<MessageCopy>,
    bytes: usize,
    /// The queue's part of the memory budget.
    reservation: QueueReservation,
    settings: ShareSettings,
    persister: Persister,
    /// Whether the last new copy was stored.
    is_durable: bool,
    /// The range of sequence numbers assigned so far.
    seqs: Range<u64>,
}

/// Size of each queue's range of sequence numbers.
const SEQ_RANGE: u64 = 1 << 40;

/// Number of sequence ranges allocated or restored by this process.
static NEXT_SEQ_RANGE: AtomicU64 = AtomicU64::new(0);

/// Returns the first sequence number for a new queue: the middle of an unused range, because the
/// queue grows at both ends.
///
/// An earlier queue with the same name may still have rows in the store. If a new copy reused such
/// a key and completed before it was written, the stale row would never be deleted.
fn allocate_start_seq() -> u64 {
    let range = NEXT_SEQ_RANGE.fetch_add(1, Ordering::Relaxed) % (u64::MAX / SEQ_RANGE);
    range * SEQ_RANGE + SEQ_RANGE / 2
}

/// Keeps new queues from using the range of a stored sequence number.
pub(super) fn reserve_seq(seq: u64) {
    NEXT_SEQ_RANGE.fetch_max(seq / SEQ_RANGE + 1, Ordering::Relaxed);
}

impl ShareQueue {
    pub(super) fn new(name: &str, settings: &ShareSettings, persister: Persister) -> Self {
        let start = allocate_start_seq();
        Self {
            name: name.into(),
            copies: VecDeque::new(),
            bytes: 0,
            reservation: settings.budget.queue_reservation(),
            settings: settings.clone(),
            persister,
            is_durable: false,
            seqs: start..start,
        }
    }

    /// Appends a copy from the store.
    pub(super) fn restore(&mut self, mut copy: MessageCopy) {
        if self.copies.is_empty() {
            self.seqs.start = copy.seq;
        }
        self.seqs.end = copy.seq + 1;
        self.is_durable = true;
        copy.payload_reservation = self.reservation.force_reserve(&copy.message);
        self.count(&copy);
        self.copies.push_back(copy);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.copies.is_empty()
    }

    /// Appends a copy, and persists it if `durable`. Returns `false` if the overflow policy dropped
    /// it.
    pub(super) fn push_back(
        &mut self,
        mut copy: MessageCopy,
        durable: bool,
        reader: Reader,
    ) -> (bool, JournalToken) {
        self.is_durable = durable;
        let drops_oldest = self.drops_oldest();
        let old_bytes = self.bytes;
        while !self.reserve(&mut copy, old_bytes, reader) {
            let oldest = if drops_oldest { self.pop_front() } else { None };
            let Some(oldest) = oldest else {
                self.evict(copy);
                return (false, JournalToken::COMMITTED);
            };
            self.evict(oldest);
        }
        (true, self.append(copy))
    }

    /// Like [`push_back`](Self::push_back) for a member that reads, but returns the copy instead of
    /// applying the overflow policy.
    #[expect(clippy::result_large_err, reason = "returns the argument")]
    pub(super) fn try_push_back(
        &mut self,
        mut copy: MessageCopy,
        durable: bool,
    ) -> Result<JournalToken, MessageCopy> {
        self.is_durable = durable;
        if !self.reserve(&mut copy, self.bytes, Reader::Reading) {
            return Err(copy);
        }
        Ok(self.append(copy))
    }

    /// Appends a copy whose memory is reserved.
    fn append(&mut self, mut copy: MessageCopy) -> JournalToken {
        let commit = if self.is_durable {
            let seq = self.seqs.end;
            self.seqs.end += 1;
            self.persister.store_copy(&mut copy, seq, false)
        } else {
            self.persister.unstore_copy(&mut copy);
            JournalToken::COMMITTED
        };
        self.copies.push_back(copy);
        commit
    }

    /// Undoes [`pop_front`](Self::pop_front).
    pub(super) fn put_back(&mut self, mut copy: MessageCopy) {
        copy.payload_reservation = self.reservation.force_reserve(&copy.message);
        self.count(&copy);
        self.copies.push_front(copy);
    }

    /// Prepends a copy that a member did not acknowledge, ignoring the limits. Its row moves to
    /// this queue.
    pub(super) fn push_front(&mut self, mut copy: MessageCopy, durable: bool) {
        if durable {
            self.seqs.start -= 1;
            self.persister.store_copy(&mut copy, self.seqs.start, false);
        } else {
            self.persister.unstore_copy(&mut copy);
        }
        self.put_back(copy);
    }

    pub(super) fn pop_front(&mut self) -> Option<MessageCopy> {
        let copy = self.copies.pop_front()?;
        self.bytes -= copy.message.cost();
        self.charge_store(self.copies.len());
        self.reservation.release(&copy.message);
        self.settings.metrics.share_messages.sub(1);
        Some(copy)
    }

    /// Drops and counts a copy.
    pub(super) fn discard(&self, copy: MessageCopy) {
        self.count_lost();
        self.persister.delete_copy(&copy, false);
    }

    pub(super) fn discard_all(&mut self) {
        while let Some(copy) = self.pop_front() {
            self.discard(copy);
        }
    }

    /// Drops a copy under the overflow policy.
    fn evict(&self, mut copy: MessageCopy) {
        if let Some(ticket) = copy.ticket.take() {
            ticket.rejected();
        }
        self.discard(copy);
    }

    /// Returns whether `message` does not fit, and no configured limit says that it should not.
    pub(super) fn overflows(&mut self, message: &Message, reader: Reader) -> bool {
        let limits = &self.settings.queue;
        if limits.is_size_limited || limits.is_count_limited {
            return false;
        }
        if !self.fits_queue(message.cost()) {
            return true;
        }
        let reserved = self.reservation.try_reserve(message, reader);
        if reserved.is_some() {
            self.reservation.release(message);
        }
        reserved.is_none()
    }

    /// Returns whether the queue is full and would drop a new copy rather than an old one.
    pub(super) fn rejects(&self, bytes: usize, may_evict: bool) -> bool {
        !(self.fits(bytes) || (may_evict && self.drops_oldest()))
    }

    /// Returns whether the queue is below three quarters of its limit, and that allows `bytes` more.
    pub(super) fn is_short(&self, bytes: usize) -> bool {
        self.bytes <= self.settings.queue.bytes / 4 * 3 && self.fits_queue(bytes)
    }

    /// Returns whether the queue is more than half full.
    pub(super) fn is_congested(&self) -> bool {
        let limits = &self.settings.queue;
        self.copies.len() * 2 > limits.messages || self.bytes * 2 > limits.bytes
    }

    pub(super) fn mark_overdue(&mut self) {
        self.copies.iter_mut().for_each(MessageCopy::mark_overdue);
    }

    fn fits(&self, bytes: usize) -> bool {
        self.fits_queue(bytes) && self.fits_account(bytes)
    }

    fn fits_queue(&self, bytes: usize) -> bool {
        let limits = &self.settings.queue;
        (self.copies.len() < limits.messages || !limits.is_count_limited)
            && (self.copies.is_empty() || self.bytes + bytes <= limits.bytes)
    }

    fn fits_account(&self, bytes: usize) -> bool {
        let journal = &*self.settings.journal;
        !self.is_durable || self.reservation.may_store(bytes, journal, Priority::Normal)
    }

    fn charge_store(&mut self, copies: usize) {
        if self.is_durable {
            self.reservation.set_stored(copies, self.bytes);
        } else {
            self.reservation.set_stored(0, 0);
        }
    }

    fn drops_oldest(&self) -> bool {
        matches!(
            self.settings.queue.full,
            QueueFull::DropOldest | QueueFull::DropOldestQos0First
        )
    }

    pub(super) fn record_full(&self) {
        self.settings.metrics.slow_subscriber.record(&self.name);
    }

    pub(super) fn count_lost(&self) {
        self.record_full();
        let policy = self.settings.queue.full;
        self.settings.metrics.queue_dropped(policy).add(1);
    }

    /// Within `old_bytes`, a copy takes the place of dropped ones, and needs no room in the account.
    fn reserve(&mut self, copy: &mut MessageCopy, old_bytes: usize, reader: Reader) -> bool {
        let bytes = copy.message.cost();
        let replaces_others = self.bytes + bytes <= old_bytes;
        let fits = self.fits_queue(bytes) && (replaces_others || self.fits_account(bytes));
        let payload_reservation = if fits {
            self.reservation.try_reserve(&copy.message, reader)
        } else {
            None
        };
        let Some(payload_reservation) = payload_reservation else {
            return false;
        };
        copy.payload_reservation = payload_reservation;
        self.count(copy);
        true
    }

    fn count(&mut self, copy: &MessageCopy) {
        self.bytes += copy.message.cost();
        self.charge_store(self.copies.len() + 1);
        self.settings.metrics.share_messages.add(1);
    }
}

impl Drop for ShareQueue {
    fn drop(&mut self) {
        // The process is shutting down, so keep the stored rows.
        while let Some(mut copy) = self.pop_front() {
            copy.queue_id = None;
            self.discard(copy);
        }
    }
}
