//! The envelope headers that hold AMQP properties, and the header rules of both protocol versions.
//!
//! A property that both versions have uses one name, so a route between them maps it.

use std::sync::LazyLock;

use weida_core::TraceContext;
use weida_core::trace::MAX_TRACESTATE_BYTES;
use weida_engine::message::fields::{self, AMQP_APP_ID, AMQP_TYPE, EXPIRY, TIME, spelling};
use weida_engine::message::identity::{Spelling, USER_ID_HEADER, identity_headers};
use weida_engine::message::payload::guess_content_type;
use weida_engine::message::reserved::{HeaderDirection, is_protocol_field, is_reserved};
use weida_engine::{Envelope, HeaderType, Headers, HeadersError, Trace};

use crate::topic::{TOPIC, VIA};

// Both versions.
pub(crate) const MESSAGE_ID: &str = "message-id";
pub(crate) const CONTENT_ENCODING: &str = "content-encoding";
pub(crate) const CORRELATION_ID: &str = fields::CORRELATION;
pub(crate) const REPLY_TO: &str = fields::REPLY_TO;
pub(crate) const PRIORITY: &str = "amqp.priority";
/// The time to live that the sender set, in milliseconds.
pub(crate) const EXPIRATION: &str = "amqp.expiration";
pub(crate) const USER_ID: &str = USER_ID_HEADER;
/// The exchange to which the message was published. It is absent for the default exchange.
pub(crate) const EXCHANGE: &str = "amqp.exchange";

// AMQP 0-9-1.
/// The delivery mode: `1` if persistent, `0` if transient, and empty if the sender set none.
pub(crate) const PERSISTENT: &str = "amqp.persistent";
pub(crate) const KIND: &str = "amqp.type";
pub(crate) const APP_ID: &str = "amqp.app-id";
/// Seconds since the Unix epoch.
pub(crate) const TIMESTAMP: &str = "amqp.timestamp";

// AMQP 1.0.
/// The `durable` flag, as `1` or `0`.
pub(crate) const DURABLE: &str = "amqp.durable";
/// Milliseconds since the Unix epoch.
pub(crate) const CREATION_TIME: &str = "amqp.creation-time";
/// The name prefix of message annotations.
pub(crate) const ANNOTATION_PREFIX: &str = "amqp.annotation.";
/// The annotations in which RabbitMQ keeps the 0-9-1 properties that AMQP 1.0 lacks.
pub(crate) const KIND_ANNOTATION: &str = "x-basic-type";
pub(crate) const APP_ID_ANNOTATION: &str = "x-basic-app-id";

const TRACEPARENT: &str = "traceparent";
const TRACESTATE: &str = "tracestate";
/// The sender's spelling of a trace header that is not in lower case.
const TRACE_NAME: &str = "amqp.trace-name";
/// The headers without a prefix that hold a property. An application header may have such a name.
const PROPERTIES: [&str; 8] = [
    MESSAGE_ID,
    CONTENT_ENCODING,
    CORRELATION_ID,
    REPLY_TO,
    TIME,
    EXPIRY,
    AMQP_TYPE,
    AMQP_APP_ID,
];

/// Appends [`PERSISTENT`] or [`DURABLE`], which every message from an AMQP source has.
///
/// Call this last. A message without other headers then shares a constant list.
pub(crate) fn push_durability(
    headers: &mut Headers,
    name: &str,
    value: &str,
) -> Result<(), HeadersError> {
    static SHARED: LazyLock<Vec<Headers>> = LazyLock::new(|| {
        let values = |name| ["", "0", "1"].map(|value| (name, value));
        let lists = [PERSISTENT, DURABLE].into_iter().flat_map(values);
        let lists = lists.map(|(name, value)| {
            let mut headers = Headers::new();
            headers.push(name, value).expect("one short header fits");
            headers
        });
        lists.collect()
    });
    if headers.is_empty()
        && let Some(shared) = SHARED.iter().find(|list| list.get(name) == Some(value))
    {
        headers.clone_from(shared);
        return Ok(());
    }
    headers.push(name, value)
}

/// Returns whether a message came from an AMQP source, so that a sink must add no properties.
pub(crate) fn is_from_amqp(headers: &Headers) -> bool {
    headers
        .iter()
        .any(|(name, _)| matches!(name, PERSISTENT | DURABLE))
}

/// Returns the `content-type` to send. Spring and kombu decode only what is labelled, and a sender
/// of another protocol often cannot state a type.
pub(crate) fn content_type_for<'a>(
    declared: Option<&'a str>,
    headers: &Headers,
    payload: &[u8],
) -> Option<&'a str> {
    if declared.is_some() {
        return declared;
    }
    let guess = guess_content_type(payload)?;
    let may_guess = !is_from_amqp(headers) && headers.unusual_content_type().is_none();
    may_guess.then_some(guess)
}

/// Appends a header that the sender set, as opposed to a property.
pub(crate) fn push_application_header(
    headers: &mut Headers,
    name: &str,
    text: &str,
    value_type: HeaderType,
) -> Result<(), HeadersError> {
    headers.push_received(name, (text, value_type), &PROPERTIES)
}

/// Returns the trace context among the sender's text headers, which `get` looks up by their
/// `names`. Invalid and oversized values are left out, and travel as ordinary headers. `headers`
/// receives unusual spellings.
pub(crate) fn trace_context<'a>(
    names: impl Iterator<Item = &'a str> + Clone,
    get: impl Fn(&str) -> Option<&'a str>,
    headers: &mut Headers,
) -> Option<Box<Trace>> {
    let parent_name = spelling(TRACEPARENT, names.clone());
    let parent = get(parent_name).filter(|text| TraceContext::parse_traceparent(text).is_ok())?;
    let state_name = spelling(TRACESTATE, names);
    let state = get(state_name).filter(|text| text.len() <= MAX_TRACESTATE_BYTES);
    for name in [parent_name, state_name] {
        if !matches!(name, TRACEPARENT | TRACESTATE) {
            headers.push(TRACE_NAME, name).ok()?;
        }
    }
    Some(Box::new(Trace {
        parent: parent.to_owned(),
        state: state.map(str::to_owned),
    }))
}

/// Returns whether the result of [`trace_context`] holds the header of this name.
pub(crate) fn is_in_trace(trace: Option<&Trace>, headers: &Headers, name: &str) -> bool {
    let is = |known: &str| {
        name.eq_ignore_ascii_case(known) && name == headers.recorded_spelling(TRACE_NAME, known)
    };
    trace.is_some_and(|trace| is(TRACEPARENT) || is(TRACESTATE) && trace.state.is_some())
}

/// The name of an envelope header, classified for an AMQP sink.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Field<'a> {
    /// A property of AMQP or of another protocol.
    Property(&'a str),
    /// An application header.
    Application(&'a str),
}

/// Iterates over the headers that a sink may write, with their values and types.
pub(crate) fn fields(headers: &Headers) -> impl Iterator<Item = (Field<'_>, &str, HeaderType)> {
    let allowed = headers
        .outgoing()
        .filter(|header| !is_reserved(header.name, HeaderDirection::External));
    allowed.map(|header| {
        let name = header.name;
        let is_property = match name {
            MESSAGE_ID | CONTENT_ENCODING | AMQP_TYPE | AMQP_APP_ID => !header.is_ordinary,
            CORRELATION_ID | REPLY_TO | TIME | EXPIRY => header.field.is_some(),
            _ => is_protocol_field(name),
        };
        let field = if is_property {
            Field::Property(name)
        } else {
            Field::Application(name)
        };
        (field, header.text, header.value_type)
    })
}

/// Calls `push` for each header that the gateway adds to an outgoing message.
pub(crate) fn add_gateway_headers(envelope: &Envelope, mut push: impl FnMut(&str, &str)) {
    if let Some(trace) = &envelope.trace {
        let spelled = |name| envelope.headers.recorded_spelling(TRACE_NAME, name);
        push(spelled(TRACEPARENT), &trace.parent);
        if let Some(state) = &trace.state {
            push(spelled(TRACESTATE), state);
        }
    }
    for (name, value) in identity_headers(envelope, Spelling::Extension) {
        push(name, &value);
    }
    if !envelope.via.is_empty() {
        push(VIA, &envelope.via.to_text());
    }
    if let Some(dead_letter) = &envelope.dead_letter {
        for (name, value) in dead_letter.headers("x-weida-") {
            push(&name, &value);
        }
        push(TOPIC, envelope.topic.as_str());
        if let Some(exchange) = envelope.headers.get(EXCHANGE) {
            push("x-weida-exchange", exchange);
        }
    }
}

/// Replaces the entries that share a name, as MQTT and NATS allow, by one entry. `merge` adds a
/// later value to the first one. The entries may be sorted by name.
pub(crate) fn merge_repeated<K, V>(
    entries: &mut Vec<(K, V)>,
    name: impl Fn(&K) -> &str,
    mut merge: impl FnMut(&mut V, &V),
) {
    /// Up to this many entries, comparing all pairs is cheap.
    const FEW: usize = 32;
    let is_repeated = |(index, (key, _)): (usize, &(K, V))| {
        let mut earlier = entries.iter().take(index);
        earlier.any(|(other, _)| name(other) == name(key))
    };
    if entries.len() <= FEW && !entries.iter().enumerate().any(is_repeated) {
        return;
    }
    entries.sort_by(|one, other| name(&one.0).cmp(name(&other.0)));
    entries.dedup_by(|later, first| {
        let is_same = name(&later.0) == name(&first.0);
        if is_same {
            merge(&mut first.1, &later.1);
        }
        is_same
    });
}
