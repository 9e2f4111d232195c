//! Carries what is known about a message's origin from one weida hop to the next.
//!
//! On the wire, these facts have header fields of their own, which [`IncomingMeta`] reads. Inside
//! the gateway they are reserved headers, so that they are stored with the message, no sender can
//! set them, and no other protocol receives them. None is ever an identity or input to an ACL.

use std::borrow::Cow;

use weida::extension_keys::{EARLIER_HOPS, FORWARDED_PRINCIPAL, ORIGINAL_TOPIC};
use weida::{ExtensionItem, ExtensionValue, Fingerprint, IncomingMeta, TransferMeta};
use weida_broker::ProducerSequence;
use weida_engine::message::reserved::SUBSCRIPTION_HEADER;
use weida_engine::{Envelope, Headers};

/// The topic as the message's first source named it.
const TOPIC_HEADER: &str = "gateway.original-topic";
/// The keys of the weida peers before the one that sent the message here, oldest first.
const HOPS_HEADER: &str = "gateway.forwarded-by";
/// The principal that the first of those peers, or else the sender, has stated.
const FORWARDED_PRINCIPAL_HEADER: &str = "gateway.forwarded-principal";
/// The key, number and name of a [`ProducerSequence`].
pub(crate) const SEQUENCE_HEADER: &str = "gateway.producer-sequence";
/// The principal of a client of the gateway that has set this header.
pub(crate) const PRINCIPAL_HEADER: &str = "gateway.principal";
/// The headers that hold a client's own name for itself.
pub(crate) const CLIENT_ID_HEADERS: [&str; 3] =
    ["mqtt.client-id", "amqp.container-id", "zmq.routing-id"];

const INTERNAL_HEADERS: [&str; 5] = [
    TOPIC_HEADER,
    HOPS_HEADER,
    FORWARDED_PRINCIPAL_HEADER,
    SEQUENCE_HEADER,
    SUBSCRIPTION_HEADER,
];
/// Limits of what is forwarded, so that it fits a frame header.
const MAX_TEXT_BYTES: usize = 512;
const MAX_HOPS: usize = 16;

/// Adds the origin of a transfer to its message. Call this after its own headers are added.
pub(crate) fn decode(envelope: &mut Envelope, meta: &IncomingMeta) {
    // A claim is worthless without the keys of all who have passed it on.
    if meta.peer.is_none_or(|peer| peer.key().is_none()) {
        return;
    }
    let headers = &mut envelope.headers;
    if let Some(topic) = meta
        .extension(ORIGINAL_TOPIC)
        .and_then(|value| value.as_text())
    {
        push(headers, TOPIC_HEADER, topic);
    }
    if let Some(ProducerSequence { key, name, number }) = ProducerSequence::of(meta) {
        push(headers, SEQUENCE_HEADER, &format!("{key} {number} {name}"));
    }
    let Some(producer) = meta.producer() else {
        return;
    };
    let hops = std::iter::once(producer.unverified()).chain(producer.relays());
    let hops = Vec::from_iter(hops.map(ToString::to_string));
    if hops.len() <= MAX_HOPS
        && headers.push(HOPS_HEADER, hops.join(",")).is_ok()
        && let Some(principal) = meta.principal()
    {
        push(
            headers,
            FORWARDED_PRINCIPAL_HEADER,
            principal.unverified().as_str(),
        );
    }
}

/// Keeps the value of a [`PRINCIPAL_HEADER`] as a claim of the peer that sent it.
pub(crate) fn decode_principal(envelope: &mut Envelope, name: &str) {
    let is_first = envelope.headers.get(FORWARDED_PRINCIPAL_HEADER).is_none();
    if is_first && envelope.peer.is_some_and(|peer| peer.key().is_some()) {
        push(&mut envelope.headers, FORWARDED_PRINCIPAL_HEADER, name);
    }
}

/// Records the topic of a message that is about to get its destination's topic.
pub(crate) fn keep_topic(envelope: &mut Envelope, destination: &str) {
    let topic = envelope.topic.as_str();
    if topic != destination && envelope.headers.get(TOPIC_HEADER).is_none() {
        push(&mut envelope.headers, TOPIC_HEADER, topic);
    }
}

fn push(headers: &mut Headers, name: &str, value: &str) {
    if (1..=MAX_TEXT_BYTES).contains(&value.len()) {
        // At the size limit, the message's own headers take precedence.
        let _: Result<(), _> = headers.push(name, value);
    }
}

/// Writes the origin of a message that is sent with `topic` to `meta`, and returns its other
/// headers.
pub(crate) fn encode<'a>(
    envelope: &'a Envelope,
    topic: &str,
    meta: &mut TransferMeta,
) -> Cow<'a, Headers> {
    let headers = &envelope.headers;
    let mut insert = |key, value: ExtensionValue<'_>| {
        let inserted = meta.extensions.insert(key, &value);
        inserted.expect("each key is set once, and lists are within their limit");
    };
    let original = headers.get(TOPIC_HEADER);
    let original = original.unwrap_or_else(|| envelope.topic.as_str());
    if original != topic && (1..=MAX_TEXT_BYTES).contains(&original.len()) {
        insert(ORIGINAL_TOPIC, original.into());
    }
    let proved = envelope.peer.and_then(|peer| peer.key());
    let sender = proved.or_else(|| envelope.stored_peer_id.as_deref()?.parse().ok());
    if sender.is_some() {
        if let Some(hops) = headers.get(HOPS_HEADER) {
            let hops = hops.split(',').filter_map(|key| key.parse().ok());
            let hops: Vec<Fingerprint> = hops.take(MAX_HOPS).collect();
            let items = hops.iter().map(|key| ExtensionItem::Bytes(key.as_bytes()));
            insert(EARLIER_HOPS, Vec::from_iter(items).into());
        }
        if let Some(name) = headers.get(FORWARDED_PRINCIPAL_HEADER) {
            insert(FORWARDED_PRINCIPAL, name.into());
        }
    }
    meta.producer = sender;
    let mut others = Cow::Borrowed(headers);
    if headers
        .iter()
        .any(|(name, _)| INTERNAL_HEADERS.contains(&name))
    {
        (others.to_mut()).retain(|name, _| !INTERNAL_HEADERS.contains(&name));
    }
    others
}

/// Parses the value of a [`SEQUENCE_HEADER`].
pub(crate) fn parse_sequence(text: &str) -> Option<ProducerSequence> {
    let mut parts = text.splitn(3, ' ');
    Some(ProducerSequence {
        key: parts.next()?.parse().ok()?,
        number: parts.next()?.parse().ok()?,
        name: parts.next()?.to_owned(),
    })
}

/// Parses the value of a [`SUBSCRIPTION_HEADER`].
pub(crate) fn parse_subscription(path: &str) -> Option<u64> {
    u64::from_str_radix(path.strip_prefix('/')?, 16).ok()
}
