//! Counts messages that were accepted for sending but not yet written to the transport: pub/sub
//! messages (one per subscriber), outbox messages, and the rest of a request whose reply arrived
//! early. A drain waits for them before it waits for transport acknowledgements.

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

    /// Removes `messages` messages that were written, lost or discarded.
    pub(crate) fn complete(&self, messages: usize) {
        let before = self.count.fetch_sub(messages, Ordering::AcqRel);
        if before == messages && self.has_waiter.load(Ordering::Acquire) {
            self.emptied.notify_waiters();
        }
    }

    /// Removes `messages` outbox messages and counts them as abandoned.
    pub(crate) fn abandon(&self, messages: usize) {
        self.abandoned.fetch_add(messages as u64, Ordering::AcqRel);
        self.complete(messages);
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
