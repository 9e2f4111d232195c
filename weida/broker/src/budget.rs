//! Bounds the memory for messages that several queues have read from their stores.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{Mutex, OwnedSemaphorePermit, Semaphore, watch};
use tokio::time::{sleep, timeout};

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
/// How long a consumer waits for the budget before it reads beyond it.
const OVERDRAFT_DELAY: Duration = Duration::from_secs(3);
/// How long a read beyond the budget delays the next one, because its consumer may stall too.
const OVERDRAFT_TURN: Duration = Duration::from_secs(5);

/// The memory that queues [share](crate::Queue::set_read_budgets) for messages from their stores.
/// Clones refer to the same memory. The default has no limit.
///
/// While more than half is free, each consumer reads ahead. After that, it reads only when its
/// earlier messages are sent, and waits for its turn if the next one is large.
///
/// Stalled consumers may hold all of it. So after three seconds, consumers without a message in
/// memory read beyond the budget, one at a time. Each that stalls then keeps that one read.
#[derive(Clone, Debug)]
pub struct ReadBudget {
    permits: Arc<Semaphore>,
    units: u32,
    /// Has a receiver while the last read beyond the budget is in memory.
    overdraft: Arc<Mutex<watch::Sender<()>>>,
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
            overdraft: Arc::default(),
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

    /// Waits for the turn to read beyond the budget. Dropping the result ends the turn early.
    async fn overdraw(&self) -> watch::Receiver<()> {
        let mut last = self.overdraft.lock().await;
        let _: Result<(), _> = timeout(OVERDRAFT_TURN, last.closed()).await;
        *last = watch::Sender::default();
        last.subscribe()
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
    /// Whether the last large read was beyond the budget. The next one then skips the delay.
    has_overdrawn: AtomicBool,
}

impl ReadAhead {
    pub(crate) fn new(budget: ReadBudget) -> Self {
        Self {
            budget,
            held: watch::Sender::default(),
            has_overdrawn: AtomicBool::new(false),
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
        let overdraft = async {
            if !self.has_overdrawn.load(Relaxed) {
                sleep(OVERDRAFT_DELAY).await;
            }
            self.held.closed().await;
            self.budget.overdraw().await
        };
        let (permit, turn) = tokio::select! {
            biased;
            permit = self.budget.reserve(bytes) => (permit, None),
            turn = overdraft => (None, Some(turn)),
        };
        if bytes > SMALL_BYTES {
            self.has_overdrawn.store(turn.is_some(), Relaxed);
        }
        Reservation(Some(Arc::new(Held {
            _permit: permit,
            _turn: turn,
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
    _turn: Option<watch::Receiver<()>>,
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
    use tokio::time::Instant;

    use super::*;

    #[tokio::test]
    async fn stalled_consumers_stay_within_the_budget_and_small_messages_pass_them() {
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

    #[tokio::test(start_paused = true)]
    async fn healthy_consumer_passes_those_that_hold_the_whole_budget() {
        const MESSAGE_BYTES: u64 = 1 << 20;
        let budget = ReadBudget::new(4 * MESSAGE_BYTES);
        let stalled = Vec::from_iter((0..5).map(|_| ReadAhead::new(budget.clone())));
        let start = Instant::now();
        let mut held = Vec::new();
        for consumer in &stalled {
            held.push(consumer.reserve(MESSAGE_BYTES).await);
        }
        assert_eq!(start.elapsed(), OVERDRAFT_DELAY);

        let healthy = ReadAhead::new(budget);
        for _ in 0..10 {
            drop(healthy.reserve(MESSAGE_BYTES).await);
        }
        assert_eq!(start.elapsed(), 2 * OVERDRAFT_DELAY + OVERDRAFT_TURN);
        let second = stalled[4].reserve(MESSAGE_BYTES);
        assert!(timeout(10 * OVERDRAFT_TURN, second).await.is_err());
        drop(held);
    }
}
