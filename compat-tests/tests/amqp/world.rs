//! A connector over a fabric in memory.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;
use weida_amqp::amqp091::{Broker, Connector, ConnectorConfig, ExchangeSink, QueueSource};
use weida_amqp::metrics::BrokerMetrics;
use weida_amqp::{AMQP, URLS};
use weida_bridge::config::testing::section;
use weida_bridge::config::{Config, Diagnostics, Time};
use weida_bridge::engine::RouteSettings;
use weida_bridge::{
    AckOn, ConnectionState, DeliveryClass, Envelope, MemoryFabric, Pattern, Route, RouteId,
    Template, Topic,
};
use weida_testkit::eventually;

/// Longest that a step may take.
pub(crate) const PATIENCE: Duration = Duration::from_secs(60);

/// What a stop may take to finish what is on its way.
pub(crate) const DRAIN: Duration = Duration::from_secs(5);

/// The figure of the acceptance list in the long tier, and an abridged one otherwise.
pub(crate) fn figure<T>(whole: T, abridged: T) -> T {
    std::env::var_os("WEIDA_LONG").map_or(abridged, |_| whole)
}

pub(crate) struct World {
    pub(crate) fabric: MemoryFabric,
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
        delivery,
        ack_on,
        source_syntax: &AMQP,
        timeout: Some(Duration::from_secs(5)),
        ..Route::new(RouteId::new(id), Template::identity(&AMQP))
    }
}

/// Parses the protocol's keys of a `from` or `to` table.
pub(crate) fn table<T: Config>(toml: &str) -> T {
    let mut out = Diagnostics::default();
    let table = section(toml).parse(&mut out);
    assert!(out.is_empty(), "{}", out.to_text(false));
    table.unwrap()
}

/// A route from the queue of its name.
pub(crate) fn source(queue: &str) -> QueueSource {
    QueueSource::new(route(queue, Pattern::Push), queue)
}

/// A route to the exchange of its name.
pub(crate) fn sink(exchange: &str) -> ExchangeSink {
    ExchangeSink::new(route(exchange, Pattern::Pull), exchange)
}

pub(crate) fn envelope(topic: &str, payload: &str) -> Envelope {
    let payload = Bytes::copy_from_slice(payload.as_bytes());
    Envelope::new(Topic::new(&AMQP, topic), payload, Instant::now())
}

impl World {
    /// The routes have to be in the fabric already.
    pub(crate) fn begin(
        broker: Broker,
        fabric: MemoryFabric,
        sources: Vec<QueueSource>,
        sinks: Vec<ExchangeSink>,
    ) -> Self {
        let config = ConnectorConfig {
            broker,
            sources,
            sinks,
            drain_timeout: DRAIN,
        };
        let connector = Connector::new(config, &fabric.context()).unwrap();
        let metrics = Arc::clone(connector.metrics());
        let stop = CancellationToken::new();
        let mut tasks = JoinSet::new();
        let token = stop.clone();
        tasks.spawn(async move { connector.run(token).await.unwrap() });
        Self {
            fabric,
            metrics,
            stop,
            tasks,
        }
    }

    /// As [`begin`](Self::begin); returns when every route runs.
    pub(crate) async fn start(
        broker: Broker,
        fabric: MemoryFabric,
        sources: Vec<QueueSource>,
        sinks: Vec<ExchangeSink>,
    ) -> Self {
        let routes: Vec<_> = sources
            .iter()
            .map(|it| it.route.id.clone())
            .chain(sinks.iter().map(|it| it.route.id.clone()))
            .collect();
        let world = Self::begin(broker, fabric, sources, sinks);
        for route in routes {
            world.here(route.as_str()).await;
        }
        world
    }

    /// Waits until a route runs.
    pub(crate) async fn here(&self, route: &str) {
        let here = || self.fabric.state_of(route) == Some(ConnectionState::Connected);
        assert!(
            eventually(here, PATIENCE).await,
            "{route}: {:?}, {:?}, {:?}",
            self.fabric.state_of(route),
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
        let fabric = MemoryFabric::new();
        fabric.add_route(sink.route.id.as_str(), settings);
        fabric.keep_letters();
        let source = QueueSource::new(sink.route.clone(), queue);
        Self::start(broker, fabric, vec![source], vec![sink]).await
    }

    pub(crate) async fn stop(mut self) {
        self.stop.cancel();
        let ended = timeout(PATIENCE, self.tasks.join_next()).await;
        ended.unwrap().unwrap().unwrap();
    }
}
