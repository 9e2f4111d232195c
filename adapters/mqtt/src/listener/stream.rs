//! The transport of a client connection: TCP, Unix socket, TLS or WebSocket.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::UnixStream;
use weida_net::accept::BoundedSocket;
use weida_net::{ServerStream, WebSocket};

use super::short_records;

/// A byte stream to a client.
#[derive(Debug)]
pub(crate) enum Stream {
    Plain(BoundedSocket),
    Unix(UnixStream),
    Tls(Box<ServerStream<BoundedSocket>>),
    /// WebSocket over one of the other transports.
    WebSocket(Box<WebSocket<Self>>),
}

impl Stream {
    /// Returns whether the transport has no closing handshake.
    pub(crate) const fn is_raw_socket(&self) -> bool {
        matches!(self, Self::Plain(_) | Self::Unix(_))
    }

    /// Calls [`enable_quickack`] if the transport is plain TCP.
    pub(crate) fn enable_quickack(&self) {
        if let Self::Plain(socket) = self {
            enable_quickack(socket);
        }
    }
}

/// Disables delayed TCP ACKs. Because of Nagle's algorithm, a client that sends its handshake in
/// several writes waits for each ACK.
#[cfg_attr(not(target_os = "linux"), expect(unused_variables))]
pub(super) fn enable_quickack(socket: &BoundedSocket) {
    // On failure, the ACK is only delayed by 40 ms.
    #[cfg(target_os = "linux")]
    let _: io::Result<()> = socket.set_quickack(true);
}

impl AsyncRead for Stream {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain(tcp) => Pin::new(tcp).poll_read(cx, buf),
            Self::Unix(unix) => Pin::new(unix).poll_read(cx, buf),
            Self::Tls(tls) => Pin::new(&mut **tls).poll_read(cx, buf),
            Self::WebSocket(socket) => Pin::new(&mut **socket).poll_read(cx, buf),
        }
    }
}

impl AsyncWrite for Stream {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Self::Plain(tcp) => Pin::new(tcp).poll_write(cx, bytes),
            Self::Unix(unix) => Pin::new(unix).poll_write(cx, bytes),
            Self::Tls(tls) => short_records::poll_write(tls, cx, bytes),
            Self::WebSocket(socket) => Pin::new(&mut **socket).poll_write(cx, bytes),
        }
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain(tcp) => Pin::new(tcp).poll_flush(cx),
            Self::Unix(unix) => Pin::new(unix).poll_flush(cx),
            Self::Tls(tls) => Pin::new(&mut **tls).poll_flush(cx),
            Self::WebSocket(socket) => Pin::new(&mut **socket).poll_flush(cx),
        }
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain(tcp) => Pin::new(tcp).poll_shutdown(cx),
            Self::Unix(unix) => Pin::new(unix).poll_shutdown(cx),
            Self::Tls(tls) => Pin::new(&mut **tls).poll_shutdown(cx),
            Self::WebSocket(socket) => Pin::new(&mut **socket).poll_shutdown(cx),
        }
    }
}
