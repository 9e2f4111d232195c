//! MQTT clients that resume their sessions after the connection is lost.

use std::collections::HashSet;
use std::net::SocketAddr;
use std::num::NonZeroU16;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use bytes::BytesMut;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::sync::watch;
use weida_mqtt::codec::{
    Ack, ClientId, Connect, Decoded, Decoder, Disconnect, Encoder, Limits, Packet, PacketId,
    Publish, QoS, ReasonCode, Subscribe, SubscribeOptions, SubscribeProperties, TopicFilter,
    TopicName, Version,
};

/// The error for a lost connection.
pub(crate) struct ConnectionLost;

/// The gateway's current address, which changes with every restart.
pub(crate) type GatewayAddress = watch::Receiver<SocketAddr>;

/// One connection of a persistent session.
pub(crate) struct Connection {
    stream: TcpStream,
    input: BytesMut,
    decoder: Decoder,
}

impl Connection {
    /// Connects to the gateway's current address, retrying after each restart. `window` is the
    /// Receive Maximum.
    pub(crate) async fn new(gateway_address: &mut GatewayAddress, id: &str, window: u16) -> Self {
        loop {
            let address = *gateway_address.borrow_and_update();
            if let Ok(connection) = Self::try_new(address, id, window).await {
                return connection;
            }
            gateway_address.changed().await.unwrap();
        }
    }

    async fn try_new(address: SocketAddr, id: &str, window: u16) -> Result<Self, ConnectionLost> {
        let stream = TcpStream::connect(address)
            .await
            .map_err(|_| ConnectionLost)?;
        stream.set_nodelay(true).unwrap();
        let mut connection = Self {
            stream,
            input: BytesMut::new(),
            decoder: Decoder::client(Version::V5, Limits::default()),
        };
        let mut connect = Connect::new(Version::V5, ClientId::parse(id).unwrap());
        connect.clean_start = false;
        connect.properties.session_expiry_secs = Some(3600);
        connect.properties.receive_maximum = NonZeroU16::new(window);
        connection.send(&Packet::Connect(Box::new(connect))).await?;
        match connection.next().await? {
            Packet::Connack(connack) => assert_eq!(connack.reason, ReasonCode::Success),
            other => panic!("expected CONNACK, got {other:?}"),
        }
        Ok(connection)
    }

    /// Sends DISCONNECT and waits for the gateway to close the connection. Reconnecting earlier
    /// would be a session takeover, and those are rate limited.
    async fn disconnect(mut self) {
        let packet = Packet::Disconnect(Disconnect::new(ReasonCode::Success));
        if self.send(&packet).await.is_ok() {
            while self.next().await.is_ok() {}
        }
    }

    pub(crate) async fn send(&mut self, packet: &Packet) -> Result<(), ConnectionLost> {
        let mut bytes = BytesMut::new();
        let encoder = Encoder::new(Version::V5);
        encoder.encode(packet, &mut bytes).unwrap();
        self.stream
            .write_all(&bytes)
            .await
            .map_err(|_| ConnectionLost)
    }

    pub(crate) async fn next(&mut self) -> Result<Packet, ConnectionLost> {
        loop {
            if let Decoded::Packet(packet) = self.decoder.decode(&mut self.input).unwrap() {
                return Ok(packet);
            }
            match self.stream.read_buf(&mut self.input).await {
                Ok(0) | Err(_) => return Err(ConnectionLost),
                Ok(_) => {}
            }
        }
    }
}

/// A client that publishes consecutive numbers, and resends each until it is acknowledged.
pub(crate) struct Publisher {
    name: String,
    qos: QoS,
    /// The next number. All lower ones were acknowledged.
    next: u32,
    step: Step,
}

/// The progress of the current publish.
#[derive(Clone, Copy, PartialEq)]
enum Step {
    New,
    Sent,
    Received,
}

impl Publisher {
    pub(crate) fn new(name: String, qos: QoS) -> Self {
        Self {
            name,
            qos,
            next: 0,
            step: Step::New,
        }
    }

    /// Publishes until `stop` is set. Returns its name, its QoS and the number of acknowledged
    /// messages.
    pub(crate) async fn run(
        mut self,
        mut gateway_address: GatewayAddress,
        on_ack: impl Fn(),
        stop: watch::Receiver<bool>,
    ) -> (String, QoS, u32) {
        loop {
            let mut connection = Connection::new(&mut gateway_address, &self.name, 64).await;
            while self.publish_next(&mut connection).await.is_ok() {
                on_ack();
                if *stop.borrow() {
                    return (self.name, self.qos, self.next);
                }
            }
        }
    }

    async fn publish_next(&mut self, connection: &mut Connection) -> Result<(), ConnectionLost> {
        let id = u16::try_from(self.next % 60_000).unwrap() + 1;
        let id = PacketId::new(id).unwrap();
        if self.step != Step::Received {
            let publish = Publish {
                dup: self.step == Step::Sent,
                qos: self.qos,
                topic: TopicName::parse(&format!("load/{}", self.name)).unwrap(),
                packet_id: Some(id),
                payload: self.next.to_string().into(),
                ..Publish::default()
            };
            self.step = Step::Sent;
            connection.send(&Packet::Publish(publish)).await?;
            match connection.next().await? {
                Packet::PubAck(ack) | Packet::PubRec(ack) => {
                    assert_eq!((ack.packet_id, ack.reason), (id, ReasonCode::Success));
                }
                other => panic!("expected an acknowledgement, got {other:?}"),
            }
        }
        if self.qos == QoS::ExactlyOnce {
            self.step = Step::Received;
            let pubrel = Ack::new(id, ReasonCode::Success);
            connection.send(&Packet::PubRel(pubrel)).await?;
            match connection.next().await? {
                Packet::PubComp(ack) => assert_eq!(ack.packet_id, id),
                other => panic!("expected PUBCOMP, got {other:?}"),
            }
        }
        self.next += 1;
        self.step = Step::New;
        Ok(())
    }
}

/// A subscriber that keeps its session state across connections.
pub(crate) struct Subscriber {
    name: &'static str,
    options: SubscriberOptions,
    /// The QoS 2 packet IDs that were received and not yet released.
    unreleased: HashSet<PacketId>,
    received: ReceivedMessages,
}

/// The behaviour of a subscriber.
#[derive(Clone, Copy)]
pub(crate) struct SubscriberOptions {
    pub(crate) filter: &'static str,
    /// The Receive Maximum.
    pub(crate) window: u16,
    /// The number of packets after which it disconnects and reconnects.
    pub(crate) disconnect_after: usize,
}

/// The messages that subscribers received, and the number of distinct ones.
#[derive(Clone, Default)]
pub(crate) struct ReceivedMessages {
    pub(crate) numbers: Arc<Mutex<Vec<(String, u32)>>>,
    seen: Arc<Mutex<HashSet<(String, u32)>>>,
    pub(crate) distinct: Arc<AtomicUsize>,
}

impl Subscriber {
    /// Creates a session and subscribes.
    pub(crate) async fn new(
        gateway_address: &mut GatewayAddress,
        name: &'static str,
        subscriber_options: SubscriberOptions,
        received: ReceivedMessages,
    ) -> Self {
        let mut connection =
            Connection::new(gateway_address, name, subscriber_options.window).await;
        let filter = TopicFilter::parse(subscriber_options.filter).unwrap();
        let options = SubscribeOptions::new(QoS::ExactlyOnce);
        let subscribe = Subscribe {
            packet_id: PacketId::new(1).unwrap(),
            properties: SubscribeProperties::default(),
            filters: std::iter::once((filter, options)).collect(),
        };
        let subscribed = connection.send(&Packet::Subscribe(subscribe)).await;
        assert!(subscribed.is_ok());
        assert!(matches!(connection.next().await, Ok(Packet::Suback(_))));
        Self {
            name,
            options: subscriber_options,
            unreleased: HashSet::new(),
            received,
        }
    }

    /// Receives messages until the future is dropped.
    pub(crate) async fn run(mut self, mut gateway_address: GatewayAddress) {
        loop {
            let mut connection =
                Connection::new(&mut gateway_address, self.name, self.options.window).await;
            for _ in 0..self.options.disconnect_after {
                if self.handle_packet(&mut connection).await.is_err() {
                    break;
                }
            }
            connection.disconnect().await;
        }
    }

    async fn handle_packet(&mut self, connection: &mut Connection) -> Result<(), ConnectionLost> {
        match connection.next().await? {
            Packet::Publish(publish) => {
                let id = publish.packet_id.unwrap();
                let known = publish.qos == QoS::ExactlyOnce && !self.unreleased.insert(id);
                if !known {
                    let number = std::str::from_utf8(&publish.payload).unwrap();
                    let publisher = publish.topic.as_str().strip_prefix("load/").unwrap();
                    let message = (publisher.to_owned(), number.parse().unwrap());
                    self.received.numbers.lock().unwrap().push(message.clone());
                    if self.received.seen.lock().unwrap().insert(message) {
                        self.received.distinct.fetch_add(1, Ordering::Relaxed);
                    }
                }
                let ack = Ack::new(id, ReasonCode::Success);
                connection
                    .send(&match publish.qos {
                        QoS::ExactlyOnce => Packet::PubRec(ack),
                        _ => Packet::PubAck(ack),
                    })
                    .await
            }
            Packet::PubRel(ack) => {
                self.unreleased.remove(&ack.packet_id);
                let pubcomp = Ack::new(ack.packet_id, ReasonCode::Success);
                connection.send(&Packet::PubComp(pubcomp)).await
            }
            other => panic!("expected a message, got {other:?}"),
        }
    }
}
