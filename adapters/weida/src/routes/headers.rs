//! Encodes a message's metadata for the weida wire, and decodes it.
//!
//! The metadata travels in the frame header: topic, content type and trace context in the
//! protocol's own fields, and the rest under extension keys, which peers that are not gateways
//! ignore. Metadata that does not fit is *wrapped*: it is written in front of the payload, and only
//! gateways receive the message. `docs/decisions/0046-between-gateways.md` specifies both formats.

use std::borrow::Cow;
use std::hash::{BuildHasher as _, RandomState};
use std::num::NonZeroU64;
use std::sync::Arc;
use std::time::Duration;

use bytes::{BufMut as _, Bytes};
use tokio::time::Instant;
use weida::extension_keys::HEADERS;
use weida::{
    ExtensionItem, ExtensionValue, ExtensionsBuf, IncomingMeta, TraceContext, TransferMeta,
};
use weida_broker::{Codec, Outgoing, ProducerSequence, RefusalAction, Sequence};
use weida_core::topic::MAX_TOPIC_BYTES;
use weida_core::trace::MAX_TRACESTATE_BYTES;
use weida_engine::adapter::RouteSpec;
use weida_engine::message::limits::{MAX_CONTENT_TYPE_BYTES, MAX_HEADERS_BYTES};
use weida_engine::message::reserved::{HeaderDirection, SUBSCRIPTION_HEADER, is_reserved};
use weida_engine::{
    DropCause, Envelope, GatewayId, HeaderType, Headers, Outcome, Reply, SessionRef, Topic, Trace,
    Via, WEIDA,
};

use super::origin;
use super::topic::{MAX_WRAPPED_TOPIC_BYTES, destination_topic, shorten};
use crate::errors::SendFailure;

// Extension keys in the frame header.
const HOPS: u64 = 64;
const VIA: u64 = 65;
const LABEL: u64 = 67;
const LIFETIME: u64 = 68;
const HEADER_TYPES: u64 = 69;
const ORDERING_KEY: u64 = 70;
const SEQUENCE: u64 = 71;
const WRAPPED: u64 = 72;
pub(crate) const ACCEPTED_REPLIES: u64 = 80;
pub(crate) const REPLY_LIST: u64 = 81;
const RESYNC_QUERY: u64 = 73;
const ARRIVAL: u64 = 82;

const WRAPPED_VERSION: u64 = 1;
const MAX_LABEL_BYTES: usize = 128;
/// Maximum number of message headers in a frame header. An extension list has at most 64 items, and
/// each header takes two.
const MAX_FRAME_HEADERS: usize = 32;
/// The space left in a 16 KiB frame header if all its other fields are at their maximum.
const MAX_FRAME_HEADER_BYTES: usize = 13 << 10;
pub(crate) const MAX_PREFIX_BYTES: usize = MAX_WRAPPED_TOPIC_BYTES + MAX_HEADERS_BYTES + (64 << 10);

/// A frame header, and the wrapped metadata that precedes the payload, if any.
#[derive(Debug)]
pub(crate) struct EncodedMetadata {
    pub(crate) meta: TransferMeta,
    pub(crate) prefix: Option<Bytes>,
}

impl EncodedMetadata {
    /// Adds the ordering key and sequence that a receiving gateway needs to keep this message in
    /// order.
    pub(crate) fn set_ordering(&mut self, key: u64, sequence: Option<Sequence>) {
        insert(&mut self.meta.extensions, ORDERING_KEY, key);
        if let Some(Sequence { id, number }) = sequence {
            let items = vec![ExtensionItem::Uint(id), ExtensionItem::Uint(number)];
            insert(&mut self.meta.extensions, SEQUENCE, items);
        }
    }

    /// Adds the time at which the first gateway received the message.
    pub(crate) fn set_arrival(&mut self, envelope: &Envelope) {
        insert(&mut self.meta.extensions, ARRIVAL, envelope.arrival_nanos());
    }

    /// Sets the topic, content type and headers. If any of them does not fit the frame header, all
    /// three are wrapped.
    fn set_fields(&mut self, topic: Option<String>, content_type: Option<&str>, headers: &Headers) {
        let name = topic.as_deref().unwrap_or_default();
        if name.len() <= MAX_TOPIC_BYTES
            && content_type.is_none_or(|text| text.len() <= MAX_CONTENT_TYPE_BYTES)
            && fits_frame(headers)
        {
            self.meta.topic = topic;
            self.meta.content_type = content_type.map(str::to_owned);
            insert_headers(&mut self.meta.extensions, headers);
            return;
        }
        self.prefix = Some(wrap(name, content_type, headers));
        self.meta.topic = topic.as_deref().map(|topic| shorten(topic).into_owned());
        self.meta.needs_capability = true;
        insert(&mut self.meta.extensions, WRAPPED, WRAPPED_VERSION);
    }
}

/// Encodes the messages of one route.
#[derive(Debug)]
pub(crate) struct MetadataEncoder<'a> {
    config: &'a RouteSpec,
    /// Cache of the previous message's loop marks and session, with their encoding.
    cached_origin: (Via, Option<Arc<SessionRef>>, ExtensionsBuf),
}

impl<'a> MetadataEncoder<'a> {
    pub(crate) fn new(config: &'a RouteSpec) -> Self {
        Self {
            config,
            cached_origin: Default::default(),
        }
    }

    /// Encodes everything but the payload.
    ///
    /// # Errors
    /// Rejects a message that has no valid topic at the destination.
    pub(crate) fn encode(&mut self, envelope: &Envelope) -> Result<EncodedMetadata, SendFailure> {
        let topic = destination_topic(self.config, envelope)?;
        Ok(encode(
            envelope,
            Some(topic),
            self.origin_extensions(envelope),
        ))
    }

    fn origin_extensions(&mut self, envelope: &Envelope) -> ExtensionsBuf {
        let (via, session, extensions) = &mut self.cached_origin;
        if *via != envelope.via || listener(session) != listener(&envelope.session) {
            *extensions = encode_origin(&envelope.via, listener(&envelope.session));
            via.clone_from(&envelope.via);
            session.clone_from(&envelope.session);
        }
        extensions.clone()
    }
}

/// The wire format of envelopes, for queues and for reading transfers.
pub(crate) struct EnvelopeCodec;

impl Codec for EnvelopeCodec {
    type Message = Envelope;

    fn topic(envelope: &Envelope) -> Cow<'_, str> {
        shorten(envelope.topic.as_str())
    }

    fn size(envelope: &Envelope) -> u32 {
        let size =
            envelope.payload.len() + envelope.topic.as_str().len() + envelope.headers.bytes();
        u32::try_from(size).unwrap_or(u32::MAX)
    }

    fn received_at(envelope: &Envelope) -> Instant {
        envelope.received_at
    }

    fn decode(meta: &IncomingMeta, now: Instant) -> Envelope {
        decode(meta, now)
    }

    fn set_payload(envelope: &mut Envelope, meta: &IncomingMeta, bytes: Bytes) -> Option<usize> {
        set_payload(envelope, meta, bytes).map(|()| envelope.payload.len())
    }

    /// Encodes a message in a queue, which already has its destination topic.
    fn encode(envelope: &Envelope, is_gateway: bool, hasher: &RandomState) -> Option<Outgoing> {
        let topic = Some(envelope.topic.as_str()).filter(|topic| !topic.is_empty());
        let origin = encode_origin(&envelope.via, listener(&envelope.session));
        let mut encoded = encode(envelope, topic.map(str::to_owned), origin);
        if is_gateway {
            let key = envelope.ordering_key.as_deref();
            let key = key.unwrap_or_else(|| envelope.topic.as_str().as_bytes());
            encoded.set_ordering(hasher.hash_one(key), None);
            encoded.set_arrival(envelope);
        } else if encoded.meta.needs_capability {
            return None;
        }
        Some(Outgoing {
            meta: encoded.meta,
            prefix: encoded.prefix,
            payload: envelope.payload.clone(),
        })
    }

    fn expires_at(envelope: &Envelope) -> Option<Instant> {
        envelope.expires_at
    }

    fn subscription(envelope: &Envelope) -> Option<u64> {
        origin::parse_subscription(envelope.headers.get(SUBSCRIPTION_HEADER)?)
    }

    fn producer_sequence(envelope: &Envelope) -> Option<ProducerSequence> {
        // A copy that restores the order of its key must not be discarded as a duplicate.
        if envelope.id.is_replay() {
            return None;
        }
        origin::parse_sequence(envelope.headers.get(origin::SEQUENCE_HEADER)?)
    }

    fn has_headers(envelope: &Envelope) -> bool {
        !envelope.headers.is_empty()
    }

    fn max_prefix_bytes(meta: &IncomingMeta) -> usize {
        max_prefix_bytes(meta)
    }

    fn ordering_key(meta: &IncomingMeta) -> Option<u64> {
        ordering_key(meta)
    }

    fn sequence(meta: &IncomingMeta) -> Option<Sequence> {
        sequence(meta)
    }

    fn refusal_action(code: u64) -> RefusalAction {
        match SendFailure::from_code(code) {
            SendFailure::Final(Outcome::Refused(_) | Outcome::Dropped(_), _) => {
                RefusalAction::DeadLetter
            }
            SendFailure::Final(Outcome::Expired, _) => RefusalAction::Discard,
            SendFailure::Final(..)
            | SendFailure::Unavailable(_)
            | SendFailure::Uncertain(_)
            | SendFailure::Draining
            | SendFailure::Lost => RefusalAction::Release,
        }
    }
}

fn encode(
    envelope: &Envelope,
    topic: Option<String>,
    extensions: ExtensionsBuf,
) -> EncodedMetadata {
    let trace = envelope.trace.as_deref();
    let meta = TransferMeta {
        trace: trace.and_then(|trace| TraceContext::parse_traceparent(&trace.parent).ok()),
        // W3C Trace Context 3.3.1.5 lets a relay drop state beyond this size.
        tracestate: trace
            .and_then(|trace| trace.state.clone())
            .filter(|state| state.len() <= MAX_TRACESTATE_BYTES),
        extensions,
        ..TransferMeta::default()
    };
    let mut encoded = EncodedMetadata { meta, prefix: None };
    let name = topic.as_deref().unwrap_or_default();
    let mut headers = origin::encode(envelope, name, &mut encoded.meta);
    if let Some(dead_letter_info) = &envelope.dead_letter {
        for (name, value) in dead_letter_info.headers("gateway.") {
            // At the size limit, the message's own headers take precedence.
            let _: Result<(), _> = headers.to_mut().push(name, value);
        }
    }
    if !fits_frame(&headers) {
        // The client ID gives way. The principal does not, or a client could hide it.
        let mut own = Headers::clone(&headers);
        own.retain(|name, _| !origin::CLIENT_ID_HEADERS.contains(&name));
        if fits_frame(&own) {
            headers = Cow::Owned(own);
        }
    }
    encoded.set_fields(topic, envelope.content_type.as_deref(), &headers);
    if let Some(at) = envelope.expires_at {
        let lifetime = at.saturating_duration_since(Instant::now());
        // Round up, so that a message that has not expired does not arrive with a lifetime
        // of 0.
        let millis = u64::try_from(lifetime.as_micros().div_ceil(1000)).unwrap_or(u64::MAX);
        insert(&mut encoded.meta.extensions, LIFETIME, millis);
    }
    encoded
}

fn fits_frame(headers: &Headers) -> bool {
    headers.len() <= MAX_FRAME_HEADERS && headers.bytes() <= MAX_FRAME_HEADER_BYTES
}

/// Encodes a reply's metadata.
pub(crate) fn encode_reply(reply: &Reply) -> EncodedMetadata {
    let mut encoded = EncodedMetadata {
        meta: TransferMeta::default(),
        prefix: None,
    };
    encoded.set_fields(None, reply.content_type.as_deref(), &reply.headers);
    encoded
}

/// Returns the failure for a message that needs wrapped metadata, but whose destination is not a
/// gateway.
pub(crate) fn gateway_required_failure(envelope: &Envelope) -> SendFailure {
    let headers = &envelope.headers;
    let (cause, excess) = if headers.len() > MAX_FRAME_HEADERS {
        let excess = format!("{} headers (limit {MAX_FRAME_HEADERS})", headers.len());
        (DropCause::HeadersTooLarge, excess)
    } else if headers.bytes() > MAX_FRAME_HEADER_BYTES {
        let bytes = headers.bytes();
        let excess = format!("{bytes} bytes of headers (limit {MAX_FRAME_HEADER_BYTES})");
        (DropCause::HeadersTooLarge, excess)
    } else {
        let excess = format!("a topic or content type of more than {MAX_TOPIC_BYTES} bytes");
        (DropCause::NameTooLong, excess)
    };
    let reason = format!("the message has {excess}, which only a current gateway can receive");
    SendFailure::dropped(cause, reason)
}

fn listener(session: &Option<Arc<SessionRef>>) -> Option<(&str, &str)> {
    let session = session.as_deref()?;
    Some((session.adapter, &session.listener))
}

fn encode_origin(via: &Via, listener: Option<(&str, &str)>) -> ExtensionsBuf {
    let mut extensions = ExtensionsBuf::new();
    if !via.is_empty() {
        insert(&mut extensions, HOPS, via.len() as u64);
        let ids = via.as_slice().iter().map(|id| ExtensionItem::Bytes(&id.0));
        insert(&mut extensions, VIA, ids.collect::<Vec<_>>());
    }
    if let Some((protocol, name)) = listener {
        let mut label = format!("{protocol}/{name}");
        while label.len() > MAX_LABEL_BYTES {
            label.pop();
        }
        insert(&mut extensions, LABEL, label.as_str());
    }
    extensions
}

fn insert_headers(extensions: &mut ExtensionsBuf, headers: &Headers) {
    if headers.is_empty() {
        return;
    }
    let texts = |(name, value)| [ExtensionItem::Text(name), ExtensionItem::Text(value)];
    let items: Vec<_> = headers.iter().flat_map(texts).collect();
    insert(extensions, HEADERS, items);
    let codes = || headers.iter_typed().map(|(_, _, kind)| kind.code());
    if codes().any(|code| code != HeaderType::TEXT.code()) {
        insert(extensions, HEADER_TYPES, &*codes().collect::<Vec<_>>());
    }
}

pub(crate) fn insert<'a>(
    extensions: &mut ExtensionsBuf,
    key: u64,
    value: impl Into<ExtensionValue<'a>>,
) {
    let inserted = extensions.insert(key, &value.into());
    inserted.expect("each key is set once, and lists are within their limit");
}

pub(crate) fn wrap(topic: &str, content_type: Option<&str>, headers: &Headers) -> Bytes {
    fn put_text(out: &mut Vec<u8>, text: &str) {
        out.put_u32(text.len() as u32);
        out.put_slice(text.as_bytes());
    }
    let mut out = Vec::new();
    put_text(&mut out, topic);
    out.put_u8(content_type.is_some().into());
    put_text(&mut out, content_type.unwrap_or_default());
    out.put_u32(headers.len() as u32);
    for (name, value, kind) in headers.iter_typed() {
        out.put_u8(kind.code());
        put_text(&mut out, name);
        put_text(&mut out, value);
    }
    out.into()
}

/// Returns the hash of the sender's ordering key.
pub(crate) fn ordering_key(meta: &IncomingMeta) -> Option<u64> {
    meta.extension(ORDERING_KEY)?.as_uint()
}

/// Returns a transfer's position in its sequence. Only a gateway that resends the transfer until it
/// gets a delivery report sets one.
pub(crate) fn sequence(meta: &IncomingMeta) -> Option<Sequence> {
    match *meta.extension(SEQUENCE)?.as_list()? {
        [ExtensionItem::Uint(id), ExtensionItem::Uint(number)] => Some(Sequence { id, number }),
        _ => None,
    }
}

/// Encodes a query for resynchronization requests beyond the `known` ones.
pub(crate) fn encode_resync_query(known: u64) -> TransferMeta {
    let mut meta = TransferMeta {
        needs_capability: true,
        ..TransferMeta::default()
    };
    insert(&mut meta.extensions, RESYNC_QUERY, known);
    meta
}

/// Returns the number of requests that the sender knows of, if the transfer is a query.
pub(crate) fn resync_query(meta: &IncomingMeta) -> Option<u64> {
    meta.extension(RESYNC_QUERY)?.as_uint()
}

/// Returns how many bytes of wrapped metadata may precede the payload.
pub(crate) fn max_prefix_bytes(meta: &IncomingMeta) -> usize {
    meta.extension(WRAPPED).map_or(0, |_| MAX_PREFIX_BYTES)
}

/// Decodes the frame header. An extension key with an unexpected shape counts as absent.
pub(crate) fn decode(meta: &IncomingMeta, now: Instant) -> Envelope {
    let topic = Topic::new(&WEIDA, meta.topic.as_deref().unwrap_or_default());
    let mut envelope = Envelope::new(topic, Bytes::new(), now);
    envelope.peer = meta.peer;
    envelope.content_type = meta.content_type.as_deref().map(Into::into);
    envelope.trace = meta.trace.map(|trace| {
        Box::new(Trace {
            parent: trace.to_traceparent(),
            state: meta.tracestate.clone(),
        })
    });
    if let Some(millis) = meta.extension(LIFETIME).and_then(|value| value.as_uint()) {
        envelope.expires_at = now.checked_add(Duration::from_millis(millis));
    }
    // A peer with an authenticated key was configured or authorized by the operator. An
    // anonymous one is an ordinary client, whose loop marks and times are not trusted.
    if meta.peer.is_some()
        && let Some(ExtensionValue::List(ids)) = meta.extension(VIA)
    {
        envelope.via = Via::from_received(ids.into_iter().filter_map(|item| match item {
            ExtensionItem::Bytes(bytes) => bytes.try_into().ok().map(GatewayId),
            ExtensionItem::Uint(_) | ExtensionItem::Text(_) => None,
        }));
    }
    if meta.peer.is_some() {
        let nanos = meta.extension(ARRIVAL).and_then(|value| value.as_uint());
        envelope.arrival = nanos.and_then(NonZeroU64::new);
    }

    if let Some(ExtensionValue::List(items)) = meta.extension(HEADERS) {
        let codes = meta
            .extension(HEADER_TYPES)
            .and_then(|value| value.as_bytes());
        let codes = codes
            .unwrap_or_default()
            .iter()
            .chain(std::iter::repeat(&0));
        for (pair, code) in items.chunks_exact(2).zip(codes) {
            if let [ExtensionItem::Text(name), ExtensionItem::Text(value)] = pair {
                // This cannot fail, because a frame header is far smaller than the size limit for
                // message headers.
                let _: Option<()> = push_header(&mut envelope, name, value, *code);
            }
        }
    }
    if meta.extension(WRAPPED).is_none() {
        origin::decode(&mut envelope, meta);
    }
    envelope
}

/// Sets the payload from the transfer's bytes, and unwraps the metadata in front of it.
///
/// Returns `None` if that metadata is malformed or has an unknown version.
#[must_use]
pub(crate) fn set_payload(
    envelope: &mut Envelope,
    meta: &IncomingMeta,
    bytes: Bytes,
) -> Option<()> {
    envelope.payload = bytes;
    let Some(version) = meta.extension(WRAPPED) else {
        return Some(());
    };
    version.as_uint().filter(|v| *v == WRAPPED_VERSION)?;
    unwrap_payload(envelope)?;
    origin::decode(envelope, meta);
    Some(())
}

/// Moves the wrapped metadata from the front of the payload into `envelope`. Returns `None` if it
/// is malformed.
#[must_use]
pub(crate) fn unwrap_payload(envelope: &mut Envelope) -> Option<()> {
    let bytes = envelope.payload.clone();
    let mut input = PrefixReader(&bytes);
    let topic = input
        .text()
        .filter(|t| t.len() <= MAX_WRAPPED_TOPIC_BYTES)?;
    envelope.topic = Topic::new(&WEIDA, topic);
    let has_content_type = input.byte()? != 0;
    let content_type = input.text()?;
    envelope.content_type = has_content_type.then(|| content_type.into());
    for _ in 0..input.number()? {
        let code = input.byte()?;
        let name = input.text()?;
        let value = input.text()?;
        push_header(envelope, name, value, code)?;
    }
    envelope.payload = bytes.slice_ref(input.0);
    Some(())
}

fn push_header(envelope: &mut Envelope, name: &str, value: &str, code: u8) -> Option<()> {
    if is_reserved(name, HeaderDirection::External) {
        if name == origin::PRINCIPAL_HEADER {
            origin::decode_principal(envelope, value);
        }
        return Some(());
    }
    let kind = HeaderType::from_code(code);
    envelope.headers.push_typed(name, value, kind).ok()
}

/// The unread part of a wrapped transfer.
struct PrefixReader<'a>(&'a [u8]);

impl<'a> PrefixReader<'a> {
    fn take(&mut self, bytes: usize) -> Option<&'a [u8]> {
        let (taken, rest) = self.0.split_at_checked(bytes)?;
        self.0 = rest;
        Some(taken)
    }

    fn byte(&mut self) -> Option<u8> {
        self.take(1)?.first().copied()
    }

    fn number(&mut self) -> Option<usize> {
        Some(u32::from_be_bytes(self.take(4)?.try_into().ok()?) as usize)
    }

    fn text(&mut self) -> Option<&'a str> {
        let bytes = self.number()?;
        std::str::from_utf8(self.take(bytes)?).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wrapped_metadata_has_the_documented_layout() {
        let mut headers = Headers::new();
        let kind = HeaderType::from_code(b'I');
        headers.push_typed("n", "7", kind).unwrap();
        let expected = b"\0\0\0\x01t\x01\0\0\0\x03a/b\0\0\0\x01I\0\0\0\x01n\0\0\0\x017";
        assert_eq!(wrap("t", Some("a/b"), &headers), expected[..]);
    }
}
