//! Takes a new connection through the limits and TLS to its driver.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::net::TcpListener;
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;
use tracing::{Instrument, Span, debug, field, info, info_span};
use weida_engine::access::auth::{LimitReached, Permit};
use weida_engine::metrics::RefusedCause;
use weida_net::ServerTls;
use weida_net::accept::{
    AcceptLimits, AcceptLoop, BoundedSocket, ProxyError, admit, tls_rejection, wait_for_turn,
};

use super::connection::Driver;
use super::shared::ListenerShared;
use super::socket::without_delays;
use crate::amqp10::metrics::CloseReason;
use crate::error::RunError;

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
    let name = &shared.config.name;
    let limits = || AcceptLimits::new(&shared.admission, shared.config.max_sessions());
    let serve = |(socket, peer)| {
        shared.metrics.accepted.inc();
        let stop = (stop.child_token(), drain);
        let span = info_span!("connection", listener = %name, addr = field::Empty);
        run_connection(Arc::clone(&shared), tls.clone(), socket, peer, stop).instrument(span)
    };
    let accept_loop = AcceptLoop {
        name,
        stop,
        closing: stop,
        // Slightly longer than the connections' own deadline, so that they can send `close`.
        drain: drain + Duration::from_secs(1),
    };
    accept_loop
        .run(socket, limits, serve)
        .await
        .map_err(RunError::Accept)
}

/// Runs one connection until it closes.
async fn run_connection(
    shared: Arc<ListenerShared>,
    tls: Option<ServerTls>,
    mut socket: BoundedSocket,
    peer: SocketAddr,
    stop: (CancellationToken, Duration),
) {
    let deadline = Instant::now() + shared.config.handshake_timeout();
    let proxies = &shared.config.options.proxy_protocol;
    let admitted = tokio::select! {
        biased;
        () = stop.0.cancelled() => return,
        admitted = admit(&mut socket, peer, proxies, &shared.admission, deadline) => admitted,
    };
    let client = match admitted {
        Ok(client) => client,
        Err(error) => {
            debug!(%peer, %error, "connection of a load balancer failed");
            if matches!(error, ProxyError::Malformed) {
                shared.reject_connection(peer, RefusedCause::Malformed);
            }
            shared.metrics.closed(CloseReason::Handshake).inc();
            return;
        }
    };
    let peer_addr = client.address;
    Span::current().record("addr", field::display(peer_addr));
    let Ok(permit) = client.permit else {
        shared.reject_connection(peer_addr, RefusedCause::Limit);
        return;
    };
    if !shared.sessions.has_room(shared.config.max_sessions()) {
        shared.admission.record_refusal(LimitReached::Sessions);
    }
    let room = shared.sessions.wait_for_room(shared.config.max_sessions());
    // At `max_sessions`, the connection waits among those that have not logged in.
    let has_room = tokio::select! {
        biased;
        () = stop.0.cancelled() => return,
        () = permit.evicted() => false,
        waited = timeout_at(deadline, room) => waited.is_ok(),
    };
    if !has_room {
        shared.reject_connection(peer_addr, RefusedCause::Limit);
        shared.metrics.closed(CloseReason::Handshake).inc();
        return;
    }
    let turn = tokio::select! {
        biased;
        () = stop.0.cancelled() => return,
        turn = timeout_at(deadline, wait_for_turn(&socket, &permit)) => turn,
    };
    if turn != Ok(true) {
        if permit.is_evicted() {
            shared.reject_connection(peer_addr, RefusedCause::Limit);
        }
        shared.metrics.closed(CloseReason::Handshake).inc();
        return;
    }
    // Boxed, so that a waiting connection does not hold this memory.
    Box::pin(serve(
        shared,
        tls,
        socket,
        (peer_addr, permit),
        deadline,
        stop,
    ))
    .await;
}

/// Performs the TLS handshake, if configured, and runs the driver.
async fn serve(
    shared: Arc<ListenerShared>,
    tls: Option<ServerTls>,
    socket: BoundedSocket,
    (peer_addr, permit): (SocketAddr, Permit),
    deadline: Instant,
    stop: (CancellationToken, Duration),
) {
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
                accepted = timeout_at(deadline, tls.accept_with(socket, Some(&permit))) => {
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
                    if permit.is_evicted() {
                        shared.reject_connection(peer_addr, RefusedCause::Limit);
                    } else {
                        let cause = RefusedCause::NotAuthenticated;
                        shared.reject_login(peer_addr, cause, None, Some(tls_rejection(&error)));
                    }
                    CloseReason::Handshake
                }
            }
        }
    };
    metrics.closed(reason).inc();
}
