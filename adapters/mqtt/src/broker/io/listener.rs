//! The accept loop of a listener. It owns the connection tasks, bounds their number, and drains
//! them at shutdown.

use std::io::{Error, ErrorKind};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, timeout_at};
use tokio_util::sync::CancellationToken;
use tracing::{debug, field, info, info_span, warn};
use weida_engine::adapter::{ComponentError, InheritedSocket};

use super::acceptor::Acceptor;
use super::handler::PublishHandlerFactory;
use super::handshake::serve_connection;
use super::listener_state::ListenerState;
use crate::config::{Bind, Listener};
use crate::error::RunError;

/// Delay after `accept` fails for lack of file descriptors or memory, or with an unknown error.
const ACCEPT_RETRY: Duration = Duration::from_millis(100);
/// The number of connections above the limits. A full listener has to accept a connection before it
/// can evict another for it.
const MAX_EXCESS: usize = 64;
/// Interval for reaping finished connection tasks while no new connections arrive.
const REAP_INTERVAL: Duration = Duration::from_secs(1);

/// A bound socket that is not being served yet.
#[derive(Debug)]
pub(crate) struct BoundSocket {
    acceptor: Acceptor,
    /// The bound address, including a port that the system chose.
    pub(crate) addr: Bind,
}

impl BoundSocket {
    /// Binds the listener's address, unless the service manager has passed a socket for it.
    pub(crate) fn new(
        config: &Listener,
        inherited: Option<InheritedSocket>,
    ) -> Result<Self, ComponentError> {
        let acceptor = match inherited {
            Some(socket) => Acceptor::inherited(socket),
            None => Acceptor::open(&config.bind),
        };
        let bound = acceptor.and_then(|acceptor| Ok((acceptor.local_addr()?, acceptor)));
        match bound {
            Ok((addr, acceptor)) => {
                info!(listener = &*config.name, addr = %addr, "listening");
                Ok(Self { acceptor, addr })
            }
            Err(error) => {
                let name = &config.name;
                let bind = &config.bind;
                let message = format!("listener {name:?} cannot bind {bind}: {error}");
                Err(ComponentError::new(message).with_key(format!("listener.{name}.bind")))
            }
        }
    }
}

/// The accept loop for one bound address.
#[derive(Debug)]
pub(crate) struct AcceptLoop<I> {
    state: Arc<ListenerState<I>>,
    socket: BoundSocket,
    /// Cancelled when a reload removes this address.
    closing: CancellationToken,
}

impl<I: PublishHandlerFactory> AcceptLoop<I> {
    pub(crate) const fn new(
        state: Arc<ListenerState<I>>,
        socket: BoundSocket,
        closing: CancellationToken,
    ) -> Self {
        Self {
            state,
            socket,
            closing,
        }
    }

    /// Accepts connections until `stop` is cancelled, waits up to `drain` for them to end, and
    /// aborts the rest. Returns the number aborted.
    ///
    /// If a reload removes the address, it stops accepting and returns once the existing
    /// connections have ended.
    pub(crate) async fn run(
        self,
        stop: CancellationToken,
        drain: Duration,
    ) -> Result<usize, RunError> {
        let Self {
            state,
            socket: BoundSocket { acceptor, .. },
            closing,
        } = self;
        let mut connections = JoinSet::new();
        let mut reap_timer = interval(REAP_INTERVAL);
        reap_timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut stopped = pin!(async {
            tokio::select! {
                () = stop.cancelled() => {}
                () = closing.cancelled() => {}
            }
        });
        let result = loop {
            // Re-read the context, which a reload may have replaced. Do not hold it while waiting,
            // because that would keep its routes alive.
            let (max, delay) = {
                let server = state.current();
                let max_sessions = server.config.max_sessions();
                let max_handshakes = server.limits.max_handshakes.get();
                let max = max_sessions + max_handshakes + MAX_EXCESS;
                (max, server.admission.accept_delay())
            };
            if let Some(delay) = delay {
                tokio::select! {
                    biased;
                    () = &mut stopped => break Ok(()),
                    () = sleep(delay) => {}
                }
                reap_finished(&mut connections);
                continue;
            }
            // Reap here rather than as each task ends, which would wake this task for every
            // disconnect.
            reap_finished(&mut connections);
            let accepted = loop {
                tokio::select! {
                    biased;
                    () = &mut stopped => break None,
                    Some(joined) = connections.join_next(), if connections.len() >= max => {
                        report(joined);
                    }
                    _ = reap_timer.tick(), if !connections.is_empty() => {
                        reap_finished(&mut connections);
                    }
                    accepted = acceptor.accept(), if connections.len() < max => {
                        break Some(accepted);
                    }
                }
            };
            match accepted {
                None => break Ok(()),
                Some(Ok((stream, remote))) => {
                    // A reload may have happened during the wait.
                    let server = state.current();
                    server.metrics.accepted.add(1);
                    // Behind a load balancer, the handshake records the client's address.
                    let addr = (!server.is_proxy(remote)).then(|| field::display(remote));
                    let span = info_span!("connection", listener = %server.name, addr);
                    connections.spawn(serve_connection(server, stream, remote, stop.clone(), span));
                }
                Some(Err(source)) => {
                    let server = state.current();
                    let retry = AcceptRetry::after(&source);
                    if retry == AcceptRetry::Never {
                        break Err(RunError::Accept {
                            listener: server.config.name.clone(),
                            source,
                        });
                    }
                    debug!(listener = %server.name, error = %source, "accept failed, retrying");
                    if retry == AcceptRetry::Later {
                        tokio::select! {
                            biased;
                            () = &mut stopped => break Ok(()),
                            () = sleep(ACCEPT_RETRY) => {}
                        }
                    }
                }
            }
        };
        drop(acceptor);
        if result.is_ok() {
            loop {
                tokio::select! {
                    biased;
                    () = stop.cancelled() => break,
                    joined = connections.join_next() => match joined {
                        Some(joined) => report(joined),
                        None => return Ok(0),
                    }
                }
            }
        }
        stop.cancel();
        let deadline = Instant::now() + drain;
        let ended = async { while connections.join_next().await.is_some() {} };
        let aborted = match timeout_at(deadline, ended).await {
            Ok(()) => 0,
            Err(_) => {
                warn!(
                    listener = %state.current().name,
                    aborted = connections.len(),
                    "drain timed out with connections still open"
                );
                connections.len()
            }
        };
        connections.shutdown().await;
        result.map(|()| aborted)
    }
}

/// Removes the finished connection tasks.
fn reap_finished(connections: &mut JoinSet<()>) {
    while let Some(joined) = connections.try_join_next() {
        report(joined);
    }
}

fn report(joined: Result<(), tokio::task::JoinError>) {
    if let Err(error) = joined
        && error.is_panic()
    {
        tracing::error!(%error, "connection task panicked");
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
