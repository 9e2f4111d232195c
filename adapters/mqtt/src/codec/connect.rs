//! CONNECT: the first packet of every client. [MQTT5 3.1] [MQTT311 3.1]
//!
//! ```text
//! | "MQTT" | level (1) | flags (1) | keep alive (2) | properties (5.0) |
//! | client id | will properties (5.0)? | will topic? | will payload? | user name? | password? |
//! flags: user name | password | will retain | will QoS (2) | will | clean start | reserved 0
//! ```
//!
//! MQTT 3.1 has the protocol name "MQIsdp" and level 3. A Mosquitto bridge sets the highest bit of
//! the level.

use std::num::{NonZeroU16, NonZeroU32};

use bytes::Bytes;

use super::properties::{self, PropertyLocation, read_bool};
use super::reader::{DecodeContext, Reader};
use super::writer::{ByteSink, EncodeError, check_field};
use super::{
    ClientId, MessageProperties, PacketType, Password, PropertyId, QoS, Role, TopicName, UserName,
    UserProperties, Utf8Bytes, Version, Violation,
};

/// A CONNECT packet. Its contents are untrusted until the client is authenticated.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Connect {
    /// Version of this and every later packet.
    pub version: Version,
    /// Whether the client uses MQTT 3.1, whose packets have the format of [`Version::V311`].
    pub legacy: bool,
    /// Whether the client is a bridge from another broker. A server that supports this extension
    /// treats its subscriptions as if they had No Local and Retain As Published.
    pub bridge: bool,
    /// Clean Start (5.0), Clean Session (3.1.1).
    pub clean_start: bool,
    /// Keep Alive in seconds, 0 for none. [MQTT5 3.1.2.10]
    pub keep_alive_secs: u16,
    /// Client Identifier. If it is empty, the server assigns one.
    pub client_id: ClientId,
    /// Will Message, published if the connection closes abnormally.
    pub will: Option<Will>,
    /// User name, not yet verified.
    pub user_name: Option<UserName>,
    /// Password.
    pub password: Option<Password>,
    /// Properties; at their default in 3.1.1.
    pub properties: ConnectProperties,
}

impl Connect {
    /// Creates a minimal CONNECT with Clean Start set.
    #[must_use]
    pub fn new(version: Version, client_id: ClientId) -> Self {
        Self {
            version,
            legacy: false,
            bridge: false,
            clean_start: true,
            keep_alive_secs: 0,
            client_id,
            will: None,
            user_name: None,
            password: None,
            properties: ConnectProperties::default(),
        }
    }

    /// Reads the protocol name and level, which determine how the rest is decoded. Returns a
    /// minimal CONNECT for [`decode_rest`](Self::decode_rest).
    pub(super) fn decode_version(reader: &mut Reader) -> Result<Self, Violation> {
        let start = reader.skip_text().map_err(|violation| match violation {
            Violation::Text(_) => Violation::UnknownProtocol,
            other => other,
        })?;
        let name = reader.slice(start, reader.position());
        let level = reader.u8()?;
        let (version, legacy) = match (&name[..], level & !BRIDGE) {
            (b"MQIsdp", LEGACY_LEVEL) => (Version::V311, true),
            (b"MQTT", 4) => (Version::V311, false),
            (b"MQTT", 5) => (Version::V5, false),
            (b"MQTT", level) => return Err(Violation::UnsupportedVersion { level }),
            _ => return Err(Violation::UnknownProtocol),
        };
        Ok(Self {
            legacy,
            bridge: level & BRIDGE != 0,
            ..Self::new(version, ClientId::default())
        })
    }

    /// Reads the fields after the protocol level.
    pub(super) fn decode_rest(self, mut reader: Reader) -> Result<Self, Violation> {
        let Self {
            version,
            legacy,
            bridge,
            ..
        } = self;
        let context = DecodeContext {
            role: Role::Server,
            version,
        };
        let flags = reader.u8()?;
        if !legacy {
            // MQTT 3.1 ignores the flags that do not apply.
            check_flags(flags, version)?;
        }
        let keep_alive_secs = reader.u16()?;
        let properties = ConnectProperties::decode(&mut reader, &context)?;
        let client_id = ClientId::from_wire(reader.text()?);
        let will = match flags & WILL {
            0 => None,
            _ => Some(Will::decode(flags, &mut reader, &context)?),
        };
        // An MQTT 3.1 packet may end before credentials that its flags announce.
        let user_name = match flags & USER_NAME {
            0 => None,
            _ if legacy && reader.is_empty() => None,
            _ => Some(UserName::from_wire(reader.text()?)),
        };
        let password = match flags & PASSWORD {
            0 => None,
            _ if legacy && reader.is_empty() => None,
            _ => Some(Password::new(reader.binary()?)),
        };
        reader.finish()?;
        Ok(Self {
            version,
            legacy,
            bridge,
            clean_start: flags & CLEAN_START != 0,
            keep_alive_secs,
            client_id,
            will,
            user_name,
            password,
            properties,
        })
    }

    pub(super) fn check(&self) -> Result<(), EncodeError> {
        if self.legacy && self.version.is_v5() {
            return Err(EncodeError::NotInVersion {
                packet: PacketType::Connect,
            });
        }
        if let Some(will) = &self.will {
            check_field("will payload", &will.payload)?;
            if let Some(data) = &will.properties.message.correlation_data {
                check_field("correlation data", data)?;
            }
        }
        if let Some(password) = &self.password {
            check_field("password", password.expose())?;
            if self.version == Version::V311 && !self.legacy && self.user_name.is_none() {
                return Err(EncodeError::NotInVersion {
                    packet: PacketType::Connect,
                });
            }
        }
        if let Some(data) = &self.properties.authentication_data {
            check_field("authentication data", data)?;
        }
        Ok(())
    }

    pub(super) fn write(&self, sink: &mut dyn ByteSink) {
        let (name, level) = if self.legacy {
            ("MQIsdp", LEGACY_LEVEL)
        } else {
            ("MQTT", self.version.level())
        };
        sink.text(name.as_bytes());
        sink.u8(if self.bridge { level | BRIDGE } else { level });
        sink.u8(self.flags());
        sink.u16(self.keep_alive_secs);
        if self.version.is_v5() {
            properties::write_block(sink, |sink| self.properties.write(sink));
        }
        sink.text(self.client_id.as_bytes());
        if let Some(will) = &self.will {
            if self.version.is_v5() {
                properties::write_block(sink, |sink| will.properties.write(sink));
            }
            sink.text(will.topic.as_bytes());
            sink.text(&will.payload);
        }
        if let Some(user_name) = &self.user_name {
            sink.text(user_name.as_bytes());
        }
        if let Some(password) = &self.password {
            sink.text(password.expose());
        }
    }

    fn flags(&self) -> u8 {
        let mut flags = 0;
        if self.clean_start {
            flags |= CLEAN_START;
        }
        if let Some(will) = &self.will {
            flags |= WILL | (will.qos.bits() << 3);
            if will.retain {
                flags |= WILL_RETAIN;
            }
        }
        if self.password.is_some() {
            flags |= PASSWORD;
        }
        if self.user_name.is_some() {
            flags |= USER_NAME;
        }
        flags
    }
}

/// A Will Message, published if the connection closes abnormally. [MQTT5 3.1.2.5]
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Will {
    /// Will Topic.
    pub topic: TopicName,
    /// Will Payload, at most 65 535 bytes.
    pub payload: Bytes,
    /// Will QoS.
    pub qos: QoS,
    /// Will Retain.
    pub retain: bool,
    /// Will Properties.
    pub properties: WillProperties,
}

impl Will {
    fn decode(flags: u8, reader: &mut Reader, context: &DecodeContext) -> Result<Self, Violation> {
        let qos = QoS::from_bits((flags >> 3) & 0b11).ok_or(Violation::WillFlags { flags })?;
        let properties = WillProperties::decode(reader, context)?;
        let topic = TopicName::from_text(reader.text()?).map_err(|_| Violation::WillTopic)?;
        if topic.is_empty() {
            return Err(Violation::WillTopic);
        }
        let payload = reader.binary()?;
        Ok(Self {
            topic,
            payload,
            qos,
            retain: flags & WILL_RETAIN != 0,
            properties,
        })
    }
}

/// Will Properties. [MQTT5 3.1.3.2]
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct WillProperties {
    /// Will Delay Interval in seconds; absent means 0.
    pub delay_secs: Option<u32>,
    /// Properties of the published message.
    pub message: MessageProperties,
}

impl WillProperties {
    fn decode(reader: &mut Reader, context: &DecodeContext) -> Result<Self, Violation> {
        let mut decoded = Self::default();
        properties::read_block(
            reader,
            PropertyLocation::Will,
            context,
            |property, reader| match property {
                PropertyId::WillDelayInterval => {
                    decoded.delay_secs = Some(reader.u32()?);
                    Ok(())
                }
                _ => decoded.message.read(property, reader),
            },
        )?;
        Ok(decoded)
    }

    fn write(&self, sink: &mut dyn ByteSink) {
        if let Some(secs) = self.delay_secs {
            sink.property_u32(PropertyId::WillDelayInterval, secs);
        }
        self.message.write(self.message.message_expiry_secs, sink);
    }
}

/// Properties of CONNECT. [MQTT5 3.1.2.11]
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ConnectProperties {
    /// Session Expiry Interval in seconds. Absent means 0, and `u32::MAX` means that the session
    /// never expires.
    pub session_expiry_secs: Option<u32>,
    /// Receive Maximum; absent means 65 535.
    pub receive_maximum: Option<NonZeroU16>,
    /// Maximum Packet Size in bytes; absent means no limit.
    pub maximum_packet_bytes: Option<NonZeroU32>,
    /// Topic Alias Maximum; absent means 0.
    pub topic_alias_maximum: Option<u16>,
    /// Request Response Information; absent means false.
    pub request_response_information: Option<bool>,
    /// Request Problem Information; absent means true.
    pub request_problem_information: Option<bool>,
    /// Authentication Method.
    pub authentication_method: Option<Utf8Bytes>,
    /// Authentication Data. Requires an Authentication Method.
    pub authentication_data: Option<Bytes>,
    /// User Properties.
    pub user_properties: UserProperties,
}

impl ConnectProperties {
    fn decode(reader: &mut Reader, context: &DecodeContext) -> Result<Self, Violation> {
        let mut decoded = Self::default();
        let location = PropertyLocation::Packet(PacketType::Connect);
        properties::read_block(reader, location, context, |property, reader| {
            let illegal = Violation::PropertyValue { property };
            match property {
                PropertyId::SessionExpiryInterval => {
                    decoded.session_expiry_secs = Some(reader.u32()?);
                }
                PropertyId::ReceiveMaximum => {
                    decoded.receive_maximum = Some(NonZeroU16::new(reader.u16()?).ok_or(illegal)?);
                }
                PropertyId::MaximumPacketSize => {
                    decoded.maximum_packet_bytes =
                        Some(NonZeroU32::new(reader.u32()?).ok_or(illegal)?);
                }
                PropertyId::TopicAliasMaximum => decoded.topic_alias_maximum = Some(reader.u16()?),
                PropertyId::RequestResponseInformation => {
                    decoded.request_response_information = Some(read_bool(reader, property)?);
                }
                PropertyId::RequestProblemInformation => {
                    decoded.request_problem_information = Some(read_bool(reader, property)?);
                }
                PropertyId::AuthenticationMethod => {
                    decoded.authentication_method = Some(reader.text()?);
                }
                PropertyId::AuthenticationData => {
                    decoded.authentication_data = Some(reader.binary()?);
                }
                PropertyId::UserProperty => decoded.user_properties.read(reader)?,
                _ => return Err(Violation::PropertyMisplaced { property }),
            }
            Ok(())
        })?;
        if decoded.authentication_data.is_some() && decoded.authentication_method.is_none() {
            return Err(Violation::AuthMethodMissing);
        }
        Ok(decoded)
    }

    fn write(&self, sink: &mut dyn ByteSink) {
        if let Some(secs) = self.session_expiry_secs {
            sink.property_u32(PropertyId::SessionExpiryInterval, secs);
        }
        if let Some(maximum) = self.receive_maximum {
            sink.property_u16(PropertyId::ReceiveMaximum, maximum.get());
        }
        if let Some(bytes) = self.maximum_packet_bytes {
            sink.property_u32(PropertyId::MaximumPacketSize, bytes.get());
        }
        if let Some(maximum) = self.topic_alias_maximum {
            sink.property_u16(PropertyId::TopicAliasMaximum, maximum);
        }
        if let Some(flag) = self.request_response_information {
            sink.property_u8(PropertyId::RequestResponseInformation, u8::from(flag));
        }
        if let Some(flag) = self.request_problem_information {
            sink.property_u8(PropertyId::RequestProblemInformation, u8::from(flag));
        }
        if let Some(method) = &self.authentication_method {
            sink.property_binary(PropertyId::AuthenticationMethod, method.as_bytes());
        }
        if let Some(data) = &self.authentication_data {
            sink.property_binary(PropertyId::AuthenticationData, data);
        }
        sink.bytes(self.user_properties.as_wire());
    }
}

fn check_flags(flags: u8, version: Version) -> Result<(), Violation> {
    if flags & 1 != 0 {
        return Err(Violation::ConnectReservedFlag);
    }
    let will_bits = flags & (WILL_RETAIN | WILL_QOS);
    if (flags & WILL == 0 && will_bits != 0) || flags & WILL_QOS == WILL_QOS {
        return Err(Violation::WillFlags { flags });
    }
    if version == Version::V311 && flags & PASSWORD != 0 && flags & USER_NAME == 0 {
        return Err(Violation::PasswordWithoutUserName);
    }
    Ok(())
}

/// The protocol level of MQTT 3.1.
const LEGACY_LEVEL: u8 = 3;
/// The bit of the protocol level that marks a bridge.
const BRIDGE: u8 = 0x80;

const USER_NAME: u8 = 0x80;
const PASSWORD: u8 = 0x40;
const WILL_RETAIN: u8 = 0x20;
const WILL_QOS: u8 = 0x18;
const WILL: u8 = 0x04;
const CLEAN_START: u8 = 0x02;
