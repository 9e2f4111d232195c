//! Starts and stops the connections and routes of one broker.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use weida_engine::config::Count;
use weida_engine::{ComponentContext, RouteTableError, TaskScope};
use weida_net::{ServerPool, StartOrder};

use crate::amqp091::client::Pace;
use crate::amqp091::client::managed::{CLOSE_TIMEOUT, ConnectionSnapshot, ManagedConnection};
use crate::amqp091::config::Broker;
use crate::amqp091::endpoints::{ExchangeSink, QueueSource};
use crate::amqp091::routes::{ExchangePublisher, HistoryRow, QueueConsumer, ReplyPublisher};
use crate::error::{RunError, task_panicked};
use crate::metrics::BrokerMetrics;
use crate::stream::PositionStore;

/// The smallest derived `channel_max`.
const MIN_CHANNELS: usize = 64;
/// The most connections for the sources of a broker. `lapin` runs a thread for each, for which the
/// allocator keeps up to 2 MiB after large messages.
pub(super) const MAX_CONSUMING_CONNECTIONS: usize = 8;

/// A broker and its routes.
#[derive(Debug, Clone)]
pub struct ConnectorConfig {
    /// The broker.
    pub broker: Broker,
    /// The routes that consume from it.
    pub sources: Vec<QueueSource>,
    /// The routes that publish to it.
    pub sinks: Vec<ExchangeSink>,
    /// How long messages in flight may take to finish on shutdown.
    pub drain_timeout: Duration,
}

impl ConnectorConfig {
    /// Returns the number of routes that publish, including those that only publish replies.
    fn publisher_count(&self) -> usize {
        let repliers = self.sources.iter().filter(|source| source.route.is_request);
        self.sinks.len() + repliers.count()
    }

    /// Returns the number of channels that the routes keep open on the busiest connection.
    pub(crate) fn channel_count(&self) -> usize {
        let consumers = self.sources.len().div_ceil(MAX_CONSUMING_CONNECTIONS);
        consumers.max(self.publisher_count())
    }
}

/// The client of one AMQP 0-9-1 broker.
///
/// Consumers and publishers use separate connections. A broker that is short of memory or disk
/// stops reading from a connection that publishes, which would also hold up acknowledgements.
///
/// Sources share connections only if there are many. On a slow line, a large message holds up all
/// deliveries behind it, and can end the connection.
pub struct Connector {
    connections: Vec<(ManagedConnection, ServerPool)>,
    sources: Vec<(QueueConsumer, PositionStore, HistoryRow, ManagedConnection)>,
    sinks: Vec<ExchangePublisher>,
    metrics: Arc<BrokerMetrics>,
    drain: Duration,
}

impl Connector {
    /// Creates the connector and takes its routes' sources and sinks from `cx`. Nothing connects
    /// until [`run`](Self::run).
    ///
    /// # Errors
    ///
    /// Fails if `cx` lacks the source or sink of a configured route.
    pub fn new(config: ConnectorConfig, cx: &ComponentContext) -> Result<Self, RouteTableError> {
        let metrics = Arc::new(BrokerMetrics::new(&config.broker.name, cx));
        Self::with_metrics(config, cx, metrics)
    }

    /// Creates one of several connectors of a broker.
    pub(crate) fn with_metrics(
        mut config: ConnectorConfig,
        cx: &ComponentContext,
        metrics: Arc<BrokerMetrics>,
    ) -> Result<Self, RouteTableError> {
        let publishers = config.publisher_count();
        // A route may have a second channel open while it declares a queue.
        let channels = (2 * config.channel_count()).clamp(MIN_CHANNELS, u16::MAX.into());
        config
            .broker
            .amqp
            .channel_max
            .get_or_insert_with(|| Count::new(channels as u64));
        let broker = Arc::new(config.broker);
        let new_connection = |purpose| ManagedConnection {
            broker: Arc::clone(&broker),
            metrics: Arc::clone(&metrics),
            state: watch::Sender::new(ConnectionSnapshot::INITIAL),
            purpose,
            pace: Pace::Normal,
        };
        let publishing = new_connection("writes");
        let consuming = config.sources.len().min(MAX_CONSUMING_CONNECTIONS);
        let mut connections: Vec<_> = (0..consuming)
            .map(|_| (new_connection("reads"), broker.pool()))
            .collect();
        let mut sources = Vec::new();
        let mut sinks = Vec::new();
        let origin = broker.session_ref();
        let order = cx.shared::<StartOrder>();
        let assigned = config.sources.into_iter().zip(connections.iter().cycle());
        for (source, (consuming, pool)) in assigned {
            let start = (source.topology.has_bindings())
                .then(|| order.source(pool, format!("{} {:?}", source.route.id, source.topology)));
            let replies = Arc::new(ReplyPublisher::new(publishing.subscribe()));
            let state = consuming.subscribe();
            let origin = Arc::clone(&origin);
            let positions = PositionStore::new(cx, &broker, &source.route, &source.queue);
            let history = HistoryRow::new(cx, &source.route.id, &broker, &source.queue);
            let source = QueueConsumer::new(source, cx, &metrics, state, replies, origin, start)?;
            let slow = ManagedConnection {
                pace: Pace::Slow,
                ..new_connection("reads large messages")
            };
            sources.push((source, positions, history, slow));
        }
        for sink in config.sinks {
            let dedicated_connection =
                (publishers > 1).then(|| new_connection("writes for one route"));
            sinks.push(ExchangePublisher::new(
                sink,
                cx,
                &metrics,
                publishing.subscribe(),
                dedicated_connection,
                &broker,
            )?);
        }
        // A broker without routes still gets a connection, so that its status is known.
        if publishers > 0 || connections.is_empty() {
            connections.push((publishing, broker.pool()));
        }
        Ok(Self {
            connections,
            sources,
            sinks,
            metrics,
            drain: config.drain_timeout,
        })
    }

    /// Returns the broker's status and metrics.
    #[must_use]
    pub const fn metrics(&self) -> &Arc<BrokerMetrics> {
        &self.metrics
    }

    /// Keeps the broker connected until `stop`, then settles the messages in flight and closes.
    ///
    /// # Errors
    ///
    /// Returns [`RunError::Panicked`] if a task panicked. The others are drained first.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future aborts all connections and tasks.
    pub async fn run(self, stop: CancellationToken) -> Result<(), RunError> {
        let Self {
            connections,
            sources,
            sinks,
            metrics,
            drain,
        } = self;
        metrics.clear_problems();
        // The connections outlive the routes, which need them for their last acknowledgements.
        let mut connection_tasks = TaskScope::new(&CancellationToken::new(), CLOSE_TIMEOUT);
        let statuses: Vec<_> = connections
            .iter()
            .map(|_| metrics.status.connection())
            .collect();
        for ((connection, pool), status) in connections.into_iter().zip(statuses) {
            let stop = connection_tasks.token().clone();
            connection_tasks.spawn(async move { connection.run(&pool, status, &stop).await });
        }
        let mut routes = TaskScope::new(&stop, drain + CLOSE_TIMEOUT);
        for (source, positions, history, slow) in sources {
            routes.spawn(source.run(positions, history, slow, routes.token().clone(), drain));
        }
        for sink in sinks {
            routes.spawn(sink.run(routes.token().clone(), drain));
        }
        let mut panicked = tokio::select! {
            biased;
            () = stop.cancelled() => false,
            () = task_panicked(&mut connection_tasks) => true,
            () = task_panicked(&mut routes) => true,
        };
        panicked |= routes.finish().await.panicked > 0;
        panicked |= connection_tasks.finish().await.panicked > 0;
        if panicked {
            Err(RunError::Panicked)
        } else {
            Ok(())
        }
    }
}

impl std::fmt::Debug for Connector {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Connector")
            .field("connections", &self.connections.len())
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use weida_engine::{MemoryRouteTable, Outcome, Route, RouteId, Template};

    use super::*;
    use crate::{AMQP, URLS};

    #[tokio::test]
    async fn many_sources_share_a_bounded_number_of_connections() {
        for (count, receivers) in [(2, vec![1; 2]), (80, vec![10; 8])] {
            let route_table = MemoryRouteTable::new();
            let sources = (0..count).map(|number| {
                let name = format!("queue-{number}");
                route_table.add_ingress(&name, Outcome::Receipt);
                let route = Route::new(RouteId::new(&name), Template::identity(&AMQP));
                QueueSource::new(route, &name)
            });
            let config = ConnectorConfig {
                broker: Broker::new("rabbit", URLS.parse("amqp://localhost").unwrap()),
                sources: sources.collect(),
                sinks: Vec::new(),
                drain_timeout: Duration::ZERO,
            };
            let connector = Connector::new(config, &route_table.context()).unwrap();
            let connections = connector.connections.iter();
            let counts = connections.map(|(connection, _)| connection.state.receiver_count());
            assert_eq!(counts.collect::<Vec<_>>(), receivers);
        }
    }
}
