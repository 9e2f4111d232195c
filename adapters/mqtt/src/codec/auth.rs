//! AUTH: one step of enhanced authentication, 5.0 only. [MQTT5 3.15]

use bytes::Bytes;

use super::ack::read_reason;
use super::properties::{self, PropertyLocation};
use super::reader::{DecodeContext, Reader};
use super::writer::{ByteSink, EncodeError, OptionalProperties, check_field};
use super::{PacketType, PropertyId, ReasonCode, UserProperties, Utf8Bytes, Version, Violation};

/// An AUTH packet: one step of the authentication method named in CONNECT.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Auth {
    /// Success (server), continue (both), re-authenticate (client).
    pub reason: ReasonCode,
    /// Properties.
    pub properties: AuthProperties,
}

impl Auth {
    pub(super) fn decode(mut reader: Reader, context: &DecodeContext) -> Result<Self, Violation> {
        let packet = PacketType::Auth;
        if reader.is_empty() {
            // An empty body means Success, which only a server may send. [MQTT5 3.15.2.1]
            let code = ReasonCode::Success;
            return if code.is_valid_in(packet, context.sender()) {
                Ok(Self::default())
            } else {
                Err(Violation::AckCode {
                    packet,
                    code: code.code(),
                })
            };
        }
        let reason = read_reason(&mut reader, packet, context)?;
        let properties = AuthProperties::decode(&mut reader, context)?;
        reader.finish()?;
        Ok(Self { reason, properties })
    }

    pub(super) fn check(&self, version: Version) -> Result<(), EncodeError> {
        if version == Version::V311 {
            return Err(EncodeError::NotInVersion {
                packet: PacketType::Auth,
            });
        }
        match &self.properties.data {
            Some(data) => check_field("authentication data", data),
            None => Ok(()),
        }
    }

    pub(super) fn write(&self, optional: OptionalProperties, sink: &mut dyn ByteSink) {
        if *self == Self::default() {
            return;
        }
        sink.u8(self.reason.code());
        properties::write_block(sink, |sink| self.properties.write(optional, sink));
    }
}

/// Properties of AUTH. [MQTT5 3.15.2.2]
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct AuthProperties {
    /// Authentication Method. Required unless the packet body is empty. [MQTT5 3.15.2.2.2]
    pub method: Option<Utf8Bytes>,
    /// Authentication Data.
    pub data: Option<Bytes>,
    /// Reason String.
    pub reason_string: Option<Utf8Bytes>,
    /// User Properties.
    pub user_properties: UserProperties,
}

impl AuthProperties {
    fn decode(reader: &mut Reader, context: &DecodeContext) -> Result<Self, Violation> {
        let mut decoded = Self::default();
        let location = PropertyLocation::Packet(PacketType::Auth);
        properties::read_block(reader, location, context, |property, reader| {
            match property {
                PropertyId::AuthenticationMethod => decoded.method = Some(reader.text()?),
                PropertyId::AuthenticationData => decoded.data = Some(reader.binary()?),
                _ => properties::read_diagnostics(
                    property,
                    reader,
                    &mut decoded.reason_string,
                    &mut decoded.user_properties,
                )?,
            }
            Ok(())
        })?;
        if decoded.method.is_none() {
            return Err(Violation::AuthMethodMissing);
        }
        Ok(decoded)
    }

    fn write(&self, optional: OptionalProperties, sink: &mut dyn ByteSink) {
        if let Some(method) = &self.method {
            sink.property_binary(PropertyId::AuthenticationMethod, method.as_bytes());
        }
        if let Some(data) = &self.data {
            sink.property_binary(PropertyId::AuthenticationData, data);
        }
        properties::write_diagnostics(
            sink,
            optional,
            self.reason_string.as_ref(),
            &self.user_properties,
        );
    }
}
