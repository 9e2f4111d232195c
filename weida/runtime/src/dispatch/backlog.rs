//! Incoming transfers of one connection that wait for capacity in an endpoint's receive queue.
//!
//! With a slow reader every transfer waits, so they are tracked here instead of in one task each.
//! Each is an open stream, so the stream limit bounds their number.

use super::delivery::PendingDelivery;
use crate::exec::TaskScope;
use crate::queue::QueueWaiter;
use crate::transfer::IncomingTransfer;

/// The waiting transfers. Dropping the backlog cancels them.
#[derive(Default)]
pub(super) struct Backlog(Vec<QueueWaiter<IncomingTransfer>>);

impl Backlog {
    /// Adds a delivery whose queue is full.
    pub(super) async fn add(&mut self, pending: Option<PendingDelivery>, scope: &mut TaskScope) {
        match pending.and_then(PendingDelivery::reserve_position) {
            None => {}
            Some(PendingDelivery::Waiting(waiter)) => self.push(waiter),
            Some(other) => {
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
