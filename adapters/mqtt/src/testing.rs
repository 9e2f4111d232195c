//! A minimal MQTT test client that sends only what the test specifies.

#![expect(clippy::unwrap_used, reason = "a failing client fails its test")]
#![expect(
    missing_docs,
    missing_debug_implementations,
    reason = "only tests use these types"
)]

use std::net::SocketAddr;
use std::num::{NonZeroU16, NonZeroU32};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::codec::{
    Ack, ClientId, Connack, Connect, Decoded, Decoder, Disconnect, Encoder, Limits, Packet,
    PacketId, Password, Publish, PublishProperties, QoS, ReasonCode, Suback, Subscribe,
    SubscribeOptions, SubscribeProperties, TopicFilter, TopicName, Unsuback, Unsubscribe, UserName,
    UserProperties, Utf8Bytes, Version, Will, WillProperties,
};

/// Ends a test that hangs.
const TIMEOUT: Duration = Duration::from_secs(60);

/// A builder for the CONNECT packet.
#[derive(Debug, Clone)]
pub struct ConnectOptions {
    pub connect: Connect,
}

impl ConnectOptions {
    pub fn v5(id: &str) -> Self {
        Self::new(Version::V5, id)
    }

    pub fn v4(id: &str) -> Self {
        Self::new(Version::V311, id)
    }

    pub fn new(version: Version, id: &str) -> Self {
        let mut connect = Connect::new(version, ClientId::parse(id).unwrap());
        connect.keep_alive_secs = 60;
        Self { connect }
    }

    pub fn login(mut self, user: &str, password: &str) -> Self {
        self.connect.user_name = Some(UserName::parse(user).unwrap());
        self.connect.password = Some(Password::new(Bytes::copy_from_slice(password.as_bytes())));
        self
    }

    pub fn keep_alive(mut self, secs: u16) -> Self {
        self.connect.keep_alive_secs = secs;
        self
    }

    pub fn not_clean(mut self) -> Self {
        self.connect.clean_start = false;
        self
    }

    pub fn expiry(mut self, secs: u32) -> Self {
        self.connect.properties.session_expiry_secs = Some(secs);
        self
    }

    pub fn receive_maximum(mut self, count: u16) -> Self {
        self.connect.properties.receive_maximum = NonZeroU16::new(count);
        self
    }

    pub fn max_packet(mut self, bytes: u32) -> Self {
        self.connect.properties.maximum_packet_bytes = NonZeroU32::new(bytes);
        self
    }

    pub fn aliases(mut self, count: u16) -> Self {
        self.connect.properties.topic_alias_maximum = Some(count);
        self
    }

    pub fn will(mut self, topic: &str, payload: &str, delay_secs: Option<u32>) -> Self {
        let properties = WillProperties {
            delay_secs,
            ..WillProperties::default()
        };
        self.connect.will = Some(Will {
            topic: TopicName::parse(topic).unwrap(),
            payload: Bytes::copy_from_slice(payload.as_bytes()),
            qos: QoS::AtLeastOnce,
            retain: false,
            properties,
        });
        self
    }
}

/// A client connection, over TCP by default.
pub struct Client<S = TcpStream> {
    pub stream: S,
    pub connack: Option<Connack>,
    decoder: Decoder,
    encoder: Encoder,
    input: BytesMut,
    next_id: u16,
}

impl Client {
    /// Connects and asserts that the server accepts.
    pub async fn connect(addr: SocketAddr, options: ConnectOptions) -> Self {
        let mut client = Self::try_connect(addr, options).await;
        let connack = client.connack.take().expect("a CONNACK");
        assert_eq!(connack.reason, ReasonCode::Success);
        client.connack = Some(connack);
        client
    }

    /// Connects and stores the CONNACK, if any.
    pub async fn try_connect(addr: SocketAddr, options: ConnectOptions) -> Self {
        let mut client = Self::open(addr, options.connect.version).await;
        client.handshake(options).await;
        client
    }

    /// Like `try_connect`, with a PROXY header for the address 192.0.2.7.
    pub async fn via_proxy(addr: SocketAddr, options: ConnectOptions) -> Self {
        let mut client = Self::open(addr, options.connect.version).await;
        let header = b"PROXY TCP4 192.0.2.7 192.0.2.1 5000 1883\r\n";
        client.send_raw(header).await;
        client.handshake(options).await;
        client
    }

    /// Opens a TCP connection without sending CONNECT.
    pub async fn open(addr: SocketAddr, version: Version) -> Self {
        let stream = TcpStream::connect(addr).await.unwrap();
        stream.set_nodelay(true).unwrap();
        Self::from_stream(stream, version)
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> Client<S> {
    /// Wraps a connected transport.
    pub fn from_stream(stream: S, version: Version) -> Self {
        Self {
            stream,
            connack: None,
            decoder: Decoder::client(
                version,
                Limits {
                    max_packet_bytes: u32::MAX,
                    ..Limits::default()
                },
            ),
            encoder: Encoder::new(version),
            input: BytesMut::new(),
            next_id: 1,
        }
    }

    /// Sends CONNECT and stores the CONNACK, if any.
    pub async fn handshake(&mut self, options: ConnectOptions) {
        self.send(&Packet::Connect(Box::new(options.connect))).await;
        self.connack = match self.next().await {
            Some(Packet::Connack(connack)) => Some(*connack),
            None => None,
            Some(other) => panic!("expected CONNACK, got {other:?}"),
        };
    }

    pub fn session_present(&self) -> bool {
        self.connack.as_ref().unwrap().session_present
    }

    pub fn connack_reason(&self) -> Option<ReasonCode> {
        self.connack.as_ref().map(|connack| connack.reason)
    }

    pub async fn send(&mut self, packet: &Packet) {
        let mut bytes = BytesMut::new();
        self.encoder.encode(packet, &mut bytes).unwrap();
        self.send_raw(&bytes).await;
    }

    /// Writes bytes, ignoring errors because the server may have closed the connection.
    pub async fn send_raw(&mut self, bytes: &[u8]) {
        let _: std::io::Result<()> = self.stream.write_all(bytes).await;
    }

    /// Writes bytes given as hex with optional spaces.
    pub async fn send_hex(&mut self, hex: &str) {
        let digits: String = hex.split_whitespace().collect();
        let bytes: Vec<u8> = (0..digits.len())
            .step_by(2)
            .map(|at| u8::from_str_radix(&digits[at..at + 2], 16).unwrap())
            .collect();
        self.send_raw(&bytes).await;
    }

    /// Returns the next packet, or `None` if the server closed the connection.
    pub async fn next(&mut self) -> Option<Packet> {
        timeout(TIMEOUT, self.next_unbounded())
            .await
            .expect("timed out waiting for a packet")
    }

    async fn next_unbounded(&mut self) -> Option<Packet> {
        loop {
            if let Decoded::Packet(packet) = self.decoder.decode(&mut self.input).unwrap() {
                return Some(packet);
            }
            match self.stream.read_buf(&mut self.input).await {
                Ok(0) | Err(_) => return None,
                Ok(_) => {}
            }
        }
    }

    /// Asserts that no packet arrives within `duration`.
    pub async fn assert_silent_for(&mut self, duration: Duration) {
        if let Ok(packet) = timeout(duration, self.next_unbounded()).await {
            panic!("expected silence, got {packet:?}");
        }
    }

    /// Waits for the connection to close. Returns the reason code of the last DISCONNECT or
    /// CONNACK, if any.
    pub async fn wait_closed(&mut self) -> Option<ReasonCode> {
        let mut reason = None;
        loop {
            match self.next().await {
                None => return reason,
                Some(Packet::Disconnect(disconnect)) => reason = Some(disconnect.reason),
                Some(Packet::Connack(connack)) => reason = Some(connack.reason),
                Some(_) => {}
            }
        }
    }

    pub async fn ping(&mut self) {
        self.send(&Packet::Pingreq).await;
        loop {
            match self.next().await {
                Some(Packet::Pingresp) => return,
                Some(Packet::Publish(_)) => {}
                other => panic!("expected PINGRESP, got {other:?}"),
            }
        }
    }

    pub fn next_packet_id(&mut self) -> PacketId {
        let id = PacketId::new(self.next_id).unwrap();
        self.next_id = self.next_id.wrapping_add(1).max(1);
        id
    }

    pub async fn subscribe(&mut self, filter: &str, qos: QoS) -> ReasonCode {
        self.subscribe_with(
            filter,
            SubscribeOptions::new(qos),
            SubscribeProperties::default(),
        )
        .await
    }

    pub async fn subscribe_with(
        &mut self,
        filter: &str,
        options: SubscribeOptions,
        properties: SubscribeProperties,
    ) -> ReasonCode {
        let packet_id = self.next_packet_id();
        let filter = TopicFilter::parse(filter).unwrap();
        let filters = std::iter::once((filter, options)).collect();
        self.send(&Packet::Subscribe(Subscribe {
            packet_id,
            properties,
            filters,
        }))
        .await;
        self.suback().await.codes[0]
    }

    /// Subscribes at QoS 1 with a Subscription Identifier.
    pub async fn subscribe_with_id(&mut self, filter: &str, id: u32) {
        let properties = SubscribeProperties {
            subscription_id: crate::codec::SubscriptionId::new(id),
            ..SubscribeProperties::default()
        };
        let options = SubscribeOptions::new(QoS::AtLeastOnce);
        self.subscribe_with(filter, options, properties).await;
    }

    /// Acknowledges `count` copies of `payload`, and returns their Subscription Identifiers, sorted.
    pub async fn copies(&mut self, count: usize, payload: &[u8]) -> Vec<Vec<u32>> {
        let mut copies: Vec<Vec<u32>> = Vec::new();
        for _ in 0..count {
            let copy = self.next_message().await;
            assert_eq!(copy.payload, payload);
            self.acknowledge(&copy).await;
            let ids = copy.properties.subscription_ids.as_slice().iter();
            copies.push(ids.map(|id| id.get()).collect());
        }
        copies.sort();
        copies
    }

    pub async fn suback(&mut self) -> Suback {
        match self.next().await {
            Some(Packet::Suback(suback)) => suback,
            other => panic!("expected SUBACK, got {other:?}"),
        }
    }

    pub async fn unsubscribe(&mut self, filters: &[&str]) -> Unsuback {
        let packet_id = self.next_packet_id();
        let filters = filters
            .iter()
            .map(|filter| TopicFilter::parse(filter).unwrap())
            .collect();
        let user_properties = UserProperties::default();
        self.send(&Packet::Unsubscribe(Unsubscribe {
            packet_id,
            user_properties,
            filters,
        }))
        .await;
        match self.next().await {
            Some(Packet::Unsuback(unsuback)) => unsuback,
            other => panic!("expected UNSUBACK, got {other:?}"),
        }
    }

    /// Sends a publish and returns its identifier.
    pub async fn publish(&mut self, topic: &str, payload: &[u8], qos: QoS) -> Option<PacketId> {
        let publish = message(topic, payload, qos);
        self.publish_with(publish).await
    }

    pub async fn publish_with(&mut self, mut publish: Publish) -> Option<PacketId> {
        if publish.qos != QoS::AtMostOnce && publish.packet_id.is_none() {
            publish.packet_id = Some(self.next_packet_id());
        }
        let packet_id = publish.packet_id;
        self.send(&Packet::Publish(publish)).await;
        packet_id
    }

    /// Publishes at QoS 1 and returns the code of the PUBACK.
    pub async fn publish_acked(&mut self, topic: &str, payload: &[u8]) -> ReasonCode {
        let id = self
            .publish(topic, payload, QoS::AtLeastOnce)
            .await
            .unwrap();
        let (acked, reason) = self.puback().await;
        assert_eq!(acked, id);
        reason
    }

    /// Publishes a retained message at QoS 1, and returns the code of its PUBACK.
    pub async fn retain(&mut self, topic: &str, payload: &[u8]) -> ReasonCode {
        let mut publish = message(topic, payload, QoS::AtLeastOnce);
        publish.retain = true;
        self.publish_with(publish).await;
        self.puback().await.1
    }

    pub async fn puback(&mut self) -> (PacketId, ReasonCode) {
        match self.next().await {
            Some(Packet::PubAck(ack)) => (ack.packet_id, ack.reason),
            other => panic!("expected PUBACK, got {other:?}"),
        }
    }

    pub async fn pubrec(&mut self) -> (PacketId, ReasonCode) {
        match self.next().await {
            Some(Packet::PubRec(ack)) => (ack.packet_id, ack.reason),
            other => panic!("expected PUBREC, got {other:?}"),
        }
    }

    /// Sends PUBREL and returns the code of the PUBCOMP.
    pub async fn release(&mut self, packet_id: PacketId) -> ReasonCode {
        self.send(&Packet::PubRel(Ack::new(packet_id, ReasonCode::Success)))
            .await;
        match self.next().await {
            Some(Packet::PubComp(ack)) if ack.packet_id == packet_id => ack.reason,
            other => panic!("expected PUBCOMP, got {other:?}"),
        }
    }

    /// Returns the next PUBLISH without acknowledging it.
    pub async fn next_message(&mut self) -> Publish {
        match self.next().await {
            Some(Packet::Publish(publish)) => publish,
            other => panic!("expected PUBLISH, got {other:?}"),
        }
    }

    pub async fn acknowledge(&mut self, publish: &Publish) {
        if let Some(packet_id) = publish.packet_id {
            self.send(&Packet::PubAck(Ack::new(packet_id, ReasonCode::Success)))
                .await;
        }
    }

    pub async fn disconnect(&mut self, reason: ReasonCode) {
        self.send(&Packet::Disconnect(Disconnect::new(reason)))
            .await;
    }
}

pub fn message(topic: &str, payload: &[u8], qos: QoS) -> Publish {
    Publish {
        qos,
        topic: TopicName::parse(topic).unwrap(),
        payload: Bytes::copy_from_slice(payload),
        properties: PublishProperties::default(),
        ..Publish::default()
    }
}

pub fn user_properties(pairs: &[(&str, &str)]) -> UserProperties {
    let mut properties = UserProperties::default();
    for (name, value) in pairs {
        let text = |text: &str| Utf8Bytes::parse(text).unwrap();
        properties.push(&text(name), &text(value));
    }
    properties
}
