//! Opens and configures TCP sockets.

use std::io;
use std::net::SocketAddr;
use std::os::fd::AsFd;
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt};
use socket2::{SockRef, TcpKeepalive};
use tokio::net::TcpStream;
use tokio::time::sleep;
use tracing::debug;
use weida_engine::remedy;

use crate::{Disconnect, DisconnectKind, lookup_host};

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

/// Connects to the first IP address of `host` that accepts. Attempts overlap, so an address that
/// does not respond does not block the others.
///
/// # Errors
///
/// Returns [`DisconnectKind::Unreachable`] with the error of the last attempt.
pub async fn connect_tcp(host: &str, port: u16) -> Result<TcpStream, Disconnect> {
    connect_first(resolve(host, port).await?).await
}

/// Returns the addresses of a server. See [`lookup_host`].
///
/// # Errors
///
/// Returns [`DisconnectKind::Unreachable`] if the name does not resolve.
pub async fn resolve(host: &str, port: u16) -> Result<Vec<SocketAddr>, Disconnect> {
    #[cfg(feature = "test-util")]
    let (host, port) = HOSTS
        .load()
        .get(host)
        .map_or((host, port), |port| ("127.0.0.1", *port));
    // Resolver errors have no `ErrorKind` of their own.
    let not_found = |error| unreachable(&io::Error::new(io::ErrorKind::NotFound, error));
    lookup_host(host, port).await.map_err(not_found)
}

/// Like [`connect_tcp`], with the `addresses` of the host.
///
/// # Errors
///
/// Returns [`DisconnectKind::Unreachable`] with the error of the last attempt.
pub async fn connect_first(addresses: Vec<SocketAddr>) -> Result<TcpStream, Disconnect> {
    let mut addresses = addresses.into_iter().peekable();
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

fn unreachable(error: &io::Error) -> Disconnect {
    let reason = match error.kind() {
        io::ErrorKind::ConnectionRefused => "the server cannot be reached: connection refused",
        io::ErrorKind::NotFound => "the server cannot be reached: host name not found",
        io::ErrorKind::HostUnreachable | io::ErrorKind::NetworkUnreachable => {
            "the server cannot be reached: no route to host"
        }
        _ => "the server cannot be reached",
    };
    let remedy = match error.kind() {
        io::ErrorKind::NotFound => Some(remedy::CORRECT_HOST),
        io::ErrorKind::NetworkUnreachable => {
            Some("Check this machine's network connection, and the host in the server's URL.")
        }
        io::ErrorKind::ConnectionRefused
        | io::ErrorKind::HostUnreachable
        | io::ErrorKind::TimedOut => Some(remedy::START_SERVER),
        _ => None,
    };
    let disconnect = Disconnect::new(DisconnectKind::Unreachable, reason).or_remedy(remedy);
    match error.kind() {
        // The system's text would only repeat the reason.
        io::ErrorKind::ConnectionRefused => disconnect,
        _ => disconnect.with_detail(error),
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
