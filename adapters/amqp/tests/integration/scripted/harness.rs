//! One route named `r` between a scripted broker and an in-memory route table.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::task::{Context, Poll, Waker};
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
use weida_engine::adapter::memory::{EgressProbe, IngressProbe};
use weida_engine::config::Time;
use weida_engine::engine::{DeadLetterTarget, RouteSettings};
use weida_engine::{
    AckOn, ComponentContext, DeliveryClass, Envelope, MemoryRouteTable, Outcome, Route, RouteId,
    RouteTable, SinkHandle, SourceHandle, Template, Topic,
};
pub(crate) use weida_testkit::TIMEOUT;
use weida_testkit::eventually;

use crate::reload::reload;
use crate::scripted::broker::{Peer, serve};

pub(crate) struct Harness {
    pub(crate) route_table: MemoryRouteTable,
    pub(crate) metrics: Arc<BrokerMetrics>,
    pub(crate) stop: CancellationToken,
    /// Makes the broker reject new connections.
    pub(crate) rejects_connections: Arc<AtomicBool>,
    peers: mpsc::Receiver<Peer>,
    tasks: JoinSet<()>,
}

/// How long a test waits to confirm that something does not happen.
pub(crate) const QUIET_PERIOD: Duration = Duration::from_millis(200);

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

pub(crate) fn push_all(source: &mut SourceHandle, envelopes: impl IntoIterator<Item = Envelope>) {
    for (tag, envelope) in (0..).zip(envelopes) {
        source.push(Some(tag), envelope);
    }
    let mut cx = Context::from_waker(Waker::noop());
    let _: Poll<()> = source.poll_acks(&mut cx, &mut Vec::new());
}

type Endpoints = (Vec<QueueSource>, Vec<ExchangeSink>);

fn source_config(configure: fn(&mut QueueSource)) -> Endpoints {
    let mut source = QueueSource::new(route(), "orders");
    source.topology = Topology::Off;
    configure(&mut source);
    (vec![source], Vec::new())
}

fn sink_config() -> Endpoints {
    let mut sink = ExchangeSink::new(route(), "events");
    sink.topology = Topology::Off;
    (Vec::new(), vec![sink])
}

/// Returns a route table with a route that retries and stores dead letters.
fn retrying_route() -> MemoryRouteTable {
    let route_table = MemoryRouteTable::new();
    add_retrying_route(&route_table, "r");
    route_table
}

fn add_retrying_route(route_table: &MemoryRouteTable, name: &str) {
    let settings = RouteSettings {
        dead_letter: DeadLetterTarget::Store,
        backoff: (Duration::from_millis(50), Duration::from_millis(100)),
        ..RouteSettings::default()
    };
    route_table.add_route(name, settings);
}

impl Harness {
    pub(crate) async fn consuming(configure: impl FnOnce(&mut Broker)) -> (Self, IngressProbe) {
        let route_table = MemoryRouteTable::new();
        let probe = route_table.add_ingress("r", Outcome::Accepted);
        (
            Self::start(route_table, source_config(|_| {}), configure).await,
            probe,
        )
    }

    pub(crate) async fn publishing(configure: fn(&mut Broker)) -> (Self, EgressProbe) {
        let route_table = MemoryRouteTable::new();
        let probe = route_table.add_egress("r", 512);
        (
            Self::start(route_table, sink_config(), configure).await,
            probe,
        )
    }

    /// Consumes queue `orders` into a retrying route, and returns that route's sink.
    pub(crate) async fn with_source(configure: fn(&mut QueueSource)) -> (Self, SinkHandle) {
        let route_table = retrying_route();
        let sink = route_table.sink(&"r".into()).unwrap();
        (
            Self::start(route_table, source_config(configure), |_| {}).await,
            sink,
        )
    }

    /// Publishes from a retrying route to exchange `events`, and returns that route's source.
    pub(crate) async fn with_sink(configure: fn(&mut Broker)) -> (Self, SourceHandle) {
        let route_table = retrying_route();
        let source = route_table.source(&"r".into()).unwrap();
        (
            Self::start(route_table, sink_config(), configure).await,
            source,
        )
    }

    /// Like [`with_sink`](Self::with_sink), with a second route, `other`, to the same exchange.
    pub(crate) async fn with_two_sinks() -> (Self, [SourceHandle; 2]) {
        let route_table = retrying_route();
        let mut config = sink_config();
        add_retrying_route(&route_table, "other");
        let mut other = config.1[0].clone();
        other.route.id = RouteId::new("other");
        other.route.name = RouteId::new("other");
        config.1.push(other);
        let sources = ["r", "other"].map(|name| route_table.source(&name.into()).unwrap());
        (Self::start(route_table, config, |_| {}).await, sources)
    }

    /// Waits until the reason in the route's status contains `text`.
    pub(crate) async fn wait_for_reason(&self, text: &str) {
        let status = || self.route_table.route("r").status(Instant::now());
        let has_text = || status().reason.is_some_and(|reason| reason.contains(text));
        assert!(eventually(has_text, TIMEOUT).await, "{:?}", status());
    }

    /// Starts a request route whose replies use an exclusive queue.
    pub(crate) async fn requesting() -> (Self, EgressProbe) {
        let route_table = MemoryRouteTable::new();
        let mut config = Endpoints::default();
        let probe = route_table.add_egress("r", 1);
        let route = Route {
            request_delivery: DeliveryClass::AtMostOnce,
            ack_on: AckOn::Reply,
            is_request: true,
            ..route()
        };
        config.1.push(ExchangeSink {
            topology: Topology::Off,
            reply: ReplyMode::Exclusive,
            ..ExchangeSink::new(route, "price")
        });
        (Self::start(route_table, config, |_| {}).await, probe)
    }

    /// Replaces the connector of [`with_sink`](Self::with_sink), as a reload does. The future `old`
    /// acts as the broker while the previous connector drains.
    pub(crate) async fn reload_sink(mut self, old: impl Future<Output = ()>) -> Self {
        let context = reload(&self.route_table, "r");
        self.stop.cancel();
        old.await;
        let ended = timeout(TIMEOUT, self.tasks.join_next()).await;
        ended.unwrap().unwrap().unwrap();
        Self::start_on(self.route_table, context, sink_config(), |_| {}).await
    }

    async fn start(
        route_table: MemoryRouteTable,
        config: Endpoints,
        configure: impl FnOnce(&mut Broker),
    ) -> Self {
        Self::start_on(
            route_table.clone(),
            route_table.context(),
            config,
            configure,
        )
        .await
    }

    async fn start_on(
        route_table: MemoryRouteTable,
        cx: ComponentContext,
        (sources, sinks): Endpoints,
        configure: impl FnOnce(&mut Broker),
    ) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("amqp://{}", listener.local_addr().unwrap());
        let mut broker = Broker::new("b", URLS.parse(&url).unwrap());
        // The scripted broker sends no heartbeats.
        broker.amqp.heartbeat = Time::new(3_600_000);
        broker.common.reconnect.max = Time::new(250);
        configure(&mut broker);
        let config = ConnectorConfig {
            broker,
            sources,
            sinks,
            drain_timeout: TIMEOUT / 2,
        };
        let connector = Connector::new(config, &cx).unwrap();
        let metrics = Arc::clone(connector.metrics());
        let stop = CancellationToken::new();
        let mut tasks = JoinSet::new();
        let (ready, peers) = mpsc::channel(1);
        let token = stop.clone();
        let rejects_connections = Arc::default();
        tasks.spawn(serve(listener, ready, Arc::clone(&rejects_connections)));
        tasks.spawn(async move { connector.run(token).await.unwrap() });
        Self {
            route_table,
            metrics,
            stop,
            rejects_connections,
            peers,
            tasks,
        }
    }

    /// Returns the next connection that the route uses.
    pub(crate) async fn next_peer(&mut self) -> Peer {
        timeout(TIMEOUT, self.peers.recv()).await.unwrap().unwrap()
    }

    /// Stops the connector while the broker keeps responding on this connection.
    pub(crate) async fn shutdown(mut self, mut peer: Peer) {
        self.stop.cancel();
        self.tasks.spawn(async move {
            peer.read_until(&[]).await;
            std::future::pending().await
        });
        let ended = timeout(TIMEOUT, self.tasks.join_next()).await;
        ended.unwrap().unwrap().unwrap();
    }
}
