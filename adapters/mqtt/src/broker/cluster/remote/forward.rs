//! A message for another shard, and its form on a channel and in the store.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::broker::auth::ClientLogin;
use crate::broker::cluster::WillMark;
use crate::broker::router::Message;
use crate::broker::store::rows::{MessageRow, PublisherRow};
use crate::codec::QoS;

/// A message for another shard.
#[derive(Debug)]
pub(crate) struct Forward {
    pub(crate) header: Header,
    pub(crate) content: Content,
    /// Whether the shard may have a subscriber. Otherwise it only retains the message.
    pub(crate) has_subscribers: bool,
    /// Whether the shard may have to store the message for a subscriber.
    pub(crate) is_durable: bool,
    /// Whether it comes from a route that may lose it, and so need not wait for an absent shard.
    pub(crate) is_at_most_once: bool,
    /// Whether it is a will, which no client resends.
    pub(crate) is_will: bool,
    /// Whether its source sends it again if this shard crashes before it has stored it.
    pub(crate) is_repeatable: bool,
    /// If a message with this key is not delivered, the following ones must not overtake its retry.
    pub(crate) order_key: Option<u64>,
}

/// How the other shard delivers a message.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct Header {
    /// The listener group.
    #[serde(rename = "g")]
    pub(crate) group: Arc<str>,
    #[serde(rename = "a")]
    pub(crate) audience: Audience,
    #[serde(rename = "k")]
    pub(crate) mode: ForwardMode,
    /// The number of the publishing session.
    #[serde(rename = "o")]
    pub(crate) origin: Option<u64>,
    /// Whether no other shard has a subscriber, so that the route retries if this one refuses it.
    #[serde(rename = "e")]
    pub(crate) is_exclusive: bool,
    /// The sessions that have a copy from an earlier attempt.
    #[serde(rename = "s", default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) skipped: Vec<u64>,
    /// How often the message has been passed on because its shared subscription was gone.
    #[serde(rename = "h")]
    pub(crate) hops: u8,
    /// Whether it is delivered exactly once. It is then stored before it is sent, and the other
    /// shard stores its sequence number with the copies.
    #[serde(rename = "q")]
    pub(crate) is_once: bool,
    #[serde(rename = "w", default, skip_serializing_if = "Option::is_none")]
    pub(crate) mark: Option<WillMark>,
}

/// The subscriptions of a shard that get a forwarded message.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct Audience {
    /// Whether the subscriptions that are not shared get it.
    #[serde(rename = "s")]
    pub(crate) has_sessions: bool,
    /// The shared subscriptions that get the message from no other shard.
    #[serde(rename = "a", default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(crate) assigned: BTreeSet<Bytes>,
    /// If the sender does not know all filters, all shared subscriptions except these get it too.
    #[serde(rename = "x", default, skip_serializing_if = "Option::is_none")]
    pub(crate) all_except: Option<BTreeSet<Bytes>>,
}

/// The kind of sender, which decides how a message is queued and when its result is known.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum ForwardMode {
    /// A client. The result is known when the copies are stored.
    #[default]
    Client,
    /// A sender that keeps an undeliverable message. See `FanOutTracker` for the fields.
    Routed { confirm: bool, backpressure: bool },
    /// A route that waits for a reply.
    Request,
}

/// A message, and what a shard needs to retain it.
#[derive(Debug)]
pub(crate) struct Content {
    pub(crate) message: Arc<Message>,
    pub(crate) is_retained: bool,
    /// The client that published a retained message.
    pub(crate) publisher: Option<ClientLogin>,
}

/// A [`Content`], with a version if it is retained, and the milliseconds until it expires. The
/// clocks of two machines may differ.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ContentFrame<'a>(pub(crate) MessageRow<'a>, Option<u64>);

/// A [`Forward`] with its position on the link.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct PublishFrame<'a> {
    #[serde(rename = "n")]
    pub(crate) sequence: u64,
    /// The generation of the sender's log when it queued the message. The sequence numbers of a
    /// higher generation may be lower, because the log has lost changes.
    #[serde(rename = "g", default)]
    pub(crate) generation: u64,
    /// The message that must be delivered before this one.
    #[serde(rename = "f", default, skip_serializing_if = "Option::is_none")]
    pub(crate) follows: Option<u64>,
    /// Whether it was held back, so that its sequence number may be lower than an earlier one.
    #[serde(rename = "l", default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_late: bool,
    #[serde(rename = "h")]
    pub(crate) header: Cow<'a, Header>,
    #[serde(rename = "m")]
    pub(crate) content: ContentFrame<'a>,
}

impl Audience {
    pub(crate) fn includes_share(&self, filter: &Bytes) -> bool {
        self.assigned.contains(filter)
            || (self.all_except.as_ref()).is_some_and(|except| !except.contains(filter))
    }
}

impl Forward {
    /// Creates a message that the other shard must store.
    pub(super) const fn durable(header: Header, content: Content) -> Self {
        Self {
            header,
            content,
            has_subscribers: true,
            is_durable: true,
            is_at_most_once: false,
            is_will: false,
            is_repeatable: false,
            order_key: None,
        }
    }

    /// Returns the approximate size of the message and its audience in bytes.
    pub(super) fn cost(&self) -> usize {
        let audience = &self.header.audience;
        let filters = (audience.assigned.iter()).chain(audience.all_except.iter().flatten());
        let filters = filters.map(|filter| size_of::<Bytes>() + filter.len());
        self.content.message.cost() + filters.sum::<usize>()
    }

    pub(super) fn qos(&self) -> QoS {
        self.content.message.publish().qos
    }

    /// Returns whether the message stays queued while there is no channel to the shard.
    pub(super) fn is_reliable(&self) -> bool {
        self.header.mode != ForwardMode::Request
            && (self.content.is_retained || self.qos() != QoS::AtMostOnce)
    }

    /// Returns whether one of the two shards must have stored the message before it is
    /// acknowledged.
    pub(super) fn must_not_be_lost(&self) -> bool {
        self.has_subscribers && !self.is_at_most_once && self.qos() != QoS::AtMostOnce
    }

    pub(crate) fn frame(&self, generation: u64, sequence: u64) -> PublishFrame<'_> {
        PublishFrame {
            sequence,
            generation,
            follows: None,
            is_late: false,
            header: Cow::Borrowed(&self.header),
            content: self.content.frame(),
        }
    }
}

impl Content {
    pub(crate) fn frame(&self) -> ContentFrame<'_> {
        let mut row = MessageRow::new(self.message.publish(), None);
        row.publisher = self.publisher.as_ref().map(PublisherRow::new).map(Box::new);
        row.version = self.is_retained.then(|| self.message.version());
        let millis = |at: Instant| at.saturating_duration_since(Instant::now()).as_millis() as u64;
        ContentFrame(row, self.message.expires_at().map(millis))
    }
}

impl ContentFrame<'_> {
    /// Converts a frame that was created `age` before `now`. Returns `None` if it is invalid.
    pub(crate) fn into_content(self, age: Duration, now: Instant) -> Option<Content> {
        let Self(mut row, lifetime) = self;
        let (publisher, version) = (row.publisher.take(), row.version);
        let lifetime = lifetime.map(|millis| Duration::from_millis(millis).saturating_sub(age));
        let expires_at = lifetime.and_then(|lifetime| now.checked_add(lifetime));
        let message = Message::with_expiry(row.into_publish()?.0, now, expires_at);
        message.set_version(version.unwrap_or_default());
        Some(Content {
            message: Arc::new(message),
            is_retained: version.is_some(),
            publisher: publisher.and_then(|row| row.login()),
        })
    }
}
