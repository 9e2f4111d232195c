//! Values of the MQTT tables.
//!
//! Each is a CBOR map with short field names, so fields can be added later. An incompatible change
//! needs a new [`VERSION`].

use std::borrow::Cow;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use weida_engine::StoreError;
use weida_engine::store::record;

use crate::codec::{
    MessageProperties, Publish, PublishProperties, QoS, SubscribeOptions, SubscriptionId,
    TopicName, UserProperties, Utf8Bytes, Version,
};

/// Format version of all rows.
pub const VERSION: u8 = 1;

/// Encodes a value for its key.
#[must_use]
pub fn encode_row<T: Serialize>(key: &[u8], row: &T) -> Bytes {
    record::encode(key, VERSION, row)
}

/// Decodes the value of a key.
///
/// # Errors
/// [`StoreError::Corrupt`] or [`StoreError::Undecodable`].
pub fn decode_row<T: DeserializeOwned>(key: &[u8], record: &[u8]) -> Result<T, StoreError> {
    record::decode(key, VERSION, record)
}

/// Returns milliseconds since the Unix epoch, or 0 for earlier times.
#[must_use]
pub fn millis(time: SystemTime) -> u64 {
    let since = time.duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}

/// A session.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SessionRow<'a> {
    /// Listener group.
    #[serde(rename = "g")]
    pub group: Cow<'a, str>,
    /// Principal, as written in ACL rules.
    #[serde(rename = "p")]
    pub principal: Cow<'a, str>,
    /// Aliases of the principal.
    #[serde(rename = "a", default, skip_serializing_if = "Vec::is_empty")]
    pub also: Vec<Cow<'a, str>>,
    /// The value of `{user}` in ACL rules.
    #[serde(rename = "u", default, skip_serializing_if = "Option::is_none")]
    pub user: Option<Cow<'a, str>>,
    /// The values of `{claim.NAME}` in ACL rules.
    #[serde(rename = "k", default, skip_serializing_if = "Vec::is_empty")]
    pub claims: Vec<(Cow<'a, str>, Cow<'a, str>)>,
    /// Client ID.
    #[serde(rename = "c")]
    pub client_id: Cow<'a, str>,
    /// Listener of the last connection.
    #[serde(rename = "i", default, skip_serializing_if = "Option::is_none")]
    pub listener: Option<Cow<'a, str>>,
    /// Session Expiry Interval in seconds; `u32::MAX` means no expiry.
    #[serde(rename = "x")]
    pub expiry_secs: u32,
    /// Disconnect time as a timestamp of the store's clock; `None` while connected.
    #[serde(rename = "l", default, skip_serializing_if = "Option::is_none")]
    pub left_at: Option<u64>,
    /// First sequence number that was not sent; `None` while connected.
    #[serde(rename = "n", default, skip_serializing_if = "Option::is_none")]
    pub sent: Option<u64>,
    /// Whether the subscriptions were lost, and the client has yet to get Session Present = 0.
    #[serde(rename = "s", default, skip_serializing_if = "is_false")]
    pub has_lost_subscriptions: bool,
    /// When the session began, as a timestamp of the store's clock. Absent for a session at a
    /// broker, and in stores of format 3.
    #[serde(rename = "b", default, skip_serializing_if = "Option::is_none")]
    pub created_at: Option<u64>,
    /// Whether the session has had more than one connection.
    #[serde(rename = "r", default, skip_serializing_if = "is_false")]
    pub was_resumed: bool,
    /// For a session at a broker: hashes of topics on which the broker has accepted messages.
    #[serde(rename = "t", default, skip_serializing_if = "Vec::is_empty")]
    pub accepted_topics: Vec<u64>,
}

/// A subscription.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FilterRow {
    /// The filter, with its share name.
    #[serde(rename = "f")]
    pub filter: String,
    /// Subscription Options in 5.0 wire format [MQTT5 3.8.3.1].
    #[serde(rename = "o")]
    pub options: u8,
    /// Subscription Identifier.
    #[serde(rename = "i", default, skip_serializing_if = "Option::is_none")]
    pub id: Option<u32>,
    /// For a session at a broker: identifiers of the subscriptions that were removed while this one
    /// existed.
    #[serde(rename = "l", default, skip_serializing_if = "Vec::is_empty")]
    pub outlived: Vec<u32>,
    /// For a session at a broker: whether no route has the filter any more, so that it is about to
    /// be unsubscribed.
    #[serde(rename = "r", default, skip_serializing_if = "is_false")]
    pub removed: bool,
    /// For a session at a broker: a number above that of every filter that was subscribed earlier.
    /// Absent for the first filters of a session.
    #[serde(rename = "g", default, skip_serializing_if = "Option::is_none")]
    pub generation: Option<u32>,
    /// For a session at a broker: the IDs of the routes that read the subscription.
    #[serde(rename = "u", default, skip_serializing_if = "Vec::is_empty")]
    pub readers: Vec<String>,
}

impl FilterRow {
    /// Creates the row of a subscription.
    #[must_use]
    pub fn new(filter: &str, options: SubscribeOptions, id: Option<SubscriptionId>) -> Self {
        Self {
            filter: filter.to_owned(),
            options: options.to_byte(),
            id: id.map(SubscriptionId::get),
            outlived: Vec::new(),
            removed: false,
            generation: None,
            readers: Vec::new(),
        }
    }

    /// Returns the options, or `None` if they are invalid.
    #[must_use]
    pub fn options(&self) -> Option<SubscribeOptions> {
        SubscribeOptions::from_byte(self.options, Version::V5).ok()
    }
}

/// A copy in the queue of a session or shared subscription.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct QueueRow<'a> {
    /// QoS of this copy.
    #[serde(rename = "q")]
    pub qos: u8,
    /// RETAIN flag of this copy.
    #[serde(rename = "r", default, skip_serializing_if = "is_false")]
    pub retain: bool,
    /// Subscription Identifiers of this copy.
    #[serde(rename = "i", default, skip_serializing_if = "Vec::is_empty")]
    pub subscription_ids: Vec<u32>,
    /// The [`StoredKey`](super::keys::StoredKey) of the shared subscription that the copy came
    /// from.
    #[serde(rename = "g", default, skip_serializing_if = "Option::is_none")]
    pub share: Option<Bytes>,
    /// The message.
    #[serde(rename = "b")]
    pub body: QueueBody<'a>,
}

/// The message of a [`QueueRow`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum QueueBody<'a> {
    /// The message, stored inline because it has only one copy.
    #[serde(rename = "m")]
    Own(Box<MessageRow<'a>>),
    /// The ID of a row in table `B`, which exists while any copy references it.
    #[serde(rename = "s")]
    Shared(u64),
    /// No message: PUBREC was received and only PUBCOMP is outstanding.
    #[serde(rename = "r")]
    Released,
}

/// A message.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MessageRow<'a> {
    /// Topic.
    #[serde(rename = "t")]
    pub topic: Cow<'a, str>,
    /// Payload.
    #[serde(rename = "p")]
    pub payload: Bytes,
    /// The QoS and RETAIN flag of the original PUBLISH: the low three bits of its fixed header.
    #[serde(rename = "f")]
    pub flags: u8,
    /// Expiry time as a timestamp of the store's clock.
    #[serde(rename = "x", default, skip_serializing_if = "Option::is_none")]
    pub expires_at: Option<u64>,
    /// Whether the expiry is the end of a route's `timeout`, which also ends resends.
    #[serde(rename = "o", default, skip_serializing_if = "std::ops::Not::not")]
    pub has_timeout: bool,
    /// Payload Format Indicator.
    #[serde(rename = "u", default, skip_serializing_if = "Option::is_none")]
    pub payload_is_utf8: Option<bool>,
    /// Content Type.
    #[serde(rename = "c", default, skip_serializing_if = "Option::is_none")]
    pub content_type: Option<Cow<'a, str>>,
    /// Response Topic.
    #[serde(rename = "a", default, skip_serializing_if = "Option::is_none")]
    pub response_topic: Option<Cow<'a, str>>,
    /// Correlation Data.
    #[serde(rename = "d", default, skip_serializing_if = "Option::is_none")]
    pub correlation_data: Option<Bytes>,
    /// User Properties in their order.
    #[serde(rename = "h", default, skip_serializing_if = "Vec::is_empty")]
    pub user_properties: Vec<(Cow<'a, str>, Cow<'a, str>)>,
    /// The publisher of a retained message, which is authorized again on restore.
    #[serde(rename = "w", default, skip_serializing_if = "Option::is_none")]
    pub publisher: Option<Box<PublisherRow<'a>>>,
}

/// The client that published a retained message.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PublisherRow<'a> {
    /// Listener that received the message.
    #[serde(rename = "l")]
    pub listener: Cow<'a, str>,
    /// Principal, as written in ACL rules.
    #[serde(rename = "p")]
    pub principal: Cow<'a, str>,
    /// Aliases of the principal.
    #[serde(rename = "a", default, skip_serializing_if = "Vec::is_empty")]
    pub also: Vec<Cow<'a, str>>,
    /// The value of `{user}` in ACL rules.
    #[serde(rename = "u", default, skip_serializing_if = "Option::is_none")]
    pub user: Option<Cow<'a, str>>,
    /// The values of `{claim.NAME}` in ACL rules.
    #[serde(rename = "k", default, skip_serializing_if = "Vec::is_empty")]
    pub claims: Vec<(Cow<'a, str>, Cow<'a, str>)>,
    /// Client ID.
    #[serde(rename = "c")]
    pub client_id: Cow<'a, str>,
}

impl<'a> MessageRow<'a> {
    /// Creates the row of a message with the given expiry time.
    #[must_use]
    pub fn new(publish: &'a Publish, expires_at: Option<SystemTime>) -> Self {
        let message = &publish.properties.message;
        let pairs = message.user_properties.iter();
        Self {
            topic: publish.topic.as_str().into(),
            payload: publish.payload.clone(),
            flags: publish.qos.bits() << 1 | u8::from(publish.retain),
            expires_at: expires_at.map(millis),
            has_timeout: false,
            payload_is_utf8: message.payload_is_utf8,
            content_type: message
                .content_type
                .as_ref()
                .map(|text| text.as_str().into()),
            response_topic: message
                .response_topic
                .as_ref()
                .map(|text| text.as_str().into()),
            correlation_data: message.correlation_data.clone(),
            user_properties: pairs
                .map(|(name, value)| (name.into(), value.into()))
                .collect(),
            publisher: None,
        }
    }

    /// Returns the message and its expiry time, or `None` if it is not a valid MQTT message.
    #[must_use]
    pub fn into_publish(self) -> Option<(Publish, Option<SystemTime>)> {
        let text = |text: Cow<'_, str>| Utf8Bytes::parse(&text).ok();
        let mut user_properties = UserProperties::default();
        for (name, value) in self.user_properties {
            user_properties.push(&text(name)?, &text(value)?);
        }
        let content_type = match self.content_type {
            Some(content_type) => Some(text(content_type)?),
            None => None,
        };
        let response_topic = match self.response_topic {
            Some(topic) => Some(TopicName::parse(&topic).ok()?),
            None => None,
        };
        let publish = Publish {
            qos: QoS::from_bits(self.flags >> 1)?,
            retain: self.flags & 1 != 0,
            topic: TopicName::parse(&self.topic).ok()?,
            payload: self.payload,
            properties: PublishProperties {
                message: MessageProperties {
                    payload_is_utf8: self.payload_is_utf8,
                    content_type,
                    response_topic,
                    correlation_data: self.correlation_data,
                    user_properties,
                    ..MessageProperties::default()
                }
                .into(),
                ..PublishProperties::default()
            },
            ..Publish::default()
        };
        let expires_at = self.expires_at.map(Duration::from_millis);
        Some((publish, expires_at.map(|since| UNIX_EPOCH + since)))
    }
}

/// The will of a session.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WillRow<'a> {
    /// Will Delay Interval in seconds.
    #[serde(rename = "w")]
    pub delay_secs: u32,
    /// Message Expiry Interval in seconds, counted from publication.
    #[serde(rename = "l", default, skip_serializing_if = "Option::is_none")]
    pub lifetime_secs: Option<u32>,
    /// The message.
    #[serde(rename = "m")]
    pub message: MessageRow<'a>,
}

#[expect(
    clippy::trivially_copy_pass_by_ref,
    reason = "serde requires this signature"
)]
const fn is_false(value: &bool) -> bool {
    !*value
}
