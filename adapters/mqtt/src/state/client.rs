//! The machine of one connection that we opened: what the server granted, and what its packets mean. [mqtt 13]
//!
//! ```text
//!                 CONNACK 0x00                DISCONNECT, close()
//! AwaitConnack ---------------> Connected -------------------------> Closing
//!      |                            |                                   ^
//!      +--- refusal, timeout, fault +---- fault, silence ---------------+
//! ```

use std::num::{NonZeroU16, NonZeroU32};
use std::time::{Duration, Instant};

use bytes::BytesMut;

use super::heartbeat::{Beat, Heartbeat};
use super::{Admitted, InboundAliases, InboundQuota, OutboundAliases};
use crate::codec::{
    Ack, Connack, Connect, Decoded, Decoder, Disconnect, EncodeError, Encoder, Head, Hop, Limits,
    Packet, PacketId, PacketType, Publish, QoS, ReasonCode, Suback, Trim, Unsuback, Version,
    Violation,
};

/// How long a server may take for its CONNACK. [mqtt 3.2]
const CONNACK_WITHIN: Duration = Duration::from_secs(10);

/// What we hold a server to, beside what our CONNECT says.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClientTerms {
    /// Largest packet taken, fixed header included.
    pub max_packet_bytes: NonZeroU32,
    /// In flight toward a server, below its own Receive Maximum. 3.1.1 servers cannot say, and get this.
    pub max_inflight: u16,
    /// Most topic aliases that we use of what the server grants.
    pub topic_aliases: u16,
}

/// What the server's CONNACK grants; everything where it says nothing. [MQTT5 3.2.2.3]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Granted {
    /// Version of the connection.
    pub version: Version,
    /// It continues the session of an earlier connection.
    pub session_present: bool,
    /// Messages of ours that may be unfinished at once.
    pub send_window: u16,
    /// Largest packet it takes.
    pub max_packet_bytes: u32,
    /// Highest QoS it takes.
    pub max_qos: QoS,
    /// Whether it takes retained messages.
    pub retain: bool,
    /// Whether it takes filters with wildcards.
    pub wildcards: bool,
    /// Whether it takes shared subscriptions.
    pub shared: bool,
    /// Whether it gives Subscription Identifiers back. Never in 3.1.1.
    pub subscription_ids: bool,
    /// Keep Alive in force.
    pub keep_alive_secs: u16,
    /// Session Expiry Interval in force; `u32::MAX` is never.
    pub session_expiry_secs: u32,
}

/// What a packet of the server means.
#[derive(Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ServerEvent {
    /// We are in; it is the first event of a connection.
    Accepted(Granted),
    /// We are not; nothing follows.
    Refused(Box<Connack>),
    /// A message with its topic in place. QoS 1 and 2: [`ClientConnection::acknowledge`] once its fate is known.
    Publish(Publish),
    /// A message above [`ClientTerms::max_packet_bytes`]. Its payload is thrown away as it comes; it is
    /// acknowledged like any other, or the server would send it again for ever.
    TooLarge {
        /// The message with an empty payload.
        publish: Publish,
        /// How long that was.
        payload_bytes: usize,
    },
    /// A message whose identifier belongs to an exchange that is open already: nothing to hand on.
    Repeated {
        /// Its identifier.
        packet_id: PacketId,
        /// QoS 2 is answered again when its PUBREC is on record.
        qos: QoS,
    },
    /// PUBREL: forget the identifier and answer [`ClientConnection::complete`].
    Release(PacketId),
    /// PUBACK, PUBREC or PUBCOMP of one of our messages.
    Acknowledged(PacketType, Ack),
    /// The answer to a SUBSCRIBE.
    Suback(Suback),
    /// The answer to an UNSUBSCRIBE.
    Unsuback(Unsuback),
    /// PINGRESP, after this long.
    Alive(Option<Duration>),
    /// The server ends the connection and says why.
    Disconnect(Disconnect),
}

/// One connection in the client role: bytes to [`ServerEvent`]s, messages and answers to bytes.
#[derive(Debug)]
pub struct ClientConnection {
    terms: ClientTerms,
    asked: Asked,
    trim: Trim,
    decoder: Decoder,
    phase: Phase,
}

/// What our CONNECT asked for.
#[derive(Debug, Clone, Copy)]
struct Asked {
    version: Version,
    keep_alive_secs: u16,
    session_expiry_secs: u32,
    topic_alias_maximum: u16,
}

#[derive(Debug)]
enum Phase {
    AwaitConnack { deadline: Instant },
    Connected(Box<Open>),
    Closing,
}

/// What exists only while connected.
#[derive(Debug)]
struct Open {
    granted: Granted,
    encoder: Encoder,
    heartbeat: Heartbeat,
    inbound_aliases: InboundAliases,
    outbound_aliases: OutboundAliases,
    quota: InboundQuota,
}

impl ClientConnection {
    /// A connection on which `connect` is about to be written.
    #[must_use]
    pub fn new(connect: &Connect, terms: ClientTerms, now: Instant) -> Self {
        let limits = Limits {
            max_packet_bytes: terms.max_packet_bytes.get(),
            max_connect_bytes: 0,
            // A server hands on what other clients wrote: closing over it would bring the same message back.
            strict_utf8: false,
        };
        let properties = &connect.properties;
        let v5 = connect.version.is_v5();
        let clean_session = connect.version == Version::V311 && connect.clean_start;
        Self {
            terms,
            asked: Asked {
                version: connect.version,
                keep_alive_secs: connect.keep_alive_secs,
                session_expiry_secs: match v5 {
                    true => properties.session_expiry_secs.unwrap_or_default(),
                    // 3.1.1 knows "with the connection" and "for ever". [MQTT311 3.1.2.4]
                    false if clean_session => 0,
                    false => u32::MAX,
                },
                topic_alias_maximum: properties.topic_alias_maximum.unwrap_or_default(),
            },
            trim: Trim::new(
                connect.version,
                usize::try_from(limits.max_packet_bytes).unwrap_or(usize::MAX),
            ),
            decoder: Decoder::client(connect.version, limits),
            phase: Phase::AwaitConnack {
                deadline: now.checked_add(CONNACK_WITHIN).unwrap_or(now),
            },
        }
    }

    /// Takes the next packet off `src`; `None` when it needs more bytes.
    ///
    /// # Errors
    ///
    /// A [`Violation`] that ends the connection: write what [`close`](Self::close) returns.
    pub fn receive(
        &mut self,
        src: &mut BytesMut,
        now: Instant,
    ) -> Result<Option<ServerEvent>, Violation> {
        if matches!(self.phase, Phase::Closing) {
            src.clear();
            return Ok(None);
        }
        let before = src.len();
        let skipped = self.trim.skip(src);
        if src.len() < before
            && let Phase::Connected(open) = &mut self.phase
        {
            open.heartbeat.on_packet(now);
        }
        if !skipped {
            return Ok(None);
        }
        match self.trim.head(src) {
            Head::Usual => {}
            Head::Incomplete => return Ok(None),
            Head::Of(mut head, payload_bytes) => {
                let event = self.decode(&mut head, now)?;
                return Ok(event.map(|event| match event {
                    ServerEvent::Publish(publish) => ServerEvent::TooLarge {
                        publish,
                        payload_bytes,
                    },
                    event => event,
                }));
            }
        }
        self.decode(src, now)
    }

    fn decode(
        &mut self,
        src: &mut BytesMut,
        now: Instant,
    ) -> Result<Option<ServerEvent>, Violation> {
        match self.decoder.decode(src)? {
            Decoded::NeedMore(_) => Ok(None),
            Decoded::Packet(packet) => self.on_packet(packet, now).map(Some),
        }
    }

    fn on_packet(&mut self, packet: Packet, now: Instant) -> Result<ServerEvent, Violation> {
        let open = match (&mut self.phase, packet) {
            (Phase::AwaitConnack { .. }, Packet::Connack(connack)) => {
                return Ok(self.on_connack(connack, now));
            }
            (Phase::Connected(open), packet) => {
                open.heartbeat.on_packet(now);
                (open, packet)
            }
            (Phase::AwaitConnack { .. } | Phase::Closing, other) => {
                return Err(Violation::BeforeConnect {
                    packet: other.packet_type(),
                });
            }
        };
        let (open, packet) = open;
        let packet_type = packet.packet_type();
        Ok(match packet {
            Packet::Publish(publish) => open.on_publish(publish)?,
            Packet::PubAck(ack) | Packet::PubRec(ack) | Packet::PubComp(ack) => {
                ServerEvent::Acknowledged(packet_type, ack)
            }
            Packet::PubRel(ack) => ServerEvent::Release(ack.packet_id),
            Packet::Suback(suback) => ServerEvent::Suback(suback),
            Packet::Unsuback(unsuback) => ServerEvent::Unsuback(unsuback),
            Packet::Pingresp => ServerEvent::Alive(open.heartbeat.on_answer(now)),
            Packet::Disconnect(disconnect) => {
                self.phase = Phase::Closing;
                ServerEvent::Disconnect(disconnect)
            }
            Packet::Auth(_) => return Err(Violation::UnexpectedAuth),
            Packet::Connack(_)
            | Packet::Connect(_)
            | Packet::Subscribe(_)
            | Packet::Unsubscribe(_)
            | Packet::Pingreq => {
                return Err(Violation::WrongDirection {
                    packet: packet_type,
                });
            }
        })
    }

    fn on_connack(&mut self, connack: Box<Connack>, now: Instant) -> ServerEvent {
        if connack.reason != ReasonCode::Success {
            self.phase = Phase::Closing;
            return ServerEvent::Refused(connack);
        }
        let granted = self.grant(&connack);
        let properties = &connack.properties;
        let aliases = properties
            .topic_alias_maximum
            .unwrap_or_default()
            .min(self.terms.topic_aliases);
        self.phase = Phase::Connected(Box::new(Open {
            granted,
            encoder: Encoder {
                version: granted.version,
                peer_max_packet_bytes: granted.max_packet_bytes,
                problem_information: true,
            },
            heartbeat: Heartbeat::new(granted.keep_alive_secs, now),
            inbound_aliases: InboundAliases::new(self.asked.topic_alias_maximum),
            outbound_aliases: OutboundAliases::new(aliases),
            // Mosquitto 2.0.11 sends more than it was asked for when it is busy. An end for that would make it send all of it again, so
            // whoever reads the connection stops at a bound of its own.
            quota: InboundQuota::new(None),
        }));
        ServerEvent::Accepted(granted)
    }

    fn grant(&self, connack: &Connack) -> Granted {
        let properties = &connack.properties;
        let version = self.asked.version;
        Granted {
            version,
            session_present: connack.session_present,
            send_window: properties
                .receive_maximum
                .map_or(u16::MAX, NonZeroU16::get)
                .min(self.terms.max_inflight)
                .max(1),
            max_packet_bytes: properties
                .maximum_packet_bytes
                .map_or(u32::MAX, NonZeroU32::get),
            max_qos: properties.maximum_qos.unwrap_or(QoS::ExactlyOnce),
            retain: properties.retain_available.unwrap_or(true),
            wildcards: properties.wildcard_subscription_available.unwrap_or(true),
            shared: properties.shared_subscription_available.unwrap_or(true),
            subscription_ids: version.is_v5()
                && properties.subscription_id_available.unwrap_or(true),
            keep_alive_secs: properties
                .server_keep_alive_secs
                .unwrap_or(self.asked.keep_alive_secs),
            session_expiry_secs: properties
                .session_expiry_secs
                .unwrap_or(self.asked.session_expiry_secs),
        }
    }

    /// Writes a message in its wire form: aliases are used, the server's Maximum Packet Size is obeyed. The packet
    /// identifier is the caller's.
    ///
    /// # Errors
    ///
    /// [`EncodeError`]; nothing was written then and no alias was taught.
    pub fn publish<'a>(
        &mut self,
        publish: impl Into<Hop<'a>>,
        dst: &mut BytesMut,
    ) -> Result<usize, EncodeError> {
        let Phase::Connected(open) = &mut self.phase else {
            return Err(EncodeError::NotInVersion {
                packet: PacketType::Publish,
            });
        };
        open.outbound_aliases
            .write(&open.encoder, publish.into(), dst)
    }

    /// Writes any other packet.
    ///
    /// # Errors
    ///
    /// [`EncodeError`]; nothing was written then.
    pub fn write(&self, packet: &Packet, dst: &mut BytesMut) -> Result<usize, EncodeError> {
        match &self.phase {
            Phase::Connected(open) => open.encoder.encode(packet, dst),
            Phase::AwaitConnack { .. } | Phase::Closing => {
                Encoder::new(self.asked.version).encode(packet, dst)
            }
        }
    }

    /// The PUBACK or PUBREC of a message. 3.1.1 hears no code.
    pub fn acknowledge(&mut self, packet_id: PacketId, qos: QoS, reason: ReasonCode) -> Packet {
        let ack = Ack::new(packet_id, reason);
        if qos != QoS::ExactlyOnce || reason.is_error() {
            self.release(packet_id);
        }
        match qos {
            QoS::ExactlyOnce => Packet::PubRec(ack),
            QoS::AtMostOnce | QoS::AtLeastOnce => Packet::PubAck(ack),
        }
    }

    /// The PUBCOMP of a message; `known` says whether its PUBREC was on record.
    pub fn complete(&mut self, packet_id: PacketId, known: bool) -> Packet {
        self.release(packet_id);
        let v5 = self.asked.version.is_v5();
        let reason = match known || !v5 {
            true => ReasonCode::Success,
            false => ReasonCode::PacketIdentifierNotFound,
        };
        Packet::PubComp(Ack::new(packet_id, reason))
    }

    fn release(&mut self, packet_id: PacketId) {
        if let Phase::Connected(open) = &mut self.phase {
            open.quota.release(packet_id);
        }
    }

    /// What the clock wants. [`Beat::Dead`] before CONNACK means that it did not come in time.
    pub fn beat(&mut self, now: Instant) -> Beat {
        match &mut self.phase {
            Phase::AwaitConnack { deadline } if now >= *deadline => Beat::Dead,
            Phase::AwaitConnack { deadline } => Beat::Until(Some(*deadline)),
            Phase::Connected(open) => open.heartbeat.poll(now),
            Phase::Closing => Beat::Until(None),
        }
    }

    /// Ends the connection: what to write last, if the version has it.
    pub fn close(&mut self, reason: ReasonCode) -> Option<Packet> {
        let said = matches!(self.phase, Phase::Connected(_)) && self.asked.version.is_v5();
        let bare = matches!(self.phase, Phase::Connected(_)) && reason == ReasonCode::Success;
        self.phase = Phase::Closing;
        let reason = match reason.may_stand_in(PacketType::Disconnect, crate::codec::Role::Client) {
            true => reason,
            false => ReasonCode::UnspecifiedError,
        };
        // A 3.1.1 DISCONNECT says that all is well, so it is left out when it is not. [MQTT311 3.14]
        (said || bare).then(|| Packet::Disconnect(Disconnect::new(reason)))
    }

    /// What the server granted, while connected.
    #[must_use]
    pub fn granted(&self) -> Option<&Granted> {
        match &self.phase {
            Phase::Connected(open) => Some(&open.granted),
            Phase::AwaitConnack { .. } | Phase::Closing => None,
        }
    }
}

impl Open {
    fn on_publish(&mut self, mut publish: Publish) -> Result<ServerEvent, Violation> {
        self.inbound_aliases.resolve(&mut publish, |_| Ok(()))?;
        let Some(packet_id) = publish.packet_id else {
            return Ok(ServerEvent::Publish(publish));
        };
        match self.quota.admit(packet_id, publish.qos) {
            Admitted::New => Ok(ServerEvent::Publish(publish)),
            Admitted::Again | Admitted::InUse => Ok(ServerEvent::Repeated {
                packet_id,
                qos: publish.qos,
            }),
            Admitted::Exceeded { max } => Err(Violation::ReceiveMaximumExceeded { max }),
        }
    }
}
