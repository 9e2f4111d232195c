//! The message of a queue that has no [`Codec`] of its own.

use std::borrow::Cow;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;
use weida::extension_keys::{HEADERS, LIFETIME};
use weida::{
    ExtensionItem, ExtensionValue, ExtensionsBuf, Fingerprint, IncomingMeta, TraceContext,
    TransferMeta,
};
use weida_core::topic::MAX_TOPIC_BYTES;

use crate::codec::{Codec, Outgoing, ProducerSequence};

/// The message of [`RawCodec`]. A consumer gets it as its producer has sent it.
#[derive(Clone, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub struct Message {
    /// The topic, or an empty string. A message whose topic exceeds 256 bytes is dead-lettered.
    pub topic: String,
    /// The media type, with the same limit.
    pub content_type: Option<String>,
    /// The payload.
    pub payload: Bytes,
    /// The headers, the original topic, the producer's claims about the sender, and the
    /// application's own header fields. See [`IncomingMeta::forwarded`].
    pub extensions: ExtensionsBuf,
    /// The trace context.
    pub trace: Option<TraceContext>,
    /// The W3C `tracestate`.
    pub tracestate: Option<String>,
    /// The key that the message's sender has proved. Consumers get it as
    /// [`IncomingMeta::producer()`].
    pub producer: Option<Fingerprint>,
    /// The number by which a resend is recognized.
    pub sequence: Option<ProducerSequence>,
    /// In a dead letter: the durable subscription that gave it up, which alone gets it again.
    pub subscription: Option<u64>,
    /// When the message was received. It only affects the age in a queue's statistics.
    pub received_at: Instant,
    /// When the message is discarded instead of being delivered.
    pub expires_at: Option<Instant>,
}

impl Message {
    /// Creates a message without further metadata.
    #[must_use]
    pub fn new(topic: impl Into<String>, payload: impl Into<Bytes>) -> Self {
        Self {
            topic: topic.into(),
            payload: payload.into(),
            ..Self::with_meta(TransferMeta::default(), Bytes::new())
        }
    }

    /// Creates a message with the topic, content type, headers and other fields of `meta`.
    #[must_use]
    pub fn with_meta(meta: TransferMeta, payload: impl Into<Bytes>) -> Self {
        Self {
            topic: meta.topic.unwrap_or_default(),
            content_type: meta.content_type,
            payload: payload.into(),
            extensions: meta.extensions,
            trace: meta.trace,
            tracestate: meta.tracestate,
            producer: meta.producer,
            sequence: None,
            subscription: None,
            received_at: Instant::now(),
            expires_at: None,
        }
    }

    /// Returns the names and values of the headers, in order.
    pub fn headers(&self) -> impl Iterator<Item = (&str, &str)> {
        let headers = self.extensions.as_extensions().get(HEADERS);
        let mut items = headers.map(items).unwrap_or_default().into_iter();
        let pairs = std::iter::from_fn(move || items.next().zip(items.next()));
        pairs.filter_map(|pair| match pair {
            (ExtensionItem::Text(name), ExtensionItem::Text(value)) => Some((name, value)),
            _ => None,
        })
    }

    /// Returns the dead letter of this message, which can be enqueued again as it is.
    pub(crate) fn to_dead_letter(&self, subscription: Option<u64>) -> Self {
        Self {
            // With its number, the replay would count as a resend.
            sequence: None,
            subscription,
            ..self.clone()
        }
    }
}

fn items(value: ExtensionValue<'_>) -> Vec<ExtensionItem<'_>> {
    match value {
        ExtensionValue::Item(item) => vec![item],
        ExtensionValue::List(items) => items,
    }
}

/// The codec of a [`Message`], which keeps the topic, headers, sender and payload of a transfer.
#[derive(Clone, Copy, Debug)]
pub struct RawCodec;

impl Codec for RawCodec {
    type Message = Message;

    fn topic(message: &Message) -> Cow<'_, str> {
        Cow::Borrowed(&message.topic)
    }

    fn size(message: &Message) -> u32 {
        let extensions = message.extensions.as_extensions().iter();
        let item_bytes = |item: ExtensionItem<'_>| match item {
            ExtensionItem::Uint(number) => size_of_val(&number),
            ExtensionItem::Text(text) => text.len(),
            ExtensionItem::Bytes(bytes) => bytes.len(),
        };
        let items = extensions.flat_map(|(_, value)| items(value));
        let size =
            message.payload.len() + message.topic.len() + items.map(item_bytes).sum::<usize>();
        u32::try_from(size).unwrap_or(u32::MAX)
    }

    fn received_at(message: &Message) -> Instant {
        message.received_at
    }

    fn expires_at(message: &Message) -> Option<Instant> {
        message.expires_at
    }

    fn subscription(message: &Message) -> Option<u64> {
        message.subscription
    }

    fn producer_sequence(message: &Message) -> Option<ProducerSequence> {
        message.sequence.clone()
    }

    fn has_headers(message: &Message) -> bool {
        !message.extensions.as_extensions().is_empty()
    }

    fn decode(meta: &IncomingMeta, now: Instant) -> Message {
        let lifetime = meta.extension(LIFETIME).and_then(|value| value.as_uint());
        Message {
            sequence: ProducerSequence::of(meta),
            received_at: now,
            expires_at: lifetime.and_then(|millis| now.checked_add(Duration::from_millis(millis))),
            ..Message::with_meta(meta.forwarded(), Bytes::new())
        }
    }

    fn set_payload(message: &mut Message, payload: Bytes) {
        message.payload = payload;
    }

    fn encode(message: &Message) -> Option<Outgoing> {
        let content_type_bytes = message.content_type.as_ref().map_or(0, String::len);
        if message.topic.len().max(content_type_bytes) > MAX_TOPIC_BYTES {
            return None;
        }
        let mut extensions = message.extensions.clone();
        if let Some(at) = message.expires_at {
            let lifetime = at.saturating_duration_since(Instant::now());
            let millis = u64::try_from(lifetime.as_micros().div_ceil(1000)).unwrap_or(u64::MAX);
            // This fails only if the program has set the key itself.
            let _: Result<(), _> = extensions.insert(LIFETIME, &millis.into());
        }
        Some(Outgoing {
            meta: TransferMeta {
                topic: (!message.topic.is_empty()).then(|| message.topic.clone()),
                content_type: message.content_type.clone(),
                trace: message.trace,
                tracestate: message.tracestate.clone(),
                producer: message.producer,
                extensions,
                ..TransferMeta::default()
            },
            payload: message.payload.clone(),
        })
    }
}
