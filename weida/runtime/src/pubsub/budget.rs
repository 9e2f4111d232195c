//! Limits the payload bytes queued for one subscriber connection.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::task::Waker;

use parking_lot::Mutex;

/// The byte budget of one connection, shared by all its paths.
///
/// Bytes are charged when a message is queued for the subscriber and released when the transport
/// has accepted it.
#[derive(Debug)]
pub(crate) struct ByteBudget {
    queued: AtomicUsize,
    max: usize,
    /// A limit of at most `max`, which a message may exceed if nothing else is queued.
    share: usize,
    /// Whether any waker is registered, so that `release` can usually skip the lock.
    has_waiters: AtomicBool,
    waiters: Mutex<Vec<Waker>>,
}

impl ByteBudget {
    pub(crate) fn new(max: usize) -> Self {
        Self {
            queued: AtomicUsize::new(0),
            max,
            share: max,
            has_waiters: AtomicBool::new(false),
            waiters: Mutex::default(),
        }
    }

    /// Lowers the budget, except for a message that is alone.
    pub(super) fn with_share(mut self, bytes: usize) -> Self {
        self.share = bytes.min(self.max);
        self
    }

    fn after_charge(&self, queued: usize, bytes: usize) -> Option<usize> {
        let limit = if queued == 0 { self.max } else { self.share };
        queued.checked_add(bytes).filter(|total| *total <= limit)
    }

    /// Charges `bytes` and returns `true` if they fit.
    pub(crate) fn try_charge(&self, bytes: usize) -> bool {
        let within = |queued| self.after_charge(queued, bytes);
        self.queued
            .fetch_update(Ordering::AcqRel, Ordering::Acquire, within)
            .is_ok()
    }

    /// Returns whether `bytes` fit now.
    pub(super) fn has_room(&self, bytes: usize) -> bool {
        let queued = self.queued.load(Ordering::Acquire);
        self.after_charge(queued, bytes).is_some()
    }

    /// Releases `bytes` and wakes all waiters.
    pub(crate) fn release(&self, bytes: usize) {
        self.queued.fetch_sub(bytes, Ordering::AcqRel);
        self.wake_waiters();
    }

    /// Wakes all tasks that wait for capacity in this budget or in a queue.
    pub(super) fn wake_waiters(&self) {
        if self.has_waiters.swap(false, Ordering::AcqRel) {
            let waiters = std::mem::take(&mut *self.waiters.lock());
            waiters.into_iter().for_each(Waker::wake);
        }
    }

    /// Registers `waker` for the next [`ByteBudget::release`]. Register before trying to charge, to
    /// avoid a lost wakeup.
    pub(super) fn register_waker(&self, waker: &Waker) {
        let mut waiters = self.waiters.lock();
        if !waiters.iter().any(|known| known.will_wake(waker)) {
            waiters.push(waker.clone());
        }
        drop(waiters);
        self.has_waiters.store(true, Ordering::Release);
    }

    #[cfg(test)]
    pub(super) fn queued(&self) -> usize {
        self.queued.load(Ordering::Acquire)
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
    fn only_a_single_message_may_exceed_the_share() {
        let budget = ByteBudget::new(10).with_share(4);
        assert!(!budget.try_charge(11) && budget.try_charge(10));
        budget.release(10);
        assert!(budget.try_charge(3) && budget.has_room(1) && !budget.try_charge(2));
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
