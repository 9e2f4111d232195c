//! A minimal MQTT 5 client for the demo.

use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep_until};
use weida_mqtt::codec::{
    Ack, ClientId, Connect, Decoded, Decoder, EncodeError, Encoder, Limits, Packet, PacketId,
    Publish, QoS, ReasonCode, Subscribe, SubscribeFilters, SubscribeOptions, SubscribeProperties,
    TopicFilter, TopicName, Version, Violation,
};

use super::Message;

const KEEP_ALIVE_SECS: u16 = 60;

/// One connection.
pub(super) struct Client {
    stream: TcpStream,
    decoder: Decoder,
    encoder: Encoder,
    input: BytesMut,
    /// Encoded packets that are not written yet.
    output: BytesMut,
    last_sent: Instant,
    keep_alive: Duration,
}

/// A connection error.
#[derive(Debug, thiserror::Error)]
pub(super) enum Error {
    #[error("MQTT connection failed: {0}")]
    Io(#[from] io::Error),
    #[error("the gateway closed the MQTT connection")]
    Closed,
    #[error("invalid MQTT packet from the gateway: {0}")]
    Violation(#[from] Violation),
    #[error("failed to encode an MQTT packet: {0}")]
    Encode(#[from] EncodeError),
    #[error("invalid MQTT client ID, topic or packet ID: {0}")]
    Invalid(String),
    #[error("the gateway sent MQTT {0} with reason {1:?}")]
    Rejected(&'static str, ReasonCode),
}

impl Client {
    pub(super) async fn connect(server: SocketAddr, id: &str) -> Result<Self, Error> {
        let mut client = Self {
            stream: TcpStream::connect(server).await?,
            decoder: Decoder::client(Version::V5, Limits::default()),
            encoder: Encoder::new(Version::V5),
            input: BytesMut::new(),
            output: BytesMut::new(),
            last_sent: Instant::now(),
            keep_alive: Duration::from_secs(KEEP_ALIVE_SECS.into()),
        };
        let connect = Connect {
            keep_alive_secs: KEEP_ALIVE_SECS,
            ..Connect::new(Version::V5, ClientId::parse(id).map_err(invalid)?)
        };
        client.send(&Packet::Connect(Box::new(connect))).await?;
        loop {
            if let Packet::Connack(connack) = client.next().await? {
                check("CONNACK", connack.reason)?;
                // [MQTT-3.2.2-21]
                if let Some(secs @ 1..) = connack.properties.server_keep_alive_secs {
                    client.keep_alive = Duration::from_secs(secs.into());
                }
                return Ok(client);
            }
        }
    }

    /// Subscribes and waits for the SUBACK.
    pub(super) async fn subscribe(&mut self, filter: &str) -> Result<(), Error> {
        let filter = TopicFilter::parse(filter).map_err(invalid)?;
        let options = SubscribeOptions::new(QoS::AtLeastOnce);
        self.send(&Packet::Subscribe(Subscribe {
            packet_id: packet_id()?,
            properties: SubscribeProperties::default(),
            filters: SubscribeFilters::from_iter([(filter, options)]),
        }))
        .await?;
        loop {
            if let Packet::Suback(suback) = self.next().await? {
                let mut codes = suback.codes.iter();
                return codes.try_for_each(|code| check("SUBACK", *code));
            }
        }
    }

    /// Publishes at QoS 1 and waits for the PUBACK.
    pub(super) async fn publish(&mut self, topic: &str, payload: &str) -> Result<(), Error> {
        self.send(&Packet::Publish(Publish {
            topic: TopicName::parse(topic).map_err(invalid)?,
            payload: Bytes::copy_from_slice(payload.as_bytes()),
            qos: QoS::AtLeastOnce,
            packet_id: Some(packet_id()?),
            ..Publish::default()
        }))
        .await?;
        loop {
            if let Packet::PubAck(ack) = self.next().await? {
                return check("PUBACK", ack.reason);
            }
        }
    }

    /// Receives and acknowledges the next message.
    pub(super) async fn recv(&mut self) -> Result<Message, Error> {
        loop {
            let Packet::Publish(publish) = self.next().await? else {
                continue;
            };
            if let Some(packet_id) = publish.packet_id {
                self.send(&Packet::PubAck(Ack::new(packet_id, ReasonCode::Success)))
                    .await?;
            }
            return Ok(Message {
                topic: publish.topic.as_str().to_owned(),
                payload: String::from_utf8_lossy(&publish.payload).into_owned(),
            });
        }
    }

    /// Keeps an otherwise unused connection alive until it fails. Cancel safe.
    pub(super) async fn keep_alive(&mut self) -> Result<Infallible, Error> {
        loop {
            self.next().await?;
        }
    }

    async fn send(&mut self, packet: &Packet) -> Result<(), Error> {
        self.encoder.encode(packet, &mut self.output)?;
        self.last_sent = Instant::now();
        Ok(self.stream.write_all_buf(&mut self.output).await?)
    }

    /// Reads the next packet, and sends PINGREQ when it is due. Cancel safe.
    async fn next(&mut self) -> Result<Packet, Error> {
        loop {
            match self.decoder.decode(&mut self.input)? {
                Decoded::Packet(Packet::Disconnect(disconnect)) => {
                    return Err(Error::Rejected("DISCONNECT", disconnect.reason));
                }
                Decoded::Packet(packet) => return Ok(packet),
                Decoded::NeedMore(_) => {}
            }
            tokio::select! {
                read = self.stream.read_buf(&mut self.input) => if read? == 0 {
                    return Err(Error::Closed);
                },
                () = sleep_until(self.last_sent + self.keep_alive / 2) => {
                    self.send(&Packet::Pingreq).await?;
                }
            }
        }
    }
}

/// The client has at most one unacknowledged packet, so one ID is enough.
fn packet_id() -> Result<PacketId, Error> {
    PacketId::new(1).ok_or_else(|| invalid(1))
}

fn check(packet: &'static str, reason: ReasonCode) -> Result<(), Error> {
    if reason.is_error() {
        Err(Error::Rejected(packet, reason))
    } else {
        Ok(())
    }
}

fn invalid(error: impl ToString) -> Error {
    Error::Invalid(error.to_string())
}
