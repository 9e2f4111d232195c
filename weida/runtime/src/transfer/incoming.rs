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

use super::meta::{Gap, IncomingMeta};
use crate::connection::{Connection, ConnectionId, InUseGuard};
use crate::credit::Meter;
use crate::cursor::{REFUSED_LEVEL, Reporter};
use crate::link::{RecvError, RecvHalf};

/// An incoming message: its metadata and the stream with its payload.
///
/// It implements the `AsyncRead` traits of both `tokio` and `futures`. Reading to the end sends no
/// acknowledgement. Dropping it earlier stops the stream with REJECTED. If a read fails, the
/// payload is incomplete and must be discarded.
pub struct IncomingTransfer {
    /// Boxed to make moving the transfer cheap.
    meta: Box<IncomingMeta>,
    connection: Connection,
    /// Payload bytes that were read together with the header. They count against the read-ahead
    /// limit.
    read_ahead: Bytes,
    /// `None` after the end of the stream, a failure or a stop.
    stream: Option<RecvHalf>,
    /// The read error, which every later read repeats. A transport may report a reset only once and
    /// then appear to have ended.
    failed: Option<Box<RecvError>>,
    /// Keeps the connection from being closed as idle. Set for a reply, which may outlive the
    /// requester.
    in_use: Option<InUseGuard>,
}

impl IncomingTransfer {
    pub(crate) fn new(
        connection: Connection,
        stream: RecvHalf,
        read_ahead: Bytes,
        meta: IncomingMeta,
    ) -> Self {
        connection.read_limits().add_read_ahead(read_ahead.len());
        connection.measure(Meter::open_transfer);
        Self {
            meta: Box::new(meta),
            connection,
            read_ahead,
            stream: Some(stream),
            failed: None,
            in_use: None,
        }
    }

    /// Keeps the connection in use until this is dropped.
    pub(super) fn with_in_use(mut self, in_use: InUseGuard) -> Self {
        self.in_use = Some(in_use);
        self
    }

    /// Copies the bytes that were read with the header. They are a slice of a receive buffer of up
    /// to 64 KiB, which they would otherwise keep alive.
    pub(crate) fn detach_from_packet(&mut self) {
        if !self.read_ahead.is_empty() {
            self.read_ahead = Bytes::copy_from_slice(&self.read_ahead);
        }
    }

    /// Returns the transfer's metadata and the authenticated peer.
    pub fn meta(&self) -> &IncomingMeta {
        &self.meta
    }

    /// Returns the ID of the connection on which the transfer arrived. It is not a peer identity.
    pub fn connection(&self) -> ConnectionId {
        self.connection.id()
    }

    /// Returns whether the connection is closed. The payload may still be readable, but reports
    /// cannot reach the sender.
    pub fn is_connection_lost(&self) -> bool {
        self.connection.link().is_closed()
    }

    /// Returns the bytes that all streams of the connection have received, or 0 on a local
    /// transport. If this grows, a transfer without progress may just be waiting for its turn.
    pub fn connection_bytes_received(&self) -> u64 {
        self.connection.link().bytes_received()
    }

    /// Returns the sender's current address, or `None` on a local transport. Use it only for
    /// logging: it is not authenticated and may change.
    pub fn remote_address(&self) -> Option<SocketAddr> {
        self.connection.link().remote_address()
    }

    /// Returns a reporter if the sender requested a report.
    ///
    /// The report uses a separate stream and does not affect this transfer. In an exchange, the
    /// request ([`IncomingRequest::body`](crate::IncomingRequest::body)) and the reply each have
    /// their own reporter.
    pub fn reporter(&self) -> Option<Reporter> {
        let meta = &self.meta;
        if meta.report.is_empty() {
            return None;
        }
        let id = meta.report_id?;
        Some(Reporter::new(
            &self.connection,
            id,
            &meta.report,
            meta.report_mode,
        ))
    }

    /// Sets the sequence number and the gap before it.
    pub(crate) fn set_sequence(&mut self, number: u64, gap: Option<Gap>) {
        self.meta.sequence = Some(number);
        self.meta.gap = gap;
    }

    pub(crate) fn connection_handle(&self) -> &Connection {
        &self.connection
    }

    /// Reads the next chunk of at most `max_bytes` without copying. Returns `None` at the end.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Canceled`] if the sender reset the stream, or the connection error.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    pub async fn read_chunk(&mut self, max_bytes: usize) -> Result<Option<Bytes>> {
        poll_fn(|cx| self.poll_chunk(cx, max_bytes)).await
    }

    /// Reads the remaining payload into memory, up to `max_bytes`.
    ///
    /// The buffer grows as data arrives, regardless of the length that the sender announced.
    ///
    /// # Errors
    ///
    /// Returns [`Error::LimitExceeded`] and stops the stream with REJECTED if the payload exceeds
    /// `max_bytes`. Otherwise the same as [`IncomingTransfer::read_chunk`].
    ///
    /// # Cancel safety
    ///
    /// This method is not cancel safe. Data that was already read is lost.
    pub async fn read_capped(&mut self, max_bytes: usize) -> Result<Vec<u8>> {
        // A shutdown waits for the payload of a reply.
        let reply = self.in_use.as_ref();
        let _awaited = reply.map(|reply| reply.shared().awaited_answers.token());
        let mut payload = Vec::new();
        poll_fn(|cx| self.poll_capped(cx, &mut payload, max_bytes)).await?;
        Ok(payload)
    }

    /// Appends to `payload` until the end of the stream or `max_bytes` is exceeded.
    pub(crate) fn poll_capped(
        &mut self,
        cx: &mut Context<'_>,
        payload: &mut Vec<u8>,
        max_bytes: usize,
    ) -> Poll<Result<()>> {
        if payload.is_empty() {
            // The payload is usually a single chunk, which can become the buffer.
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
            let len = payload.len();
            if len <= CHUNKED_BYTES {
                // The payload is probably complete, so do not grow the buffer in advance.
                let allowed = (max_bytes - len).saturating_add(1);
                match ready!(self.poll_chunk(cx, allowed))? {
                    Some(chunk) => payload.extend_from_slice(&chunk),
                    None => return Poll::Ready(Ok(())),
                }
                continue;
            }
            // Allow one extra byte to detect an oversized payload. Grow by doubling, up to a
            // maximum step.
            let allowed = (max_bytes - len).saturating_add(1);
            let step = len.clamp(MIN_STEP_BYTES, MAX_STEP_BYTES).min(allowed);
            payload.resize(len + step, 0);
            let mut buf = ReadBuf::new(&mut payload[len..]);
            let filled = self.poll_fill(cx, &mut buf);
            let read = buf.filled().len();
            payload.truncate(len + read);
            ready!(filled)?;
            if read == 0 {
                return Poll::Ready(Ok(()));
            }
        }
    }

    /// Like [`IncomingTransfer::read_capped`], but consumes the transfer.
    ///
    /// ```no_run
    /// # async fn f(transfer: weida::IncomingTransfer) -> weida::Result<()> {
    /// let topic = transfer.meta().topic.clone();
    /// let payload = transfer.collect(1024 * 1024).await?;
    /// println!("{topic:?}: {} bytes", payload.len());
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// Same as [`IncomingTransfer::read_capped`].
    ///
    /// # Cancel safety
    ///
    /// Dropping the future stops the stream and discards the data read so far.
    pub async fn collect(mut self, max_bytes: usize) -> Result<Vec<u8>> {
        self.read_capped(max_bytes).await
    }

    /// Stops the stream with `code`, first reporting it if the sender requested `REFUSED_LEVEL`.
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
        self.connection
            .read_limits()
            .release_read_ahead(self.read_ahead.len());
        self.read_ahead = Bytes::new();
        if let Some(mut stream) = self.stream.take() {
            stream.stop(code);
            self.failed = Some(Box::new(RecvError::Closed));
        }
    }

    fn poll_chunk(&mut self, cx: &mut Context<'_>, max: usize) -> Poll<Result<Option<Bytes>>> {
        if !self.read_ahead.is_empty() {
            let take = self.read_ahead.len().min(max.max(1));
            self.connection.read_limits().release_read_ahead(take);
            self.connection.measure(|meter| meter.count_read(take));
            return Poll::Ready(Ok(Some(self.read_ahead.split_to(take))));
        }
        let Some(stream) = &mut self.stream else {
            return Poll::Ready(match self.failed.clone() {
                Some(error) => Err(self.connection.recv_error(*error)),
                None => Ok(None),
            });
        };
        let read = ready!(stream.poll_chunk(cx, max.max(1)));
        if let Ok(Some(chunk)) = &read {
            self.connection
                .measure(|meter| meter.count_read(chunk.len()));
        } else {
            self.stream = None;
            self.in_use = None;
        }
        Poll::Ready(read.map_err(|error| {
            self.failed = Some(Box::new(error.clone()));
            self.connection.recv_error(error)
        }))
    }

    /// Fills `buf` with available data. Adds nothing at the end of the stream.
    fn poll_fill(&mut self, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<Result<()>> {
        if buf.remaining() == 0 {
            return Poll::Ready(Ok(()));
        }
        if self.read_ahead.is_empty()
            && let Some(stream) = &mut self.stream
        {
            let before = buf.filled().len();
            let read = ready!(stream.poll_fill(cx, buf));
            let bytes = buf.filled().len() - before;
            self.connection.measure(|meter| meter.count_read(bytes));
            if read.is_err() || bytes == 0 {
                self.stream = None;
                self.in_use = None;
            }
            return Poll::Ready(read.map_err(|error| {
                self.failed = Some(Box::new(error.clone()));
                self.connection.recv_error(error)
            }));
        }
        let chunk = ready!(self.poll_chunk(cx, buf.remaining()))?;
        buf.put_slice(&chunk.unwrap_or_default());
        Poll::Ready(Ok(()))
    }
}

/// Payloads up to this size, about one packet, are read chunk by chunk.
const CHUNKED_BYTES: usize = 8 << 10;
/// Minimum and maximum growth step of a payload buffer.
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
        // This has no effect if the payload was fully read or has failed.
        self.stop(codes::REJECTED);
        self.connection.measure(Meter::close_transfer);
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
