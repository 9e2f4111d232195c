//! The stored form of a [`Message`].
//!
//! A row is a version byte, then a postcard value. The format depends on the order and the types of
//! the fields here.

use std::time::{Duration, SystemTime};

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use weida::{ExtensionItem, ExtensionValue, ExtensionsBuf, Fingerprint, TraceContext};

use crate::codec::ProducerSequence;
use crate::message::Message;

const VERSION: u8 = 1;

pub(super) fn encode(value: &impl Serialize) -> Vec<u8> {
    postcard::to_extend(value, vec![VERSION]).expect("rows have no types that postcard rejects")
}

/// Returns `None` for a row that is malformed or has another version.
pub(super) fn decode<'a, T: Deserialize<'a>>(row: &'a [u8]) -> Option<T> {
    postcard::from_bytes(row.strip_prefix(&[VERSION])?).ok()
}

#[derive(Deserialize, Serialize)]
pub(super) struct MessageRow<'a> {
    topic: &'a str,
    content_type: Option<&'a str>,
    #[serde(borrow)]
    extensions: Vec<(u64, Value<'a>)>,
    traceparent: Option<String>,
    tracestate: Option<&'a str>,
    producer: Option<[u8; 32]>,
    sequence: Option<([u8; 32], &'a str, u64)>,
    subscription: Option<u64>,
    /// Times are in milliseconds since the Unix epoch.
    received_at: u64,
    expires_at: Option<u64>,
    payload: &'a [u8],
}

#[derive(Deserialize, Serialize)]
enum Value<'a> {
    Item(#[serde(borrow)] Item<'a>),
    List(#[serde(borrow)] Vec<Item<'a>>),
}

#[derive(Deserialize, Serialize)]
enum Item<'a> {
    Uint(u64),
    Text(&'a str),
    Bytes(&'a [u8]),
}

impl<'a> MessageRow<'a> {
    pub(super) fn of(message: &'a Message) -> Self {
        let clock = Clock::now();
        let extensions = message.extensions.as_extensions().iter();
        let sequence = message.sequence.as_ref();
        Self {
            topic: &message.topic,
            content_type: message.content_type.as_deref(),
            extensions: Vec::from_iter(extensions.map(|(key, value)| (key, Value::of(value)))),
            traceparent: message.trace.map(|trace| trace.to_traceparent()),
            tracestate: message.tracestate.as_deref(),
            producer: message.producer.map(|key| *key.as_bytes()),
            sequence: sequence.map(|sent| (*sent.key.as_bytes(), &*sent.name, sent.number)),
            subscription: message.subscription,
            received_at: clock.to_millis(message.received_at),
            expires_at: message.expires_at.map(|at| clock.to_millis(at)),
            payload: &message.payload,
        }
    }

    /// Returns the message. `row` holds the bytes that `self` was decoded from.
    pub(super) fn into_message(self, row: &Bytes) -> Option<Message> {
        let clock = Clock::now();
        let mut extensions = ExtensionsBuf::new();
        for (key, value) in self.extensions {
            extensions.insert(key, &value.into_extension()).ok()?;
        }
        let trace = self.traceparent.as_deref();
        Some(Message {
            topic: self.topic.to_owned(),
            content_type: self.content_type.map(str::to_owned),
            payload: row.slice_ref(self.payload),
            extensions,
            trace: trace.and_then(|text| TraceContext::parse_traceparent(text).ok()),
            tracestate: self.tracestate.map(str::to_owned),
            producer: self.producer.map(Fingerprint::from_bytes),
            sequence: self.sequence.map(|(key, name, number)| ProducerSequence {
                key: Fingerprint::from_bytes(key),
                name: name.to_owned(),
                number,
            }),
            subscription: self.subscription,
            received_at: clock.to_instant(self.received_at).unwrap_or(clock.instant),
            expires_at: self.expires_at.and_then(|millis| clock.to_instant(millis)),
        })
    }
}

impl<'a> Value<'a> {
    fn of(value: ExtensionValue<'a>) -> Self {
        let item = |item| match item {
            ExtensionItem::Uint(number) => Item::Uint(number),
            ExtensionItem::Text(text) => Item::Text(text),
            ExtensionItem::Bytes(bytes) => Item::Bytes(bytes),
        };
        match value {
            ExtensionValue::Item(one) => Self::Item(item(one)),
            ExtensionValue::List(list) => Self::List(list.into_iter().map(item).collect()),
        }
    }

    fn into_extension(self) -> ExtensionValue<'a> {
        let item = |item| match item {
            Item::Uint(number) => ExtensionItem::Uint(number),
            Item::Text(text) => ExtensionItem::Text(text),
            Item::Bytes(bytes) => ExtensionItem::Bytes(bytes),
        };
        match self {
            Self::Item(one) => ExtensionValue::Item(item(one)),
            Self::List(list) => ExtensionValue::List(list.into_iter().map(item).collect()),
        }
    }
}

/// One moment on the monotonic clock and on the system's.
struct Clock {
    instant: Instant,
    since_epoch: Duration,
}

impl Clock {
    fn now() -> Self {
        Self {
            instant: Instant::now(),
            since_epoch: SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default(),
        }
    }

    fn to_millis(&self, at: Instant) -> u64 {
        let later = at.saturating_duration_since(self.instant);
        let earlier = self.instant.saturating_duration_since(at);
        let since_epoch = self
            .since_epoch
            .saturating_add(later)
            .saturating_sub(earlier);
        u64::try_from(since_epoch.as_millis()).unwrap_or(u64::MAX)
    }

    /// Returns `None` for a time too far in the future.
    fn to_instant(&self, millis: u64) -> Option<Instant> {
        let since_epoch = Duration::from_millis(millis);
        let earlier = self.since_epoch.saturating_sub(since_epoch);
        let past = self.instant.checked_sub(earlier).unwrap_or(self.instant);
        past.checked_add(since_epoch.saturating_sub(self.since_epoch))
    }
}
