//! The stream between the socket and `lapin`, which edits the incoming frames.
//!
//! | `lapin` would | So this stream |
//! | --- | --- |
//! | close the connection over a short string that is not UTF-8, although it may hold any octets | encodes a property as text, and replaces the invalid octets of a routing key or header name with a marker |
//! | close it over a header table with an unknown type or deep nesting | overwrites the table, or turns the nested part into a byte array |
//! | buffer every body that the broker sends | skips a body that does not fit into its [window](super::read_window) |
//! | attach a returned message to the wrong confirm | [records](super::returns) each return |
//! | choose the shorter heartbeat, although the client has the last word | removes the broker's proposal on a [slow](super::Pace::Slow) connection |
//!
//! Without the first two, the broker would redeliver the message after each reconnect, and so block
//! every route. The source recognizes a repaired message by its
//! [marker](super::value::INVALID_UTF8_MARKER).

mod content_header;
mod fields;
mod frames;
#[cfg(test)]
mod tests;

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_util::io::poll_read_buf;

use self::frames::Frames;
use super::heartbeat::HeartbeatMonitor;
use super::read_window::ReadWindows;
use super::returns::ReturnTracker;

/// The number of bytes to read at once.
const READ_CHUNK_SIZE: usize = 64 << 10;

/// A stream that sanitizes the frames read from it.
#[derive(Debug)]
pub(super) struct SanitizedStream<S> {
    inner: S,
    frames: Frames,
    heartbeat: HeartbeatMonitor,
    /// Set if the broker has answered with a protocol header of AMQP 1.0.
    pub(super) is_amqp10: Arc<AtomicBool>,
}

impl<S> SanitizedStream<S> {
    pub(super) fn new(
        inner: S,
        max_frame: u32,
        returns: ReturnTracker,
        heartbeat: HeartbeatMonitor,
    ) -> Self {
        Self {
            inner,
            frames: Frames::new(max_frame, heartbeat.pace, returns),
            heartbeat,
            is_amqp10: Arc::default(),
        }
    }

    pub(super) fn windows(&self) -> ReadWindows {
        self.frames.windows.clone()
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for SanitizedStream<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        out: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let Self {
            inner,
            frames,
            heartbeat,
            is_amqp10,
        } = self.get_mut();
        while out.remaining() > 0 && !frames.read(out) {
            // Message bodies are most of the traffic, so read them directly into the caller's buffer.
            if let Some(limit) = frames.bypass_limit() {
                let limit = limit.min(out.remaining());
                let mut part = ReadBuf::new(out.initialize_unfilled_to(limit));
                let read = Pin::new(&mut *inner).poll_read(cx, &mut part);
                let read = read.map_ok(|()| part.filled().len());
                let size = ready!(heartbeat.record_read(read, cx))?;
                out.advance(size);
                frames.on_bypassed(size);
                break;
            }
            frames.buffer.reserve(READ_CHUNK_SIZE);
            let read = poll_read_buf(Pin::new(&mut *inner), cx, &mut frames.buffer);
            if ready!(heartbeat.record_read(read, cx))? == 0 {
                frames.on_end();
                frames.read(out);
                break;
            }
            if frames.is_amqp10() {
                is_amqp10.store(true, Ordering::Relaxed);
                return Poll::Ready(Err(io::ErrorKind::Unsupported.into()));
            }
            if let Some(body) = frames.scan() {
                heartbeat.record_body(body);
            }
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for SanitizedStream<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.inner).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.inner).poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.inner.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_shutdown(cx)
    }
}
