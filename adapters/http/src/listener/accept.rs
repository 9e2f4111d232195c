//! The listener's accept loop.

use std::sync::Arc;
use std::time::Duration;

use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;
use weida_engine::adapter::ComponentError;
use weida_engine::metrics;
use weida_net::accept::{AcceptLimits, AcceptLoop};

use super::connection;
use super::server::{ListenerState, max_sessions};

/// Serves connections until `shutdown`, and then lets their current requests finish.
pub(crate) async fn run(
    state: Arc<ListenerState>,
    socket: std::net::TcpListener,
    drain: Duration,
    shutdown: CancellationToken,
) -> Result<(), ComponentError> {
    let socket = TcpListener::from_std(socket)?;
    let accepted = state.scope.counter(&metrics::LISTENER_ACCEPTED);
    let stop = shutdown.child_token();
    let limits = || AcceptLimits::new(&state.admission, max_sessions(&state.settings().config));
    let serve = |(stream, peer)| {
        accepted.inc();
        connection::serve(Arc::clone(&state), stream, peer, stop.clone())
    };
    let accept_loop = AcceptLoop {
        name: &state.name,
        stop: &stop,
        closing: &stop,
        drain,
    };
    accept_loop.run(socket, limits, serve).await?;
    Ok(())
}
