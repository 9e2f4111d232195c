//! Tracks which journal positions are committed and wakes the tasks that wait for them.
//!
//! ```text
//!      committed      last
//!  ... x x | . x . . . |        x done, . outstanding
//! ```
//!
//! A position is done when its change is written or has become obsolete. It is committed when all
//! positions up to it are done.

use std::collections::{BTreeMap, BTreeSet};
use std::task::{Context, Poll, Waker};

/// A sequence of journal positions and their waiters.
///
/// Stores one position per awaited change and one waker per waiter.
#[derive(Debug, Default)]
pub(super) struct CommitTracker {
    last: u64,
    /// Positions that are not done yet.
    open: BTreeSet<u64>,
    /// Wakers by position and waiter number.
    waiting: BTreeMap<(u64, u64), Waker>,
    /// Whether all positions count as committed, although some are not done.
    is_waived: bool,
}

impl CommitTracker {
    /// Allocates the next position.
    pub(super) fn next(&mut self) -> u64 {
        self.last += 1;
        self.open.insert(self.last);
        self.last
    }

    /// Returns the highest committed position.
    fn committed(&self) -> u64 {
        if self.is_waived {
            return self.last;
        }
        self.open.first().map_or(self.last, |open| open - 1)
    }

    /// Sets whether all positions count as committed.
    pub(super) fn waive(&mut self, is_waived: bool, wakers: &mut PendingWakers) {
        self.is_waived = is_waived;
        if is_waived {
            self.wake_all(wakers);
        }
    }

    /// Collects all wakers. Those that still have to wait register again.
    pub(super) fn wake_all(&mut self, wakers: &mut PendingWakers) {
        wakers.0.extend(std::mem::take(&mut self.waiting));
    }

    /// Marks a position as done and collects the wakers that this unblocks.
    pub(super) fn mark_done(&mut self, position: u64, wakers: &mut PendingWakers) {
        if !self.open.remove(&position) {
            return;
        }
        let committed = self.committed();
        while let Some(first) = self.waiting.first_entry()
            && first.key().0 <= committed
        {
            wakers.0.push(first.remove_entry());
        }
    }

    pub(super) fn is_committed(&self, position: u64) -> bool {
        position <= self.committed()
    }

    /// Polls whether `position` is committed. If not, registers the waker at the earliest position
    /// that the waiter needs, and stores that position in `registered`.
    pub(super) fn poll(
        &mut self,
        position: u64,
        waiter: u64,
        registered: &mut u64,
        cx: &Context<'_>,
    ) -> Poll<()> {
        let committed = self.committed();
        if position <= committed {
            return Poll::Ready(());
        }
        if *registered <= committed || position < *registered {
            self.waiting.remove(&(*registered, waiter));
            *registered = position;
        }
        let waker = self.waiting.entry((*registered, waiter));
        waker
            .and_modify(|waker| waker.clone_from(cx.waker()))
            .or_insert_with(|| cx.waker().clone());
        Poll::Pending
    }

    /// Removes a waiter's waker.
    pub(super) fn remove_waiter(&mut self, registered: u64, waiter: u64) {
        self.waiting.remove(&(registered, waiter));
    }

    #[cfg(test)]
    pub(super) fn size(&self) -> usize {
        self.open.len() + self.waiting.len()
    }
}

/// Wakers to invoke after the lock is released.
#[derive(Debug, Default)]
#[must_use = "the wakers must be invoked"]
pub(super) struct PendingWakers(Vec<((u64, u64), Waker)>);

impl PendingWakers {
    /// Wakes in an order that does not depend on that of the rows in a hash table.
    pub(super) fn wake(mut self) {
        self.0.sort_unstable_by_key(|(key, _)| *key);
        self.0.into_iter().for_each(|(_, waker)| waker.wake());
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicU32, Ordering};

    use super::*;

    fn is_committed(tracker: &mut CommitTracker, position: u64) -> bool {
        let cx = Context::from_waker(Waker::noop());
        tracker.poll(position, 0, &mut 0, &cx).is_ready()
    }

    fn mark_done(tracker: &mut CommitTracker, position: u64) {
        let mut wakers = PendingWakers::default();
        tracker.mark_done(position, &mut wakers);
        wakers.wake();
    }

    #[test]
    fn position_commits_only_after_all_earlier_ones() {
        let mut tracker = CommitTracker::default();
        let a = tracker.next();
        let b = tracker.next();
        let c = tracker.next();
        assert!(!is_committed(&mut tracker, a));
        mark_done(&mut tracker, b);
        assert!(
            !is_committed(&mut tracker, b),
            "an earlier position is outstanding"
        );
        mark_done(&mut tracker, a);
        assert!(is_committed(&mut tracker, b) && !is_committed(&mut tracker, c));
        mark_done(&mut tracker, a);
        mark_done(&mut tracker, c);
        assert!(is_committed(&mut tracker, c));
    }

    #[derive(Default)]
    struct WakeCounter(AtomicU32);

    impl std::task::Wake for WakeCounter {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    #[test]
    fn waiter_is_woken_once_and_can_be_removed() {
        let count = Arc::new(WakeCounter::default());
        let waker = Waker::from(Arc::clone(&count));
        let cx = Context::from_waker(&waker);
        let mut tracker = CommitTracker::default();
        let a = tracker.next();
        let b = tracker.next();
        let c = tracker.next();
        let mut registered = 0;
        for position in [c, b, b, c] {
            assert!(tracker.poll(position, 7, &mut registered, &cx).is_pending());
        }
        assert_eq!((registered, tracker.waiting.len()), (b, 1));
        mark_done(&mut tracker, a);
        assert_eq!(count.0.load(Ordering::Relaxed), 0);
        mark_done(&mut tracker, b);
        assert_eq!(count.0.load(Ordering::Relaxed), 1);
        assert!(tracker.poll(b, 7, &mut registered, &cx).is_ready());
        assert!(tracker.poll(c, 7, &mut registered, &cx).is_pending());
        tracker.remove_waiter(registered, 7);
        assert_eq!(tracker.size(), 1, "only the outstanding position remains");
    }
}
