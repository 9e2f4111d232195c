//! The interface between a connection and the source or sink that uses it.

use std::convert::Infallible;
use std::future::{Future, pending};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tracing::{debug, warn};
use weida_engine::{ConnectionState, Untrusted, remedy};
use weida_net::Disconnect;

use super::broker::Connect;
use super::connection::{Connection, Event};
use super::library::{ClientHandle, ConnectionEvent, LibraryConnection};
use super::notice::ServerNotice;
use crate::client::reason;
use crate::codec::MessageRef;
use crate::metrics::BrokerMetrics;

/// How long to wait after a round trip for errors, which async-nats delivers on a separate channel.
const ERROR_LAG: Duration = Duration::from_millis(5);
/// Without an inbox there is no round trip. Operations count as accepted if no error arrives within
/// this time.
const NO_ERROR_TIMEOUT: Duration = Duration::from_millis(250);

/// A source or sink that serves a route over successive connections.
pub(crate) trait ConnectionHandler: Send + 'static {
    type Connection: Connect;

    /// Serves the route until the connection ends. After `context.stop` is cancelled, it drains for
    /// at most `context.drain`.
    fn serve(
        &mut self,
        connection: Self::Connection,
        context: &ConnectionContext,
    ) -> impl Future<Output = Disconnect> + Send;

    /// Does the work that needs no connection. It is cancelled and called again around each
    /// connection attempt, so it must be cancel safe.
    fn idle(&mut self) -> impl Future<Output = Infallible> + Send {
        pending()
    }

    /// Reports the connection's state to the route.
    fn set_state(&self, state: ConnectionState);

    /// Cleans up after a connection has ended. It is called even if `serve` was cancelled.
    fn disconnected(&mut self, _disconnect: &Disconnect) {}
}

/// The metrics and shutdown signal of a handler, with helpers that process server notices.
pub(crate) struct ConnectionContext {
    pub(crate) metrics: Arc<BrokerMetrics>,
    /// Cancelled at shutdown.
    pub(crate) stop: CancellationToken,
    /// How long a handler may drain after `stop`.
    pub(crate) drain: Duration,
    /// Whether no other server is known.
    pub(crate) is_only_server: bool,
}

impl ConnectionContext {
    /// Counts and logs a notice. Fails if the server is shutting down and another one is known.
    pub(crate) fn record(&self, notice: &ServerNotice) -> Result<(), Disconnect> {
        match notice {
            ServerNotice::LameDuck => {
                self.metrics.lame_duck.inc();
                if !self.is_only_server {
                    return Err(reason::LAME_DUCK);
                }
                warn!("server is in lame duck mode and no other server is known");
            }
            ServerNotice::PublishDenied(subject) => {
                self.metrics.denied.inc();
                warn!(subject = ?Untrusted(subject), "publish permission denied");
            }
            ServerNotice::SubscribeDenied { subject, queue } => {
                self.metrics.denied.inc();
                warn!(%subject, ?queue, "subscribe permission denied");
            }
            ServerNotice::Other(text) => {
                self.metrics.server_errors.inc();
                debug!(text = ?Untrusted(text), "server reported an error");
            }
        }
        Ok(())
    }

    /// Waits until the server has processed everything written so far, and passes the messages
    /// that arrive until then to `on_message`. Fails if the server denies a subscription.
    pub(crate) async fn ping(
        &self,
        connection: &mut Connection,
        mut on_message: impl FnMut(MessageRef<'_>),
    ) -> Result<(), Disconnect> {
        let ping = connection.ping();
        let progress = connection.progress();
        let confirmed = progress.timeout(connection.response_timeout, async {
            loop {
                match connection.next_event()? {
                    None => connection.drive_io().await?,
                    Some(Event::Message(message)) => on_message(message),
                    Some(Event::Pong(pong)) if pong == ping => return Ok(()),
                    Some(Event::Pong(_)) => {}
                    Some(Event::Notice(notice)) => {
                        // A server in lame duck mode still responds, and closes the connection
                        // later.
                        let _: Result<(), Disconnect> = self.record(&notice);
                        check_subscription_limit(&notice)?;
                        if let ServerNotice::SubscribeDenied { subject, .. } = notice {
                            return Err(subscribe_denied(&subject));
                        }
                    }
                }
            }
        });
        confirmed.await.unwrap_or(Err(reason::SILENT))
    }

    /// Records an event, and returns it for the handler to act on. Fails if the connection has to
    /// end.
    pub(crate) fn handle_event(
        &self,
        client: &ClientHandle,
        event: ConnectionEvent,
    ) -> Result<ConnectionEvent, Disconnect> {
        match &event {
            ConnectionEvent::Closed => return Err(reason::LOST),
            ConnectionEvent::Silent => return Err(reason::SILENT),
            ConnectionEvent::Echo | ConnectionEvent::EchoDenied => {}
            ConnectionEvent::Notice(notice) => {
                self.record(notice)?;
                check_subscription_limit(notice)?;
                if let ServerNotice::PublishDenied(subject) = notice {
                    client.deny(subject);
                }
            }
        }
        Ok(event)
    }

    /// Waits until the server has processed everything written so far. Fails if it denies a
    /// subscription.
    pub(crate) async fn round_trip(
        &self,
        connection: &mut LibraryConnection,
    ) -> Result<(), Disconnect> {
        let (limit, on_timeout) = if connection.server_info.has_inbox {
            let sent = connection.client.send_echo().await;
            sent.map_err(|_closed| reason::LOST)?;
            (connection.client.response_timeout(), Err(reason::SILENT))
        } else {
            // Without an inbox, only errors can arrive.
            (NO_ERROR_TIMEOUT, Ok(()))
        };
        let confirmed = timeout(limit, async {
            loop {
                match self.handle_event(&connection.client, connection.events.next().await)? {
                    ConnectionEvent::Echo | ConnectionEvent::EchoDenied => return Ok(()),
                    ConnectionEvent::Notice(ServerNotice::SubscribeDenied { subject, .. }) => {
                        return Err(subscribe_denied(&subject));
                    }
                    ConnectionEvent::Notice(_)
                    | ConnectionEvent::Closed
                    | ConnectionEvent::Silent => {}
                }
            }
        });
        match confirmed.await {
            Ok(Ok(())) => {}
            Ok(Err(disconnect)) => return Err(disconnect),
            Err(_elapsed) => return on_timeout,
        }
        // async-nats delivers errors separately from messages, so they may arrive slightly later.
        let late_error = timeout(ERROR_LAG, self.drive(connection, pending::<()>()));
        match late_error.await {
            Ok(Err(disconnect)) => Err(disconnect),
            Ok(Ok(())) | Err(_) => Ok(()),
        }
    }

    /// Awaits `work` while processing the connection's events.
    pub(crate) async fn drive<T>(
        &self,
        connection: &mut LibraryConnection,
        work: impl Future<Output = T>,
    ) -> Result<T, Disconnect> {
        let mut work = pin!(work);
        loop {
            tokio::select! {
                biased;
                event = connection.events.next() => {
                    if let ConnectionEvent::Notice(ServerNotice::SubscribeDenied { subject, .. }) =
                        self.handle_event(&connection.client, event)?
                    {
                        return Err(subscribe_denied(&subject));
                    }
                }
                done = &mut work => return Ok(done),
            }
        }
    }
}

/// Fails if the server has refused a subscription at its limit. It keeps the connection open then.
fn check_subscription_limit(notice: &ServerNotice) -> Result<(), Disconnect> {
    if let ServerNotice::Other(text) = notice
        && text.eq_ignore_ascii_case("maximum subscriptions exceeded")
    {
        return Err(reason::misconfigured("the server refused a subscription")
            .with_detail(text)
            .with_remedy("Raise `max_subscriptions` of the server, the account or the user."));
    }
    Ok(())
}

/// Returns the disconnect for a denied subscription.
pub(crate) fn subscribe_denied(subject: &str) -> Disconnect {
    reason::misconfigured("no permission to subscribe to the subject")
        .with_detail(subject)
        .with_remedy(remedy::GRANT_PERMISSION)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn subscription_beyond_the_limit_fails_its_route() {
        let check = |text: &str| check_subscription_limit(&ServerNotice::from_error(text));
        let refusal = check("maximum subscriptions exceeded").unwrap_err();
        assert!(refusal.needs_operator);
        assert!(refusal.remedy.unwrap().contains("max_subscriptions"));
        assert_eq!(check("Slow Consumer"), Ok(()));
    }
}
