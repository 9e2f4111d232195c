//! PUBACK, PUBREC, PUBREL and PUBCOMP, which share one layout. [MQTT5 3.4] to [MQTT5 3.7]
//!
//! ```text
//! | packet identifier (2) | reason code (1)? | property length, properties? |
//!                          ^ 0x00 when left out   ^ none when left out
//! ```

use super::properties::{self, PropertyLocation};
use super::reader::{DecodeContext, Reader};
use super::writer::{ByteSink, OptionalProperties};
use super::{
    PacketId, PacketType, ReasonCode, Role, UserProperties, Utf8Bytes, Version, Violation,
};

/// The body of a PUBACK, PUBREC, PUBREL or PUBCOMP packet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Ack {
    /// Packet Identifier of the acknowledged message.
    pub packet_id: PacketId,
    /// Reason code. Always Success in 3.1.1.
    pub reason: ReasonCode,
    /// Diagnostics; empty in 3.1.1.
    pub properties: AckProperties,
}

impl Ack {
    /// Creates an acknowledgement without properties.
    #[must_use]
    pub fn new(packet_id: PacketId, reason: ReasonCode) -> Self {
        Self {
            packet_id,
            reason,
            properties: AckProperties::default(),
        }
    }

    pub(super) fn decode(
        packet: PacketType,
        mut reader: Reader,
        context: &DecodeContext,
    ) -> Result<Self, Violation> {
        let packet_id = reader.packet_id(packet)?;
        let mut ack = Self::new(packet_id, ReasonCode::Success);
        if context.version.is_v5() && !reader.is_empty() {
            ack.reason = read_reason(&mut reader, packet, context)?;
            if !reader.is_empty() {
                ack.properties = AckProperties::decode(&mut reader, packet, context)?;
            }
        }
        reader.finish()?;
        Ok(ack)
    }

    pub(super) fn write(
        &self,
        version: Version,
        optional: OptionalProperties,
        sink: &mut dyn ByteSink,
    ) {
        sink.u16(self.packet_id.get());
        if !version.is_v5() {
            return;
        }
        let no_properties = self.properties.is_empty_with(optional);
        if no_properties && self.reason == ReasonCode::Success {
            return;
        }
        sink.u8(self.reason.code());
        if !no_properties {
            self.properties.write(optional, sink);
        }
    }
}

/// Properties of a publish acknowledgement, SUBACK or UNSUBACK. [MQTT5 3.4.2.2]
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct AckProperties {
    /// Reason String. This crate only sends constants and never echoes peer input.
    pub reason_string: Option<Utf8Bytes>,
    /// User Properties.
    pub user_properties: UserProperties,
}

impl AckProperties {
    pub(super) fn decode(
        reader: &mut Reader,
        packet: PacketType,
        context: &DecodeContext,
    ) -> Result<Self, Violation> {
        let mut decoded = Self::default();
        properties::read_block(
            reader,
            PropertyLocation::Packet(packet),
            context,
            |property, reader| {
                properties::read_diagnostics(
                    property,
                    reader,
                    &mut decoded.reason_string,
                    &mut decoded.user_properties,
                )
            },
        )?;
        Ok(decoded)
    }

    /// Returns whether no property would be written.
    fn is_empty_with(&self, optional: OptionalProperties) -> bool {
        (self.reason_string.is_none() || !optional.reason_string)
            && (self.user_properties.is_empty() || !optional.user_properties)
    }

    pub(super) fn write(&self, optional: OptionalProperties, sink: &mut dyn ByteSink) {
        properties::write_block(sink, |sink| {
            properties::write_diagnostics(
                sink,
                optional,
                self.reason_string.as_ref(),
                &self.user_properties,
            );
        });
    }
}

/// Reads a reason code and checks that it is valid for this packet type and sender.
pub(super) fn read_reason(
    reader: &mut Reader,
    packet: PacketType,
    context: &DecodeContext,
) -> Result<ReasonCode, Violation> {
    let code = reader.u8()?;
    decode_reason(code, packet, reader, context)
}

/// Decodes an MQTT 5 reason code.
pub(super) fn decode_reason(
    code: u8,
    packet: PacketType,
    reader: &Reader,
    context: &DecodeContext,
) -> Result<ReasonCode, Violation> {
    let sender = context.sender();
    let listed = ReasonCode::from_code(code).filter(|reason| reason.is_valid_in(packet, sender));
    let reason = match listed {
        None if sender == Role::Server && !reader.is_strict() => unlisted_reason(code, packet),
        listed => listed,
    };
    reason.ok_or(Violation::AckCode { packet, code })
}

/// Interprets a broker's code that the standard does not list for the packet. Every code below 0x80
/// is a success. [MQTT5 2.4]
///
/// mochi-mqtt confirms a publish with 0x01, and Mosquitto rejects a message above
/// `message_size_limit` with Packet Too Large.
fn unlisted_reason(code: u8, packet: PacketType) -> Option<ReasonCode> {
    match (packet, code) {
        // These are refusals of a 3.1.1 broker, or of one that may not speak MQTT 5.
        (PacketType::Connack, 1..=5 | 0x80..) | (PacketType::Auth, _) => None,
        (_, 0x80..) => Some(ReasonCode::from_code(code).unwrap_or(ReasonCode::UnspecifiedError)),
        // `Success` would mean that the broker has lowered the QoS to 0.
        (PacketType::Suback, _) => Some(ReasonCode::GrantedQos2),
        _ => Some(ReasonCode::Success),
    }
}
