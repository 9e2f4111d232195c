//! Accepts admin connections, and limits their number and lifetime.

use std::collections::VecDeque;
use std::fmt;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};
use std::time::Duration;

use axum::extract::connect_info::Connected;
use axum::serve::IncomingStream;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, UnixListener};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, Sleep};
use tokio_util::either::Either;
use weida_net::ServerTls;

use super::tls::{CertificateDigest, MaybeTlsStream, Stream};
use crate::topology::state::GatewayState;

/// Response to a connection over the limit, so that the client fails instead of hanging.
const UNAVAILABLE_RESPONSE: &[u8] =
    b"HTTP/1.1 503 Service Unavailable\r\ncontent-length: 0\r\nconnection: close\r\n\r\n";
/// Maximum number of rejected connections kept half-open. The oldest is closed first.
const MAX_REJECTED: usize = 16;
/// Time allowed to send a complete request, so that slow clients cannot lock out probes.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// Delay after an accept error such as "too many open files".
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// A listening socket of the admin server.
#[derive(Debug)]
pub(super) enum AdminSocket {
    Tcp(TcpListener),
    Unix(UnixListener),
}

impl AdminSocket {
    async fn accept(&self) -> io::Result<(Stream, Origin)> {
        match self {
            Self::Tcp(listener) => {
                let (stream, origin) = listener.accept().await?;
                Ok((Either::Left(stream), Origin::Net(origin)))
            }
            Self::Unix(listener) => {
                let (stream, _) = listener.accept().await?;
                let uid = stream.peer_cred()?.uid();
                Ok((Either::Right(stream), Origin::Local { uid }))
            }
        }
    }
}

/// The origin of a request: a remote address, used for throttling and never as an identity, or the
/// user ID that the kernel reports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Origin {
    Net(SocketAddr),
    Local { uid: u32 },
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Net(address) => address.fmt(f),
            Self::Local { uid } => write!(f, "uid {uid}"),
        }
    }
}

/// A listener that limits the number of concurrent connections.
#[derive(Debug)]
pub(super) struct AdminListener {
    socket: AdminSocket,
    /// The server certificates, if TLS is enabled.
    certificates: Option<ServerTls>,
    state: Arc<GatewayState>,
    permits: Arc<Semaphore>,
    lifetime: Duration,
    /// Rejected, half-closed connections. Closing one at once would reset it, which could discard
    /// the 503 response.
    rejected: VecDeque<Stream>,
}

impl AdminListener {
    pub(super) fn new(
        socket: AdminSocket,
        state: Arc<GatewayState>,
        max_connections: usize,
        lifetime: Duration,
    ) -> Self {
        Self {
            socket,
            certificates: None,
            state,
            permits: Arc::new(Semaphore::new(max_connections)),
            lifetime,
            rejected: VecDeque::with_capacity(MAX_REJECTED),
        }
    }

    /// Enables TLS if certificates are given.
    pub(super) fn with_tls(mut self, certificates: Option<ServerTls>) -> Self {
        self.certificates = certificates;
        self
    }

    /// Responds with 503, which always fits in the send buffer of a new socket.
    fn reject(&mut self, stream: Stream) {
        self.state.requests().count_rejected_connection();
        let (_written, socket) = match &stream {
            Either::Left(stream) => (
                stream.try_write(UNAVAILABLE_RESPONSE),
                socket2::SockRef::from(stream),
            ),
            Either::Right(stream) => (
                stream.try_write(UNAVAILABLE_RESPONSE),
                socket2::SockRef::from(stream),
            ),
        };
        let _: io::Result<()> = socket.shutdown(std::net::Shutdown::Write);
        if self.rejected.len() == MAX_REJECTED {
            self.rejected.pop_front();
        }
        self.rejected.push_back(stream);
    }
}

impl axum::serve::Listener for AdminListener {
    type Io = TimedConnection;
    type Addr = ClientInfo;

    async fn accept(&mut self) -> (TimedConnection, ClientInfo) {
        loop {
            let (stream, origin) = match self.socket.accept().await {
                Ok(accepted) => accepted,
                Err(_temporary) => {
                    tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                    continue;
                }
            };
            match Arc::clone(&self.permits).try_acquire_owned() {
                Ok(permit) => {
                    let client = ClientInfo::new(origin);
                    let tls = self.certificates.as_ref().map(ServerTls::acceptor);
                    let connection = TimedConnection {
                        stream: MaybeTlsStream::new(stream, tls.as_ref(), &client.certificate),
                        deadline: Box::pin(tokio::time::sleep(self.lifetime.min(REQUEST_TIMEOUT))),
                        response_timeout: Some(self.lifetime),
                        request_received: Arc::clone(&client.request_received),
                        extra_lifetime: Arc::clone(&client.extra_lifetime),
                        _permit: permit,
                    };
                    return (connection, client);
                }
                Err(_full) => self.reject(stream),
            }
        }
    }

    fn local_addr(&self) -> io::Result<ClientInfo> {
        let origin = match &self.socket {
            AdminSocket::Tcp(listener) => Origin::Net(listener.local_addr()?),
            AdminSocket::Unix(_) => Origin::Local { uid: 0 },
        };
        Ok(ClientInfo::new(origin))
    }
}

/// Per-connection information shared between the connection and the request handlers.
#[derive(Clone, Debug)]
pub(super) struct ClientInfo {
    pub(super) origin: Origin,
    /// Set once the complete request has arrived.
    request_received: Arc<AtomicBool>,
    /// Additional connection lifetime, set by a handler that streams its response.
    pub(super) extra_lifetime: Arc<OnceLock<Duration>>,
    /// Digest of the client certificate, set after the TLS handshake.
    pub(super) certificate: CertificateDigest,
}

impl ClientInfo {
    pub(super) fn new(origin: Origin) -> Self {
        Self {
            origin,
            request_received: Arc::default(),
            extra_lifetime: Arc::default(),
            certificate: CertificateDigest::default(),
        }
    }

    /// Marks the request as complete, which ends the request timeout.
    pub(super) fn mark_request_received(&self) {
        self.request_received.store(true, Ordering::Relaxed);
    }
}

impl Connected<IncomingStream<'_, AdminListener>> for ClientInfo {
    fn connect_info(stream: IncomingStream<'_, AdminListener>) -> Self {
        stream.remote_addr().clone()
    }
}

/// A connection that fails with a timeout when its lifetime expires.
pub(super) struct TimedConnection {
    stream: MaybeTlsStream,
    deadline: Pin<Box<Sleep>>,
    /// Lifetime that starts when the request is complete or the response begins. `None` once
    /// applied.
    response_timeout: Option<Duration>,
    /// Whether the complete request has arrived. Checked when the deadline expires.
    request_received: Arc<AtomicBool>,
    /// Extra lifetime for a streaming response. Checked when the deadline expires.
    extra_lifetime: Arc<OnceLock<Duration>>,
    _permit: OwnedSemaphorePermit,
}

impl TimedConnection {
    /// Returns an error once the lifetime has expired, so that a slow client cannot hold a
    /// connection permit.
    fn poll_expired(&mut self, cx: &mut Context<'_>) -> Poll<io::Error> {
        if self.deadline.as_mut().poll(cx).is_pending() {
            return Poll::Pending;
        }
        if self.request_received.load(Ordering::Relaxed)
            && let Some(lifetime) = self.response_timeout.take()
        {
            self.deadline.as_mut().reset(Instant::now() + lifetime);
            return self.poll_expired(cx);
        }
        let extension = std::mem::take(&mut self.extra_lifetime);
        if let Some(extra) = extension.get() {
            self.deadline.as_mut().reset(Instant::now() + *extra);
            return self.poll_expired(cx);
        }
        Poll::Ready(io::ErrorKind::TimedOut.into())
    }
}

impl AsyncRead for TimedConnection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if let Poll::Ready(error) = self.poll_expired(cx) {
            return Poll::Ready(Err(error));
        }
        Pin::new(&mut self.stream).poll_read(cx, buf)
    }
}

impl AsyncWrite for TimedConnection {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        if let Some(lifetime) = self.response_timeout.take() {
            self.deadline.as_mut().reset(Instant::now() + lifetime);
        }
        if let Poll::Ready(error) = self.poll_expired(cx) {
            return Poll::Ready(Err(error));
        }
        Pin::new(&mut self.stream).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt as _;
    use tokio::net::UnixStream;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn complete_request_extends_the_connection_lifetime() {
        let lifetime = Duration::from_secs(30);
        for (is_complete, expected) in
            [(false, REQUEST_TIMEOUT), (true, REQUEST_TIMEOUT + lifetime)]
        {
            let (stream, _peer) = UnixStream::pair().unwrap();
            let client = ClientInfo::new(Origin::Local { uid: 0 });
            let permits = Arc::new(Semaphore::new(1));
            let mut connection = TimedConnection {
                stream: MaybeTlsStream::Plain(Either::Right(stream)),
                deadline: Box::pin(tokio::time::sleep(REQUEST_TIMEOUT)),
                response_timeout: Some(lifetime),
                request_received: Arc::clone(&client.request_received),
                extra_lifetime: Arc::clone(&client.extra_lifetime),
                _permit: permits.try_acquire_owned().unwrap(),
            };
            if is_complete {
                client.mark_request_received();
            }
            let started = Instant::now();
            let error = connection.read_u8().await.unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::TimedOut);
            // The timer has millisecond granularity.
            assert_eq!(started.elapsed().as_secs(), expected.as_secs());
        }
    }
}
