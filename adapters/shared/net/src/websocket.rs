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

use bytes::{Buf, BufMut, BytesMut};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_util::io::poll_write_buf;
use tungstenite::protocol::frame::FrameHeader;
use tungstenite::protocol::frame::coding::{CloseCode, Control, Data, OpCode};

pub(crate) use self::client::upgrade;
use self::frames::{FrameDecoder, StreamEnd, apply_mask};

/// Maximum payload of an outgoing frame.
const FRAME_BYTES: usize = 64 << 10;
/// Maximum size of a frame's header.
const MAX_HEADER_BYTES: usize = 14;
/// Maximum number of slices that one write passes on.
const MAX_SLICES: usize = 16;

/// A transport after the WebSocket upgrade.
///
/// The server's end copies no payload. A frame's header announces the bytes of one write, so after a
/// short write the caller must write the rest, as `write_all` does.
#[derive(Debug)]
pub struct WebSocket<S> {
    stream: S,
    /// Whether this end masks its frames.
    is_client: bool,
    decoder: FrameDecoder,
    /// Encoded bytes that have not been written. Only a client has a data frame's payload here.
    out: BytesMut,
    /// The payload bytes that the current frame still lacks. No other frame may start before them.
    missing_bytes: usize,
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
            missing_bytes: 0,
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
            if self.close_sent || self.missing_bytes > 0 {
                break;
            } else if let Some(ping) = self.decoder.ping.take() {
                self.queue_frame(OpCode::Control(Control::Pong), &[IoSlice::new(&ping)])?;
            } else if let Some(StreamEnd::Closed(code)) = self.decoder.end {
                self.queue_close(code)?;
            } else {
                break;
            }
        }
        // `capacity` does not count the bytes that were written, so it cannot tell a large buffer.
        self.out = BytesMut::new();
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
        self.out.reserve(MAX_HEADER_BYTES + length);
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

    /// Starts or continues an unmasked frame, and returns the number of payload bytes written.
    fn poll_write_unmasked(
        &mut self,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let slices = || {
            slices
                .iter()
                .filter(|slice| !slice.is_empty())
                .take(MAX_SLICES)
        };
        let available = slices().map(|slice| slice.len()).sum::<usize>();
        if available == 0 {
            return Poll::Ready(Ok(0));
        }
        loop {
            ready!(self.poll_out(cx))?;
            let mut header = io::Cursor::new([0; MAX_HEADER_BYTES]);
            let mut length = self.missing_bytes;
            if length == 0 {
                length = available.min(FRAME_BYTES);
                let frame = FrameHeader {
                    opcode: OpCode::Data(Data::Binary),
                    ..FrameHeader::default()
                };
                frame
                    .format(length as u64, &mut header)
                    .map_err(io::Error::other)?;
            }
            let header = &header.get_ref()[..MAX_HEADER_BYTES - header.remaining()];
            let mut parts = [IoSlice::new(&[]); 1 + MAX_SLICES];
            parts[0] = IoSlice::new(header);
            let mut count = 1;
            let mut room = length;
            for slice in slices() {
                let part = &slice[..slice.len().min(room)];
                parts[count] = IoSlice::new(part);
                count += 1;
                room -= part.len();
            }
            let stream = Pin::new(&mut self.stream);
            let written = ready!(stream.poll_write_vectored(cx, &parts[..count]))?;
            if written == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            let payload_bytes = written.saturating_sub(header.len());
            self.missing_bytes = length - payload_bytes;
            if payload_bytes > 0 {
                return Poll::Ready(Ok(payload_bytes));
            }
            self.out.extend_from_slice(&header[written..]);
        }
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
        if !this.is_client {
            return this.poll_write_unmasked(cx, slices);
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
        // Close cannot interrupt a frame that the caller has given up.
        if !this.close_sent && this.missing_bytes == 0 {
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

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};

    use super::*;

    /// A masked Ping without a payload.
    const PING: [u8; 6] = [0x89, 0x80, 0, 0, 0, 0];

    #[tokio::test]
    async fn payload_survives_short_writes_and_pings_and_no_buffer_is_kept() {
        let payload = Vec::from_iter((0..=250).cycle().take(FRAME_BYTES + 300));
        for pipe_bytes in [7, 1000, 1 << 20] {
            let (near, far) = duplex(pipe_bytes);
            let mut server = WebSocket::server(near, usize::MAX);
            let mut client = WebSocket::client(far);
            let mut received = vec![0; payload.len()];
            let (first, second) = payload.split_at(100);
            let send = async {
                let mut unsent = Buf::chain(first, second);
                while unsent.has_remaining() {
                    server.write_buf(&mut unsent).await.unwrap();
                    server.decoder.strip(&mut PING.clone());
                    server.flush().await.unwrap();
                }
            };
            let mut read = std::pin::pin!(client.read_exact(&mut received));
            tokio::select! {
                biased;
                () = send => read.await.unwrap(),
                result = &mut read => result.unwrap(),
            };
            assert_eq!(received, payload);

            let (near, far) = duplex(pipe_bytes);
            let mut server = WebSocket::server(near, usize::MAX);
            let mut client = WebSocket::client(far);
            let send = async {
                client.write_all(&payload).await?;
                client.flush().await
            };
            tokio::try_join!(send, server.read_exact(&mut received)).unwrap();
            assert!(!client.out.try_reclaim(1));
        }
    }

    #[tokio::test]
    async fn server_copies_nothing_for_a_client_that_does_not_read() {
        let (near, _far) = duplex(1000);
        let mut server = WebSocket::server(near, usize::MAX);
        assert!(server.write_all(&[7; 5000]).now_or_never().is_none());
        assert!(!server.out.try_reclaim(1));
    }
}
