//! A borrowed PUBLISH for encoding, so that subscribers can share one message without copying it.

use std::num::NonZeroU16;

use bytes::Bytes;

use super::writer::{ByteSink, EncodeError, check_field, count_bytes};
use super::{
    BoxedProperties, PacketId, PropertyId, Publish, QoS, SubscriptionIds, TopicName, Version,
    varint,
};

/// An outgoing PUBLISH: the per-delivery fields plus references to the shared message.
#[derive(Debug, Clone, Copy)]
pub struct PublishRef<'a> {
    /// DUP flag. [MQTT5 3.3.1.1]
    pub dup: bool,
    /// QoS of this delivery.
    pub qos: QoS,
    /// RETAIN flag.
    pub retain: bool,
    /// Packet Identifier. Present if and only if the QoS is above 0.
    pub packet_id: Option<PacketId>,
    /// Topic Name. Empty if the Topic Alias replaces it.
    pub topic: &'a TopicName,
    /// Topic Alias of this connection.
    pub topic_alias: Option<NonZeroU16>,
    /// Identifiers of the matching subscriptions.
    pub subscription_ids: &'a SubscriptionIds,
    /// Remaining Message Expiry Interval in seconds. Overrides the value in `message`.
    pub message_expiry_secs: Option<u32>,
    /// Properties of the Application Message.
    pub message: &'a BoxedProperties,
    /// Payload.
    pub payload: &'a Bytes,
    /// Whether the encoder leaves out the payload, which the caller then sends after the header.
    pub header_only: bool,
}

impl<'a> From<&'a Publish> for PublishRef<'a> {
    fn from(publish: &'a Publish) -> Self {
        let properties = &publish.properties;
        Self {
            dup: publish.dup,
            qos: publish.qos,
            retain: publish.retain,
            packet_id: publish.packet_id,
            topic: &publish.topic,
            topic_alias: properties.topic_alias,
            subscription_ids: &properties.subscription_ids,
            message_expiry_secs: properties.message.message_expiry_secs,
            message: &properties.message,
            payload: &publish.payload,
            header_only: false,
        }
    }
}

impl PublishRef<'_> {
    pub(super) const fn flags(&self) -> u8 {
        ((self.dup as u8) << 3) | (self.qos.bits() << 1) | self.retain as u8
    }

    pub(super) fn check(&self, version: Version) -> Result<(), EncodeError> {
        if self.packet_id.is_some() != (self.qos != QoS::AtMostOnce) {
            return Err(EncodeError::PacketId);
        }
        if !version.is_v5() || self.message.is_absent() {
            return Ok(());
        }
        match &self.message.correlation_data {
            Some(data) => check_field("correlation data", data),
            None => Ok(()),
        }
    }

    pub(super) fn property_bytes(&self, version: Version) -> u32 {
        if version == Version::V311 || self.has_no_properties() {
            return 0;
        }
        count_bytes(&|sink| self.write_properties(sink))
    }

    pub(super) fn body_bytes(&self, version: Version) -> u32 {
        self.body_bytes_with(version, self.property_bytes(version))
    }

    pub(super) fn body_bytes_with(&self, version: Version, property_bytes: u32) -> u32 {
        let mut count = self
            .topic
            .len()
            .saturating_add(2)
            .saturating_add(self.payload.len());
        if self.packet_id.is_some() {
            count = count.saturating_add(2);
        }
        if version.is_v5() {
            count = count.saturating_add(varint::encoded_len(property_bytes));
        }
        u32::try_from(count)
            .unwrap_or(u32::MAX)
            .saturating_add(property_bytes)
    }

    /// Writes the variable header.
    pub(super) fn write_variable_header<S: ByteSink + ?Sized>(
        &self,
        version: Version,
        property_bytes: u32,
        sink: &mut S,
    ) {
        sink.text(self.topic.as_bytes());
        if let Some(packet_id) = self.packet_id {
            sink.u16(packet_id.get());
        }
        if version.is_v5() {
            sink.varint(property_bytes);
            if property_bytes > 0 {
                self.write_properties(sink);
            }
        }
    }

    fn has_no_properties(&self) -> bool {
        self.message.is_absent()
            && self.message_expiry_secs.is_none()
            && self.topic_alias.is_none()
            && self.subscription_ids.is_empty()
    }

    fn write_properties<S: ByteSink + ?Sized>(&self, sink: &mut S) {
        if let Some(alias) = self.topic_alias {
            sink.property_u16(PropertyId::TopicAlias, alias.get());
        }
        for id in self.subscription_ids.as_slice() {
            sink.u8(PropertyId::SubscriptionIdentifier.number());
            sink.varint(id.get());
        }
        self.message.write(self.message_expiry_secs, sink);
    }
}
