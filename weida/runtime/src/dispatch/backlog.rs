//! Incoming transfers of one connection that wait for capacity in an endpoint's receive queue.
//!
//! With a slow reader every transfer waits, so they are tracked here instead of in one task each.
//! Each is an open stream, so the stream limit bounds their number.

use tokio::sync::OwnedSemaphorePermit;

use super::delivery::PendingDelivery;
use crate::exec::TaskScope;
use crate::queue::QueueWaiter;
use crate::transfer::IncomingTransfer;

/// A delivery whose queue is full. If it is a message, later ones cannot overtake it.
pub(super) struct QueuedDelivery {
    pending: PendingDelivery,
    /// The permit of a large head.
    header_permit: Option<OwnedSemaphorePermit>,
}

impl QueuedDelivery {
    /// Returns `None` if the endpoint is gone.
    pub(super) fn new(
        pending: PendingDelivery,
        header_permit: Option<OwnedSemaphorePermit>,
    ) -> Option<Self> {
        Some(Self {
            pending: pending.reserve_position()?,
            header_permit,
        })
    }

    /// Waits for queue capacity.
    pub(super) async fn deliver(self) {
        self.pending.deliver().await;
        drop(self.header_permit);
    }
}

/// The waiting transfers. Dropping the backlog cancels them.
#[derive(Default)]
pub(super) struct Backlog(Vec<QueueWaiter<IncomingTransfer>>);

impl Backlog {
    /// Adds a delivery whose queue is full.
    pub(super) async fn add(&mut self, delivery: Option<QueuedDelivery>, scope: &mut TaskScope) {
        let Some(delivery) = delivery else {
            return;
        };
        if delivery.header_permit.is_some() {
            return scope.spawn(delivery.deliver());
        }
        match delivery.pending {
            PendingDelivery::Waiting(waiter) => self.push(waiter),
            other => {
                // The reader usually lags only slightly, and yielding once is cheaper than spawning
                // a task.
                tokio::task::yield_now().await;
                if let Some(other) = other.retry() {
                    other.spawn(scope);
                }
            }
        }
    }

    fn push(&mut self, waiter: QueueWaiter<IncomingTransfer>) {
        if self.0.len() == self.0.capacity() {
            self.0.retain(QueueWaiter::is_waiting);
            // Double the capacity so that the `retain` above is amortized.
            self.0.reserve_exact(self.0.len());
        }
        self.0.push(waiter);
    }

    /// Moves the remaining transfers into tasks after the connection was lost.
    pub(super) fn spawn_remaining(self, scope: &mut TaskScope) {
        for waiter in self.0.into_iter().filter(QueueWaiter::is_waiting) {
            scope.spawn(waiter);
        }
    }
}
