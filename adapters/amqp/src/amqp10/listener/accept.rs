//! Accepts connections, and takes each through the entrance to its driver.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::net::TcpListener;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::{Instrument, field, info, info_span};
use weida_net::accept::{
    AcceptLimits, AcceptLoop, BoundedSocket, Deadline, Entrance as _, EntranceError,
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
        let stop = stop.child_token();
        let span = info_span!("connection", listener = %name, addr = field::Empty);
        run_connection(Arc::clone(&shared), socket, peer, stop, drain).instrument(span)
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
    socket: BoundedSocket,
    peer: SocketAddr,
    stop: CancellationToken,
    drain: Duration,
) {
    let deadline = Deadline {
        at: Instant::now() + shared.config.handshake_timeout(),
        stop: &stop,
    };
    let driver = match shared.admit(socket, peer, deadline, without_delays).await {
        // Boxed, so that a waiting connection does not hold this memory.
        Ok(client) => {
            Box::pin(Driver::new(Arc::clone(&shared), client, deadline.at).run(&stop, drain))
        }
        // Only connections within the limits count as opened.
        Err(EntranceError::OverLimit(..)) => return,
        Err(_) => {
            shared.metrics.closed(CloseReason::Handshake).inc();
            return;
        }
    };
    let reason = driver.await;
    shared.metrics.closed(reason).inc();
}
