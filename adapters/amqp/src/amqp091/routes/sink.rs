//! The route sink that publishes to an exchange.
//!
//! Publishes are pipelined on one channel and completed by the broker's confirms. The sink does not
//! time out a confirm: a broker that still sends heartbeats also still has the message.
//!
//! The sinks of a broker share a connection. A sink that loses it twice with the same message in
//! flight moves to a connection of its own. Otherwise a poison message would keep ending the
//! connection under the messages of other routes, which would then be dead-lettered too.

mod close_cause;
mod message;
mod pacing;
mod session;

use std::collections::HashSet;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};
use weida_engine::adapter::DeniedTopics;
use weida_engine::{ComponentContext, ConnectionState, MessageId, RouteTableError, SinkHandle};
use weida_net::{SinkStart, StartOrder};

use self::pacing::Pacing;
use self::session::{PublishSession, SessionEnd};
use super::requests::ReplyConsumer;
use super::{SharedConnection, failure_state};
use crate::amqp091::{
    Broker, Channel, ClientError, Connection, ConnectionSnapshot, ExchangeSink, ManagedConnection,
};
use crate::metrics::BrokerMetrics;

/// How long a route waits for a dedicated connection before it returns to the shared one.
const DEDICATED_CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// The number of returned messages to remember, in addition to those in flight.
const MAX_RETURNED_ONCE: usize = 8192;

/// The sink of one route.
pub(crate) struct ExchangePublisher {
    config: ExchangeSink,
    handle: SinkHandle,
    metrics: Arc<BrokerMetrics>,
    connection: SharedConnection,
    /// The dedicated connection to move to. `None` if no other route publishes on `connection`.
    dedicated: Option<ManagedConnection>,
    /// Whether a connection was lost while a resent message was in flight, which suggests a poison
    /// message.
    suspects_poison_message: bool,
    /// The login to put in `user-id`, if configured.
    user_id: Option<Box<str>>,
    /// Whether `CC` and `BCC` headers are forwarded.
    allow_cc: bool,
    /// Whether a message's own `user-id` is forwarded.
    allow_user_id: bool,
    /// Messages that were returned once, and are retried after the declarations were repeated.
    returned_once: HashSet<MessageId>,
    pacing: Pacing,
    /// Whether the broker closed the last channel because of a publish. If so, the route's error
    /// stays in the status when a new channel opens.
    was_rejected: bool,
    start: SinkStart,
}

impl ExchangePublisher {
    /// Attaches to the route in `cx`.
    pub(crate) fn new(
        config: ExchangeSink,
        cx: &ComponentContext,
        metrics: &Arc<BrokerMetrics>,
        snapshot: watch::Receiver<ConnectionSnapshot>,
        dedicated: Option<ManagedConnection>,
        broker: &Broker,
    ) -> Result<Self, RouteTableError> {
        Ok(Self {
            handle: cx.sink(&config.route.id)?,
            metrics: Arc::clone(metrics),
            connection: SharedConnection::new(snapshot),
            dedicated,
            suspects_poison_message: false,
            user_id: broker.amqp.set_user_id.then(|| broker.user_name().into()),
            allow_cc: broker.amqp.allow_cc,
            allow_user_id: broker.amqp.allow_user_id,
            returned_once: HashSet::new(),
            pacing: Pacing::new(DeniedTopics::new(cx.routes.stats(&config.route.id))),
            was_rejected: false,
            start: cx.shared::<StartOrder>().sink(&broker.urls),
            config,
        })
    }

    /// Publishes until `stop`. Unconfirmed messages then have `drain` to be confirmed.
    pub(crate) async fn run(mut self, stop: CancellationToken, drain: Duration) {
        let dedicated = self.dedicated.take();
        while let Some(connection) = self.next_connection(&stop).await
            && self.publish(connection, &stop, drain).await.is_continue()
        {
            if self.suspects_poison_message
                && let Some(managed) = &dedicated
                && Box::pin(self.publish_dedicated(managed, &stop, drain))
                    .await
                    .is_break()
            {
                return;
            }
        }
    }

    /// Publishes on a dedicated connection. Returns `Continue` if the broker rejects it, as it does
    /// at its connection limit, or it does not open in time. The sink is then back on the shared
    /// one.
    async fn publish_dedicated(
        &mut self,
        managed: &ManagedConnection,
        stop: &CancellationToken,
        drain: Duration,
    ) -> ControlFlow<()> {
        info!(route = %self.config.route.name, "opening a connection for this route alone");
        let mut state = managed.subscribe();
        let shared = std::mem::replace(&mut self.connection, SharedConnection::new(state.clone()));
        let is_refused =
            |snapshot: &ConnectionSnapshot| matches!(snapshot.state, ConnectionState::Failed(_));
        let publish = async {
            loop {
                let connection = tokio::select! {
                    connection = self.next_connection(stop) => connection,
                    _ = state.wait_for(is_refused) => return ControlFlow::Continue(()),
                    () = tokio::time::sleep(DEDICATED_CONNECT_TIMEOUT) => {
                        return ControlFlow::Continue(());
                    }
                };
                match connection {
                    Some(connection) => self.publish(connection, stop, drain).await?,
                    None => return ControlFlow::Break(()),
                }
            }
        };
        let flow = Box::pin(managed.run_during(publish)).await;
        self.connection = shared;
        self.suspects_poison_message = false;
        flow
    }

    async fn next_connection(&mut self, stop: &CancellationToken) -> Option<Arc<Connection>> {
        let report = |state| self.handle.set_state(state);
        self.connection.next(stop, report).await
    }

    /// Publishes on one channel until it ends. Returns `Break` if the sink has stopped.
    async fn publish(
        &mut self,
        connection: Arc<Connection>,
        stop: &CancellationToken,
        drain: Duration,
    ) -> ControlFlow<()> {
        let Some(opened) = stop.run_until_cancelled(self.open(&connection)).await else {
            return ControlFlow::Break(());
        };
        let end = match opened {
            Ok((channel, replies)) => {
                let topology = self.config.topology.clone();
                let route = self.config.route.name.clone();
                let is_watched = topology.needs_watching() || !self.config.mandatory;
                let end = tokio::select! {
                    biased;
                    end = PublishSession::new(self, &channel, replies).run(stop, drain) => end,
                    never = topology.watch(&connection, &route), if is_watched => match never {},
                };
                channel.close().await;
                end
            }
            Err(cause) if self.config.topology.omit_refused_type(&cause) => {
                return ControlFlow::Continue(());
            }
            Err(cause) => {
                self.report_failure(&cause);
                SessionEnd::Failed
            }
        };
        drop(connection);
        match end {
            SessionEnd::Stopped => return ControlFlow::Break(()),
            SessionEnd::MessageRejected => {}
            SessionEnd::Failed => self.connection.back_off(stop).await,
        }
        ControlFlow::Continue(())
    }

    /// Opens a channel in confirm mode, and the reply consumer of a request route.
    async fn open(
        &self,
        connection: &Connection,
    ) -> Result<(Channel, Option<ReplyConsumer>), ClientError> {
        let config = &self.config;
        config.topology.declare_missing(connection).await?;
        let channel = connection.channel().await?;
        config
            .topology
            .prepare_exchange(&channel, &config.exchange)
            .await?;
        // This follows the declarations, because a source may need the exchange for its binding.
        self.start.wait_for_sources().await;
        channel.enable_confirms().await?;
        let replies = if config.route.is_request {
            ReplyConsumer::open(&channel, config.reply).await?
        } else {
            None
        };
        if !self.was_rejected {
            self.metrics.set_problem(&config.route.name, None);
            info!(route = %config.route.name, exchange = %config.exchange, "destination ready");
        }
        self.handle.set_state(ConnectionState::Connected);
        Ok((channel, replies))
    }

    /// Returns whether a returned message is retried, because a declared queue or binding may have
    /// been deleted. If only the broker can tell whether a binding matches, it is retried once.
    fn retries_return(&mut self, routing_key: &str, id: MessageId) -> bool {
        let config = &self.config;
        config
            .topology
            .binds(&config.exchange, routing_key)
            .unwrap_or_else(|| {
                if self.returned_once.len() >= MAX_RETURNED_ONCE + config.in_flight {
                    self.returned_once.clear();
                }
                !self.returned_once.remove(&id) && self.returned_once.insert(id)
            })
    }

    /// Declares the route's queue and bindings again, after a message reached no queue.
    async fn redeclare(&self, channel: &Channel) -> Result<(), ClientError> {
        let topology = &self.config.topology;
        let connection = self.connection.current()?;
        topology.declare_missing(&connection).await?;
        topology
            .prepare_exchange(channel, &self.config.exchange)
            .await
    }

    fn report_failure(&self, cause: &ClientError) {
        let action = match &self.config.queue {
            Some(queue) => format!("publish to queue {queue:?}"),
            None => format!("publish to exchange {:?}", self.config.exchange),
        };
        self.handle.set_state(failure_state(&action, cause));
        let route = &self.config.route.name;
        let error = cause.to_string();
        if *cause != ClientError::Lost && self.metrics.set_problem(route, Some(&error)) {
            warn!(%route, error, "cannot publish to exchange");
        }
    }
}
