//! Send and receive halves of a stream, independent of the transport.
//!
//! Each half is an enum with one variant per transport. Application handles own their halves
//! directly, so there is no task or lock between a write and the transport.

use std::future::{Future, poll_fn};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::{Buf as _, Bytes};
use futures_util::future::{Either, FutureExt as _};
use quinn::VarInt;
use tokio::io::ReadBuf;
use weida_protocol::{Decoded, decode_preamble};

use super::error::{RecvError, SendError};
use super::inproc::{PipeReader, PipeWriter};
use super::priority::{self, DefaultPriority};
use super::send_queue::{QueuedStream, SendQueue};
use super::unix::{UnixRecv, UnixSend};
use crate::exec::{count_written_message, poll_once};

/// The send half of a stream. Dropping it before the FIN resets the stream, so that the peer cannot
/// mistake a truncated payload for a complete one.
pub(crate) struct SendHalf {
    stream: SendKind,
    /// Whether the stream was explicitly finished or reset.
    ended: bool,
    /// Whether the peer may stop the stream once it has read what it needs.
    is_stop_expected: bool,
    /// `None` on a local transport, or once the application has set a priority.
    priority: Option<DefaultPriority>,
    /// Set for a one-way QUIC stream.
    queue: Option<Arc<SendQueue>>,
}

enum SendKind {
    /// A QUIC send stream.
    Quic(quinn::SendStream),
    /// A QUIC send stream whose last write went to the queue.
    Queued(Arc<SendQueue>, Arc<QueuedStream>),
    /// An in-process stream.
    Inproc(PipeWriter),
    /// A Unix socket stream. It and its futures are boxed to keep the other variants small.
    Unix(Box<UnixSend>),
}

impl SendHalf {
    pub(crate) fn quic(stream: quinn::SendStream) -> Self {
        drop(stream.set_priority(priority::initial()));
        Self {
            stream: SendKind::Quic(stream),
            ended: false,
            is_stop_expected: false,
            priority: Some(DefaultPriority::default()),
            queue: None,
        }
    }

    pub(crate) fn inproc(pipe: PipeWriter) -> Self {
        Self {
            stream: SendKind::Inproc(pipe),
            ended: false,
            is_stop_expected: false,
            priority: None,
            queue: None,
        }
    }

    pub(crate) fn unix(stream: UnixSend) -> Self {
        Self {
            stream: SendKind::Unix(Box::new(stream)),
            ended: false,
            is_stop_expected: false,
            priority: None,
            queue: None,
        }
    }

    /// Makes this stream respect the held bodies of its connection, and lets its own be held.
    pub(crate) fn with_queue(mut self, queue: Option<Arc<SendQueue>>) -> Self {
        self.queue = queue;
        self
    }

    /// Passes the first write that makes a stream more than small to the queue, except for the
    /// frame head. Returns whether the queue has taken `chunks`.
    fn try_queue(&mut self, chunks: &mut [Bytes], bytes: usize) -> bool {
        let (Some(queue), Some(default), SendKind::Quic(stream)) =
            (&self.queue, &mut self.priority, &mut self.stream)
        else {
            return false;
        };
        if !default.leaves_first_line(bytes) || !queue.takes(default.written() + bytes as u64) {
            return false;
        }
        if default.written() == 0 && !try_write_head(stream, &mut chunks[0]) {
            return false;
        }
        let priority = default.after_write(bytes).unwrap_or_default();
        let queued = QueuedStream::new(chunks, priority);
        let kind = SendKind::Queued(Arc::clone(queue), Arc::clone(&queued));
        if let SendKind::Quic(stream) = std::mem::replace(&mut self.stream, kind) {
            queued.attach(stream);
        }
        queue.push(queued);
        true
    }

    /// Waits until `bytes` may be written past the queue. The stream is then not `Queued`.
    fn poll_pass_queue(&mut self, cx: &Context<'_>, bytes: usize) -> Poll<Result<(), SendError>> {
        if let SendKind::Queued(queue, queued) = &self.stream {
            let stream = ready!(queue.poll_take(cx, queued))?;
            self.stream = SendKind::Quic(stream);
        }
        if let Some(queue) = &self.queue {
            ready!(queue.poll_pass(cx, bytes as u64));
        }
        Poll::Ready(Ok(()))
    }

    /// Writes a prefix of `buf` and returns its length.
    pub(crate) fn poll_write(
        &mut self,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<Result<usize, SendError>> {
        ready!(self.poll_pass_queue(cx, buf.len()))?;
        match &mut self.stream {
            SendKind::Quic(stream) => {
                let written = ready!(Pin::new(&mut *stream).poll_write(cx, buf))?;
                if let Some(priority) = next_priority(&mut self.priority, written) {
                    drop(stream.set_priority(priority));
                }
                Poll::Ready(Ok(written))
            }
            SendKind::Queued(..) => Poll::Ready(Err(SendError::Closed)),
            SendKind::Inproc(pipe) => pipe.poll_write(cx, buf),
            SendKind::Unix(stream) => stream.poll_write(cx, buf),
        }
    }

    /// Writes all of `chunks` without copying them.
    ///
    /// # Cancel safety
    ///
    /// This method is not cancel safe. Some data may have been written; the rest remains in
    /// `chunks`.
    pub(crate) async fn write_chunks(&mut self, chunks: &mut [Bytes]) -> Result<(), SendError> {
        let bytes: usize = chunks.iter().map(Bytes::len).sum();
        if self.try_queue(chunks, bytes) {
            return Ok(());
        }
        poll_fn(|cx| self.poll_pass_queue(cx, bytes)).await?;
        match &mut self.stream {
            SendKind::Quic(stream) => {
                if let Some(priority) = next_priority(&mut self.priority, bytes) {
                    // quinn sends one more packet at the priority with which it has queued a
                    // stream. Writing first thus keeps the frame heads in the order of their
                    // streams.
                    let first = poll_once(stream.write_all_chunks(chunks));
                    drop(stream.set_priority(priority));
                    if let Poll::Ready(written) = first {
                        return Ok(written?);
                    }
                }
                Ok(stream.write_all_chunks(chunks).await?)
            }
            SendKind::Queued(..) => Err(SendError::Closed),
            SendKind::Inproc(pipe) => pipe.write_chunks(chunks).await,
            SendKind::Unix(stream) => Box::pin(stream.write_chunks(chunks)).await,
        }
    }

    /// Combines [`SendHalf::write_chunks`] and [`SendHalf::finish`] in as few writes as possible.
    ///
    /// # Cancel safety
    ///
    /// Same as [`SendHalf::write_chunks`].
    pub(crate) async fn write_last(&mut self, chunks: &mut [Bytes]) -> Result<(), SendError> {
        if let SendKind::Unix(stream) = &mut self.stream {
            Box::pin(stream.write_last(chunks)).await?;
            self.ended = true;
            return Ok(());
        }
        self.write_chunks(chunks).await?;
        self.finish()
    }

    /// Queues the FIN.
    pub(crate) fn finish(&mut self) -> Result<(), SendError> {
        self.ended = true;
        match &mut self.stream {
            SendKind::Quic(stream) => {
                count_written_message();
                stream.finish().map_err(|_| SendError::Closed)
            }
            SendKind::Queued(queue, queued) => queue.finish(queued),
            SendKind::Inproc(pipe) => pipe.finish(),
            SendKind::Unix(stream) => stream.finish(),
        }
    }

    /// Resets the stream, discarding unacknowledged data.
    pub(crate) fn reset(&mut self, code: u64) {
        self.ended = true;
        match &mut self.stream {
            // This fails only if the stream is already fully acknowledged or stopped.
            SendKind::Quic(stream) => drop(stream.reset(varint(code))),
            SendKind::Queued(queue, queued) => {
                queue.abandon(queued);
                drop(queued.stream().reset(varint(code)));
            }
            SendKind::Inproc(pipe) => pipe.reset(code),
            SendKind::Unix(stream) => stream.reset(code),
        }
    }

    /// Sets the stream's priority within its connection. Has no effect on local transports.
    pub(crate) fn set_priority(&mut self, priority: i32) {
        self.priority = None;
        match &mut self.stream {
            SendKind::Quic(stream) => drop(stream.set_priority(priority::explicit(priority))),
            SendKind::Queued(_, queued) => queued.set_priority(priority::explicit(priority)),
            SendKind::Inproc(_) | SendKind::Unix(_) => {}
        }
    }

    /// Returns a future that completes when the peer's transport has acknowledged all data and the
    /// FIN, or the stream has failed. The future may outlive this half.
    pub(crate) fn acknowledged(
        &self,
    ) -> impl Future<Output = Result<(), SendError>> + Send + use<> {
        match &self.stream {
            SendKind::Quic(stream) => Either::Left(stream.stopped().map(receipt)),
            SendKind::Queued(_, queued) => Either::Left(queued.stream().stopped().map(receipt)),
            SendKind::Inproc(pipe) => Either::Right(Either::Left(pipe.acknowledged())),
            SendKind::Unix(stream) => Either::Right(Either::Right(Box::pin(stream.acknowledged()))),
        }
    }
}

impl SendHalf {
    /// Records that the peer may stop the stream when it has read enough, and loses nothing by that.
    pub(crate) fn expect_stop(&mut self) {
        self.is_stop_expected = true;
    }

    /// Like [`acknowledged`](Self::acknowledged), and returns whether the peer has got what it needs.
    pub(crate) fn delivered(&self) -> impl Future<Output = bool> + Send + use<> {
        let is_stop_expected = self.is_stop_expected;
        self.acknowledged().map(move |receipt| match receipt {
            Ok(()) => true,
            Err(SendError::Stopped(_)) => is_stop_expected,
            Err(SendError::Lost(_) | SendError::Closed) => false,
        })
    }

    /// Waits until the peer has received the finished stream, so that later streams cannot overtake
    /// it.
    pub(crate) async fn received_by_peer(&self) -> Result<(), SendError> {
        if let SendKind::Unix(stream) = &self.stream {
            stream.read_by_server().await;
        }
        self.acknowledged().await
    }
}

/// Converts the result of quinn's `stopped` to a transport receipt: `Ok` if the peer acknowledged
/// all data.
fn receipt(stopped: Result<Option<VarInt>, quinn::StoppedError>) -> Result<(), SendError> {
    match stopped {
        Ok(None) => Ok(()),
        Ok(Some(code)) => Err(SendError::Stopped(code.into_inner())),
        Err(quinn::StoppedError::ConnectionLost(error)) => Err(SendError::Lost(error.into())),
        Err(quinn::StoppedError::ZeroRttRejected) => Err(SendError::Closed),
    }
}

impl Drop for SendHalf {
    fn drop(&mut self) {
        if !self.ended {
            self.reset(weida_core::codes::CANCELED);
        }
    }
}

/// The receive half of a stream.
pub(crate) enum RecvHalf {
    /// A QUIC receive stream.
    Quic(quinn::RecvStream),
    /// An in-process stream.
    Inproc(PipeReader),
    /// A Unix socket stream. Boxed to keep the other variants small.
    Unix(Box<UnixRecv>),
}

impl RecvHalf {
    pub(crate) fn unix(stream: UnixRecv) -> Self {
        Self::Unix(Box::new(stream))
    }

    /// Polls for the next chunk of at most `max` bytes. Returns `None` at the FIN.
    ///
    /// Data that has already arrived remains readable after the connection is lost.
    pub(crate) fn poll_chunk(
        &mut self,
        cx: &mut Context<'_>,
        max: usize,
    ) -> Poll<Result<Option<Bytes>, RecvError>> {
        match self {
            // The future holds no state, so it can be recreated on every poll.
            Self::Quic(stream) => pin!(stream.read_chunk(max, true))
                .poll(cx)
                .map_ok(|chunk| chunk.map(|chunk| chunk.bytes))
                .map_err(RecvError::from),
            Self::Inproc(pipe) => pipe.poll_chunk(cx, max),
            Self::Unix(stream) => stream.poll_chunk(cx, max),
        }
    }

    /// Copies all available data that fits into `buf`, taking the connection lock once. Adds
    /// nothing at the FIN.
    pub(crate) fn poll_fill(
        &mut self,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<Result<(), RecvError>> {
        match self {
            Self::Quic(stream) => stream.poll_read_buf(cx, buf).map_err(RecvError::from),
            Self::Inproc(pipe) => pipe.poll_fill(cx, buf),
            Self::Unix(stream) => stream.poll_fill(cx, buf),
        }
    }

    /// Async version of [`RecvHalf::poll_chunk`].
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    pub(crate) async fn chunk(&mut self, max: usize) -> Result<Option<Bytes>, RecvError> {
        poll_fn(|cx| self.poll_chunk(cx, max)).await
    }

    /// Reads up to two chunks from the start of a reply under one lock.
    ///
    /// A small reply is a single chunk, so this also consumes its FIN, and neither the next read
    /// nor the drop locks the connection again. Do not use it on streams that the peer opened:
    /// reading their FIN returns stream credit before the application has received the message.
    ///
    /// # Cancel safety
    ///
    /// Same as [`RecvHalf::chunk`].
    pub(crate) async fn reply_chunk(&mut self) -> Result<Option<Bytes>, RecvError> {
        let Self::Quic(stream) = self else {
            return self.chunk(usize::MAX).await;
        };
        let mut chunks = [Bytes::new(), Bytes::new()];
        let read = stream.read_chunks(&mut chunks).await?;
        let [first, second] = chunks;
        Ok(match read {
            None => None,
            Some(_) if second.is_empty() => Some(first),
            Some(_) => Some([first, second].concat().into()),
        })
    }

    /// Asks the peer to stop sending. Unix sockets have no such signal, so there the remaining data
    /// is read and discarded.
    pub(crate) fn stop(&mut self, code: u64) {
        match self {
            // This fails only if the stream is already finished or reset.
            Self::Quic(stream) => drop(stream.stop(varint(code))),
            Self::Inproc(pipe) => pipe.stop(code),
            Self::Unix(stream) => stream.stop(code),
        }
    }
}

/// Converts an error code to a QUIC varint. Out-of-range codes become INTERNAL.
pub(crate) fn varint(code: u64) -> VarInt {
    VarInt::from_u64(code).unwrap_or(VarInt::from_u32(weida_core::codes::INTERNAL as u32))
}

fn next_priority(priority: &mut Option<DefaultPriority>, written: usize) -> Option<i32> {
    priority.as_mut()?.after_write(written)
}

/// Writes the frame head at the start of `chunk`. Returns whether all of it was written.
fn try_write_head(stream: &mut quinn::SendStream, chunk: &mut Bytes) -> bool {
    let Ok(Decoded::Value { value, consumed }) = decode_preamble(chunk, chunk.len() as u64) else {
        return false;
    };
    let Some(head) = chunk.get(..consumed + value.header_len as usize) else {
        return false;
    };
    let Poll::Ready(Ok(written)) = poll_once(stream.write(head)) else {
        return false;
    };
    let is_complete = written == head.len();
    chunk.advance(written);
    is_complete
}
