//! MQTT 3.1.1 clients that follow a script, and reconnect to any gateway.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::{MissedTickBehavior, interval, sleep, timeout};
use weida_bridge::cluster::{Channel, shard_of};

use super::world::{SHARDS, World};
use crate::codec::{
    Ack, ClientId, Connect, Decoded, Decoder, Encoder, Limits, Packet, PacketId, Publish, QoS,
    ReasonCode, Subscribe, SubscribeOptions, SubscribeProperties, TopicFilter, TopicName, Version,
    Will, WillProperties,
};

/// The interval between two steps of a script.
const PACE: Duration = Duration::from_millis(60);
/// The most packets that wait for their acknowledgements.
const WINDOW: usize = 6;
/// The longest wait of a client that a fault does not concern.
const MAX_STALL: Duration = Duration::from_secs(2);

pub(super) enum Step {
    Subscribe(String),
    Publish(Publish),
    /// Waits until any client has the acknowledgement of `SUB filter` or `PUB topic`.
    Await(String),
}

pub(super) struct Client {
    connect: Connect,
    script: VecDeque<Step>,
    /// The packets to send again after a reconnect, with their names for [`Step::Await`].
    unacknowledged: VecDeque<(PacketId, Packet, String)>,
    /// The QoS 2 messages that wait for PUBREL.
    unreleased: BTreeSet<u16>,
    last_id: u16,
    reconnects: bool,
}

pub(super) struct Connection {
    channel: Channel,
    decoder: Decoder,
    input: BytesMut,
}

pub(super) fn message(topic: &str, payload: &str, qos: QoS, retain: bool) -> Publish {
    Publish {
        qos,
        retain,
        topic: TopicName::parse(topic).unwrap(),
        payload: Bytes::copy_from_slice(payload.as_bytes()),
        ..Publish::default()
    }
}

pub(super) fn subscribe(packet_id: PacketId, filter: &str) -> Packet {
    let filter = TopicFilter::parse(filter).unwrap();
    let options = SubscribeOptions::new(QoS::ExactlyOnce);
    Packet::Subscribe(Subscribe {
        packet_id,
        properties: SubscribeProperties::default(),
        filters: std::iter::once((filter, options)).collect(),
    })
}

pub(super) fn connect(id: &str, is_clean: bool) -> Connect {
    let mut connect = Connect::new(Version::V311, ClientId::parse(id).unwrap());
    (connect.clean_start, connect.keep_alive_secs) = (is_clean, 3600);
    connect
}

/// Returns the CONNECT of a clean session with the will `offline`.
pub(super) fn connect_with_will(id: &str, topic: &str, retain: bool) -> Connect {
    let mut connect = connect(id, true);
    connect.will = Some(Will {
        topic: TopicName::parse(topic).unwrap(),
        payload: Bytes::from_static(b"offline"),
        qos: QoS::AtLeastOnce,
        retain,
        properties: WillProperties::default(),
    });
    connect
}

fn ack(packet_id: PacketId) -> Ack {
    Ack::new(packet_id, ReasonCode::Success)
}

impl Connection {
    pub(super) async fn open(
        world: &Arc<World>,
        gateway: usize,
        connect: &Connect,
    ) -> Option<Self> {
        let mut connection = Self {
            channel: world.connect(gateway)?,
            decoder: Decoder::client(Version::V311, Limits::default()),
            input: BytesMut::new(),
        };
        connection
            .send(&Packet::Connect(Box::new(connect.clone())))
            .await;
        if !world.state().is_cluster {
            // A server takes a channel for that of a front end, and announces the login.
            connection.channel.read_u8().await.ok()?;
        }
        match connection.next().await? {
            Packet::Connack(connack) if connack.reason == ReasonCode::Success => Some(connection),
            _ => None,
        }
    }

    pub(super) async fn send(&mut self, packet: &Packet) {
        let mut bytes = BytesMut::new();
        Encoder::new(Version::V311)
            .encode(packet, &mut bytes)
            .unwrap();
        // The next read reports a failure.
        drop(self.channel.write_all(&bytes).await);
    }

    pub(super) async fn next(&mut self) -> Option<Packet> {
        loop {
            if let Decoded::Packet(packet) = self.decoder.decode(&mut self.input).unwrap() {
                return Some(packet);
            }
            let read = self.channel.read_buf(&mut self.input).await;
            read.ok().filter(|count| *count > 0)?;
        }
    }
}

impl Client {
    pub(super) fn persistent(id: String, script: impl IntoIterator<Item = Step>) -> Self {
        Self {
            connect: connect(&id, false),
            script: script.into_iter().collect(),
            unacknowledged: VecDeque::new(),
            unreleased: BTreeSet::new(),
            last_id: 0,
            reconnects: true,
        }
    }

    /// Creates a client with random IDs that keeps its status on `topic`, and may `retain` it.
    /// Unless it `reconnects`, it vanishes at the end at the latest.
    pub(super) fn device(topic: String, reconnects: bool, retain: bool) -> Self {
        Self {
            connect: connect_with_will("", &topic, retain),
            reconnects,
            ..Self::persistent(String::new(), [])
        }
    }

    pub(super) async fn run(mut self, world: Arc<World>) {
        let mut is_finished = false;
        world.state().unfinished += 1;
        loop {
            let gateway = world.random(SHARDS);
            if self.connect.will.is_some() {
                let id = format!("device-{}", world.random(1 << 30));
                self.connect.client_id = ClientId::parse(&id).unwrap();
            }
            let (id, will) = (self.connect.client_id.as_str(), &self.connect.will);
            let shard = shard_of(id.as_bytes(), SHARDS);
            let will = will.as_ref().map(|will| will.topic.as_str());
            world.trace(format_args!(
                "{id} connects to shard {shard} at gateway {gateway}, will {will:?}"
            ));
            if let Some(connection) = Connection::open(&world, gateway, &self.connect).await {
                if let Some(will) = &self.connect.will {
                    let online =
                        message(will.topic.as_str(), "online", QoS::AtLeastOnce, will.retain);
                    (self.script, self.unacknowledged) =
                        ([Step::Publish(online)].into(), [].into());
                }
                self.serve(&world, connection, &mut is_finished).await;
                if !self.reconnects {
                    return std::future::pending().await;
                }
            }
            sleep(world.random_time(10..300)).await;
        }
    }

    async fn serve(&mut self, world: &World, mut connection: Connection, is_finished: &mut bool) {
        for (_, packet, _) in &mut self.unacknowledged {
            if let Packet::Publish(publish) = packet {
                publish.dup = true;
            }
            connection.send(packet).await;
        }
        let mut ticks = interval(PACE);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        while self.reconnects || !world.state().is_ending {
            let reply = tokio::select! {
                biased;
                packet = connection.next() => match packet {
                    Some(packet) => self.receive(world, packet),
                    None => return,
                },
                _ = ticks.tick() => self.step(world),
            };
            if let Some(packet) = reply {
                connection.send(&packet).await;
            }
            let is_done = self.script.is_empty() && self.unacknowledged.is_empty();
            if is_done && !std::mem::replace(is_finished, true) {
                world.state().unfinished -= 1;
            }
        }
    }

    fn step(&mut self, world: &World) -> Option<Packet> {
        let is_waiting = match self.script.front()? {
            Step::Await(name) => !world.state().done.contains(name),
            Step::Subscribe(_) => world.state().defers_subscriptions,
            Step::Publish(_) => false,
        };
        if is_waiting || self.unacknowledged.len() >= WINDOW {
            return None;
        }
        self.last_id += 1;
        let id = PacketId::new(self.last_id).unwrap();
        let (name, packet) = match self.script.pop_front()? {
            Step::Await(_) => return self.step(world),
            Step::Subscribe(filter) => (format!("SUB {filter}"), subscribe(id, &filter)),
            Step::Publish(mut publish) => {
                publish.packet_id = Some(id);
                (
                    format!("PUB {}", publish.topic.as_str()),
                    Packet::Publish(publish),
                )
            }
        };
        self.unacknowledged.push_back((id, packet.clone(), name));
        Some(packet)
    }

    fn receive(&mut self, world: &World, packet: Packet) -> Option<Packet> {
        let client = self.connect.client_id.as_str();
        match &packet {
            Packet::Publish(Publish { topic, payload, .. }) => {
                world.trace(format_args!("{client} gets {} {payload:?}", topic.as_str()));
            }
            other => world.trace(format_args!("{client} gets {:?}", other.packet_type())),
        }
        let finished = match packet {
            Packet::Publish(publish) => {
                let (id, is_qos2) = (publish.packet_id?, publish.qos == QoS::ExactlyOnce);
                if !is_qos2 || self.unreleased.insert(id.get()) {
                    let payload = String::from_utf8(publish.payload.to_vec()).unwrap();
                    let topic = publish.topic.as_str();
                    world
                        .state()
                        .received
                        .push((client.into(), topic.into(), payload));
                }
                return Some(if is_qos2 {
                    Packet::PubRec(ack(id))
                } else {
                    Packet::PubAck(ack(id))
                });
            }
            Packet::PubRel(Ack { packet_id, .. }) => {
                self.unreleased.remove(&packet_id.get());
                return Some(Packet::PubComp(ack(packet_id)));
            }
            Packet::PubRec(Ack { packet_id, .. }) => {
                let (_, packet, _) = self
                    .unacknowledged
                    .iter_mut()
                    .find(|it| it.0 == packet_id)?;
                *packet = Packet::PubRel(ack(packet_id));
                return Some(packet.clone());
            }
            Packet::PubAck(ack) | Packet::PubComp(ack) => ack.packet_id,
            Packet::Suback(suback) => suback.packet_id,
            other => panic!("unexpected {other:?}"),
        };
        let position = self.unacknowledged.iter().position(|it| it.0 == finished)?;
        world
            .state()
            .done
            .insert(self.unacknowledged.remove(position)?.2);
        None
    }
}

/// Subscribes to new filters and retains messages for clean sessions on all shards. Reports a
/// violation if that takes long although the shard's own gateway has no fault.
pub(super) async fn probe_isolation(world: Arc<World>, shard: usize, id: String) {
    let (connect, packet_id) = (connect(&id, true), PacketId::new(1).unwrap());
    loop {
        sleep(PACE).await;
        let gateway = world.state().owners[shard];
        let Some(mut connection) = Connection::open(&world, gateway, &connect).await else {
            continue;
        };
        for number in 0.. {
            let request = match number % 2 {
                0 => subscribe(
                    packet_id,
                    ["p/#", &format!("q/{number}")][usize::from(number > 0)],
                ),
                _ => Packet::Publish(Publish {
                    packet_id: Some(packet_id),
                    ..message(&format!("p/{shard}"), "x", QoS::AtLeastOnce, true)
                }),
            };
            let calm = world.calm_period(gateway, shard);
            connection.send(&request).await;
            let answer = async {
                while let Packet::Publish(publish) = connection.next().await? {
                    connection
                        .send(&Packet::PubAck(ack(publish.packet_id?)))
                        .await;
                }
                Some(())
            };
            match timeout(MAX_STALL, answer).await {
                Ok(Some(())) => sleep(8 * PACE).await,
                Err(_) if calm.is_some() && calm == world.calm_period(gateway, shard) => {
                    let text = format!("shard {shard} has not answered {request:?}");
                    world.state().violations.push(text);
                    break;
                }
                Ok(None) | Err(_) => break,
            }
        }
    }
}
