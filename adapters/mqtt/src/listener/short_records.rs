//! Writes TLS 1.2 records that fit into the buffers of small devices.
//!
//! Firmware often has room for only 512 to 2,048 bytes of a record, and drops the connection at a
//! larger one. It asks for short records (RFC 6066 §4), but rustls neither grants nor shows that
//! request. So every TLS 1.2 client gets the shortest size. Stacks with TLS 1.3 have more memory.
//!
//! rustls's `max_fragment_size` would also split the handshake messages, which older versions of
//! Mbed TLS cannot join.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::io::AsyncWrite;
use tokio_rustls::rustls::ProtocolVersion;
use weida_net::ServerStream;
use weida_net::accept::BoundedSocket;

/// The least plaintext per record for which a client can ask.
const RECORD_BYTES: usize = 512;

/// Like [`AsyncWrite::poll_write`]. The caller must flush.
pub(super) fn poll_write(
    tls: &mut ServerStream<BoundedSocket>,
    cx: &mut Context<'_>,
    bytes: &[u8],
) -> Poll<io::Result<usize>> {
    let is_tls12 = tls.session().protocol_version() == Some(ProtocolVersion::TLSv1_2);
    if !is_tls12 || bytes.len() <= RECORD_BYTES {
        return Pin::new(tls).poll_write(cx, bytes);
    }
    tls.poll_write_records(cx, bytes, RECORD_BYTES)
}
