//! Limits the bytes queued for one subscriber connection.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::task::Waker;

use parking_lot::Mutex;

use crate::access::AcceptedConnection;
use crate::peer_memory::{MessageSize, PeerMemory, SharedCharge};

/// The limit on the metadata of a budget that holds fewer payload bytes than this.
const MIN_METADATA_BYTES: usize = 256 << 10;

/// The byte budget of one connection, shared by all its paths.
///
/// Bytes are charged when a message is queued for the subscriber and released when the transport
/// has accepted it. The payloads have a limit. The metadata and the entries in the queue have a second
/// one of the same size, which bounds the number of small messages.
#[derive(Debug)]
pub struct ByteBudget {
    queued: AtomicUsize,
    metadata: AtomicUsize,
    max: usize,
    /// Its account pays for the complete messages.
    access: Option<AcceptedConnection>,
    /// Whether any waker is registered, so that `release` can usually skip the lock.
    has_waiters: AtomicBool,
    waiters: Mutex<Vec<Waker>>,
}

/// The limit that a copy exceeds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Exceeded {
    Payloads,
    Metadata,
    Account,
}

impl ByteBudget {
    pub(crate) fn new(max: usize) -> Self {
        Self::with_access(max, None)
    }

    pub(crate) fn with_access(max: usize, access: Option<AcceptedConnection>) -> Self {
        Self {
            queued: AtomicUsize::new(0),
            metadata: AtomicUsize::new(0),
            max,
            access,
            has_waiters: AtomicBool::new(false),
            waiters: Mutex::default(),
        }
    }

    fn memory(&self) -> Option<&Arc<dyn PeerMemory>> {
        self.access.as_ref()?.memory()
    }

    fn total(&self) -> usize {
        self.queued.load(Ordering::Relaxed) + self.metadata.load(Ordering::Relaxed)
    }

    /// Charges `bytes` of payload and returns `true` if they fit.
    pub(crate) fn try_charge(&self, bytes: usize) -> bool {
        let within = |queued: usize| queued.checked_add(bytes).filter(|total| *total <= self.max);
        self.queued
            .fetch_update(Ordering::AcqRel, Ordering::Acquire, within)
            .is_ok()
    }

    /// Charges one copy of a message, unless it does not fit. A payload that exceeds the whole budget
    /// may wait alone.
    pub fn try_queue(self: &Arc<Self>, message: &MessageSize) -> Option<QueuedCopy> {
        self.queue(message).ok()
    }

    /// Like [`try_queue`](Self::try_queue), and returns the limit that the copy exceeds.
    pub(crate) fn queue(self: &Arc<Self>, message: &MessageSize) -> Result<QueuedCopy, Exceeded> {
        if !self.has_metadata_room() {
            return Err(Exceeded::Metadata);
        }
        let total = self.total();
        if !self.try_charge(message.payload.min(self.max)) {
            return Err(Exceeded::Payloads);
        }
        let metadata = message.metadata + MessageSize::COPY_BYTES;
        self.metadata.fetch_add(metadata, Ordering::Relaxed);
        let mut copy = QueuedCopy {
            budget: Arc::clone(self),
            payload: message.payload,
            metadata: message.metadata,
            shared: None,
        };
        if let Some(memory) = self.memory() {
            copy.shared = Some(memory.try_queue(total, message).ok_or(Exceeded::Account)?);
        }
        Ok(copy)
    }

    fn has_metadata_room(&self) -> bool {
        self.metadata.load(Ordering::Relaxed) < self.max.max(MIN_METADATA_BYTES)
    }

    /// Returns whether a message with this payload is within the subscriber's own limits.
    pub fn has_room(&self, payload_bytes: usize) -> bool {
        let queued = self.queued.load(Ordering::Acquire);
        payload_bytes.min(self.max) <= self.max - queued && self.has_metadata_room()
    }

    /// Returns whether a message is within the subscriber's own limits, but its account has no room.
    pub fn lacks_memory(&self, payload_bytes: usize) -> bool {
        let is_short =
            |memory: &Arc<dyn PeerMemory>| !memory.has_queue_room(self.total(), payload_bytes);
        self.has_room(payload_bytes) && self.memory().is_some_and(is_short)
    }

    /// Releases `bytes` of payload and wakes all waiters.
    pub(crate) fn release(&self, bytes: usize) {
        self.queued.fetch_sub(bytes, Ordering::AcqRel);
        self.wake_waiters();
    }

    /// Wakes all tasks that wait for capacity in this budget or in a queue.
    pub(crate) fn wake_waiters(&self) {
        if self.has_waiters.swap(false, Ordering::AcqRel) {
            let waiters = std::mem::take(&mut *self.waiters.lock());
            waiters.into_iter().for_each(Waker::wake);
        }
    }

    /// Registers `waker` for the next [`ByteBudget::release`]. Register before trying to charge, to
    /// avoid a lost wakeup.
    pub(crate) fn register_waker(&self, waker: &Waker) {
        let mut waiters = self.waiters.lock();
        if !waiters.iter().any(|known| known.will_wake(waker)) {
            waiters.push(waker.clone());
        }
        drop(waiters);
        self.has_waiters.store(true, Ordering::Release);
    }

    #[cfg(test)]
    pub(crate) fn queued(&self) -> usize {
        self.queued.load(Ordering::Acquire)
    }
}

/// The charge for one copy of a message, which is refunded on drop.
#[must_use]
pub struct QueuedCopy {
    budget: Arc<ByteBudget>,
    payload: usize,
    metadata: usize,
    /// Set if the account has paid.
    shared: Option<SharedCharge>,
}

impl Drop for QueuedCopy {
    fn drop(&mut self) {
        let budget = &self.budget;
        if let (Some(_), Some(memory)) = (&self.shared, budget.memory()) {
            memory.dequeue(self.payload + self.metadata);
        }
        let metadata = self.metadata + MessageSize::COPY_BYTES;
        budget.metadata.fetch_sub(metadata, Ordering::Relaxed);
        budget.release(self.payload.min(budget.max));
    }
}

impl fmt::Debug for QueuedCopy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("QueuedCopy")
            .field("payload", &self.payload)
            .finish_non_exhaustive()
    }
}

/// Releases a chunk's bytes from the budget on drop.
pub(crate) struct BudgetGuard<'a>(pub(crate) &'a ByteBudget, pub(crate) usize);

impl Drop for BudgetGuard<'_> {
    fn drop(&mut self) {
        self.0.release(self.1);
    }
}
#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn payloads_and_metadata_have_a_limit_each_and_are_refunded() {
        const MAX: usize = 8 << 20;
        let budget = Arc::new(ByteBudget::new(MAX));
        for (payload, head, at_least, exceeded) in [
            (0, 0, 50_000, Exceeded::Metadata),
            (0, 16 << 10, 500, Exceeded::Metadata),
            (629, 200, 10_000, Exceeded::Payloads),
            (1 << 20, 200, 8, Exceeded::Payloads),
            (2 * MAX, 200, 1, Exceeded::Payloads),
        ] {
            let size = MessageSize::new(payload, head);
            let copies = Vec::from_iter(std::iter::from_fn(|| budget.try_queue(&size)));
            assert!((at_least..2 * at_least).contains(&copies.len()), "{size:?}");
            assert_eq!(budget.queue(&size).unwrap_err(), exceeded);
            assert!(!budget.has_room(payload));
            drop(copies);
            assert_eq!(budget.total(), 0);
        }
    }

    #[test]
    fn charges_succeed_up_to_the_exact_limit() {
        let budget = ByteBudget::new(10);
        assert!(budget.try_charge(4) && budget.try_charge(6));
        assert!(!budget.try_charge(1) && budget.try_charge(0));
        assert!(!budget.try_charge(usize::MAX));
        budget.release(6);
        assert!(!budget.try_charge(7) && budget.try_charge(6));
        assert_eq!(budget.queued(), 10);
    }
}
