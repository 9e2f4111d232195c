//! Counts messages that were accepted for sending but not yet written to the transport: published
//! copies, outbox messages, and the remainders of requests that were answered early. A drain waits
//! for them before it waits for receipts.

use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};

use tokio::sync::Notify;

/// The number of unwritten messages of one runtime.
#[derive(Debug, Default)]
pub(crate) struct PendingWrites {
    count: AtomicUsize,
    /// Number of outbox messages that were discarded.
    abandoned: AtomicU64,
    /// Whether a drain is waiting and must be notified when the count reaches zero.
    has_waiter: AtomicBool,
    emptied: Notify,
}

impl PendingWrites {
    pub(crate) fn add(&self) {
        self.count.fetch_add(1, Ordering::AcqRel);
    }

    /// Removes `copies` messages that were written, lost or discarded.
    pub(crate) fn complete(&self, copies: usize) {
        let before = self.count.fetch_sub(copies, Ordering::AcqRel);
        if before == copies && self.has_waiter.load(Ordering::Acquire) {
            self.emptied.notify_waiters();
        }
    }

    /// Removes `bodies` outbox messages and counts them as abandoned.
    pub(crate) fn abandon(&self, bodies: usize) {
        self.abandoned.fetch_add(bodies as u64, Ordering::AcqRel);
        self.complete(bodies);
    }

    /// Returns the total number of abandoned outbox messages.
    pub(crate) fn abandoned(&self) -> u64 {
        self.abandoned.load(Ordering::Acquire)
    }

    /// Returns the number of unwritten messages.
    pub(crate) fn count(&self) -> usize {
        self.count.load(Ordering::Acquire)
    }

    /// Waits until no unwritten message remains.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    pub(crate) async fn wait_until_empty(&self) {
        self.has_waiter.store(true, Ordering::Release);
        loop {
            let mut emptied = std::pin::pin!(self.emptied.notified());
            // Register before checking, to avoid a lost wakeup.
            emptied.as_mut().enable();
            if self.count() == 0 {
                return;
            }
            emptied.await;
        }
    }
}
