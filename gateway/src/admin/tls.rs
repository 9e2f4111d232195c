//! An admin connection with optional TLS. The handshake runs during the first read or write, so a
//! slow client does not block the accept loop.

use std::io;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpStream, UnixStream};
use tokio_util::either::Either;
use weida_engine::BoxFuture;
use weida_net::{ServerStream, ServerTls, TlsClient};

pub(super) type Stream = Either<TcpStream, UnixStream>;

/// A plaintext or TLS stream.
pub(super) enum MaybeTlsStream {
    Plain(Stream),
    /// The TLS handshake is in progress.
    Handshaking(BoxFuture<'static, io::Result<ServerStream<Stream>>>),
    Tls(Box<ServerStream<Stream>>),
}

impl MaybeTlsStream {
    /// Wraps `stream`, in TLS if `tls` is given. `client` is set before any data is read.
    pub(super) fn new(
        stream: Stream,
        tls: Option<ServerTls>,
        client: Arc<OnceLock<TlsClient>>,
    ) -> Self {
        let Some(tls) = tls else {
            return Self::Plain(stream);
        };
        Self::Handshaking(Box::pin(async move {
            let (stream, accepted) = tls.accept(stream).await?;
            client.get_or_init(|| accepted);
            Ok(stream)
        }))
    }

    fn poll_handshake(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let Self::Handshaking(handshake) = self else {
            return Poll::Ready(Ok(()));
        };
        let stream = ready!(handshake.as_mut().poll(cx)).inspect_err(|error| {
            // A completed future must not be polled again, so later calls get a copy of the error.
            let kind = error.kind();
            *handshake = Box::pin(std::future::ready(Err(kind.into())));
        })?;
        *self = Self::Tls(Box::new(stream));
        Poll::Ready(Ok(()))
    }
}

impl AsyncRead for MaybeTlsStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        ready!(self.poll_handshake(cx))?;
        match &mut *self {
            Self::Plain(stream) => Pin::new(stream).poll_read(cx, buf),
            Self::Tls(stream) => Pin::new(stream).poll_read(cx, buf),
            Self::Handshaking(..) => Poll::Pending,
        }
    }
}

impl AsyncWrite for MaybeTlsStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_handshake(cx))?;
        match &mut *self {
            Self::Plain(stream) => Pin::new(stream).poll_write(cx, buf),
            Self::Tls(stream) => Pin::new(stream).poll_write(cx, buf),
            Self::Handshaking(..) => Poll::Pending,
        }
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &mut *self {
            Self::Plain(stream) => Pin::new(stream).poll_flush(cx),
            Self::Tls(stream) => Pin::new(stream).poll_flush(cx),
            // Nothing was written yet.
            Self::Handshaking(..) => Poll::Ready(Ok(())),
        }
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &mut *self {
            Self::Plain(stream) => Pin::new(stream).poll_shutdown(cx),
            Self::Tls(stream) => Pin::new(stream).poll_shutdown(cx),
            // Dropping the stream closes it.
            Self::Handshaking(..) => Poll::Ready(Ok(())),
        }
    }
}
