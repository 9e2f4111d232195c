//! Backpressure from full subscriber queues to a publishing client.
//!
//! Only sessions with the `Block` overflow policy can delay a publisher, and only for a limited
//! time. The copy waits behind the full queue and the publisher's acknowledgement is delayed.

use std::cell::OnceCell;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::task::AtomicWaker;

use super::JournalToken;
use crate::config::QueueFull;
use crate::metrics::ListenerMetrics;

/// Receives the [`BlockedPublish`] of a fan-out if any queue blocks. Usually stays empty.
pub(crate) type BlockedPublishSlot = OnceCell<Arc<BlockedPublish>>;

/// Flag in `pending`, set once the publisher has stopped waiting.
const ABANDONED: usize = 1 << (usize::BITS - 1);

/// A message that waits for space in one or more full queues.
#[derive(Debug)]
pub(crate) struct BlockedPublish {
    pending: AtomicUsize,
    waker: AtomicWaker,
    /// The highest commit position of the copies that have been queued since.
    commit: AtomicU64,
    metrics: Arc<ListenerMetrics>,
}

impl BlockedPublish {
    /// Maximum wait of one publish. Afterwards the copies that do not fit are dropped, as with
    /// `drop-newest`.
    pub(crate) const MAX_WAIT: Duration = Duration::from_secs(10);

    /// Creates the state. Copies that time out are counted in `metrics`.
    pub(super) fn new(metrics: &Arc<ListenerMetrics>) -> Arc<Self> {
        Arc::new(Self {
            pending: AtomicUsize::new(0),
            waker: AtomicWaker::new(),
            commit: AtomicU64::new(0),
            metrics: Arc::clone(metrics),
        })
    }

    /// Registers one blocked copy.
    pub(super) fn register(self: &Arc<Self>) -> BlockedCopy {
        self.pending.fetch_add(1, Ordering::Relaxed);
        BlockedCopy(Some(Arc::clone(self)))
    }

    /// Polls until every blocked copy is queued or its session has ended.
    pub(crate) fn poll_unblocked(&self, cx: &Context<'_>) -> Poll<()> {
        self.waker.register(cx.waker());
        match self.pending.load(Ordering::Acquire) {
            0 => Poll::Ready(()),
            _ => Poll::Pending,
        }
    }

    /// Returns the commit token of the copies that were queued.
    pub(crate) fn commit(&self) -> JournalToken {
        JournalToken::message(self.commit.load(Ordering::Acquire))
    }

    /// Stops waiting. Counts the copies that are still blocked as dropped and returns their number.
    pub(crate) fn abandon(&self) -> usize {
        let before = self.pending.fetch_or(ABANDONED, Ordering::AcqRel);
        let lost = if before & ABANDONED == 0 { before } else { 0 };
        self.metrics
            .queue_dropped(QueueFull::Block)
            .add(lost as u64);
        lost
    }
}

/// The registration of one blocked copy. Dropping it stops the publisher from waiting for it.
#[derive(Debug)]
pub(super) struct BlockedCopy(Option<Arc<BlockedPublish>>);

impl BlockedCopy {
    /// Reports that the copy was queued. Returns whether the publisher was still waiting.
    pub(super) fn unblock(mut self, commit: JournalToken) -> bool {
        self.0.take().is_some_and(|blocked| {
            blocked.commit.fetch_max(commit.messages, Ordering::AcqRel);
            decrement(&blocked)
        })
    }

    pub(super) fn is_abandoned(&self) -> bool {
        let pending = self
            .0
            .as_ref()
            .map(|blocked| blocked.pending.load(Ordering::Acquire));
        pending.is_some_and(|pending| pending & ABANDONED != 0)
    }
}

impl Drop for BlockedCopy {
    fn drop(&mut self) {
        if let Some(blocked) = self.0.take() {
            decrement(&blocked);
        }
    }
}

/// Decrements the pending count. Returns `false` if the publisher has stopped waiting.
fn decrement(blocked: &BlockedPublish) -> bool {
    let decremented = |pending| (pending & ABANDONED == 0).then(|| pending - 1);
    let previous = blocked
        .pending
        .fetch_update(Ordering::AcqRel, Ordering::Acquire, decremented);
    if previous == Ok(1) {
        blocked.waker.wake();
    }
    previous.is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_blocked_copy_is_counted_once() {
        let metrics = Arc::new(ListenerMetrics::default());
        let blocked = BlockedPublish::new(&metrics);
        let cx = Context::from_waker(std::task::Waker::noop());
        let [a, b, c] = [blocked.register(), blocked.register(), blocked.register()];
        assert!(a.unblock(JournalToken::COMMITTED));
        drop(b);
        assert!(blocked.poll_unblocked(&cx).is_pending());
        assert_eq!((blocked.abandon(), blocked.abandon()), (1, 0));
        assert!(c.is_abandoned() && !c.unblock(JournalToken::COMMITTED));
        assert_eq!(metrics.queue_dropped(QueueFull::Block).get(), 1);
        let quick = BlockedPublish::new(&metrics);
        assert!(quick.register().unblock(JournalToken::COMMITTED));
        assert!(quick.poll_unblocked(&cx).is_ready());
    }
}
