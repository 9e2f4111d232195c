//! Writes TLS 1.2 records that fit into the buffers of small devices.
//!
//! Firmware often has room for only 512 to 2,048 bytes of a record, and drops the connection at a
//! larger one. It asks for short records (RFC 6066 §4), but rustls neither grants nor shows that
//! request. So every TLS 1.2 client gets the shortest size. Stacks with TLS 1.3 have more memory.
//!
//! rustls's `max_fragment_size` would also split the handshake messages, which older versions of
//! Mbed TLS cannot join.

use std::io::{self, Write};
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::io::AsyncWrite;
use tokio_rustls::rustls::ProtocolVersion;
use tokio_rustls::server::TlsStream;
use weida_net::accept::BoundedSocket;

/// The least plaintext per record for which a client can ask.
const RECORD_BYTES: usize = 512;

/// Like [`AsyncWrite::poll_write`]. The caller must flush.
pub(super) fn poll_write(
    tls: &mut TlsStream<BoundedSocket>,
    cx: &mut Context<'_>,
    bytes: &[u8],
) -> Poll<io::Result<usize>> {
    let is_tls12 = tls.get_ref().1.protocol_version() == Some(ProtocolVersion::TLSv1_2);
    if !is_tls12 || bytes.len() <= RECORD_BYTES {
        return Pin::new(tls).poll_write(cx, bytes);
    }
    loop {
        // Each write to the session makes a record. The flush sends many in one system call.
        let mut written = 0;
        for record in bytes.chunks(RECORD_BYTES) {
            let accepted = tls.get_mut().1.writer().write(record)?;
            written += accepted;
            if accepted < record.len() {
                break;
            }
        }
        let flushed = Pin::new(&mut *tls).poll_flush(cx)?;
        if written > 0 {
            return Poll::Ready(Ok(written));
        }
        if flushed.is_pending() {
            return Poll::Pending;
        }
    }
}
