//! Carries what is known about a message's origin from one weida hop to the next.
//!
//! On the wire, these facts have header fields of their own, which [`IncomingMeta`] reads. Inside
//! the gateway they are reserved headers, so that they are stored with the message, no sender can
//! set them, and no other protocol receives them. None is ever an identity or input to an ACL.

use std::borrow::Cow;

use weida::extension_keys::{EARLIER_HOPS, FORWARDED_PRINCIPAL, ORIGINAL_TOPIC};
use weida::{ExtensionItem, ExtensionValue, Fingerprint, IncomingMeta, TransferMeta};
use weida_broker::ProducerSequence;
use weida_engine::message::identity::{PRINCIPAL_HEADER, is_verified_field};
use weida_engine::message::reserved::{
    HeaderDirection, PEER_NAME_HEADER, QUERY_HEADER, SUBSCRIPTION_HEADER, is_reserved,
};
use weida_engine::{Envelope, HeaderType, Headers, HeadersError};

/// The topic as the message's first source named it.
const TOPIC_HEADER: &str = "gateway.original-topic";
/// The keys of the weida peers before the one that sent the message here, oldest first.
const HOPS_HEADER: &str = "gateway.forwarded-by";
/// The principal that the first of those peers, or else the sender, has stated.
const FORWARDED_PRINCIPAL_HEADER: &str = "gateway.forwarded-principal";
/// The key, number and name of a [`ProducerSequence`].
pub(crate) const SEQUENCE_HEADER: &str = "gateway.producer-sequence";

/// Carries [`Envelope::is_one_way`] in a request to another gateway.
const ONE_WAY_HEADER: &str = "gateway.one-way";

const INTERNAL_HEADERS: [&str; 7] = [
    QUERY_HEADER,
    PEER_NAME_HEADER,
    TOPIC_HEADER,
    HOPS_HEADER,
    FORWARDED_PRINCIPAL_HEADER,
    SEQUENCE_HEADER,
    SUBSCRIPTION_HEADER,
];
/// Limits of what is forwarded, so that it fits a frame header.
const MAX_TEXT_BYTES: usize = 512;
pub(crate) const MAX_HOPS: usize = 16;

/// The origin of a message, as its sender states it.
#[derive(Debug, Default)]
pub(crate) struct Origin<'a> {
    /// The topic as the first source named it, if it differs.
    pub(crate) topic: Option<&'a str>,
    /// The weida peers before the sender, oldest first.
    pub(crate) senders: Vec<Fingerprint>,
    /// The principal that the first of them has stated.
    pub(crate) principal: Option<&'a str>,
}

impl<'a> Origin<'a> {
    /// Returns the origin of a message that is sent with `topic`.
    pub(crate) fn of(envelope: &'a Envelope, topic: &str) -> Self {
        let headers = &envelope.headers;
        let mut origin = Self::default();
        let original = headers
            .get(TOPIC_HEADER)
            .unwrap_or_else(|| envelope.topic.as_str());
        if original != topic && (1..=MAX_TEXT_BYTES).contains(&original.len()) {
            origin.topic = Some(original);
        }
        let proved = envelope.peer.and_then(|peer| peer.key());
        if let Some(sender) = proved.or_else(|| envelope.stored_peer_id.as_deref()?.parse().ok()) {
            let hops = headers
                .get(HOPS_HEADER)
                .into_iter()
                .flat_map(|hops| hops.split(','));
            origin.senders = hops
                .filter_map(|key| key.parse().ok())
                .take(MAX_HOPS)
                .collect();
            origin.senders.push(sender);
            origin.principal = headers.get(FORWARDED_PRINCIPAL_HEADER);
        }
        origin
    }

    /// Adds the origin to a received message. Call this after its own headers are added.
    pub(crate) fn add_to(&self, envelope: &mut Envelope) {
        // A claim is worthless without the keys of all who have passed it on.
        if envelope.peer.is_none_or(|peer| peer.key().is_none()) {
            return;
        }
        let headers = &mut envelope.headers;
        push(headers, TOPIC_HEADER, self.topic.unwrap_or_default());
        let hops = Vec::from_iter(self.senders.iter().map(ToString::to_string));
        if (1..=MAX_HOPS).contains(&hops.len()) && headers.push(HOPS_HEADER, hops.join(",")).is_ok()
        {
            push(
                headers,
                FORWARDED_PRINCIPAL_HEADER,
                self.principal.unwrap_or_default(),
            );
        }
    }

    /// Writes the origin to the header of a transfer.
    pub(crate) fn write(&self, meta: &mut TransferMeta) {
        let mut insert = |key, value: ExtensionValue<'_>| {
            let inserted = meta.extensions.insert(key, &value);
            inserted.expect("each key is set once, and lists are within their limit");
        };
        if let Some(topic) = self.topic {
            insert(ORIGINAL_TOPIC, topic.into());
        }
        let Some((last, earlier)) = self.senders.split_last() else {
            return;
        };
        if !earlier.is_empty() {
            let items = earlier
                .iter()
                .map(|key| ExtensionItem::Bytes(key.as_bytes()));
            insert(EARLIER_HOPS, Vec::from_iter(items).into());
        }
        if let Some(name) = self.principal {
            insert(FORWARDED_PRINCIPAL, name.into());
        }
        meta.producer = Some(*last);
    }
}

/// Adds the origin of a transfer to its message. Call this after its own headers are added.
pub(crate) fn decode(envelope: &mut Envelope, meta: &IncomingMeta) {
    let mut origin = Origin {
        topic: meta
            .extension(ORIGINAL_TOPIC)
            .and_then(|value| value.as_text()),
        ..Origin::default()
    };
    if let Some(producer) = meta.producer() {
        let hops = std::iter::once(producer.unverified()).chain(producer.relays());
        origin.senders = hops
            .filter_map(|key| key.to_string().parse().ok())
            .collect();
        origin.principal = meta.principal().map(|claim| claim.unverified().as_str());
    }
    origin.add_to(envelope);
    if let Some(ProducerSequence {
        key, name, number, ..
    }) = ProducerSequence::of(meta)
    {
        push(
            &mut envelope.headers,
            SEQUENCE_HEADER,
            &format!("{key} {number} {name}"),
        );
    }
}

/// Adds a header that a peer has sent, unless only a gateway may set it. A [`PRINCIPAL_HEADER`]
/// is kept as a claim of that peer.
pub(crate) fn add_header(
    envelope: &mut Envelope,
    name: &str,
    value: &str,
    kind: HeaderType,
) -> Result<(), HeadersError> {
    if !is_reserved(name, HeaderDirection::External) && !is_verified_field(name) {
        return envelope.headers.push_typed(name, value, kind);
    }
    envelope.is_one_way |= name == ONE_WAY_HEADER;
    if name == PRINCIPAL_HEADER
        && envelope.peer.is_some_and(|peer| peer.key().is_some())
        && envelope.headers.get(FORWARDED_PRINCIPAL_HEADER).is_none()
    {
        push(&mut envelope.headers, FORWARDED_PRINCIPAL_HEADER, value);
    }
    Ok(())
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

/// Returns the headers to send with a message: all but its origin, and those of a dead letter.
pub(crate) fn outgoing_headers(envelope: &Envelope) -> Cow<'_, Headers> {
    let headers = &envelope.headers;
    let mut others = Cow::Borrowed(headers);
    // A Kafka source keeps `weida-mqtt-topic` and its like for a Kafka sink.
    let is_internal = |name: &str| INTERNAL_HEADERS.contains(&name) || name.starts_with("weida-");
    if headers.iter().any(|(name, _)| is_internal(name)) {
        (others.to_mut()).retain(|name, _| !is_internal(name));
    }
    if envelope.is_one_way {
        push(others.to_mut(), ONE_WAY_HEADER, "1");
    }
    if let Some(info) = &envelope.dead_letter {
        for (name, value) in info.headers("gateway.") {
            push(others.to_mut(), &name, &value);
        }
    }
    others
}

/// Parses the value of a [`SEQUENCE_HEADER`].
pub(crate) fn parse_sequence(text: &str) -> Option<ProducerSequence> {
    let mut parts = text.splitn(3, ' ');
    let key = parts.next()?.parse().ok()?;
    let number = parts.next()?.parse().ok()?;
    Some(ProducerSequence::new(key, parts.next()?, number))
}

/// Parses the value of a [`SUBSCRIPTION_HEADER`].
pub(crate) fn parse_subscription(path: &str) -> Option<u64> {
    u64::from_str_radix(path.strip_prefix('/')?, 16).ok()
}
