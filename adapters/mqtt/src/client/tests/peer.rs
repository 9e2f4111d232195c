//! A scripted broker for one test connection.

use std::time::Duration;

use bytes::BytesMut;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
use tokio::time::timeout;

use crate::codec::{
    Ack, AckProperties, Connack, Connect, Decoded, Decoder, Encoder, Limits, Packet, PacketId,
    Publish, QoS, ReasonCode, Suback, Subscribe, TopicName, Unsuback, Unsubscribe, Version,
};

/// A scripted broker.
pub(super) struct ScriptedBroker {
    stream: DuplexStream,
    decoder: Decoder,
    read: BytesMut,
    pub(super) version: Version,
    /// The last CONNECT received.
    pub(super) connect: Option<Connect>,
    /// Every SUBSCRIBE so far.
    pub(super) subscribes: Vec<Subscribe>,
}

impl ScriptedBroker {
    pub(super) fn new(stream: DuplexStream) -> Self {
        Self {
            stream,
            decoder: Decoder::server(Limits::default()),
            read: BytesMut::new(),
            version: Version::V5,
            connect: None,
            subscribes: Vec::new(),
        }
    }

    /// Reads CONNECT and accepts it.
    pub(super) async fn accept(&mut self, session_present: bool) {
        self.accept_with(|connack| connack.session_present = session_present)
            .await;
    }

    pub(super) async fn accept_with(&mut self, change: impl FnOnce(&mut Connack)) {
        self.expect_connect().await;
        let mut connack = Connack::refusal(ReasonCode::Success);
        change(&mut connack);
        self.write(&Packet::Connack(Box::new(connack))).await;
    }

    pub(super) async fn expect_connect(&mut self) -> Connect {
        let Some(Packet::Connect(connect)) = self.next_raw().await else {
            panic!("no CONNECT");
        };
        self.version = connect.version;
        self.connect = Some(*connect.clone());
        *connect
    }

    pub(super) async fn refuse(&mut self, reason: ReasonCode) {
        self.expect_connect().await;
        let connack = Packet::Connack(Box::new(Connack::refusal(reason)));
        self.write(&connack).await;
    }

    pub(super) async fn write(&mut self, packet: &Packet) {
        let mut out = BytesMut::new();
        Encoder::new(self.version).encode(packet, &mut out).unwrap();
        self.write_raw(&out).await;
    }

    pub(super) async fn write_raw(&mut self, bytes: &[u8]) {
        self.stream.write_all(bytes).await.unwrap();
    }

    /// Returns the next packet, or `None` at the end of the stream.
    pub(super) async fn next_raw(&mut self) -> Option<Packet> {
        loop {
            match self.decoder.decode(&mut self.read).unwrap() {
                Decoded::Packet(packet) => return Some(packet),
                Decoded::NeedMore(_) => {
                    let count = self.stream.read_buf(&mut self.read).await.ok()?;
                    if count == 0 {
                        return None;
                    }
                }
            }
        }
    }

    /// Returns the next packet other than PINGREQ or SUBSCRIBE, which are acknowledged
    /// automatically.
    pub(super) async fn next(&mut self) -> Option<Packet> {
        loop {
            match self.next_raw().await? {
                Packet::Pingreq => self.write(&Packet::Pingresp).await,
                Packet::Subscribe(subscribe) => {
                    let codes = subscribe.filters.iter().map(|subscription| {
                        let qos = subscription.options.max_qos.bits();
                        ReasonCode::from_code(qos).unwrap()
                    });
                    let codes = codes.collect();
                    self.suback(&subscribe, codes).await;
                }
                packet => return Some(packet),
            }
        }
    }

    pub(super) async fn suback(&mut self, subscribe: &Subscribe, codes: Vec<ReasonCode>) {
        self.subscribes.push(subscribe.clone());
        let suback = Suback {
            packet_id: subscribe.packet_id,
            properties: AckProperties::default(),
            codes,
        };
        self.write(&Packet::Suback(suback)).await;
    }

    pub(super) async fn unsuback(&mut self, unsubscribe: &Unsubscribe) {
        let count = if self.version.is_v5() {
            unsubscribe.filters.iter().count()
        } else {
            0
        };
        let unsuback = Unsuback {
            packet_id: unsubscribe.packet_id,
            properties: AckProperties::default(),
            codes: vec![ReasonCode::Success; count],
        };
        self.write(&Packet::Unsuback(unsuback)).await;
    }

    /// Reads the next SUBSCRIBE without acknowledging it.
    pub(super) async fn expect_subscribe(&mut self) -> Subscribe {
        match self.next_raw().await {
            Some(Packet::Subscribe(subscribe)) => subscribe,
            other => panic!("{other:?}"),
        }
    }

    /// Acknowledges pings and subscriptions until the client is idle. Panics on any other packet.
    pub(super) async fn expect_idle(&mut self) {
        if let Ok(packet) = timeout(Duration::from_millis(10), self.next()).await {
            panic!("unexpected {packet:?}");
        }
    }

    pub(super) async fn expect_publish(&mut self) -> Publish {
        match self.next().await {
            Some(Packet::Publish(publish)) => publish,
            other => panic!("{other:?}"),
        }
    }

    /// Publishes a message to the client.
    pub(super) async fn publish(&mut self, topic: &str, payload: &str, qos: QoS, id: u16) {
        self.write(&Packet::Publish(publish(topic, payload, qos, id)))
            .await;
    }

    /// Sends PUBACK or PUBREC.
    pub(super) async fn acknowledge(&mut self, publish: &Publish) {
        let ack = Ack::new(publish.packet_id.unwrap(), ReasonCode::Success);
        self.write(&match publish.qos {
            QoS::ExactlyOnce => Packet::PubRec(ack),
            QoS::AtMostOnce | QoS::AtLeastOnce => Packet::PubAck(ack),
        })
        .await;
    }

    pub(super) async fn puback(&mut self, packet_id: PacketId, reason: ReasonCode) {
        self.write(&Packet::PubAck(Ack::new(packet_id, reason)))
            .await;
    }
}

pub(super) fn publish(topic: &str, payload: &str, qos: QoS, id: u16) -> Publish {
    Publish {
        qos,
        topic: TopicName::parse(topic).unwrap(),
        packet_id: PacketId::new(id),
        payload: payload.to_owned().into(),
        ..Publish::default()
    }
}

pub(super) fn id(value: u16) -> PacketId {
    PacketId::new(value).unwrap()
}
