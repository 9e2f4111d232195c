//! Bounds the memory for messages that several queues have read from their stores.

use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};

/// A consumer reads about this much at once, or less while its budget is scarce.
const BATCH_BYTES: u64 = 1 << 20;
const SCARCE_BATCH_BYTES: u64 = 8 << 10;
/// A read of up to this size does not wait for the budget.
const SMALL_BYTES: u64 = 2 * SCARCE_BATCH_BYTES;
/// One read is charged at most this part of the budget, so that it never needs all others to end.
const MAX_READ_DIVISOR: u32 = 4;
/// The size of one permit.
const UNIT_BYTES: u64 = 1024;
/// The most permits that a semaphore has on any platform.
const MAX_UNITS: u32 = u32::MAX >> 3;

/// The memory that queues [share](crate::Queue::set_read_budgets) for messages from their stores.
/// Clones refer to the same memory. The default has no limit.
///
/// While more than half is free, each consumer reads ahead. After that, it reads only when its
/// earlier messages are sent, and waits for its turn if the next one is large.
#[derive(Clone, Debug)]
pub struct ReadBudget {
    permits: Arc<Semaphore>,
    units: u32,
}

impl ReadBudget {
    /// Creates a budget of `bytes`.
    #[must_use]
    pub fn new(bytes: u64) -> Self {
        let units = u32::try_from(bytes / UNIT_BYTES).unwrap_or(u32::MAX);
        let units = units.clamp(MAX_READ_DIVISOR, MAX_UNITS);
        Self {
            permits: Arc::new(Semaphore::new(units as usize)),
            units,
        }
    }

    fn is_scarce(&self) -> bool {
        self.permits.available_permits() < self.units as usize / 2
    }

    fn units_for(&self, bytes: u64) -> u32 {
        let units = u32::try_from(bytes.div_ceil(UNIT_BYTES)).unwrap_or(u32::MAX);
        units.min(self.units / MAX_READ_DIVISOR)
    }

    /// Waits for room for a read of `bytes`. A small one is not charged if there is none.
    pub(crate) async fn reserve(&self, bytes: u64) -> Option<OwnedSemaphorePermit> {
        let permits = Arc::clone(&self.permits);
        let units = self.units_for(bytes);
        if bytes <= SMALL_BYTES {
            permits.try_acquire_many_owned(units).ok()
        } else {
            permits.acquire_many_owned(units).await.ok()
        }
    }
}

impl Default for ReadBudget {
    fn default() -> Self {
        Self::new(u64::MAX)
    }
}

/// The reads of one consumer.
pub(crate) struct ReadAhead {
    budget: ReadBudget,
    /// Has a receiver for each read whose messages are still in memory.
    held: watch::Sender<()>,
}

impl ReadAhead {
    pub(crate) fn new(budget: ReadBudget) -> Self {
        Self {
            budget,
            held: watch::Sender::default(),
        }
    }

    /// Returns how many bytes the consumer should read next.
    pub(crate) fn batch_bytes(&self) -> u64 {
        if self.budget.is_scarce() {
            SCARCE_BATCH_BYTES
        } else {
            BATCH_BYTES
        }
    }

    /// Waits until the consumer may read `bytes`.
    pub(crate) async fn reserve(&self, bytes: u64) -> Reservation {
        // Slow consumers must not take the rest of the budget with messages that only wait.
        if self.budget.is_scarce() {
            self.held.closed().await;
        }
        Reservation(Some(Arc::new(Held {
            _permit: self.budget.reserve(bytes).await,
            _reader: self.held.subscribe(),
        })))
    }
}

/// The part of a [`ReadBudget`] that a message takes until this is dropped.
#[derive(Clone, Debug, Default)]
pub struct Reservation(Option<Arc<Held>>);

#[derive(Debug)]
struct Held {
    _permit: Option<OwnedSemaphorePermit>,
    _reader: watch::Receiver<()>,
}

impl Reservation {
    /// Returns the same bytes, which keep the reservation until they are dropped.
    #[must_use]
    pub fn attach(self, payload: Bytes) -> Bytes {
        match self.0 {
            Some(held) => Bytes::from_owner(ReservedPayload {
                payload,
                _held: held,
            }),
            None => payload,
        }
    }
}

struct ReservedPayload {
    payload: Bytes,
    _held: Arc<Held>,
}

impl AsRef<[u8]> for ReservedPayload {
    fn as_ref(&self) -> &[u8] {
        &self.payload
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[test]
    fn stalled_consumers_stay_within_the_budget_and_small_messages_pass_them() {
        const MESSAGE_BYTES: u64 = 1 << 20;
        let budget = ReadBudget::new(8 * MESSAGE_BYTES);
        let mut held = Vec::new();
        let mut counts = Vec::new();
        for _ in 0..6 {
            let consumer = ReadAhead::new(budget.clone());
            let before = held.len();
            while let Some(reservation) = consumer.reserve(MESSAGE_BYTES).now_or_never() {
                held.push(reservation.attach(Bytes::from_static(b"message")));
            }
            counts.push(held.len() - before);
        }
        assert_eq!(counts, [5, 1, 1, 1, 0, 0]);

        let consumer = ReadAhead::new(budget);
        assert!(consumer.reserve(100).now_or_never().is_some());
        held.truncate(6);
        assert!(consumer.reserve(u64::MAX).now_or_never().is_some());
    }
}
