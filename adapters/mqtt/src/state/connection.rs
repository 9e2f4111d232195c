//! The machine of one accepted connection: which packet is legal when, and what it means.
//!
//! ```text
//!                 CONNECT              accept()                DISCONNECT, close()
//! AwaitConnect ------------> Deciding ----------> Connected ----------------------> Closing
//!      |                        |                     |                                ^
//!      +---- timeout, fault ----+---- refuse() -------+---- fault, keep-alive ---------+
//! ```
//!
//! `Deciding` may ask the client more (`auth()`): `Challenged` takes the AUTH that answers, and decides again.

mod open;

use std::time::Instant;

use bytes::{Buf, Bytes, BytesMut};

use self::open::Open;
use super::inflight::{Release, WindowFull};
use super::{Peer, Terms};
use crate::codec::{
    Ack, Auth, AuthProperties, ClientId, Connack, Connect, Decoded, Decoder, Disconnect,
    EncodeError, Encoder, Head, Hop, Limits, Packet, PacketId, PacketType, Publish, QoS,
    ReasonCode, Role, Subscribe, Trim, Unsubscribe, Utf8Bytes, Version, Violation,
};

/// A PUBACK without reason code and properties.
const BARE_PUBACK_BYTES: usize = 4;
/// PUBACKs taken in a row; others have their turn behind them.
const MAX_ROW: usize = 256;

/// One connection in the server role: bytes to [`Event`]s, messages and answers to bytes.
///
/// The driver reads into a buffer and calls [`receive`](Self::receive) until it says `None`; it answers every event in
/// order. On an `Err` it writes what [`close`](Self::close) returns, then closes.
///
/// ```
/// use std::time::Instant;
/// use bytes::BytesMut;
/// use weida_mqtt::state::{Admission, Connection, Event, Terms};
///
/// # fn demo(now: Instant) -> Result<(), weida_mqtt::codec::Violation> {
/// let mut connection = Connection::new(Terms::default(), now);
/// let mut input = BytesMut::from(&b"\x10\x0e\x00\x04MQTT\x04\x02\x00\x3c\x00\x02s7"[..]);
/// let Some(Event::Connect(connect)) = connection.receive(&mut input, now)? else { panic!() };
/// assert_eq!(connect.keep_alive_secs, 60);
/// let mut output = BytesMut::new();
/// let connack = connection.accept(Admission::default(), now);
/// connection.write(&connack, &mut output).unwrap();
/// assert_eq!(&output[..], b"\x20\x02\x00\x00");
/// # Ok(()) }
/// ```
#[derive(Debug)]
pub struct Connection {
    terms: Terms,
    decoder: Decoder,
    phase: Phase,
    /// Set while the payload of an oversized message is being discarded.
    trim: Option<Box<Trim>>,
}

#[derive(Debug)]
enum Phase {
    /// Nothing but CONNECT may come, and soon.
    AwaitConnect {
        deadline: Instant,
    },
    /// The upper floors authenticate; pipelined packets wait in the read buffer.
    Deciding(Peer),
    /// An AUTH of ours waits for the client's.
    Challenged(Peer),
    Connected(Box<Open>),
    /// Nothing is read any more.
    Closing,
}

/// What a packet means to the floors above. Every variant wants exactly the answer its text names.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Event {
    /// Decide, then [`Connection::accept`] or [`Connection::close`].
    Connect(Box<Connect>),
    /// A message with its topic in place. Once its fate is known, QoS 1: [`Connection::puback`], QoS 2:
    /// [`Connection::pubrec`]. A QoS 2 message may come again; what is known of its identifier decides. [mqtt 4.5]
    Publish(Publish),
    /// A message above the packet limit from an MQTT 3.1.1 client, which cannot be told the limit
    /// and would send it again after a disconnect.
    TooLarge {
        /// The message without its payload.
        publish: Publish,
        /// The size of the discarded payload.
        payload_bytes: usize,
    },
    /// A message that is refused by its form alone; nothing of it is counted as open. 5.0 with an identifier: write
    /// PUBACK or PUBREC with the violation's code. QoS 0: drop and count. 3.1.1: the listener's `v3_deny_action`.
    PublishRefused {
        /// Identifier, none at QoS 0.
        packet_id: Option<PacketId>,
        /// What it was sent with.
        qos: QoS,
        /// Why; its reach is the message.
        violation: Violation,
    },
    /// The client is done with a QoS 2 identifier: forget it, then [`Connection::pubcomp`].
    Released {
        /// The identifier, which may be unknown.
        packet_id: PacketId,
    },
    /// The client has a QoS 2 message of ours, and may say so again: keep that, then write PUBREL.
    Received {
        /// Its identifier, which stays taken.
        packet_id: PacketId,
    },
    /// One of our messages is finished, well or not.
    Acknowledged {
        /// What said so: PUBACK, PUBCOMP, or a PUBREC that refuses.
        packet: PacketType,
        /// Its identifier, free again.
        packet_id: PacketId,
        /// The peer's word; 0x80 and above means it did not want it.
        reason: ReasonCode,
    },
    /// Answer each filter in one SUBACK.
    Subscribe(Subscribe),
    /// Answer with one UNSUBACK.
    Unsubscribe(Unsubscribe),
    /// Write this now, on the control lane.
    Answer(Packet),
    /// An acknowledgement of nothing, legal after an expiry: count it.
    Unmatched {
        /// Which acknowledgement.
        packet: PacketType,
        /// Its identifier.
        packet_id: PacketId,
    },
    /// A step of enhanced authentication, by the method that CONNECT named. Before CONNACK: decide again. Later: answer with
    /// [`Connection::auth`], while everything else goes on. [MQTT5 4.12]
    Auth(Auth),
    /// The client leaves; the connection is closing and reads no more.
    Disconnect(Disconnect),
}

/// What the upper floors decided about a CONNECT that they let in.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Admission {
    /// A stored session is continued.
    pub session_present: bool,
    /// The session expiry in force; announced when it differs from what was asked.
    pub session_expiry_secs: u32,
    /// The label given to a client that had none.
    pub assigned_client_id: Option<ClientId>,
    /// The last word of enhanced authentication.
    pub authentication_data: Option<Bytes>,
    /// Where others can answer this client, when it asked.
    pub response_information: Option<Utf8Bytes>,
    /// It is sent one message at a time, whatever its window. [mqtt 4.6]
    pub ordered: bool,
}

/// A message that was written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Sent {
    /// Its identifier; none at QoS 0.
    pub packet_id: Option<PacketId>,
    /// Size of the packet.
    pub packet_bytes: usize,
}

/// Why a message was not written; nothing was counted or taught.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SendError {
    /// Wait for an acknowledgement.
    #[error(transparent)]
    WindowFull(#[from] WindowFull),
    /// It cannot be sent to this client at all: counts as finished, `too_large_for_peer`. [MQTT-3.1.2-24]
    #[error(transparent)]
    Encode(#[from] EncodeError),
    /// There is no established connection.
    #[error("not connected")]
    NotConnected,
}

impl Connection {
    /// A connection that was just accepted and has until `deadline` to send CONNECT.
    #[must_use]
    pub fn new(terms: Terms, deadline: Instant) -> Self {
        let limits = Limits {
            max_packet_bytes: terms.max_packet_bytes.get(),
            max_connect_bytes: terms.max_connect_bytes,
            strict_utf8: terms.strict_utf8,
        };
        Self {
            terms,
            decoder: Decoder::server(limits),
            phase: Phase::AwaitConnect { deadline },
            trim: None,
        }
    }

    /// Takes the next packet off `src`; `None` when it needs more bytes, or while CONNECT is being decided.
    ///
    /// # Errors
    ///
    /// A [`Violation`] that ends the connection: call [`close`](Self::close) with its code.
    pub fn receive(
        &mut self,
        src: &mut BytesMut,
        now: Instant,
    ) -> Result<Option<Event>, Violation> {
        match self.phase {
            Phase::Deciding(_) => return Ok(None),
            Phase::Closing => {
                src.clear();
                return Ok(None);
            }
            Phase::AwaitConnect { .. } | Phase::Challenged(_) | Phase::Connected(_) => {}
        }
        if let Phase::Connected(open) = &mut self.phase
            && self.decoder.version() == Some(Version::V311)
        {
            if let Some(trim) = &mut self.trim {
                if !src.is_empty() {
                    open.keep_alive.on_packet(now);
                }
                if !trim.skip(src) {
                    return Ok(None);
                }
                self.trim = None;
            }
            let limit = usize::try_from(self.terms.max_packet_bytes.get()).unwrap_or(usize::MAX);
            let mut trim = Trim::new(Version::V311, limit);
            match trim.head(src) {
                Head::Usual => {}
                Head::Incomplete => return Ok(None),
                Head::Of(mut head, payload_bytes) => {
                    self.trim = Some(Box::new(trim));
                    return Ok(match self.decode(&mut head, now)? {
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

    fn decode(&mut self, src: &mut BytesMut, now: Instant) -> Result<Option<Event>, Violation> {
        match self.decoder.decode(src)? {
            Decoded::NeedMore(_) => Ok(None),
            Decoded::Packet(packet) => self.on_packet(packet, now).map(Some),
        }
    }

    /// Takes bare PUBACKs off the front of `src` for as long as each finishes a message, and hands on its identifier; returns
    /// how many. It is the packet that comes most often, and it comes in rows. Everything else is left for
    /// [`receive`](Self::receive), which would have said [`Event::Acknowledged`].
    pub fn take_pubacks(
        &mut self,
        src: &mut BytesMut,
        now: Instant,
        mut finished: impl FnMut(PacketId),
    ) -> u32 {
        let (Phase::Connected(open), None) = (&mut self.phase, &self.trim) else {
            return 0;
        };
        let mut taken = 0u32;
        for packet in src.chunks_exact(BARE_PUBACK_BYTES).take(MAX_ROW) {
            let &[0x40, 2, high, low] = packet else {
                break;
            };
            let Some(packet_id) = PacketId::new(u16::from_be_bytes([high, low])) else {
                break;
            };
            if open.window.on_puback(packet_id) != Release::Finished {
                break;
            }
            finished(packet_id);
            taken = taken.saturating_add(1);
        }
        if taken > 0 {
            open.keep_alive.on_packet(now);
            src.advance(BARE_PUBACK_BYTES.saturating_mul(taken as usize));
        }
        taken
    }

    /// What a decoded packet means now.
    ///
    /// # Errors
    ///
    /// As [`receive`](Self::receive).
    pub fn on_packet(&mut self, packet: Packet, now: Instant) -> Result<Event, Violation> {
        let packet_type = packet.packet_type();
        match (&mut self.phase, packet) {
            (Phase::AwaitConnect { .. }, Packet::Connect(connect)) => {
                self.phase = Phase::Deciding(Peer::new(&connect, &self.terms));
                self.terms.judge_connect(&connect)?;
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
                self.phase = Phase::Deciding(peer);
                peer.own_method(auth)
            }
            (Phase::Challenged(_), Packet::Disconnect(disconnect)) => {
                self.phase = Phase::Closing;
                Ok(Event::Disconnect(disconnect))
            }
            (Phase::Deciding(_) | Phase::Challenged(_) | Phase::Closing, _) => {
                Err(Violation::BeforeConnect {
                    packet: packet_type,
                })
            }
            (Phase::Connected(open), packet) => {
                open.keep_alive.on_packet(now);
                let event = open.on_packet(packet, &self.terms)?;
                if matches!(event, Event::Disconnect(_)) {
                    self.phase = Phase::Closing;
                }
                Ok(event)
            }
        }
    }

    /// Lets the client in: returns the CONNACK to write before anything else. Without a CONNECT to answer the
    /// connection stays as it is.
    pub fn accept(&mut self, admission: Admission, now: Instant) -> Packet {
        let Phase::Deciding(mut peer) = self.phase else {
            return Packet::Connack(Box::new(Connack::refusal(ReasonCode::UnspecifiedError)));
        };
        if admission.ordered {
            peer.send_window = 1;
        }
        let mut properties = self.terms.announce(&peer);
        if admission.session_expiry_secs != peer.session_expiry_secs {
            properties.session_expiry_secs = Some(admission.session_expiry_secs);
        }
        properties.assigned_client_id = admission.assigned_client_id;
        properties.authentication_method = peer.auth_method.map(Utf8Bytes::from_static);
        properties.authentication_data = admission.authentication_data;
        properties.response_information = admission.response_information;
        self.phase = Phase::Connected(Box::new(Open::new(peer, &self.terms, now)));
        Packet::Connack(Box::new(Connack {
            session_present: admission.session_present,
            reason: ReasonCode::Success,
            properties: match peer.version {
                Version::V5 => properties,
                Version::V311 => crate::codec::ConnackProperties::default(),
            },
        }))
    }

    /// An AUTH toward the client: the next step of its method, or the end of it. Before CONNACK the client's answer is awaited
    /// then, and nothing else is legal.
    pub fn auth(&mut self, reason: ReasonCode, data: Bytes) -> Packet {
        let method = self.peer().and_then(|peer| peer.auth_method);
        if let Phase::Deciding(peer) = self.phase {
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

    /// Ends the connection: returns what tells the client why, or `None` for a close without a word. Before CONNACK
    /// the reason goes there, later on DISCONNECT; 3.1.1 has return codes only.
    pub fn close(&mut self, reason: ReasonCode) -> Option<Packet> {
        let last = match &self.phase {
            Phase::AwaitConnect { .. } => self
                .decoder
                .answer_version()
                .and_then(|version| Peer::refusal(version, legal(reason, PacketType::Connack))),
            Phase::Deciding(peer) | Phase::Challenged(peer) => {
                Peer::refusal(peer.version, legal(reason, PacketType::Connack))
            }
            Phase::Connected(open) => {
                let reason = legal(reason, PacketType::Disconnect);
                let last = open.peer.version.is_v5().then(|| Disconnect::new(reason));
                self.phase = Phase::Closing;
                return last.map(Packet::Disconnect);
            }
            Phase::Closing => None,
        };
        self.phase = Phase::Closing;
        last.map(|connack| Packet::Connack(Box::new(connack)))
    }

    /// Acknowledges a QoS 1 message: returns the PUBACK and takes the message off the client's quota. 3.1.1 hears no
    /// code; whether it hears anything about a refusal is the caller's policy.
    pub fn puback(&mut self, packet_id: PacketId, reason: ReasonCode) -> Packet {
        if let Phase::Connected(open) = &mut self.phase {
            open.quota.release(packet_id);
        }
        Packet::PubAck(Ack::new(packet_id, reason))
    }

    /// Answers a QoS 2 message. A refusal ends the exchange and takes it off the client's quota.
    pub fn pubrec(&mut self, packet_id: PacketId, reason: ReasonCode) -> Packet {
        if let Phase::Connected(open) = &mut self.phase
            && reason.is_error()
        {
            open.quota.release(packet_id);
        }
        Packet::PubRec(Ack::new(packet_id, reason))
    }

    /// Answers PUBREL and takes the message off the client's quota; `known` says whether the identifier stood for one.
    /// Never a close: a client may release what a former life of ours knew. [mqtt 3.2]
    pub fn pubcomp(&mut self, packet_id: PacketId, known: bool) -> Packet {
        let reason = match &mut self.phase {
            Phase::Connected(open) => {
                open.quota.release(packet_id);
                open.found(known)
            }
            Phase::AwaitConnect { .. }
            | Phase::Deciding(_)
            | Phase::Challenged(_)
            | Phase::Closing => ReasonCode::Success,
        };
        Packet::PubComp(Ack::new(packet_id, reason))
    }

    /// Takes credit for a message that an earlier connection of the session received and did not complete. PUBREL goes
    /// out again.
    ///
    /// # Errors
    ///
    /// [`SendError::WindowFull`] when it has to wait.
    pub fn resume_released(&mut self, packet_id: PacketId) -> Result<(), SendError> {
        match &mut self.phase {
            Phase::Connected(open) => Ok(open.window.resume_released(packet_id)?),
            Phase::AwaitConnect { .. }
            | Phase::Deciding(_)
            | Phase::Challenged(_)
            | Phase::Closing => Err(SendError::NotConnected),
        }
    }

    /// Writes a message toward the client: takes credit and identifier at QoS 1 and 2, uses aliases, obeys its Maximum
    /// Packet Size. A message of a session brings its identifier; others are numbered by the connection.
    ///
    /// # Errors
    ///
    /// [`SendError`]; nothing was written then, nothing is in flight and no alias was taught.
    pub fn publish<'a>(
        &mut self,
        publish: impl Into<Hop<'a>>,
        dst: &mut BytesMut,
    ) -> Result<Sent, SendError> {
        let mut publish = publish.into();
        let Phase::Connected(open) = &mut self.phase else {
            return Err(SendError::NotConnected);
        };
        let numbered = publish.packet_id.is_some();
        publish.packet_id = match (publish.qos, publish.packet_id) {
            (QoS::AtMostOnce, _) => None,
            (qos, Some(packet_id)) => {
                open.window.begin_as(packet_id, qos)?;
                Some(packet_id)
            }
            (qos, None) => Some(open.window.begin(open.next_seq, qos)?),
        };
        let packet_id = publish.packet_id;
        match open.write_publish(publish, dst) {
            Ok(packet_bytes) => {
                if packet_id.is_some() && !numbered {
                    open.next_seq = open.next_seq.saturating_add(1);
                }
                Ok(Sent {
                    packet_id,
                    packet_bytes,
                })
            }
            Err(error) => {
                if let Some(packet_id) = packet_id {
                    open.window.abandon(packet_id);
                }
                Err(error.into())
            }
        }
    }

    /// Writes any other packet in the connection's version and within the client's limits.
    ///
    /// # Errors
    ///
    /// [`EncodeError`]; nothing was written then.
    pub fn write(&self, packet: &Packet, dst: &mut BytesMut) -> Result<usize, EncodeError> {
        self.encoder().encode(packet, dst)
    }

    /// Something is due: the violation to close with, if the time has really come.
    #[must_use]
    pub fn on_timeout(&self, now: Instant) -> Option<Violation> {
        match &self.phase {
            Phase::AwaitConnect { deadline } if now >= *deadline => Some(Violation::ConnectTimeout),
            Phase::Connected(open) if open.keep_alive.is_expired(now) => {
                Some(Violation::KeepAliveTimeout)
            }
            Phase::AwaitConnect { .. }
            | Phase::Deciding(_)
            | Phase::Challenged(_)
            | Phase::Connected(_)
            | Phase::Closing => None,
        }
    }

    /// When to call [`on_timeout`](Self::on_timeout); moves with every packet.
    #[must_use]
    pub fn next_deadline(&self) -> Option<Instant> {
        match &self.phase {
            Phase::AwaitConnect { deadline } => Some(*deadline),
            Phase::Connected(open) => open.keep_alive.deadline(),
            Phase::Deciding(_) | Phase::Challenged(_) | Phase::Closing => None,
        }
    }

    /// Version of the connection, once CONNECT told it.
    #[must_use]
    pub const fn version(&self) -> Option<Version> {
        self.decoder.answer_version()
    }

    /// What the client wants, once CONNECT told it and until the connection closes.
    #[must_use]
    pub fn peer(&self) -> Option<&Peer> {
        match &self.phase {
            Phase::Deciding(peer) | Phase::Challenged(peer) => Some(peer),
            Phase::Connected(open) => Some(&open.peer),
            Phase::AwaitConnect { .. } | Phase::Closing => None,
        }
    }

    /// What the listener offers.
    #[must_use]
    pub const fn terms(&self) -> &Terms {
        &self.terms
    }

    /// Messages of QoS 1 and 2 that the client has not finished.
    #[must_use]
    pub fn in_flight(&self) -> usize {
        match &self.phase {
            Phase::Connected(open) => open.window.in_flight(),
            Phase::AwaitConnect { .. }
            | Phase::Deciding(_)
            | Phase::Challenged(_)
            | Phase::Closing => 0,
        }
    }

    /// Whether [`publish`](Self::publish) would take a message of QoS 1 or 2 now.
    #[must_use]
    pub fn window_is_open(&self) -> bool {
        matches!(&self.phase, Phase::Connected(open) if !open.window.is_full())
    }

    /// Messages of QoS 1 and 2 that the client sent and whose exchange is open.
    #[must_use]
    pub fn unacknowledged(&self) -> usize {
        match &self.phase {
            Phase::Connected(open) => open.quota.open(),
            Phase::AwaitConnect { .. }
            | Phase::Deciding(_)
            | Phase::Challenged(_)
            | Phase::Closing => 0,
        }
    }

    /// Name of the state, for logs and the transition table.
    #[must_use]
    pub const fn state(&self) -> &'static str {
        match self.phase {
            Phase::AwaitConnect { .. } => "await-connect",
            Phase::Deciding(_) => "deciding",
            Phase::Challenged(_) => "challenged",
            Phase::Connected(_) => "connected",
            Phase::Closing => "closing",
        }
    }

    fn encoder(&self) -> Encoder {
        match &self.phase {
            Phase::Connected(open) => open.encoder,
            Phase::Deciding(peer) | Phase::Challenged(peer) => encoder_for(peer),
            Phase::AwaitConnect { .. } | Phase::Closing => {
                Encoder::new(self.decoder.answer_version().unwrap_or(Version::V311))
            }
        }
    }
}

/// The reason, where the packet may carry it.
fn legal(reason: ReasonCode, packet: PacketType) -> ReasonCode {
    if reason.may_stand_in(packet, Role::Server) {
        reason
    } else {
        ReasonCode::UnspecifiedError
    }
}

const fn encoder_for(peer: &Peer) -> Encoder {
    Encoder {
        version: peer.version,
        peer_max_packet_bytes: peer.max_packet_bytes,
        problem_information: peer.problem_information,
    }
}
