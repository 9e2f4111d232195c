//! Random lives of sessions against a model of what every subscriber must get. [mqtt 20 "State"]
//!
//! Publishers and subscribers lose their connections at any point of an exchange and come back. Whatever happens: no
//! acknowledged message is lost, QoS 2 arrives once, order holds, identifiers are unique, the window is obeyed.

use std::collections::{HashMap, HashSet, VecDeque};
use std::time::Duration;

use tokio::time::Instant;
use weida_bridge::MemoryFabric;
use weida_bridge::config::Count;
use weida_mqtt::codec::{
    Ack, Packet, PacketId, Publish, QoS, ReasonCode, Subscribe, SubscribeOptions,
    SubscribeProperties, TopicFilter, Unsubscribe, UserProperties,
};
use weida_mqtt::config::{Config, SessionExpiry};

use crate::common::client::message;
use crate::common::{Client, Disk, Options, World, config};

const TOPICS: [&str; 2] = ["a", "b"];
const LEVELS: [QoS; 3] = [QoS::AtMostOnce, QoS::AtLeastOnce, QoS::ExactlyOnce];
const WINDOW: usize = 4;

/// Numbers that are the same in every run of one seed.
struct Dice(u64);

impl Dice {
    fn roll(&mut self, sides: usize) -> usize {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = self.0;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        ((mixed ^ (mixed >> 31)) % sides as u64) as usize
    }

    fn pick<T: Copy>(&mut self, of: &[T]) -> T {
        of[self.roll(of.len())]
    }
}

fn options(id: &str) -> Options {
    Options::v5(id)
        .not_clean()
        .expiry(u32::MAX)
        .receive_maximum(WINDOW as u16)
}

/// A subscriber with a memory that outlives its connections, and what the model owes it.
struct Reader {
    id: String,
    client: Option<Client>,
    granted: HashMap<&'static str, QoS>,
    /// Payloads of QoS 1 and 2 in the order they must arrive first.
    owed: Vec<(String, QoS)>,
    got: Vec<String>,
    seen: HashSet<String>,
    /// QoS 2 identifiers that were received and not released.
    have: HashSet<PacketId>,
    /// Of this connection: what was not answered yet, and what is not finished.
    unanswered: VecDeque<Publish>,
    unfinished: HashSet<PacketId>,
}

impl Reader {
    async fn new(world: &World, id: String) -> Self {
        let client = Client::connect(world.addr, options(&id)).await;
        Self {
            id,
            client: Some(client),
            granted: HashMap::new(),
            owed: Vec::new(),
            got: Vec::new(),
            seen: HashSet::new(),
            have: HashSet::new(),
            unanswered: VecDeque::new(),
            unfinished: HashSet::new(),
        }
    }

    fn owe(&mut self, topic: &str, payload: &str, qos: QoS) {
        let granted = self.granted.get(topic).copied().unwrap_or_default();
        let qos = qos.min(granted);
        if self.granted.contains_key(topic) && qos != QoS::AtMostOnce {
            self.owed.push((payload.to_owned(), qos));
        }
    }

    /// Something must come: the window is open and not everything was there yet.
    fn expects(&self) -> bool {
        self.client.is_some() && self.unfinished.len() < WINDOW && self.got.len() < self.owed.len()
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
                self.have.remove(&ack.packet_id);
                self.unfinished.remove(&ack.packet_id);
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
        assert!(self.unfinished.insert(id), "{id:?} is in use");
        assert!(self.unfinished.len() <= WINDOW);
        self.unanswered.push_back(publish.clone());
        let payload = String::from_utf8(publish.payload.to_vec()).unwrap();
        let known = publish.qos == QoS::ExactlyOnce && !self.have.insert(id);
        if known {
            assert!(publish.dup);
            return;
        }
        if self.seen.insert(payload.clone()) {
            let (wanted, qos) = &self.owed[self.got.len()];
            assert_eq!(
                (wanted, *qos),
                (&payload, publish.qos),
                "order of {}",
                self.id
            );
            self.got.push(payload);
        } else {
            assert_eq!(
                publish.qos,
                QoS::AtLeastOnce,
                "{payload} was delivered twice"
            );
        }
    }

    /// Acknowledges the oldest message; PUBREL of a QoS 2 one is read later.
    async fn answer(&mut self) {
        let Some(publish) = self.unanswered.pop_front() else {
            return;
        };
        let ack = Ack::new(publish.packet_id.unwrap(), ReasonCode::Success);
        if publish.qos == QoS::AtLeastOnce {
            self.unfinished.remove(&ack.packet_id);
            self.send(Packet::PubAck(ack)).await;
        } else {
            self.send(Packet::PubRec(ack)).await;
        }
    }

    fn lose(&mut self) {
        self.client = None;
        self.unanswered.clear();
        self.unfinished.clear();
    }

    async fn come(&mut self, world: &World) {
        if self.client.is_none() {
            let client = Client::connect(world.addr, options(&self.id)).await;
            assert!(client.connack.as_ref().unwrap().session_present);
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

/// A gateway with its clients. With a disk it is killed now and then.
struct Model {
    world: World,
    disk: Option<Disk>,
    config: Config,
    readers: Vec<Reader>,
    publisher: Client,
    dice: Dice,
}

impl Model {
    async fn new(seed: u64, disk: Option<Disk>) -> Self {
        let mut config = config();
        config.listeners[0].options.session_expiry_max = Some(SessionExpiry::Never);
        config.listeners[0].options.anonymous_sessions = true;
        config.limits.takeovers_per_minute = Count::new(1_000_000);
        let world = match &disk {
            Some(disk) => World::on(config.clone(), disk).await,
            None => World::start(config.clone(), MemoryFabric::new()).await,
        };
        let mut readers = Vec::new();
        for n in 0..3 {
            readers.push(Reader::new(&world, format!("reader-{n}")).await);
        }
        Self {
            publisher: Client::connect(world.addr, options("publisher")).await,
            world,
            disk,
            config,
            readers,
            dice: Dice(seed),
        }
    }

    /// Everybody loses the connection, and what was not written is gone.
    async fn kill(&mut self) {
        let Some(disk) = &self.disk else { return };
        self.world.kill().await;
        self.world = World::on(self.config.clone(), disk).await;
        for reader in &mut self.readers {
            reader.lose();
        }
    }

    async fn reconnect(&mut self) {
        if self.dice.roll(2) == 0 {
            self.kill().await;
        }
        self.publisher = Client::connect(self.world.addr, options("publisher")).await;
    }

    /// Publishes until it is acknowledged, over as many connections as it takes.
    async fn publish(&mut self, mut publish: Publish) {
        publish.packet_id = (publish.qos != QoS::AtMostOnce).then(|| self.publisher.id());
        loop {
            self.publisher.publish_with(publish.clone()).await;
            let Some(id) = publish.packet_id else { return };
            if self.dice.roll(5) == 0 {
                self.reconnect().await;
                publish.dup = true;
                continue;
            }
            if publish.qos == QoS::AtLeastOnce {
                assert_eq!(self.publisher.puback().await.0, id);
                return;
            }
            assert_eq!(self.publisher.pubrec().await.0, id);
            if self.dice.roll(5) == 0 {
                self.reconnect().await;
            }
            self.publisher.release(id).await;
            return;
        }
    }

    async fn live(&mut self) {
        for n in 0..150 {
            let at = self.dice.roll(self.readers.len());
            let reader = &mut self.readers[at];
            match self.dice.roll(12) {
                0..4 => {
                    let (topic, qos) = (self.dice.pick(&TOPICS), self.dice.pick(&LEVELS));
                    let payload = format!("{n}");
                    for reader in &mut self.readers {
                        reader.owe(topic, &payload, qos);
                    }
                    let publish = message(topic, payload.as_bytes(), qos);
                    self.publish(publish).await;
                }
                4..7 if reader.expects() => drop(reader.read().await),
                7..9 if reader.client.is_some() => reader.answer().await,
                9 => reader.lose(),
                10 => reader.come(&self.world).await,
                11 if reader.client.is_some() => {
                    let (topic, qos) = (self.dice.pick(&TOPICS), self.dice.pick(&LEVELS));
                    match self.dice.roll(4) {
                        0 => reader.unsubscribe(topic).await,
                        _ => reader.subscribe(topic, qos).await,
                    }
                }
                _ => {}
            }
        }
        for reader in &mut self.readers {
            reader.come(&self.world).await;
            while reader.got.len() < reader.owed.len() || !reader.have.is_empty() {
                while !reader.unanswered.is_empty() {
                    reader.answer().await;
                }
                reader.read().await;
            }
            while !reader.unanswered.is_empty() {
                reader.answer().await;
            }
            let wanted: Vec<_> = reader.owed.iter().map(|(payload, _)| payload).collect();
            assert_eq!(reader.got.iter().collect::<Vec<_>>(), wanted);
        }
        // A kill can take more acknowledgements than the window has places: their copies come once more, bit by bit.
        let deadline = Instant::now() + Duration::from_secs(10);
        while self.world.metrics.queue_messages.get() > 0 {
            assert!(Instant::now() < deadline, "a queue did not drain");
            for reader in &mut self.readers {
                reader.ping().await;
                while !reader.unanswered.is_empty() {
                    reader.answer().await;
                }
            }
        }
    }
}

impl Reader {
    /// Reads whatever came before the answer.
    async fn ping(&mut self) {
        self.send(Packet::Pingreq).await;
        while !matches!(self.read().await, Packet::Pingresp) {}
    }
}

#[tokio::test]
async fn mqtt_20_random_lives_of_sessions_follow_the_model() {
    for seed in 0..25 {
        Model::new(seed, None).await.live().await;
    }
}

/// The same while the gateway is killed at any point of an exchange and starts again. [mqtt 18 #24]
#[tokio::test]
async fn mqtt_18_24_random_kills_lose_nothing_that_was_acknowledged() {
    for seed in 100..125 {
        Model::new(seed, Some(Disk::new())).await.live().await;
    }
}
