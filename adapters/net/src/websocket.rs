//! Presents the binary messages of a WebSocket (RFC 6455) as a plain byte stream.
//!
//! WebSocket pings are handled here and do not count as activity for a protocol's own keep-alive.
//!
//! `tungstenite` parses the handshake and the frame headers. The stream is ours, because libraries
//! buffer whole frames. With `tokio-websockets` 0.13, an idle connection measured 8,512 bytes,
//! against 168 here. The header of a 1 MiB frame alone made it allocate 1 MiB, which it kept after
//! the frame, against 176 bytes here. A client could do that before it logs in.

mod client;
mod frames;

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{BufMut, BytesMut};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_util::io::poll_write_buf;
use tungstenite::protocol::frame::FrameHeader;
use tungstenite::protocol::frame::coding::{CloseCode, Control, Data, OpCode};

pub(crate) use self::client::upgrade;
use self::frames::{FrameDecoder, StreamEnd, apply_mask};

/// Maximum payload of an outgoing frame.
const FRAME_BYTES: usize = 64 << 10;
/// An empty buffer with more capacity than this is freed.
const MAX_IDLE_CAPACITY: usize = 2 << 10;

/// A transport after the WebSocket upgrade.
#[derive(Debug)]
pub struct WebSocket<S> {
    stream: S,
    /// Whether this end masks its frames.
    is_client: bool,
    decoder: FrameDecoder,
    /// Encoded frames that have not been written, including at most one data frame.
    out: BytesMut,
    /// Whether Close has been sent. Later input is only discarded.
    close_sent: bool,
}

impl<S: AsyncWrite + Unpin> WebSocket<S> {
    /// Wraps the server's end of a stream whose opening handshake is complete.
    pub fn server(stream: S, max_frame_bytes: usize) -> Self {
        Self {
            stream,
            is_client: false,
            decoder: FrameDecoder::new(max_frame_bytes, true),
            out: BytesMut::new(),
            close_sent: false,
        }
    }

    /// Wraps the client's end. Frames are never buffered whole, so their size needs no limit.
    fn client(stream: S) -> Self {
        Self {
            is_client: true,
            decoder: FrameDecoder::new(usize::MAX, false),
            ..Self::server(stream, 0)
        }
    }

    /// Decodes, in place, the frames that were read together with the upgrade request.
    pub fn strip(&mut self, buffered: &mut BytesMut) {
        let payload_len = self.decoder.strip(buffered);
        buffered.truncate(payload_len);
    }

    /// Returns the underlying transport.
    pub const fn transport(&self) -> &S {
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
                self.queue_frame(OpCode::Control(Control::Pong), &[IoSlice::new(&ping)])?;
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

    /// Encodes one frame with up to [`FRAME_BYTES`] of `slices`, and returns its payload length.
    fn queue_frame(&mut self, opcode: OpCode, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        let length = slices.iter().map(|slice| slice.len()).sum::<usize>();
        let length = length.min(FRAME_BYTES);
        let header = FrameHeader {
            opcode,
            mask: self.is_client.then(rand::random),
            ..FrameHeader::default()
        };
        let written = header.format(length as u64, &mut (&mut self.out).writer());
        written.map_err(io::Error::other)?;
        let start = self.out.len();
        for slice in slices {
            let count = slice.len().min(start + length - self.out.len());
            self.out.extend_from_slice(&slice[..count]);
        }
        if let Some(mut mask) = header.mask {
            apply_mask(&mut self.out[start..], &mut mask);
        }
        Ok(length)
    }

    fn queue_close(&mut self, code: Option<CloseCode>) -> io::Result<()> {
        self.close_sent = true;
        let code = code.map(|code| u16::from(code).to_be_bytes());
        let payload = code.as_ref().map(|code| IoSlice::new(code));
        self.queue_frame(OpCode::Control(Control::Close), payload.as_slice())?;
        Ok(())
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncRead for WebSocket<S> {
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

impl<S: AsyncWrite + Unpin> AsyncWrite for WebSocket<S> {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        ready!(this.poll_out(cx))?;
        if this.close_sent {
            return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
        }
        let length = this.queue_frame(OpCode::Data(Data::Binary), slices)?;
        match this.poll_out(cx) {
            Poll::Ready(Err(error)) => Poll::Ready(Err(error)),
            // The bytes are buffered, even if the transport is not writable yet.
            Poll::Ready(Ok(())) | Poll::Pending => Poll::Ready(Ok(length)),
        }
    }

    fn is_write_vectored(&self) -> bool {
        true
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
