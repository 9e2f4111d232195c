//! A connector over a fabric in memory.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;
use weida_amqp::AMQP;
use weida_amqp::amqp091::{
    Broker, BrokerMetrics, Connector, ConnectorConfig, ExchangeSink, QueueSource,
};
use weida_bridge::{
    AckOn, DeliveryClass, Direction, Envelope, MemoryFabric, Pattern, Reach, RetainPolicy, Route,
    RouteId, Template, WEIDA,
};
use weida_core::Topic;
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
    let mut broker = Broker::new("rabbit", url.parse().unwrap());
    broker.reconnect.max = Duration::from_secs(1);
    broker
}

pub(crate) fn route(id: &str, pattern: Pattern) -> Route {
    let direction = pattern.direction();
    let (delivery, ack_on) = match pattern {
        Pattern::Request | Pattern::Reply => (DeliveryClass::AtMostOnce, AckOn::Reply),
        Pattern::Pull => (DeliveryClass::AtLeastOnce, AckOn::Accepted),
        _ => (DeliveryClass::AtLeastOnce, AckOn::Receipt),
    };
    let space = match direction {
        Direction::Ingress => &WEIDA,
        Direction::Egress => &AMQP,
    };
    Route {
        id: RouteId::new(id),
        direction,
        pattern,
        delivery,
        ack_on,
        topic: Template::identity(space),
        labels: false,
        retain: RetainPolicy::AsPublished,
        max_message_bytes: 1 << 20,
        timeout: Some(Duration::from_secs(5)),
        loss: Vec::new(),
    }
}

/// A route from the queue of its name.
pub(crate) fn source(queue: &str) -> QueueSource {
    QueueSource::new(route(queue, Pattern::Push), "rabbit", queue)
}

/// A route to the exchange of its name.
pub(crate) fn sink(exchange: &str) -> ExchangeSink {
    ExchangeSink::new(route(exchange, Pattern::Pull), "rabbit", exchange)
}

pub(crate) fn envelope(route: &str, topic: &str, payload: &str) -> Envelope {
    let topic = Topic::new(topic.to_owned()).unwrap();
    let payload = Bytes::copy_from_slice(payload.as_bytes());
    Envelope::new(RouteId::new(route), topic, payload, Instant::now())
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
            brokers: vec![broker],
            sources,
            sinks,
            drain_timeout: DRAIN,
        };
        let connector = Connector::new(config, Arc::new(fabric.clone())).unwrap();
        let metrics = Arc::clone(&connector.metrics()[0].1);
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
        let here = || self.fabric.reach_of(route) == Some(Reach::Here);
        assert!(
            eventually(here, PATIENCE).await,
            "{route}: {:?}, {:?}, {:?}",
            self.fabric.reach_of(route),
            self.metrics.problem(&RouteId::new(route)),
            self.metrics.status()
        );
    }

    pub(crate) async fn stop(mut self) {
        self.stop.cancel();
        let ended = timeout(PATIENCE, self.tasks.join_next()).await;
        ended.unwrap().unwrap().unwrap();
    }
}
