//! The connector against a broker that does exactly what a test says, in memory and with the clock in the hand.

mod delivery;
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
use weida_bridge::engine::RouteSettings;
use weida_bridge::{
    AckOn, ConnectionState, DeliveryClass, Envelope, Fabric, MemoryFabric, MemoryStore,
    RetainPolicy, Route, RouteId, SourceHandle, Store, Template, Topic, WEIDA,
};

use super::config::{Broker, BrokerAddr, BrokerSink, BrokerSource, ConnectorConfig};
use super::connector::{link, restore};
use super::dial::{Dial, DialError};
use super::metrics::BrokerMetrics;
use super::renewal::BrokerRenewer;
use crate::MQTT;
use crate::codec::{ClientId, TopicFilter};
use crate::store::{Bodies, Stored, StoredBrokers};
use peer::Peer;

/// Hands the broker's end of every dialled stream to the test.
struct Wire {
    streams: mpsc::Sender<(BrokerAddr, DuplexStream)>,
    dialled: Arc<AtomicUsize>,
}

impl Dial for Wire {
    type Stream = DuplexStream;

    async fn dial(&self, _: &Broker, addr: &BrokerAddr) -> Result<DuplexStream, DialError> {
        self.dialled.fetch_add(1, Ordering::Relaxed);
        let (ours, theirs) = tokio::io::duplex(1 << 20);
        let gone = |_| DialError::Unreachable(std::io::ErrorKind::ConnectionRefused.into());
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
    streams: mpsc::Receiver<(BrokerAddr, DuplexStream)>,
    dialled: Arc<AtomicUsize>,
    renewer: BrokerRenewer,
    stop: CancellationToken,
    tasks: JoinSet<()>,
    writing: JoinSet<()>,
}

fn broker() -> Broker {
    let addr = "mqtt://broker".parse().unwrap();
    let mut broker = Broker::new("b", addr, ClientId::parse("gw").unwrap());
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
        ..BrokerSource::new(route(id, qos), "b", filter)
    }
}

fn sink(id: &str, qos: u8) -> BrokerSink {
    BrokerSink {
        qos,
        ..BrokerSink::new(route(id, qos), "b")
    }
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
        let store = Arc::clone(store) as Arc<dyn Store>;
        let stored = Stored::load(store).await.unwrap().take_brokers();
        Self::start_with(broker, fabric, sources, sinks, Some(stored))
    }

    fn start_with(
        broker: Broker,
        fabric: MemoryFabric,
        sources: Vec<BrokerSource>,
        sinks: Vec<BrokerSink>,
        stored: Option<StoredBrokers>,
    ) -> Self {
        let config = ConnectorConfig {
            brokers: vec![broker],
            sources,
            sinks,
            gateway_id: [9; 8],
            drain_timeout: Duration::from_secs(5),
        };
        config.check().unwrap();
        let metrics = Arc::new(BrokerMetrics::new(1, Instant::now()));
        let (sender, streams) = mpsc::channel(16);
        let dialled = Arc::new(AtomicUsize::new(0));
        let wire = Wire {
            streams: sender,
            dialled: Arc::clone(&dialled),
        };
        let session = (0, stored.as_ref());
        let link = link(
            &config,
            &config.brokers[0],
            session,
            &fabric,
            &metrics,
            wire,
        )
        .unwrap();
        let mut links = [link];
        let stop = CancellationToken::new();
        let (mut tasks, mut writing) = (JoinSet::new(), JoinSet::new());
        if let Some(mut stored) = stored {
            restore(&mut links, &mut stored);
            let never = CancellationToken::new();
            let StoredBrokers { writer, .. } = stored;
            writing.spawn(async move {
                writer.run(Bodies::default(), never).await.unwrap();
            });
        }
        let renewer = BrokerRenewer::new(&config, &links);
        let [link] = links;
        tasks.spawn(link.run(stop.clone()));
        Self {
            fabric,
            metrics,
            streams,
            dialled,
            renewer,
            stop,
            tasks,
            writing,
        }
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
    async fn dialled(&mut self) -> (BrokerAddr, Peer) {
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
