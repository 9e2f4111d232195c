//! Incremental packet decoder.

use bytes::{Buf, Bytes, BytesMut};

use super::fixed_header::{legacy_flags, parse_first_byte};
use super::reader::{DecodeContext, Reader};
use super::{
    Ack, Auth, Connack, Connect, Disconnect, Limits, Packet, PacketId, PacketType, Publish,
    ReasonCode, Role, Suback, Subscribe, Unsuback, Unsubscribe, Version, Violation, ping, varint,
};

/// The largest packet other than PUBLISH that a server accepts, whatever its limit for messages.
/// This bounds the work for one SUBSCRIBE or UNSUBSCRIBE.
const MAX_CONTROL_PACKET_BYTES: u32 = 1_114_112;

/// The result of [`Decoder::decode`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Decoded {
    /// A complete packet, removed from the buffer.
    Packet(Packet),
    /// At least this many more bytes are needed. The peer may never send them, so grow the buffer
    /// as data arrives instead of reserving this amount.
    NeedMore(usize),
}

/// Decodes the packets of one connection from a read buffer.
///
/// ```text
///            CONNECT                     DISCONNECT
/// Handshake ---------> Open(version) ----------------> Ended: bytes are discarded
///     |                   |
///     +---- Violation ----+--> Failed: every call returns the same Violation
/// ```
///
/// A server decoder takes the version from CONNECT; a client decoder is created with it. The
/// Remaining Length is checked before the body is buffered, against [`Limits::max_connect_bytes`]
/// until CONNECT and [`Limits::max_packet_bytes`] afterwards. The packet type is validated on the
/// first byte, so a peer that does not start with CONNECT is rejected immediately.
///
/// ```
/// use bytes::BytesMut;
/// use weida_mqtt::codec::{Decoded, Decoder, Limits, Packet};
///
/// let mut decoder = Decoder::server(Limits::default());
/// let mut buffer = BytesMut::from(&b"\x10\x0e\x00\x04MQTT\x04\x02\x00\x3c\x00\x02s7\xc0"[..]);
/// let Decoded::Packet(Packet::Connect(connect)) = decoder.decode(&mut buffer)? else { panic!() };
/// assert_eq!(connect.client_id.as_str(), "s7");
/// assert_eq!(decoder.decode(&mut buffer)?, Decoded::NeedMore(1));
/// # Ok::<(), weida_mqtt::codec::Violation>(())
/// ```
#[derive(Debug, Clone)]
pub struct Decoder {
    role: Role,
    limits: Limits,
    phase: Phase,
    /// Version for replies. Set from CONNECT, even if that is rejected.
    reply_version: Option<Version>,
    /// Whether the client uses MQTT 3.1.
    legacy: bool,
    /// The flags and body of the PUBLISH that a client failed to decode.
    failed_publish: Option<Box<(u8, Bytes)>>,
}

#[derive(Debug, Clone)]
enum Phase {
    Handshake,
    Open(Version),
    Ended,
    /// Boxed, because every idle connection has a decoder.
    Failed(Box<Violation>),
}

impl Decoder {
    /// Creates a decoder for an accepted connection.
    #[must_use]
    pub const fn server(limits: Limits) -> Self {
        Self {
            role: Role::Server,
            limits,
            phase: Phase::Handshake,
            reply_version: None,
            failed_publish: None,
            legacy: false,
        }
    }

    /// Creates a decoder for an outgoing connection that uses `version`.
    #[must_use]
    pub const fn client(version: Version, limits: Limits) -> Self {
        Self {
            role: Role::Client,
            limits,
            phase: Phase::Open(version),
            reply_version: Some(version),
            failed_publish: None,
            legacy: false,
        }
    }

    /// Decodes the next packet from the front of `src`.
    ///
    /// # Errors
    ///
    /// Returns the [`Violation`] that closes the connection; later calls return the same error.
    /// Violations with a narrower [scope](Violation::scope), such as an invalid filter or an
    /// oversized topic, are not reported here: their packet decodes successfully.
    pub fn decode(&mut self, src: &mut BytesMut) -> Result<Decoded, Violation> {
        match self.phase {
            Phase::Failed(ref violation) => {
                src.clear();
                Err(**violation)
            }
            Phase::Ended => {
                // Bytes after DISCONNECT are ignored.
                src.clear();
                Ok(Decoded::NeedMore(1))
            }
            Phase::Handshake | Phase::Open(_) => {
                let decoded = self.decode_open(src);
                if let Err(violation) = decoded {
                    self.phase = Phase::Failed(Box::new(violation));
                }
                decoded
            }
        }
    }

    /// Continues after an error in a PUBLISH from a server, and returns that packet. Returns `None`
    /// if the error was elsewhere, or if the packet cannot be acknowledged.
    pub(crate) fn recover(&mut self) -> Option<Publish> {
        let (failed, version) = self.failed_publish.take().zip(self.reply_version)?;
        let (flags, body) = *failed;
        let malformed = super::malformed::read_publish(flags, body, version)?;
        self.phase = Phase::Open(version);
        Some(malformed)
    }

    /// Returns the connection's protocol version, once it is known.
    #[must_use]
    pub const fn version(&self) -> Option<Version> {
        match self.phase {
            Phase::Open(version) => Some(version),
            Phase::Handshake | Phase::Ended | Phase::Failed(_) => self.reply_version,
        }
    }

    /// Returns the version in which to refuse a CONNECT, or `None` to close without a CONNACK.
    /// Unknown protocol levels get the 3.1.1 format below 4 and the 5.0 format above 5.
    #[must_use]
    pub const fn reply_version(&self) -> Option<Version> {
        self.reply_version
    }

    #[inline]
    fn decode_open(&mut self, src: &mut BytesMut) -> Result<Decoded, Violation> {
        let Some((&first, rest)) = src.split_first() else {
            return Ok(Decoded::NeedMore(1));
        };
        let (packet, flags) = self.check_first_byte(first)?;
        let Some((body_bytes, length_bytes)) = varint::decode(rest)? else {
            return Ok(Decoded::NeedMore(1));
        };
        let header_bytes = length_bytes.saturating_add(1);
        let max_bytes = match self.phase {
            Phase::Open(_) if packet == PacketType::Publish || self.role == Role::Client => {
                self.limits.max_packet_bytes
            }
            Phase::Open(_) => self.limits.max_packet_bytes.min(MAX_CONTROL_PACKET_BYTES),
            _ => self
                .limits
                .max_connect_bytes
                .min(self.limits.max_packet_bytes),
        };
        let total = usize::try_from(body_bytes)
            .unwrap_or(usize::MAX)
            .saturating_add(header_bytes);
        let total_u32 = u32::try_from(total).unwrap_or(u32::MAX);
        if total_u32 > max_bytes {
            return Err(Violation::PacketTooLarge {
                got_bytes: total_u32,
                max_bytes,
            });
        }
        if src.len() < total {
            return Ok(Decoded::NeedMore(total.saturating_sub(src.len())));
        }
        if let Some(ack) = short_ack(packet, src, header_bytes, total) {
            src.advance(total);
            return ack.map(Decoded::Packet);
        }
        let mut frame = src.split_to(total).freeze();
        frame.advance(header_bytes);
        let reader = Reader::new(frame, self.limits.strict_utf8);
        self.decode_body(packet, flags, reader).map(Decoded::Packet)
    }

    /// Validates the packet type and flags.
    #[inline]
    fn check_first_byte(&self, first: u8) -> Result<(PacketType, u8), Violation> {
        let type_bits = first >> 4;
        let packet =
            PacketType::from_bits(type_bits).ok_or(Violation::ReservedPacketType { type_bits })?;
        match self.phase {
            Phase::Open(version) => {
                if packet == PacketType::Auth && version == Version::V311 {
                    return Err(Violation::ReservedPacketType { type_bits });
                }
                if !packet.is_valid_for(self.role, version) {
                    return Err(Violation::WrongDirection { packet });
                }
                if packet == PacketType::Connect {
                    return Err(Violation::SecondConnect);
                }
            }
            _ if packet != PacketType::Connect => {
                return Err(Violation::BeforeConnect { packet });
            }
            _ => {}
        }
        if self.legacy {
            return Ok((packet, legacy_flags(packet, first)));
        }
        parse_first_byte(first)
    }

    #[inline]
    fn decode_body(
        &mut self,
        packet: PacketType,
        flags: u8,
        mut reader: Reader,
    ) -> Result<Packet, Violation> {
        let Phase::Open(version) = self.phase else {
            return self.decode_connect(reader);
        };
        let context = DecodeContext {
            role: self.role,
            version,
        };
        let context = &context;
        Ok(match packet {
            PacketType::Publish => match Publish::decode(flags, &mut reader, context) {
                Ok(publish) => Packet::Publish(publish),
                Err(violation) => {
                    if self.role == Role::Client {
                        self.failed_publish = Some(Box::new((flags, reader.into_frame())));
                    }
                    return Err(violation);
                }
            },
            PacketType::PubAck => Packet::PubAck(Ack::decode(packet, reader, context)?),
            PacketType::PubRec => Packet::PubRec(Ack::decode(packet, reader, context)?),
            PacketType::PubRel => Packet::PubRel(Ack::decode(packet, reader, context)?),
            PacketType::PubComp => Packet::PubComp(Ack::decode(packet, reader, context)?),
            PacketType::Subscribe => Packet::Subscribe(Subscribe::decode(reader, context)?),
            PacketType::Suback => Packet::Suback(Suback::decode(reader, context)?),
            PacketType::Unsubscribe => Packet::Unsubscribe(Unsubscribe::decode(reader, context)?),
            PacketType::Unsuback => Packet::Unsuback(Unsuback::decode(reader, context)?),
            PacketType::Pingreq | PacketType::Pingresp => ping::decode(packet, &reader)?,
            PacketType::Disconnect => {
                let disconnect = Disconnect::decode(reader, context)?;
                self.reply_version = Some(version);
                self.phase = Phase::Ended;
                Packet::Disconnect(disconnect)
            }
            PacketType::Auth => Packet::Auth(Auth::decode(reader, context)?),
            PacketType::Connack => Packet::Connack(Box::new(Connack::decode(reader, context)?)),
            PacketType::Connect => return Err(Violation::SecondConnect),
        })
    }

    fn decode_connect(&mut self, mut reader: Reader) -> Result<Packet, Violation> {
        let connect = Connect::decode_version(&mut reader).inspect_err(|violation| {
            if let Violation::UnsupportedVersion { level } = violation {
                self.reply_version = Some(if *level <= 4 {
                    Version::V311
                } else {
                    Version::V5
                });
            }
        })?;
        self.reply_version = Some(connect.version);
        let connect = connect.decode_rest(reader)?;
        self.phase = Phase::Open(connect.version);
        self.legacy = connect.legacy;
        Ok(Packet::Connect(Box::new(connect)))
    }
}

/// Fast path for an acknowledgement with a two-byte body. Takes no reference to the read buffer.
#[inline]
fn short_ack(
    packet: PacketType,
    src: &[u8],
    header_bytes: usize,
    total: usize,
) -> Option<Result<Packet, Violation>> {
    let &[high, low] = src.get(header_bytes..total)? else {
        return None;
    };
    let to_packet = match packet {
        PacketType::PubAck => Packet::PubAck,
        PacketType::PubRec => Packet::PubRec,
        PacketType::PubRel => Packet::PubRel,
        PacketType::PubComp => Packet::PubComp,
        _ => return None,
    };
    let packet_id = PacketId::new(u16::from_be_bytes([high, low]));
    let ack = packet_id.map(|packet_id| to_packet(Ack::new(packet_id, ReasonCode::Success)));
    Some(ack.ok_or(Violation::PacketIdZero { packet }))
}
