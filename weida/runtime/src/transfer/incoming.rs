//! The receiving side of a transfer.

use std::fmt;
use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use tokio::io::ReadBuf;
use weida_core::{Error, Result, codes};

use super::{Gap, IncomingMeta};
use crate::connection::halves::RecvFail;
use crate::connection::{Connection, ConnectionId, InUse, RecvHalf};
use crate::cursor::{REFUSED_LEVEL, Reporter};

/// An inbound transfer: one receive stream and what its head said.
///
/// It is an `AsyncRead` of both `tokio` and `futures`. Reaching the end is just
/// the end; nothing is sent for it. Dropping it before that refuses the rest
/// with REJECTED. A read that fails means that the payload is not whole and
/// must be discarded. `[weida TX-10, TX-12]`
pub struct IncomingTransfer {
    /// Boxed, because a transfer changes hands several times before anybody
    /// reads it, and this is most of its size.
    meta: Box<IncomingMeta>,
    connection: Connection,
    /// Payload that was read with the head; counted by the connection.
    first: Bytes,
    /// `None` once the end or a failure was seen, or the rest was refused.
    stream: Option<RecvHalf>,
    /// How reading failed: said again by every later read, because a transport
    /// may report a reset once and an end ever after.
    failed: Option<Box<RecvFail>>,
    /// Of a reply, which may outlive the endpoint that asked.
    in_use: Option<InUse>,
}

impl IncomingTransfer {
    pub(crate) fn new(
        connection: Connection,
        stream: RecvHalf,
        first: Bytes,
        meta: IncomingMeta,
    ) -> Self {
        connection.read_ahead(first.len());
        Self {
            meta: Box::new(meta),
            connection,
            first,
            stream: Some(stream),
            failed: None,
            in_use: None,
        }
    }

    /// Keeps the connection in use until this is dropped.
    pub(super) fn holding(mut self, in_use: InUse) -> Self {
        self.in_use = Some(in_use);
        self
    }

    /// Copies what was read with the head. It is a slice of everything that the
    /// socket handed over at once, up to 64 KiB, which it would keep as long as
    /// it waits.
    pub(crate) fn leave_the_packet(&mut self) {
        if !self.first.is_empty() {
            self.first = Bytes::copy_from_slice(&self.first);
        }
    }

    /// What the frame head said, and whom the handshake proved.
    pub fn meta(&self) -> &IncomingMeta {
        &self.meta
    }

    /// The connection this transfer arrived on; for accounting, not for
    /// identity.
    pub fn connection(&self) -> ConnectionId {
        self.connection.id()
    }

    /// Returns whether the connection has ended. The payload may still be readable, but no report
    /// reaches the sender.
    pub fn is_connection_lost(&self) -> bool {
        self.connection.link().is_gone()
    }

    /// Where the sender's packets come from now; `None` on a local transport.
    /// For a log line: an address proves nothing and may change at any time.
    pub fn remote_address(&self) -> Option<SocketAddr> {
        self.connection.link().remote_address()
    }

    /// A reporter for the levels the sender ordered, if it ordered any.
    ///
    /// The report has a stream of its own: this transfer neither waits for it
    /// nor fails with it. On an exchange the request's reporter is that of
    /// [`IncomingRequest::body`](crate::IncomingRequest::body), the reply's
    /// that of the reply.
    pub fn reporter(&self) -> Option<Reporter> {
        Reporter::for_transfer(&self.connection, &self.meta)
    }

    /// Sets this transfer's place in its sender's sequence.
    pub(crate) fn set_place(&mut self, number: u64, gap: Option<Gap>) {
        self.meta.sequence = Some(number);
        self.meta.gap = gap;
    }

    pub(crate) fn link(&self) -> &Connection {
        &self.connection
    }

    /// The next bytes of the payload without copying them; `None` is the end.
    ///
    /// # Errors
    ///
    /// [`Error::Canceled`] when the sender abandoned the payload; otherwise what
    /// the connection was lost to.
    ///
    /// # Cancel safety
    ///
    /// Safe: bytes are taken only as the future completes.
    pub async fn read_chunk(&mut self, max_bytes: usize) -> Result<Option<Bytes>> {
        poll_fn(|cx| self.poll_chunk(cx, max_bytes)).await
    }

    /// Reads the whole remaining payload into memory, at most `max_bytes`.
    ///
    /// The buffer grows with the bytes that arrive, never with a length the
    /// sender claims, and holds at most one byte past the cap. `[weida TX-11]`
    ///
    /// # Errors
    ///
    /// [`Error::LimitExceeded`] over the cap, and the rest is refused with
    /// REJECTED; otherwise as [`IncomingTransfer::read_chunk`].
    ///
    /// # Cancel safety
    ///
    /// Not safe: what the dropped future had read is lost.
    pub async fn read_capped(&mut self, max_bytes: usize) -> Result<Vec<u8>> {
        let mut payload = Vec::new();
        poll_fn(|cx| self.poll_capped(cx, &mut payload, max_bytes)).await?;
        Ok(payload)
    }

    /// Reads on into `payload`, which holds what earlier calls read, until it is
    /// whole.
    pub(crate) fn poll_capped(
        &mut self,
        cx: &mut Context<'_>,
        payload: &mut Vec<u8>,
        max_bytes: usize,
    ) -> Poll<Result<()>> {
        if payload.is_empty() {
            // The common case is one chunk, which becomes the buffer.
            match ready!(self.poll_chunk(cx, max_bytes.saturating_add(1)))? {
                Some(first) => *payload = Vec::from(first),
                None => return Poll::Ready(Ok(())),
            }
        }
        loop {
            if payload.len() > max_bytes {
                self.stop(codes::REJECTED);
                return Poll::Ready(Err(Error::LimitExceeded(None)));
            }
            let held = payload.len();
            if held <= CHUNKED_BYTES {
                // Most likely there is nothing more: no room is made for it.
                let room = (max_bytes - held).saturating_add(1);
                match ready!(self.poll_chunk(cx, room))? {
                    Some(chunk) => payload.extend_from_slice(&chunk),
                    None => return Poll::Ready(Ok(())),
                }
                continue;
            }
            // One byte of room past the cap tells "full" from "too long"; room
            // beyond what arrived doubles, up to a step.
            let room = (max_bytes - held).saturating_add(1);
            let step = held.clamp(MIN_STEP_BYTES, MAX_STEP_BYTES).min(room);
            payload.resize(held + step, 0);
            let mut buf = ReadBuf::new(&mut payload[held..]);
            let filled = self.poll_fill(cx, &mut buf);
            let read = buf.filled().len();
            payload.truncate(held + read);
            ready!(filled)?;
            if read == 0 {
                return Poll::Ready(Ok(()));
            }
        }
    }

    /// [`IncomingTransfer::read_capped`], by value.
    ///
    /// # Errors
    ///
    /// As [`IncomingTransfer::read_capped`].
    ///
    /// # Cancel safety
    ///
    /// Dropping the future refuses what is left, and what it had read is lost.
    pub async fn collect(mut self, max_bytes: usize) -> Result<Vec<u8>> {
        self.read_capped(max_bytes).await
    }

    /// Stops the stream with a code of the dispatch table.
    pub(crate) fn refuse(mut self, code: u64) {
        let reporter = self.meta.report.contains(&REFUSED_LEVEL);
        let Some(mut reporter) = reporter.then(|| self.reporter()).flatten() else {
            return self.stop(code);
        };
        let shared = Arc::clone(self.connection.shared());
        // The stream stays open until the report is sent, so the stream limit bounds these tasks.
        shared.tasks.spawn(async move {
            drop(reporter.report(REFUSED_LEVEL, code).await);
            drop(reporter.finish().await);
            self.stop(code);
        });
    }

    pub(super) fn stop(&mut self, code: u64) {
        self.connection.consumed_ahead(self.first.len());
        self.first = Bytes::new();
        if let Some(mut stream) = self.stream.take() {
            stream.stop(code);
            self.failed = Some(Box::new(RecvFail::Closed));
        }
    }

    fn poll_chunk(&mut self, cx: &mut Context<'_>, max: usize) -> Poll<Result<Option<Bytes>>> {
        if !self.first.is_empty() {
            let take = self.first.len().min(max.max(1));
            self.connection.consumed_ahead(take);
            return Poll::Ready(Ok(Some(self.first.split_to(take))));
        }
        let Some(stream) = &mut self.stream else {
            return Poll::Ready(match self.failed.clone() {
                Some(fail) => Err(self.connection.recv_error(*fail)),
                None => Ok(None),
            });
        };
        let read = ready!(stream.poll_chunk(cx, max.max(1)));
        if !matches!(read, Ok(Some(_))) {
            self.stream = None;
            self.in_use = None;
        }
        Poll::Ready(read.map_err(|fail| {
            self.failed = Some(Box::new(fail.clone()));
            self.connection.recv_error(fail)
        }))
    }

    /// Fills `buf`; nothing added is the end.
    fn poll_fill(&mut self, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<Result<()>> {
        if buf.remaining() == 0 {
            return Poll::Ready(Ok(()));
        }
        if self.first.is_empty()
            && let Some(stream) = &mut self.stream
        {
            let before = buf.filled().len();
            let read = ready!(stream.poll_fill(cx, buf));
            if read.is_err() || buf.filled().len() == before {
                self.stream = None;
                self.in_use = None;
            }
            return Poll::Ready(read.map_err(|fail| {
                self.failed = Some(Box::new(fail.clone()));
                self.connection.recv_error(fail)
            }));
        }
        let chunk = ready!(self.poll_chunk(cx, buf.remaining()))?;
        buf.put_slice(&chunk.unwrap_or_default());
        Poll::Ready(Ok(()))
    }
}

/// A payload up to this size is read chunk by chunk: about a packet.
const CHUNKED_BYTES: usize = 8 << 10;
/// Least and most a payload buffer grows ahead of what arrived.
const MIN_STEP_BYTES: usize = 1 << 10;
const MAX_STEP_BYTES: usize = 256 << 10;

impl tokio::io::AsyncRead for IncomingTransfer {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.get_mut().poll_fill(cx, buf).map_err(io::Error::from)
    }
}

impl futures_io::AsyncRead for IncomingTransfer {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        let mut buf = ReadBuf::new(buf);
        ready!(self.get_mut().poll_fill(cx, &mut buf)).map_err(io::Error::from)?;
        Poll::Ready(Ok(buf.filled().len()))
    }
}

impl Drop for IncomingTransfer {
    fn drop(&mut self) {
        // A payload read to its end has no stream left; anything else is
        // refused. After an error the stop has nothing to reach.
        self.stop(codes::REJECTED);
    }
}

impl fmt::Debug for IncomingTransfer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("IncomingTransfer")
            .field("endpoint", &self.meta.endpoint)
            .field("connection", &self.connection.id())
            .finish_non_exhaustive()
    }
}
