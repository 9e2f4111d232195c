//! Blocking transfers, which implement the `std::io` traits.

use std::io::{self, Read, Write};
use std::pin::Pin;
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use weida_core::{Error, ErrorCode, Result, StopReason};

use super::wait::BlockingExecutor;
use crate::transfer::{IncomingMeta, TransferFailure, TransferMeta};

/// A blocking [`weida::OutgoingTransfer`](crate::OutgoingTransfer) that implements
/// [`std::io::Write`].
///
/// Call [`OutgoingTransfer::finish`] to complete the payload. Dropping an unfinished transfer
/// resets the stream, so the reader gets an error rather than a truncated payload. `flush` does
/// nothing.
#[derive(Debug)]
pub struct OutgoingTransfer {
    inner: crate::OutgoingTransfer,
    wait: BlockingExecutor,
}

impl OutgoingTransfer {
    pub(super) fn new(inner: crate::OutgoingTransfer, wait: &BlockingExecutor) -> Self {
        Self {
            inner,
            wait: wait.clone(),
        }
    }

    /// Sets the timeout of this transfer's blocking calls.
    #[must_use]
    pub fn with_wait(self, limit: Duration) -> Self {
        Self {
            inner: self.inner,
            wait: self.wait.with_limit(limit),
        }
    }

    /// Returns the peer's reason for stopping the stream, after a write has failed because of it.
    pub fn stop_reason(&self) -> Option<StopReason> {
        self.inner.stop_reason()
    }

    /// Sets the priority relative to other transfers on the connection. Higher values are sent
    /// first; the default is 0.
    pub fn set_priority(&mut self, priority: i32) {
        self.inner.set_priority(priority);
    }

    /// Resets this transfer if its bytes are not all acknowledged by `deadline`.
    pub fn expire_at(&mut self, deadline: std::time::Instant) {
        self.inner.expire_at(deadline);
    }

    /// Writes a chunk without copying it.
    ///
    /// # Errors
    ///
    /// See [`weida::OutgoingTransfer::write_chunk`](crate::OutgoingTransfer::write_chunk) and the
    /// [module documentation](super). After a timeout, part of the chunk may have been written, so
    /// cancel the transfer.
    pub fn write_chunk(&mut self, chunk: impl Into<Bytes> + Send) -> Result<()> {
        self.wait.run(self.inner.write_chunk(chunk))
    }

    /// Finishes the payload and returns its receipt. Does not block.
    ///
    /// # Errors
    ///
    /// See [`weida::OutgoingTransfer::finish`](crate::OutgoingTransfer::finish).
    pub fn finish(self) -> Result<Delivery> {
        Ok(Delivery {
            inner: self.inner.finish()?,
            wait: self.wait,
        })
    }

    /// Resets the stream. The peer may already have read part of the payload.
    pub fn cancel(self) {
        self.inner.cancel();
    }

    /// Returns the underlying asynchronous transfer, for example to read its cursors.
    pub fn into_async(self) -> crate::OutgoingTransfer {
        self.inner
    }
}

impl Write for OutgoingTransfer {
    /// Writes as much as flow control allows, blocking until at least one byte is written. After
    /// `TimedOut`, nothing has been written.
    fn write(&mut self, buf: &[u8]) -> io::Result<usize> {
        if buf.is_empty() {
            return Ok(0);
        }
        let inner = &mut self.inner;
        self.wait
            .poll(|cx| futures_io::AsyncWrite::poll_write(Pin::new(&mut *inner), cx, buf))
            .map_err(io::Error::from)?
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// The transport receipt of a finished transfer. It confirms that the peer's transport received
/// every byte, not that the application read them.
#[derive(Debug)]
pub struct Delivery {
    inner: crate::Delivery,
    wait: BlockingExecutor,
}

impl Delivery {
    /// Sets the timeout for waiting on this receipt.
    #[must_use]
    pub fn with_wait(self, limit: Duration) -> Self {
        Self {
            inner: self.inner,
            wait: self.wait.with_limit(limit),
        }
    }

    /// Waits until the peer's transport has received the whole payload.
    ///
    /// # Errors
    ///
    /// See [`weida::Delivery::delivered`](crate::Delivery::delivered) and the
    /// [module documentation](super). After a timeout, the payload may still be delivered.
    pub fn delivered(self) -> Result<()> {
        self.wait.run(self.inner.delivered())
    }

    /// Like [`Delivery::delivered`], but the error includes the peer's stop reason.
    ///
    /// # Errors
    ///
    /// See [`Delivery::delivered`].
    pub fn settled(self) -> Result<(), TransferFailure> {
        self.wait.block_on(self.inner.settled())?
    }
}

/// A blocking [`weida::IncomingTransfer`](crate::IncomingTransfer) that implements
/// [`std::io::Read`].
///
/// After a `TimedOut` error, reading can continue. Any other error means that the payload is
/// incomplete and must be discarded. Dropping the transfer early rejects the rest of the payload.
#[derive(Debug)]
pub struct IncomingTransfer {
    inner: crate::IncomingTransfer,
    wait: BlockingExecutor,
}

impl IncomingTransfer {
    pub(super) fn new(inner: crate::IncomingTransfer, wait: &BlockingExecutor) -> Self {
        Self {
            inner,
            wait: wait.clone(),
        }
    }

    /// Sets the timeout of this transfer's blocking calls.
    #[must_use]
    pub fn with_wait(self, limit: Duration) -> Self {
        Self {
            inner: self.inner,
            wait: self.wait.with_limit(limit),
        }
    }

    /// Returns the header fields and the authenticated peer.
    pub fn meta(&self) -> &IncomingMeta {
        self.inner.meta()
    }

    /// Reads the next chunk without copying. Returns `None` at the end of the payload. A timeout
    /// loses no data.
    ///
    /// # Errors
    ///
    /// See [`weida::IncomingTransfer::read_chunk`](crate::IncomingTransfer::read_chunk) and the
    /// [module documentation](super).
    pub fn read_chunk(&mut self, max_bytes: usize) -> Result<Option<Bytes>> {
        self.wait.run(self.inner.read_chunk(max_bytes))
    }

    /// Reads the rest of the payload into memory, up to `max_bytes`.
    ///
    /// # Errors
    ///
    /// See [`weida::IncomingTransfer::read_capped`](crate::IncomingTransfer::read_capped) and the
    /// [module documentation](super). A timeout discards the bytes read so far.
    pub fn read_capped(&mut self, max_bytes: usize) -> Result<Vec<u8>> {
        read_capped(&mut self.inner, &self.wait, max_bytes)
    }

    /// Like [`IncomingTransfer::read_capped`], but consumes the transfer.
    ///
    /// # Errors
    ///
    /// See [`IncomingTransfer::read_capped`].
    pub fn collect(mut self, max_bytes: usize) -> Result<Vec<u8>> {
        self.read_capped(max_bytes)
    }

    /// Returns the underlying asynchronous transfer, for example to send reports.
    pub fn into_async(self) -> crate::IncomingTransfer {
        self.inner
    }
}

impl Read for IncomingTransfer {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        let inner = &mut self.inner;
        self.wait
            .poll(|cx| futures_io::AsyncRead::poll_read(Pin::new(&mut *inner), cx, buf))
            .map_err(io::Error::from)?
    }
}

/// Reads the rest of a payload. The timeout restarts whenever bytes arrive.
fn read_capped(
    inner: &mut crate::IncomingTransfer,
    wait: &BlockingExecutor,
    max_bytes: usize,
) -> Result<Vec<u8>> {
    let mut payload = Vec::new();
    loop {
        let len_before = payload.len();
        let result = wait.poll(|cx| match inner.poll_capped(cx, &mut payload, max_bytes) {
            Poll::Ready(result) => Poll::Ready(Some(result)),
            Poll::Pending if payload.len() > len_before => Poll::Ready(None),
            Poll::Pending => Poll::Pending,
        })?;
        if let Some(result) = result {
            return result.map(|()| payload);
        }
    }
}

/// A blocking [`weida::IncomingRequest`](crate::IncomingRequest). Dropping it without replying
/// sends NO_REPLY.
#[derive(Debug)]
pub struct IncomingRequest {
    inner: crate::IncomingRequest,
    wait: BlockingExecutor,
}

impl IncomingRequest {
    pub(super) fn new(inner: crate::IncomingRequest, wait: &BlockingExecutor) -> Self {
        Self {
            inner,
            wait: wait.clone(),
        }
    }

    /// Returns the request's header fields and the authenticated peer.
    pub fn meta(&self) -> &IncomingMeta {
        self.inner.meta()
    }

    /// Reads the whole remaining body into memory, at most `max_bytes`.
    ///
    /// # Errors
    ///
    /// See [`IncomingTransfer::read_capped`].
    ///
    /// # Panics
    ///
    /// After [`IncomingRequest::take_body`].
    pub fn read_body(&mut self, max_bytes: usize) -> Result<Vec<u8>> {
        read_capped(self.inner.body(), &self.wait, max_bytes)
    }

    /// Takes the body out of the request, so that it can be read while the reply is written.
    ///
    /// # Panics
    ///
    /// When called twice.
    pub fn take_body(&mut self) -> IncomingTransfer {
        IncomingTransfer::new(self.inner.take_body(), &self.wait)
    }

    /// Opens the reply stream. Any unread part of the body is rejected.
    ///
    /// # Errors
    ///
    /// See [`weida::IncomingRequest::reply`](crate::IncomingRequest::reply) and the
    /// [module documentation](super).
    pub fn reply(self, meta: TransferMeta) -> Result<OutgoingTransfer> {
        let reply = self.wait.run(self.inner.reply(meta))?;
        Ok(OutgoingTransfer::new(reply, &self.wait))
    }

    /// Sends `body` as the complete reply.
    ///
    /// # Errors
    ///
    /// See [`IncomingRequest::reply`] and [`OutgoingTransfer::finish`].
    pub fn answer(self, body: impl AsRef<[u8]>) -> Result<()> {
        let mut reply = self.reply(TransferMeta::default())?;
        reply.write_all(body.as_ref()).map_err(Error::from)?;
        reply.finish().map(drop)
    }

    /// Rejects the request with an error code instead of a reply.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Runtime`] on a tokio thread, in which case the requester receives NO_REPLY.
    pub fn refuse(self, code: ErrorCode) -> Result<()> {
        self.wait.block_on(self.inner.refuse(code))
    }
}

/// The pending reply to an outgoing request.
#[derive(Debug)]
pub struct ReplyStream {
    inner: crate::ReplyStream,
    wait: BlockingExecutor,
}

impl ReplyStream {
    pub(super) fn new(inner: crate::ReplyStream, wait: &BlockingExecutor) -> Self {
        Self {
            inner,
            wait: wait.clone(),
        }
    }

    /// Sets the timeout for waiting on and reading the reply.
    #[must_use]
    pub fn with_wait(self, limit: Duration) -> Self {
        Self {
            inner: self.inner,
            wait: self.wait.with_limit(limit),
        }
    }

    /// Waits for the start of the reply.
    ///
    /// # Errors
    ///
    /// See [`weida::ReplyStream::recv`](crate::ReplyStream::recv) and the
    /// [module documentation](super). A timeout cancels the reply.
    pub fn recv(self) -> Result<IncomingTransfer> {
        let reply = self.wait.run(self.inner.recv())?;
        Ok(IncomingTransfer::new(reply, &self.wait))
    }

    /// Like [`ReplyStream::recv`], but the error includes the peer's stop reason.
    ///
    /// # Errors
    ///
    /// See [`ReplyStream::recv`].
    pub fn answer(self) -> Result<IncomingTransfer, TransferFailure> {
        let reply = self.wait.block_on(self.inner.recv_detailed())??;
        Ok(IncomingTransfer::new(reply, &self.wait))
    }
}
