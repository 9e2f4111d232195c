//! Converts the sections of an AMQP 1.0 message to an envelope's headers and back.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::{Bytes, BytesMut};
use tokio::time::Instant;
use weida_bridge::reserved::{HeaderDirection, is_protocol_field, is_reserved};
use weida_bridge::{
    Ack, AckAction, DeliveryClass, DropCause, Envelope, HeaderNames, HeaderType, Headers,
    HeadersError, Outcome, Refusal, Reply, RequestFailure, Route, Template, Topic, Trace, Via,
};
use weida_core::TraceContext;
use weida_core::trace::fit_tracestate;

use crate::amqp10::codec::{
    Condition, DeliveryState, ErrorBody, Message, MessageProperties, Section, Value,
};
use crate::metrics::DroppedHeaders;
use crate::names::{ERROR, PEER, VIA, is_forged, outcome_of_error};
use crate::text::{LEGACY_TYPE_PREFIX, base64url, from_base64url};

const MESSAGE_ID: &str = "message-id";
const CONTENT_ENCODING: &str = "content-encoding";
const DURABLE: &str = "amqp.durable";
const PRIORITY: &str = "amqp.priority";
const GROUP_ID: &str = "amqp.group-id";
/// The content type of a payload that is an AMQP-encoded value.
pub(super) const ENCODED_CONTENT_TYPE: &str = "application/vnd.amqp.value";

/// Maps an incoming message's properties and body into an envelope.
pub(super) struct PropertyMapper<'a> {
    /// Whether a string or binary `amqp-value` body becomes its plain bytes.
    pub(super) text_body: bool,
    /// Headers that describe the client.
    pub(super) client_headers: &'a [(&'static str, &'a str)],
    /// The headers that the route removes.
    pub(super) removed_headers: &'a HeaderNames,
    /// Whether the sender's loop-detection header is kept. Clients of a listener could forge one.
    pub(super) trusts_via: bool,
}

impl PropertyMapper<'_> {
    /// Fills an envelope with everything but its topic.
    ///
    /// # Errors
    /// Fails if the headers are too large.
    pub(super) fn fill(
        self,
        message: &Message,
        envelope: &mut Envelope,
    ) -> Result<DroppedHeaders, HeadersError> {
        let mut dropped = DroppedHeaders::default();
        let (payload, encoded) = extract_payload(&message.body, self.text_body);
        envelope.payload = payload;
        let properties = &message.properties;
        envelope.content_type = match encoded {
            true => Some(ENCODED_CONTENT_TYPE.into()),
            false => properties.content_type.clone(),
        };
        envelope.expires_at = expiry_time(message, envelope.received_at);
        let is_removed =
            |name: &str| !self.removed_headers.is_empty() && self.removed_headers.contains(name);
        let headers = &mut envelope.headers;
        let header = &message.header;
        for (name, value) in [
            (
                CONTENT_ENCODING,
                properties.content_encoding.as_deref().map(str::to_owned),
            ),
            (DURABLE, header.durable.then(|| "1".to_owned())),
            (
                PRIORITY,
                header.priority.map(|priority| priority.to_string()),
            ),
            (GROUP_ID, properties.group_id.as_deref().map(str::to_owned)),
        ] {
            if let Some(value) = value.filter(|_| !is_removed(name)) {
                headers.push(name, value)?;
            }
        }
        let typed = |headers: &mut Headers, name: &str, value: &Value| {
            let (text, value_type) = to_text(value);
            headers.push_typed(name, text, value_type)
        };
        if properties.message_id != Value::Null && !is_removed(MESSAGE_ID) {
            typed(headers, MESSAGE_ID, &properties.message_id)?;
        }
        let (mut parent, mut state) = (None, None);
        let pairs = match &message.application_properties {
            Value::Map(pairs) => &**pairs,
            _ => &[],
        };
        for (name, value) in pairs {
            let Some(name) = name.as_text() else {
                dropped.others += 1;
                continue;
            };
            match (name, value.as_text()) {
                (VIA, Some(text)) if self.trusts_via => {
                    envelope.via = Via::parse(text).unwrap_or_default()
                }
                (VIA, _) => dropped.reserved += 1,
                ("traceparent", Some(text)) if TraceContext::parse_traceparent(text).is_ok() => {
                    parent = Some(text.to_owned());
                }
                ("tracestate", Some(text)) => {
                    state = fit_tracestate(text).map(str::to_owned);
                }
                _ if is_forged(name) => dropped.reserved += 1,
                _ if is_removed(name) => {}
                _ => typed(headers, name, value)?,
            }
        }
        envelope.trace = parent.map(|parent| Box::new(Trace { parent, state }));
        // These sections apply to one hop only.
        for section in [&message.delivery_annotations, &message.footer] {
            dropped.others += u64::from(*section != Value::Null);
        }
        // Informational headers are added last, and are omitted if the sender's own use up the
        // limit.
        let to = properties.to.as_deref();
        let reply_to = properties.reply_to.as_deref();
        let client_headers = self
            .client_headers
            .iter()
            .map(|(name, value)| (*name, Some(*value)));
        for (name, value) in [("amqp.to", to), ("amqp.reply-to", reply_to)]
            .into_iter()
            .chain(client_headers)
        {
            if let Some(value) = value.filter(|_| !is_removed(name)) {
                let _: Result<(), HeadersError> = headers.push(name, value);
            }
        }
        Ok(dropped)
    }
}

/// Returns the payload, and whether it is AMQP-encoded.
fn extract_payload(sections: &[Section], text_body: bool) -> (Bytes, bool) {
    match sections {
        [] => (Bytes::new(), false),
        // The common case is not copied.
        [Section::Data(bytes)] => (bytes.clone(), false),
        [Section::Value(Value::Binary(bytes), _)] if text_body => (bytes.clone(), false),
        [Section::Value(Value::String(text), _)] if text_body => {
            (Bytes::copy_from_slice(text.as_bytes()), false)
        }
        sections => {
            let encoded = !matches!(sections.first(), Some(Section::Data(_)));
            let mut payload = BytesMut::new();
            for section in sections {
                match section {
                    Section::Data(bytes) | Section::Value(_, bytes) | Section::Sequence(bytes) => {
                        payload.extend_from_slice(bytes);
                    }
                }
            }
            (payload.freeze(), encoded)
        }
    }
}

/// Returns the earlier of the expiry times from `ttl` and `absolute-expiry-time`.
fn expiry_time(message: &Message, now: Instant) -> Option<Instant> {
    let ttl = message.header.ttl_millis;
    let ttl = ttl.map(|millis| Duration::from_millis(millis.into()));
    let until = message.properties.absolute_expiry_time;
    let until = until.and_then(|millis| u64::try_from(millis).ok());
    let until = until.map(|millis| {
        let wall_clock = SystemTime::now().duration_since(UNIX_EPOCH);
        Duration::from_millis(millis).saturating_sub(wall_clock.unwrap_or_default())
    });
    let remaining = ttl.into_iter().chain(until).min()?;
    now.checked_add(remaining)
}

/// Builds the AMQP message for an envelope.
pub(super) fn from_envelope(
    envelope: &Envelope,
    subject: &str,
    delivery_count: u32,
    now: Instant,
) -> Message {
    let mut message = from_headers(&envelope.headers, envelope.payload.clone());
    message.properties.subject = (!subject.is_empty()).then(|| subject.into());
    message.properties.content_type = envelope.content_type.clone();
    message.header.delivery_count = delivery_count;
    message.header.ttl_millis = envelope.expires_at.map(|at| {
        let remaining = at.saturating_duration_since(now).as_millis().max(1);
        u32::try_from(remaining).unwrap_or(u32::MAX)
    });
    let mut push =
        |name: &str, value: &str| add_property(&mut message, name, Value::String(value.into()));
    if let Some(trace) = &envelope.trace {
        push("traceparent", &trace.parent);
        if let Some(state) = &trace.state {
            push("tracestate", state);
        }
    }
    if let Some(peer) = envelope.peer_text() {
        push(PEER, &peer);
    }
    if !envelope.via.is_empty() {
        push(VIA, &envelope.via.to_string());
    }
    message
}

/// Converts a responder's reply to the outcome of the request.
pub(super) fn to_outcome(mut reply: Message, max_bytes: usize) -> Outcome {
    // Another gateway reports a failed request with this property.
    let error = reply.application_properties.get(ERROR);
    if let Some(error) = error.and_then(Value::as_text) {
        return outcome_of_error(error);
    }
    // The reply's addressing is of no use to the requester.
    let properties = &mut reply.properties;
    (properties.to, properties.reply_to) = (None, None);
    properties.message_id = Value::Null;
    let no_headers = HeaderNames::default();
    let mapper = PropertyMapper {
        text_body: false,
        client_headers: &[],
        removed_headers: &no_headers,
        trusts_via: false,
    };
    let mut envelope = Envelope::new(Topic::default(), Bytes::new(), Instant::now());
    // Keep as many headers as fit.
    let _: Result<DroppedHeaders, HeadersError> = mapper.fill(&reply, &mut envelope);
    if envelope.payload.len() > max_bytes {
        return Outcome::Refused(Refusal::TooLarge);
    }
    Outcome::Reply(Box::new(Reply {
        payload: envelope.payload,
        content_type: envelope.content_type,
        headers: envelope.headers,
        ..Reply::default()
    }))
}

/// Builds the AMQP message for a reply.
fn from_reply(reply: &Reply, correlation: &Value) -> Message {
    let mut message = from_headers(&reply.headers, reply.payload.clone());
    message.properties.content_type = reply.content_type.clone();
    message.properties.correlation_id = correlation.clone();
    if let Some(peer) = &reply.peer {
        add_property(&mut message, PEER, Value::String(peer.to_string().into()));
    }
    message
}

/// Builds the empty reply that reports a failed request.
fn error_reply(error: &str, correlation: &Value) -> Message {
    let mut message = from_headers(&Headers::new(), Bytes::new());
    message.properties.correlation_id = correlation.clone();
    add_property(&mut message, ERROR, Value::String(error.into()));
    message
}

fn add_property(message: &mut Message, name: &str, value: Value) {
    let pair = (Value::String(name.into()), value);
    match &mut message.application_properties {
        Value::Map(pairs) => pairs.push(pair),
        absent => *absent = Value::Map(vec![pair]),
    }
}

fn from_headers(headers: &Headers, payload: Bytes) -> Message {
    let mut message = Message {
        body: vec![Section::Data(payload)],
        ..Message::default()
    };
    // Earlier versions stored and sent each header's type as a separate header.
    let has_legacy_types = headers
        .iter()
        .any(|(name, _)| name.starts_with(LEGACY_TYPE_PREFIX));
    for (name, value, value_type) in headers.iter_typed() {
        let typed = || {
            let tag = has_legacy_types
                .then(|| headers.get(&format!("{LEGACY_TYPE_PREFIX}{name}")))
                .flatten();
            let code = tag
                .and_then(|tag| tag.bytes().next())
                .unwrap_or_else(|| value_type.code());
            from_text(value, code).unwrap_or_else(|| Value::String(value.into()))
        };
        match name {
            CONTENT_ENCODING => message.properties.content_encoding = Some(value.into()),
            MESSAGE_ID => message.properties.message_id = typed(),
            GROUP_ID => message.properties.group_id = Some(value.into()),
            DURABLE => message.header.durable = value == "1",
            PRIORITY => message.header.priority = value.parse().ok(),
            _ if is_reserved(name, HeaderDirection::External) || is_protocol_field(name) => {}
            _ => add_property(&mut message, name, typed()),
        }
    }
    message
}

/// The address and correlation ID for the reply to a request.
#[derive(Debug)]
pub(super) struct ReplyTo {
    pub(super) address: Box<str>,
    correlation: Value,
}

impl ReplyTo {
    /// Returns `None` if the request has no reply address.
    pub(super) fn from_request(request: &MessageProperties) -> Option<Self> {
        Some(Self {
            address: request.reply_to.clone()?,
            correlation: match &request.correlation_id {
                Value::Null => request.message_id.clone(),
                correlation => correlation.clone(),
            },
        })
    }

    /// Encodes the reply, or an empty message with the reason for the failure.
    pub(super) fn encode(&self, outcome: &Outcome) -> Bytes {
        encode_message(&match outcome {
            Outcome::Reply(reply) => from_reply(reply, &self.correlation),
            failed => error_reply(RequestFailure::of(failed).as_str(), &self.correlation),
        })
    }
}

pub(super) fn encode_message(message: &Message) -> Bytes {
    let mut encoded = BytesMut::with_capacity(message.body_bytes() + 256);
    message.encode(&mut encoded);
    encoded.freeze()
}

/// Returns whether a message that may have been processed must not be sent again.
pub(super) fn must_not_resend(route: &Route, envelope: &Envelope) -> bool {
    route.is_request || route.delivery == DeliveryClass::AtMostOnce || envelope.at_most_once
}

/// Lifts the limit of 255 bytes that routing keys have and subjects do not.
pub(super) fn allow_long_subjects(route: &mut Route) {
    if let Ok(template) = Template::parse(route.topic.as_str(), &route.topic.syntax().unbounded()) {
        route.topic = template;
    }
}

/// Converts a route's acknowledgement into the disposition for the message's sender.
pub(super) fn disposition(ack: &Ack) -> DeliveryState {
    match ack.action {
        AckAction::Acknowledge => DeliveryState::Accepted,
        AckAction::Requeue => DeliveryState::Released,
        AckAction::Reject => rejected(match &ack.outcome {
            Outcome::Refused(refusal) => refusal.cause(),
            Outcome::Dropped(cause) | Outcome::DeadLettered(cause) => *cause,
            Outcome::Expired => DropCause::Expired,
            outcome if outcome.had_no_subscribers() => DropCause::NoSubscriber,
            _ => DropCause::RefusedByDestination,
        }),
    }
}

/// Returns the `rejected` outcome with the error condition for `cause`.
pub(super) fn rejected(cause: DropCause) -> DeliveryState {
    let condition = match cause {
        DropCause::Unroutable | DropCause::NoSubscriber => Condition::NotFound,
        DropCause::NotAuthorized => Condition::UnauthorizedAccess,
        // Not `resource-limit-exceeded`, which asks a sender to retry.
        DropCause::TooLarge | DropCause::HeadersTooLarge => Condition::MessageSizeExceeded,
        DropCause::StoreFull | DropCause::QueueFull | DropCause::RateLimited => {
            Condition::ResourceLimitExceeded
        }
        DropCause::BadName | DropCause::NameTooLong => Condition::InvalidField,
        DropCause::BadPayload => Condition::DecodeError,
        _ => Condition::PreconditionFailed,
    };
    DeliveryState::Rejected(Some(ErrorBody::new(condition, cause.as_str())))
}

/// Describes a peer's disposition of a message that it did not accept, including its error.
pub(super) fn describe(state: Option<&DeliveryState>) -> String {
    match state {
        Some(DeliveryState::Rejected(Some(error))) => match &error.description {
            Some(text) => format!("rejected the message: {}: {text}", error.condition),
            None => format!("rejected the message: {}", error.condition),
        },
        Some(DeliveryState::Rejected(None)) => "rejected the message without an error".to_owned(),
        Some(DeliveryState::Released) => "released the message".to_owned(),
        Some(DeliveryState::Modified {
            delivery_failed,
            undeliverable_here,
        }) => format!(
            "returned the message as modified (delivery-failed: {delivery_failed}, \
             undeliverable-here: {undeliverable_here})"
        ),
        _ => "settled the message without an outcome".to_owned(),
    }
}

/// Returns the text and type of a value. Type letters shared with 0-9-1 have the same meaning.
fn to_text(value: &Value) -> (String, HeaderType) {
    let (text, letter) = match value {
        Value::String(text) => return (text.to_string(), HeaderType::TEXT),
        Value::Null => (String::new(), b'V'),
        Value::Boolean(value) => (value.to_string(), b't'),
        Value::Byte(value) => (value.to_string(), b'b'),
        Value::Ubyte(value) => (value.to_string(), b'B'),
        Value::Short(value) => (value.to_string(), b's'),
        Value::Ushort(value) => (value.to_string(), b'u'),
        Value::Int(value) => (value.to_string(), b'I'),
        Value::Uint(value) => (value.to_string(), b'i'),
        Value::Long(value) => (value.to_string(), b'l'),
        Value::Ulong(value) => (value.to_string(), b'L'),
        Value::Float(value) => (value.to_string(), b'f'),
        Value::Double(value) => (value.to_string(), b'd'),
        Value::Char(value) => (value.to_string(), b'c'),
        Value::Timestamp(value) => (value.to_string(), b'M'),
        Value::Uuid(value) => (base64url(value), b'U'),
        Value::Binary(value) => (base64url(value), b'x'),
        Value::Symbol(value) => (value.to_string(), b'y'),
        // Kept in encoded form and never restored, because application properties must be simple
        // values.
        Value::Decimal(_)
        | Value::List(_)
        | Value::Map(_)
        | Value::Array(_)
        | Value::Described(_) => (base64url(&value.to_bytes()), b'E'),
    };
    (text, HeaderType::from_code(letter))
}

fn from_text(text: &str, letter: u8) -> Option<Value> {
    Some(match letter {
        b'V' => Value::Null,
        b't' => Value::Boolean(text.parse().ok()?),
        b'b' => Value::Byte(text.parse().ok()?),
        b'B' => Value::Ubyte(text.parse().ok()?),
        b's' => Value::Short(text.parse().ok()?),
        b'u' => Value::Ushort(text.parse().ok()?),
        b'I' => Value::Int(text.parse().ok()?),
        b'i' => Value::Uint(text.parse().ok()?),
        b'l' => Value::Long(text.parse().ok()?),
        b'L' => Value::Ulong(text.parse().ok()?),
        b'f' => Value::Float(text.parse().ok()?),
        b'd' => Value::Double(text.parse().ok()?),
        b'c' => Value::Char(text.parse().ok()?),
        b'M' => Value::Timestamp(text.parse().ok()?),
        b'T' => Value::Timestamp(text.parse::<i64>().ok()?.checked_mul(1000)?),
        b'U' => Value::Uuid(from_base64url(text)?.try_into().ok()?),
        b'x' | b'S' => Value::Binary(from_base64url(text)?.into()),
        b'y' => Value::Symbol(text.into()),
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    static NO_HEADERS: std::sync::LazyLock<HeaderNames> =
        std::sync::LazyLock::new(HeaderNames::default);

    fn convert(message: &Message, text_body: bool) -> (Envelope, DroppedHeaders) {
        let mut envelope = Envelope::new(Topic::default(), Bytes::new(), Instant::now());
        let mapper = PropertyMapper {
            text_body,
            client_headers: &[],
            removed_headers: &NO_HEADERS,
            trusts_via: true,
        };
        let dropped = mapper.fill(message, &mut envelope).unwrap();
        (envelope, dropped)
    }

    /// Properties and their types survive a route between two AMQP clients.
    #[test]
    fn properties_and_types_round_trip() {
        let pair = |name: &str, value| (Value::String(name.into()), value);
        let mut sent = Message {
            application_properties: Value::Map(vec![
                pair("site", Value::String("7".into())),
                pair("count", Value::Int(-5)),
                pair("id", Value::Uuid([7; 16])),
                pair("when", Value::Timestamp(1_700_000_000_123)),
            ]),
            body: vec![Section::Data(Bytes::from_static(b"payload"))],
            ..Message::default()
        };
        sent.properties.message_id = Value::Ulong(42);
        sent.properties.content_type = Some("text/plain".into());
        sent.properties.subject = Some("eu.new".into());
        sent.header.durable = true;
        let (envelope, dropped) = convert(&sent, false);
        assert_eq!(
            (&*envelope.payload, dropped),
            (&b"payload"[..], DroppedHeaders::default())
        );
        assert_eq!(envelope.headers.get("count"), Some("-5"));
        let restored = from_envelope(&envelope, "eu.new", 0, envelope.received_at);
        assert_eq!(restored, sent);
    }

    #[test]
    fn types_stored_as_separate_headers_are_restored() {
        let mut headers = Headers::new();
        headers.push("count", "-5").unwrap();
        headers.push("amqp.t.count", "I").unwrap();
        let expected = Value::Map(vec![(Value::String("count".into()), Value::Int(-5))]);
        assert_eq!(
            from_headers(&headers, Bytes::new()).application_properties,
            expected
        );
    }

    /// Qpid Proton and RabbitMQ send text as an `amqp-value`.
    #[test]
    fn value_body_is_text_only_if_configured() {
        let value = Value::String("hi".into());
        let encoded = Bytes::from(value.to_bytes());
        let message = Message {
            body: vec![Section::Value(value, encoded.clone())],
            ..Message::default()
        };
        let (text, _) = convert(&message, true);
        assert_eq!((&*text.payload, text.content_type), (&b"hi"[..], None));
        let (raw, _) = convert(&message, false);
        assert_eq!(raw.payload, encoded);
        assert_eq!(raw.content_type.as_deref(), Some(ENCODED_CONTENT_TYPE));
    }

    #[test]
    fn reserved_properties_are_removed_and_counted() {
        let pair = |name: &str| (Value::String(name.into()), Value::String("x".into()));
        let message = Message {
            application_properties: Value::Map(vec![pair("x-weida-peer"), pair("ok")]),
            delivery_annotations: Value::Map(Vec::new()),
            ..Message::default()
        };
        let (envelope, dropped) = convert(&message, false);
        let expected = DroppedHeaders {
            reserved: 1,
            others: 1,
        };
        assert_eq!(dropped, expected);
        assert_eq!(envelope.headers.iter().collect::<Vec<_>>(), [("ok", "x")]);
    }

    #[test]
    fn error_property_is_not_a_reply() {
        let outcome_for = |error: Option<&str>, payload: &'static [u8]| {
            let text = |text: &str| Value::String(text.into());
            let pairs = error.map(|error| vec![(text(ERROR), text(error))]);
            let mut message = Message {
                application_properties: pairs.map_or(Value::Null, Value::Map),
                body: vec![Section::Data(Bytes::from_static(payload))],
                ..Message::default()
            };
            message.properties.to = Some("/queues/mine".into());
            to_outcome(message, 10)
        };
        let absent = Outcome::Dropped(DropCause::NoSubscriber);
        assert_eq!(outcome_for(Some("unknown-endpoint"), b""), absent);
        assert_eq!(outcome_for(Some("no-reply"), b""), Outcome::Indeterminate);
        let long = outcome_for(None, b"12345678901");
        assert_eq!(long, Outcome::Refused(Refusal::TooLarge));
        let Outcome::Reply(reply) = outcome_for(None, b"4.2") else {
            panic!("expected a reply");
        };
        assert_eq!(
            (&*reply.payload, reply.headers.iter().count()),
            (&b"4.2"[..], 0)
        );
    }
}
