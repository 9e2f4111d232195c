//! The encoding of messages and replies on a link. See
//! `docs/internals/wire-protocol.md#link-messages`.

use bytes::{BufMut, Bytes, BytesMut};
use tokio::time::Instant;
use weida::{Fingerprint, PeerIdentity, TraceContext};
use weida_core::trace::MAX_TRACESTATE_BYTES;
use weida_engine::message::limits::{MAX_HEADERS_BYTES, MAX_VIA};
use weida_engine::{
    Envelope, GatewayId, HeaderType, Reply, RequestFailure, Resent, Topic, Trace, Via, WEIDA,
};

use super::fields::{Fields, Malformed, PutFields};
use crate::origin::{self, MAX_HOPS, Origin};

/// MQTT's longest topic, with every byte escaped.
pub(crate) const MAX_LINK_TOPIC_BYTES: usize = 3 << 16;

const MAX_TEXT_BYTES: usize = 64 << 10;

/// The most bytes in front of a payload.
pub(super) const MAX_HEAD_BYTES: usize = MAX_LINK_TOPIC_BYTES + MAX_HEADERS_BYTES + MAX_TEXT_BYTES;

// The flags of a message. Most of them announce a field.
const VIA: u8 = 1;
const HEADERS: u8 = 1 << 1;
const CONTENT_TYPE: u8 = 1 << 2;
const TRACE: u8 = 1 << 3;
const SENDERS: u8 = 1 << 4;
const ORIGINAL_TOPIC: u8 = 1 << 5;
/// The original topic is the topic with `/` in place of `.`.
const SLASHED_TOPIC: u8 = 1 << 6;
const SEVERAL_REPLIES: u8 = 1 << 7;

/// A message or reply that is ready to be sent.
#[derive(Clone, Debug, Default)]
pub(crate) struct Encoded {
    pub(super) head: Bytes,
    pub(crate) payload: Bytes,
    /// Messages with the same key arrive in order.
    pub(crate) key: Option<u64>,
    pub(super) arrival: u64,
    pub(super) expires_at: Option<Instant>,
    /// When the sender of a request stops waiting, or the `timeout` of a message ends.
    pub(crate) deadline: Option<Instant>,
}

impl Encoded {
    pub(crate) const fn len(&self) -> usize {
        self.head.len() + self.payload.len()
    }
}

/// Returns whether a resynchronization could send this message again.
pub(crate) fn is_state(envelope: &Envelope) -> bool {
    Resent::of(envelope).is_some() || envelope.headers.get("mqtt.retain") == Some("1")
}

/// Encodes a message with its destination `topic`. `buffer` saves an allocation per message.
pub(crate) fn encode(envelope: &Envelope, topic: &str, key: u64, buffer: &mut BytesMut) -> Encoded {
    if buffer.capacity() < 256 {
        buffer.reserve(4 << 10);
    }
    let origin = Origin::of(envelope, topic);
    let headers = origin::outgoing_headers(envelope);
    let mut flags = 0;
    buffer.put_u8(flags);
    if !envelope.via.is_empty() {
        flags |= VIA;
        buffer.put_number(8 * envelope.via.len() as u64);
        for id in envelope.via.as_slice() {
            buffer.put_slice(&id.0);
        }
    }
    if !headers.is_empty() {
        flags |= HEADERS;
        buffer.put_number(headers.len() as u64);
        for (name, value, kind) in headers.iter_typed() {
            buffer.put_u8(kind.code());
            buffer.put_string(name);
            buffer.put_string(value);
        }
    }
    if let Some(content_type) = &envelope.content_type {
        flags |= CONTENT_TYPE;
        buffer.put_string(&**content_type);
    }
    if let Some(trace) = &envelope.trace {
        flags |= TRACE;
        buffer.put_string(&trace.parent);
        buffer.put_u8(trace.state.is_some().into());
        buffer.put_string(trace.state.as_deref().unwrap_or_default());
    }
    if !origin.senders.is_empty() {
        flags |= SENDERS;
        buffer.put_number(32 * origin.senders.len() as u64);
        for key in &origin.senders {
            buffer.put_slice(key.as_bytes());
        }
        buffer.put_string(origin.principal.unwrap_or_default());
    }
    let slashed = topic
        .bytes()
        .map(|byte| if byte == b'.' { b'/' } else { byte });
    match origin.topic {
        Some(original) if slashed.eq(original.bytes()) => flags |= SLASHED_TOPIC,
        Some(original) => {
            flags |= ORIGINAL_TOPIC;
            buffer.put_string(original);
        }
        None => {}
    }
    if envelope.accepts_several_replies {
        flags |= SEVERAL_REPLIES;
    }
    buffer.put_string(topic);
    buffer[0] = flags;
    Encoded {
        head: buffer.split().freeze(),
        payload: envelope.payload.clone(),
        key: Some(key),
        arrival: envelope.arrival_nanos(),
        expires_at: envelope.expires_at,
        deadline: envelope.deliver_by,
    }
}

/// Decodes a message of `peer`. The payload is a slice of `bytes`.
pub(super) fn decode(
    bytes: &Bytes,
    peer: Option<PeerIdentity>,
    now: Instant,
) -> Result<Envelope, Malformed> {
    let mut envelope = Envelope::new(Topic::default(), Bytes::new(), now);
    envelope.peer = peer;
    let mut origin = Origin::default();
    let mut fields = Fields(bytes);
    let flags = fields.byte()?;
    if flags & VIA != 0 {
        let (ids, _) = fields.bytes(8 * (MAX_VIA + 1))?.as_chunks();
        // An anonymous peer is an ordinary client, whose loop marks are not trusted.
        if peer.is_some() {
            envelope.via = Via::from_received(ids.iter().copied().map(GatewayId));
        }
    }
    if flags & HEADERS != 0 {
        for _ in 0..fields.number()? {
            let kind = HeaderType::from_code(fields.byte()?);
            let name = fields.text(MAX_HEADERS_BYTES)?;
            let value = fields.text(MAX_HEADERS_BYTES)?;
            origin::add_header(&mut envelope, name, value, kind).or(Err(Malformed))?;
        }
    }
    if flags & CONTENT_TYPE != 0 {
        envelope.content_type = Some(fields.text(MAX_TEXT_BYTES)?.into());
    }
    if flags & TRACE != 0 {
        let parent = fields.text(MAX_HEADERS_BYTES)?;
        let has_state = fields.byte()? != 0;
        let state = fields.text(MAX_HEADERS_BYTES)?;
        if let Ok(parent) = TraceContext::parse_traceparent(parent) {
            let has_state = has_state && state.len() <= MAX_TRACESTATE_BYTES;
            envelope.trace = Some(Box::new(Trace {
                parent: parent.to_traceparent(),
                state: has_state.then(|| state.to_owned()),
            }));
        }
    }
    if flags & SENDERS != 0 {
        let (keys, _) = fields.bytes(32 * (MAX_HOPS + 1))?.as_chunks();
        origin.senders = keys.iter().copied().map(Fingerprint::from_bytes).collect();
        origin.principal = Some(fields.text(MAX_TEXT_BYTES)?);
    }
    if flags & ORIGINAL_TOPIC != 0 {
        origin.topic = Some(fields.text(MAX_TEXT_BYTES)?);
    }
    let topic = fields.text(MAX_LINK_TOPIC_BYTES)?;
    let slashed;
    if flags & SLASHED_TOPIC != 0 {
        slashed = topic.replace('.', "/");
        origin.topic = Some(&slashed);
    }
    origin.add_to(&mut envelope);
    envelope.topic = Topic::new(&WEIDA, topic);
    envelope.accepts_several_replies = flags & SEVERAL_REPLIES != 0;
    // The route counts only the payload's size, so a payload must not keep a large head alive.
    envelope.payload = if bytes.len() - fields.0.len() > 256 {
        Bytes::copy_from_slice(fields.0)
    } else {
        bytes.slice_ref(fields.0)
    };
    Ok(envelope)
}

/// A reply to the request with this `number`, or the end of its replies.
#[derive(Debug, PartialEq)]
pub(crate) struct Answer {
    pub(crate) number: u64,
    pub(crate) reply: Option<Box<Reply>>,
    pub(crate) is_last: bool,
}

impl Answer {
    pub(super) fn encode(self, now: Instant) -> Encoded {
        let mut head = BytesMut::new();
        head.put_number(self.number);
        head.put_u8(self.is_last.into());
        let mut payload = Bytes::new();
        if let Some(reply) = self.reply {
            let mut envelope = Envelope::new(Topic::default(), Bytes::new(), now);
            envelope.content_type = reply.content_type;
            envelope.headers = reply.headers;
            let failure = reply.failure.map_or("", RequestFailure::as_str);
            head.put(encode(&envelope, failure, 0, &mut BytesMut::with_capacity(256)).head);
            payload = reply.payload;
        }
        Encoded {
            head: head.freeze(),
            payload,
            key: Some(self.number),
            ..Encoded::default()
        }
    }

    /// Decodes an answer. Its reply is `None` also if its head is cut off or invalid.
    pub(super) fn decode(
        bytes: &Bytes,
        peer: Option<PeerIdentity>,
        now: Instant,
    ) -> Result<Self, Malformed> {
        let mut fields = Fields(bytes);
        let number = fields.number()?;
        let is_last = fields.byte()? != 0;
        let reply = decode(&bytes.slice_ref(fields.0), None, now)
            .ok()
            .map(|envelope| {
                let mut failures = RequestFailure::ALL.into_iter();
                Box::new(Reply {
                    failure: failures.find(|failure| failure.as_str() == envelope.topic.as_str()),
                    payload: envelope.payload,
                    content_type: envelope.content_type,
                    headers: envelope.headers,
                    peer,
                    ..Reply::default()
                })
            });
        Ok(Self {
            number,
            reply,
            is_last,
        })
    }
}
