//! Opens TCP, TLS and WebSocket streams.

use std::io;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt};
use rustls::{AlertDescription, CertificateError, OtherError};
use rustls_pki_types::ServerName;
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpStream, lookup_host};
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tracing::debug;
use weida_bridge::config::ClientTlsConfig;

use crate::tls::verifier::CertificateRefusal;
use crate::{BrokerUrl, Disconnect, DisconnectKind, Stream, tls, websocket};

/// The delay before the next IP address of a host is tried as well (RFC 8305 §5).
const ATTEMPT_DELAY: Duration = Duration::from_millis(250);

#[cfg(feature = "test-util")]
static HOSTS: std::sync::LazyLock<arc_swap::ArcSwap<std::collections::HashMap<String, u16>>> =
    std::sync::LazyLock::new(Default::default);

/// Sends this process's next connections to `host` to a loopback port, as a DNS change would.
#[cfg(feature = "test-util")]
pub fn set_host(host: &str, port: u16) {
    HOSTS.rcu(|hosts| {
        let mut hosts = (**hosts).clone();
        hosts.insert(host.to_owned(), port);
        hosts
    });
}

/// Connects to `url`, and performs the TLS and WebSocket handshakes that its scheme requires.
///
/// `alpn` has the protocol's ALPN name, which is offered if `tls.alpn` is `true`. Use
/// [`with_timeout`] to bound the call.
///
/// # Errors
///
/// Returns the errors of [`connect_tcp`] and [`start_tls`], and [`DisconnectKind::Handshake`] if
/// the server refuses the WebSocket upgrade.
pub async fn dial(
    url: &BrokerUrl,
    config: Option<&ClientTlsConfig>,
    alpn: &[&[u8]],
) -> Result<Stream, Disconnect> {
    const HTTP: &[&[u8]] = &[b"http/1.1"];
    let alpn = if url.websocket.is_some() { HTTP } else { alpn };
    let socket = connect_tcp(&url.host, url.port).await?;
    let stream = match url.tls {
        true => Stream::Tls(start_tls(socket, &url.host, config, alpn).await?),
        false => Stream::Tcp(socket),
    };
    let Some(target) = &url.websocket else {
        return Ok(stream);
    };
    let socket = Box::pin(websocket::upgrade(stream, url, target)).await?;
    Ok(Stream::WebSocket(Box::new(socket)))
}

/// Runs a connection attempt for at most `limit`.
///
/// # Errors
///
/// Returns the attempt's error, or [`Disconnect::TIMED_OUT`].
pub async fn with_timeout<T>(
    limit: Duration,
    attempt: impl Future<Output = Result<T, Disconnect>>,
) -> Result<T, Disconnect> {
    let result = timeout(limit, attempt).await;
    result.unwrap_or(Err(Disconnect::TIMED_OUT))
}

/// Connects to the first IP address of `host` that accepts. Attempts overlap, so an address that
/// does not respond does not block the others.
///
/// # Errors
///
/// Returns [`DisconnectKind::Unreachable`] with the error of the last attempt.
pub async fn connect_tcp(host: &str, port: u16) -> Result<TcpStream, Disconnect> {
    #[cfg(feature = "test-util")]
    let (host, port) = HOSTS
        .load()
        .get(host)
        .map_or((host, port), |port| ("127.0.0.1", *port));
    // Resolver errors have no `ErrorKind` of their own.
    let not_found = |error| unreachable(&io::Error::new(io::ErrorKind::NotFound, error));
    let mut addresses = lookup_host((host, port))
        .await
        .map_err(not_found)?
        .peekable();
    let mut attempts = FuturesUnordered::new();
    let mut last_error = io::Error::from(io::ErrorKind::NotFound);
    loop {
        attempts.extend(addresses.next().map(TcpStream::connect));
        tokio::select! {
            result = attempts.next() => match result {
                Some(Ok(socket)) => {
                    configure_socket(&socket);
                    return Ok(socket);
                }
                Some(Err(error)) => last_error = error,
                None => return Err(unreachable(&last_error)),
            },
            () = sleep(ATTEMPT_DELAY), if addresses.peek().is_some() => {}
        }
    }
}

/// Disables Nagle's algorithm and enables TCP keepalive, which detects a dead peer in two minutes.
pub fn configure_socket(socket: impl AsFd) {
    let keepalive = TcpKeepalive::new()
        .with_time(Duration::from_secs(60))
        .with_interval(Duration::from_secs(15))
        .with_retries(4);
    let socket = SockRef::from(&socket);
    let result = socket.set_tcp_nodelay(true);
    if let Err(error) = result.and_then(|()| socket.set_tcp_keepalive(&keepalive)) {
        debug!(%error, "failed to set socket options");
    }
}

/// Performs a client's TLS handshake on an open stream.
///
/// The files of `config` are read on every call, so a reconnect picks up renewed certificates.
/// `alpn` is offered if `tls.alpn` is `true`.
///
/// # Errors
///
/// Returns [`DisconnectKind::Tls`] if a file is unusable or the handshake fails.
pub async fn start_tls<S: AsyncRead + AsyncWrite + Unpin>(
    stream: S,
    host: &str,
    config: Option<&ClientTlsConfig>,
    alpn: &[&[u8]],
) -> Result<Box<TlsStream<S>>, Disconnect> {
    let name = config.and_then(|config| config.server_name.as_deref());
    let name = ServerName::try_from(name.unwrap_or(host).to_owned())
        .map_err(|error| Disconnect::from_tls_error(&io::Error::other(error)))?;
    let connector = tls::broker_config(config, alpn).map(Arc::new);
    let connector = connector.map(TlsConnector::from).map_err(|error| {
        Disconnect::new(
            DisconnectKind::Tls,
            "failed to load the TLS files for this broker",
        )
        .with_detail(error)
        .broken()
    })?;
    match Box::pin(connector.connect(name, stream)).await {
        Ok(stream) => Ok(Box::new(stream)),
        Err(error) => Err(Disconnect::from_tls_error(&error)),
    }
}

fn unreachable(error: &io::Error) -> Disconnect {
    let reason = match error.kind() {
        io::ErrorKind::ConnectionRefused => "the broker cannot be reached: connection refused",
        io::ErrorKind::NotFound => "the broker cannot be reached: host name not found",
        io::ErrorKind::HostUnreachable | io::ErrorKind::NetworkUnreachable => {
            "the broker cannot be reached: no route to host"
        }
        _ => "the broker cannot be reached",
    };
    let disconnect = Disconnect::new(DisconnectKind::Unreachable, reason);
    match error.kind() {
        // The system's text would only repeat the reason.
        io::ErrorKind::ConnectionRefused => disconnect,
        _ => disconnect.with_detail(error),
    }
}

impl Disconnect {
    /// Describes a failed TLS handshake.
    ///
    /// With TLS 1.3, a rejected client certificate is reported by the first read after the
    /// handshake. Pass that error here too.
    #[must_use]
    pub fn from_tls_error(error: &io::Error) -> Self {
        use rustls::Error::{AlertReceived, InvalidCertificate, Other, PeerIncompatible};
        let cause = error.get_ref().and_then(|inner| inner.downcast_ref());
        if let Some(Other(OtherError(other))) = cause
            && let Some(CertificateRefusal { reason, detail }) = other.downcast_ref()
        {
            return Self::new(DisconnectKind::Tls, reason).with_detail(detail);
        }
        let reason = match cause {
            Some(InvalidCertificate(CertificateError::BadSignature)) => {
                "the broker does not have its certificate's key, or the key is RSA with fewer than \
                 2048 bits"
            }
            Some(InvalidCertificate(_)) => "the broker's certificate is not trusted",
            Some(PeerIncompatible(_) | AlertReceived(AlertDescription::ProtocolVersion)) => {
                "the broker offers no compatible TLS 1.2 or 1.3 configuration"
            }
            Some(AlertReceived(AlertDescription::CertificateRequired)) => {
                "the broker requires a client certificate"
            }
            _ => "the TLS handshake with the broker failed",
        };
        Self::new(DisconnectKind::Tls, reason).with_detail(error)
    }
}

/// Lengthens the kernel's queue of connections to accept, which `std` limits to 128. When a flood
/// fills that queue, a client has to wait a second for its SYN to be sent again.
///
/// # Errors
///
/// Fails if the socket cannot listen.
pub fn extend_backlog(listener: &std::net::TcpListener) -> io::Result<()> {
    SockRef::from(listener).listen(4096)
}
