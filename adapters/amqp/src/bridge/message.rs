//! Sections of a 1.0 message to metadata and back. [amqp 6]

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::{Bytes, BytesMut};
use tokio::time::Instant;
use weida_bridge::reserved::{Toward, is_of_one_protocol, is_reserved};
use weida_bridge::{
    Ack, AckAction, DeliveryClass, DropCause, Envelope, HeaderType, Meta, MetaError, MetaNames,
    NoAnswer, Outcome, Refusal, Reply, Route, Template, Topic, Trace, Via,
};
use weida_core::TraceContext;
use weida_core::trace::fit_tracestate;

use super::names::{ERROR, PEER, VIA, is_forged, outcome_of_error};
use super::text::{TAG, base64url, from_base64url};
use crate::amqp10::codec::{
    Condition, DeliveryState, ErrorBody, Message, MessageProperties, Section, Value,
};

const MESSAGE_ID: &str = "message-id";
const CONTENT_ENCODING: &str = "content-encoding";
const DURABLE: &str = "amqp.durable";
const PRIORITY: &str = "amqp.priority";
const GROUP_ID: &str = "amqp.group-id";
/// What a body that is no plain octets is called.
pub(super) const ENCODED: &str = "application/vnd.amqp.value";

/// What of a client's message crosses a route beside its name.
pub(super) struct Crossing<'a> {
    /// A body of one string or binary is taken as it reads.
    pub(super) text_body: bool,
    /// Claims about the client cross too.
    pub(super) labels: &'a [(&'static str, &'a str)],
    /// What the route leaves behind.
    pub(super) drop_meta: &'a MetaNames,
    /// Whether the sender's loop mark is kept. Clients of a listener could forge one.
    pub(super) trusts_via: bool,
}

/// What did not cross, to be counted.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(super) struct LeftOut {
    pub(super) reserved: u64,
    pub(super) others: u64,
}

impl Crossing<'_> {
    /// Fills an envelope with everything but its topic.
    ///
    /// # Errors
    /// Fails if the headers are too large.
    pub(super) fn fill(
        self,
        message: &Message,
        envelope: &mut Envelope,
    ) -> Result<LeftOut, MetaError> {
        let mut left_out = LeftOut::default();
        let (payload, encoded) = body(&message.body, self.text_body);
        envelope.payload = payload;
        let properties = &message.properties;
        envelope.content_type = match encoded {
            true => Some(ENCODED.into()),
            false => properties.content_type.clone(),
        };
        envelope.expires_at = ends_at(message, envelope.received_at);
        let stays = |name: &str| !self.drop_meta.is_empty() && self.drop_meta.contains(name);
        let meta = &mut envelope.meta;
        let header = &message.header;
        for (name, value) in [
            (
                CONTENT_ENCODING,
                properties.content_encoding.as_deref().map(str::to_owned),
            ),
            (DURABLE, header.durable.then(|| "1".to_owned())),
            (PRIORITY, header.priority.map(|it| it.to_string())),
            (GROUP_ID, properties.group_id.as_deref().map(str::to_owned)),
        ] {
            if let Some(value) = value.filter(|_| !stays(name)) {
                meta.push(name, value)?;
            }
        }
        let typed = |meta: &mut Meta, name: &str, value: &Value| {
            let (text, value_type) = spell(value);
            meta.push_typed(name, text, value_type)
        };
        if properties.message_id != Value::Null && !stays(MESSAGE_ID) {
            typed(meta, MESSAGE_ID, &properties.message_id)?;
        }
        let (mut parent, mut state) = (None, None);
        let pairs = match &message.application_properties {
            Value::Map(pairs) => &**pairs,
            _ => &[],
        };
        for (name, value) in pairs {
            let Some(name) = name.as_text() else {
                left_out.others += 1;
                continue;
            };
            match (name, value.as_text()) {
                (VIA, Some(text)) if self.trusts_via => {
                    envelope.via = Via::parse(text).unwrap_or_default()
                }
                (VIA, _) => left_out.reserved += 1,
                ("traceparent", Some(text)) if TraceContext::parse_traceparent(text).is_ok() => {
                    parent = Some(text.to_owned());
                }
                ("tracestate", Some(text)) => {
                    state = fit_tracestate(text).map(str::to_owned);
                }
                _ if is_forged(name) => left_out.reserved += 1,
                _ if stays(name) => {}
                _ => typed(meta, name, value)?,
            }
        }
        envelope.trace = parent.map(|parent| Box::new(Trace { parent, state }));
        // For one hop by definition, or written after the body for one. [N8]
        for section in [&message.delivery_annotations, &message.footer] {
            left_out.others += u64::from(*section != Value::Null);
        }
        // What only tells where the message comes from gives way to what its sender wrote.
        let to = properties.to.as_deref();
        let reply_to = properties.reply_to.as_deref();
        let labels = self
            .labels
            .iter()
            .map(|(name, value)| (*name, Some(*value)));
        for (name, value) in [("amqp.to", to), ("amqp.reply-to", reply_to)]
            .into_iter()
            .chain(labels)
        {
            if let Some(value) = value.filter(|_| !stays(name)) {
                let _: Result<(), MetaError> = meta.push(name, value);
            }
        }
        Ok(left_out)
    }
}

/// The payload, and whether it is encoded as AMQP encodes values.
fn body(sections: &[Section], text_body: bool) -> (Bytes, bool) {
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
            let mut all = BytesMut::new();
            for section in sections {
                match section {
                    Section::Data(bytes) | Section::Value(_, bytes) | Section::Sequence(bytes) => {
                        all.extend_from_slice(bytes);
                    }
                }
            }
            (all.freeze(), encoded)
        }
    }
}

/// The earlier end of the two that a message can have.
fn ends_at(message: &Message, now: Instant) -> Option<Instant> {
    let ttl = message.header.ttl_millis;
    let ttl = ttl.map(|millis| Duration::from_millis(millis.into()));
    let until = message.properties.absolute_expiry_time;
    let until = until.and_then(|millis| u64::try_from(millis).ok());
    let until = until.map(|millis| {
        let today = SystemTime::now().duration_since(UNIX_EPOCH);
        Duration::from_millis(millis).saturating_sub(today.unwrap_or_default())
    });
    let left = ttl.into_iter().chain(until).min()?;
    now.checked_add(left)
}

/// The message that a client gets.
pub(super) fn of_envelope(
    envelope: &Envelope,
    subject: &str,
    failed: u32,
    now: Instant,
) -> Message {
    let mut message = of_meta(&envelope.meta, envelope.payload.clone());
    message.properties.subject = (!subject.is_empty()).then(|| subject.into());
    message.properties.content_type = envelope.content_type.clone();
    message.header.delivery_count = failed;
    message.header.ttl_millis = envelope.expires_at.map(|at| {
        let left = at.saturating_duration_since(now).as_millis().max(1);
        u32::try_from(left).unwrap_or(u32::MAX)
    });
    let mut push = |name: &str, value: &str| add(&mut message, name, Value::String(value.into()));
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

/// What the answer of a foreign responder is to a weida requester.
pub(super) fn to_outcome(mut answer: Message, max_bytes: usize) -> Outcome {
    // Another gateway says so that it has no answer.
    let word = answer.application_properties.get(ERROR);
    if let Some(word) = word.and_then(Value::as_text) {
        return outcome_of_error(word);
    }
    // How it was addressed says nothing to the requester.
    let properties = &mut answer.properties;
    (properties.to, properties.reply_to) = (None, None);
    properties.message_id = Value::Null;
    let nothing = MetaNames::default();
    let crossing = Crossing {
        text_body: false,
        labels: &[],
        drop_meta: &nothing,
        trusts_via: false,
    };
    let mut crossed = Envelope::new(Topic::default(), Bytes::new(), Instant::now());
    // As many of its headers as there is room for.
    let _: Result<LeftOut, MetaError> = crossing.fill(&answer, &mut crossed);
    if crossed.payload.len() > max_bytes {
        return Outcome::Refused(Refusal::TooLarge);
    }
    Outcome::Reply(Box::new(Reply {
        payload: crossed.payload,
        content_type: crossed.content_type,
        meta: crossed.meta,
        ..Reply::default()
    }))
}

/// The answer that a requester gets.
fn of_reply(reply: &Reply, correlation: &Value) -> Message {
    let mut message = of_meta(&reply.meta, reply.payload.clone());
    message.properties.content_type = reply.content_type.clone();
    message.properties.correlation_id = correlation.clone();
    if let Some(peer) = &reply.peer {
        add(&mut message, PEER, Value::String(peer.to_string().into()));
    }
    message
}

/// The empty answer that says why there is none.
fn of_error(word: &str, correlation: &Value) -> Message {
    let mut message = of_meta(&Meta::new(), Bytes::new());
    message.properties.correlation_id = correlation.clone();
    add(&mut message, ERROR, Value::String(word.into()));
    message
}

fn add(message: &mut Message, name: &str, value: Value) {
    let pair = (Value::String(name.into()), value);
    match &mut message.application_properties {
        Value::Map(pairs) => pairs.push(pair),
        nothing => *nothing = Value::Map(vec![pair]),
    }
}

fn of_meta(meta: &Meta, payload: Bytes) -> Message {
    let mut message = Message {
        body: vec![Section::Data(payload)],
        ..Message::default()
    };
    // Version 0.2 stored and sent each type as a header of its own.
    let has_tags = meta.iter().any(|(name, _)| name.starts_with(TAG));
    for (name, value, value_type) in meta.iter_typed() {
        let typed = || {
            let tag = has_tags
                .then(|| meta.get(&format!("{TAG}{name}")))
                .flatten();
            let code = tag
                .and_then(|tag| tag.bytes().next())
                .unwrap_or_else(|| value_type.code());
            read(value, code).unwrap_or_else(|| Value::String(value.into()))
        };
        match name {
            CONTENT_ENCODING => message.properties.content_encoding = Some(value.into()),
            MESSAGE_ID => message.properties.message_id = typed(),
            GROUP_ID => message.properties.group_id = Some(value.into()),
            DURABLE => message.header.durable = value == "1",
            PRIORITY => message.header.priority = value.parse().ok(),
            _ if is_reserved(name, Toward::Foreign) || is_of_one_protocol(name) => {}
            _ => add(&mut message, name, typed()),
        }
    }
    message
}

/// Where the reply to a request goes.
#[derive(Debug)]
pub(super) struct ReplyTo {
    pub(super) address: Box<str>,
    correlation: Value,
}

impl ReplyTo {
    /// Returns `None` if the request has no reply address.
    pub(super) fn of(request: &MessageProperties) -> Option<Self> {
        Some(Self {
            address: request.reply_to.clone()?,
            correlation: match &request.correlation_id {
                Value::Null => request.message_id.clone(),
                correlation => correlation.clone(),
            },
        })
    }

    /// Encodes the reply, or an empty message that says why there is none.
    pub(super) fn encode(&self, outcome: &Outcome) -> Bytes {
        encoded(&match outcome {
            Outcome::Reply(reply) => of_reply(reply, &self.correlation),
            failed => of_error(NoAnswer::of(failed).as_str(), &self.correlation),
        })
    }
}

pub(super) fn encoded(message: &Message) -> Bytes {
    let mut encoded = BytesMut::with_capacity(message.body_bytes() + 256);
    message.encode(&mut encoded);
    encoded.freeze()
}

/// Returns whether a message that may have been processed must not be sent again.
pub(super) fn is_sent_once(route: &Route, envelope: &Envelope) -> bool {
    route.is_request || route.delivery == DeliveryClass::AtMostOnce || envelope.at_most_once
}

/// Lifts the limit of 255 bytes that routing keys have and subjects do not.
pub(super) fn allow_long_subjects(route: &mut Route) {
    if let Ok(template) = Template::parse(route.topic.as_str(), &route.topic.space().unbounded()) {
        route.topic = template;
    }
}

/// Returns the outcome for the sender of a message that its route has finished with.
pub(super) fn disposition(ack: &Ack) -> DeliveryState {
    match ack.action {
        AckAction::Acknowledge => DeliveryState::Accepted,
        AckAction::Requeue => DeliveryState::Released,
        AckAction::Reject => rejected(match &ack.outcome {
            Outcome::Refused(refusal) => refusal.cause(),
            Outcome::Dropped(cause) | Outcome::DeadLettered(cause) => *cause,
            Outcome::Expired => DropCause::Expired,
            outcome if outcome.reached_nobody() => DropCause::NoSubscriber,
            _ => DropCause::RefusedByDestination,
        }),
    }
}

/// Returns the `rejected` outcome with the error condition for `cause`.
pub(super) fn rejected(cause: DropCause) -> DeliveryState {
    let condition = match cause {
        DropCause::Unroutable | DropCause::NoSubscriber => Condition::NotFound,
        DropCause::NotAuthorized => Condition::UnauthorizedAccess,
        // Not `resource-limit-exceeded`, which tells a sender to try again.
        DropCause::TooLarge | DropCause::MetaTooLarge => Condition::MessageSizeExceeded,
        DropCause::StoreFull | DropCause::QueueFull | DropCause::RateLimited => {
            Condition::ResourceLimitExceeded
        }
        DropCause::BadName | DropCause::NameTooLong => Condition::InvalidField,
        DropCause::BadPayload => Condition::DecodeError,
        _ => Condition::PreconditionFailed,
    };
    DeliveryState::Rejected(Some(ErrorBody::new(condition, cause.as_str())))
}

/// Describes what a peer did with a message that it did not accept, in the peer's own words.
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

/// Returns the text and type of a value. Letters that 0-9-1 has too mean the same there.
fn spell(value: &Value) -> (String, HeaderType) {
    let (text, letter) = match value {
        Value::String(text) => return (text.to_string(), HeaderType::TEXT),
        Value::Null => (String::new(), b'V'),
        Value::Boolean(it) => (it.to_string(), b't'),
        Value::Byte(it) => (it.to_string(), b'b'),
        Value::Ubyte(it) => (it.to_string(), b'B'),
        Value::Short(it) => (it.to_string(), b's'),
        Value::Ushort(it) => (it.to_string(), b'u'),
        Value::Int(it) => (it.to_string(), b'I'),
        Value::Uint(it) => (it.to_string(), b'i'),
        Value::Long(it) => (it.to_string(), b'l'),
        Value::Ulong(it) => (it.to_string(), b'L'),
        Value::Float(it) => (it.to_string(), b'f'),
        Value::Double(it) => (it.to_string(), b'd'),
        Value::Char(it) => (it.to_string(), b'c'),
        Value::Timestamp(it) => (it.to_string(), b'M'),
        Value::Uuid(it) => (base64url(it), b'U'),
        Value::Binary(it) => (base64url(it), b'x'),
        Value::Symbol(it) => (it.to_string(), b'y'),
        // Kept as they came, and written back by nobody: a client's application properties are simple values.
        Value::Decimal(_)
        | Value::List(_)
        | Value::Map(_)
        | Value::Array(_)
        | Value::Described(_) => (base64url(&value.to_bytes()), b'E'),
    };
    (text, HeaderType::from_code(letter))
}

fn read(text: &str, letter: u8) -> Option<Value> {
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

    static NOTHING: std::sync::LazyLock<MetaNames> = std::sync::LazyLock::new(MetaNames::default);

    fn cross(message: &Message, text_body: bool) -> (Envelope, LeftOut) {
        let mut envelope = Envelope::new(Topic::default(), Bytes::new(), Instant::now());
        let crossing = Crossing {
            text_body,
            labels: &[],
            drop_meta: &NOTHING,
            trusts_via: true,
        };
        let left_out = crossing.fill(message, &mut envelope).unwrap();
        (envelope, left_out)
    }

    /// From one client to another across weida: what the first wrote arrives as it was, its types too.
    #[test]
    fn amqp_6_sections_cross_and_come_back() {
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
        let (crossed, left_out) = cross(&sent, false);
        assert_eq!(
            (&*crossed.payload, left_out),
            (&b"payload"[..], LeftOut::default())
        );
        assert_eq!(crossed.meta.get("count"), Some("-5"));
        let back = of_envelope(&crossed, "eu.new", 0, crossed.received_at);
        assert_eq!(back, sent);
    }

    #[test]
    fn types_stored_as_separate_headers_are_restored() {
        let mut meta = Meta::new();
        meta.push("count", "-5").unwrap();
        meta.push("amqp.t.count", "I").unwrap();
        let expected = Value::Map(vec![(Value::String("count".into()), Value::Int(-5))]);
        assert_eq!(
            of_meta(&meta, Bytes::new()).application_properties,
            expected
        );
    }

    /// proton and RabbitMQ send text as a value.
    #[test]
    fn amqp_6_a_value_is_text_where_the_route_says_so() {
        let value = Value::String("hi".into());
        let encoded = Bytes::from(value.to_bytes());
        let message = Message {
            body: vec![Section::Value(value, encoded.clone())],
            ..Message::default()
        };
        let (text, _) = cross(&message, true);
        assert_eq!((&*text.payload, text.content_type), (&b"hi"[..], None));
        let (kept, _) = cross(&message, false);
        assert_eq!(kept.payload, encoded);
        assert_eq!(kept.content_type.as_deref(), Some(ENCODED));
    }

    #[test]
    fn gateway_8_3_reserved_properties_are_removed_and_counted() {
        let pair = |name: &str| (Value::String(name.into()), Value::String("x".into()));
        let message = Message {
            application_properties: Value::Map(vec![pair("x-weida-peer"), pair("ok")]),
            delivery_annotations: Value::Map(Vec::new()),
            ..Message::default()
        };
        let (crossed, left_out) = cross(&message, false);
        let expected = LeftOut {
            reserved: 1,
            others: 1,
        };
        assert_eq!(left_out, expected);
        assert_eq!(crossed.meta.iter().collect::<Vec<_>>(), [("ok", "x")]);
    }

    /// The words of another gateway are no answers. [reconciled R6]
    #[test]
    fn reconciled_r6_an_error_word_is_no_reply() {
        let answer = |word: Option<&str>, payload: &'static [u8]| {
            let text = |text: &str| Value::String(text.into());
            let pairs = word.map(|word| vec![(text(ERROR), text(word))]);
            let mut message = Message {
                application_properties: pairs.map_or(Value::Null, Value::Map),
                body: vec![Section::Data(Bytes::from_static(payload))],
                ..Message::default()
            };
            message.properties.to = Some("/queues/mine".into());
            to_outcome(message, 10)
        };
        let absent = Outcome::Dropped(DropCause::NoSubscriber);
        assert_eq!(answer(Some("unknown-endpoint"), b""), absent);
        assert_eq!(answer(Some("no-reply"), b""), Outcome::Indeterminate);
        let long = answer(None, b"12345678901");
        assert_eq!(long, Outcome::Refused(Refusal::TooLarge));
        let Outcome::Reply(reply) = answer(None, b"4.2") else {
            panic!("expected a reply");
        };
        assert_eq!(
            (&*reply.payload, reply.meta.iter().count()),
            (&b"4.2"[..], 0)
        );
    }
}
