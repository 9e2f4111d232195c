//! Keeps a busy task from polling the events that have not woken it.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};

use parking_lot::Mutex;

/// A waker of its own for one part of a task.
///
/// A task does not know why it was woken, so it polls all its timers, tokens and channels for each
/// message. Those that are registered with this waker need a poll only after they have used it.
#[derive(Debug)]
pub struct WakeFilter {
    shared: Arc<Shared>,
    /// `shared` as a [`Waker`].
    waker: Waker,
    /// A copy of `shared.task` that can be compared without the lock.
    task: Waker,
}

#[derive(Debug)]
struct Shared {
    is_ready: AtomicBool,
    /// A wakeup leaves this in place. It may arrive after the task has already seen `is_ready`, and
    /// the task then does not register again.
    task: Mutex<Waker>,
}

impl Wake for Shared {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        self.is_ready.store(true, Ordering::SeqCst);
        self.task.lock().wake_by_ref();
    }
}

impl Default for WakeFilter {
    fn default() -> Self {
        let shared = Arc::new(Shared {
            is_ready: AtomicBool::new(true),
            task: Mutex::new(Waker::noop().clone()),
        });
        Self {
            waker: Arc::clone(&shared).into(),
            shared,
            task: Waker::noop().clone(),
        }
    }
}

impl WakeFilter {
    /// Returns the waker to poll with, if this is the first call or that waker has been used since
    /// the last one. In either case, its next wakeup is passed on to `cx`.
    #[inline]
    pub fn take_wakeup(&mut self, cx: &Context<'_>) -> Option<&Waker> {
        if !self.task.will_wake(cx.waker()) {
            self.task = cx.waker().clone();
            *self.shared.task.lock() = cx.waker().clone();
        }
        // Cleared before the caller polls, so that a wakeup during the poll is not overwritten.
        let is_ready = &self.shared.is_ready;
        (is_ready.load(Ordering::SeqCst) && is_ready.swap(false, Ordering::SeqCst))
            .then_some(&self.waker)
    }

    /// Acts like a wakeup, but does not wake the task.
    #[inline]
    pub fn mark_ready(&self) {
        self.shared.is_ready.store(true, Ordering::SeqCst);
    }

    /// Calls `poll`, unless its last call returned `Pending` and there has been no wakeup since.
    pub fn poll<T>(
        &mut self,
        cx: &Context<'_>,
        poll: impl FnOnce(&mut Context<'_>) -> Poll<T>,
    ) -> Poll<T> {
        let Some(waker) = self.take_wakeup(cx) else {
            return Poll::Pending;
        };
        let polled = poll(&mut Context::from_waker(waker));
        // Only `Pending` guarantees a wakeup.
        if polled.is_ready() {
            self.mark_ready();
        }
        polled
    }
}

/// Awaits `future` behind a [`WakeFilter`]. Use this for a rare event beside a busy connection.
///
/// # Cancel safety
///
/// This function is cancel safe if `future` is.
pub async fn when_woken<F: Future>(future: F) -> F::Output {
    let mut future = pin!(future);
    let mut filter = WakeFilter::default();
    poll_fn(|cx| filter.poll(cx, |cx| future.as_mut().poll(cx))).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Default)]
    struct Task {
        is_woken: AtomicBool,
    }

    impl Wake for Task {
        fn wake(self: Arc<Self>) {
            self.is_woken.store(true, Ordering::SeqCst);
        }
    }

    #[test]
    fn only_a_wakeup_or_a_result_causes_another_poll() {
        let cx = Context::from_waker(Waker::noop());
        let mut filter = WakeFilter::default();
        assert!(filter.poll(&cx, |_| Poll::<()>::Pending).is_pending());
        assert!(filter.poll(&cx, |_| Poll::Ready(())).is_pending());
        filter.waker.wake_by_ref();
        assert!(filter.poll(&cx, |_| Poll::Ready(())).is_ready());
        assert!(filter.poll(&cx, |_| Poll::Ready(())).is_ready());
    }

    #[test]
    fn every_wakeup_reaches_the_task_that_polled_last() {
        let mut filter = WakeFilter::default();
        let first = Context::from_waker(Waker::noop());
        let event = filter.take_wakeup(&first).unwrap().clone();
        let task = Arc::<Task>::default();
        let waker = Waker::from(Arc::clone(&task));
        assert!(filter.take_wakeup(&Context::from_waker(&waker)).is_none());
        for _ in 0..2 {
            event.wake_by_ref();
            assert!(task.is_woken.swap(false, Ordering::SeqCst));
        }
    }
}
