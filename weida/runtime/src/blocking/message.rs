//! A complete message that the receiver acknowledges.

use std::time::Duration;

use bytes::Bytes;
use weida_core::Result;

use super::wait::BlockingExecutor;
use crate::transfer::{IncomingMeta, impl_message_accessors};

/// A blocking [`weida::Message`](crate::Message). Dropping it requeues it.
#[derive(Debug)]
pub struct Message {
    pub(super) inner: crate::Message,
    pub(super) wait: BlockingExecutor,
}

impl Message {
    /// Returns the message's topic, headers, sender and other metadata.
    pub fn meta(&self) -> &IncomingMeta {
        self.inner.meta()
    }

    fn bytes(&self) -> &Bytes {
        self.inner.bytes()
    }

    impl_message_accessors!();

    /// Reports the message as processed, and waits until the sender has received that report.
    ///
    /// # Errors
    ///
    /// See [`weida::Message::ack`](crate::Message::ack) and the [module documentation](super).
    pub fn ack(self) -> Result<()> {
        self.wait.run(self.inner.ack())
    }

    /// Returns the message to its sender, with a delay. See
    /// [`Acker::requeue_after`](crate::Acker::requeue_after).
    pub fn requeue_after(self, delay: Duration) {
        self.inner.requeue_after(delay);
    }

    /// Reports the message as processed without waiting. See
    /// [`weida::Message::ack_pipelined`](crate::Message::ack_pipelined).
    pub fn ack_pipelined(self) {
        self.inner.ack_pipelined();
    }

    /// Returns the message to its sender as a failed attempt.
    pub fn requeue(self) {
        self.inner.requeue();
    }

    /// Asks the sender to dead-letter the message, and waits until it has received that.
    ///
    /// # Errors
    ///
    /// See [`Message::ack`].
    pub fn reject(self) -> Result<()> {
        self.wait.run(self.inner.reject())
    }
}
