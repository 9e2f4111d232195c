//! State machine for a client-side MQTT connection.
//!
//! ```text
//!                 CONNACK 0x00                DISCONNECT, close()
//! AwaitConnack ---------------> Connected -------------------------> Closing
//!      |                            |                                   ^
//!      +-- refused, timeout, error -+---- error, ping timeout ----------+
//! ```

use std::num::{NonZeroU16, NonZeroU32};
use std::time::{Duration, Instant};

use bytes::BytesMut;

use super::heartbeat::{Heartbeat, HeartbeatAction};
use super::{InboundQuota, QuotaCheck};
use crate::codec::{
    Ack, Connack, Connect, Decoded, Decoder, Disconnect, EncodeError, Encoder, Limits, Packet,
    PacketId, PacketType, PayloadSkipper, Publish, PublishRef, QoS, ReasonCode, SizeCheck, Suback,
    Unsuback, Version, Violation, unknown_topic,
};

/// Time to wait for CONNACK.
const CONNACK_TIMEOUT: Duration = Duration::from_secs(10);

/// Local limits of a client connection, in addition to those in its CONNECT.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClientLimits {
    /// Maximum size of an incoming packet, including the fixed header.
    pub max_packet_bytes: NonZeroU32,
    /// Maximum number of outgoing messages in flight. A 5.0 server's Receive Maximum may lower it.
    pub max_inflight: u16,
}

/// Connection parameters from the server's CONNACK, with defaults for absent properties.
/// [MQTT5 3.2.2.3]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NegotiatedParams {
    /// Version of the connection.
    pub version: Version,
    /// Whether an existing session was resumed.
    pub session_present: bool,
    /// Maximum number of outgoing messages in flight.
    pub send_window: u16,
    /// The server's Maximum Packet Size.
    pub max_packet_bytes: u32,
    /// The server's Maximum QoS.
    pub max_qos: QoS,
    /// Whether the server supports retained messages.
    pub retain: bool,
    /// Whether the server supports wildcard subscriptions.
    pub wildcards: bool,
    /// Whether the server supports shared subscriptions.
    pub shared: bool,
    /// Whether Subscription Identifiers tell for which subscriptions the server sent a copy. Always
    /// `false` in 3.1.1.
    pub subscription_ids: bool,
    /// Whether the CONNACK is that of ActiveMQ Artemis, which has a queue for each subscription.
    /// Each copy of a message carries the identifiers of all subscriptions that match it.
    pub is_artemis: bool,
    /// Negotiated Keep Alive in seconds.
    pub keep_alive_secs: u16,
    /// Negotiated Session Expiry Interval in seconds; `u32::MAX` means no expiry.
    pub session_expiry_secs: u32,
}

/// An event produced by a packet from the server.
#[derive(Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ServerEvent {
    /// The server accepted the connection. Precedes all other events.
    Accepted(NegotiatedParams),
    /// The server refused the connection. No events follow.
    Refused(Box<Connack>),
    /// A message. At QoS 1 and 2, call [`ClientConnection::acknowledge`] once it is processed.
    Publish(Publish),
    /// A message above [`ClientLimits::max_packet_bytes`], whose payload is discarded. It must
    /// still be acknowledged, or the server redelivers it forever.
    TooLarge {
        /// The message with an empty payload.
        publish: Publish,
        /// Size of the discarded payload.
        payload_bytes: usize,
    },
    /// A message that breaks the protocol's rules. It must not be forwarded. It must still be
    /// acknowledged, or the server redelivers it forever.
    Malformed {
        /// The message without its invalid properties. Invalid bytes of the topic are
        /// percent-encoded.
        publish: Publish,
        /// The broken rule.
        violation: Violation,
    },
    /// A duplicate of a message that is still in flight. It must not be forwarded.
    Duplicate {
        /// Packet identifier of the message.
        packet_id: PacketId,
        /// QoS of the message. At QoS 2, resend PUBREC if one was already recorded.
        qos: QoS,
    },
    /// PUBREL. Forget the identifier and reply with [`ClientConnection::complete`].
    Release(PacketId),
    /// PUBACK, PUBREC or PUBCOMP for an outgoing message.
    Acknowledged(PacketType, Ack),
    /// SUBACK.
    Suback(Suback),
    /// UNSUBACK.
    Unsuback(Unsuback),
    /// PINGRESP, with the round-trip time if a PINGREQ was outstanding.
    Pong(Option<Duration>),
    /// DISCONNECT from the server.
    Disconnect(Disconnect),
}

/// A client-side connection. Decodes bytes into [`ServerEvent`]s and encodes outgoing packets.
#[derive(Debug)]
pub struct ClientConnection {
    limits: ClientLimits,
    requested: RequestedParams,
    skipper: PayloadSkipper,
    decoder: Decoder,
    phase: Phase,
}

/// Parameters requested in CONNECT.
#[derive(Debug, Clone, Copy)]
struct RequestedParams {
    version: Version,
    keep_alive_secs: u16,
    session_expiry_secs: u32,
}

#[derive(Debug)]
enum Phase {
    AwaitConnack { deadline: Instant },
    Connected(Box<Established>),
    Closing,
}

/// State of an established connection.
#[derive(Debug)]
struct Established {
    encoder: Encoder,
    heartbeat: Heartbeat,
    quota: InboundQuota,
}

impl ClientConnection {
    /// Creates a connection that is about to send `connect`.
    #[must_use]
    pub fn new(connect: &Connect, limits: ClientLimits, now: Instant) -> Self {
        let decoder_limits = Limits {
            max_packet_bytes: limits.max_packet_bytes.get(),
            max_connect_bytes: 0,
            // The server forwards strings from other clients, and disconnecting would only cause a
            // redelivery.
            strict_utf8: false,
        };
        let properties = &connect.properties;
        let v5 = connect.version.is_v5();
        let clean_session = connect.version == Version::V311 && connect.clean_start;
        let session_expiry_secs = if v5 {
            properties.session_expiry_secs.unwrap_or_default()
        } else if clean_session {
            // A 3.1.1 session ends with the connection or never. [MQTT311 3.1.2.4]
            0
        } else {
            u32::MAX
        };
        Self {
            limits,
            requested: RequestedParams {
                version: connect.version,
                keep_alive_secs: connect.keep_alive_secs,
                session_expiry_secs,
            },
            skipper: PayloadSkipper::new(
                connect.version,
                usize::try_from(decoder_limits.max_packet_bytes).unwrap_or(usize::MAX),
            ),
            decoder: Decoder::client(connect.version, decoder_limits),
            phase: Phase::AwaitConnack {
                deadline: now.checked_add(CONNACK_TIMEOUT).unwrap_or(now),
            },
        }
    }

    /// Decodes the next packet from `src`. Returns `None` if more bytes are needed.
    ///
    /// # Errors
    ///
    /// Returns a [`Violation`] that ends the connection. Write the packet that
    /// [`close`](Self::close) returns.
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
        let skipped = self.skipper.skip(src);
        if src.len() < before
            && let Phase::Connected(established) = &mut self.phase
        {
            established.heartbeat.on_packet(now);
        }
        if !skipped {
            return Ok(None);
        }
        match self.skipper.check_next(src) {
            SizeCheck::Unchanged => {}
            SizeCheck::Incomplete => return Ok(None),
            SizeCheck::Oversized(mut header, payload_bytes) => {
                let event = self.decode(&mut header, now)?;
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
        match self.decoder.decode(src) {
            Ok(Decoded::NeedMore(_)) => Ok(None),
            Ok(Decoded::Packet(packet)) => self.on_packet(packet, now).map(Some),
            Err(violation) => match (&mut self.phase, self.decoder.recover()) {
                (Phase::Connected(established), Some(malformed)) => {
                    established.heartbeat.on_packet(now);
                    Ok(Some(established.admit(malformed, Some(violation))))
                }
                _ => Err(violation),
            },
        }
    }

    fn on_packet(&mut self, packet: Packet, now: Instant) -> Result<ServerEvent, Violation> {
        let packet_type = packet.packet_type();
        let Phase::Connected(established) = &mut self.phase else {
            return match (&self.phase, packet) {
                (Phase::AwaitConnack { .. }, Packet::Connack(connack)) => {
                    Ok(self.on_connack(connack, now))
                }
                _ => Err(Violation::BeforeConnect {
                    packet: packet_type,
                }),
            };
        };
        established.heartbeat.on_packet(now);
        Ok(match packet {
            Packet::Publish(publish) => established.on_publish(publish),
            Packet::PubAck(ack) | Packet::PubRec(ack) | Packet::PubComp(ack) => {
                ServerEvent::Acknowledged(packet_type, ack)
            }
            Packet::PubRel(ack) => ServerEvent::Release(ack.packet_id),
            Packet::Suback(suback) => ServerEvent::Suback(suback),
            Packet::Unsuback(unsuback) => ServerEvent::Unsuback(unsuback),
            Packet::Pingresp => ServerEvent::Pong(established.heartbeat.on_pingresp(now)),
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
        let negotiated = self.negotiate(&connack);
        self.phase = Phase::Connected(Box::new(Established {
            encoder: Encoder {
                version: negotiated.version,
                peer_max_packet_bytes: negotiated.max_packet_bytes,
                problem_information: true,
            },
            heartbeat: Heartbeat::new(negotiated.keep_alive_secs, now),
            // Under load, Mosquitto 2.0.11 exceeds the client's Receive Maximum. Disconnecting
            // would make it resend everything, so the driver applies its own bound instead.
            quota: InboundQuota::default(),
        }));
        ServerEvent::Accepted(negotiated)
    }

    fn negotiate(&self, connack: &Connack) -> NegotiatedParams {
        let properties = &connack.properties;
        let version = self.requested.version;
        // Artemis does not name itself, but spells out the protocol's own limits and nothing else.
        let packet_limit = properties.maximum_packet_bytes.map(NonZeroU32::get);
        let is_artemis = (properties.topic_alias_maximum == Some(u16::MAX)
            || packet_limit == Some(crate::codec::MAX_VARINT))
            && packet_limit.is_some()
            && properties.receive_maximum.is_none()
            && properties.subscription_id_available.is_none();
        NegotiatedParams {
            is_artemis,
            version,
            session_present: connack.session_present,
            send_window: properties
                .receive_maximum
                .map_or(u16::MAX, NonZeroU16::get)
                .min(self.limits.max_inflight)
                .max(1),
            max_packet_bytes: properties
                .maximum_packet_bytes
                .map_or(u32::MAX, NonZeroU32::get),
            max_qos: properties.maximum_qos.unwrap_or(QoS::ExactlyOnce),
            retain: properties.retain_available.unwrap_or(true),
            wildcards: properties.wildcard_subscription_available.unwrap_or(true),
            shared: properties.shared_subscription_available.unwrap_or(true),
            subscription_ids: version.is_v5()
                && !is_artemis
                && properties.subscription_id_available.unwrap_or(true),
            keep_alive_secs: properties
                .server_keep_alive_secs
                .unwrap_or(self.requested.keep_alive_secs),
            session_expiry_secs: properties
                .session_expiry_secs
                .unwrap_or(self.requested.session_expiry_secs),
        }
    }

    /// Lowers the size limit of outgoing packets, for a server that does not announce its own.
    pub fn limit_packet_size(&mut self, max_bytes: u32) {
        if let Phase::Connected(established) = &mut self.phase {
            let limit = &mut established.encoder.peer_max_packet_bytes;
            *limit = max_bytes.min(*limit);
        }
    }

    /// Encodes a PUBLISH, respecting the server's Maximum Packet Size. The caller assigns the packet
    /// identifier.
    ///
    /// It uses no topic alias. NanoMQ resolves aliases in parallel, and Artemis shares them with the
    /// previous connection, so a message could arrive under another topic.
    ///
    /// # Errors
    ///
    /// On [`EncodeError`], nothing is written.
    pub fn publish<'a>(
        &self,
        publish: impl Into<PublishRef<'a>>,
        dst: &mut BytesMut,
    ) -> Result<usize, EncodeError> {
        let Phase::Connected(established) = &self.phase else {
            return Err(EncodeError::NotInVersion {
                packet: PacketType::Publish,
            });
        };
        let publish = PublishRef {
            topic_alias: None,
            ..publish.into()
        };
        established.encoder.encode_publish(publish, dst)
    }

    /// Encodes any packet other than PUBLISH.
    ///
    /// # Errors
    ///
    /// On [`EncodeError`], nothing is written.
    pub fn write(&self, packet: &Packet, dst: &mut BytesMut) -> Result<usize, EncodeError> {
        match &self.phase {
            Phase::Connected(established) => established.encoder.encode(packet, dst),
            Phase::AwaitConnack { .. } | Phase::Closing => {
                Encoder::new(self.requested.version).encode(packet, dst)
            }
        }
    }

    /// Returns the PUBACK or PUBREC for a message. 3.1.1 omits the reason code.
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

    /// Returns the PUBCOMP for a message. `known` is whether its PUBREC was recorded.
    pub fn complete(&mut self, packet_id: PacketId, known: bool) -> Packet {
        self.release(packet_id);
        let v5 = self.requested.version.is_v5();
        let reason = if known || !v5 {
            ReasonCode::Success
        } else {
            ReasonCode::PacketIdentifierNotFound
        };
        Packet::PubComp(Ack::new(packet_id, reason))
    }

    fn release(&mut self, packet_id: PacketId) {
        if let Phase::Connected(established) = &mut self.phase {
            established.quota.release(packet_id);
        }
    }

    /// Records that the server sent or acknowledged bytes at `at`, which postpones a ping's timeout.
    pub fn on_progress(&mut self, at: Instant) {
        if let Phase::Connected(established) = &mut self.phase {
            established.heartbeat.on_packet(at);
        }
    }

    /// Returns the due keep-alive action. Before CONNACK, [`HeartbeatAction::TimedOut`] means that
    /// CONNACK timed out.
    pub fn poll_keep_alive(&mut self, now: Instant) -> HeartbeatAction {
        match &mut self.phase {
            Phase::AwaitConnack { deadline } if now >= *deadline => HeartbeatAction::TimedOut,
            Phase::AwaitConnack { deadline } => HeartbeatAction::WaitUntil(Some(*deadline)),
            Phase::Connected(established) => established.heartbeat.poll(now),
            Phase::Closing => HeartbeatAction::WaitUntil(None),
        }
    }

    /// Closes the connection and returns the DISCONNECT to send, if any.
    pub fn close(&mut self, reason: ReasonCode) -> Option<Packet> {
        let has_reason_code =
            matches!(self.phase, Phase::Connected(_)) && self.requested.version.is_v5();
        let is_normal = matches!(self.phase, Phase::Connected(_)) && reason == ReasonCode::Success;
        self.phase = Phase::Closing;
        let reason = if reason.is_valid_in(PacketType::Disconnect, crate::codec::Role::Client) {
            reason
        } else {
            ReasonCode::UnspecifiedError
        };
        // A 3.1.1 DISCONNECT always means a normal close, so omit it on errors. [MQTT311 3.14]
        (has_reason_code || is_normal).then(|| Packet::Disconnect(Disconnect::new(reason)))
    }
}

impl Established {
    fn on_publish(&mut self, mut publish: Publish) -> ServerEvent {
        // The client allows no aliases, because Artemis can use one that it set on the previous
        // connection. One that comes with its topic does no harm.
        let alias = publish.properties.topic_alias.take();
        let violation = match alias {
            Some(alias) if publish.topic.is_empty() => {
                Some(Violation::TopicAliasUnknown { alias: alias.get() })
            }
            Some(_) | None => None,
        };
        self.admit(publish, violation)
    }

    fn admit(&mut self, mut publish: Publish, violation: Option<Violation>) -> ServerEvent {
        let qos = publish.qos;
        if let Some(packet_id) = publish.packet_id {
            match self.quota.admit(packet_id, qos) {
                QuotaCheck::New => {}
                QuotaCheck::Duplicate | QuotaCheck::InUse => {
                    return ServerEvent::Duplicate { packet_id, qos };
                }
            }
        }
        let Some(violation) = violation else {
            return ServerEvent::Publish(publish);
        };
        if publish.topic.is_empty() {
            publish.topic = unknown_topic();
        }
        ServerEvent::Malformed { publish, violation }
    }
}
