//! MQTT 5.0 properties: identifiers, validation and the groups that several packets share.
//! [MQTT5 2.2.2]

use std::fmt;
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};

use super::property_id::PropertyId;
use super::reader::{DecodeContext, Reader};
use super::writer::{ByteSink, OptionalProperties, count_bytes};
use super::{PacketType, Role, TopicName, Utf8Bytes, Version, Violation};

/// The location of a property block: a packet's variable header or the Will Properties.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PropertyLocation {
    Packet(PacketType),
    Will,
}

/// Returns whether `property` is allowed at `location`. [MQTT5 2.2.2.2 table 2-4]
const fn is_allowed_at(property: PropertyId, location: PropertyLocation) -> bool {
    use PacketType as T;
    use PropertyId as P;
    let packet = match location {
        PropertyLocation::Will => {
            return matches!(
                property,
                P::PayloadFormatIndicator
                    | P::MessageExpiryInterval
                    | P::ContentType
                    | P::ResponseTopic
                    | P::CorrelationData
                    | P::WillDelayInterval
                    | P::UserProperty
            );
        }
        PropertyLocation::Packet(packet) => packet,
    };
    match property {
        P::PayloadFormatIndicator
        | P::MessageExpiryInterval
        | P::ContentType
        | P::ResponseTopic
        | P::CorrelationData
        | P::TopicAlias => matches!(packet, T::Publish),
        P::SubscriptionIdentifier => matches!(packet, T::Publish | T::Subscribe),
        P::SessionExpiryInterval => matches!(packet, T::Connect | T::Connack | T::Disconnect),
        P::AssignedClientIdentifier
        | P::ServerKeepAlive
        | P::ResponseInformation
        | P::MaximumQos
        | P::RetainAvailable
        | P::WildcardSubscriptionAvailable
        | P::SubscriptionIdentifierAvailable
        | P::SharedSubscriptionAvailable => matches!(packet, T::Connack),
        P::AuthenticationMethod | P::AuthenticationData => {
            matches!(packet, T::Connect | T::Connack | T::Auth)
        }
        P::RequestProblemInformation | P::RequestResponseInformation => {
            matches!(packet, T::Connect)
        }
        P::WillDelayInterval => false,
        P::ServerReference => matches!(packet, T::Connack | T::Disconnect),
        P::ReasonString => matches!(
            packet,
            T::Connack
                | T::PubAck
                | T::PubRec
                | T::PubRel
                | T::PubComp
                | T::Suback
                | T::Unsuback
                | T::Disconnect
                | T::Auth
        ),
        P::ReceiveMaximum | P::TopicAliasMaximum | P::MaximumPacketSize => {
            matches!(packet, T::Connect | T::Connack)
        }
        P::UserProperty => !matches!(packet, T::Pingreq | T::Pingresp),
    }
}

/// Iterates over a property block and rejects unknown, misplaced and repeated properties. The
/// caller reads the values.
#[derive(Debug)]
pub(super) struct PropertyBlock {
    location: PropertyLocation,
    /// One bit per property seen.
    seen: u64,
    repeatable: u64,
}

impl PropertyBlock {
    /// Opens the block. `sender` decides whether a PUBLISH may carry several Subscription
    /// Identifiers.
    pub(super) fn open(
        reader: &mut Reader,
        location: PropertyLocation,
        sender: Role,
    ) -> Result<Self, Violation> {
        reader.enter_properties()?;
        let mut repeatable = bit(PropertyId::UserProperty);
        if location == PropertyLocation::Packet(PacketType::Publish) && sender == Role::Server {
            repeatable |= bit(PropertyId::SubscriptionIdentifier);
        }
        Ok(Self {
            location,
            seen: 0,
            repeatable,
        })
    }

    /// Returns the next property and leaves the reader at its value. Closes the block after the
    /// last one.
    pub(super) fn next(&mut self, reader: &mut Reader) -> Result<Option<PropertyId>, Violation> {
        if reader.is_empty() {
            reader.leave_properties();
            return Ok(None);
        }
        let number = reader.varint()?;
        let property =
            PropertyId::from_number(number).ok_or(Violation::UnknownProperty { id: number })?;
        if !is_allowed_at(property, self.location) {
            return Err(Violation::PropertyMisplaced { property });
        }
        let bit = bit(property);
        if self.seen & bit & !self.repeatable != 0 {
            return Err(Violation::PropertyRepeated { property });
        }
        self.seen |= bit;
        Ok(Some(property))
    }
}

const fn bit(property: PropertyId) -> u64 {
    1u64.wrapping_shl(property.number() as u32)
}

/// Reads a byte that must be 0 or 1.
pub(super) fn read_bool(reader: &mut Reader, property: PropertyId) -> Result<bool, Violation> {
    match reader.u8()? {
        0 => Ok(false),
        1 => Ok(true),
        _ => Err(Violation::PropertyValue { property }),
    }
}

/// The properties of an Application Message, shared by PUBLISH and the Will and forwarded end to
/// end. [MQTT5 3.3.2.3] [MQTT5 3.1.3.2]
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct MessageProperties {
    /// Payload Format Indicator; `Some(true)` marks the payload as UTF-8. Forwarded unchanged.
    pub payload_is_utf8: Option<bool>,
    /// Message Expiry Interval in seconds. 0 means the message expires unless it is delivered
    /// immediately.
    pub message_expiry_secs: Option<u32>,
    /// Content Type.
    pub content_type: Option<Utf8Bytes>,
    /// Response Topic: never empty, never with a wildcard.
    pub response_topic: Option<TopicName>,
    /// Correlation Data, opaque, at most 65 535 bytes.
    pub correlation_data: Option<Bytes>,
    /// User Properties, order and repeats kept.
    pub user_properties: UserProperties,
}

impl MessageProperties {
    /// Copies the values, so that they do not keep the packet's buffer alive.
    pub(crate) fn detach(&mut self) {
        self.content_type = self.content_type.as_ref().map(|text| text.detached());
        self.response_topic = self.response_topic.as_ref().map(|topic| topic.detached());
        self.correlation_data = self.correlation_data.as_deref().map(Bytes::copy_from_slice);
        if !self.user_properties.is_empty() {
            self.user_properties = self.user_properties.detached();
        }
    }

    /// Returns whether no property is set.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        matches!(self, Self {
            payload_is_utf8: None,
            message_expiry_secs: None,
            content_type: None,
            response_topic: None,
            correlation_data: None,
            user_properties,
        } if user_properties.is_empty())
    }

    /// Returns how long the message may be queued. An interval of 0 is rounded up to one second,
    /// the property's resolution.
    #[must_use]
    pub fn lifetime(&self) -> Option<Duration> {
        let secs = self.message_expiry_secs?;
        Some(Duration::from_secs(secs.max(1).into()))
    }

    /// Reads the value of `property`, which must be a message property.
    pub(super) fn read(
        &mut self,
        property: PropertyId,
        reader: &mut Reader,
    ) -> Result<(), Violation> {
        match property {
            PropertyId::PayloadFormatIndicator => {
                self.payload_is_utf8 = Some(read_bool(reader, property)?);
            }
            PropertyId::MessageExpiryInterval => self.message_expiry_secs = Some(reader.u32()?),
            PropertyId::ContentType => self.content_type = Some(reader.text()?),
            PropertyId::ResponseTopic => {
                let topic =
                    TopicName::from_text(reader.text()?).map_err(|_| Violation::ResponseTopic)?;
                if topic.is_empty() {
                    return Err(Violation::ResponseTopic);
                }
                self.response_topic = Some(topic);
            }
            PropertyId::CorrelationData => self.correlation_data = Some(reader.binary()?),
            PropertyId::UserProperty => self.user_properties.read(reader)?,
            _ => return Err(Violation::PropertyMisplaced { property }),
        }
        Ok(())
    }

    /// Writes the properties, with `expiry_secs` as the Message Expiry Interval.
    pub(super) fn write<S: ByteSink + ?Sized>(&self, expiry_secs: Option<u32>, sink: &mut S) {
        if let Some(utf8) = self.payload_is_utf8 {
            sink.property_u8(PropertyId::PayloadFormatIndicator, u8::from(utf8));
        }
        if let Some(secs) = expiry_secs {
            sink.property_u32(PropertyId::MessageExpiryInterval, secs);
        }
        if let Some(text) = &self.content_type {
            sink.property_binary(PropertyId::ContentType, text.as_bytes());
        }
        if let Some(topic) = &self.response_topic {
            sink.property_binary(PropertyId::ResponseTopic, topic.as_bytes());
        }
        if let Some(data) = &self.correlation_data {
            sink.property_binary(PropertyId::CorrelationData, data);
        }
        sink.bytes(self.user_properties.as_wire());
    }
}

/// The User Properties of a packet, stored in validated wire format.
///
/// A single slice of the read buffer avoids an allocation per pair and makes forwarding a single
/// copy. [MQTT5 3.3.2.3.7]
///
/// ```
/// use weida_mqtt::codec::{UserProperties, Utf8Bytes};
///
/// let mut properties = UserProperties::default();
/// properties.push(&Utf8Bytes::from_static("unit"), &Utf8Bytes::from_static("kelvin"));
/// assert_eq!(properties.iter().next().unwrap().1, "kelvin");
/// ```
#[derive(Clone, PartialEq, Eq, Default)]
pub struct UserProperties {
    /// Any number of `0x26, name, value`.
    wire: Bytes,
}

impl UserProperties {
    pub(super) const fn from_wire(wire: Bytes) -> Self {
        Self { wire }
    }

    /// Appends a pair. Copies the existing pairs, so avoid it on hot paths.
    pub fn push(&mut self, name: &Utf8Bytes, value: &Utf8Bytes) {
        let capacity = self
            .wire
            .len()
            .saturating_add(name.len())
            .saturating_add(value.len());
        let mut wire = BytesMut::with_capacity(capacity.saturating_add(5));
        wire.put_slice(&self.wire);
        ByteSink::u8(&mut wire, PropertyId::UserProperty.number());
        wire.text(name.as_bytes());
        wire.text(value.as_bytes());
        self.wire = wire.freeze();
    }

    /// Collects pairs in linear time. The caller has checked that they are valid MQTT strings.
    pub(crate) fn from_valid<'a>(pairs: impl IntoIterator<Item = (&'a str, &'a str)>) -> Self {
        let mut wire = BytesMut::new();
        for (name, value) in pairs {
            ByteSink::u8(&mut wire, PropertyId::UserProperty.number());
            wire.text(name.as_bytes());
            wire.text(value.as_bytes());
        }
        Self::from_wire(wire.freeze())
    }

    /// Replaces the value of the last pair. The caller has checked that `value` is a valid MQTT
    /// string of the same length.
    pub(crate) fn replace_last_value(&mut self, value: &str) {
        let start = self.wire.len().saturating_sub(value.len());
        let (kept, _) = self.wire.split_at(start);
        self.wire = [kept, value.as_bytes()].concat().into();
    }

    /// Reads one pair. The reader is positioned after the property identifier.
    pub(super) fn read(&mut self, reader: &mut Reader) -> Result<(), Violation> {
        // The identifier is minimally encoded, so it is one byte long.
        let start = reader.position().saturating_sub(1);
        reader.skip_text()?;
        reader.skip_text()?;
        let end = reader.position();
        if self.wire.is_empty() {
            self.wire = reader.slice(start, end);
        } else if let Some(joined) = self.extend_adjacent(reader, start, end) {
            self.wire = joined;
        } else {
            // Non-adjacent pairs need a copy. This is rare and bounded by the packet size.
            let mut wire = BytesMut::from(std::mem::take(&mut self.wire));
            wire.put_slice(reader.consumed(start, end));
            self.wire = wire.freeze();
        }
        Ok(())
    }

    /// Extends the slice if the new pair directly follows the previous one.
    fn extend_adjacent(&self, reader: &Reader, start: usize, end: usize) -> Option<Bytes> {
        let from = start.checked_sub(self.wire.len())?;
        let before = reader.consumed(from, start);
        (before.as_ptr() == self.wire.as_ptr()).then(|| reader.slice(from, end))
    }

    /// Returns the pairs in wire order.
    #[must_use]
    pub fn iter(&self) -> UserPropertiesIter<'_> {
        UserPropertiesIter { rest: &self.wire }
    }

    /// Counts the pairs in linear time.
    #[must_use]
    pub fn pairs(&self) -> usize {
        self.iter().count()
    }

    /// Returns the encoded size in bytes.
    #[must_use]
    pub fn wire_bytes(&self) -> usize {
        self.wire.len()
    }

    /// Returns whether there are no pairs.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.wire.is_empty()
    }

    /// Returns a copy that does not keep the read buffer alive.
    #[must_use]
    pub fn detached(&self) -> Self {
        Self {
            wire: Bytes::copy_from_slice(&self.wire),
        }
    }

    pub(super) fn as_wire(&self) -> &[u8] {
        &self.wire
    }
}

impl fmt::Debug for UserProperties {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.iter()).finish()
    }
}

impl<'a> IntoIterator for &'a UserProperties {
    type Item = (&'a str, &'a str);
    type IntoIter = UserPropertiesIter<'a>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter()
    }
}

/// Iterator over [`UserProperties`].
#[derive(Debug, Clone)]
pub struct UserPropertiesIter<'a> {
    rest: &'a [u8],
}

impl<'a> Iterator for UserPropertiesIter<'a> {
    type Item = (&'a str, &'a str);

    fn next(&mut self) -> Option<Self::Item> {
        let (_, rest) = self.rest.split_first()?;
        let (name, rest) = split_text(rest)?;
        let (value, rest) = split_text(rest)?;
        self.rest = rest;
        Some((name, value))
    }
}

/// Splits a length-prefixed string off the front of `bytes`.
pub(super) fn split_text(bytes: &[u8]) -> Option<(&str, &[u8])> {
    let (length, rest) = bytes.split_first_chunk::<2>()?;
    let (text, rest) = rest.split_at_checked(usize::from(u16::from_be_bytes(*length)))?;
    Some((std::str::from_utf8(text).ok()?, rest))
}

/// Reads a Reason String or a User Property.
pub(super) fn read_diagnostics(
    property: PropertyId,
    reader: &mut Reader,
    reason_string: &mut Option<Utf8Bytes>,
    user_properties: &mut UserProperties,
) -> Result<(), Violation> {
    match property {
        PropertyId::ReasonString => *reason_string = Some(reader.text()?),
        PropertyId::UserProperty => user_properties.read(reader)?,
        _ => return Err(Violation::PropertyMisplaced { property }),
    }
    Ok(())
}

/// Writes the Reason String and User Properties, as far as `optional` allows.
pub(super) fn write_diagnostics(
    sink: &mut dyn ByteSink,
    optional: OptionalProperties,
    reason_string: Option<&Utf8Bytes>,
    user_properties: &UserProperties,
) {
    if optional.reason_string
        && let Some(text) = reason_string
    {
        sink.property_binary(PropertyId::ReasonString, text.as_bytes());
    }
    if optional.user_properties {
        sink.bytes(user_properties.as_wire());
    }
}

/// Writes a property block with its length prefix.
pub(super) fn write_block(sink: &mut dyn ByteSink, write: impl Fn(&mut dyn ByteSink)) {
    sink.varint(count_bytes(&write));
    write(sink);
}

/// Reads a property block and calls `read` for each property. Does nothing for 3.1.1.
#[inline]
pub(super) fn read_block(
    reader: &mut Reader,
    location: PropertyLocation,
    context: &DecodeContext,
    mut read: impl FnMut(PropertyId, &mut Reader) -> Result<(), Violation>,
) -> Result<(), Violation> {
    if context.version == Version::V311 {
        return Ok(());
    }
    let mut block = PropertyBlock::open(reader, location, context.sender())?;
    while let Some(property) = block.next(reader)? {
        read(property, reader)?;
    }
    Ok(())
}
