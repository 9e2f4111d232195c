//! The accept loop: bounded, owned, drained. [style 8]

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
use weida_bridge::newcomers::Newcomer;
use weida_net::ServerTls;

use super::driver::Driver;
use super::gate::pace;
use super::host::Host;
use super::socket::{Socket, without_delays};
use crate::amqp10::Caller;
use crate::amqp10::metrics::{Closed, Refusal, RefusedOp};
use crate::error::RunError;

/// Pause after the system had no file descriptor or memory for a connection.
const ACCEPT_RETRY: Duration = Duration::from_millis(100);

/// Accepts clients until `stop`, and gives their connections `drain` to end. Returns how many had
/// to be aborted.
pub(crate) async fn accept(
    host: Arc<Host>,
    tls: Option<ServerTls>,
    socket: std::net::TcpListener,
    stop: &CancellationToken,
    drain: Duration,
) -> Result<usize, RunError> {
    socket.set_nonblocking(true).map_err(RunError::Accept)?;
    let at = socket.local_addr().map_err(RunError::Accept)?;
    let socket = TcpListener::from_std(socket).map_err(RunError::Accept)?;
    info!(listener = %host.config.name, addr = %at, "listening");
    let mut connections = JoinSet::new();
    let mut due = Instant::now();
    let verdict = loop {
        let accepted = tokio::select! {
            biased;
            () = stop.cancelled() => break Ok(()),
            Some(joined) = connections.join_next() => {
                report(&joined);
                continue;
            }
            accepted = socket.accept(), if connections.len() < host.config.max_sessions() => accepted,
        };
        match accepted {
            Ok((socket, from)) => {
                host.metrics.accepted.inc();
                let now = Instant::now();
                if host.gate.is_banned(from.ip(), now) {
                    host.turn_away_banned(from);
                    continue;
                }
                let Some(place) = host.gate.address(from.ip()) else {
                    let refused = host.metrics.refused(RefusedOp::Connect, Refusal::Limit);
                    refused.inc();
                    continue;
                };
                let driven = drive(
                    Arc::clone(&host),
                    tls.as_ref().map(ServerTls::acceptor),
                    socket,
                    from,
                    (stop.child_token(), drain),
                );
                let span = info_span!("connection", listener = %host.config.name, addr = %from);
                connections.spawn(
                    async move {
                        driven.await;
                        drop(place);
                    }
                    .instrument(span),
                );
                if let Some(pause) = pace(
                    &mut due,
                    host.config.limits.new_connections_per_second.as_u32(),
                    now,
                ) {
                    stop.run_until_cancelled(sleep(pause)).await;
                }
            }
            Err(error) if is_temporary(&error) => {
                debug!(%at, %error, "accept failed, retrying");
                sleep(ACCEPT_RETRY).await;
            }
            Err(error) => break Err(RunError::Accept(error)),
        }
    };
    drop(socket);
    stop.cancel();
    // A little more than the connections give themselves, so that they say goodbye.
    let deadline = Instant::now() + drain + Duration::from_secs(1);
    let ended = async { while connections.join_next().await.is_some() {} };
    let cut = match timeout_at(deadline, ended).await {
        Ok(()) => 0,
        Err(_) => {
            warn!(listener = %host.config.name, remaining = connections.len(), "drain timed out, closing remaining connections");
            connections.len()
        }
    };
    connections.shutdown().await;
    verdict.map(|()| cut)
}

/// One connection from its first byte to the last.
async fn drive(
    host: Arc<Host>,
    tls: Option<TlsAcceptor>,
    socket: TcpStream,
    from: SocketAddr,
    stop: (CancellationToken, Duration),
) {
    let entered = stop.0.run_until_cancelled(host.gate.handshake()).await;
    let Some(Some(mut newcomer)) = entered else {
        return;
    };
    let until = Instant::now() + host.config.handshake_timeout();
    let socket = without_delays(socket);
    let metrics = Arc::clone(&host.metrics);
    let closed = match tls {
        None => {
            let driver = Driver::new(host, socket, None, from, until);
            driver.run(newcomer, stop).await
        }
        Some(tls) => match secured(&tls, socket, until, &mut newcomer).await {
            Some(stream) => {
                let shown = stream.get_ref().1.peer_certificates();
                let certified = shown
                    .and_then(|chain| chain.first())
                    .and_then(|it| Caller::certificate(it));
                let driver = Driver::new(host, stream, certified, from, until);
                driver.run(newcomer, stop).await
            }
            None => Closed::Handshake,
        },
    };
    metrics.closed(closed).inc();
}

/// TLS, as long as nobody else needs the place.
async fn secured(
    tls: &TlsAcceptor,
    socket: Socket,
    until: Instant,
    newcomer: &mut Newcomer,
) -> Option<TlsStream<Socket>> {
    tokio::select! {
        biased;
        accepted = timeout_at(until, tls.accept(socket)) => match accepted {
            Ok(Ok(stream)) => Some(stream),
            failed => {
                debug!(?failed, "TLS handshake failed");
                None
            }
        },
        () = newcomer.displaced() => {
            debug!("TLS handshake aborted to make room for a new connection");
            None
        }
    }
}

fn report(joined: &Result<(), tokio::task::JoinError>) {
    if let Err(error) = joined
        && error.is_panic()
    {
        error!(%error, "connection task panicked");
    }
}

/// Whether the next accept may well succeed.
fn is_temporary(error: &std::io::Error) -> bool {
    // EMFILE, ENFILE, ENOMEM and ENOBUFS have no kind of their own.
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
