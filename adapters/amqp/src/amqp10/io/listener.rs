//! The listener's accept loop.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout_at};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;
use tokio_util::sync::CancellationToken;
use tracing::{Instrument, debug, error, info, info_span, warn};
use weida_bridge::handshake::HandshakePermit;
use weida_bridge::metrics::{RefusedCause, RefusedOp};
use weida_net::ServerTls;

use super::driver::Driver;
use super::limiter::accept_delay;
use super::shared::ListenerShared;
use super::socket::{Socket, without_delays};
use crate::amqp10::ClientIdentity;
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
    let local_addr = socket.local_addr().map_err(RunError::Accept)?;
    let socket = TcpListener::from_std(socket).map_err(RunError::Accept)?;
    info!(listener = %shared.config.name, addr = %local_addr, "listening");
    let mut connections = JoinSet::new();
    let mut due = Instant::now();
    let result = loop {
        let has_capacity = connections.len() < shared.config.max_sessions();
        let accepted = tokio::select! {
            biased;
            () = stop.cancelled() => break Ok(()),
            Some(joined) = connections.join_next() => {
                log_panic(&joined);
                continue;
            }
            accepted = socket.accept(), if has_capacity => accepted,
        };
        match accepted {
            Ok((socket, peer_addr)) => {
                shared.metrics.accepted.inc();
                let now = Instant::now();
                if shared.limiter.is_banned(peer_addr.ip(), now) {
                    shared.reject_connection(peer_addr, RefusedCause::Banned);
                    continue;
                }
                let Some(permit) = shared.limiter.acquire_for_address(peer_addr.ip()) else {
                    shared
                        .metrics
                        .count_rejection(RefusedOp::Connect, RefusedCause::Limit);
                    continue;
                };
                let connection = run_connection(
                    Arc::clone(&shared),
                    tls.as_ref().map(ServerTls::acceptor),
                    socket,
                    peer_addr,
                    (stop.child_token(), drain),
                );
                let span =
                    info_span!("connection", listener = %shared.config.name, addr = %peer_addr);
                connections.spawn(
                    async move {
                        connection.await;
                        drop(permit);
                    }
                    .instrument(span),
                );
                if let Some(pause) = accept_delay(
                    &mut due,
                    shared.config.limits.new_connections_per_second.as_u32(),
                    now,
                ) {
                    stop.run_until_cancelled(sleep(pause)).await;
                }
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
            let (listener, remaining) = (&shared.config.name, connections.len());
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
    tls: Option<TlsAcceptor>,
    socket: TcpStream,
    peer_addr: SocketAddr,
    stop: (CancellationToken, Duration),
) {
    let acquired = stop
        .0
        .run_until_cancelled(shared.limiter.acquire_handshake())
        .await;
    let Some(Some(mut handshake_permit)) = acquired else {
        return;
    };
    let deadline = Instant::now() + shared.config.handshake_timeout();
    let socket = without_delays(socket);
    let metrics = Arc::clone(&shared.metrics);
    let reason = match tls {
        None => {
            let driver = Driver::new(shared, socket, None, peer_addr, deadline);
            driver.run(handshake_permit, stop).await
        }
        Some(tls) => match accept_tls(&tls, socket, deadline, &mut handshake_permit).await {
            Some(stream) => {
                let chain = stream.get_ref().1.peer_certificates();
                let identity = chain
                    .and_then(|chain| chain.first())
                    .and_then(|certificate| ClientIdentity::certificate(certificate));
                let driver = Driver::new(shared, stream, identity, peer_addr, deadline);
                driver.run(handshake_permit, stop).await
            }
            None => CloseReason::Handshake,
        },
    };
    metrics.closed(reason).inc();
}

/// Performs the TLS handshake, unless it times out or a newer connection evicts this one.
async fn accept_tls(
    tls: &TlsAcceptor,
    socket: Socket,
    deadline: Instant,
    handshake_permit: &mut HandshakePermit,
) -> Option<TlsStream<Socket>> {
    tokio::select! {
        biased;
        accepted = timeout_at(deadline, tls.accept(socket)) => match accepted {
            Ok(Ok(stream)) => Some(stream),
            failed => {
                debug!(?failed, "TLS handshake failed");
                None
            }
        },
        () = handshake_permit.evicted() => {
            debug!("TLS handshake aborted to make room for a new connection");
            None
        }
    }
}

fn log_panic(joined: &Result<(), tokio::task::JoinError>) {
    if let Err(error) = joined
        && error.is_panic()
    {
        error!(%error, "connection task panicked");
    }
}

/// Returns whether an accept error is transient.
fn is_temporary(error: &std::io::Error) -> bool {
    // EMFILE, ENFILE, ENOMEM and ENOBUFS have no `ErrorKind`.
    matches!(error.raw_os_error(), Some(23 | 24 | 12 | 105))
        || matches!(
            error.kind(),
            std::io::ErrorKind::ConnectionAborted
                | std::io::ErrorKind::ConnectionReset
                | std::io::ErrorKind::Interrupted
                | std::io::ErrorKind::WouldBlock
                | std::io::ErrorKind::TimedOut
        )
}
