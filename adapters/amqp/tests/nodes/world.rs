//! A client of one broker called `hub` over a fabric in memory.

use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use weida_amqp::AMQP;
use weida_amqp::amqp10::client::{Broker, Connector, ConnectorConfig, NodeSink, NodeSource};
use weida_amqp::amqp091::BrokerMetrics;
use weida_bridge::{
    AckOn, DeliveryClass, Direction, MemoryFabric, Pattern, Reconnect, RetainPolicy, Route,
    RouteId, Template, WEIDA,
};

use crate::broker;

/// Longest that a step may take.
pub(crate) const PATIENCE: Duration = Duration::from_secs(20);

pub(crate) struct World {
    pub(crate) fabric: MemoryFabric,
    pub(crate) metrics: Arc<BrokerMetrics>,
    pub(crate) reconnect: Box<dyn Fn()>,
    stop: CancellationToken,
    tasks: JoinSet<()>,
}

pub(crate) fn route(id: &str, pattern: Pattern) -> Route {
    let direction = pattern.direction();
    let (delivery, ack_on) = match pattern {
        Pattern::Request => (DeliveryClass::AtLeastOnce, AckOn::Reply),
        Pattern::Reply => (DeliveryClass::AtMostOnce, AckOn::Reply),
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
        timeout: None,
        loss: Vec::new(),
    }
}

/// A route `in` that reads the node `orders`.
pub(crate) fn source(pattern: Pattern) -> NodeSource {
    NodeSource::new(route("in", pattern), "hub", "orders")
}

/// A route `out` that writes to the node `events`.
pub(crate) fn sink(pattern: Pattern) -> NodeSink {
    NodeSink::new(route("out", pattern), "hub", "events")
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
        let mut hub = Broker {
            attach_timeout: Duration::from_millis(300),
            reconnect: Reconnect {
                min: Duration::from_millis(1),
                max: Duration::from_millis(10),
                jitter: 0.0,
            },
            ..Broker::new("hub", broker.addr())
        };
        change(&mut hub);
        let config = ConnectorConfig {
            brokers: vec![hub],
            sources,
            sinks,
            drain_timeout: Duration::from_secs(5),
        };
        let connector = Connector::new(config, Arc::new(fabric.clone())).unwrap();
        let metrics = Arc::clone(&connector.metrics()[0].1);
        let reconnect = Box::new(connector.reconnect());
        let stop = CancellationToken::new();
        let mut tasks = JoinSet::new();
        let token = stop.clone();
        tasks.spawn(async move { connector.run(token).await.unwrap() });
        Self {
            fabric,
            metrics,
            reconnect,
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
