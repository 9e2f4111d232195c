//! An admin connection with optional TLS. The handshake runs during the first read or write, so a
//! slow client does not block the accept loop.

use std::io;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};

use sha2::{Digest, Sha256};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpStream, UnixStream};
use tokio_rustls::server::TlsStream;
use tokio_rustls::{Accept, TlsAcceptor};
use tokio_util::either::Either;

pub(super) type Stream = Either<TcpStream, UnixStream>;

/// SHA-256 of the verified client certificate.
pub(super) type CertificateDigest = Arc<OnceLock<[u8; 32]>>;

/// A plaintext or TLS stream.
pub(super) enum MaybeTlsStream {
    Plain(Stream),
    /// The TLS handshake is in progress.
    Handshaking(Box<Accept<Stream>>, CertificateDigest),
    Tls(Box<TlsStream<Stream>>),
}

impl MaybeTlsStream {
    /// Wraps `stream`, in TLS if `tls` is given. The digest of the client certificate is stored in
    /// `digest` before any data is read.
    pub(super) fn new(
        stream: Stream,
        tls: Option<&TlsAcceptor>,
        digest: &CertificateDigest,
    ) -> Self {
        match tls {
            None => Self::Plain(stream),
            Some(tls) => Self::Handshaking(Box::new(tls.accept(stream)), Arc::clone(digest)),
        }
    }

    fn poll_handshake(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let Self::Handshaking(handshake, digest) = self else {
            return Poll::Ready(Ok(()));
        };
        let stream = ready!(Pin::new(&mut **handshake).poll(cx))?;
        let certificates = stream.get_ref().1.peer_certificates();
        if let Some(certificate) = certificates.and_then(|chain| chain.first()) {
            // A connection has only one handshake, so the cell is empty.
            let _: Result<(), [u8; 32]> = digest.set(Sha256::digest(certificate).into());
        }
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
