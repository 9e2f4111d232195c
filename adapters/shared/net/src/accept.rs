//! The part of a listener that is the same for every protocol.
//!
//! | Step | Item |
//! | --- | --- |
//! | Accept connections, own their tasks, and drain them | [`AcceptLoop`] |
//! | Bound the kernel's buffers | [`BoundedSocket`] |
//! | Take a socket through PROXY, limits, turn, TLS and login, or refuse it | [`Entrance`] |
//! | Count the clients that have logged in | [`SessionCounter`] |

mod entrance;
mod proxy_client;
mod proxy_header;
mod proxy_protocol;
mod sessions;
mod socket;
mod tls_rejection;
mod turn;

use std::io::{self, Error, ErrorKind};
use std::time::Duration;

use tokio::task::{JoinError, JoinSet};
use tokio::time::{MissedTickBehavior, interval, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tracing::{debug, error, warn};
use weida_engine::access::auth::Admission;
use weida_engine::access::sockets::SocketLimits;

pub use self::entrance::{Client, Deadline, Entrance, EntranceError};
pub use self::proxy_protocol::ProxyProtocol;
pub use self::sessions::{SessionCounter, SessionLimits, SessionPermit};
pub use self::socket::BoundedSocket;
pub use self::turn::SocketWatch;

/// Delay after `accept` fails for lack of file descriptors or memory, or with an unknown error.
const ACCEPT_RETRY: Duration = Duration::from_millis(100);
/// The number of connections above the limits. A full listener has to accept a connection before it
/// can evict another for it.
const MAX_EXCESS: usize = 64;
/// Interval for reaping finished connection tasks while no new connections arrive.
const REAP_INTERVAL: Duration = Duration::from_secs(1);

/// A listening socket.
pub trait Accept: Send + Sync {
    /// An accepted socket with the address of its peer.
    type Connection: Send;

    /// Bounds the buffers of the connections that wait to be accepted.
    fn limit_backlog(&self, limits: &SocketLimits);

    /// Accepts a connection. The future must be cancel safe.
    fn accept(
        &self,
        limits: &SocketLimits,
    ) -> impl Future<Output = io::Result<Self::Connection>> + Send;
}

/// The limits that leave new connections in the kernel's backlog, and those of their sockets.
#[derive(Debug, Clone)]
pub struct AcceptLimits {
    max_connections: usize,
    delay: Option<Duration>,
    sockets: SocketLimits,
}

impl AcceptLimits {
    /// Returns the present limits of a listener.
    #[must_use]
    pub fn new(admission: &Admission, max_sessions: usize) -> Self {
        Self {
            max_connections: max_sessions.saturating_add(admission.max_evictable() + MAX_EXCESS),
            delay: admission.accept_delay(),
            sockets: admission.socket_limits(),
        }
    }
}

/// The accept loop of one address. It owns the connection tasks, and bounds their number.
#[derive(Debug)]
pub struct AcceptLoop<'a> {
    /// The listener's name, for logs.
    pub name: &'a str,
    /// Ends the loop. The connections must end on it too. The loop cancels it if the socket fails.
    pub stop: &'a CancellationToken,
    /// Closes the socket, and leaves the connections open. It is `stop` or a token of its own.
    pub closing: &'a CancellationToken,
    /// How long connections may stay open after `stop`.
    pub drain: Duration,
}

impl AcceptLoop<'_> {
    /// Runs `serve` for each connection in a task of its own, until the socket is closed and the
    /// tasks have ended. Returns the number of tasks that it had to abort.
    ///
    /// `limits` is called for each connection, because a reload can change them.
    ///
    /// # Errors
    ///
    /// Fails, after the drain, if the listening socket has become unusable.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future aborts all connections.
    pub async fn run<A: Accept, F: Future<Output = ()> + Send + 'static>(
        self,
        socket: A,
        limits: impl Fn() -> AcceptLimits,
        serve: impl FnMut(A::Connection) -> F,
    ) -> io::Result<usize> {
        socket.limit_backlog(&limits().sockets);
        let mut connections = JoinSet::new();
        let result = tokio::select! {
            biased;
            () = self.stop.cancelled() => Ok(()),
            () = self.closing.cancelled() => Ok(()),
            error = self.accept_all(socket, &mut connections, limits, serve) => Err(error),
        };
        if result.is_err() {
            self.stop.cancel();
        }
        self.stop
            .run_until_cancelled(join_all(&mut connections))
            .await;
        if timeout(self.drain, join_all(&mut connections))
            .await
            .is_err()
        {
            warn!(
                listener = %self.name,
                aborted = connections.len(),
                "drain timed out with connections still open"
            );
        }
        let aborted = connections.len();
        connections.shutdown().await;
        result.map(|()| aborted)
    }

    /// Accepts connections until the socket fails.
    async fn accept_all<A: Accept, F: Future<Output = ()> + Send + 'static>(
        &self,
        socket: A,
        connections: &mut JoinSet<()>,
        limits: impl Fn() -> AcceptLimits,
        mut serve: impl FnMut(A::Connection) -> F,
    ) -> Error {
        let mut reap_timer = interval(REAP_INTERVAL);
        reap_timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut is_failing = false;
        loop {
            // Reap here rather than as each task ends, which would wake this task for every
            // disconnect.
            while let Some(joined) = connections.try_join_next() {
                log_panic(joined);
            }
            let limits = limits();
            if let Some(delay) = limits.delay {
                sleep(delay).await;
                continue;
            }
            let is_full = connections.len() >= limits.max_connections;
            let accepted = tokio::select! {
                biased;
                _ = reap_timer.tick(), if !connections.is_empty() => continue,
                Some(joined) = connections.join_next(), if is_full => {
                    log_panic(joined);
                    continue;
                }
                accepted = socket.accept(&limits.sockets), if !is_full => accepted,
            };
            let error = match accepted {
                Ok(connection) => {
                    is_failing = false;
                    connections.spawn(serve(connection));
                    continue;
                }
                Err(error) => error,
            };
            match AcceptRetry::after(&error) {
                AcceptRetry::Immediately => debug!(listener = %self.name, %error, "accept failed"),
                AcceptRetry::Later => {
                    if !is_failing {
                        warn!(listener = %self.name, %error, "failed to accept a connection");
                    }
                    is_failing = true;
                    sleep(ACCEPT_RETRY).await;
                }
                AcceptRetry::Never => return error,
            }
        }
    }
}

async fn join_all(connections: &mut JoinSet<()>) {
    while let Some(joined) = connections.join_next().await {
        log_panic(joined);
    }
}

fn log_panic(joined: Result<(), JoinError>) {
    if let Err(error) = joined
        && error.is_panic()
    {
        error!(%error, "connection task panicked");
    }
}

/// When to accept again after an error.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum AcceptRetry {
    /// The error concerns only one connection.
    Immediately,
    Later,
    /// The listening socket is unusable.
    Never,
}

impl AcceptRetry {
    fn after(error: &Error) -> Self {
        use ErrorKind as K;
        match error.raw_os_error() {
            // EBADF, EFAULT, EINVAL, ENOTSOCK
            Some(9 | 14 | 22 | 88) => return Self::Never,
            // EPROTO, ENOPROTOOPT, EOPNOTSUPP, ENONET, EHOSTDOWN: Linux reports pending network
            // errors of the new connection through `accept`.
            Some(71 | 92 | 95 | 64 | 112) => return Self::Immediately,
            _ => {}
        }
        match error.kind() {
            K::ConnectionAborted
            | K::ConnectionReset
            | K::Interrupted
            | K::TimedOut
            | K::NetworkDown
            | K::NetworkUnreachable
            | K::HostUnreachable => Self::Immediately,
            _ => Self::Later,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_listening_socket_errors_end_the_accept_loop() {
        let after = |errno| AcceptRetry::after(&Error::from_raw_os_error(errno));
        // EPROTO, ENETDOWN, ENETUNREACH, ECONNABORTED, ECONNRESET, ETIMEDOUT, EHOSTDOWN,
        // EHOSTUNREACH
        for errno in [71, 100, 101, 103, 104, 110, 112, 113] {
            assert_eq!(after(errno), AcceptRetry::Immediately, "{errno}");
        }
        // EPERM, EAGAIN, ENOMEM, ENFILE, EMFILE, ENOSPC, ENOBUFS
        for errno in [1, 11, 12, 23, 24, 28, 105] {
            assert_eq!(after(errno), AcceptRetry::Later, "{errno}");
        }
        for errno in [9, 22, 88] {
            assert_eq!(after(errno), AcceptRetry::Never, "{errno}");
        }
    }
}
