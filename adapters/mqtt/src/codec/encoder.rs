//! Packet encoder. Computes a packet's length before writing its first byte.

use bytes::{BufMut, BytesMut};

use super::writer::{ByteSink, EncodeError, OptionalProperties, count_bytes};
use super::{Ack, MAX_VARINT, Packet, PacketType, PublishRef, ReasonCode, Version, varint};

/// Encodes the packets of one connection, within the peer's Maximum Packet Size.
///
/// Except in PUBLISH, Reason String and User Properties are omitted if they do not fit
/// [MQTT-3.4.2-2] or if the client disabled Request Problem Information [MQTT5 3.1.2.11.7].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Encoder {
    /// Version of the connection.
    pub version: Version,
    /// The peer's Maximum Packet Size, including the fixed header. `u32::MAX` if the peer set none.
    /// [MQTT5 3.1.2.11.4]
    pub peer_max_packet_bytes: u32,
    /// Request Problem Information of the client, default true.
    pub problem_information: bool,
}

impl Encoder {
    /// Creates an encoder without a packet size limit.
    #[must_use]
    pub const fn new(version: Version) -> Self {
        Self {
            version,
            peer_max_packet_bytes: u32::MAX,
            problem_information: true,
        }
    }

    /// Appends `packet` to `dst` and returns the bytes written. On an error nothing is written.
    ///
    /// # Errors
    ///
    /// [`EncodeError::TooLarge`] when it does not fit the peer even without its optional
    /// properties, [`EncodeError::NotInVersion`] when the version has no such packet or code,
    /// [`EncodeError::FieldTooLong`] when a field has more than 65 535 bytes.
    pub fn encode(&self, packet: &Packet, dst: &mut BytesMut) -> Result<usize, EncodeError> {
        if let Packet::Publish(publish) = packet {
            return self.encode_publish(publish, dst);
        }
        if let Some(short) = self.short_ack(packet) {
            dst.extend_from_slice(&short);
            return Ok(short.len());
        }
        check(packet, self.version)?;
        let mut optional = OptionalProperties::ALL;
        if !self.problem_information
            && !matches!(packet, Packet::Connack(_) | Packet::Disconnect(_))
        {
            optional = OptionalProperties::NONE;
        }
        let mut body_bytes = self.body_bytes(packet, optional);
        for smaller in [
            OptionalProperties {
                reason_string: true,
                user_properties: false,
            },
            OptionalProperties::NONE,
        ] {
            if fits(body_bytes, self.peer_max_packet_bytes) {
                break;
            }
            optional = smaller.and(optional);
            body_bytes = self.body_bytes(packet, optional);
        }
        let total = self.check_size(body_bytes)?;
        dst.reserve(total);
        dst.put_u8(packet.packet_type().first_byte(flags(packet)));
        ByteSink::varint(dst, body_bytes);
        write_body(packet, self.version, optional, dst);
        Ok(total)
    }

    /// Appends a PUBLISH to `dst`, like [`encode`](Self::encode).
    ///
    /// # Errors
    ///
    /// See [`encode`](Self::encode).
    pub fn encode_publish<'a>(
        &self,
        publish: impl Into<PublishRef<'a>>,
        dst: &mut BytesMut,
    ) -> Result<usize, EncodeError> {
        let publish = publish.into();
        publish.check(self.version)?;
        let property_bytes = publish.property_bytes(self.version);
        let body_bytes = publish.body_bytes_with(self.version, property_bytes);
        let total = self.check_size(body_bytes)?;
        let omitted = if publish.header_only {
            publish.payload.len()
        } else {
            0
        };
        dst.reserve(total.saturating_sub(omitted));
        dst.put_u8(PacketType::Publish.first_byte(publish.flags()));
        ByteSink::varint(dst, body_bytes);
        publish.write_variable_header(self.version, property_bytes, dst);
        if !publish.header_only {
            dst.put_slice(publish.payload);
        }
        Ok(total)
    }

    /// Returns the encoded size of `publish`.
    #[must_use]
    pub fn publish_len<'a>(&self, publish: impl Into<PublishRef<'a>>) -> usize {
        total_bytes(publish.into().body_bytes(self.version))
    }

    /// Fast path: returns the four bytes of a successful acknowledgement without properties.
    fn short_ack(&self, packet: &Packet) -> Option<[u8; 4]> {
        let (Packet::PubAck(ack)
        | Packet::PubRec(ack)
        | Packet::PubRel(ack)
        | Packet::PubComp(ack)) = packet
        else {
            return None;
        };
        let Ack {
            packet_id,
            reason,
            properties,
        } = ack;
        let is_short = !self.version.is_v5()
            || (*reason == ReasonCode::Success
                && properties.reason_string.is_none()
                && properties.user_properties.is_empty());
        if !is_short || self.peer_max_packet_bytes < 4 {
            return None;
        }
        let [high, low] = packet_id.get().to_be_bytes();
        let first = packet.packet_type().first_byte(flags(packet));
        Some([first, 2, high, low])
    }

    fn body_bytes(&self, packet: &Packet, optional: OptionalProperties) -> u32 {
        if let Packet::Publish(publish) = packet {
            return PublishRef::from(publish).body_bytes(self.version);
        }
        count_bytes(&|sink: &mut dyn ByteSink| write_body(packet, self.version, optional, sink))
    }

    fn check_size(&self, body_bytes: u32) -> Result<usize, EncodeError> {
        if fits(body_bytes, self.peer_max_packet_bytes) {
            return Ok(total_bytes(body_bytes));
        }
        Err(EncodeError::TooLarge {
            got_bytes: total_bytes(body_bytes),
            max_bytes: self.peer_max_packet_bytes,
        })
    }
}

fn fits(body_bytes: u32, max_bytes: u32) -> bool {
    body_bytes <= MAX_VARINT
        && u32::try_from(total_bytes(body_bytes)).is_ok_and(|total| total <= max_bytes)
}

fn total_bytes(body_bytes: u32) -> usize {
    usize::try_from(body_bytes)
        .unwrap_or(usize::MAX)
        .saturating_add(varint::encoded_len(body_bytes))
        .saturating_add(1)
}

fn flags(packet: &Packet) -> u8 {
    match packet {
        Packet::Publish(publish) => PublishRef::from(publish).flags(),
        other => other.packet_type().fixed_flags().unwrap_or_default(),
    }
}

fn check(packet: &Packet, version: Version) -> Result<(), EncodeError> {
    match packet {
        Packet::Connect(connect) => connect.check(),
        Packet::Connack(connack) => connack.check(version),
        Packet::Auth(auth) => auth.check(version),
        Packet::Publish(publish) => PublishRef::from(publish).check(version),
        _ => Ok(()),
    }
}

fn write_body(
    packet: &Packet,
    version: Version,
    optional: OptionalProperties,
    sink: &mut dyn ByteSink,
) {
    match packet {
        Packet::Connect(connect) => connect.write(sink),
        Packet::Connack(connack) => connack.write(version, optional, sink),
        Packet::Publish(publish) => {
            let publish = PublishRef::from(publish);
            publish.write_variable_header(version, publish.property_bytes(version), sink);
            sink.bytes(publish.payload);
        }
        Packet::PubAck(ack) | Packet::PubRec(ack) | Packet::PubRel(ack) | Packet::PubComp(ack) => {
            ack.write(version, optional, sink);
        }
        Packet::Subscribe(subscribe) => subscribe.write(version, sink),
        Packet::Suback(suback) => suback.write(version, optional, sink),
        Packet::Unsubscribe(unsubscribe) => unsubscribe.write(version, sink),
        Packet::Unsuback(unsuback) => unsuback.write(version, optional, sink),
        Packet::Pingreq | Packet::Pingresp => {}
        Packet::Disconnect(disconnect) => disconnect.write(version, optional, sink),
        Packet::Auth(auth) => auth.write(optional, sink),
    }
}
