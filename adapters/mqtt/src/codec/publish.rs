//! PUBLISH: an application message. [MQTT5 3.3]
//!
//! ```text
//! | 0011 | DUP | QoS (2) | RETAIN |   fixed header
//! | topic | packet identifier (2)? | property length, properties (5.0) | payload |
//! ```

use std::num::NonZeroU16;
use std::sync::Arc;

use bytes::Bytes;

use super::properties::{self, PropertyLocation};
use super::reader::{DecodeContext, Reader};
use super::{
    BoxedProperties, PacketId, PacketType, PropertyId, QoS, Role, SubscriptionId, TopicName,
    Violation,
};

/// A PUBLISH packet.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Publish {
    /// DUP flag. Never set at QoS 0 and never forwarded. [MQTT5 3.3.1.1]
    pub dup: bool,
    /// QoS of this delivery.
    pub qos: QoS,
    /// RETAIN flag.
    pub retain: bool,
    /// Topic Name. Empty if a Topic Alias replaces it.
    pub topic: TopicName,
    /// Packet Identifier. Present if and only if the QoS is above 0.
    pub packet_id: Option<PacketId>,
    /// Properties; at their default in 3.1.1.
    pub properties: PublishProperties,
    /// Payload, a slice of the read buffer.
    pub payload: Bytes,
}

impl Publish {
    #[inline]
    pub(super) fn decode(
        flags: u8,
        reader: &mut Reader,
        context: &DecodeContext,
    ) -> Result<Self, Violation> {
        let qos = QoS::from_bits((flags >> 1) & 0b11).ok_or(Violation::PublishQos3)?;
        let dup = flags & 0b1000 != 0;
        if dup && qos == QoS::AtMostOnce {
            return Err(Violation::DupWithQos0);
        }
        let topic = TopicName::from_text(reader.text()?).map_err(|_| Violation::TopicWildcard)?;
        let packet_id = match qos {
            QoS::AtMostOnce => None,
            QoS::AtLeastOnce | QoS::ExactlyOnce => Some(reader.packet_id(PacketType::Publish)?),
        };
        let properties = PublishProperties::decode(reader, context)?;
        if topic.is_empty() && properties.topic_alias.is_none() {
            return Err(Violation::EmptyTopic);
        }
        Ok(Self {
            dup,
            qos,
            retain: flags & 1 != 0,
            topic,
            packet_id,
            properties,
            payload: reader.take_rest(),
        })
    }
}

/// Properties of a PUBLISH. [MQTT5 3.3.2.3]
///
/// A Topic Alias and a single Subscription Identifier need no allocation.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct PublishProperties {
    /// Topic Alias, never 0; belongs to one direction of one connection.
    pub topic_alias: Option<NonZeroU16>,
    /// Identifiers of the matching subscriptions. Server to client only.
    pub subscription_ids: SubscriptionIds,
    /// Message properties, which are forwarded to subscribers.
    pub message: BoxedProperties,
}

impl PublishProperties {
    #[inline]
    fn decode(reader: &mut Reader, context: &DecodeContext) -> Result<Self, Violation> {
        let mut decoded = Self::default();
        let location = PropertyLocation::Packet(PacketType::Publish);
        properties::read_block(
            reader,
            location,
            context,
            |property, reader| match property {
                PropertyId::TopicAlias => {
                    let alias = reader.u16()?;
                    decoded.topic_alias = Some(NonZeroU16::new(alias).ok_or(
                        // The codec does not know the negotiated maximum, but 0 is always invalid.
                        Violation::TopicAliasRange {
                            alias,
                            max_alias: u16::MAX,
                        },
                    )?);
                    Ok(())
                }
                PropertyId::SubscriptionIdentifier => {
                    let value = reader.varint()?;
                    if context.role == Role::Server {
                        return Err(Violation::SubscriptionIdFromClient);
                    }
                    let id =
                        SubscriptionId::new(value).ok_or(Violation::PropertyValue { property })?;
                    decoded.subscription_ids.push(id);
                    Ok(())
                }
                _ => decoded.message.read(property, reader),
            },
        )?;
        Ok(decoded)
    }
}

/// The Subscription Identifiers of a PUBLISH. Up to one needs no allocation; clones share a longer
/// list.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct SubscriptionIds(Ids);

#[derive(Debug, Clone, Default, PartialEq, Eq)]
enum Ids {
    #[default]
    None,
    One(SubscriptionId),
    /// At least two identifiers.
    Many(Arc<Vec<SubscriptionId>>),
}

impl SubscriptionIds {
    /// Appends an identifier.
    pub fn push(&mut self, id: SubscriptionId) {
        match &mut self.0 {
            Ids::None => self.0 = Ids::One(id),
            Ids::One(first) => self.0 = Ids::Many(Arc::new(vec![*first, id])),
            Ids::Many(ids) => Arc::make_mut(ids).push(id),
        }
    }

    /// Returns the identifiers in order.
    #[must_use]
    pub fn as_slice(&self) -> &[SubscriptionId] {
        match &self.0 {
            Ids::None => &[],
            Ids::One(id) => std::slice::from_ref(id),
            Ids::Many(ids) => ids,
        }
    }

    /// Returns whether there are no identifiers.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        matches!(self.0, Ids::None)
    }
}

impl FromIterator<SubscriptionId> for SubscriptionIds {
    fn from_iter<I: IntoIterator<Item = SubscriptionId>>(ids: I) -> Self {
        let mut collected = Self::default();
        for id in ids {
            collected.push(id);
        }
        collected
    }
}
