//! One route called `r` between a scripted broker and a fabric in memory.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;
use weida_amqp::amqp091::{
    Broker, Connector, ConnectorConfig, ExchangeSink, QueueSource, ReplyMode, Topology,
};
use weida_amqp::metrics::BrokerMetrics;
use weida_amqp::{AMQP, URLS};
use weida_bridge::engine::{DeadLetterTarget, RouteSettings};
use weida_bridge::memory::{EgressProbe, IngressProbe};
use weida_bridge::{
    AckOn, ComponentContext, DeliveryClass, Envelope, Fabric, MemoryFabric, Outcome, Route,
    RouteId, SinkHandle, SourceHandle, Template, Topic,
};
use weida_testkit::eventually;

use crate::broker::{Peer, serve};
use crate::reload::reload;

/// Longest that a step may take.
pub(crate) const PATIENCE: Duration = Duration::from_secs(20);

pub(crate) struct World {
    pub(crate) fabric: MemoryFabric,
    pub(crate) metrics: Arc<BrokerMetrics>,
    pub(crate) stop: CancellationToken,
    /// Makes the broker refuse new connections.
    pub(crate) is_full: Arc<AtomicBool>,
    peers: mpsc::Receiver<Peer>,
    tasks: JoinSet<()>,
}

/// Time for something to happen that must not.
pub(crate) const A_WHILE: Duration = Duration::from_millis(200);

fn route() -> Route {
    Route {
        ack_on: AckOn::Accepted,
        source_syntax: &AMQP,
        ..Route::new(RouteId::new("r"), Template::identity(&AMQP))
    }
}

pub(crate) fn message(routing_key: &str, body: &str) -> Envelope {
    Envelope::new(
        Topic::new(&AMQP, routing_key),
        body.to_owned().into(),
        Instant::now(),
    )
}

type Ends = (Vec<QueueSource>, Vec<ExchangeSink>);

fn source_config(change: fn(&mut QueueSource)) -> Ends {
    let mut source = QueueSource::new(route(), "orders");
    source.topology = Topology::Off;
    change(&mut source);
    (vec![source], Vec::new())
}

fn sink_config() -> Ends {
    let mut sink = ExchangeSink::new(route(), "events");
    sink.topology = Topology::Off;
    (Vec::new(), vec![sink])
}

/// Returns a fabric with a route that retries and stores dead letters.
fn real_route() -> MemoryFabric {
    let fabric = MemoryFabric::new();
    add_real_route(&fabric, "r");
    fabric
}

fn add_real_route(fabric: &MemoryFabric, name: &str) {
    let settings = RouteSettings {
        dead_letter: DeadLetterTarget::Store,
        backoff: (Duration::from_millis(50), Duration::from_millis(100)),
        ..RouteSettings::default()
    };
    fabric.add_route(name, settings);
}

impl World {
    pub(crate) async fn reading(change: fn(&mut Broker)) -> (Self, IngressProbe) {
        let fabric = MemoryFabric::new();
        let probe = fabric.add_ingress("r", Outcome::Accepted);
        (
            Self::start(fabric, source_config(|_| {}), change).await,
            probe,
        )
    }

    pub(crate) async fn writing(change: fn(&mut Broker)) -> (Self, EgressProbe) {
        let fabric = MemoryFabric::new();
        let probe = fabric.add_egress("r", 512);
        (Self::start(fabric, sink_config(), change).await, probe)
    }

    /// Consumes queue `orders` into a real route, and returns that route's sink.
    pub(crate) async fn with_source(change: fn(&mut QueueSource)) -> (Self, SinkHandle) {
        let fabric = real_route();
        let sink = fabric.sink(&"r".into()).unwrap();
        (
            Self::start(fabric, source_config(change), |_| {}).await,
            sink,
        )
    }

    /// Publishes a real route to exchange `events`, and returns that route's source.
    pub(crate) async fn with_sink(change: fn(&mut Broker)) -> (Self, SourceHandle) {
        let fabric = real_route();
        let source = fabric.source(&"r".into()).unwrap();
        (Self::start(fabric, sink_config(), change).await, source)
    }

    /// Like [`with_sink`](Self::with_sink), with a second route, `other`, to the same exchange.
    pub(crate) async fn with_two_sinks() -> (Self, [SourceHandle; 2]) {
        let (fabric, mut config) = (real_route(), sink_config());
        add_real_route(&fabric, "other");
        let mut other = config.1[0].clone();
        other.route.id = RouteId::new("other");
        config.1.push(other);
        let sources = ["r", "other"].map(|name| fabric.source(&name.into()).unwrap());
        (Self::start(fabric, config, |_| {}).await, sources)
    }

    /// Waits until the route's status gives a reason that contains `text`.
    pub(crate) async fn expect_reason(&self, text: &str) {
        let status = || self.fabric.route("r").status(Instant::now());
        let has_text = || status().reason.is_some_and(|reason| reason.contains(text));
        assert!(eventually(has_text, PATIENCE).await, "{:?}", status());
    }

    /// Answers come to a queue of the connection.
    pub(crate) async fn asking() -> (Self, EgressProbe) {
        let (fabric, mut config) = (MemoryFabric::new(), Ends::default());
        let probe = fabric.add_egress("r", 1);
        let route = Route {
            delivery: DeliveryClass::AtMostOnce,
            ack_on: AckOn::Reply,
            is_request: true,
            ..route()
        };
        config.1.push(ExchangeSink {
            topology: Topology::Off,
            reply: ReplyMode::Exclusive,
            ..ExchangeSink::new(route, "price")
        });
        (Self::start(fabric, config, |_| {}).await, probe)
    }

    /// Replaces the connector of [`with_sink`](Self::with_sink), as a reload does. `old`
    /// plays the broker while the previous connector drains.
    pub(crate) async fn reload_sink(mut self, old: impl Future<Output = ()>) -> Self {
        let routes = reload(&self.fabric, "r");
        self.stop.cancel();
        old.await;
        let ended = timeout(PATIENCE, self.tasks.join_next()).await;
        ended.unwrap().unwrap().unwrap();
        Self::start_on(self.fabric, routes, sink_config(), |_| {}).await
    }

    async fn start(fabric: MemoryFabric, config: Ends, change: fn(&mut Broker)) -> Self {
        Self::start_on(fabric.clone(), fabric.context(), config, change).await
    }

    async fn start_on(
        fabric: MemoryFabric,
        cx: ComponentContext,
        (sources, sinks): Ends,
        change: fn(&mut Broker),
    ) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("amqp://{}", listener.local_addr().unwrap());
        let mut broker = Broker::new("b", URLS.parse(&url).unwrap());
        change(&mut broker);
        let config = ConnectorConfig {
            broker,
            sources,
            sinks,
            drain_timeout: PATIENCE / 2,
        };
        let connector = Connector::new(config, &cx).unwrap();
        let metrics = Arc::clone(connector.metrics());
        let (stop, mut tasks) = (CancellationToken::new(), JoinSet::new());
        let (ready, peers) = mpsc::channel(1);
        let token = stop.clone();
        let is_full = Arc::default();
        tasks.spawn(serve(listener, ready, Arc::clone(&is_full)));
        tasks.spawn(async move { connector.run(token).await.unwrap() });
        Self {
            fabric,
            metrics,
            stop,
            is_full,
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
