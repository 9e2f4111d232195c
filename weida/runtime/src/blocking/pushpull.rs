//! Blocking push/pull endpoints.

use std::sync::Arc;

use weida_core::Result;

use super::endpoint::{endpoint, impl_client_methods};
use super::wait::BlockingExecutor;
use super::{IncomingTransfer, Message, OutgoingTransfer};
use crate::transfer::TransferMeta;

/// A blocking [`weida::Pusher`](crate::Pusher). Clones share the same endpoint.
#[derive(Clone, Debug)]
pub struct Pusher {
    inner: Arc<crate::Pusher>,
    wait: BlockingExecutor,
}

impl Pusher {
    endpoint!(crate::Pusher);

    impl_client_methods! {
        /// Connects to a puller and remembers the address for reconnecting.
        ///
        /// # Errors
        ///
        /// See [`weida::Pusher::connect`](crate::Pusher::connect) and the
        /// [module documentation](super).
        connect;
        /// Removes an address. Returns `false` if it is unknown.
        disconnect;
    }

    /// Returns the number of messages dropped from the outbox.
    pub fn dropped(&self) -> u64 {
        self.inner.dropped()
    }

    /// Opens a one-way transfer to the next peer. Use it to stream the body or to get a receipt.
    ///
    /// # Errors
    ///
    /// See [`weida::Pusher::open`](crate::Pusher::open) and the [module documentation](super).
    pub fn open(&self, meta: TransferMeta) -> Result<OutgoingTransfer> {
        let transfer = self.wait.run(self.inner.open(meta))?;
        Ok(OutgoingTransfer::new(transfer, &self.wait))
    }

    /// Sends `body` at most once, without waiting for a receipt. Only locally detected failures are
    /// reported.
    ///
    /// # Errors
    ///
    /// See [`weida::Pusher::send`](crate::Pusher::send) and the [module documentation](super).
    /// After a timeout, the message has not been sent completely.
    pub fn send(&self, body: impl AsRef<[u8]>) -> Result<()> {
        self.send_with(TransferMeta::default(), body)
    }

    /// Like [`Pusher::send`], with metadata.
    ///
    /// # Errors
    ///
    /// See [`Pusher::send`].
    pub fn send_with(&self, meta: TransferMeta, body: impl AsRef<[u8]>) -> Result<()> {
        self.wait.run(self.inner.send_with(meta, body.as_ref()))
    }
}

/// A blocking [`weida::Puller`](crate::Puller). Clones share the same endpoint, so several threads
/// can receive from one path.
#[derive(Clone, Debug)]
pub struct Puller {
    inner: Arc<crate::Puller>,
    wait: BlockingExecutor,
}

impl Puller {
    endpoint!(crate::Puller);

    /// Returns the endpoint path.
    pub fn path(&self) -> &str {
        self.inner.path()
    }

    /// Receives the next transfer. A timeout loses no message.
    ///
    /// # Errors
    ///
    /// See [`weida::Puller::recv`](crate::Puller::recv) and the [module documentation](super).
    pub fn recv(&self) -> Result<IncomingTransfer> {
        let transfer = self.wait.run(self.inner.recv())?;
        Ok(IncomingTransfer::new(transfer, &self.wait))
    }

    /// Receives the next complete message of at most `max_bytes`, to be acknowledged. A timeout
    /// loses no message.
    ///
    /// # Errors
    ///
    /// See [`weida::Puller::recv_message`](crate::Puller::recv_message) and the
    /// [module documentation](super).
    pub fn recv_message(&self, max_bytes: usize) -> Result<Message> {
        Ok(Message {
            inner: self.wait.run(self.inner.recv_message(max_bytes))?,
            wait: self.wait.clone(),
        })
    }
}
