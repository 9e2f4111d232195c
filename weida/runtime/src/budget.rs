//! Limits the payload bytes queued for one subscriber connection.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::task::Waker;

use parking_lot::Mutex;

/// The bytes that a budget may hold although its pool is full.
const RESERVED_BYTES: usize = 256 << 10;

/// A limit on the sum of several [`ByteBudget`]s, such as those of the connections of one key.
#[derive(Debug, Default)]
pub struct BudgetPool {
    queued: AtomicUsize,
    max: AtomicUsize,
}

impl BudgetPool {
    /// Sets the limit in bytes. What is queued stays, even above it.
    pub fn set_max(&self, bytes: usize) {
        self.max.store(bytes, Ordering::Relaxed);
    }

    fn has_room(&self, bytes: usize) -> bool {
        let queued = self.queued.load(Ordering::Relaxed);
        queued.saturating_add(bytes) <= self.max.load(Ordering::Relaxed)
    }
}

/// The byte budget of one connection, shared by all its paths.
///
/// Bytes are charged when a message is queued for the subscriber and released when the transport
/// has accepted it. While its pool is full, a budget holds only 256 KiB, or a single message.
#[derive(Debug)]
pub struct ByteBudget {
    queued: AtomicUsize,
    max: usize,
    pool: Option<Arc<BudgetPool>>,
    /// Whether any waker is registered, so that `release` can usually skip the lock.
    has_waiters: AtomicBool,
    waiters: Mutex<Vec<Waker>>,
}

impl ByteBudget {
    pub(crate) fn new(max: usize) -> Self {
        Self::in_pool(max, None)
    }

    pub(crate) fn in_pool(max: usize, pool: Option<Arc<BudgetPool>>) -> Self {
        Self {
            queued: AtomicUsize::new(0),
            max,
            pool,
            has_waiters: AtomicBool::new(false),
            waiters: Mutex::default(),
        }
    }

    /// Returns the most bytes that the budget can hold.
    pub const fn max(&self) -> usize {
        self.max
    }

    fn after_charge(&self, queued: usize, bytes: usize) -> Option<usize> {
        let total = queued.checked_add(bytes)?;
        let is_reserved = queued == 0 || total <= RESERVED_BYTES;
        let fits_pool = || self.pool.as_ref().is_none_or(|pool| pool.has_room(bytes));
        (total <= self.max && (is_reserved || fits_pool())).then_some(total)
    }

    /// Charges `bytes` and returns `true` if they fit.
    pub fn try_charge(&self, bytes: usize) -> bool {
        let within = |queued| self.after_charge(queued, bytes);
        let is_charged = self
            .queued
            .fetch_update(Ordering::AcqRel, Ordering::Acquire, within)
            .is_ok();
        if is_charged && let Some(pool) = &self.pool {
            pool.queued.fetch_add(bytes, Ordering::Relaxed);
        }
        is_charged
    }

    /// Returns whether `bytes` fit now.
    pub fn has_room(&self, bytes: usize) -> bool {
        let queued = self.queued.load(Ordering::Acquire);
        self.after_charge(queued, bytes).is_some()
    }

    /// Releases `bytes` and wakes all waiters.
    pub fn release(&self, bytes: usize) {
        self.queued.fetch_sub(bytes, Ordering::AcqRel);
        if let Some(pool) = &self.pool {
            pool.queued.fetch_sub(bytes, Ordering::Relaxed);
        }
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

impl Drop for ByteBudget {
    fn drop(&mut self) {
        if let Some(pool) = &self.pool {
            let unreleased = *self.queued.get_mut();
            pool.queued.fetch_sub(unreleased, Ordering::Relaxed);
        }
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
    fn only_queued_bytes_reduce_the_other_budgets_of_a_pool() {
        const MAX: usize = 8 << 20;
        let pool = Arc::<BudgetPool>::default();
        pool.set_max(MAX);
        let budget = || ByteBudget::in_pool(MAX, Some(Arc::clone(&pool)));
        let _idle = Vec::from_iter((0..64).map(|_| budget()));
        let stalled = budget();
        assert!(stalled.try_charge(MAX / 2) && stalled.try_charge(MAX / 2));

        let healthy = budget();
        assert!(healthy.try_charge(MAX), "a single message always fits");
        healthy.release(MAX);
        assert!(healthy.try_charge(1) && healthy.try_charge(RESERVED_BYTES - 1));
        assert!(!healthy.try_charge(1));
        drop(stalled);
        assert!(healthy.try_charge(MAX - RESERVED_BYTES));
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
