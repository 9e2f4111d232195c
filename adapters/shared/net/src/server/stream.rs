//! An accepted TLS connection.

use std::io::{self, IoSlice, Write as _};
use std::pin::Pin;
use std::task::{Context, Poll};

use rustls::ServerConnection;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_rustls::server::TlsStream;

use super::memory::RecordMeter;

/// The least and the most output that waits in rustls while the socket is full.
const MIN_OUTPUT_BYTES: usize = 4 << 10;
const MAX_OUTPUT_BYTES: usize = 64 << 10;
/// That output is this part of what the socket has lately taken without a wait. So a slow client
/// holds little, and a fast one gets large writes.
const OUTPUT_DIVISOR: usize = 8;

/// The stream of a TLS client. It buffers what is written until it is flushed.
///
/// [`TlsClient::charge_to`](super::TlsClient::charge_to) charges its buffers to a login. A read may
/// then wait for memory.
#[derive(Debug)]
pub struct ServerStream<S> {
    tls: TlsStream<RecordMeter<S>>,
    /// The bytes written, halved each time that the socket becomes full.
    written: usize,
    output_limit: usize,
    /// The bytes that are charged for output in rustls.
    output: usize,
}

impl<S> ServerStream<S> {
    pub(crate) fn socket(&self) -> &S {
        &self.tls.get_ref().0.stream
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> ServerStream<S> {
    pub(super) fn new(mut tls: TlsStream<RecordMeter<S>>) -> Self {
        tls.get_mut().0.record_delivery();
        Self {
            tls,
            written: 0,
            output_limit: MIN_OUTPUT_BYTES,
            output: 0,
        }
    }

    /// Returns what the handshake has negotiated.
    pub fn session(&self) -> &ServerConnection {
        self.tls.get_ref().1
    }

    /// Like [`AsyncWrite::poll_write`], but with at most `record_bytes` of plaintext per record.
    pub fn poll_write_records(
        &mut self,
        cx: &mut Context<'_>,
        bytes: &[u8],
        record_bytes: usize,
    ) -> Poll<io::Result<usize>> {
        self.poll_output(|tls| {
            let tls = tls.get_mut();
            loop {
                // Each write to the session makes a record. The flush sends many in one system call.
                let mut written = 0;
                for record in bytes.chunks(record_bytes) {
                    let accepted = tls.get_mut().1.writer().write(record)?;
                    written += accepted;
                    if accepted < record.len() {
                        break;
                    }
                }
                let flushed = Pin::new(&mut *tls).poll_flush(cx)?;
                if written > 0 || bytes.is_empty() {
                    return Poll::Ready(Ok(written));
                }
                if flushed.is_pending() {
                    return Poll::Pending;
                }
            }
        })
    }

    /// Calls `write` within the limit for output, and charges what it leaves in rustls.
    fn poll_output(
        &mut self,
        write: impl FnOnce(Pin<&mut TlsStream<RecordMeter<S>>>) -> Poll<io::Result<usize>>,
    ) -> Poll<io::Result<usize>> {
        let (meter, session) = self.tls.get_mut();
        let wanted = (self.written / OUTPUT_DIVISOR).clamp(MIN_OUTPUT_BYTES, MAX_OUTPUT_BYTES);
        self.output_limit = if wanted > MIN_OUTPUT_BYTES && meter.memory.lock().has_room() {
            wanted
        } else {
            MIN_OUTPUT_BYTES
        };
        session.set_buffer_limit(Some(self.output_limit));
        let result = write(Pin::new(&mut self.tls));
        if let Poll::Ready(Ok(bytes)) = result {
            self.written = (self.written + bytes).min(2 * OUTPUT_DIVISOR * MAX_OUTPUT_BYTES);
        }
        self.charge_output();
        result
    }

    fn charge_output(&mut self) {
        let (meter, session) = self.tls.get_ref();
        let output = if session.wants_write() {
            self.output.max(self.output_limit)
        } else {
            0
        };
        if output == self.output {
            return;
        }
        if self.output == 0 {
            self.written /= 2;
        }
        self.output = output;
        meter.memory.lock().set_output(output);
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncRead for ServerStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let room = buf.remaining();
        let result = Pin::new(&mut self.tls).poll_read(cx, buf);
        if buf.remaining() < room {
            self.tls.get_mut().0.record_delivery();
        }
        result
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for ServerStream<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_output(|tls| tls.poll_write(cx, bytes))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.poll_output(|tls| tls.poll_write_vectored(cx, slices))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let result = Pin::new(&mut self.tls).poll_flush(cx);
        self.charge_output();
        result
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.tls).poll_shutdown(cx)
    }
}
