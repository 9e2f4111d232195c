//! A client of one broker called `hub` over a fabric in memory.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;
use weida_amqp::AMQP;
use weida_amqp::amqp10::client::{Broker, Connector, ConnectorConfig, NodeSink, NodeSource};
use weida_amqp::metrics::BrokerMetrics;
use weida_bridge::config::Time;
use weida_bridge::{
    AckOn, ComponentContext, DeliveryClass, Envelope, MemoryFabric, Pattern, Route, RouteId,
    Template, Topic, WEIDA,
};

use crate::broker;

/// Longest that a step may take.
pub(crate) const PATIENCE: Duration = Duration::from_secs(20);

pub(crate) struct World {
    pub(crate) fabric: MemoryFabric,
    pub(crate) metrics: Arc<BrokerMetrics>,
    stop: CancellationToken,
    tasks: JoinSet<()>,
}

pub(crate) fn route(id: &str, pattern: Pattern) -> Route {
    let (delivery, ack_on) = match pattern {
        Pattern::Request => (DeliveryClass::AtLeastOnce, AckOn::Reply),
        Pattern::Reply => (DeliveryClass::AtMostOnce, AckOn::Reply),
        _ => (DeliveryClass::AtLeastOnce, AckOn::Receipt),
    };
    Route {
        is_request: matches!(pattern, Pattern::Request | Pattern::Reply),
        delivery,
        ack_on,
        ..Route::new(RouteId::new(id), Template::identity(&AMQP))
    }
}

pub(crate) fn envelope(topic: &str, payload: &str) -> Envelope {
    let payload = Bytes::copy_from_slice(payload.as_bytes());
    Envelope::new(Topic::new(&WEIDA, topic), payload, Instant::now())
}

/// A route `in` that reads the node `orders`.
pub(crate) fn source(pattern: Pattern) -> NodeSource {
    NodeSource::new(route("in", pattern), "orders")
}

/// A route `out` that writes to the node `events`.
pub(crate) fn sink(pattern: Pattern) -> NodeSink {
    NodeSink::new(route("out", pattern), "events")
}

impl World {
    /// The routes have to be in the fabric already.
    pub(crate) fn start(
        fabric: MemoryFabric,
        broker: &broker::Broker,
        sources: Vec<NodeSource>,
        sinks: Vec<NodeSink>,
    ) -> Self {
        Self::start_with(fabric, broker, sources, sinks, |_| {})
    }

    pub(crate) fn start_with(
        fabric: MemoryFabric,
        broker: &broker::Broker,
        sources: Vec<NodeSource>,
        sinks: Vec<NodeSink>,
        change: fn(&mut Broker),
    ) -> Self {
        let routes = fabric.context();
        Self::start_on(fabric, routes, broker, (sources, sinks), change)
    }

    /// Starts a connector for `routes`, which may be a later configuration of `fabric`.
    pub(crate) fn start_on(
        fabric: MemoryFabric,
        routes: ComponentContext,
        broker: &broker::Broker,
        (sources, sinks): (Vec<NodeSource>, Vec<NodeSink>),
        change: fn(&mut Broker),
    ) -> Self {
        let mut hub = Broker::new("hub", broker.addr());
        hub.amqp.attach_timeout = Time::new(300);
        hub.common.reconnect.min = Time::new(1);
        hub.common.reconnect.max = Time::new(10);
        change(&mut hub);
        let config = ConnectorConfig {
            broker: hub,
            sources,
            sinks,
            drain_timeout: Duration::from_secs(5),
        };
        let connector = Connector::new(config, &routes).unwrap();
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

    pub(crate) fn begin_stop(&self) {
        self.stop.cancel();
    }

    pub(crate) async fn stop(mut self) {
        self.stop.cancel();
        let ended = timeout(PATIENCE, self.tasks.join_next()).await;
        ended.unwrap().unwrap().unwrap();
    }
}
