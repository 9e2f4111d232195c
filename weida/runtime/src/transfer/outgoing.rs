//! The sending side of a transfer.

use std::fmt;
use std::future::Future;
use std::io;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use tokio::time::{Instant, Sleep};
use tokio_util::task::task_tracker::TaskTrackerToken;
use weida_core::{Error, Result, StopReason, TraceContext, codes};

use super::delivery::Delivery;
use super::failure::stop_reason_of;
use crate::connection::{Connection, InUseGuard};
use crate::cursor::{Cursors, RequestedReport};
use crate::link::{SendError, SendHalf};

/// An outgoing message, which owns its send stream.
///
/// Writes go directly to the transport. The type also implements the `AsyncWrite` traits of `tokio`
/// and `futures`; their `shutdown` and `close` act like [`OutgoingTransfer::finish`] and discard
/// the receipt.
///
/// Dropping an unfinished transfer resets the stream, so the receiver gets an error instead of a
/// truncated payload.
pub struct OutgoingTransfer {
    /// `None` once finished or reset.
    stream: Option<SendHalf>,
    connection: InUseGuard,
    trace: Option<TraceContext>,
    deadline: Option<Deadline>,
    /// The peer's stop reason, set when a write fails.
    stop: Option<StopReason>,
    /// The handle for the requested report, until it is taken.
    cursors: Option<Cursors>,
    /// For a reply: makes a shutdown wait. The receipt inherits it.
    pub(super) unanswered: Option<TaskTrackerToken>,
}

struct Deadline {
    at: Instant,
    timer: Pin<Box<Sleep>>,
}

impl OutgoingTransfer {
    /// Wraps a stream whose header has been written.
    pub(crate) fn new(
        stream: SendHalf,
        connection: Connection,
        trace: Option<TraceContext>,
        report: RequestedReport,
    ) -> Self {
        Self {
            stream: Some(stream),
            connection: InUseGuard::new(connection),
            trace,
            deadline: None,
            stop: None,
            cursors: report.into_cursors(),
            unanswered: None,
        }
    }

    /// Returns the trace context sent with this transfer, if any.
    pub fn trace(&self) -> Option<TraceContext> {
        self.trace
    }

    /// Returns the reason with which the peer stopped this transfer, after a write has failed.
    ///
    /// Use this to distinguish a draining peer ([`StopReason::ShuttingDown`]) from one that
    /// rejected the transfer; both yield [`Error::Rejected`].
    pub fn stop_reason(&self) -> Option<StopReason> {
        self.stop
    }

    /// Takes the handle for the requested report. Returns `None` if no report was requested or the
    /// handle was already taken.
    ///
    /// Call this before [`OutgoingTransfer::finish`], which releases a handle that was not taken.
    /// The handle remains usable after the transfer ends.
    pub fn cursors(&mut self) -> Option<Cursors> {
        self.cursors.take()
    }

    /// Sets this transfer's priority within its connection. Higher values are sent first, and
    /// transfers with equal values take turns. Each dialed path has its own connection, so
    /// priorities do not apply across paths.
    ///
    /// By default, transfers of up to 8 KiB are sent one after the other, between the priorities 1
    /// and 0. Those of up to 64 KiB follow behind priority 0, and then the larger ones.
    pub fn set_priority(&mut self, priority: i32) {
        if let Some(stream) = &mut self.stream {
            stream.set_priority(priority);
        }
    }

    /// Resets this transfer unless all its data is acknowledged by `deadline`.
    ///
    /// The deadline also applies after [`OutgoingTransfer::finish`]. The receiver gets
    /// [`Error::Canceled`].
    pub fn expire_at(&mut self, deadline: std::time::Instant) {
        let at = Instant::from_std(deadline);
        let timer = Box::pin(self.connection.exec().sleep_until(at));
        self.deadline = Some(Deadline { at, timer });
    }

    /// Writes all of `buf`, copying it once.
    ///
    /// # Errors
    ///
    /// - The error for the peer's stop code, if it stopped the stream.
    /// - [`Error::Expired`] if the deadline has passed.
    /// - The connection error if the connection was lost.
    ///
    /// All errors except `Expired` mean that the transfer was not delivered.
    ///
    /// # Cancel safety
    ///
    /// This method is not cancel safe. Part of the buffer may have been written.
    pub async fn write_all(&mut self, mut buf: &[u8]) -> Result<()> {
        while !buf.is_empty() {
            let written = std::future::poll_fn(|cx| self.poll_write_some(cx, buf)).await?;
            buf = &buf[written..];
        }
        Ok(())
    }

    /// Writes all of `chunk` without copying it.
    ///
    /// # Errors
    ///
    /// Same as [`OutgoingTransfer::write_all`].
    ///
    /// # Cancel safety
    ///
    /// This method is not cancel safe. Part of the chunk may have been written.
    pub async fn write_chunk(&mut self, chunk: impl Into<Bytes> + Send) -> Result<()> {
        let mut chunks = [chunk.into()];
        let bytes = chunks[0].len();
        self.connection.measure(|meter| meter.count_write(bytes));
        let Some(stream) = &mut self.stream else {
            return Err(Error::Canceled);
        };
        let written = match &mut self.deadline {
            None => Some(stream.write_chunks(&mut chunks).await),
            Some(deadline) => {
                let write = pin!(stream.write_chunks(&mut chunks));
                tokio::select! {
                    biased;
                    () = deadline.timer.as_mut() => None,
                    written = write => Some(written),
                }
            }
        };
        match written {
            None => Err(self.expire()),
            Some(written) => written.map_err(|error| self.on_write_error(error)),
        }
    }

    /// Finishes the payload and returns its receipt. The data is sent as long as the connection
    /// stays open, even if the receipt is dropped.
    ///
    /// # Errors
    ///
    /// Fails if the stream or connection is already closed, or with [`Error::Expired`] if the
    /// deadline has passed.
    pub fn finish(mut self) -> Result<Delivery> {
        self.finish_stream()
    }

    /// Resets the stream. The peer may still read data that it has already received.
    pub fn cancel(self) {
        drop(self);
    }

    fn poll_write_some(&mut self, cx: &mut Context<'_>, buf: &[u8]) -> Poll<Result<usize>> {
        if let Some(deadline) = &mut self.deadline
            && deadline.timer.as_mut().poll(cx).is_ready()
        {
            return Poll::Ready(Err(self.expire()));
        }
        let Some(stream) = &mut self.stream else {
            return Poll::Ready(Err(Error::Canceled));
        };
        self.connection
            .measure(|meter| meter.count_write(buf.len()));
        let written = ready!(stream.poll_write(cx, buf));
        Poll::Ready(written.map_err(|error| self.on_write_error(error)))
    }

    /// Ends the transfer after a failed write and returns the error.
    fn on_write_error(&mut self, error: SendError) -> Error {
        if !matches!(error, SendError::Closed) {
            self.stream = None;
            self.stop = stop_reason_of(&error);
        }
        self.connection.send_error(error)
    }

    fn expire(&mut self) -> Error {
        if let Some(mut stream) = self.stream.take() {
            stream.reset(codes::CANCELED);
            self.connection.shared().count_expired();
        }
        Error::Expired
    }

    fn finish_stream(&mut self) -> Result<Delivery> {
        let at = self.deadline.as_ref().map(|deadline| deadline.at);
        if at.is_some_and(|at| at <= self.connection.exec().now()) {
            return Err(self.expire());
        }
        let mut stream = self.stream.take().ok_or(Error::Canceled)?;
        if self.connection.link().is_closed() {
            return Err(self.connection.loss_error());
        }
        match stream.finish() {
            Ok(()) => {
                let mut delivery = Delivery::new(stream, self.connection.clone(), at);
                delivery.unanswered = self.unanswered.take();
                Ok(delivery)
            }
            Err(error) => Err(self.connection.send_error(error)),
        }
    }

    /// Finishes the stream and discards the receipt, for the `AsyncWrite` traits.
    fn finish_without_receipt(&mut self) -> io::Result<()> {
        if self.stream.is_some() {
            drop(self.finish_stream()?);
        }
        Ok(())
    }
}

impl tokio::io::AsyncWrite for OutgoingTransfer {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.get_mut()
            .poll_write_some(cx, buf)
            .map_err(io::Error::from)
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(self.get_mut().finish_without_receipt())
    }
}

impl futures_io::AsyncWrite for OutgoingTransfer {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.get_mut()
            .poll_write_some(cx, buf)
            .map_err(io::Error::from)
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_close(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(self.get_mut().finish_without_receipt())
    }
}

impl fmt::Debug for OutgoingTransfer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("OutgoingTransfer")
            .field("connection", &self.connection.id())
            .field("open", &self.stream.is_some())
            .finish_non_exhaustive()
    }
}
