//! An AMQP 0-9-1 connector on an in-memory route table.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;
use weida_amqp::amqp091::{Broker, Connector, ConnectorConfig, ExchangeSink, QueueSource};
use weida_amqp::metrics::BrokerMetrics;
use weida_amqp::{AMQP, URLS};
use weida_engine::config::testing::section;
use weida_engine::config::{Config, Diagnostics, Time};
use weida_engine::engine::RouteSettings;
use weida_engine::{
    AckOn, ConnectionState, DeliveryClass, Envelope, MemoryRouteTable, Pattern, Route, RouteId,
    Template, Topic,
};
use weida_testkit::eventually;

/// The timeout for each step of a test.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(60);

/// The connector's drain timeout.
pub(crate) const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns `long` if `WEIDA_LONG` is set, and otherwise `short`.
pub(crate) fn long_or_short<T>(long: T, short: T) -> T {
    std::env::var_os("WEIDA_LONG").map_or(short, |_| long)
}

pub(crate) struct Harness {
    pub(crate) route_table: MemoryRouteTable,
    pub(crate) metrics: Arc<BrokerMetrics>,
    stop: CancellationToken,
    tasks: JoinSet<()>,
}

pub(crate) fn broker(url: &str) -> Broker {
    let mut broker = Broker::new("rabbit", URLS.parse(url).unwrap());
    broker.common.reconnect.max = Time::new(1000);
    broker
}

pub(crate) fn route(id: &str, pattern: Pattern) -> Route {
    let (delivery, ack_on) = match pattern {
        Pattern::Request | Pattern::Reply => (DeliveryClass::AtMostOnce, AckOn::Reply),
        Pattern::Pull => (DeliveryClass::AtLeastOnce, AckOn::Accepted),
        _ => (DeliveryClass::AtLeastOnce, AckOn::Receipt),
    };
    Route {
        is_request: ack_on == AckOn::Reply,
        ack_on,
        source_syntax: &AMQP,
        timeout: Some(Duration::from_secs(5)),
        ..Route::new(RouteId::new(id), Template::identity(&AMQP))
    }
    .with_delivery(delivery)
}

/// Parses the protocol's keys of a `from` or `to` table.
pub(crate) fn parse_table<T: Config>(toml: &str) -> T {
    let mut out = Diagnostics::default();
    let table = section(toml).parse(&mut out);
    assert!(out.is_empty(), "{}", out.to_text(false));
    table.unwrap()
}

/// Returns a source whose route has the name of its queue.
pub(crate) fn source(queue: &str) -> QueueSource {
    QueueSource::new(route(queue, Pattern::Push), queue)
}

/// Returns a sink whose route has the name of its exchange.
pub(crate) fn sink(exchange: &str) -> ExchangeSink {
    ExchangeSink::new(route(exchange, Pattern::Pull), exchange)
}

pub(crate) fn envelope(topic: &str, payload: &str) -> Envelope {
    let payload = Bytes::copy_from_slice(payload.as_bytes());
    Envelope::new(Topic::new(&AMQP, topic), payload, Instant::now())
}

impl Harness {
    /// Starts a connector without waiting for it. Its routes must already be in the route table.
    pub(crate) fn spawn(
        broker: Broker,
        route_table: MemoryRouteTable,
        sources: Vec<QueueSource>,
        sinks: Vec<ExchangeSink>,
    ) -> Self {
        let config = ConnectorConfig {
            broker,
            sources,
            sinks,
            drain_timeout: DRAIN_TIMEOUT,
        };
        let connector = Connector::new(config, &route_table.context()).unwrap();
        let metrics = Arc::clone(connector.metrics());
        let stop = CancellationToken::new();
        let mut tasks = JoinSet::new();
        let token = stop.clone();
        tasks.spawn(async move { connector.run(token).await.unwrap() });
        Self {
            route_table,
            metrics,
            stop,
            tasks,
        }
    }

    /// Like [`spawn`](Self::spawn), but waits until every route is connected.
    pub(crate) async fn start(
        broker: Broker,
        route_table: MemoryRouteTable,
        sources: Vec<QueueSource>,
        sinks: Vec<ExchangeSink>,
    ) -> Self {
        let routes: Vec<_> = sources
            .iter()
            .map(|end| end.route.id.clone())
            .chain(sinks.iter().map(|end| end.route.id.clone()))
            .collect();
        let harness = Self::spawn(broker, route_table, sources, sinks);
        for route in routes {
            harness.wait_connected(route.as_str()).await;
        }
        harness
    }

    /// Waits until a route is connected.
    pub(crate) async fn wait_connected(&self, route: &str) {
        let is_connected = || self.route_table.state_of(route) == Some(ConnectionState::Connected);
        assert!(
            eventually(is_connected, TIMEOUT).await,
            "{route}: {:?}, {:?}, {:?}",
            self.route_table.state_of(route),
            self.metrics.problem(&RouteId::new(route)),
            self.metrics.status.snapshot()
        );
    }

    /// Moves `queue` to `sink`'s exchange over a route that is named like the sink.
    pub(crate) async fn shovel(
        broker: Broker,
        queue: &str,
        sink: ExchangeSink,
        settings: RouteSettings,
    ) -> Self {
        let route_table = MemoryRouteTable::new();
        route_table.add_route(sink.route.id.as_str(), settings);
        route_table.store_dead_letters();
        let source = QueueSource::new(sink.route.clone(), queue);
        Self::start(broker, route_table, vec![source], vec![sink]).await
    }

    pub(crate) async fn stop(mut self) {
        self.stop.cancel();
        let ended = timeout(TIMEOUT, self.tasks.join_next()).await;
        ended.unwrap().unwrap().unwrap();
    }
}
