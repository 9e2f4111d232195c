//! Starts and stops the routes of one broker.

use std::sync::Arc;
use std::time::Duration;

use tokio_util::sync::CancellationToken;
use tracing::Instrument;
use weida_engine::{ComponentContext, ConnectionState, RouteTableError, TaskScope};
use weida_net::{Disconnect, keep_connected};

use super::dialer::{Dialer, RouteEndpoint};
use crate::amqp10::config::broker::{Broker, NodeSink, NodeSource};
use crate::amqp10::routes::client::{NodeReader, NodeWriter};
use crate::broker::NOT_CONNECTED;
use crate::error::{RunError, task_panicked};
use crate::metrics::BrokerMetrics;
use crate::stream::PositionStore;

/// How long closing a connection may take.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(3);

/// A broker and its routes.
#[derive(Debug, Clone)]
pub struct ConnectorConfig {
    /// The broker.
    pub broker: Broker,
    /// The routes that receive from it.
    pub sources: Vec<NodeSource>,
    /// The routes that send to it.
    pub sinks: Vec<NodeSink>,
    /// How long messages in flight may take to finish on shutdown.
    pub drain_timeout: Duration,
}

/// The client of one AMQP 1.0 broker.
pub struct Connector {
    broker: Broker,
    /// Each has its [own container ID](Dialer::own_id), and each source has a store for its
    /// position in a stream.
    endpoints: Vec<(RouteEndpoint, String, Option<PositionStore>)>,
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
        config: ConnectorConfig,
        cx: &ComponentContext,
        metrics: Arc<BrokerMetrics>,
    ) -> Result<Self, RouteTableError> {
        let broker = config.broker;
        let container_id = broker.container_id();
        let origin = broker.session_ref();
        let mut endpoints = Vec::new();
        for source in config.sources {
            let positions = PositionStore::new(cx, &broker, &source.route, &source.address);
            let own_id = format!("{container_id}.from.{}", source.route.id);
            let receiver = NodeReader::new(source, &broker, cx, &metrics, &origin)?;
            endpoints.push((
                RouteEndpoint::Source(Box::new(receiver)),
                own_id,
                Some(positions),
            ));
        }
        for sink in config.sinks {
            let own_id = format!("{container_id}.to.{}", sink.route.id);
            let sender = NodeWriter::new(sink, container_id, &broker.urls, cx, &metrics)?;
            endpoints.push((RouteEndpoint::Sink(Box::new(sender)), own_id, None));
        }
        if endpoints.is_empty() {
            let own_id = format!("{container_id}.broker.{}", broker.name);
            endpoints.push((RouteEndpoint::Unused, own_id, None));
        }
        Ok(Self {
            broker,
            endpoints,
            metrics,
            drain: config.drain_timeout,
        })
    }

    /// Returns the broker's status and metrics.
    #[must_use]
    pub const fn metrics(&self) -> &Arc<BrokerMetrics> {
        &self.metrics
    }

    /// Keeps every route connected until `stop`, then settles the messages in flight and closes.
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
            broker,
            endpoints,
            metrics,
            drain,
        } = self;
        metrics.clear_problems();
        let mut routes = TaskScope::new(&stop, drain + CLOSE_TIMEOUT);
        let statuses: Vec<_> = endpoints
            .iter()
            .map(|_| metrics.status.connection())
            .collect();
        for ((mut endpoint, own_id, positions), status) in endpoints.into_iter().zip(statuses) {
            let broker = Broker::clone(&broker);
            if let (RouteEndpoint::Source(source), Some(positions)) = (&mut endpoint, positions) {
                let Some(writer) = positions.restore(source.position()).await else {
                    let stop = routes.token().clone();
                    routes.spawn(async move {
                        stop.cancelled().await;
                        drop(endpoint);
                    });
                    continue;
                };
                routes.spawn(writer.run());
            }
            // A broker's connection limit may reject one route, which must not delay the others.
            let pool = broker.pool();
            let stop = routes.token().clone();
            let mut dialer = Dialer {
                broker,
                pool: pool.clone(),
                endpoint,
                drain,
                own_id,
                is_classic: false,
            };
            let task = async move {
                let reconnecting =
                    |reason: &'static str| ConnectionState::Reconnecting(reason.into());
                dialer.endpoint.set_state(reconnecting(NOT_CONNECTED));
                keep_connected(&mut dialer, &pool, status, &stop).await;
                dialer
                    .endpoint
                    .set_state(reconnecting(Disconnect::SHUTDOWN.reason));
            };
            routes.spawn(task.in_current_span());
        }
        let mut panicked = stop
            .run_until_cancelled(task_panicked(&mut routes))
            .await
            .is_some();
        panicked |= routes.finish().await.panicked > 0;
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
            .field("broker", &self.broker.name)
            .finish_non_exhaustive()
    }
}
