//! The listener's accept loop.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout_at};
use tokio_util::sync::CancellationToken;
use tracing::{Instrument, debug, error, info, info_span, warn};
use weida_engine::access::auth::Permit;
use weida_engine::metrics::RefusedCause;
use weida_net::ServerTls;

use super::connection::Driver;
use super::shared::ListenerShared;
use super::socket::without_delays;
use crate::amqp10::metrics::CloseReason;
use crate::error::RunError;

/// The pause after an accept failed for lack of file descriptors or memory.
const ACCEPT_RETRY: Duration = Duration::from_millis(100);

/// Accepts clients until `stop`, then gives their connections `drain` to finish. Returns the number
/// of connections that had to be aborted.
pub(crate) async fn accept(
    shared: Arc<ListenerShared>,
    tls: Option<ServerTls>,
    socket: std::net::TcpListener,
    stop: &CancellationToken,
    drain: Duration,
) -> Result<usize, RunError> {
    socket.set_nonblocking(true).map_err(RunError::Accept)?;
    weida_net::extend_backlog(&socket).map_err(RunError::Accept)?;
    let local_addr = socket.local_addr().map_err(RunError::Accept)?;
    let socket = TcpListener::from_std(socket).map_err(RunError::Accept)?;
    info!(listener = %shared.config.name, addr = %local_addr, "listening");
    let mut connections = JoinSet::new();
    let result = loop {
        let next = async {
            if let Some(delay) = shared.admission.accept_delay() {
                sleep(delay).await;
            }
            socket.accept().await
        };
        let accepted = tokio::select! {
            biased;
            () = stop.cancelled() => break Ok(()),
            Some(joined) = connections.join_next() => {
                log_panic(&joined);
                continue;
            }
            accepted = next => accepted,
        };
        match accepted {
            Ok((socket, peer_addr)) => {
                shared.metrics.accepted.inc();
                let Ok(permit) = shared.admission.admit(Some(peer_addr.ip())) else {
                    shared.reject_connection(peer_addr, RefusedCause::Limit, None);
                    continue;
                };
                let connection = run_connection(
                    Arc::clone(&shared),
                    tls.clone(),
                    (socket, peer_addr, permit),
                    (stop.child_token(), drain),
                );
                let span =
                    info_span!("connection", listener = %shared.config.name, addr = %peer_addr);
                connections.spawn(connection.instrument(span));
            }
            Err(error) if is_temporary(&error) => {
                debug!(at = %local_addr, %error, "accept failed, retrying");
                sleep(ACCEPT_RETRY).await;
            }
            Err(error) => break Err(RunError::Accept(error)),
        }
    };
    drop(socket);
    stop.cancel();
    // Slightly longer than the connections' own deadline, so that they can send `close`.
    let deadline = Instant::now() + drain + Duration::from_secs(1);
    let ended = async { while connections.join_next().await.is_some() {} };
    let aborted = match timeout_at(deadline, ended).await {
        Ok(()) => 0,
        Err(_) => {
            let listener = &shared.config.name;
            let remaining = connections.len();
            warn!(%listener, remaining, "drain timed out, closing remaining connections");
            remaining
        }
    };
    connections.shutdown().await;
    result.map(|()| aborted)
}

/// Runs one connection, from the TLS handshake until it closes.
async fn run_connection(
    shared: Arc<ListenerShared>,
    tls: Option<ServerTls>,
    (socket, peer_addr, permit): (TcpStream, SocketAddr, Permit),
    stop: (CancellationToken, Duration),
) {
    let deadline = Instant::now() + shared.config.handshake_timeout();
    // At `max_sessions`, the connection waits among those that have not logged in.
    let has_room = tokio::select! {
        biased;
        () = stop.0.cancelled() => return,
        () = permit.evicted() => false,
        waited = timeout_at(deadline, shared.sessions.has_room()) => waited.is_ok(),
    };
    if !has_room {
        shared.reject_connection(peer_addr, RefusedCause::Limit, None);
        shared.metrics.closed(CloseReason::Handshake).inc();
        return;
    }
    let socket = without_delays(socket);
    let metrics = Arc::clone(&shared.metrics);
    let reason = match tls {
        None => {
            Driver::new(shared, socket, None, (peer_addr, permit), deadline)
                .run(stop)
                .await
        }
        Some(tls) => {
            let accepted = tokio::select! {
                biased;
                () = permit.evicted() => Err(io::Error::other("evicted by a newer connection")),
                accepted = timeout_at(deadline, tls.accept(socket)) => {
                    accepted.map_err(io::Error::from).flatten()
                }
            };
            match accepted {
                Ok((stream, client)) => {
                    let driver =
                        Driver::new(shared, stream, Some(client), (peer_addr, permit), deadline);
                    driver.run(stop).await
                }
                Err(error) => {
                    debug!(%error, "TLS handshake failed");
                    CloseReason::Handshake
                }
            }
        }
    };
    metrics.closed(reason).inc();
}

fn log_panic(joined: &Result<(), tokio::task::JoinError>) {
    if let Err(error) = joined
        && error.is_panic()
    {
        error!(%error, "connection task panicked");
    }
}

/// Returns whether an accept error is transient.
fn is_temporary(error: &io::Error) -> bool {
    // EMFILE, ENFILE, ENOMEM and ENOBUFS have no `ErrorKind`.
    matches!(error.raw_os_error(), Some(23 | 24 | 12 | 105))
        || matches!(
            error.kind(),
            io::ErrorKind::ConnectionAborted
                | io::ErrorKind::ConnectionReset
                | io::ErrorKind::Interrupted
                | io::ErrorKind::WouldBlock
                | io::ErrorKind::TimedOut
        )
}
