//! State machine for a server-side MQTT connection.
//!
//! ```text
//!                CONNECT                    accept()             DISCONNECT, close()
//! AwaitConnect ----------> Authenticating ----------> Connected --------------------> Closing
//!      |                         |                        |                              ^
//!      +---- timeout, error -----+------- close() --------+---- error, keep-alive -------+
//! ```
//!
//! During enhanced authentication, `auth()` moves from `Authenticating` to `Challenged`, and the
//! client's AUTH moves back.

mod established;

use std::num::NonZeroUsize;
use std::sync::Arc;
use std::time::Instant;

use bytes::{Buf, Bytes, BytesMut};

use self::established::Established;
use super::inflight::{AckEffect, WindowFull};
use super::{ClientParams, ServerLimits};
use crate::codec::{
    Ack, Auth, AuthProperties, ClientId, Connack, Connect, Decoded, Decoder, Disconnect,
    EncodeError, Encoder, Limits, Packet, PacketId, PacketType, PayloadSkipper, Publish,
    PublishRef, QoS, ReasonCode, Role, SizeCheck, Subscribe, Unsubscribe, Utf8Bytes, Version,
    Violation,
};

/// Size of a PUBACK without a reason code and properties.
const MIN_PUBACK_BYTES: usize = 4;
/// Maximum number of PUBACKs processed in one batch, so that other work is not starved.
const MAX_PUBACK_BATCH: usize = 256;

/// A server-side connection. Decodes bytes into [`Event`]s and encodes outgoing packets.
///
/// The driver reads into a buffer, calls [`receive`](Self::receive) until it returns `None`, and
/// handles the events in order. On an error, it writes the packet that [`close`](Self::close)
/// returns and closes the socket.
///
/// ```
/// use std::time::Instant;
/// use bytes::BytesMut;
/// use weida_mqtt::state::{AcceptParams, Connection, Event, ServerLimits};
///
/// # fn demo(now: Instant) -> Result<(), weida_mqtt::codec::Violation> {
/// let mut connection = Connection::new(ServerLimits::default(), now);
/// let mut input = BytesMut::from(&b"\x10\x0e\x00\x04MQTT\x04\x02\x00\x3c\x00\x02s7"[..]);
/// let Some(Event::Connect(connect)) = connection.receive(&mut input, now)? else { panic!() };
/// assert_eq!(connect.keep_alive_secs, 60);
/// let mut output = BytesMut::new();
/// let connack = connection.accept(AcceptParams::default(), now);
/// connection.write(&connack, &mut output).unwrap();
/// assert_eq!(&output[..], b"\x20\x02\x00\x00");
/// # Ok(()) }
/// ```
#[derive(Debug)]
pub struct Connection {
    limits: Arc<ServerLimits>,
    decoder: Decoder,
    phase: Phase,
    /// Set while the payload of an oversized message is being discarded.
    skipper: Option<Box<PayloadSkipper>>,
    /// The size above which the payload of the next packet is discarded.
    discard_above: Option<NonZeroUsize>,
}

#[derive(Debug)]
enum Phase {
    /// Waiting for CONNECT until the deadline.
    AwaitConnect {
        deadline: Instant,
    },
    /// The caller is authenticating the client. Pipelined packets stay in the read buffer.
    Authenticating(ClientParams),
    /// Waiting for the client's response to an AUTH.
    Challenged(ClientParams),
    Connected(Box<Established>),
    /// All further input is discarded.
    Closing,
}

/// An event produced by a packet from the client. Each variant documents the required response.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Event {
    /// CONNECT. Authenticate the client, then call [`Connection::accept`] or [`Connection::close`].
    Connect(Box<Connect>),
    /// A message, with any topic alias resolved. Once it is processed, call [`Connection::puback`]
    /// at QoS 1 or [`Connection::pubrec`] at QoS 2. The session must detect QoS 2 duplicates by
    /// their identifier.
    Publish(Publish),
    /// A message above the packet limit from an MQTT 3.1.1 client, which cannot learn the limit and
    /// would resend the message after a disconnect. Also a message that the caller has refused
    /// before it was complete.
    TooLarge {
        /// The message without its payload.
        publish: Publish,
        /// The size of the discarded payload.
        payload_bytes: usize,
    },
    /// A message that failed validation. It does not count against the Receive Maximum.
    ///
    /// For 5.0, send PUBACK or PUBREC with the violation's code. For 3.1.1, apply the listener's
    /// `v3_deny_action`. At QoS 0, drop and count it.
    PublishRejected {
        /// Identifier, none at QoS 0.
        packet_id: Option<PacketId>,
        /// QoS of the message.
        qos: QoS,
        /// The cause, whose scope is the message.
        violation: Violation,
    },
    /// PUBREL. Forget the identifier, then call [`Connection::pubcomp`].
    Released {
        /// The identifier, which may be unknown.
        packet_id: PacketId,
    },
    /// PUBREC, possibly repeated. Record it, then send PUBREL.
    Received {
        /// The identifier, which stays in use.
        packet_id: PacketId,
    },
    /// An outgoing message completed, successfully or not.
    Acknowledged {
        /// The completing packet: PUBACK, PUBCOMP, or PUBREC with an error code.
        packet: PacketType,
        /// The message's packet identifier, which is free again.
        packet_id: PacketId,
        /// The reason code. 0x80 and above means that the client rejected the message.
        reason: ReasonCode,
    },
    /// SUBSCRIBE. Reply with one SUBACK.
    Subscribe(Subscribe),
    /// UNSUBSCRIBE. Reply with one UNSUBACK.
    Unsubscribe(Unsubscribe),
    /// A control packet to send immediately.
    Reply(Packet),
    /// An acknowledgement for an unknown identifier, which can follow an expiry. Count it.
    Unmatched {
        /// Type of the acknowledgement.
        packet: PacketType,
        /// Packet identifier of the acknowledgement.
        packet_id: PacketId,
    },
    /// A step of enhanced authentication. Before CONNACK, continue authenticating. Afterwards it is
    /// a re-authentication: reply with [`Connection::auth`] while other traffic continues.
    /// [MQTT5 4.12]
    Auth(Auth),
    /// DISCONNECT. The connection is closing and ignores further input.
    Disconnect(Disconnect),
}

/// Parameters for accepting a CONNECT.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct AcceptParams {
    /// Whether an existing session is resumed.
    pub session_present: bool,
    /// The effective Session Expiry Interval. Sent in CONNACK if it differs from the requested one.
    pub session_expiry_secs: u32,
    /// The client ID assigned to a client that sent none.
    pub assigned_client_id: Option<ClientId>,
    /// The final Authentication Data of enhanced authentication.
    pub authentication_data: Option<Bytes>,
    /// Response Information, if the client requested it.
    pub response_information: Option<Utf8Bytes>,
    /// Whether to keep only one message in flight, regardless of the client's Receive Maximum.
    pub ordered: bool,
}

/// An error sending a message. The connection's state is unchanged.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SendError {
    /// Wait for an acknowledgement.
    #[error(transparent)]
    WindowFull(#[from] WindowFull),
    /// The message cannot be encoded for this client. Treat it as delivered and count it as
    /// `too_large_for_peer`. [MQTT-3.1.2-24]
    #[error(transparent)]
    Encode(#[from] EncodeError),
    /// There is no established connection.
    #[error("not connected")]
    NotConnected,
}

impl Connection {
    /// Creates a connection that must receive CONNECT by `deadline`.
    #[must_use]
    pub fn new(limits: impl Into<Arc<ServerLimits>>, deadline: Instant) -> Self {
        let limits: Arc<ServerLimits> = limits.into();
        let decoder_limits = Limits {
            max_packet_bytes: limits.max_packet_bytes.get(),
            max_connect_bytes: limits.max_connect_bytes,
            strict_utf8: true,
        };
        Self {
            limits,
            decoder: Decoder::server(decoder_limits),
            phase: Phase::AwaitConnect { deadline },
            skipper: None,
            discard_above: None,
        }
    }

    /// Decodes the next packet from `src`. Returns `None` if more bytes are needed or
    /// authentication is in progress.
    ///
    /// # Errors
    ///
    /// Returns a [`Violation`] that ends the connection. Call [`close`](Self::close) with its code.
    pub fn receive(
        &mut self,
        src: &mut BytesMut,
        now: Instant,
    ) -> Result<Option<Event>, Violation> {
        match self.phase {
            Phase::Authenticating(_) => return Ok(None),
            Phase::Closing => {
                src.clear();
                return Ok(None);
            }
            Phase::AwaitConnect { .. } | Phase::Challenged(_) | Phase::Connected(_) => {}
        }
        if let Phase::Connected(established) = &mut self.phase
            && let Some(version) = self.decoder.version()
            && (version == Version::V311 || self.skipper.is_some() || self.discard_above.is_some())
        {
            if let Some(skipper) = &mut self.skipper {
                if !src.is_empty() {
                    established.keep_alive.on_packet(now);
                }
                if !skipper.skip(src) {
                    return Ok(None);
                }
                self.skipper = None;
                return self.receive(src, now);
            }
            let limit = usize::try_from(self.limits.max_packet_bytes.get()).unwrap_or(usize::MAX);
            let mut skipper =
                PayloadSkipper::new(version, self.discard_above.map_or(limit, NonZeroUsize::get));
            match skipper.check_next(src) {
                SizeCheck::Unchanged => self.discard_above = None,
                SizeCheck::Incomplete => return Ok(None),
                SizeCheck::Oversized(mut header, payload_bytes) => {
                    self.skipper = Some(Box::new(skipper));
                    self.discard_above = None;
                    return Ok(match self.decode(&mut header, now)? {
                        Some(Event::Publish(publish)) => Some(Event::TooLarge {
                            publish,
                            payload_bytes,
                        }),
                        event => event,
                    });
                }
            }
        }
        self.decode(src, now)
    }

    /// Discards the payload of the PUBLISH that is being received if the packet is larger than
    /// `max_bytes`. [`receive`](Self::receive) then returns [`Event::TooLarge`].
    pub(crate) fn discard_payload(&mut self, max_bytes: usize) {
        self.discard_above = NonZeroUsize::new(max_bytes);
    }

    fn decode(&mut self, src: &mut BytesMut, now: Instant) -> Result<Option<Event>, Violation> {
        match self.decoder.decode(src)? {
            Decoded::NeedMore(_) => {
                if let Phase::Connected(established) = &mut self.phase {
                    established.keep_alive.on_incomplete_packet(src.len(), now);
                }
                Ok(None)
            }
            Decoded::Packet(packet) => self.on_packet(packet, now).map(Some),
        }
    }

    /// Fast path for runs of minimal PUBACKs, the most frequent packet.
    ///
    /// Consumes PUBACKs from the front of `src` while each completes a message, calls `on_acked`
    /// with each identifier, and returns their number. Everything else is left for
    /// [`receive`](Self::receive).
    pub fn take_pubacks(
        &mut self,
        src: &mut BytesMut,
        now: Instant,
        mut on_acked: impl FnMut(PacketId),
    ) -> u32 {
        let (Phase::Connected(established), None) = (&mut self.phase, &self.skipper) else {
            return 0;
        };
        let mut count = 0u32;
        for packet in src.chunks_exact(MIN_PUBACK_BYTES).take(MAX_PUBACK_BATCH) {
            let &[0x40, 2, high, low] = packet else {
                break;
            };
            let Some(packet_id) = PacketId::new(u16::from_be_bytes([high, low])) else {
                break;
            };
            if established.window.on_puback(packet_id) != AckEffect::Finished {
                break;
            }
            on_acked(packet_id);
            count = count.saturating_add(1);
        }
        if count > 0 {
            established.keep_alive.on_packet(now);
            src.advance(MIN_PUBACK_BYTES.saturating_mul(count as usize));
        }
        count
    }

    /// Handles a decoded packet.
    ///
    /// # Errors
    ///
    /// See [`receive`](Self::receive).
    pub fn on_packet(&mut self, packet: Packet, now: Instant) -> Result<Event, Violation> {
        let packet_type = packet.packet_type();
        match (&mut self.phase, packet) {
            (Phase::AwaitConnect { .. }, Packet::Connect(connect)) => {
                self.phase = Phase::Authenticating(ClientParams::new(&connect, &self.limits));
                self.limits.validate_connect(&connect)?;
                Ok(Event::Connect(connect))
            }
            (Phase::AwaitConnect { .. }, _) => Err(Violation::BeforeConnect {
                packet: packet_type,
            }),
            (_, Packet::Connect(_)) => Err(Violation::SecondConnect),
            (Phase::Challenged(peer), Packet::Auth(auth))
                if auth.reason == ReasonCode::ContinueAuthentication =>
            {
                let peer = *peer;
                self.phase = Phase::Authenticating(peer);
                peer.check_auth_method(auth).map(Event::Auth)
            }
            (Phase::Challenged(_), Packet::Disconnect(disconnect)) => {
                self.phase = Phase::Closing;
                Ok(Event::Disconnect(disconnect))
            }
            (Phase::Authenticating(_) | Phase::Challenged(_) | Phase::Closing, _) => {
                Err(Violation::BeforeConnect {
                    packet: packet_type,
                })
            }
            (Phase::Connected(established), packet) => {
                established.keep_alive.on_packet(now);
                let event = established.on_packet(packet, &self.limits)?;
                if matches!(event, Event::Disconnect(_)) {
                    self.phase = Phase::Closing;
                }
                Ok(event)
            }
        }
    }

    /// Accepts the client and returns the CONNACK, which must be sent first. If no CONNECT is
    /// pending, the state is unchanged and the CONNACK is a refusal.
    pub fn accept(&mut self, params: AcceptParams, now: Instant) -> Packet {
        let Phase::Authenticating(mut peer) = self.phase else {
            return Packet::Connack(Box::new(Connack::refusal(ReasonCode::UnspecifiedError)));
        };
        if params.ordered {
            peer.send_window = 1;
        }
        let mut properties = self.limits.connack_properties(&peer);
        if params.session_expiry_secs != peer.session_expiry_secs {
            properties.session_expiry_secs = Some(params.session_expiry_secs);
        }
        properties.assigned_client_id = params.assigned_client_id;
        properties.authentication_method = peer.auth_method.map(Utf8Bytes::from_static);
        properties.authentication_data = params.authentication_data;
        properties.response_information = params.response_information;
        self.phase = Phase::Connected(Box::new(Established::new(peer, &self.limits, now)));
        Packet::Connack(Box::new(Connack {
            // MQTT 3.1 has no such flag, and some of its clients reject it.
            session_present: params.session_present && !peer.legacy,
            reason: ReasonCode::Success,
            properties: match peer.version {
                Version::V5 => properties,
                Version::V311 => crate::codec::ConnackProperties::default(),
            },
        }))
    }

    /// Returns an AUTH for the client. Before CONNACK, the connection then accepts only the
    /// client's response.
    pub fn auth(&mut self, reason: ReasonCode, data: Bytes) -> Packet {
        let method = self.peer().and_then(|peer| peer.auth_method);
        if let Phase::Authenticating(peer) = self.phase {
            self.phase = Phase::Challenged(peer);
        }
        Packet::Auth(Auth {
            reason,
            properties: AuthProperties {
                method: method.map(Utf8Bytes::from_static),
                data: Some(data),
                ..AuthProperties::default()
            },
        })
    }

    /// Closes the connection and returns the packet that reports `reason`, if any: CONNACK during
    /// the handshake, and DISCONNECT afterwards (5.0 only).
    pub fn close(&mut self, reason: ReasonCode) -> Option<Packet> {
        let last = match &self.phase {
            Phase::AwaitConnect { .. } => self.decoder.reply_version().and_then(|version| {
                ClientParams::refusal(version, valid_reason(reason, PacketType::Connack))
            }),
            Phase::Authenticating(peer) | Phase::Challenged(peer) => {
                ClientParams::refusal(peer.version, valid_reason(reason, PacketType::Connack))
            }
            Phase::Connected(established) => {
                let reason = valid_reason(reason, PacketType::Disconnect);
                let last = established
                    .peer
                    .version
                    .is_v5()
                    .then(|| Disconnect::new(reason));
                self.phase = Phase::Closing;
                return last.map(Packet::Disconnect);
            }
            Phase::Closing => None,
        };
        self.phase = Phase::Closing;
        last.map(|connack| Packet::Connack(Box::new(connack)))
    }

    /// Returns the PUBACK for a QoS 1 message and releases its receive quota. 3.1.1 omits the
    /// reason code, so the caller decides whether to acknowledge a rejected message.
    pub fn puback(&mut self, packet_id: PacketId, reason: ReasonCode) -> Packet {
        if let Phase::Connected(established) = &mut self.phase {
            established.quota.release(packet_id);
        }
        Packet::PubAck(Ack::new(packet_id, reason))
    }

    /// Returns the PUBREC for a QoS 2 message. An error code ends the exchange and releases its
    /// receive quota.
    pub fn pubrec(&mut self, packet_id: PacketId, reason: ReasonCode) -> Packet {
        if let Phase::Connected(established) = &mut self.phase
            && reason.is_error()
        {
            established.quota.release(packet_id);
        }
        Packet::PubRec(Ack::new(packet_id, reason))
    }

    /// Returns the PUBCOMP for a PUBREL and releases its receive quota. An unknown identifier
    /// (`known` is `false`) is not a violation, because it may date from before a restart.
    pub fn pubcomp(&mut self, packet_id: PacketId, known: bool) -> Packet {
        let reason = self
            .established_mut()
            .map_or(ReasonCode::Success, |established| {
                established.quota.release(packet_id);
                established.release_reason(known)
            });
        Packet::PubComp(Ack::new(packet_id, reason))
    }

    /// Reserves send quota for a QoS 2 message whose PUBREC arrived on an earlier connection, so
    /// that its PUBREL can be resent.
    ///
    /// # Errors
    ///
    /// Returns [`SendError::WindowFull`] if no quota is left.
    pub fn resume_released(&mut self, packet_id: PacketId) -> Result<(), SendError> {
        let established = self.established_mut().ok_or(SendError::NotConnected)?;
        Ok(established.window.resume_released(packet_id)?)
    }

    /// Encodes a PUBLISH, using topic aliases and respecting the client's Maximum Packet Size, and
    /// returns its size. At QoS 1 and 2 this reserves send quota and the packet identifier.
    ///
    /// # Errors
    ///
    /// On [`SendError`], nothing is written, no quota is reserved and no alias is assigned.
    pub fn publish<'a>(
        &mut self,
        publish: impl Into<PublishRef<'a>>,
        dst: &mut BytesMut,
    ) -> Result<usize, SendError> {
        let publish = publish.into();
        let established = self.established_mut().ok_or(SendError::NotConnected)?;
        if let Some(packet_id) = publish.packet_id {
            established.window.begin(packet_id, publish.qos)?;
        }
        let encoder = &established.encoder;
        let written = match &mut established.outbound_aliases {
            Some(aliases) => aliases.write(encoder, publish, dst),
            None => encoder.encode_publish(
                PublishRef {
                    topic_alias: None,
                    ..publish
                },
                dst,
            ),
        };
        if let (Err(_), Some(packet_id)) = (&written, publish.packet_id) {
            established.window.abandon(packet_id);
        }
        Ok(written?)
    }

    /// Encodes any packet other than PUBLISH within the client's limits.
    ///
    /// # Errors
    ///
    /// On [`EncodeError`], nothing is written.
    pub fn write(&self, packet: &Packet, dst: &mut BytesMut) -> Result<usize, EncodeError> {
        self.encoder().encode(packet, dst)
    }

    /// Restarts the Keep Alive timer, because the server has not been reading.
    pub(crate) fn restart_keep_alive(&mut self, now: Instant) {
        if let Phase::Connected(established) = &mut self.phase {
            established.keep_alive.on_packet(now);
        }
    }

    /// Returns the violation to close with if a deadline has passed.
    #[must_use]
    pub fn on_timeout(&self, now: Instant) -> Option<Violation> {
        match &self.phase {
            Phase::AwaitConnect { deadline } if now >= *deadline => Some(Violation::ConnectTimeout),
            Phase::Connected(established) if established.keep_alive.is_expired(now) => {
                Some(Violation::KeepAliveTimeout)
            }
            Phase::AwaitConnect { .. }
            | Phase::Authenticating(_)
            | Phase::Challenged(_)
            | Phase::Connected(_)
            | Phase::Closing => None,
        }
    }

    /// Returns when to call [`on_timeout`](Self::on_timeout). Every packet moves the deadline.
    #[must_use]
    pub fn next_deadline(&self) -> Option<Instant> {
        match &self.phase {
            Phase::AwaitConnect { deadline } => Some(*deadline),
            Phase::Connected(established) => established.keep_alive.deadline(),
            Phase::Authenticating(_) | Phase::Challenged(_) | Phase::Closing => None,
        }
    }

    /// Returns the protocol version once CONNECT is received.
    #[must_use]
    pub const fn version(&self) -> Option<Version> {
        self.decoder.reply_version()
    }

    /// Returns the client's parameters, from CONNECT until the connection closes.
    #[must_use]
    pub fn peer(&self) -> Option<&ClientParams> {
        match &self.phase {
            Phase::Authenticating(peer) | Phase::Challenged(peer) => Some(peer),
            Phase::Connected(established) => Some(&established.peer),
            Phase::AwaitConnect { .. } | Phase::Closing => None,
        }
    }

    /// Frees the memory that was reserved for messages in flight.
    pub fn shrink_to_fit(&mut self) {
        if let Phase::Connected(established) = &mut self.phase {
            established.quota.shrink_to_fit();
            established.window.shrink_to_fit();
        }
    }

    /// Returns an upper bound of the memory of the topic aliases in both directions.
    #[must_use]
    pub fn alias_bytes(&self) -> usize {
        let Some(established) = self.established() else {
            return 0;
        };
        let inbound = established
            .inbound_aliases
            .as_ref()
            .map_or(0, |aliases| aliases.bytes());
        let outbound = established
            .outbound_aliases
            .as_ref()
            .map_or(0, |aliases| aliases.bytes());
        inbound.saturating_add(outbound)
    }

    /// Returns the listener's limits.
    #[must_use]
    pub fn limits(&self) -> &ServerLimits {
        &self.limits
    }

    /// Returns the number of outgoing QoS 1 and 2 messages in flight.
    #[must_use]
    pub fn in_flight(&self) -> usize {
        self.established()
            .map_or(0, |established| established.window.in_flight())
    }

    /// Returns the number of incoming QoS 1 and 2 messages in flight.
    #[must_use]
    pub fn unacknowledged(&self) -> usize {
        self.established()
            .map_or(0, |established| established.quota.open())
    }

    /// Returns the name of the current state, for logs and tests.
    #[must_use]
    pub const fn state(&self) -> &'static str {
        match self.phase {
            Phase::AwaitConnect { .. } => "await-connect",
            Phase::Authenticating(_) => "authenticating",
            Phase::Challenged(_) => "challenged",
            Phase::Connected(_) => "connected",
            Phase::Closing => "closing",
        }
    }

    fn established(&self) -> Option<&Established> {
        let Phase::Connected(established) = &self.phase else {
            return None;
        };
        Some(established)
    }

    fn established_mut(&mut self) -> Option<&mut Established> {
        let Phase::Connected(established) = &mut self.phase else {
            return None;
        };
        Some(established)
    }

    fn encoder(&self) -> Encoder {
        match &self.phase {
            Phase::Connected(established) => established.encoder,
            Phase::Authenticating(peer) | Phase::Challenged(peer) => encoder_for(peer),
            Phase::AwaitConnect { .. } | Phase::Closing => {
                Encoder::new(self.decoder.reply_version().unwrap_or(Version::V311))
            }
        }
    }
}

/// Returns `reason` if `packet` may carry it, and Unspecified error otherwise.
fn valid_reason(reason: ReasonCode, packet: PacketType) -> ReasonCode {
    if reason.is_valid_in(packet, Role::Server) {
        reason
    } else {
        ReasonCode::UnspecifiedError
    }
}

const fn encoder_for(peer: &ClientParams) -> Encoder {
    Encoder {
        version: peer.version,
        peer_max_packet_bytes: peer.max_packet_bytes,
        problem_information: peer.problem_information,
    }
}
