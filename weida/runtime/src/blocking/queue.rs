//! The blocking clients of a queue.

use std::sync::Arc;
use std::time::Duration;

use weida_core::{Acknowledgement, Result};

use super::Message;
use super::endpoint::{endpoint, impl_client_methods};
use super::wait::BlockingExecutor;
use crate::transfer::TransferMeta;

/// A blocking [`weida::QueueProducer`](crate::QueueProducer). Clones share the same endpoint.
#[derive(Clone, Debug)]
pub struct QueueProducer {
    inner: Arc<crate::QueueProducer>,
    wait: BlockingExecutor,
}

impl QueueProducer {
    endpoint!(crate::QueueProducer);

    impl_client_methods! {
        /// Connects to a queue and remembers the address for reconnecting.
        ///
        /// # Errors
        ///
        /// See [`weida::QueueProducer::connect`](crate::QueueProducer::connect) and the
        /// [module documentation](super).
        connect;
        /// Removes an address. Returns `false` if it is unknown.
        disconnect;
    }

    /// Sends a message and waits for the queue's confirmation.
    ///
    /// # Errors
    ///
    /// See [`weida::QueueProducer::send`](crate::QueueProducer::send) and the
    /// [module documentation](super). After a timeout, the queue may have the message.
    pub fn send(&self, body: impl AsRef<[u8]>) -> Result<Acknowledgement> {
        self.send_with(TransferMeta::default(), body)
    }

    /// Like [`QueueProducer::send`], with metadata.
    ///
    /// # Errors
    ///
    /// See [`QueueProducer::send`].
    pub fn send_with(&self, meta: TransferMeta, body: impl AsRef<[u8]>) -> Result<Acknowledgement> {
        self.wait.run(self.inner.send_with(meta, body.as_ref()))
    }
}

/// A blocking [`weida::QueueConsumer`](crate::QueueConsumer). Several threads can receive through
/// a shared reference.
#[derive(Debug)]
pub struct QueueConsumer {
    pub(super) inner: crate::QueueConsumer,
    pub(super) wait: BlockingExecutor,
}

impl QueueConsumer {
    /// Sets the timeout of this handle's blocking calls. `Duration::MAX` waits forever.
    #[must_use]
    pub fn with_wait(self, limit: Duration) -> Self {
        Self {
            inner: self.inner,
            wait: self.wait.with_limit(limit),
        }
    }

    impl_client_methods! {
        /// Connects to a queue, subscribes, and remembers the address for reconnecting.
        ///
        /// # Errors
        ///
        /// See [`weida::QueueConsumer::connect`](crate::QueueConsumer::connect) and the
        /// [module documentation](super).
        connect;
        /// Unsubscribes at an address and removes it. Returns `false` if it is unknown.
        disconnect;
    }

    /// Receives the next message. A timeout loses no message.
    ///
    /// # Errors
    ///
    /// See [`weida::QueueConsumer::recv`](crate::QueueConsumer::recv) and the
    /// [module documentation](super).
    pub fn recv(&self) -> Result<Message> {
        Ok(Message {
            inner: self.wait.run(self.inner.recv())?,
            wait: self.wait.clone(),
        })
    }

    /// Returns the prefetched messages, and waits until the queue has all acknowledgements.
    ///
    /// # Errors
    ///
    /// See the [module documentation](super).
    pub fn close(self) -> Result<()> {
        self.wait.block_on(self.inner.close())
    }

    /// Closes the consumer, and deletes its durable subscription with all its messages.
    ///
    /// # Errors
    ///
    /// See [`weida::QueueConsumer::delete_subscription`](crate::QueueConsumer::delete_subscription)
    /// and the [module documentation](super).
    pub fn delete_subscription(self) -> Result<()> {
        self.wait.run(self.inner.delete_subscription())
    }
}
