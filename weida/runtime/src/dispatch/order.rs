//! Keeps inbound streams in accept order while some of them cannot be dispatched yet.
//!
//! Each stream that arrives before HELLO waits in its own task, and tasks resume in any order. With
//! sequence numbers the order matters, because the first number received sets the start of its
//! scope. These streams therefore form a queue, and later streams join it until it is empty.
//!
//! If both sides share a private capability, a later stream with an incomplete head also joins the
//! queue, so that streams are dispatched in the order in which they were opened.

use parking_lot::Mutex;
use tokio_util::sync::{CancellationToken, DropGuard};

/// A FIFO of waiting streams, represented by the token that the last one cancels when it leaves.
#[derive(Debug, Default)]
pub(super) struct DispatchOrder(Mutex<Option<CancellationToken>>);

impl DispatchOrder {
    /// Returns a token that is cancelled when the queue is empty, or `None` if it is empty now.
    pub(super) fn emptied(&self) -> Option<CancellationToken> {
        let last = self.0.lock();
        last.clone().filter(|last| !last.is_cancelled())
    }

    /// Lets later streams overtake those that are queued now.
    pub(super) fn skip(&self) {
        *self.0.lock() = None;
    }

    /// Joins the queue. Returns `None` if the queue is empty and `force` is false.
    pub(super) fn join(&self, force: bool) -> Option<DispatchTurn> {
        let mut last = self.0.lock();
        let previous = last.take().filter(|last| !last.is_cancelled());
        if previous.is_none() && !force {
            return None;
        }
        let own = CancellationToken::new();
        *last = Some(own.clone());
        Some(DispatchTurn {
            previous,
            _guard: own.drop_guard(),
        })
    }
}

/// A position in a [`DispatchOrder`].
#[derive(Debug)]
pub(super) struct DispatchTurn {
    previous: Option<CancellationToken>,
    _guard: DropGuard,
}

impl DispatchTurn {
    /// Waits until all earlier streams have left the queue.
    pub(super) async fn wait(&self) {
        if let Some(previous) = &self.previous {
            previous.cancelled().await;
        }
    }

    /// Leaves the queue after all earlier streams have. The wait is needed because HELLO and failed
    /// streams can finish before their turn.
    pub(super) async fn leave(self) {
        self.wait().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::exec::poll_once;

    #[test]
    fn turns_complete_in_fifo_order() {
        let order = DispatchOrder::default();
        assert!(order.join(false).is_none(), "the queue is empty");
        let first = order.join(true).unwrap();
        let second = order.join(true).unwrap();
        let third = order.join(false).unwrap();
        assert!(poll_once(first.wait()).is_ready());
        assert!(poll_once(second.wait()).is_pending());
        let mut second = Box::pin(second.leave());
        assert!(
            poll_once(second.as_mut()).is_pending(),
            "done before its turn"
        );
        assert!(poll_once(third.wait()).is_pending());
        assert!(poll_once(first.leave()).is_ready());
        assert!(poll_once(second.as_mut()).is_ready());
        assert!(poll_once(third.wait()).is_ready());
        assert!(poll_once(third.leave()).is_ready());
        assert!(order.join(false).is_none());
    }
}
