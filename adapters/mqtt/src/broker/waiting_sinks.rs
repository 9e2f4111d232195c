//! Notifies route sinks when a subscriber, or room in a subscriber's queue, appears.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::Waker;

use futures_util::task::AtomicWaker;
use parking_lot::Mutex;

/// A handle that wakes the task of one route sink.
#[derive(Debug, Default)]
pub(crate) struct SinkWaker {
    waker: AtomicWaker,
    retry: AtomicBool,
    has_progress: AtomicBool,
    /// Whether the sink is listed in [`WaitingSinks::waiting`].
    waiting: AtomicBool,
}

impl SinkWaker {
    pub(crate) fn register(&self, waker: &Waker) {
        self.waker.register(waker);
    }

    pub(crate) fn wake(&self) {
        self.waker.wake();
    }

    /// Notifies the sink that a message which it rejected may be deliverable now.
    pub(crate) fn request_retry(&self) {
        self.retry.store(true, Ordering::Release);
        self.waker.wake();
    }

    /// Notifies the sink that a subscriber has received a further part of its messages.
    pub(crate) fn report_progress(&self) {
        self.has_progress.store(true, Ordering::Release);
        self.waker.wake();
    }

    /// Returns whether progress was reported since the last call.
    pub(crate) fn take_progress(&self) -> bool {
        self.has_progress.swap(false, Ordering::AcqRel)
    }

    /// Returns whether a retry was requested since the last call.
    pub(crate) fn take_retry(&self) -> bool {
        self.retry.swap(false, Ordering::AcqRel)
    }
}

/// The sinks of a listener group that have undeliverable messages.
///
/// Only these are woken, so the cost of a SUBSCRIBE does not depend on the number of idle routes.
#[derive(Debug, Default)]
pub(crate) struct WaitingSinks {
    version: AtomicU64,
    waiting: Mutex<Vec<Arc<SinkWaker>>>,
}

impl WaitingSinks {
    /// Returns the value to pass to [`wait`](Self::wait). Read it before publishing.
    pub(crate) fn version(&self) -> u64 {
        self.version.load(Ordering::SeqCst)
    }

    /// Registers `sink` for one retry at the first change after `version`. Does not block.
    pub(crate) fn wait(&self, version: u64, sink: &Arc<SinkWaker>) {
        if sink.waiting.load(Ordering::SeqCst) {
            return;
        }
        let mut waiting = self.waiting.lock();
        if self.version() == version {
            sink.waiting.store(true, Ordering::SeqCst);
            waiting.push(Arc::clone(sink));
        } else {
            sink.request_retry();
        }
    }

    /// Reports that subscriptions changed or that a queue has space again.
    pub(crate) fn notify(&self) {
        let mut waiting = self.waiting.lock();
        self.version.fetch_add(1, Ordering::SeqCst);
        for sink in waiting.drain(..) {
            sink.waiting.store(false, Ordering::SeqCst);
            sink.request_retry();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn change_before_or_after_the_wait_requests_one_retry() {
        let waiting_sinks = WaitingSinks::default();
        let sink = Arc::<SinkWaker>::default();
        let version = waiting_sinks.version();
        waiting_sinks.wait(version, &sink);
        assert!(!sink.take_retry());
        waiting_sinks.notify();
        assert!(sink.take_retry());
        waiting_sinks.notify();
        assert!(!sink.take_retry());
        waiting_sinks.wait(version, &sink);
        assert!(sink.take_retry());
    }
}
