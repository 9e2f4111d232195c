//! Tests of the client against a scripted broker, with in-memory streams and paused time.

mod artemis;
mod bad_messages;
mod delivery;
mod dialects;
mod filter_lists;
mod isolation;
mod limits;
mod loops;
mod malformed;
mod negotiation;
mod outages;
mod peer;
mod reload;
mod requests;
mod resync;
mod retirement;
mod routes;
mod session;
mod store;

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use tokio::io::DuplexStream;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;
use weida_engine::adapter::Process;
use weida_engine::adapter::memory::{EgressProbe, IngressProbe};
use weida_engine::adapter::status::BrokerState;
use weida_engine::config::{Count, Time};
use weida_engine::engine::RouteSettings;
use weida_engine::{
    AckOn, ComponentContext, ConnectionState, DeliveryClass, Envelope, GatewayId, MemoryRouteTable,
    MemoryStore, Outcome, RetainPolicy, Route, RouteTable, SourceHandle, Store, Template, Topic,
    WEIDA,
};
use weida_net::{BrokerUrl, Disconnect, DisconnectKind};

use super::dial::Dial;
use super::reconnect::BrokerConnection;
use super::{Broker, BrokerMetrics, BrokerSink, BrokerSource, ClientConfig, MqttClient, URLS};
use crate::MQTT;
use crate::broker::store::{BodyRefCounts, StoredBroker, lease_broker};
use crate::codec::TopicFilter;
use crate::config::VersionChoice;
use peer::ScriptedBroker;

/// Transport that passes the broker's end of every new stream to the test.
struct MemoryDial {
    streams: mpsc::Sender<(BrokerUrl, DuplexStream)>,
    dials: Arc<AtomicUsize>,
}

impl Dial for MemoryDial {
    type Stream = DuplexStream;

    async fn dial(&self, _: &Broker, addr: &BrokerUrl) -> Result<DuplexStream, Disconnect> {
        self.dials.fetch_add(1, Ordering::Relaxed);
        let (client_side, broker_side) = tokio::io::duplex(1 << 20);
        let to_error =
            |_| Disconnect::new(DisconnectKind::Unreachable, "the server cannot be reached");
        self.streams
            .send((addr.clone(), broker_side))
            .await
            .map_err(to_error)?;
        Ok(client_side)
    }
}

/// Test fixture: one broker connection and an in-memory route table.
struct Fixture {
    route_table: MemoryRouteTable,
    metrics: Arc<BrokerMetrics>,
    streams: mpsc::Receiver<(BrokerUrl, DuplexStream)>,
    dials: Arc<AtomicUsize>,
    client: MqttClient,
    stop: CancellationToken,
    tasks: JoinSet<()>,
    writer_task: JoinSet<()>,
}

fn broker() -> Broker {
    let addr = URLS.parse("mqtt://broker").unwrap();
    let mut broker = Broker::new("b", vec![addr]);
    broker.options.mqtt.client_id = Some("gw".into());
    broker.reconnect.jitter = 0.0;
    broker
}

fn route(id: &str, qos: u8) -> Route {
    let (delivery, ack_on) = match qos {
        0 => (DeliveryClass::AtMostOnce, AckOn::Sent),
        _ => (DeliveryClass::AtLeastOnce, AckOn::Receipt),
    };
    Route {
        ack_on,
        retain: RetainPolicy::AsPublished,
        max_message_bytes: 1 << 20,
        ..Route::new(id.into(), Template::parse("{topic}", &MQTT).unwrap())
    }
    .with_delivery(delivery)
}

fn source(id: &str, filter: &str, qos: u8) -> BrokerSource {
    let filter = TopicFilter::parse(filter).unwrap();
    BrokerSource {
        qos,
        ..BrokerSource::new(route(id, qos), filter)
    }
}

fn sink(id: &str, qos: u8) -> BrokerSink {
    let mut sink = BrokerSink::new(route(id, qos));
    sink.to.qos = Count::new(qos.into());
    sink
}

fn config(broker: Broker, sources: Vec<BrokerSource>, sinks: Vec<BrokerSink>) -> ClientConfig {
    ClientConfig {
        broker,
        sources,
        sinks,
        drain_timeout: Duration::from_secs(5),
    }
}

/// Returns the context of a new process.
fn context(route_table: &MemoryRouteTable, store: Option<&Arc<MemoryStore>>) -> ComponentContext {
    let process = Process {
        gateway_id: GatewayId([9; 8]),
        store: store.map(|store| Arc::clone(store) as Arc<dyn Store>),
        ..Process::default()
    };
    ComponentContext {
        process: Arc::new(process),
        ..route_table.context()
    }
}

/// Reads the sessions with broker `b`, as a new process does.
async fn load_stored_broker(store: &Arc<MemoryStore>) -> StoredBroker {
    let cx = context(&MemoryRouteTable::new(), Some(store));
    lease_broker(&cx, &"b".into()).await.unwrap().unwrap().0
}

/// Returns a message with a weida topic.
fn envelope(topic: &str, payload: &str) -> Envelope {
    let payload = Bytes::copy_from_slice(payload.as_bytes());
    Envelope::new(Topic::new(&WEIDA, topic), payload, Instant::now())
}

const CONNECTED: Option<ConnectionState> = Some(ConnectionState::Connected);

/// Pushes messages of one topic into a route. They are tagged 0, 1, 2 and so on.
fn feed(route_table: &MemoryRouteTable, route: &str, payloads: &[&str]) -> SourceHandle {
    let messages = payloads.iter().map(|payload| envelope("a", payload));
    feed_envelopes(route_table, route, messages)
}

fn feed_envelopes(
    route_table: &MemoryRouteTable,
    route: &str,
    messages: impl Iterator<Item = Envelope>,
) -> SourceHandle {
    let mut source = route_table.source(&route.into()).unwrap();
    for (tag, message) in (0..).zip(messages) {
        source.push(Some(tag), message);
    }
    let mut cx = std::task::Context::from_waker(std::task::Waker::noop());
    let mut acks = Vec::new();
    while source.poll_acks(&mut cx, &mut acks).is_ready() {}
    source
}

impl Fixture {
    /// Starts the connection. The routes must already be in the route table.
    fn start(
        broker: Broker,
        route_table: MemoryRouteTable,
        sources: Vec<BrokerSource>,
        sinks: Vec<BrokerSink>,
    ) -> Self {
        Self::start_with(broker, route_table, sources, sinks, None)
    }

    /// Starts the connection with one source, whose route delivers to the returned probe.
    fn with_source(broker: Broker, source: BrokerSource) -> (Self, IngressProbe) {
        let route_table = MemoryRouteTable::new();
        let probe = route_table.add_ingress(source.route.id.as_str(), Outcome::Receipt);
        (
            Self::start(broker, route_table, vec![source], Vec::new()),
            probe,
        )
    }

    /// Starts the connection with one sink, whose route is fed by the returned probe.
    fn with_sink(broker: Broker, sink: BrokerSink) -> (Self, EgressProbe) {
        let route_table = MemoryRouteTable::new();
        let probe = route_table.add_egress(sink.route.id.as_str(), 8);
        (
            Self::start(broker, route_table, Vec::new(), vec![sink]),
            probe,
        )
    }

    /// Starts the connection with the sessions in `store`.
    async fn start_with_store(
        store: &Arc<MemoryStore>,
        broker: Broker,
        route_table: MemoryRouteTable,
        sources: Vec<BrokerSource>,
        sinks: Vec<BrokerSink>,
    ) -> Self {
        let stored = load_stored_broker(store).await;
        Self::start_with(broker, route_table, sources, sinks, Some(stored))
    }

    fn start_with(
        broker: Broker,
        route_table: MemoryRouteTable,
        sources: Vec<BrokerSource>,
        sinks: Vec<BrokerSink>,
        mut stored: Option<StoredBroker>,
    ) -> Self {
        let (sender, streams) = mpsc::channel(16);
        let dials = Arc::new(AtomicUsize::new(0));
        let counter = Arc::clone(&dials);
        let dial = move || MemoryDial {
            streams: sender.clone(),
            dials: Arc::clone(&counter),
        };
        let (starter, mut added) = mpsc::channel(1);
        let config = config(broker, sources, sinks);
        let cx = context(&route_table, None);
        let (client, connections) =
            MqttClient::with_connections(&config, &cx, stored.as_mut(), starter, &dial).unwrap();
        let stop = CancellationToken::new();
        let mut tasks = JoinSet::new();
        let mut writer_task = JoinSet::new();
        if let Some(StoredBroker { writer, .. }) = stored {
            let never = CancellationToken::new();
            writer_task
                .spawn(async move { writer.run(BodyRefCounts::default(), never).await.unwrap() });
        }
        let shutdown = stop.clone();
        tasks.spawn(async move {
            let run = |connection: BrokerConnection<_>| connection.run(shutdown.clone());
            let mut running: FuturesUnordered<_> = connections.into_iter().map(run).collect();
            while !running.is_empty() {
                tokio::select! {
                    Some(setup) = added.recv() => {
                        running.push(run(BrokerConnection::new(dial(), setup, None)));
                    }
                    _ = running.next() => {}
                }
            }
        });
        Self {
            route_table,
            metrics: Arc::clone(client.metrics()),
            client,
            streams,
            dials,
            stop,
            tasks,
            writer_task,
        }
    }

    /// Returns how many connections have ended for this reason.
    fn disconnects(&self, kind: DisconnectKind) -> u64 {
        self.metrics.status.disconnects(kind.as_str()).get()
    }

    /// Reloads with these routes, of which the `unchanged` ones keep their handles.
    fn reload(&self, sources: Vec<BrokerSource>, sinks: Vec<BrokerSink>, unchanged: &[&str]) {
        let next = config(broker(), sources, sinks);
        let cx = context(&self.route_table, None);
        let unchanged: Vec<_> = unchanged.iter().map(|&route| route.into()).collect();
        self.client.prepare(&next, &cx, &unchanged).unwrap()();
    }

    /// Returns why a route's endpoint is not connected.
    fn reason_of(&self, route: &str) -> String {
        match self.route_table.state_of(route).unwrap() {
            ConnectionState::Reconnecting(reason) | ConnectionState::Failed(reason) => {
                reason.into()
            }
            ConnectionState::Connected => panic!("{route} is connected"),
        }
    }

    /// Simulates a crash: uncommitted store writes are lost.
    async fn kill(mut self) {
        self.writer_task.shutdown().await;
        self.tasks.shutdown().await;
    }

    /// Returns the broker's end of the next connection, before CONNECT is read.
    async fn next_dial(&mut self) -> (BrokerUrl, ScriptedBroker) {
        let hour = Duration::from_secs(3600);
        let (addr, stream) = timeout(hour, self.streams.recv()).await.unwrap().unwrap();
        (addr, ScriptedBroker::new(stream))
    }

    /// Accepts the next connection.
    async fn accept_connection(&mut self, session_present: bool) -> ScriptedBroker {
        let (_, mut peer) = self.next_dial().await;
        peer.accept(session_present).await;
        peer
    }

    async fn stop(mut self) {
        self.stop.cancel();
        let result = timeout(Duration::from_secs(60), self.tasks.join_next()).await;
        result.unwrap().unwrap().unwrap();
    }
}
