//! An MQTT 5 client that exposes whole packets.

use std::collections::{BTreeMap, VecDeque};

use bytes::BytesMut;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use weida_mqtt::codec::{
    Ack, ClientId, Connect, Decoded, Decoder, Encoder, Limits, Packet, PacketId, Publish, QoS,
    ReasonCode, Subscribe, SubscribeFilters, SubscribeOptions, SubscribeProperties, TopicFilter,
    TopicName, Version,
};
use weida_testkit::TIMEOUT;

pub(crate) struct Client {
    stream: TcpStream,
    decoder: Decoder,
    read: BytesMut,
    received: VecDeque<Publish>,
}

impl Client {
    pub(crate) async fn connect(port: u16) -> Self {
        let stream = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
        stream.set_nodelay(true).unwrap();
        let mut client = Self {
            stream,
            decoder: Decoder::client(Version::V5, Limits::default()),
            read: BytesMut::new(),
            received: VecDeque::new(),
        };
        let connect = Connect::new(Version::V5, ClientId::parse("").unwrap());
        client.request(Packet::Connect(Box::new(connect))).await;
        client
    }

    /// Connects, and subscribes with QoS 2 and Retain As Published.
    pub(crate) async fn subscribe(port: u16, filter: &str) -> Self {
        let mut client = Self::connect(port).await;
        let options = SubscribeOptions {
            max_qos: QoS::ExactlyOnce,
            retain_as_published: true,
            ..SubscribeOptions::default()
        };
        let filters = [(TopicFilter::parse(filter).unwrap(), options)];
        let subscribe = Subscribe {
            packet_id: PacketId::new(1).unwrap(),
            properties: SubscribeProperties::default(),
            filters: SubscribeFilters::from_iter(filters),
        };
        client.request(Packet::Subscribe(subscribe)).await;
        client
    }

    /// Publishes a message, and waits until the server has acknowledged it.
    pub(crate) async fn publish(&mut self, mut publish: Publish) {
        if publish.qos == QoS::AtMostOnce {
            return self.send(&Packet::Publish(publish)).await;
        }
        publish.packet_id = PacketId::new(2);
        match self.request(Packet::Publish(publish)).await {
            Packet::PubAck(ack) if !ack.reason.is_error() => {}
            Packet::PubRec(ack) if !ack.reason.is_error() => {
                let release = Ack::new(ack.packet_id, ReasonCode::Success);
                self.request(Packet::PubRel(release)).await;
            }
            other => panic!("{other:?}"),
        }
    }

    /// Returns the next message.
    pub(crate) async fn next(&mut self) -> Publish {
        while self.received.is_empty() {
            assert_eq!(self.read().await, None);
        }
        self.received.pop_front().unwrap()
    }

    /// Applies messages to a map of retained values until it equals `expected`.
    pub(crate) async fn converge(&mut self, expected: &[(&str, &str)]) {
        let mut values = BTreeMap::new();
        let to_owned =
            |(topic, value): &(&str, &str)| ((*topic).to_owned(), value.as_bytes().to_vec());
        let expected: BTreeMap<_, _> = expected.iter().map(to_owned).collect();
        while values != expected {
            let message = self.next().await;
            assert!(message.retain, "{message:?}");
            values.insert(message.topic.as_str().to_owned(), message.payload.to_vec());
        }
    }

    async fn send(&mut self, packet: &Packet) {
        let mut out = BytesMut::new();
        Encoder::new(Version::V5).encode(packet, &mut out).unwrap();
        self.stream.write_all(&out).await.unwrap();
    }

    async fn request(&mut self, packet: Packet) -> Packet {
        self.send(&packet).await;
        loop {
            if let Some(response) = self.read().await {
                return response;
            }
        }
    }

    /// Reads a packet, and returns it unless it belongs to an incoming message.
    async fn read(&mut self) -> Option<Packet> {
        let packet = loop {
            if let Decoded::Packet(packet) = self.decoder.decode(&mut self.read).unwrap() {
                break packet;
            }
            let read = tokio::time::timeout(TIMEOUT, self.stream.read_buf(&mut self.read));
            assert_ne!(read.await.expect("a packet in time").unwrap(), 0);
        };
        let success = |packet_id| Ack::new(packet_id, ReasonCode::Success);
        match packet {
            Packet::Publish(publish) => {
                match (publish.qos, publish.packet_id) {
                    (QoS::ExactlyOnce, Some(id)) => self.send(&Packet::PubRec(success(id))).await,
                    (_, Some(id)) => self.send(&Packet::PubAck(success(id))).await,
                    (_, None) => {}
                }
                self.received.push_back(publish);
            }
            Packet::PubRel(ack) => self.send(&Packet::PubComp(success(ack.packet_id))).await,
            response => return Some(response),
        }
        None
    }
}

/// Returns a QoS 1 message.
pub(crate) fn message(topic: &str, payload: &'static str, retain: bool) -> Publish {
    Publish {
        qos: QoS::AtLeastOnce,
        retain,
        topic: TopicName::parse(topic).unwrap(),
        payload: payload.into(),
        ..Publish::default()
    }
}
