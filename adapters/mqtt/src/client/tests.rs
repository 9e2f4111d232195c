//! The connector against a broker that does exactly what a test says, in memory and with the clock in the hand.

mod delivery;
mod filter_lists;
mod loops;
mod outages;
mod peer;
mod renewal;
mod requests;
mod routes;
mod session;
mod store;
mod terms;

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use tokio::io::DuplexStream;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;
use weida_bridge::adapter::Process;
use weida_bridge::config::{Count, Time};
use weida_bridge::engine::RouteSettings;
use weida_bridge::status::BrokerState;
use weida_bridge::{
    AckOn, ComponentContext, ConnectionState, DeliveryClass, Envelope, Fabric, GatewayId,
    MemoryFabric, MemoryStore, RetainPolicy, Route, SourceHandle, Store, Template, Topic, WEIDA,
};
use weida_net::{BrokerUrl, Disconnect, DisconnectKind};

use super::dial::Dial;
use super::{Broker, BrokerMetrics, BrokerSink, BrokerSource, ClientConfig, MqttClient, URLS};
use crate::MQTT;
use crate::codec::TopicFilter;
use crate::config::VersionChoice;
use crate::store::{Bodies, StoredBroker, lease_broker};
use peer::Peer;

/// Hands the broker's end of every dialled stream to the test.
struct Wire {
    streams: mpsc::Sender<(BrokerUrl, DuplexStream)>,
    dialled: Arc<AtomicUsize>,
}

impl Dial for Wire {
    type Stream = DuplexStream;

    async fn dial(&self, _: &Broker, addr: &BrokerUrl) -> Result<DuplexStream, Disconnect> {
        self.dialled.fetch_add(1, Ordering::Relaxed);
        let (ours, theirs) = tokio::io::duplex(1 << 20);
        let gone = |_| Disconnect::new(DisconnectKind::Unreachable, "the broker cannot be reached");
        self.streams
            .send((addr.clone(), theirs))
            .await
            .map_err(gone)?;
        Ok(ours)
    }
}

/// One link over a fabric in memory.
struct World {
    fabric: MemoryFabric,
    metrics: Arc<BrokerMetrics>,
    streams: mpsc::Receiver<(BrokerUrl, DuplexStream)>,
    dialled: Arc<AtomicUsize>,
    client: MqttClient,
    stop: CancellationToken,
    tasks: JoinSet<()>,
    writing: JoinSet<()>,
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
        delivery,
        ack_on,
        retain: RetainPolicy::AsPublished,
        max_message_bytes: 1 << 20,
        ..Route::new(id.into(), Template::parse("{topic}", &MQTT).unwrap())
    }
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
fn context(fabric: &MemoryFabric, store: Option<&Arc<MemoryStore>>) -> ComponentContext {
    let process = Process {
        gateway_id: GatewayId([9; 8]),
        store: store.map(|store| Arc::clone(store) as Arc<dyn Store>),
        ..Process::default()
    };
    ComponentContext {
        process: Arc::new(process),
        ..fabric.context()
    }
}

/// Reads the sessions with broker `b`, as a new process does.
async fn stored(store: &Arc<MemoryStore>) -> StoredBroker {
    let cx = context(&MemoryFabric::new(), Some(store));
    lease_broker(&cx, &"b".into()).await.unwrap().unwrap().0
}

/// Returns a message with a weida topic.
fn envelope(topic: &str, payload: &str) -> Envelope {
    let payload = Bytes::copy_from_slice(payload.as_bytes());
    Envelope::new(Topic::new(&WEIDA, topic), payload, Instant::now())
}

const CONNECTED: Option<ConnectionState> = Some(ConnectionState::Connected);

/// Pushes messages of one topic into a route. They are tagged 0, 1, 2 and so on.
fn feed(fabric: &MemoryFabric, route: &str, payloads: &[&str]) -> SourceHandle {
    let mut source = fabric.source(&route.into()).unwrap();
    for (tag, payload) in (0..).zip(payloads) {
        source.push(Some(tag), envelope("a", payload));
    }
    let mut cx = std::task::Context::from_waker(std::task::Waker::noop());
    let mut acks = Vec::new();
    while source.poll_acks(&mut cx, &mut acks).is_ready() {}
    source
}

impl World {
    /// The routes have to be in the fabric already.
    fn start(
        broker: Broker,
        fabric: MemoryFabric,
        sources: Vec<BrokerSource>,
        sinks: Vec<BrokerSink>,
    ) -> Self {
        Self::start_with(broker, fabric, sources, sinks, None)
    }

    /// The same on what an earlier one left in a store.
    async fn start_on(
        store: &Arc<MemoryStore>,
        broker: Broker,
        fabric: MemoryFabric,
        sources: Vec<BrokerSource>,
        sinks: Vec<BrokerSink>,
    ) -> Self {
        let stored = stored(store).await;
        Self::start_with(broker, fabric, sources, sinks, Some(stored))
    }

    fn start_with(
        broker: Broker,
        fabric: MemoryFabric,
        sources: Vec<BrokerSource>,
        sinks: Vec<BrokerSink>,
        mut stored: Option<StoredBroker>,
    ) -> Self {
        let (sender, streams) = mpsc::channel(16);
        let dialled = Arc::new(AtomicUsize::new(0));
        let wire = || Wire {
            streams: sender.clone(),
            dialled: Arc::clone(&dialled),
        };
        let (config, cx) = (config(broker, sources, sinks), context(&fabric, None));
        let (client, mut links) =
            MqttClient::with_links(&config, &cx, stored.as_mut(), wire).unwrap();
        let stop = CancellationToken::new();
        let (mut tasks, mut writing) = (JoinSet::new(), JoinSet::new());
        if let Some(StoredBroker { writer, .. }) = stored {
            let never = CancellationToken::new();
            writing.spawn(async move { writer.run(Bodies::default(), never).await.unwrap() });
        }
        let link = links.remove(0);
        tasks.spawn(link.run(stop.clone()));
        Self {
            fabric,
            metrics: Arc::clone(client.metrics()),
            client,
            streams,
            dialled,
            stop,
            tasks,
            writing,
        }
    }

    /// Returns how many connections have ended for this reason.
    fn disconnects(&self, kind: DisconnectKind) -> u64 {
        self.metrics.status.disconnects(kind.as_str()).get()
    }

    /// Reloads with these routes, of which the `unchanged` ones keep their handles.
    fn reload(&self, sources: Vec<BrokerSource>, sinks: Vec<BrokerSink>, unchanged: &[&str]) {
        let (next, cx) = (
            config(broker(), sources, sinks),
            context(&self.fabric, None),
        );
        let unchanged = unchanged.iter().map(|&route| route.into()).collect();
        self.client.prepare(&next, &cx, unchanged).unwrap()();
    }

    /// Returns why a route's end is not connected.
    fn reason_of(&self, route: &str) -> String {
        match self.fabric.state_of(route).unwrap() {
            ConnectionState::Reconnecting(reason) | ConnectionState::Failed(reason) => {
                reason.into()
            }
            ConnectionState::Connected => panic!("{route} is connected"),
        }
    }

    /// The process is killed: what is not in the store now never will be.
    async fn kill(mut self) {
        self.writing.shutdown().await;
        self.tasks.shutdown().await;
    }

    /// The broker's end of the next connection, before CONNECT was read.
    async fn dialled(&mut self) -> (BrokerUrl, Peer) {
        let hour = Duration::from_secs(3600);
        let (addr, stream) = timeout(hour, self.streams.recv()).await.unwrap().unwrap();
        (addr, Peer::new(stream))
    }

    /// The next connection, let in with every filter granted.
    async fn connected(&mut self, session_present: bool) -> Peer {
        let (_, mut peer) = self.dialled().await;
        peer.accept(session_present).await;
        peer
    }

    async fn stop(mut self) {
        self.stop.cancel();
        let ended = timeout(Duration::from_secs(60), self.tasks.join_next()).await;
        ended.unwrap().unwrap().unwrap();
    }
}
