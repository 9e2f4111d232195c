//! Writes the fields of a packet, or counts their bytes.

use bytes::BytesMut;

use super::{MAX_VARINT, PacketType, PropertyId, varint};

/// An error encoding a packet for a particular peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum EncodeError {
    /// The packet exceeds the peer's Maximum Packet Size or the maximum Remaining Length.
    #[error("packet of {got_bytes} bytes exceeds the peer's maximum of {max_bytes}")]
    TooLarge {
        /// Size of the packet in its smallest form.
        got_bytes: usize,
        /// The peer's limit.
        max_bytes: u32,
    },
    /// A field is too long for its two-byte length prefix.
    #[error("{field} of {got_bytes} bytes exceeds the maximum of 65535")]
    FieldTooLong {
        /// Name of the field.
        field: &'static str,
        /// Length of the field.
        got_bytes: usize,
    },
    /// The packet type or reason code does not exist in the connection's version.
    #[error("this {packet} cannot be encoded in the connection's MQTT version")]
    NotInVersion {
        /// The packet.
        packet: PacketType,
    },
    /// A PUBLISH has a Packet Identifier at QoS 0, or none at QoS 1 or 2.
    #[error("QoS 1 and 2 require a packet identifier, and QoS 0 must not have one")]
    PacketId,
}

/// Selects which diagnostic properties are written.
#[derive(Debug, Clone, Copy)]
pub(super) struct OptionalProperties {
    pub(super) reason_string: bool,
    pub(super) user_properties: bool,
}

impl OptionalProperties {
    pub(super) const ALL: Self = Self {
        reason_string: true,
        user_properties: true,
    };
    pub(super) const NONE: Self = Self {
        reason_string: false,
        user_properties: false,
    };

    pub(super) const fn and(self, other: Self) -> Self {
        Self {
            reason_string: self.reason_string && other.reason_string,
            user_properties: self.user_properties && other.user_properties,
        }
    }
}

/// A destination for encoded bytes: a buffer or a byte counter. The same code writes to both, so
/// the computed length always matches the content.
pub(super) trait ByteSink {
    fn bytes(&mut self, bytes: &[u8]);

    fn u8(&mut self, value: u8) {
        self.bytes(&[value]);
    }

    fn u16(&mut self, value: u16) {
        self.bytes(&value.to_be_bytes());
    }

    fn u32(&mut self, value: u32) {
        self.bytes(&value.to_be_bytes());
    }

    fn varint(&mut self, value: u32) {
        let (bytes, count) = varint::encode(value.min(MAX_VARINT));
        self.bytes(bytes.get(..count).unwrap_or_default());
    }

    /// Writes a two-byte length and the content. The caller has checked the length.
    fn text(&mut self, bytes: &[u8]) {
        self.u16(u16::try_from(bytes.len()).unwrap_or(u16::MAX));
        self.bytes(bytes);
    }

    fn property_u8(&mut self, property: PropertyId, value: u8) {
        self.bytes(&[property.number(), value]);
    }

    fn property_u16(&mut self, property: PropertyId, value: u16) {
        self.u8(property.number());
        self.u16(value);
    }

    fn property_u32(&mut self, property: PropertyId, value: u32) {
        self.u8(property.number());
        self.u32(value);
    }

    fn property_binary(&mut self, property: PropertyId, bytes: &[u8]) {
        self.u8(property.number());
        self.text(bytes);
    }
}

impl ByteSink for BytesMut {
    fn bytes(&mut self, bytes: &[u8]) {
        self.extend_from_slice(bytes);
    }
}

impl ByteSink for ByteCounter {
    fn bytes(&mut self, bytes: &[u8]) {
        let count = u32::try_from(bytes.len()).unwrap_or(u32::MAX);
        self.0 = self.0.saturating_add(count);
    }
}

struct ByteCounter(u32);

/// Returns the number of bytes that `write` produces.
pub(super) fn count_bytes(write: &impl Fn(&mut dyn ByteSink)) -> u32 {
    let mut counter = ByteCounter(0);
    write(&mut counter);
    counter.0
}

/// Checks that a binary field fits its two-byte length prefix.
pub(super) fn check_field(field: &'static str, bytes: &[u8]) -> Result<(), EncodeError> {
    if bytes.len() > usize::from(u16::MAX) {
        return Err(EncodeError::FieldTooLong {
            field,
            got_bytes: bytes.len(),
        });
    }
    Ok(())
}
