//! Presents MQTT over WebSocket to the driver as a plain byte stream. [MQTT5 6.0]
//!
//! WebSocket pings are handled here and do not count as activity for the MQTT keep-alive.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{BufMut, BytesMut};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_util::io::poll_write_buf;
use tungstenite::protocol::CloseFrame;
use tungstenite::protocol::frame::coding::{CloseCode, Data, OpCode};
use tungstenite::protocol::frame::{Frame, FrameHeader};

use super::frames::{FrameDecoder, StreamEnd};
use super::stream::Stream;

/// Maximum payload of an outgoing frame.
const FRAME_BYTES: usize = 64 << 10;
/// An empty buffer with more capacity than this is freed.
const MAX_IDLE_CAPACITY: usize = 2 << 10;

/// A transport after the WebSocket upgrade.
#[derive(Debug)]
pub(crate) struct WebSocket {
    stream: Stream,
    decoder: FrameDecoder,
    /// Encoded frames that have not been written, including at most one data frame.
    out: BytesMut,
    /// Whether Close has been sent. Later input is only discarded.
    close_sent: bool,
}

impl WebSocket {
    pub(crate) fn new(stream: Stream, max_frame_bytes: usize) -> Self {
        Self {
            stream,
            decoder: FrameDecoder::new(max_frame_bytes),
            out: BytesMut::new(),
            close_sent: false,
        }
    }

    /// Decodes, in place, the frames that were read together with the upgrade request.
    pub(crate) fn strip(&mut self, buffered: &mut BytesMut) {
        let payload_len = self.decoder.strip(buffered);
        buffered.truncate(payload_len);
    }

    /// Returns the underlying transport.
    pub(crate) fn transport(&self) -> &Stream {
        &self.stream
    }

    /// Writes all pending frames, including any Pong or Close that is due.
    fn poll_out(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        loop {
            while !self.out.is_empty() {
                let written = poll_write_buf(Pin::new(&mut self.stream), cx, &mut self.out);
                if ready!(written)? == 0 {
                    return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
                }
            }
            if self.close_sent {
                break;
            } else if let Some(ping) = self.decoder.ping.take() {
                self.queue_frame(Frame::pong(ping))?;
            } else if let Some(StreamEnd::Closed(code)) = self.decoder.end {
                self.queue_close(code)?;
            } else {
                break;
            }
        }
        if self.out.capacity() > MAX_IDLE_CAPACITY {
            self.out = BytesMut::new();
        }
        Poll::Ready(Ok(()))
    }

    fn poll_flush_out(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_out(cx))?;
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn queue_frame(&mut self, frame: Frame) -> io::Result<()> {
        let result = frame.format(&mut (&mut self.out).writer());
        result.map_err(io::Error::other)
    }

    fn queue_close(&mut self, code: Option<CloseCode>) -> io::Result<()> {
        self.close_sent = true;
        self.queue_frame(Frame::close(code.map(|code| CloseFrame {
            code,
            reason: "".into(),
        })))
    }
}

impl AsyncRead for WebSocket {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        loop {
            match this.decoder.end {
                Some(StreamEnd::Closed(_)) => return this.poll_flush_out(cx),
                _ if this.close_sent => return Pin::new(&mut this.stream).poll_read(cx, buf),
                Some(StreamEnd::Violation(code)) => {
                    let message = format!("WebSocket protocol error (close code {code})");
                    return Poll::Ready(Err(io::Error::new(io::ErrorKind::InvalidData, message)));
                }
                None if this.decoder.ping.is_some() => {
                    // If the transport is not writable, the next write sends the Pong.
                    if let Poll::Ready(Err(error)) = this.poll_flush_out(cx) {
                        return Poll::Ready(Err(error));
                    }
                }
                None => {}
            }
            let before = buf.filled().len();
            ready!(Pin::new(&mut this.stream).poll_read(cx, buf))?;
            let received = &mut buf.filled_mut()[before..];
            if received.is_empty() {
                return Poll::Ready(Ok(()));
            }
            let payload_len = this.decoder.strip(received);
            buf.set_filled(before + payload_len);
            if payload_len > 0 {
                return Poll::Ready(Ok(()));
            }
        }
    }
}

impl AsyncWrite for WebSocket {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        ready!(this.poll_out(cx))?;
        if this.close_sent {
            return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
        }
        let chunk = &bytes[..bytes.len().min(FRAME_BYTES)];
        let header = FrameHeader {
            opcode: OpCode::Data(Data::Binary),
            ..FrameHeader::default()
        };
        let written = header.format(chunk.len() as u64, &mut (&mut this.out).writer());
        written.map_err(io::Error::other)?;
        this.out.extend_from_slice(chunk);
        match this.poll_out(cx) {
            Poll::Ready(Err(error)) => Poll::Ready(Err(error)),
            // The bytes are buffered, even if the transport is not writable yet.
            Poll::Ready(Ok(())) | Poll::Pending => Poll::Ready(Ok(chunk.len())),
        }
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.get_mut().poll_flush_out(cx)
    }

    /// Sends Close, then shuts down the underlying transport.
    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        ready!(this.poll_flush_out(cx))?;
        if !this.close_sent {
            let code = match this.decoder.end {
                Some(StreamEnd::Violation(code)) => code,
                _ => CloseCode::Normal,
            };
            this.queue_close(Some(code))?;
            ready!(this.poll_flush_out(cx))?;
        }
        Pin::new(&mut this.stream).poll_shutdown(cx)
    }
}
