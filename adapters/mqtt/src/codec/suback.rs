//! SUBACK: one code per filter, in order. [MQTT5 3.9] [MQTT311 3.9]

use super::ack::{AckProperties, decode_reason};
use super::reader::{DecodeContext, Reader};
use super::writer::{ByteSink, OptionalProperties};
use super::{PacketId, PacketType, ReasonCode, Version, Violation};

/// A SUBACK packet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Suback {
    /// Identifier of the SUBSCRIBE.
    pub packet_id: PacketId,
    /// Diagnostics; empty in 3.1.1.
    pub properties: AckProperties,
    /// One code per filter, in order. 3.1.1 encodes every error as 0x80.
    pub codes: Vec<ReasonCode>,
}

impl Suback {
    pub(super) fn decode(mut reader: Reader, context: &DecodeContext) -> Result<Self, Violation> {
        let packet = PacketType::Suback;
        let packet_id = reader.packet_id(packet)?;
        let properties = AckProperties::decode(&mut reader, packet, context)?;
        let codes = decode_codes(reader, packet, context)?;
        Ok(Self {
            packet_id,
            properties,
            codes,
        })
    }

    pub(super) fn write(
        &self,
        version: Version,
        optional: OptionalProperties,
        sink: &mut dyn ByteSink,
    ) {
        sink.u16(self.packet_id.get());
        if version.is_v5() {
            self.properties.write(optional, sink);
        }
        for code in &self.codes {
            sink.u8(code.suback_byte(version));
        }
    }
}

/// Decodes the rest of the packet as one or more reason codes.
pub(super) fn decode_codes(
    mut reader: Reader,
    packet: PacketType,
    context: &DecodeContext,
) -> Result<Vec<ReasonCode>, Violation> {
    let codes = reader.take_rest();
    if codes.is_empty() {
        return Err(Violation::Truncated {
            needed_bytes: 1,
            left_bytes: 0,
        });
    }
    codes
        .iter()
        .map(|&code| match context.version {
            Version::V5 => decode_reason(code, packet, &reader, context),
            Version::V311 if matches!(code, 0..=2 | 0x80) => {
                ReasonCode::from_code(code).ok_or(Violation::AckCode { packet, code })
            }
            Version::V311 => Err(Violation::AckCode { packet, code }),
        })
        .collect()
}
