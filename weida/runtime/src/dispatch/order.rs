//! Keeps inbound streams in accept order while some of them cannot be dispatched yet.
//!
//! Each stream that arrives before HELLO waits in its own task, and tasks resume in any order. With
//! sequence numbers the order matters, because the first number received for a path or topic
//! becomes its starting point. These streams therefore form a queue, and later streams join it
//! until it is empty.
//!
//! If both peers listed the same `RuntimeConfig::private_capability` code, or a queue consumer uses
//! the connection, a later stream with an incomplete header also joins the queue, so that streams
//! are dispatched in the order in which they were opened.

use parking_lot::Mutex;
use tokio_util::sync::{CancellationToken, DropGuard};

/// A FIFO queue of waiting streams. Each stream waits for its predecessor's token, so only the
/// token of the last stream is stored. A stream cancels its token when it leaves.
#[derive(Debug, Default)]
pub(super) struct DispatchOrder(Mutex<Option<CancellationToken>>);

impl DispatchOrder {
    /// Returns a token that is cancelled when the queue is empty, or `None` if it is empty now.
    pub(super) fn empty_token(&self) -> Option<CancellationToken> {
        let last = self.0.lock();
        last.clone().filter(|last| !last.is_cancelled())
    }

    /// Lets later streams overtake those that are queued now.
    pub(super) fn reset(&self) {
        *self.0.lock() = None;
    }

    /// Joins the queue. Returns `None` if the queue is empty and `force` is false.
    pub(super) fn join(&self, force: bool) -> Option<DispatchTicket> {
        let mut last = self.0.lock();
        let previous = last.take().filter(|last| !last.is_cancelled());
        if previous.is_none() && !force {
            return None;
        }
        let token = CancellationToken::new();
        *last = Some(token.clone());
        Some(DispatchTicket {
            previous,
            _guard: token.drop_guard(),
        })
    }
}

/// A position in a [`DispatchOrder`].
#[derive(Debug)]
pub(super) struct DispatchTicket {
    previous: Option<CancellationToken>,
    _guard: DropGuard,
}

impl DispatchTicket {
    /// Waits until all earlier streams have left the queue.
    pub(super) async fn wait(&self) {
        if let Some(previous) = &self.previous {
            previous.cancelled().await;
        }
    }

    /// Leaves the queue after all earlier streams have. The wait is needed because HELLO and failed
    /// streams can finish before the streams ahead of them.
    pub(super) async fn leave(self) {
        self.wait().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::exec::poll_once;

    #[test]
    fn tickets_complete_in_fifo_order() {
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
            "a stream cannot leave before its predecessor"
        );
        assert!(poll_once(third.wait()).is_pending());
        assert!(poll_once(first.leave()).is_ready());
        assert!(poll_once(second.as_mut()).is_ready());
        assert!(poll_once(third.wait()).is_ready());
        assert!(poll_once(third.leave()).is_ready());
        assert!(order.join(false).is_none());
    }
}
