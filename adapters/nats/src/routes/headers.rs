//! Converts between NATS headers and envelope headers.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use tokio::time::Instant;
use weida_core::TraceContext;
use weida_core::trace::fit_tracestate;
use weida_engine::message::cloud_events::Binding;
use weida_engine::message::fields::{DELETION, EXPIRY, Field, Header, REPLY_TO, TIME, spelling};
use weida_engine::message::header_value::{self, fits_line};
use weida_engine::message::identity::{Spelling, identity_headers};
use weida_engine::message::reserved::{HeaderDirection, is_protocol_field, is_reserved};
use weida_engine::{Envelope, HeaderNames, HeaderType, Headers, HeadersError, Trace, Via};

use super::kv::{self, KeyChange};
use super::topic::{VIA, has_nats_prefix, is_gateway_only, is_server_command};
use crate::codec::{HeaderError, HeaderList};
use crate::state::AckSubject;

/// The ID by which a stream detects duplicates.
pub(super) const MSG_ID: &str = "Nats-Msg-Id";
/// The time to live of a message.
const TTL: &str = "Nats-TTL";
/// The envelope header that holds [`TTL`].
const TTL_COMMAND: &str = "nats.command.Nats-TTL";
/// When the stream stored a message, in nanoseconds since the Unix epoch.
const STORED_AT: &str = "nats.timestamp";
const NANOS_PER_MILLI: u64 = 1_000_000;
const CONTENT_TYPE: &str = "Content-Type";
/// The sender's spelling of `Content-Type`, if it differs in case.
const CONTENT_TYPE_NAME: &str = "nats.content-type-name";
/// The prefix under which commands to the server travel, until a route allows them.
const COMMAND: &str = "nats.command.";
/// The subject of a message that was read from NATS.
pub(super) const SOURCE_SUBJECT: &str = "nats.subject";
/// The sender's own message ID.
const MESSAGE_ID: &str = "message-id";
/// The `Nats-Msg-Id` of a message that was read from NATS.
const SOURCE_MSG_ID: &str = "nats.msg-id";
/// Marks a message that had a `message-id` besides its `Nats-Msg-Id`.
const HAS_MESSAGE_ID: &str = "nats.has-message-id";
/// The key-value revision header. A write uses it for the expected revision, and a read returns the
/// current revision in it.
pub(super) const REVISION: &str = "revision";
const EXPECTED_REVISION: &str = "Nats-Expected-Last-Subject-Sequence";
const TRACEPARENT: &str = "traceparent";
const TRACESTATE: &str = "tracestate";
/// The sender's spelling of a trace header that is not in lower case, as Go's clients write it.
const TRACE_NAME: &str = "nats.trace-name";
const MAX_CONTENT_TYPE: usize = 256;

/// The parts of a NATS message to map into an envelope, apart from topic and payload.
pub(super) struct MappedProperties<'a> {
    pub(super) subject: &'a str,
    /// The reply subject of a core message.
    pub(super) reply: Option<&'a [u8]>,
    /// Whether the gateway sends the reply itself, so that the reply subject is not forwarded.
    pub(super) is_request: bool,
    pub(super) headers: &'a HeaderList,
    /// The acknowledgement subject, if a consumer delivered the message.
    pub(super) ack_subject: Option<&'a AckSubject>,
    pub(super) queue: Option<&'a str>,
}

impl MappedProperties<'_> {
    /// Fills the envelope, and returns the number of reserved headers that were removed.
    ///
    /// # Errors
    ///
    /// Fails if the headers exceed the envelope's size limit.
    pub(super) fn fill(&self, envelope: &mut Envelope) -> Result<u64, HeadersError> {
        let mut removed = 0;
        envelope.content_type = content_type(self.headers, &mut envelope.headers)?;
        let names = || self.headers.iter().map(|(name, _)| name);
        let parent_name = spelling(TRACEPARENT, names());
        let state_name = spelling(TRACESTATE, names());
        envelope.trace = self.trace(parent_name, state_name);
        let trace = envelope.trace.as_deref();
        let has_parent = trace.is_some();
        let has_state = trace.is_some_and(|t| t.state.is_some());
        let mut has_msg_id = false;
        for (name, value) in self.headers.iter() {
            match name {
                _ if has_parent && name == parent_name || has_state && name == state_name => {
                    if !matches!(name, TRACEPARENT | TRACESTATE) {
                        envelope.headers.push(TRACE_NAME, name)?;
                    }
                }
                // A malformed value is ignored. The route checks this list of gateways for loops.
                VIA => envelope.via = Via::parse(value).unwrap_or_default(),
                _ if envelope.content_type.is_some() && is_content_type(name) => {}
                MSG_ID => {
                    if !std::mem::replace(&mut has_msg_id, true) {
                        match self.headers.get(MESSAGE_ID) {
                            None => envelope.headers.push(MESSAGE_ID, value)?,
                            Some(_) => envelope.headers.push(HAS_MESSAGE_ID, "1")?,
                        }
                    }
                    envelope.headers.push(SOURCE_MSG_ID, value)?;
                }
                _ if is_gateway_only(name) => removed += 1,
                _ if is_server_command(name) => {
                    if name == TTL {
                        envelope.expires_at = self.expiry(value, envelope.received_at);
                    }
                    envelope.headers.push(format!("{COMMAND}{name}"), value)?;
                }
                _ => {
                    let value = header_value::from_text(value);
                    envelope.headers.push_received(name, value, &[DELETION])?;
                }
            }
        }
        self.add_fields(envelope)?;
        self.add_origin(&mut envelope.headers);
        Ok(removed)
    }

    /// Adds the fields that NATS has outside a message's headers. The sender's own header for one
    /// of them takes precedence.
    fn add_fields(&self, envelope: &mut Envelope) -> Result<(), HeadersError> {
        if envelope.payload.is_empty() && KeyChange::from_stored(self.headers) != KeyChange::Put {
            envelope.mark_deletion()?;
        }
        if let Some(address) = self.reply_address()
            && self.headers.get(REPLY_TO).is_none()
        {
            envelope.headers.push(REPLY_TO, address)?;
        }
        let stored_at = self.ack_subject.map(|ack| ack.timestamp / NANOS_PER_MILLI);
        if let Some(millis @ 1..) = stored_at
            && self.headers.get(TIME).is_none()
        {
            let mut digits = itoa::Buffer::new();
            // Like the origin, the time gives way if the publisher's own headers fill the limit.
            let _: Result<(), HeadersError> = envelope.headers.push(TIME, digits.format(millis));
        }
        Ok(())
    }

    /// Returns the reply subject, if a consumer of the message may reply to it.
    fn reply_address(&self) -> Option<&str> {
        let subject = std::str::from_utf8(self.reply?).ok()?;
        // A push consumer delivers to a core subject. Any reply would acknowledge its message.
        let is_ack = ["$JS.ACK.", "$JS.FC."]
            .iter()
            .any(|prefix| subject.contains(prefix));
        // A gateway sets a reply subject to learn whether its message was stored or received.
        let is_from_gateway = self.headers.get(VIA).is_some();
        (!self.is_request && !is_ack && !is_from_gateway).then_some(subject)
    }

    /// Returns the trace context. Repeated or invalid trace headers stay ordinary headers.
    fn trace(&self, parent_name: &str, state_name: &str) -> Option<Box<Trace>> {
        let (_, parent) = only_header(self.headers, |name| name == parent_name)?;
        TraceContext::parse_traceparent(parent).ok()?;
        let state = only_header(self.headers, |name| name == state_name);
        let state = state.filter(|(_, state)| fit_tracestate(state) == Some(*state));
        Some(Box::new(Trace {
            parent: parent.to_owned(),
            state: state.map(|(_, state)| state.to_owned()),
        }))
    }

    /// Adds the `nats.*` headers that describe the origin. They are informational, and are omitted
    /// if the publisher's own headers fill the limit.
    fn add_origin(&self, headers: &mut Headers) {
        let mut push = |name: &'static str, value: &str| {
            let _: Result<(), HeadersError> = headers.push(name, value);
        };
        push(SOURCE_SUBJECT, self.subject);
        if let Some(queue) = self.queue {
            push("nats.queue", queue);
        }
        let Some(ack) = self.ack_subject else {
            if self.reply.is_some() {
                push("nats.has-reply", "1");
            }
            return;
        };
        push("nats.stream", ack.stream());
        push("nats.consumer", ack.consumer());
        for (name, value) in [
            ("nats.stream-seq", ack.stream_seq),
            ("nats.consumer-seq", ack.consumer_seq),
            ("nats.delivered", ack.delivered),
            ("nats.pending", ack.pending),
            (STORED_AT, ack.timestamp),
        ] {
            push(name, itoa::Buffer::new().format(value));
        }
    }

    /// Returns the expiry for `ttl`, counted from when the stream stored the message.
    fn expiry(&self, ttl: &str, received_at: Instant) -> Option<Instant> {
        let duration = parse_ttl(ttl)?;
        let stored = self
            .ack_subject
            .and_then(|ack| UNIX_EPOCH.checked_add(Duration::from_nanos(ack.timestamp)));
        let age = stored.and_then(|stored| SystemTime::now().duration_since(stored).ok());
        received_at.checked_add(duration.saturating_sub(age.unwrap_or_default()))
    }
}

/// Returns the header whose name matches, if there is exactly one.
fn only_header(headers: &HeaderList, matches: impl Fn(&str) -> bool) -> Option<(&str, &str)> {
    let mut found = headers.iter().filter(|(name, _)| matches(name));
    let first = found.next()?;
    found.next().is_none().then_some(first)
}

pub(super) const fn is_content_type(name: &str) -> bool {
    name.eq_ignore_ascii_case(CONTENT_TYPE)
}

/// Returns the content type, and records an unusual spelling of its name in `mapped`. A repeated or
/// overlong `Content-Type` stays an ordinary header.
pub(super) fn content_type(
    headers: &HeaderList,
    mapped: &mut Headers,
) -> Result<Option<Box<str>>, HeadersError> {
    let header = only_header(headers, is_content_type);
    let Some((name, value)) = header.filter(|(_, value)| value.len() <= MAX_CONTENT_TYPE) else {
        return Ok(None);
    };
    if name != CONTENT_TYPE {
        mapped.push(CONTENT_TYPE_NAME, name)?;
    }
    Ok(Some(value.into()))
}

/// Returns `Content-Type` as the sender spelled it.
pub(super) fn content_type_name(headers: &Headers) -> &str {
    let name = headers.get(CONTENT_TYPE_NAME);
    name.filter(|name| is_content_type(name))
        .unwrap_or(CONTENT_TYPE)
}

/// Parses a TTL in seconds, or with the units `h`, `m` and `s`. Returns `None` for `never` and for
/// invalid text.
fn parse_ttl(text: &str) -> Option<Duration> {
    if let Ok(seconds) = text.parse() {
        return Some(Duration::from_secs(seconds));
    }
    let mut total = Duration::ZERO;
    let mut number = String::new();
    for char in text.chars() {
        let unit = match char {
            '0'..='9' if number.len() < 9 => {
                number.push(char);
                continue;
            }
            'h' => 3600,
            'm' => 60,
            's' => 1,
            _ => return None,
        };
        let count: u64 = number.parse().ok()?;
        number.clear();
        total += Duration::from_secs(count.checked_mul(unit)?);
    }
    number
        .is_empty()
        .then_some(total)
        .filter(|total| !total.is_zero())
}

/// The kind of destination, as far as it affects headers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Destination {
    Subject,
    Stream,
    Bucket,
}

/// A header that cannot be sent to NATS.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum EncodeHeaderError {
    #[error("NATS cannot carry header {0:?}: {1}")]
    Invalid(Box<str>, HeaderError),
    #[error(
        "header {0:?} is a command to the NATS server; add it to allow_nats_headers or remove it \
         with headers.remove"
    )]
    ServerCommand(Box<str>),
}

/// Builds the headers of outgoing messages, reusing its buffers.
#[derive(Debug)]
pub(super) struct HeaderEncoder {
    destination: Destination,
    /// The `Nats-*` headers that senders may set (`allow_nats_headers`).
    allowed: HeaderNames,
    /// The encoded headers of the most recent message.
    pub(super) headers: HeaderList,
    /// The previous envelope's headers, and how many leading entries of `headers` encode them.
    cached: Option<(Headers, usize)>,
    /// The previous `Weida-Via` value with its text, which rarely changes within a route.
    via: (Via, String),
}

impl HeaderEncoder {
    pub(super) fn new(destination: Destination, allowed: HeaderNames) -> Self {
        Self {
            destination,
            allowed,
            headers: HeaderList::new(),
            cached: None,
            via: Default::default(),
        }
    }

    /// Replaces `self.headers` with the headers of `envelope`.
    ///
    /// # Errors
    ///
    /// Fails if NATS cannot represent a header, or if a header is a command to the server and
    /// the route does not allow it. Leaving such a header out would change the message's meaning.
    pub(super) fn encode(&mut self, envelope: &Envelope) -> Result<(), EncodeHeaderError> {
        let envelope = &*envelope.to_binding(Binding::Nats);
        let is_cacheable = !envelope.id.is_replay();
        match &self.cached {
            Some((cached, count)) if is_cacheable && *cached == envelope.headers => {
                self.headers.truncate(*count);
            }
            _ => {
                self.cached = None;
                self.headers.truncate(0);
                self.encode_envelope_headers(envelope)?;
                let count = self.headers.iter().len();
                self.cached = is_cacheable.then(|| (envelope.headers.clone(), count));
            }
        }
        let headers = &mut self.headers;
        if let Some(text) = &envelope.content_type {
            let text = header_value::to_text(text, HeaderType::TEXT, fits_line);
            push(headers, content_type_name(&envelope.headers), &text)?;
        }
        if let Some(millis) = envelope.missing_expiry_header()
            && envelope.headers.get(TTL_COMMAND).is_none()
        {
            push(headers, EXPIRY, &millis)?;
        }
        if self.destination == Destination::Bucket {
            for (name, value) in KeyChange::of(envelope).headers() {
                if headers.get(name).is_none() {
                    push(headers, name, value)?;
                }
            }
        } else if envelope.is_deletion()
            && headers.get(kv::OPERATION).is_none()
            && envelope.headers.get(SOURCE_SUBJECT).is_none()
        {
            push(headers, kv::OPERATION, KeyChange::Delete.as_str())?;
        }
        if let Some(trace) = &envelope.trace {
            let spelled = |name| envelope.headers.recorded_spelling(TRACE_NAME, name);
            push(headers, spelled(TRACEPARENT), &trace.parent)?;
            if let Some(state) = &trace.state {
                push(headers, spelled(TRACESTATE), state)?;
            }
        }
        for (name, value) in identity_headers(envelope, Spelling::Title) {
            let value = header_value::to_text(&value, HeaderType::TEXT, fits_line);
            push(headers, name, &value)?;
        }
        if !envelope.via.is_empty() {
            if self.via.0 != envelope.via {
                self.via = (envelope.via.clone(), envelope.via.to_text());
            }
            push(headers, VIA, &self.via.1)?;
        }
        if let Some(dead_letter) = &envelope.dead_letter {
            push(headers, "Weida-Reason", dead_letter.reason.as_str())?;
            push(headers, "Weida-Attempts", &dead_letter.attempts.to_string())?;
            push(headers, "Weida-Route", dead_letter.route.as_str())?;
            for (name, origin) in [
                ("Nats-Stream", "nats.stream"),
                ("Nats-Sequence", "nats.stream-seq"),
            ] {
                if let Some(value) = envelope.headers.get(origin) {
                    push(headers, name, value)?;
                }
            }
        }
        Ok(())
    }

    fn encode_envelope_headers(&mut self, envelope: &Envelope) -> Result<(), EncodeHeaderError> {
        let has = |name| envelope.headers.get(name).is_some();
        let is_bucket = self.destination == Destination::Bucket;
        // A stream deduplicates by `Nats-Msg-Id`, so it is set only if the route allows that
        // header. A route between two core subjects forwards the original one regardless.
        let may_set_id = has(MESSAGE_ID) && !envelope.id.is_replay() && !has(MSG_ID);
        let sets_id = may_set_id && self.allowed.contains(MSG_ID);
        let original_id = (sets_id || may_set_id && self.destination == Destination::Subject)
            .then(|| envelope.headers.get(SOURCE_MSG_ID))
            .flatten();
        let is_from_nats = has(SOURCE_SUBJECT);
        for header in envelope.headers.outgoing() {
            let name = header.name;
            let value = header.text;
            let name = match name {
                _ if is_implied(header, &envelope.headers) => continue,
                // Only the message's deletion field may delete a key.
                _ if (is_bucket || !is_from_nats) && kv::is_removal(header) => continue,
                SOURCE_MSG_ID if original_id.is_some() => MSG_ID,
                MESSAGE_ID if original_id == Some(value) && !has(HAS_MESSAGE_ID) => continue,
                MESSAGE_ID if sets_id && original_id.is_none() => MSG_ID,
                kv::CHANGE if !is_bucket && value != KeyChange::Put.as_str() => kv::OPERATION,
                kv::TIME if is_bucket => kv::STORED_TIME,
                kv::REPLACES if is_bucket => EXPECTED_REVISION,
                REVISION if is_bucket && !has(kv::CHANGE) => EXPECTED_REVISION,
                _ if !is_application_header(name) => match name.strip_prefix(COMMAND) {
                    Some(command) if self.allowed.contains(command) => command,
                    _ => continue,
                },
                // A newer server may know more commands, so only NATS clients may use the prefix.
                _ if has_nats_prefix(name)
                    && !self.allowed.contains(name)
                    && (is_server_command(name) || !is_from_nats) =>
                {
                    return Err(EncodeHeaderError::ServerCommand(name.into()));
                }
                MSG_ID if envelope.id.is_replay() => MESSAGE_ID,
                _ => name,
            };
            // NATS allows more than other clients can parse, which matters only for new values.
            let is_unchanged = |text: &str| is_from_nats && fits_nats(text);
            let value = header.to_text(|text| fits_line(text) || is_unchanged(text));
            push(&mut self.headers, &header_value::encode_name(name), &value)?;
        }
        Ok(())
    }
}

/// Returns whether `text` reaches a NATS subscriber unchanged as a header value.
pub(super) fn fits_nats(text: &str) -> bool {
    !text.contains(['\r', '\n']) && text.trim_ascii().len() == text.len()
}

/// Returns whether NATS expresses a field without its header: a deletion by `KV-Operation`, and the
/// time of a stream's message by the stream.
fn is_implied(header: Header<'_>, headers: &Headers) -> bool {
    match header.field {
        Some(Field::Deletion) => true,
        Some(Field::Time(millis)) => {
            let stored_at = headers.get(STORED_AT).and_then(|nanos| nanos.parse().ok());
            stored_at.is_some_and(|nanos: u64| nanos / NANOS_PER_MILLI == millis.unsigned_abs())
        }
        Some(Field::ReplyTo | Field::Correlation | Field::Expiry(_)) | None => false,
    }
}

pub(super) fn push(
    headers: &mut HeaderList,
    name: &str,
    value: &str,
) -> Result<(), EncodeHeaderError> {
    let pushed = headers.push(name, value);
    pushed.map_err(|error| EncodeHeaderError::Invalid(name.into(), error))
}

/// Returns whether an envelope header is an application header.
pub(super) fn is_application_header(name: &str) -> bool {
    !is_protocol_field(name) && !is_reserved(name, HeaderDirection::External)
}

#[cfg(test)]
mod tests;
