//! DISCONNECT: the last packet of a connection. [MQTT5 3.14] [MQTT311 3.14]
//!
//! ```text
//! | reason code (1)? | property length, properties? |     5.0; 0x00 when left out
//! ```

use super::ack::read_reason;
use super::properties::{self, PropertyLocation};
use super::reader::{DecodeContext, Reader};
use super::writer::{ByteSink, OptionalProperties, count_bytes};
use super::{PacketType, PropertyId, ReasonCode, UserProperties, Utf8Bytes, Version, Violation};

/// A DISCONNECT packet.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Disconnect {
    /// The reason; Success (normal disconnection) in 3.1.1.
    pub reason: ReasonCode,
    /// Properties; at their default in 3.1.1.
    pub properties: DisconnectProperties,
}

impl Disconnect {
    /// Creates a DISCONNECT without properties.
    #[must_use]
    pub fn new(reason: ReasonCode) -> Self {
        Self {
            reason,
            properties: DisconnectProperties::default(),
        }
    }

    pub(super) fn decode(mut reader: Reader, context: &DecodeContext) -> Result<Self, Violation> {
        let packet = PacketType::Disconnect;
        let mut decoded = Self::default();
        if context.version.is_v5() && !reader.is_empty() {
            decoded.reason = read_reason(&mut reader, packet, context)?;
            if !reader.is_empty() {
                decoded.properties = DisconnectProperties::decode(&mut reader, context)?;
            }
        }
        reader.finish()?;
        Ok(decoded)
    }

    pub(super) fn write(
        &self,
        version: Version,
        optional: OptionalProperties,
        sink: &mut dyn ByteSink,
    ) {
        if !version.is_v5() {
            return;
        }
        let no_properties = count_bytes(&|sink| self.properties.write(optional, sink)) == 0;
        if no_properties && self.reason == ReasonCode::Success {
            return;
        }
        sink.u8(self.reason.code());
        if !no_properties {
            properties::write_block(sink, |sink| self.properties.write(optional, sink));
        }
    }
}

/// Properties of DISCONNECT. [MQTT5 3.14.2.2]
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct DisconnectProperties {
    /// New Session Expiry Interval in seconds. Only a client may send it.
    pub session_expiry_secs: Option<u32>,
    /// Reason String.
    pub reason_string: Option<Utf8Bytes>,
    /// Server Reference. Only a server may send it.
    pub server_reference: Option<Utf8Bytes>,
    /// User Properties.
    pub user_properties: UserProperties,
}

impl DisconnectProperties {
    fn decode(reader: &mut Reader, context: &DecodeContext) -> Result<Self, Violation> {
        let mut decoded = Self::default();
        let location = PropertyLocation::Packet(PacketType::Disconnect);
        properties::read_block(reader, location, context, |property, reader| {
            match property {
                PropertyId::SessionExpiryInterval => {
                    // A server must not send this property. [MQTT-3.14.2-2]
                    if context.sender() == super::Role::Server {
                        return Err(Violation::PropertyValue { property });
                    }
                    decoded.session_expiry_secs = Some(reader.u32()?);
                }
                PropertyId::ServerReference => decoded.server_reference = Some(reader.text()?),
                _ => properties::read_diagnostics(
                    property,
                    reader,
                    &mut decoded.reason_string,
                    &mut decoded.user_properties,
                )?,
            }
            Ok(())
        })?;
        Ok(decoded)
    }

    fn write(&self, optional: OptionalProperties, sink: &mut dyn ByteSink) {
        if let Some(secs) = self.session_expiry_secs {
            sink.property_u32(PropertyId::SessionExpiryInterval, secs);
        }
        if let Some(text) = &self.server_reference {
            sink.property_binary(PropertyId::ServerReference, text.as_bytes());
        }
        properties::write_diagnostics(
            sink,
            optional,
            self.reason_string.as_ref(),
            &self.user_properties,
        );
    }
}
