//! One route called `r` between a scripted broker and a fabric in memory.

use std::sync::Arc;
use std::time::Duration;

use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use weida_amqp::AMQP;
use weida_amqp::amqp091::{
    Broker, BrokerMetrics, Connector, ConnectorConfig, ExchangeSink, QueueSource, ReplyVia,
    Topology,
};
use weida_bridge::memory::{EgressProbe, IngressProbe};
use weida_bridge::{
    AckOn, DeliveryClass, MemoryFabric, Outcome, Pattern, RetainPolicy, Route, RouteId, Template,
    WEIDA,
};

use crate::broker::{Peer, serve};

/// Longest that a step may take.
pub(crate) const PATIENCE: Duration = Duration::from_secs(20);

pub(crate) struct World {
    pub(crate) fabric: MemoryFabric,
    pub(crate) metrics: Arc<BrokerMetrics>,
    pub(crate) stop: CancellationToken,
    peers: mpsc::Receiver<Peer>,
    tasks: JoinSet<()>,
}

fn route(pattern: Pattern, topic: Template) -> Route {
    Route {
        id: RouteId::new("r"),
        direction: pattern.direction(),
        pattern,
        delivery: DeliveryClass::AtLeastOnce,
        ack_on: AckOn::Accepted,
        topic,
        labels: false,
        retain: RetainPolicy::AsPublished,
        max_message_bytes: 1 << 20,
        timeout: None,
        loss: Vec::new(),
    }
}

impl World {
    pub(crate) async fn reading(change: fn(&mut Broker)) -> (Self, IngressProbe) {
        let (fabric, mut config) = (MemoryFabric::new(), ConnectorConfig::default());
        let probe = fabric.add_ingress("r", Outcome::Accepted);
        let route = route(Pattern::Push, Template::identity(&WEIDA));
        config.sources.push(QueueSource {
            topology: Topology::Off,
            ..QueueSource::new(route, "b", "orders")
        });
        (Self::start(fabric, config, change).await, probe)
    }

    pub(crate) async fn writing(change: fn(&mut Broker)) -> (Self, EgressProbe) {
        let (fabric, mut config) = (MemoryFabric::new(), ConnectorConfig::default());
        let probe = fabric.add_egress("r", 512);
        let route = route(Pattern::Pull, Template::identity(&AMQP));
        config.sinks.push(ExchangeSink {
            topology: Topology::Off,
            ..ExchangeSink::new(route, "b", "events")
        });
        (Self::start(fabric, config, change).await, probe)
    }

    /// Answers come to a queue of the connection.
    pub(crate) async fn asking() -> (Self, EgressProbe) {
        let (fabric, mut config) = (MemoryFabric::new(), ConnectorConfig::default());
        let probe = fabric.add_egress("r", 1);
        let route = Route {
            delivery: DeliveryClass::AtMostOnce,
            ack_on: AckOn::Reply,
            ..route(Pattern::Reply, Template::identity(&AMQP))
        };
        config.sinks.push(ExchangeSink {
            topology: Topology::Off,
            reply: ReplyVia::Exclusive,
            ..ExchangeSink::new(route, "b", "price")
        });
        (Self::start(fabric, config, |_| {}).await, probe)
    }

    async fn start(
        fabric: MemoryFabric,
        mut config: ConnectorConfig,
        change: fn(&mut Broker),
    ) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("amqp://{}", listener.local_addr().unwrap());
        let mut broker = Broker::new("b", url.parse().unwrap());
        change(&mut broker);
        config.brokers.push(broker);
        config.drain_timeout = PATIENCE / 2;
        let connector = Connector::new(config, Arc::new(fabric.clone())).unwrap();
        let metrics = Arc::clone(&connector.metrics()[0].1);
        let (stop, mut tasks) = (CancellationToken::new(), JoinSet::new());
        let (ready, peers) = mpsc::channel(1);
        let token = stop.clone();
        tasks.spawn(serve(listener, ready));
        tasks.spawn(async move { connector.run(token).await.unwrap() });
        Self {
            fabric,
            metrics,
            stop,
            peers,
            tasks,
        }
    }

    /// The next connection that the route uses.
    pub(crate) async fn peer(&mut self) -> Peer {
        timeout(PATIENCE, self.peers.recv()).await.unwrap().unwrap()
    }

    /// Stops, while the broker answers on this connection.
    pub(crate) async fn end(mut self, mut peer: Peer) {
        self.stop.cancel();
        self.tasks.spawn(async move {
            peer.until(&[]).await;
            std::future::pending().await
        });
        let ended = timeout(PATIENCE, self.tasks.join_next()).await;
        ended.unwrap().unwrap().unwrap();
    }
}
