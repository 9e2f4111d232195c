//! MQTT inside WebSocket frames, for the driver a stream of bytes like any other. [MQTT5 6.0]
//!
//! Pings are answered here and are no sign of life for MQTT. [mqtt 3.1]

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{BufMut, BytesMut};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_util::io::poll_write_buf;
use tungstenite::protocol::CloseFrame;
use tungstenite::protocol::frame::coding::{CloseCode, Data, OpCode};
use tungstenite::protocol::frame::{Frame, FrameHeader};

use super::frames::{End, Frames};
use super::stream::Stream;

/// Payload of one frame toward the client.
const FRAME_BYTES: usize = 64 << 10;
/// A buffer larger than this is given back when it is empty.
const KEEP_BYTES: usize = 2 << 10;

/// A transport that was upgraded.
#[derive(Debug)]
pub(crate) struct WebSocket {
    stream: Stream,
    frames: Frames,
    /// Frames that the transport did not take yet: one with payload at most.
    out: BytesMut,
    /// Our Close was said: what still comes is only discarded.
    said_close: bool,
}

impl WebSocket {
    pub(crate) fn new(stream: Stream, max_frame_bytes: usize) -> Self {
        Self {
            stream,
            frames: Frames::new(max_frame_bytes),
            out: BytesMut::new(),
            said_close: false,
        }
    }

    /// Takes the frames off what was read behind the upgrade.
    pub(crate) fn strip(&mut self, early: &mut BytesMut) {
        let kept = self.frames.strip(early);
        early.truncate(kept);
    }

    /// What is underneath.
    pub(crate) fn transport(&self) -> &Stream {
        &self.stream
    }

    /// Hands the transport everything that is owed, answers to the framing included.
    fn poll_out(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        loop {
            while !self.out.is_empty() {
                let written = poll_write_buf(Pin::new(&mut self.stream), cx, &mut self.out);
                if ready!(written)? == 0 {
                    return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
                }
            }
            if self.said_close {
                break;
            } else if let Some(ping) = self.frames.ping.take() {
                self.say(Frame::pong(ping))?;
            } else if let Some(End::Closed(code)) = self.frames.end {
                self.say_close(code)?;
            } else {
                break;
            }
        }
        if self.out.capacity() > KEEP_BYTES {
            self.out = BytesMut::new();
        }
        Poll::Ready(Ok(()))
    }

    fn poll_flush_out(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_out(cx))?;
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn say(&mut self, frame: Frame) -> io::Result<()> {
        let said = frame.format(&mut (&mut self.out).writer());
        said.map_err(io::Error::other)
    }

    fn say_close(&mut self, code: Option<CloseCode>) -> io::Result<()> {
        self.said_close = true;
        self.say(Frame::close(code.map(|code| CloseFrame {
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
            match this.frames.end {
                Some(End::Closed(_)) => return this.poll_flush_out(cx),
                _ if this.said_close => return Pin::new(&mut this.stream).poll_read(cx, buf),
                Some(End::Fault(code)) => {
                    let what = format!("WebSocket protocol error (close code {code})");
                    return Poll::Ready(Err(io::Error::new(io::ErrorKind::InvalidData, what)));
                }
                None if this.frames.ping.is_some() => {
                    // Where there is no room for it, whoever writes next sends it.
                    if let Poll::Ready(Err(error)) = this.poll_flush_out(cx) {
                        return Poll::Ready(Err(error));
                    }
                }
                None => {}
            }
            let before = buf.filled().len();
            ready!(Pin::new(&mut this.stream).poll_read(cx, buf))?;
            let came = &mut buf.filled_mut()[before..];
            if came.is_empty() {
                return Poll::Ready(Ok(()));
            }
            let kept = this.frames.strip(came);
            buf.set_filled(before + kept);
            if kept > 0 {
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
        if this.said_close {
            return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
        }
        let taken = &bytes[..bytes.len().min(FRAME_BYTES)];
        let header = FrameHeader {
            opcode: OpCode::Data(Data::Binary),
            ..FrameHeader::default()
        };
        let written = header.format(taken.len() as u64, &mut (&mut this.out).writer());
        written.map_err(io::Error::other)?;
        this.out.extend_from_slice(taken);
        match this.poll_out(cx) {
            Poll::Ready(Err(error)) => Poll::Ready(Err(error)),
            // Taken, even when the transport has no room for it yet.
            Poll::Ready(Ok(())) | Poll::Pending => Poll::Ready(Ok(taken.len())),
        }
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.get_mut().poll_flush_out(cx)
    }

    /// Says Close, then shuts the transport underneath.
    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        ready!(this.poll_flush_out(cx))?;
        if !this.said_close {
            let code = match this.frames.end {
                Some(End::Fault(code)) => code,
                _ => CloseCode::Normal,
            };
            this.say_close(Some(code))?;
            ready!(this.poll_flush_out(cx))?;
        }
        Pin::new(&mut this.stream).poll_shutdown(cx)
    }
}
