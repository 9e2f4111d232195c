//! Values of the MQTT tables. Each is a CBOR map with short names, so that a later release may add a field; what cannot be
//! read any more gets a new [`VERSION`].

use std::borrow::Cow;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use weida_bridge::StoreError;
use weida_bridge::store::record;

use crate::codec::{
    MessageProperties, Publish, PublishProperties, QoS, RetainHandling, SubscribeOptions,
    SubscriptionId, TopicName, UserProperties, Utf8Bytes,
};

/// Version of every value below.
pub const VERSION: u8 = 1;

/// Encodes a value for its key.
#[must_use]
pub fn seal<T: Serialize>(key: &[u8], row: &T) -> Bytes {
    record::seal(key, VERSION, row)
}

/// Decodes the value of a key.
///
/// # Errors
/// [`StoreError::Corrupt`] or [`StoreError::Version`].
pub fn open<T: DeserializeOwned>(key: &[u8], record: &[u8]) -> Result<T, StoreError> {
    record::open(key, VERSION, record)
}

/// Milliseconds since 1970; times before are 0.
#[must_use]
pub fn millis(time: SystemTime) -> u64 {
    let since = time.duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}

/// A session.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SessionRow<'a> {
    /// Listener group.
    #[serde(rename = "g")]
    pub group: Cow<'a, str>,
    /// Principal, as grants spell it.
    #[serde(rename = "p")]
    pub principal: Cow<'a, str>,
    /// Its other spellings.
    #[serde(rename = "a", default, skip_serializing_if = "Vec::is_empty")]
    pub also: Vec<Cow<'a, str>>,
    /// The login that `{user}` stands for.
    #[serde(rename = "u", default, skip_serializing_if = "Option::is_none")]
    pub user: Option<Cow<'a, str>>,
    /// ClientID.
    #[serde(rename = "c")]
    pub client_id: Cow<'a, str>,
    /// Seconds that it outlives a connection, as 5.0 writes them: all ones are for ever.
    #[serde(rename = "x")]
    pub expiry_secs: u32,
    /// Since when its client is away, in milliseconds since 1970; `None` while it is connected.
    #[serde(rename = "l", default, skip_serializing_if = "Option::is_none")]
    pub left_at: Option<u64>,
    /// Copies below this number were sent; known when the client is away.
    #[serde(rename = "n", default, skip_serializing_if = "Option::is_none")]
    pub sent: Option<u64>,
}

/// A subscription.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FilterRow {
    /// The filter, with its share name.
    #[serde(rename = "f")]
    pub filter: String,
    /// Option byte as 5.0 writes it [MQTT5 3.8.3.1].
    #[serde(rename = "o")]
    pub options: u8,
    /// Subscription Identifier.
    #[serde(rename = "i", default, skip_serializing_if = "Option::is_none")]
    pub id: Option<u32>,
    /// At a broker: identifiers of the subscriptions that were removed while this one existed.
    #[serde(rename = "l", default, skip_serializing_if = "Vec::is_empty")]
    pub outlived: Vec<u32>,
    /// At a broker: no route has the filter any more, and it is about to be unsubscribed.
    #[serde(rename = "r", default, skip_serializing_if = "is_false")]
    pub removed: bool,
    /// At a broker: a number above that of every filter that was subscribed earlier. Absent for the
    /// first filters of a session.
    #[serde(rename = "g", default, skip_serializing_if = "Option::is_none")]
    pub generation: Option<u32>,
}

impl FilterRow {
    /// The row of a subscription.
    #[must_use]
    pub fn new(filter: &str, options: SubscribeOptions, id: Option<SubscriptionId>) -> Self {
        Self {
            filter: filter.to_owned(),
            options: options.max_qos.bits()
                | u8::from(options.no_local) << 2
                | u8::from(options.retain_as_published) << 3
                | (options.retain_handling as u8) << 4,
            id: id.map(SubscriptionId::get),
            outlived: Vec::new(),
            removed: false,
            generation: None,
        }
    }

    /// The options; `None` when no client could have sent them.
    #[must_use]
    pub fn options(&self) -> Option<SubscribeOptions> {
        Some(SubscribeOptions {
            max_qos: QoS::from_bits(self.options & 0b11)?,
            no_local: self.options & 0b100 != 0,
            retain_as_published: self.options & 0b1000 != 0,
            retain_handling: match self.options >> 4 {
                0 => RetainHandling::Send,
                1 => RetainHandling::SendIfNew,
                2 => RetainHandling::DoNotSend,
                _ => return None,
            },
        })
    }
}

/// A copy on its way: to one session, or to any member of a shared subscription.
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
    /// The shared subscription that gets it back when the session ends, as its [`StoredKey`](super::keys::StoredKey).
    #[serde(rename = "g", default, skip_serializing_if = "Option::is_none")]
    pub share: Option<Bytes>,
    /// What it carries.
    #[serde(rename = "b")]
    pub body: Body<'a>,
}

/// What a copy carries.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Body<'a> {
    /// The message itself: nobody else has a copy.
    #[serde(rename = "m")]
    Own(Box<MessageRow<'a>>),
    /// A row of the table `B`. It is there as long as a copy names it.
    #[serde(rename = "s")]
    Shared(u64),
    /// Nothing any more: the client has the message and was, or will be, sent PUBREL.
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
    /// QoS and RETAIN as it was published: the low three bits of the fixed header.
    #[serde(rename = "f")]
    pub flags: u8,
    /// When it expires, in milliseconds since 1970.
    #[serde(rename = "x", default, skip_serializing_if = "Option::is_none")]
    pub expires_at: Option<u64>,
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
    /// Who published it: known of retained messages, which are judged again when they come back.
    #[serde(rename = "w", default, skip_serializing_if = "Option::is_none")]
    pub publisher: Option<Box<PublisherRow<'a>>>,
}

/// The client that published a retained message.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PublisherRow<'a> {
    /// Listener that took the message.
    #[serde(rename = "l")]
    pub listener: Cow<'a, str>,
    /// Principal, as grants spell it.
    #[serde(rename = "p")]
    pub principal: Cow<'a, str>,
    /// Its other spellings.
    #[serde(rename = "a", default, skip_serializing_if = "Vec::is_empty")]
    pub also: Vec<Cow<'a, str>>,
    /// The login that `{user}` stands for.
    #[serde(rename = "u", default, skip_serializing_if = "Option::is_none")]
    pub user: Option<Cow<'a, str>>,
    /// ClientID.
    #[serde(rename = "c")]
    pub client_id: Cow<'a, str>,
}

impl<'a> MessageRow<'a> {
    /// The row of a message that expires at that moment.
    #[must_use]
    pub fn new(publish: &'a Publish, expires_at: Option<SystemTime>) -> Self {
        let message = &publish.properties.message;
        let pairs = message.user_properties.iter();
        Self {
            topic: publish.topic.as_str().into(),
            payload: publish.payload.clone(),
            flags: publish.qos.bits() << 1 | u8::from(publish.retain),
            expires_at: expires_at.map(millis),
            payload_is_utf8: message.payload_is_utf8,
            content_type: message.content_type.as_ref().map(|it| it.as_str().into()),
            response_topic: message.response_topic.as_ref().map(|it| it.as_str().into()),
            correlation_data: message.correlation_data.clone(),
            user_properties: pairs
                .map(|(name, value)| (name.into(), value.into()))
                .collect(),
            publisher: None,
        }
    }

    /// The message, and when it expires; `None` when no client could have published it.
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

/// The will of a connection. Its message expires so many seconds after it was published.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WillRow<'a> {
    /// Seconds after the end of the connection.
    #[serde(rename = "w", default)]
    pub delay_secs: u32,
    /// Seconds that the message lives once published.
    #[serde(rename = "l", default, skip_serializing_if = "Option::is_none")]
    pub lifetime_secs: Option<u32>,
    /// The message.
    #[serde(rename = "m")]
    pub message: MessageRow<'a>,
}

/// When the store was last written to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct SeenRow {
    /// The time of all rows: milliseconds since 1970, as far as the machine's clock was never set while we ran.
    #[serde(rename = "t")]
    pub at: u64,
    /// What the machine's clock said then, in milliseconds since 1970. The time until the next start is counted from it.
    #[serde(rename = "w", default, skip_serializing_if = "Option::is_none")]
    pub wall: Option<u64>,
    /// Milliseconds until it would have been written to again: the process lived no longer.
    #[serde(rename = "b")]
    pub beat: u64,
}

#[expect(
    clippy::trivially_copy_pass_by_ref,
    reason = "serde requires this signature"
)]
const fn is_false(value: &bool) -> bool {
    !*value
}
