//! Encodes a message's metadata for a plain weida peer, and decodes it.
//!
//! The metadata travels in the frame header: topic, content type and trace context in the
//! protocol's own fields, and the rest under extension keys. See `docs/internals/wire-protocol.md`.

use std::borrow::Cow;
use std::num::NonZeroU64;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;
use weida::extension_keys::{
    ARRIVAL, DELIVERY_COUNT, HEADER_TYPES, HEADERS, HOPS, LABEL, LIFETIME, MESSAGE_ID, VIA,
};
use weida::{
    ExtensionItem, ExtensionValue, ExtensionsBuf, IncomingMeta, TraceContext, TransferMeta,
};
use weida_broker::{Codec, Outgoing, ProducerSequence, RefusalAction};
use weida_core::topic::MAX_TOPIC_BYTES;
use weida_core::trace::MAX_TRACESTATE_BYTES;
use weida_engine::adapter::RouteSpec;
use weida_engine::message::header_value;
use weida_engine::message::identity::CLIENT_ID_HEADERS;
use weida_engine::message::limits::MAX_CONTENT_TYPE_BYTES;
use weida_engine::message::reserved::SUBSCRIPTION_HEADER;
use weida_engine::{
    Delivery, DropCause, Envelope, GatewayId, HeaderType, Headers, Outcome, Reply, SessionRef,
    Topic, Trace, Via, WEIDA,
};

use super::topic::{destination_topic, shorten};
use crate::errors::SendFailure;
use crate::origin;
use crate::origin::Origin;

const MAX_LABEL_BYTES: usize = 128;
/// Maximum number of message headers in a frame header. An extension list has at most 64 items, and
/// each header takes two.
const MAX_FRAME_HEADERS: usize = 32;
/// The space left in a 16 KiB frame header if all its other fields are at their maximum.
const MAX_FRAME_HEADER_BYTES: usize = 13 << 10;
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
    /// Rejects a message that has no valid topic at the destination, or does not fit.
    pub(crate) fn encode(&mut self, envelope: &Envelope) -> Result<TransferMeta, SendFailure> {
        let topic = destination_topic(self.config, envelope)?;
        self.encode_with_topic(envelope, topic)
    }

    /// Like [`encode`](Self::encode), with the fields by which the receiver recognizes a repeat.
    pub(crate) fn encode_push(&mut self, delivery: &Delivery) -> Result<TransferMeta, SendFailure> {
        let mut meta = self.encode(&delivery.envelope)?;
        set_id(&mut meta, &delivery.envelope);
        if delivery.attempt > 0 {
            let count = u64::from(delivery.attempt) + 1;
            insert(&mut meta.extensions, DELIVERY_COUNT, count);
        }
        Ok(meta)
    }

    pub(crate) fn encode_with_topic(
        &mut self,
        envelope: &Envelope,
        topic: String,
    ) -> Result<TransferMeta, SendFailure> {
        let origin = self.origin_extensions(envelope);
        let meta = encode(envelope, Some(topic), origin);
        let mut meta = meta.ok_or_else(|| gateway_required_failure(envelope))?;
        set_arrival(&mut meta, envelope);
        Ok(meta)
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
        let size = envelope.payload.len()
            + envelope.topic.as_str().len()
            + envelope.headers.bytes()
            + envelope.content_type.as_deref().map_or(0, str::len);
        u32::try_from(size).unwrap_or(u32::MAX)
    }

    fn received_at(envelope: &Envelope) -> Instant {
        envelope.received_at
    }

    fn decode(meta: &IncomingMeta, now: Instant) -> Envelope {
        decode(meta, now)
    }

    fn set_payload(envelope: &mut Envelope, payload: Bytes) {
        envelope.payload = payload;
    }

    /// Encodes a message in a queue, which already has its destination topic.
    fn encode(envelope: &Envelope) -> Option<Outgoing> {
        // The queue calls this for each delivery to a peer, and for no other purpose.
        weida_engine::traffic::mark_interactive();
        let topic = Some(envelope.topic.as_str()).filter(|topic| !topic.is_empty());
        let origin = encode_origin(&envelope.via, listener(&envelope.session));
        let mut meta = encode(envelope, topic.map(str::to_owned), origin)?;
        set_arrival(&mut meta, envelope);
        set_id(&mut meta, envelope);
        Some(Outgoing::new(meta, envelope.payload.clone()))
    }

    fn expires_at(envelope: &Envelope) -> Option<Instant> {
        envelope.deadline()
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

/// Returns `None` if the metadata does not fit a frame header.
fn encode(
    envelope: &Envelope,
    topic: Option<String>,
    extensions: ExtensionsBuf,
) -> Option<TransferMeta> {
    let trace = envelope.trace.as_deref();
    let mut meta = TransferMeta {
        trace: trace.and_then(|trace| TraceContext::parse_traceparent(&trace.parent).ok()),
        // W3C Trace Context 3.3.1.5 lets a relay drop state beyond this size.
        tracestate: trace
            .and_then(|trace| trace.state.clone())
            .filter(|state| state.len() <= MAX_TRACESTATE_BYTES),
        extensions,
        ..TransferMeta::default()
    };
    Origin::of(envelope, topic.as_deref().unwrap_or_default()).write(&mut meta);
    let mut headers = origin::outgoing_headers(envelope);
    if !fits_frame(&headers) {
        // The client ID gives way. The principal does not, or a client could hide it.
        let mut own = Headers::clone(&headers);
        own.retain(|name, _| !CLIENT_ID_HEADERS.contains(&name));
        if fits_frame(&own) {
            headers = Cow::Owned(own);
        }
    }
    set_fields(&mut meta, topic, envelope.content_type.as_deref(), &headers)?;
    if let Some(at) = envelope.expires_at {
        let lifetime = at.saturating_duration_since(Instant::now());
        // Round up, so that a message that has not expired does not arrive with a lifetime
        // of 0.
        let millis = u64::try_from(lifetime.as_micros().div_ceil(1000)).unwrap_or(u64::MAX);
        insert(&mut meta.extensions, LIFETIME, millis);
    }
    Some(meta)
}

fn set_fields(
    meta: &mut TransferMeta,
    topic: Option<String>,
    content_type: Option<&str>,
    headers: &Headers,
) -> Option<()> {
    let headers = &*encode_binary_values(headers)?;
    let fits = topic
        .as_ref()
        .is_none_or(|topic| topic.len() <= MAX_TOPIC_BYTES)
        && content_type.is_none_or(|text| text.len() <= MAX_CONTENT_TYPE_BYTES)
        && fits_frame(headers);
    if !fits {
        return None;
    }
    meta.topic = topic;
    meta.content_type = content_type.map(str::to_owned);
    insert_headers(&mut meta.extensions, headers);
    Some(())
}

/// Gives bytes that are not text their [encoded](header_value) form, because a program sees a value
/// without its type.
fn encode_binary_values(headers: &Headers) -> Option<Cow<'_, Headers>> {
    let is_binary = |value_type| value_type == HeaderType::BINARY;
    if !headers
        .iter_typed()
        .any(|(.., value_type)| is_binary(value_type))
    {
        return Some(Cow::Borrowed(headers));
    }
    let mut encoded = Headers::new();
    for (name, value, value_type) in headers.iter_typed() {
        let text = header_value::to_text(value, value_type, |_| true);
        // Other values keep their type, which a gateway could not restore.
        let pushed = if header_value::from_text(&text) == (value, value_type) {
            encoded.push(name, text)
        } else {
            encoded.push_typed(name, value, value_type)
        };
        pushed.ok()?;
    }
    Some(Cow::Owned(encoded))
}

/// Encodes a reply's metadata, if it fits a frame header.
pub(crate) fn encode_reply(reply: &Reply) -> Option<TransferMeta> {
    let mut meta = TransferMeta::default();
    set_fields(
        &mut meta,
        None,
        reply.content_type.as_deref(),
        &reply.headers,
    )?;
    Some(meta)
}

/// Adds the time at which the first gateway received the message.
fn set_arrival(meta: &mut TransferMeta, envelope: &Envelope) {
    insert(&mut meta.extensions, ARRIVAL, envelope.arrival_nanos());
}

fn set_id(meta: &mut TransferMeta, envelope: &Envelope) {
    insert(&mut meta.extensions, MESSAGE_ID, &*envelope.id.to_string());
}

fn fits_frame(headers: &Headers) -> bool {
    headers.len() <= MAX_FRAME_HEADERS && headers.bytes() <= MAX_FRAME_HEADER_BYTES
}

/// Returns the failure for a message whose metadata does not fit a frame header.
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
                let (value, value_type) = match HeaderType::from_code(*code) {
                    HeaderType::TEXT => header_value::from_text(value),
                    value_type => (*value, value_type),
                };
                // This cannot fail, because a frame header is far smaller than the size limit for
                // message headers.
                let _: Result<(), _> = origin::add_header(&mut envelope, name, value, value_type);
            }
        }
    }
    origin::decode(&mut envelope, meta);
    envelope
}
