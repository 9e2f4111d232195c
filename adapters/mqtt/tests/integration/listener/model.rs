//! Model-based test of persistent sessions.
//!
//! Publishers and subscribers disconnect at random points of an exchange and reconnect. The model
//! checks that no acknowledged message is lost, QoS 2 arrives once, order is preserved, identifiers
//! are unique and the window is respected. One variant has so little memory that most messages are
//! only in the store. `WEIDA_SEEDS` sets the number of seeds.

use std::collections::{HashMap, HashSet, VecDeque};
use std::time::Duration;

use tokio::time::Instant;
use weida_engine::config::{Count, Size};
use weida_mqtt::codec::{
    Ack, Packet, PacketId, Publish, QoS, ReasonCode, Subscribe, SubscribeOptions,
    SubscribeProperties, TopicFilter, Unsubscribe, UserProperties,
};
use weida_mqtt::config::{Config, SessionExpiry};

use crate::listener::common::{Client, ConnectOptions, Disk, TestServer, config};
use weida_mqtt::testing::message;

const TOPICS: [&str; 2] = ["a", "b"];
const LEVELS: [QoS; 3] = [QoS::AtMostOnce, QoS::AtLeastOnce, QoS::ExactlyOnce];
const WINDOW: usize = 4;

/// A small deterministic random number generator.
struct Rng(u64);

impl Rng {
    fn below(&mut self, bound: usize) -> usize {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = self.0;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        ((mixed ^ (mixed >> 31)) % bound as u64) as usize
    }

    fn pick<T: Copy>(&mut self, items: &[T]) -> T {
        items[self.below(items.len())]
    }
}

fn options(id: &str) -> ConnectOptions {
    ConnectOptions::v5(id)
        .not_clean()
        .expiry(u32::MAX)
        .receive_maximum(WINDOW as u16)
}

/// A subscriber whose state outlives its connections, and the messages that it must receive.
struct Subscriber {
    id: String,
    client: Option<Client>,
    granted: HashMap<&'static str, QoS>,
    /// QoS 1 and 2 payloads in the order of their first delivery.
    expected: Vec<(String, QoS)>,
    received: Vec<String>,
    seen: HashSet<String>,
    /// QoS 2 identifiers that were received and not released.
    unreleased: HashSet<PacketId>,
    /// Per connection: the unacknowledged messages and the identifiers in flight.
    unacked: VecDeque<Publish>,
    in_flight: HashSet<PacketId>,
}

impl Subscriber {
    async fn new(server: &TestServer, id: String) -> Self {
        let client = Client::connect(server.addr, options(&id)).await;
        Self {
            id,
            client: Some(client),
            granted: HashMap::new(),
            expected: Vec::new(),
            received: Vec::new(),
            seen: HashSet::new(),
            unreleased: HashSet::new(),
            unacked: VecDeque::new(),
            in_flight: HashSet::new(),
        }
    }

    fn record_expected(&mut self, topic: &str, payload: &str, qos: QoS) {
        let granted = self.granted.get(topic).copied().unwrap_or_default();
        let qos = qos.min(granted);
        if self.granted.contains_key(topic) && qos != QoS::AtMostOnce {
            self.expected.push((payload.to_owned(), qos));
        }
    }

    /// Returns whether the server must send another message: the client is connected, its window
    /// has space, and expected messages are outstanding.
    fn has_deliverable(&self) -> bool {
        self.client.is_some()
            && self.in_flight.len() < WINDOW
            && self.received.len() < self.expected.len()
    }

    async fn send(&mut self, packet: Packet) {
        self.client.as_mut().unwrap().send(&packet).await;
    }

    async fn read(&mut self) -> Packet {
        let packet = self.client.as_mut().unwrap().next().await;
        let packet = packet.expect("the server closed the connection");
        match &packet {
            Packet::Publish(publish) => self.on_publish(publish),
            Packet::PubRel(ack) => {
                self.unreleased.remove(&ack.packet_id);
                self.in_flight.remove(&ack.packet_id);
                self.send(Packet::PubComp(Ack::new(
                    ack.packet_id,
                    ReasonCode::Success,
                )))
                .await;
            }
            _ => {}
        }
        packet
    }

    fn on_publish(&mut self, publish: &Publish) {
        let Some(id) = publish.packet_id else { return };
        assert!(self.in_flight.insert(id), "{id:?} is in use");
        assert!(self.in_flight.len() <= WINDOW);
        self.unacked.push_back(publish.clone());
        let payload = String::from_utf8(publish.payload.trim_ascii_end().to_vec()).unwrap();
        let is_duplicate = publish.qos == QoS::ExactlyOnce && !self.unreleased.insert(id);
        if is_duplicate {
            assert!(publish.dup);
            return;
        }
        if self.seen.insert(payload.clone()) {
            let (expected_payload, qos) = &self.expected[self.received.len()];
            assert_eq!(
                (expected_payload, *qos),
                (&payload, publish.qos),
                "order of {}",
                self.id
            );
            self.received.push(payload);
        } else {
            assert_eq!(
                publish.qos,
                QoS::AtLeastOnce,
                "{payload} was delivered twice"
            );
        }
    }

    /// Acknowledges the oldest message. For QoS 2, the PUBREL is handled by a later `read`.
    async fn ack_oldest(&mut self) {
        let Some(publish) = self.unacked.pop_front() else {
            return;
        };
        let ack = Ack::new(publish.packet_id.unwrap(), ReasonCode::Success);
        if publish.qos == QoS::AtLeastOnce {
            self.in_flight.remove(&ack.packet_id);
            self.send(Packet::PubAck(ack)).await;
        } else {
            self.send(Packet::PubRec(ack)).await;
        }
    }

    fn drop_connection(&mut self) {
        self.client = None;
        self.unacked.clear();
        self.in_flight.clear();
    }

    async fn ensure_connected(&mut self, server: &TestServer) {
        if self.client.is_none() {
            let client = Client::connect(server.addr, options(&self.id)).await;
            assert!(client.session_present());
            self.client = Some(client);
        }
    }

    async fn subscribe(&mut self, topic: &'static str, qos: QoS) {
        let filter = TopicFilter::parse(topic).unwrap();
        self.send(Packet::Subscribe(Subscribe {
            packet_id: PacketId::new(1).unwrap(),
            properties: SubscribeProperties::default(),
            filters: std::iter::once((filter, SubscribeOptions::new(qos))).collect(),
        }))
        .await;
        while !matches!(self.read().await, Packet::Suback(_)) {}
        self.granted.insert(topic, qos);
    }

    async fn unsubscribe(&mut self, topic: &'static str) {
        self.send(Packet::Unsubscribe(Unsubscribe {
            packet_id: PacketId::new(1).unwrap(),
            user_properties: UserProperties::default(),
            filters: std::iter::once(TopicFilter::parse(topic).unwrap()).collect(),
        }))
        .await;
        while !matches!(self.read().await, Packet::Unsuback(_)) {}
        self.granted.remove(topic);
    }
}

/// A server and its clients. With a disk, the server is killed at random.
struct Model {
    server: TestServer,
    disk: Option<Disk>,
    config: Config,
    subscribers: Vec<Subscriber>,
    publisher: Client,
    rng: Rng,
    /// The least size of a payload.
    payload_bytes: usize,
}

impl Model {
    async fn new(seed: u64, disk: Option<Disk>, payload_bytes: usize) -> Self {
        let mut config = config();
        config.listeners[0].options.session_expiry_max = Some(SessionExpiry::Never);
        if payload_bytes > 0 {
            config.limits.max_held_bytes = Size::new(3 * payload_bytes as u64);
        }
        config.limits.takeovers_per_minute = Count::new(1_000_000);
        let server = match &disk {
            Some(disk) => TestServer::with_disk(config.clone(), disk).await,
            None => TestServer::with_config(config.clone()).await,
        };
        let mut subscribers = Vec::new();
        for n in 0..3 {
            subscribers.push(Subscriber::new(&server, format!("reader-{n}")).await);
        }
        Self {
            publisher: Client::connect(server.addr, options("publisher")).await,
            server,
            disk,
            config,
            subscribers,
            rng: Rng(seed),
            payload_bytes,
        }
    }

    /// Crashes and restarts the server, which drops all connections and unwritten changes.
    async fn kill(&mut self) {
        let Some(disk) = &self.disk else { return };
        self.server.kill().await;
        self.server = TestServer::with_disk(self.config.clone(), disk).await;
        for subscriber in &mut self.subscribers {
            subscriber.drop_connection();
        }
    }

    async fn reconnect(&mut self) {
        if self.rng.below(2) == 0 {
            self.kill().await;
        }
        self.publisher = Client::connect(self.server.addr, options("publisher")).await;
    }

    /// Publishes a message, reconnecting and resending until it is acknowledged.
    async fn publish(&mut self, mut publish: Publish) {
        publish.packet_id =
            (publish.qos != QoS::AtMostOnce).then(|| self.publisher.next_packet_id());
        loop {
            self.publisher.publish_with(publish.clone()).await;
            let Some(id) = publish.packet_id else { return };
            if self.rng.below(5) == 0 {
                self.reconnect().await;
                publish.dup = true;
                continue;
            }
            if publish.qos == QoS::AtLeastOnce {
                assert_eq!(self.publisher.puback().await.0, id);
                return;
            }
            assert_eq!(self.publisher.pubrec().await.0, id);
            if self.rng.below(5) == 0 {
                self.reconnect().await;
            }
            self.publisher.release(id).await;
            return;
        }
    }

    async fn run(&mut self) {
        for n in 0..150 {
            let index = self.rng.below(self.subscribers.len());
            let subscriber = &mut self.subscribers[index];
            match self.rng.below(12) {
                0..4 => {
                    let topic = self.rng.pick(&TOPICS);
                    let qos = self.rng.pick(&LEVELS);
                    let payload = format!("{n}");
                    for subscriber in &mut self.subscribers {
                        subscriber.record_expected(topic, &payload, qos);
                    }
                    // A message at QoS 0 is not stored, so its publisher would wait for memory.
                    let size = if qos == QoS::AtMostOnce {
                        0
                    } else {
                        self.payload_bytes
                    };
                    let publish = message(topic, format!("{payload:size$}").as_bytes(), qos);
                    self.publish(publish).await;
                }
                4..7 if subscriber.has_deliverable() => drop(subscriber.read().await),
                7..9 if subscriber.client.is_some() => subscriber.ack_oldest().await,
                9 => subscriber.drop_connection(),
                10 => subscriber.ensure_connected(&self.server).await,
                11 if subscriber.client.is_some() => {
                    let topic = self.rng.pick(&TOPICS);
                    let qos = self.rng.pick(&LEVELS);
                    match self.rng.below(4) {
                        0 => subscriber.unsubscribe(topic).await,
                        _ => subscriber.subscribe(topic, qos).await,
                    }
                }
                _ => {}
            }
        }
        for subscriber in &mut self.subscribers {
            subscriber.ensure_connected(&self.server).await;
            while subscriber.received.len() < subscriber.expected.len()
                || !subscriber.unreleased.is_empty()
            {
                while !subscriber.unacked.is_empty() {
                    subscriber.ack_oldest().await;
                }
                subscriber.read().await;
            }
            while !subscriber.unacked.is_empty() {
                subscriber.ack_oldest().await;
            }
            let expected_payload: Vec<_> = subscriber
                .expected
                .iter()
                .map(|(payload, _)| payload)
                .collect();
            assert_eq!(
                subscriber.received.iter().collect::<Vec<_>>(),
                expected_payload
            );
        }
        // A crash can lose more acknowledgements than fit into the window, so drain the
        // redeliveries in rounds.
        let deadline = Instant::now() + Duration::from_secs(10);
        while self.server.metrics.queue_messages.get() > 0 {
            assert!(Instant::now() < deadline, "a queue did not drain");
            for subscriber in &mut self.subscribers {
                subscriber.ping().await;
                while !subscriber.unacked.is_empty() {
                    subscriber.ack_oldest().await;
                }
            }
        }
    }
}

impl Subscriber {
    /// Reads packets until PINGRESP.
    async fn ping(&mut self) {
        self.send(Packet::Pingreq).await;
        while !matches!(self.read().await, Packet::Pingresp) {}
    }
}

fn seeds() -> u64 {
    std::env::var("WEIDA_SEEDS").map_or(4, |count| count.parse().unwrap())
}

#[tokio::test]
async fn random_disconnects_lose_no_acknowledged_message() {
    for seed in 0..seeds() {
        Model::new(seed, None, 0).await.run().await;
    }
}

#[tokio::test]
async fn random_crashes_lose_no_acknowledged_message() {
    for seed in 100..100 + seeds() {
        Model::new(seed, Some(Disk::new()), 0).await.run().await;
    }
}

#[tokio::test]
async fn random_crashes_in_little_memory_lose_no_acknowledged_message() {
    for seed in 200..200 + seeds() {
        Model::new(seed, Some(Disk::new()), 22_000)
            .await
            .run()
            .await;
    }
}
