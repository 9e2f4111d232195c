//! Accepts admin connections, and limits their number and lifetime.

use std::fmt;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::extract::connect_info::Connected;
use axum::extract::{ConnectInfo, Request};
use axum::http::header::CONNECTION;
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};
use axum::serve::IncomingStream;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, UnixListener};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, Sleep};
use tokio_util::either::Either;
use tokio_util::sync::WaitForCancellationFutureOwned;
use weida_engine::access::auth::{Admission, Permit};
use weida_engine::config::{Count, Limits};
use weida_net::{ServerTls, TlsClient};

use super::tls::{MaybeTlsStream, Stream};

/// Maximum number of connections that have made no authorized request.
const MAX_PENDING: u64 = 256;
/// Maximum number of bytes read from such a connection.
const MAX_PENDING_BYTES: usize = 64 << 10;
/// Time allowed to send a complete request, so that slow clients cannot lock out probes.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a connection lasts after its first request.
pub(crate) const CONNECTION_LIFETIME: Duration = Duration::from_secs(30);
/// A request on a connection that is older than this is its last.
const REUSE_TIME: Duration = Duration::from_secs(20);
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
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Origin {
    Net(SocketAddr),
    Local { uid: u32 },
}

impl Origin {
    pub(super) const fn ip(self) -> Option<IpAddr> {
        match self {
            Self::Net(address) => Some(address.ip()),
            Self::Local { .. } => None,
        }
    }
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
    admission: Arc<Admission>,
    /// The slots of authorized connections.
    slots: Arc<Semaphore>,
}

impl AdminListener {
    pub(super) fn new(socket: AdminSocket, max_connections: usize) -> Self {
        Self {
            socket,
            certificates: None,
            admission: Admission::new(
                &Limits {
                    max_handshakes: Count::new(MAX_PENDING),
                    // Each request may use a new connection, and a flood must not lock out an operator
                    // at the same address.
                    max_connections_per_ip: Some(Count::new(1_000_000)),
                    new_connections_per_second_per_ip: Some(Count::new(1_000_000)),
                    ..Limits::default()
                },
                // Connections without a token do not borrow the slots of authorized ones.
                0,
            ),
            slots: Arc::new(Semaphore::new(max_connections)),
        }
    }

    /// Enables TLS if certificates are given.
    pub(super) fn with_tls(mut self, certificates: Option<ServerTls>) -> Self {
        self.certificates = certificates;
        self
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
            let Ok(permit) = self.admission.admit(origin.ip()) else {
                continue;
            };
            let evicted = Box::pin(permit.evicted());
            let client = ClientInfo {
                slot: Some(Arc::new(ConnectionSlot {
                    permit,
                    slots: Arc::clone(&self.slots),
                    authorized: OnceLock::new(),
                })),
                ..ClientInfo::new(origin)
            };
            let tls = self.certificates.clone();
            let connection = TimedConnection {
                stream: MaybeTlsStream::new(stream, tls, Arc::clone(&client.tls)),
                deadline: Box::pin(tokio::time::sleep(REQUEST_TIMEOUT)),
                response_timeout: Some(CONNECTION_LIFETIME),
                client: client.clone(),
                evicted,
                read_bytes: 0,
            };
            return (connection, client);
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
pub(crate) struct ClientInfo {
    pub(crate) origin: Origin,
    /// Set once the complete request has arrived.
    request_received: Arc<AtomicBool>,
    accepted_at: Instant,
    /// Set when the last request begins, until the lifetime has been extended for it.
    is_last_request: Arc<AtomicBool>,
    /// Additional connection lifetime, set by a handler that streams its response.
    pub(crate) extra_lifetime: Arc<OnceLock<Duration>>,
    /// Set after the TLS handshake.
    pub(crate) tls: Arc<OnceLock<TlsClient>>,
    slot: Option<Arc<ConnectionSlot>>,
}

/// A connection's share of its listener's limits.
#[derive(Debug)]
struct ConnectionSlot {
    permit: Permit,
    slots: Arc<Semaphore>,
    authorized: OnceLock<OwnedSemaphorePermit>,
}

impl ClientInfo {
    pub(crate) fn new(origin: Origin) -> Self {
        Self {
            origin,
            request_received: Arc::default(),
            accepted_at: Instant::now(),
            is_last_request: Arc::default(),
            extra_lifetime: Arc::default(),
            tls: Arc::default(),
            slot: None,
        }
    }

    /// Protects the connection of an authorized caller from eviction. Returns `false` if there are
    /// too many such connections.
    pub(super) fn mark_authorized(&self) -> bool {
        let Some(slot) = &self.slot else {
            return true;
        };
        if !self.is_pending() {
            return true;
        }
        let Ok(acquired) = Arc::clone(&slot.slots).try_acquire_owned() else {
            return false;
        };
        slot.authorized.get_or_init(|| acquired);
        slot.permit.logged_in(true);
        true
    }

    fn is_pending(&self) -> bool {
        self.slot
            .as_ref()
            .is_some_and(|slot| slot.authorized.get().is_none())
    }

    /// Keeps the connection open while any number of stored messages is read or discarded.
    pub(super) fn wait_for_discard(&self) {
        self.extra_lifetime.get_or_init(|| super::DISCARD_TIMEOUT);
    }

    /// Marks the request as complete, which ends the request timeout.
    pub(super) fn mark_request_received(&self) {
        self.request_received.store(true, Ordering::Relaxed);
    }
}

/// Makes a request on an old connection its last, and gives it time to finish. The end of the
/// connection's lifetime would otherwise cut the response short.
pub(super) async fn close_old_connection(request: Request, next: Next) -> Response {
    let client = request.extensions().get::<ConnectInfo<ClientInfo>>();
    let Some(client) = client.filter(|client| client.accepted_at.elapsed() >= REUSE_TIME) else {
        return next.run(request).await;
    };
    client.is_last_request.store(true, Ordering::Relaxed);
    ([(CONNECTION, "close")], next.run(request).await).into_response()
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
    client: ClientInfo,
    evicted: Pin<Box<WaitForCancellationFutureOwned>>,
    read_bytes: usize,
}

impl TimedConnection {
    /// Returns an error once the lifetime has expired, so that a slow client cannot hold a
    /// connection permit.
    fn poll_expired(&mut self, cx: &mut Context<'_>) -> Poll<io::Error> {
        if self.client.is_pending()
            && (self.read_bytes > MAX_PENDING_BYTES || self.evicted.as_mut().poll(cx).is_ready())
        {
            return Poll::Ready(io::ErrorKind::ConnectionAborted.into());
        }
        if self.deadline.as_mut().poll(cx).is_pending() {
            return Poll::Pending;
        }
        if self.client.request_received.load(Ordering::Relaxed)
            && let Some(lifetime) = self.response_timeout.take()
        {
            self.deadline.as_mut().reset(Instant::now() + lifetime);
            return self.poll_expired(cx);
        }
        if self.client.is_last_request.swap(false, Ordering::Relaxed) {
            self.deadline
                .as_mut()
                .reset(Instant::now() + CONNECTION_LIFETIME);
            return self.poll_expired(cx);
        }
        let extension = std::mem::take(&mut self.client.extra_lifetime);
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
        let before = buf.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(cx, buf))?;
        self.read_bytes += buf.filled().len() - before;
        Poll::Ready(Ok(()))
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
    use axum::Router;
    use axum::body::Body;
    use axum::middleware::from_fn;
    use futures_util::FutureExt as _;
    use hyper::service::Service as _;
    use hyper_util::service::TowerToHyperService;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::UnixStream;
    use tokio::time::sleep;
    use tokio_util::sync::CancellationToken;

    use super::*;

    /// Returns a new connection and its other end.
    fn accept(client: &ClientInfo) -> (TimedConnection, UnixStream) {
        let (stream, peer) = UnixStream::pair().unwrap();
        let connection = TimedConnection {
            stream: MaybeTlsStream::Plain(Either::Right(stream)),
            deadline: Box::pin(sleep(REQUEST_TIMEOUT)),
            response_timeout: Some(CONNECTION_LIFETIME),
            client: client.clone(),
            evicted: Box::pin(CancellationToken::new().cancelled_owned()),
            read_bytes: 0,
        };
        (connection, peer)
    }

    #[tokio::test(start_paused = true)]
    async fn late_request_is_the_last_and_has_time_to_finish() {
        let router = TowerToHyperService::new(Router::new().layer(from_fn(close_old_connection)));
        for (age, is_last, lifetime) in [(19, false, 30), (29, true, 60)] {
            let client = ClientInfo::new(Origin::Local { uid: 0 });
            let (mut connection, _peer) = accept(&client);
            // The first response starts the lifetime.
            connection.write_u8(0).now_or_never();
            sleep(Duration::from_secs(age)).await;
            let request = Request::builder().extension(ConnectInfo(client.clone()));
            let response = router.call(request.body(Body::empty()).unwrap());
            let response = response.await.unwrap();
            assert_eq!(response.headers().contains_key(CONNECTION), is_last);
            connection.read_u8().await.unwrap_err();
            assert_eq!(client.accepted_at.elapsed().as_secs(), lifetime);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn complete_request_extends_the_connection_lifetime() {
        let extended = REQUEST_TIMEOUT + CONNECTION_LIFETIME;
        for (is_complete, expected) in [(false, REQUEST_TIMEOUT), (true, extended)] {
            let client = ClientInfo::new(Origin::Local { uid: 0 });
            let (mut connection, _peer) = accept(&client);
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
