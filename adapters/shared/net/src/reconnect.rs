//! The loop that keeps one connection to a broker open.
//!
//! ```text
//!   ┌─> wait for the delay and the pool ─> connect ─> serve ─┐
//!   └──────────── report the Disconnect <─────┴──────────────┘
//! ```

use std::future::pending;
use std::time::Duration;

use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;
use tracing::{debug, field, info, warn};
use weida_engine::Untrusted;
use weida_engine::adapter::status::{BrokerState, ConnectionStatus};
use weida_engine::adapter::{ComponentContext, Task};

use crate::pool::{Attempt, DialPermission};
use crate::retry_delay::{RetryDelays, was_healthy};
use crate::{BrokerUrl, Disconnect, DisconnectKind, ExpectedServer, Retry, ServerPool};

/// After this many short connections in a row, the next attempt goes to the next server.
const MAX_SHORT_CONNECTIONS: u32 = 3;

/// The protocol-specific part of a broker connection. [`keep_connected`] drives it.
pub trait Connector: Send {
    /// An open, authenticated connection.
    type Connection: Send;

    /// Dials `url` and performs the protocol's handshake, within `connect_timeout`.
    ///
    /// The future is dropped on shutdown.
    fn connect(
        &mut self,
        url: &BrokerUrl,
    ) -> impl Future<Output = Result<Self::Connection, Disconnect>> + Send;

    /// Uses the connection until it ends, and closes it.
    ///
    /// The future is never dropped early. It must drain and return [`Disconnect::SHUTDOWN`] once
    /// [`OpenConnection::shutdown`] is cancelled, and return [`Disconnect::REQUESTED`] once
    /// [`ConnectionStatus::reconnect_requested`] completes.
    fn serve(
        &mut self,
        connection: Self::Connection,
        context: OpenConnection<'_>,
    ) -> impl Future<Output = Disconnect> + Send;

    /// Reports to the routes that there is no connection, usually with
    /// [`Disconnect::route_state`]. Called after every connection and failed attempt, including
    /// those of other connections in the same pool, but not on shutdown.
    fn disconnected(&mut self, url: &BrokerUrl, disconnect: &Disconnect);

    /// Returns what to expect at the broker's addresses, so that a wrong port or scheme is
    /// [recognized](Disconnect::diagnose). With `None`, the loop opens no connections for that.
    fn expected_server(&self, _url: &BrokerUrl) -> Option<ExpectedServer> {
        None
    }

    /// Returns the version to show in the broker's status.
    fn version(&self, _connection: &Self::Connection) -> Option<String> {
        None
    }

    /// Does background work while the loop waits between attempts. Returning ends the wait, for
    /// example after a configuration change. Must be cancel safe, and is polled at least once
    /// before each attempt.
    fn idle(&mut self) -> impl Future<Output = ()> + Send {
        pending()
    }
}

/// The context of an open connection.
#[derive(Debug, Clone, Copy)]
pub struct OpenConnection<'a> {
    /// The server at the other end.
    pub url: &'a BrokerUrl,
    /// The status of this connection, which is `running` when `serve` starts.
    pub status: &'a ConnectionStatus,
    /// Cancelled when the component stops.
    pub shutdown: &'a CancellationToken,
}

/// Returns a task that runs [`keep_connected`] as one connection of the broker of `cx`.
pub fn connection_task(
    mut connector: impl Connector + 'static,
    pool: &ServerPool,
    cx: &ComponentContext,
) -> Task {
    let pool = pool.clone();
    let status = cx.status.clone();
    Task::new(move |stop| async move {
        keep_connected(&mut connector, &pool, status.connection(), &stop).await;
        Ok(())
    })
}

impl OpenConnection<'_> {
    /// Waits for the shutdown or a requested reconnect, and returns the matching [`Disconnect`].
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    pub async fn interrupted(self) -> Disconnect {
        crate::when_woken(async {
            tokio::select! {
                biased;
                () = self.shutdown.cancelled() => Disconnect::SHUTDOWN,
                () = self.status.reconnect_requested() => Disconnect::REQUESTED,
            }
        })
        .await
    }
}

/// Connects, serves and reconnects until `shutdown` is cancelled.
///
/// The loop handles failover and backoff, updates `status` and the connection metrics, and logs
/// each new reason for a disconnect once.
pub async fn keep_connected<C: Connector>(
    connector: &mut C,
    pool: &ServerPool,
    status: ConnectionStatus,
    shutdown: &CancellationToken,
) {
    let mut delays = RetryDelays::new(pool.settings());
    let mut delay = Duration::ZERO;
    let mut short_connections = 0;
    loop {
        let waiting = wait_for_attempt(connector, pool, &status, delay);
        let Some(attempt) = shutdown.run_until_cancelled(waiting).await else {
            break;
        };
        let url = attempt.url.clone();
        debug!(%url, "connecting to broker");
        let connecting = Box::pin(async {
            match connector.connect(&url).await {
                Ok(connection) => Ok(connection),
                Err(failure) => {
                    let server = connector.expected_server(&url);
                    Err(pool.diagnoses.explain(failure, &url, server).await)
                }
            }
        });
        let (disconnect, retry_in) = match shutdown.run_until_cancelled(connecting).await {
            None => break,
            Some(Err(failure)) => {
                // The pool enforces this delay, for all of its connections.
                delay = Duration::ZERO;
                let retry_in = attempt.record_failure(&failure);
                (failure, retry_in)
            }
            Some(Ok(connection)) => {
                let opened = Instant::now();
                let version = connector.version(&connection);
                info!(addr = %url, version, "connected");
                status.set_address(url.to_string());
                status.set_has_alternatives(pool.urls().len() > 1);
                status.set_connected(version);
                attempt.record_success(status.broker());
                let context = OpenConnection {
                    url: &url,
                    status: &status,
                    shutdown,
                };
                let server = connector.expected_server(&url);
                let has_handshake = server.as_ref().is_none_or(ExpectedServer::has_handshake);
                if has_handshake {
                    pool.diagnoses.forget(&url);
                }
                let mut disconnect = Box::pin(connector.serve(connection, context)).await;
                let lifetime = opened.elapsed();
                if !has_handshake {
                    let explaining = pool.diagnoses.explain(disconnect, &url, server);
                    let explained = shutdown.run_until_cancelled(explaining).await;
                    disconnect = explained.unwrap_or(Disconnect::SHUTDOWN);
                }
                if delays.settings != pool.settings() {
                    delays = RetryDelays::new(pool.settings());
                }
                delay = delays.after_connection(&disconnect, lifetime);
                if has_server_failed(&disconnect) {
                    pool.avoid(&url);
                }
                short_connections = if suggests_failover(&disconnect, lifetime) {
                    short_connections + 1
                } else {
                    0
                };
                if short_connections == MAX_SHORT_CONNECTIONS {
                    short_connections = 0;
                    pool.fail_over(&url, Duration::ZERO);
                }
                (disconnect, delay)
            }
        };
        if disconnect.kind == DisconnectKind::Shutdown {
            break;
        }
        status.broker().count_disconnect(disconnect.kind.as_str());
        log(&disconnect, &url, retry_in, &status);
        report(connector, &status, &url, &disconnect);
    }
    let label = DisconnectKind::Shutdown.as_str();
    status.broker().count_disconnect(label);
}

/// Returns whether the server hangs or is shutting down, so that dialing it again could take all of
/// `connect_timeout`.
///
/// A server that has only closed the connection is dialed again: if it is down, that fails at once,
/// and otherwise it may be the only one that has the session.
fn has_server_failed(disconnect: &Disconnect) -> bool {
    use DisconnectKind::{LameDuck, PingTimeout, Stalled, Unreachable};

    let may_be_one_message = matches!(disconnect.retry, Retry::AtMost(_));
    matches!(
        disconnect.kind,
        PingTimeout | Stalled | Unreachable | LameDuck
    ) && !disconnect.is_route_only
        && !may_be_one_message
}

/// Returns whether another server may do better than one that ended a connection like this.
fn suggests_failover(disconnect: &Disconnect, lifetime: Duration) -> bool {
    use DisconnectKind::{Redirected, TakenOver};

    let is_about_the_server = match disconnect.retry {
        Retry::Backoff => true,
        // A single message may be the cause, and the server has taken others.
        Retry::AtMost(_) => !disconnect.made_progress,
        Retry::Slow | Retry::After(_) | Retry::Now => false,
    };
    is_about_the_server
        && !disconnect.is_route_only
        && !matches!(disconnect.kind, Redirected | TakenOver)
        && !was_healthy(disconnect, lifetime)
}

/// Waits for `delay`, and then until the pool allows an attempt.
async fn wait_for_attempt<C: Connector>(
    connector: &mut C,
    pool: &ServerPool,
    status: &ConnectionStatus,
    delay: Duration,
) -> Attempt {
    let mut not_before = (!delay.is_zero()).then(|| Instant::now() + delay);
    loop {
        let permission = async move {
            if let Some(deadline) = not_before {
                sleep_until(deadline).await;
            }
            pool.wait_to_dial(status.broker()).await
        };
        let permission = tokio::select! {
            biased;
            () = connector.idle() => None,
            () = status.reconnect_requested() => None,
            permission = permission => Some(permission),
        };
        not_before = None;
        match permission {
            Some(DialPermission::Dial(attempt)) => return attempt,
            Some(DialPermission::Failed(url, failure)) => report(connector, status, &url, &failure),
            None => {
                status.clear_reconnect_request();
                pool.retry_now();
            }
        }
    }
}

fn log(disconnect: &Disconnect, url: &BrokerUrl, retry_in: Duration, status: &ConnectionStatus) {
    let reason = disconnect.reason;
    let detail = disconnect
        .detail
        .as_deref()
        .map(Untrusted)
        .map(field::debug);
    let shown = status.broker().snapshot().reason;
    let is_repeated = shown.is_some_and(|shown| shown.starts_with(reason));
    if disconnect.kind == DisconnectKind::Requested {
        info!(reason, "reconnecting to broker");
    } else if is_repeated || disconnect.is_route_only {
        debug!(reason, addr = %url, detail, ?retry_in, "no connection to the broker");
    } else {
        let remedy = disconnect.remedy;
        warn!(reason, addr = %url, detail, remedy, ?retry_in, "no connection to the broker");
    }
}

fn report<C: Connector>(
    connector: &mut C,
    status: &ConnectionStatus,
    url: &BrokerUrl,
    disconnect: &Disconnect,
) {
    if !disconnect.is_route_only {
        let state = if disconnect.needs_operator {
            BrokerState::Broken
        } else {
            BrokerState::Connecting
        };
        status.set(state, Some(disconnect.to_reason()));
    }
    connector.disconnected(url, disconnect);
}
