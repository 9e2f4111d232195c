//! The replies that follow the first reply to a request.
//!
//! The first reply completes the request like any other outcome. It carries a queue through which
//! the sink passes later replies directly to the source, so they do not occupy the route.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures_core::Stream;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};

use crate::message::outcome::Reply;
use crate::message::reserved::remove_verified_names;

/// Maximum size of the replies that wait in all queues of one sink.
const MAX_QUEUED_BYTES: usize = 64 << 20;

type QueuedReply = (Box<Reply>, OwnedSemaphorePermit);

/// The reply queues of one sink, which share a size limit.
#[derive(Debug)]
pub struct ReplyQueues {
    free_bytes: Arc<Semaphore>,
}

impl Default for ReplyQueues {
    fn default() -> Self {
        let free_bytes = Arc::new(Semaphore::new(MAX_QUEUED_BYTES));
        Self { free_bytes }
    }
}

impl ReplyQueues {
    /// Attaches a queue for later replies to `first`, and returns its sender.
    ///
    /// The sink must drop the sender by the request's deadline, and bound how many it keeps.
    #[must_use]
    pub fn open(&self, first: &mut Reply) -> ReplySender {
        #[expect(
            clippy::disallowed_methods,
            reason = "the semaphore bounds the channel"
        )]
        let (queue, receiver) = mpsc::unbounded_channel();
        first.more = MoreReplies(Some(Arc::new(Mutex::new(Some(ReplyStream(receiver))))));
        let free_bytes = Arc::clone(&self.free_bytes);
        ReplySender { queue, free_bytes }
    }
}

/// The sending half of a reply queue. Dropping it ends the [`ReplyStream`].
#[derive(Debug)]
pub struct ReplySender {
    queue: mpsc::UnboundedSender<QueuedReply>,
    free_bytes: Arc<Semaphore>,
}

impl ReplySender {
    /// Queues a reply. Returns `false` if the queues are full or the source has stopped reading.
    #[must_use]
    pub fn send(&self, mut reply: Reply) -> bool {
        remove_verified_names(&mut reply.headers);
        let bytes = size_of::<Reply>() + reply.payload.len() + reply.headers.bytes();
        let bytes = u32::try_from(bytes).unwrap_or(u32::MAX);
        let permit = Arc::clone(&self.free_bytes).try_acquire_many_owned(bytes);
        permit.is_ok_and(|permit| self.queue.send((Box::new(reply), permit)).is_ok())
    }

    /// Returns whether the source has stopped reading.
    #[must_use]
    pub fn is_closed(&self) -> bool {
        self.queue.is_closed()
    }

    /// Waits until the source has stopped reading.
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    pub async fn closed(&self) {
        self.queue.closed().await;
    }
}

/// The replies that follow a [`Reply`], if any. Clones share them.
#[derive(Debug, Clone, Default)]
pub struct MoreReplies(Option<Arc<Mutex<Option<ReplyStream>>>>);

impl MoreReplies {
    /// Takes the stream of replies. Only the first call can return it.
    #[must_use]
    pub fn take(&self) -> Option<ReplyStream> {
        self.0.as_ref()?.lock().take()
    }
}

impl PartialEq for MoreReplies {
    fn eq(&self, other: &Self) -> bool {
        self.0.as_ref().map(Arc::as_ptr) == other.0.as_ref().map(Arc::as_ptr)
    }
}

/// The later replies to a request, in the order of their arrival.
#[derive(Debug)]
pub struct ReplyStream(mpsc::UnboundedReceiver<QueuedReply>);

impl Stream for ReplyStream {
    type Item = Box<Reply>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Box<Reply>>> {
        let queued = self.0.poll_recv(cx);
        queued.map(|queued| queued.map(|(reply, _permit)| reply))
    }
}

#[cfg(test)]
mod tests {
    use futures_util::StreamExt as _;

    use super::*;

    #[tokio::test]
    async fn queues_of_a_sink_share_one_size_limit() {
        let large = Reply {
            payload: vec![0; MAX_QUEUED_BYTES / 2].into(),
            ..Reply::default()
        };
        let queues = ReplyQueues::default();
        let mut one = Reply::default();
        let mut other = Reply::default();
        let to_one = queues.open(&mut one);
        let to_other = queues.open(&mut other);
        assert!(to_one.send(large.clone()));
        assert!(!to_other.send(large.clone()));

        drop(to_one);
        assert_eq!(one.more.take().unwrap().count().await, 1);
        assert!(to_other.send(large));
        drop(other);
        assert!(to_other.is_closed());
    }
}
