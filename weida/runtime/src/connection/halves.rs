//! The two halves of a stream, behind one shape for every transport.
//!
//! Handles own these outright: between an application's write and the
//! transport there is no task and no lock of ours. Each half is an enum with
//! one variant per transport, so that a local transport widens these types and
//! changes nothing above them. `[weida 2.3]`

use std::future::{Future, poll_fn};
use std::pin::{Pin, pin};
use std::task::{Context, Poll};

use bytes::Bytes;
use futures_util::future::{Either, FutureExt as _};
use quinn::{ReadError, VarInt, WriteError};
use tokio::io::ReadBuf;

use super::link::Gone;
use crate::exec::note_message;
use crate::local::inproc::{PipeReader, PipeWriter};
use crate::local::unix::{UnixRecv, UnixSend};

/// The sending half. Dropped before its FIN it is reset, so that a cut payload
/// is never taken for a whole one. `[weida TX-4]`
#[derive(Debug)]
pub(crate) struct SendHalf {
    stream: SendKind,
    /// Finished or reset on purpose.
    ended: bool,
}

#[derive(Debug)]
enum SendKind {
    /// A QUIC send stream.
    Quic(quinn::SendStream),
    /// A stream inside this process.
    Inproc(PipeWriter),
    /// A stream on a local socket. Boxed, as its futures are, so that the others stay small.
    Unix(Box<UnixSend>),
}

/// Why a write, or the wait for its receipt, ended early.
#[derive(Clone, Debug)]
pub(crate) enum SendFail {
    /// The peer stopped the stream with this code.
    Stopped(u64),
    /// The connection is gone.
    Lost(Gone),
    /// The stream was finished or reset on this side.
    Closed,
}

impl SendHalf {
    pub(crate) fn quic(stream: quinn::SendStream) -> Self {
        Self {
            stream: SendKind::Quic(stream),
            ended: false,
        }
    }

    pub(crate) fn inproc(pipe: PipeWriter) -> Self {
        Self {
            stream: SendKind::Inproc(pipe),
            ended: false,
        }
    }

    pub(crate) fn unix(stream: UnixSend) -> Self {
        Self {
            stream: SendKind::Unix(Box::new(stream)),
            ended: false,
        }
    }

    /// Writes some of `buf`.
    pub(crate) fn poll_write(
        &mut self,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<Result<usize, SendFail>> {
        match &mut self.stream {
            SendKind::Quic(stream) => Pin::new(stream).poll_write(cx, buf).map_err(SendFail::from),
            SendKind::Inproc(pipe) => pipe.poll_write(cx, buf),
            SendKind::Unix(stream) => stream.poll_write(cx, buf),
        }
    }

    /// Writes all of `chunks` without copying them.
    ///
    /// # Cancel safety
    ///
    /// Not safe: a dropped future may have written a part. What is left stays
    /// in `chunks`.
    pub(crate) async fn write_chunks(&mut self, chunks: &mut [Bytes]) -> Result<(), SendFail> {
        match &mut self.stream {
            SendKind::Quic(stream) => stream
                .write_all_chunks(chunks)
                .await
                .map_err(SendFail::from),
            SendKind::Inproc(pipe) => pipe.write_chunks(chunks).await,
            SendKind::Unix(stream) => Box::pin(stream.write_chunks(chunks)).await,
        }
    }

    /// [`SendHalf::write_chunks`] and [`SendHalf::finish`], in as few writes as
    /// the transport needs.
    ///
    /// # Cancel safety
    ///
    /// As [`SendHalf::write_chunks`].
    pub(crate) async fn write_last(&mut self, chunks: &mut [Bytes]) -> Result<(), SendFail> {
        if let SendKind::Unix(stream) = &mut self.stream {
            Box::pin(stream.write_last(chunks)).await?;
            self.ended = true;
            return Ok(());
        }
        self.write_chunks(chunks).await?;
        self.finish()
    }

    /// Queues the FIN.
    pub(crate) fn finish(&mut self) -> Result<(), SendFail> {
        self.ended = true;
        match &mut self.stream {
            SendKind::Quic(stream) => {
                note_message();
                stream.finish().map_err(|_| SendFail::Closed)
            }
            SendKind::Inproc(pipe) => pipe.finish(),
            SendKind::Unix(stream) => stream.finish(),
        }
    }

    /// Abandons what is not acknowledged yet.
    pub(crate) fn reset(&mut self, code: u64) {
        self.ended = true;
        match &mut self.stream {
            // Already finished and acknowledged, or stopped: nothing to abandon.
            SendKind::Quic(stream) => drop(stream.reset(varint(code))),
            SendKind::Inproc(pipe) => pipe.reset(code),
            SendKind::Unix(stream) => stream.reset(code),
        }
    }

    /// Orders this stream against the others of its connection; local
    /// transports have no order to change. `[weida TX-7]`
    pub(crate) fn set_priority(&mut self, priority: i32) {
        match &mut self.stream {
            SendKind::Quic(stream) => drop(stream.set_priority(priority)),
            SendKind::Inproc(_) | SendKind::Unix(_) => {}
        }
    }

    /// Resolves once the peer's transport holds every byte and the FIN, or
    /// never will. Independent of this half's life.
    pub(crate) fn settled(&self) -> impl Future<Output = Result<(), SendFail>> + Send + use<> {
        match &self.stream {
            SendKind::Quic(stream) => Either::Left(stream.stopped().map(receipt)),
            SendKind::Inproc(pipe) => Either::Right(Either::Left(pipe.settled())),
            SendKind::Unix(stream) => Either::Right(Either::Right(Box::pin(stream.settled()))),
        }
    }
}

impl SendHalf {
    /// Resolves once the peer has the finished stream in hand, so that what is
    /// sent after cannot come before it: the receipt, where that says so.
    pub(crate) async fn arrived(&self) -> Result<(), SendFail> {
        if let SendKind::Unix(stream) = &self.stream {
            stream.taken().await;
        }
        self.settled().await
    }
}

/// What the end of a QUIC stream says about its bytes.
fn receipt(stopped: Result<Option<VarInt>, quinn::StoppedError>) -> Result<(), SendFail> {
    match stopped {
        Ok(None) => Ok(()),
        Ok(Some(code)) => Err(SendFail::Stopped(code.into_inner())),
        Err(quinn::StoppedError::ConnectionLost(error)) => Err(SendFail::Lost(error.into())),
        Err(quinn::StoppedError::ZeroRttRejected) => Err(SendFail::Closed),
    }
}

impl Drop for SendHalf {
    fn drop(&mut self) {
        if !self.ended {
            self.reset(weida_core::codes::CANCELED);
        }
    }
}

impl From<WriteError> for SendFail {
    fn from(error: WriteError) -> Self {
        match error {
            WriteError::Stopped(code) => Self::Stopped(code.into_inner()),
            WriteError::ConnectionLost(error) => Self::Lost(error.into()),
            WriteError::ClosedStream | WriteError::ZeroRttRejected => Self::Closed,
        }
    }
}

/// The receiving half.
#[derive(Debug)]
pub(crate) enum RecvHalf {
    /// A QUIC receive stream.
    Quic(quinn::RecvStream),
    /// A stream inside this process.
    Inproc(PipeReader),
    /// A stream on a local socket. Boxed, so that the others stay small.
    Unix(Box<UnixRecv>),
}

/// Why a read ended before the FIN.
#[derive(Clone, Debug)]
pub(crate) enum RecvFail {
    /// The peer abandoned the stream with this code.
    Reset(u64),
    /// The connection is gone and the missing bytes with it.
    Lost(Gone),
    /// The stream was stopped on this side.
    Closed,
}

impl RecvHalf {
    pub(crate) fn unix(stream: UnixRecv) -> Self {
        Self::Unix(Box::new(stream))
    }

    /// The next bytes in order, at most `max`; `None` is the FIN.
    ///
    /// Bytes that had arrived are still handed out after the connection was
    /// lost. `[weida TX-10]`
    pub(crate) fn poll_chunk(
        &mut self,
        cx: &mut Context<'_>,
        max: usize,
    ) -> Poll<Result<Option<Bytes>, RecvFail>> {
        match self {
            // The future is stateless: it polls the stream and nothing else.
            Self::Quic(stream) => pin!(stream.read_chunk(max, true))
                .poll(cx)
                .map_ok(|chunk| chunk.map(|chunk| chunk.bytes))
                .map_err(RecvFail::from),
            Self::Inproc(pipe) => pipe.poll_chunk(cx, max),
            Self::Unix(stream) => stream.poll_chunk(cx, max),
        }
    }

    /// Fills `buf` with the next bytes, as many as there are; nothing added is
    /// the FIN. One lock for many packets, at the price of a copy.
    pub(crate) fn poll_fill(
        &mut self,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<Result<(), RecvFail>> {
        match self {
            Self::Quic(stream) => stream.poll_read_buf(cx, buf).map_err(RecvFail::from),
            Self::Inproc(pipe) => pipe.poll_fill(cx, buf),
            Self::Unix(stream) => stream.poll_fill(cx, buf),
        }
    }

    /// [`RecvHalf::poll_chunk`] as a future.
    ///
    /// # Cancel safety
    ///
    /// Safe: bytes are taken only as the future completes.
    pub(crate) async fn chunk(&mut self, max: usize) -> Result<Option<Bytes>, RecvFail> {
        poll_fn(|cx| self.poll_chunk(cx, max)).await
    }

    /// [`RecvHalf::chunk`] for a reply nothing was read of: takes up to two
    /// chunks where that costs no second lock. A small reply is one chunk, so its
    /// FIN is seen here and neither the next read nor the end of this half asks
    /// the connection again. Not for a stream the peer opened: reading its FIN
    /// gives the peer its credit back before anybody took the message.
    /// `[weida FC-2]`
    ///
    /// # Cancel safety
    ///
    /// As [`RecvHalf::chunk`].
    pub(crate) async fn reply_chunk(&mut self) -> Result<Option<Bytes>, RecvFail> {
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

    /// Tells the peer that nothing more is wanted; on a socket, where nothing
    /// can say so, reads the rest out.
    pub(crate) fn stop(&mut self, code: u64) {
        match self {
            // Already finished or reset: there is nothing left to refuse.
            Self::Quic(stream) => drop(stream.stop(varint(code))),
            Self::Inproc(pipe) => pipe.stop(code),
            Self::Unix(stream) => stream.stop(code),
        }
    }
}

impl From<ReadError> for RecvFail {
    fn from(error: ReadError) -> Self {
        match error {
            ReadError::Reset(code) => Self::Reset(code.into_inner()),
            ReadError::ConnectionLost(error) => Self::Lost(error.into()),
            ReadError::ClosedStream
            | ReadError::IllegalOrderedRead
            | ReadError::ZeroRttRejected => Self::Closed,
        }
    }
}

/// A code as QUIC carries it; one that does not fit is INTERNAL.
pub(crate) fn varint(code: u64) -> VarInt {
    VarInt::from_u64(code).unwrap_or(VarInt::from_u32(weida_core::codes::INTERNAL as u32))
}
