//! The transport of a broker connection.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_rustls::client::TlsStream;

use crate::certificate::end_point_hash;
use crate::{Progress, Socket, WebSocket};

/// A byte stream to a broker. TLS and WebSocket buffer what is written until it is flushed.
#[derive(Debug)]
pub enum Stream {
    /// Plain TCP.
    Tcp(Socket),
    /// TLS over TCP.
    Tls(Box<TlsStream<Socket>>),
    /// WebSocket over one of the other transports.
    WebSocket(Box<WebSocket<Self>>),
}

impl Stream {
    /// Returns whether the stream is encrypted.
    #[must_use]
    pub fn is_tls(&self) -> bool {
        match self {
            Self::Tcp(_) => false,
            Self::Tls(_) => true,
            Self::WebSocket(socket) => socket.transport().is_tls(),
        }
    }

    /// Returns the channel binding `tls-server-end-point` (RFC 5929 §4.1), if the stream has TLS and
    /// the server's certificate defines one.
    #[must_use]
    pub fn server_end_point(&self) -> Option<Vec<u8>> {
        match self {
            Self::Tcp(_) => None,
            Self::Tls(tls) => end_point_hash(tls.get_ref().1.peer_certificates()?.first()?),
            Self::WebSocket(socket) => socket.transport().server_end_point(),
        }
    }

    /// Returns the handle from which a client derives its deadlines.
    #[must_use]
    pub fn progress(&self) -> Progress {
        match self {
            Self::Tcp(socket) => socket.progress().clone(),
            Self::Tls(tls) => tls.get_ref().0.progress().clone(),
            Self::WebSocket(socket) => socket.transport().progress(),
        }
    }
}

/// Calls a polling method of the transport.
macro_rules! delegate {
    ($stream:expr, $method:ident($($argument:expr),*)) => {
        match $stream.get_mut() {
            Stream::Tcp(tcp) => Pin::new(tcp).$method($($argument),*),
            Stream::Tls(tls) => Pin::new(&mut **tls).$method($($argument),*),
            Stream::WebSocket(socket) => Pin::new(&mut **socket).$method($($argument),*),
        }
    };
}

impl AsyncRead for Stream {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        delegate!(self, poll_read(cx, buf))
    }
}

impl AsyncWrite for Stream {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        delegate!(self, poll_write(cx, bytes))
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        delegate!(self, poll_write_vectored(cx, slices))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        delegate!(self, poll_flush(cx))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        delegate!(self, poll_shutdown(cx))
    }
}
