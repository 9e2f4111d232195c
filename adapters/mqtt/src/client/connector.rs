//! Builds and runs the connections to one broker.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tracing::{Instrument, error_span, warn};
use weida_bridge::adapter::ComponentError;
use weida_bridge::{ComponentContext, DeliveryClass, TaskScope};
use weida_net::ServerPool;

use super::config::{Broker, BrokerSink, BrokerSource, ClientConfig};
use super::connection::{BrokerConnection, ConnectionHistory};
use super::dial::{Dial, Tcp};
use super::metrics::BrokerMetrics;
use super::reload::Updates;
use super::session::ClientSession;
use crate::bridge::{BrokerEndpoints, HeldValuesRow, RouteAssignment};
use crate::codec::ClientId;
use crate::error::RunError;
use crate::store::{BodyRefCounts, StoreLease, StoreWriter, StoredBroker, lease_broker};

/// Timeout for the final store write after all connections have ended.
const FINAL_WRITE_TIMEOUT: Duration = Duration::from_secs(2);
/// Extra time after the drain timeout for the connections to send DISCONNECT.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(3);

/// The handle to the connections of one broker.
pub struct MqttClient {
    /// Pending configuration updates, one queue per connection.
    pub(super) updates: Vec<Arc<Updates>>,
    /// The configured client ID.
    pub(super) client_id: Option<String>,
    /// Whether every connection has a persistent session or can start one.
    pub(super) supports_persistence: bool,
    pub(super) metrics: Arc<BrokerMetrics>,
}

/// Task that runs the connections of an [`MqttClient`]. Nothing connects until it runs.
pub struct ClientTask {
    connections: Vec<BrokerConnection<Tcp>>,
    store: Option<(Arc<StoreWriter>, StoreLease)>,
    drain: Duration,
}

impl MqttClient {
    /// Creates a client with the route endpoints from `cx`, and restores the broker's sessions from
    /// the store.
    ///
    /// # Errors
    ///
    /// Fails if `cx` lacks a route or the store cannot be read.
    pub async fn new(
        config: &ClientConfig,
        cx: &ComponentContext,
    ) -> Result<(Self, ClientTask), ComponentError> {
        let (mut stored, lease) = lease_broker(cx, &config.broker.name).await?.unzip();
        let (client, mut connections) =
            Self::with_connections(config, cx, stored.as_mut(), || Tcp)?;
        if let Some(store) = &cx.process.store {
            for connection in &mut connections {
                let (broker, id) = (&config.broker.name, connection.client_id.as_str());
                let (row, held) = HeldValuesRow::load(Arc::clone(store), broker, id).await;
                let session = &mut connection.session;
                (session.held_row, session.endpoints.sinks.held) = (Some(row), held);
            }
        }
        let task = ClientTask {
            connections,
            store: stored.map(|stored| stored.writer).zip(lease),
            drain: config.drain_timeout,
        };
        Ok((client, task))
    }

    pub(super) fn with_connections<D: Dial>(
        config: &ClientConfig,
        cx: &ComponentContext,
        stored: Option<&mut StoredBroker>,
        dial: impl Fn() -> D,
    ) -> Result<(Self, Vec<BrokerConnection<D>>), ComponentError> {
        let broker = &config.broker;
        let metrics = Arc::new(BrokerMetrics::new(cx, &broker.name));
        let client_ids = client_ids(broker, cx, stored.as_deref())?;
        let mut connections = Vec::new();
        for (number, client_id) in client_ids.iter().enumerate() {
            let routes = assign_routes(config, &client_ids, number, stored.as_deref());
            // A session without routes of its own may still hold a backlog, for a route that was
            // removed or moved to another connection.
            let has_session = stored
                .as_deref()
                .is_some_and(|stored| stored.client_ids().any(|id| id == client_id.as_str()));
            let may_have_backlog =
                routes.sources.is_empty() || needs_session(&routes.other_sources, &[]);
            let has_persistent_routes =
                needs_session(&routes.sources, &routes.sinks) || (has_session && may_have_backlog);
            let is_unused = routes.sources.is_empty() && routes.sinks.is_empty();
            let mut broker = broker.clone();
            // Only the first connection publishes availability, so that the connections do not
            // overwrite each other's value.
            let mqtt = &mut broker.options.mqtt;
            mqtt.availability.take_if(|_| number > 0);
            if number > 0 && mqtt.notification_topic.is_some() {
                mqtt.notifications = Some(false);
            }
            let (endpoints, subscriptions) =
                BrokerEndpoints::new(cx, &broker, &metrics, number, routes)?;
            connections.push(BrokerConnection {
                dial: dial(),
                pool: ServerPool::new(broker.urls.clone(), broker.reconnect),
                client_id: client_id.clone(),
                has_persistent_routes,
                is_unused,
                reserved_rows: None,
                max_message_bytes: config.max_message_bytes(),
                drain: config.drain_timeout,
                history: ConnectionHistory::default(),
                updates: Arc::default(),
                session: ClientSession::new(
                    Arc::new(broker),
                    Arc::clone(&metrics),
                    Arc::new(subscriptions),
                    endpoints,
                ),
            });
        }
        if let Some(stored) = stored {
            restore(&mut connections, stored);
        }
        let client = Self {
            updates: connections
                .iter()
                .map(|connection| Arc::clone(&connection.updates))
                .collect(),
            client_id: broker.options.mqtt.client_id.clone(),
            supports_persistence: connections
                .iter()
                .all(|connection| connection.has_persistent_routes || connection.is_unused),
            metrics,
        };
        Ok((client, connections))
    }

    /// Returns the broker's counters.
    #[must_use]
    pub const fn metrics(&self) -> &Arc<BrokerMetrics> {
        &self.metrics
    }
}

impl ClientTask {
    /// Stays connected until `shutdown`, and then finishes the messages in flight.
    ///
    /// # Errors
    ///
    /// Fails if the store fails permanently or a task panics.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future closes all connections immediately.
    pub async fn run(self, shutdown: CancellationToken) -> Result<(), RunError> {
        let Self {
            connections,
            store,
            drain,
        } = self;
        let stop_writer = CancellationToken::new();
        let mut writer_task = JoinSet::new();
        if let Some((writer, lease)) = store {
            let stop_writer = stop_writer.clone();
            writer_task.spawn(async move {
                lease
                    .write(&writer, BodyRefCounts::default(), stop_writer)
                    .await
            });
        }
        let mut scope = TaskScope::new(&shutdown, drain + CLOSE_TIMEOUT);
        for (number, connection) in connections.into_iter().enumerate() {
            let span = error_span!("broker", broker = %connection.session.broker.name, connection = number);
            let shutdown = scope.token().clone();
            scope.spawn(connection.run(shutdown).instrument(span));
        }
        let (mut panicked, mut store_error) = (false, None);
        while !shutdown.is_cancelled() && !panicked && scope.running() > 0 {
            tokio::select! {
                biased;
                () = shutdown.cancelled() => {}
                Some(result) = scope.join_next() => panicked |= result.is_err(),
                Some(result) = writer_task.join_next(), if !writer_task.is_empty() => {
                    match result {
                        Ok(Err(error)) => store_error = Some(error),
                        Ok(Ok(())) | Err(_) => panicked = true,
                    }
                    break;
                }
            }
        }
        panicked |= scope.finish().await.panicked > 0;
        stop_writer.cancel();
        if timeout(FINAL_WRITE_TIMEOUT, writer_task.join_next())
            .await
            .is_err()
        {
            warn!("timed out writing broker session state to the store at shutdown");
        }
        match (store_error, panicked) {
            (Some(error), _) => Err(RunError::Store(error)),
            (None, true) => Err(RunError::Panicked),
            (None, false) => Ok(()),
        }
    }
}

impl fmt::Debug for MqttClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MqttClient").finish_non_exhaustive()
    }
}

impl fmt::Debug for ClientTask {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ClientTask").finish_non_exhaustive()
    }
}

/// Returns whether a route needs more than QoS 0 at the broker.
pub(super) fn needs_session(sources: &[BrokerSource], sinks: &[BrokerSink]) -> bool {
    let is_reliable = |source: &BrokerSource| source.route.delivery == DeliveryClass::AtLeastOnce;
    sources.iter().any(is_reliable) || sinks.iter().any(|sink| sink.to.qos.get() > 0)
}

/// Gives each connection its stored session. The first one also adopts the unsent messages of
/// sessions whose client IDs are no longer in use.
fn restore<D: Dial>(connections: &mut [BrokerConnection<D>], stored: &mut StoredBroker) {
    for connection in connections
        .iter_mut()
        .filter(|connection| connection.has_persistent_routes || connection.is_unused)
    {
        let (broker, client_id) = (
            &connection.session.broker.name,
            connection.client_id.as_str(),
        );
        let (rows, session) = stored.session(broker, client_id);
        if connection.has_persistent_routes {
            rows.save_session(broker, client_id);
            connection.session.restore(rows, session);
        } else {
            connection.reserved_rows = Some(rows);
        }
    }
    let Some(connection) = connections
        .iter_mut()
        .find(|connection| connection.has_persistent_routes)
    else {
        return;
    };
    for old_session in stored.sessions.drain(..) {
        if !old_session.filters.is_empty() {
            let (broker, client_id) = (
                &*connection.session.broker.name,
                &*old_session.row.client_id,
            );
            warn!(
                broker,
                client_id, "client ID changed, messages queued for the old one stay at the broker"
            );
        }
        connection.session.adopt(old_session);
    }
}

/// Returns the client ID of each connection. A stored session takes precedence over the default,
/// so that its backlog is kept.
fn client_ids(
    broker: &Broker,
    cx: &ComponentContext,
    stored: Option<&StoredBroker>,
) -> Result<Vec<ClientId>, ComponentError> {
    let (mqtt, gateway) = (&broker.options.mqtt, cx.process.gateway_id);
    let stored = stored.and_then(|stored| stored.client_ids().min());
    let connections = mqtt.connections.get();
    let base = match (&mqtt.client_id, stored) {
        (Some(configured), _) => configured.clone(),
        (None, Some(stored)) if connections == 1 => stored.to_owned(),
        (None, Some(stored)) => stored.strip_suffix("-1").unwrap_or(stored).to_owned(),
        (None, None) if broker.options.shares_server => format!("weida-{gateway}-{}", broker.name),
        (None, None) => format!("weida-{gateway}"),
    };
    let ids = (1..=connections).map(|number| match connections {
        1 => ClientId::parse(&base),
        _ => ClientId::parse(&format!("{base}-{number}")),
    });
    Ok(ids.collect::<Result<_, _>>()?)
}

/// Returns the routes of connection `number`. A source stays with the stored session that has one
/// of its filters, because the broker holds its backlog there. Other routes are distributed
/// round-robin.
fn assign_routes(
    config: &ClientConfig,
    client_ids: &[ClientId],
    number: usize,
    stored: Option<&StoredBroker>,
) -> RouteAssignment {
    let connections = client_ids.len();
    let mut assignment = RouteAssignment::default();
    for (index, source) in config.sources.iter().enumerate() {
        let has_filter = |number: &usize| {
            let (client_id, mut filters) = (client_ids[*number].as_str(), source.filters.iter());
            stored.is_some_and(|stored| filters.any(|filter| stored.has_filter(client_id, filter)))
        };
        let round_robin = index % connections;
        let owner = (0..connections)
            .map(|offset| (round_robin + offset) % connections)
            .find(has_filter);
        match owner.unwrap_or(round_robin) == number {
            true => assignment.sources.push(source.clone()),
            false => assignment.other_sources.push(source.clone()),
        }
    }
    let sinks = config.sinks.iter().skip(number).step_by(connections);
    assignment.sinks = sinks.cloned().collect();
    assignment
}
