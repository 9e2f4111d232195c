//! Reads what is left of a PUBLISH that breaks the protocol's rules.
//!
//! Brokers forward such packets from other clients and other protocols. Closing the connection
//! would only make the broker send the packet again, so a client has to acknowledge it.

use std::fmt::Write as _;

use bytes::Bytes;

use super::reader::Reader;
use super::{
    PacketId, PropertyId, Publish, PublishProperties, QoS, SubscriptionId, TopicName, Version,
    Violation,
};

/// The topic of a message whose own topic is empty or unknown.
const UNKNOWN_TOPIC: &str = "unknown-topic";

/// Returns the message in the packet's body without its invalid properties, or `None` if its QoS or
/// packet identifier is unreadable. Its topic may be empty.
pub(super) fn read_publish(flags: u8, body: Bytes, version: Version) -> Option<Publish> {
    let mut reader = Reader::new(body, false);
    let qos = QoS::from_bits((flags >> 1) & 0b11)?;
    let raw_topic = reader.binary().ok()?;
    let packet_id = match qos {
        QoS::AtMostOnce => None,
        QoS::AtLeastOnce | QoS::ExactlyOnce => PacketId::new(reader.u16().ok()?),
    };
    let mut properties = PublishProperties::default();
    let mut payload = reader.take_rest();
    let mut reader = Reader::new(payload.clone(), false);
    // If the length of the properties is invalid, they count as part of the payload.
    if version.is_v5() && reader.enter_properties().is_ok() {
        let end = reader.position().saturating_add(reader.remaining());
        while let Some(property) = next_property(&mut reader) {
            let _: Result<(), Violation> = read_property(property, &mut properties);
        }
        payload = payload.slice(end..);
    }
    Some(Publish {
        dup: packet_id.is_some() && flags & 0b1000 != 0,
        // Identifier 0 cannot be acknowledged.
        qos: packet_id.map_or(QoS::AtMostOnce, |_| qos),
        retain: flags & 1 != 0,
        topic: escape(&raw_topic),
        packet_id,
        properties,
        payload,
    })
}

/// Returns the topic for a message that has none.
pub(crate) fn unknown_topic() -> TopicName {
    TopicName::parse(UNKNOWN_TOPIC).unwrap_or_default()
}

/// Percent-encodes wildcards, NUL and invalid UTF-8. The topic is empty if it becomes too long.
fn escape(topic: &[u8]) -> TopicName {
    let mut text = String::new();
    for chunk in topic.utf8_chunks() {
        for symbol in chunk.valid().chars() {
            match symbol {
                '+' => text.push_str("%2B"),
                '#' => text.push_str("%23"),
                '\0' => text.push_str("%00"),
                _ => text.push(symbol),
            }
        }
        for byte in chunk.invalid() {
            let _: std::fmt::Result = write!(text, "%{byte:02X}");
        }
    }
    TopicName::parse(&text).unwrap_or_default()
}

/// Returns the next property with its identifier, unless its length is unknown.
fn next_property(reader: &mut Reader) -> Option<Bytes> {
    let start = reader.position();
    let skipped = match PropertyId::from_number(reader.varint().ok()?)? {
        PropertyId::PayloadFormatIndicator => reader.u8().is_ok(),
        PropertyId::TopicAlias => reader.u16().is_ok(),
        PropertyId::MessageExpiryInterval => reader.u32().is_ok(),
        PropertyId::SubscriptionIdentifier => reader.varint().is_ok(),
        PropertyId::ContentType | PropertyId::ResponseTopic | PropertyId::CorrelationData => {
            reader.binary().is_ok()
        }
        PropertyId::UserProperty => reader.binary().is_ok() && reader.binary().is_ok(),
        _ => false,
    };
    skipped.then(|| reader.slice(start, reader.position()))
}

fn read_property(property: Bytes, properties: &mut PublishProperties) -> Result<(), Violation> {
    let reader = &mut Reader::new(property, false);
    match PropertyId::from_number(reader.varint()?) {
        Some(PropertyId::SubscriptionIdentifier) => {
            if let Some(id) = SubscriptionId::new(reader.varint()?) {
                properties.subscription_ids.push(id);
            }
        }
        Some(PropertyId::TopicAlias) | None => {}
        Some(property) => properties.message.read(property, reader)?,
    }
    Ok(())
}
