//! A client of one broker named `hub`, on an in-memory route table.

use std::sync::Arc;

use bytes::Bytes;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;
use weida_amqp::AMQP;
use weida_amqp::amqp10::config::broker::{Broker, NodeSink, NodeSource};
use weida_amqp::amqp10::state::LinkId;
use weida_amqp::amqp10::{Connector, ConnectorConfig};
use weida_amqp::metrics::BrokerMetrics;
use weida_engine::config::Time;
use weida_engine::{
    AckOn, ComponentContext, DeliveryClass, Envelope, MemoryRouteTable, Pattern, Route, RouteId,
    Template, Topic, WEIDA,
};
pub(crate) use weida_testkit::TIMEOUT;

use crate::nodes::broker;

pub(crate) struct Harness {
    pub(crate) route_table: MemoryRouteTable,
    pub(crate) metrics: Arc<BrokerMetrics>,
    stop: CancellationToken,
    tasks: JoinSet<()>,
    /// Keeps the broker listening, if the test does not own it.
    broker: Option<broker::Broker>,
}

pub(crate) fn route(id: &str, pattern: Pattern) -> Route {
    let (delivery, ack_on) = match pattern {
        Pattern::Request => (DeliveryClass::AtLeastOnce, AckOn::Reply),
        Pattern::Reply => (DeliveryClass::AtMostOnce, AckOn::Reply),
        _ => (DeliveryClass::AtLeastOnce, AckOn::Receipt),
    };
    Route {
        is_request: matches!(pattern, Pattern::Request | Pattern::Reply),
        ack_on,
        ..Route::new(RouteId::new(id), Template::identity(&AMQP))
    }
    .with_delivery(delivery)
}

pub(crate) fn envelope(topic: &str, payload: &str) -> Envelope {
    let payload = Bytes::copy_from_slice(payload.as_bytes());
    Envelope::new(Topic::new(&WEIDA, topic), payload, Instant::now())
}

/// Returns a route `in` that receives from the node `orders`.
pub(crate) fn source(pattern: Pattern) -> NodeSource {
    NodeSource::new(route("in", pattern), "orders")
}

/// Returns a route `out` that sends to the node `events`.
pub(crate) fn sink(pattern: Pattern) -> NodeSink {
    NodeSink::new(route("out", pattern), "events")
}

/// Shortens the wait for a response to `attach`. The test needs a `SteppedClock`.
pub(crate) fn short_attach_timeout(broker: &mut Broker) {
    broker.amqp.attach_timeout = Time::new(300);
}

impl Harness {
    /// Starts a connector. Its routes must already be in the route table.
    pub(crate) fn start(
        route_table: MemoryRouteTable,
        broker: &broker::Broker,
        sources: Vec<NodeSource>,
        sinks: Vec<NodeSink>,
    ) -> Self {
        Self::start_with(route_table, broker, sources, sinks, |_| {})
    }

    /// Starts a broker and a connector with one source, and accepts the source's link.
    pub(crate) async fn attach_source(
        route_table: MemoryRouteTable,
        source: NodeSource,
    ) -> (Self, broker::Peer, LinkId) {
        let broker = broker::Broker::start().await;
        let mut harness = Self::start(route_table, &broker, vec![source], vec![]);
        let mut peer = broker.accept().await;
        let (link, _) = peer.accept_next_link().await;
        harness.broker = Some(broker);
        (harness, peer, link)
    }

    pub(crate) fn start_with(
        route_table: MemoryRouteTable,
        broker: &broker::Broker,
        sources: Vec<NodeSource>,
        sinks: Vec<NodeSink>,
        configure: impl FnOnce(&mut Broker),
    ) -> Self {
        let context = route_table.context();
        Self::start_on(route_table, context, broker, (sources, sinks), configure)
    }

    /// Starts a connector with the given context, for example one from a simulated reload.
    pub(crate) fn start_on(
        route_table: MemoryRouteTable,
        context: ComponentContext,
        broker: &broker::Broker,
        (sources, sinks): (Vec<NodeSource>, Vec<NodeSink>),
        configure: impl FnOnce(&mut Broker),
    ) -> Self {
        let mut hub = Broker::new("hub", broker.addr());
        hub.amqp.attach_timeout = Time::new(3_600_000);
        hub.amqp.idle_timeout = Time::new(3_600_000);
        hub.common.reconnect.min = Time::new(1);
        hub.common.reconnect.max = Time::new(10);
        configure(&mut hub);
        let config = ConnectorConfig {
            broker: hub,
            sources,
            sinks,
            drain_timeout: TIMEOUT / 2,
        };
        let connector = Connector::new(config, &context).unwrap();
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
            broker: None,
        }
    }

    pub(crate) fn begin_stop(&self) {
        self.stop.cancel();
    }

    pub(crate) async fn stop(mut self) {
        self.stop.cancel();
        let ended = timeout(TIMEOUT, self.tasks.join_next()).await;
        ended.unwrap().unwrap().unwrap();
    }
}
