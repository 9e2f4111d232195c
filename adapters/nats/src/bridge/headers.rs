//! Converts between NATS headers and envelope headers.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use tokio::time::Instant;
use weida_bridge::reserved::{HeaderDirection, is_protocol_field, is_reserved};
use weida_bridge::{Envelope, HeaderNames, Headers, HeadersError, Reply, Trace, Via};
use weida_core::trace::fit_tracestate;
use weida_core::{PeerIdentity, TraceContext};

use super::names::{PEER, VIA, is_gateway_only};
use crate::client::IncomingMessage;
use crate::codec::{HeaderError, HeaderList};
use crate::state::AckSubject;

/// The ID by which a stream detects duplicates.
pub(super) const MSG_ID: &str = "Nats-Msg-Id";
/// The time to live of a message.
const TTL: &str = "Nats-TTL";
const CONTENT_TYPE: &str = "Content-Type";
/// The sender's own message ID.
const MESSAGE_ID: &str = "message-id";
/// The `Nats-Msg-Id` of a message that was read from NATS.
const SOURCE_MSG_ID: &str = "nats.msg-id";
/// The key-value revision header. A write uses it for the expected revision, and a read returns the
/// current revision in it.
pub(super) const REVISION: &str = "revision";
const EXPECTED_REVISION: &str = "Nats-Expected-Last-Subject-Sequence";
const TRACEPARENT: &str = "traceparent";
const TRACESTATE: &str = "tracestate";
const MAX_CONTENT_TYPE: usize = 256;

/// The parts of a NATS message to map into an envelope, apart from topic and payload.
pub(super) struct MappedProperties<'a> {
    pub(super) subject: &'a str,
    pub(super) has_reply: bool,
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
        let (mut parent, mut state) = (None, None);
        for (name, value) in self.headers.iter() {
            match name {
                TRACEPARENT if TraceContext::parse_traceparent(value).is_ok() => {
                    parent = Some(value.to_owned());
                }
                TRACESTATE => state = fit_tracestate(value).map(str::to_owned),
                TRACEPARENT => {}
                // A malformed value is ignored. The route checks this list of gateways for loops.
                VIA => envelope.via = Via::parse(value).unwrap_or_default(),
                TTL => envelope.expires_at = self.expiry(value, envelope.received_at),
                _ if name.eq_ignore_ascii_case(CONTENT_TYPE) && value.len() <= MAX_CONTENT_TYPE => {
                    envelope.content_type = Some(value.into());
                }
                MSG_ID => {
                    if self.headers.get(MESSAGE_ID).is_none() {
                        envelope.headers.push(MESSAGE_ID, value)?;
                    }
                    envelope.headers.push(SOURCE_MSG_ID, value)?;
                }
                _ if is_gateway_only(name) => removed += 1,
                // Other `Nats-*` headers are commands to the server, which has already applied
                // them.
                _ if name.starts_with("Nats-") => {}
                _ => envelope.headers.push(name, value)?,
            }
        }
        envelope.trace = parent.map(|parent| Box::new(Trace { parent, state }));
        self.add_origin(&mut envelope.headers);
        Ok(removed)
    }

    /// Adds the `nats.*` headers that describe the origin. They are informational, and are omitted
    /// if the publisher's own headers fill the limit.
    fn add_origin(&self, headers: &mut Headers) {
        let mut push = |name: &'static str, value: &str| {
            let _: Result<(), HeadersError> = headers.push(name, value);
        };
        push("nats.subject", self.subject);
        if let Some(queue) = self.queue {
            push("nats.queue", queue);
        }
        let Some(ack) = self.ack_subject else {
            if self.has_reply {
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
            ("nats.timestamp", ack.timestamp),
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

/// Parses a TTL in seconds, or with the units `h`, `m` and `s`. Returns `None` for `never` and for
/// invalid text.
fn parse_ttl(text: &str) -> Option<Duration> {
    if let Ok(seconds) = text.parse() {
        return Some(Duration::from_secs(seconds));
    }
    let (mut total, mut number) = (Duration::ZERO, String::new());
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
    /// The previous `Weida-Via` and `Weida-Peer` values with their encoded text. They are cached
    /// because they rarely change within a route.
    via: (Via, String),
    peer: Option<(PeerIdentity, String)>,
}

impl HeaderEncoder {
    pub(super) fn new(destination: Destination, allowed: HeaderNames) -> Self {
        Self {
            destination,
            allowed,
            headers: HeaderList::new(),
            cached: None,
            via: Default::default(),
            peer: None,
        }
    }

    /// Replaces `self.headers` with the headers of `envelope`.
    ///
    /// # Errors
    ///
    /// Fails if NATS cannot represent a header, or if a header is a command to the server and
    /// the route does not allow it. Leaving such a header out would change the message's meaning.
    pub(super) fn encode(&mut self, envelope: &Envelope) -> Result<(), EncodeHeaderError> {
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
            push(headers, CONTENT_TYPE, text)?;
        }
        if let Some(trace) = &envelope.trace {
            push(headers, TRACEPARENT, &trace.parent)?;
            if let Some(state) = &trace.state {
                push(headers, TRACESTATE, state)?;
            }
        }
        if let Some(peer) = envelope.peer {
            self.peer.take_if(|(last, _)| *last != peer);
            let (_, text) = self.peer.get_or_insert_with(|| (peer, peer.to_string()));
            push(headers, PEER, text)?;
        } else if let Some(text) = envelope.peer_text() {
            push(headers, PEER, &text)?;
        }
        if !envelope.via.is_empty() {
            if self.via.0 != envelope.via {
                self.via = (envelope.via.clone(), envelope.via.to_string());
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
        for (name, value) in envelope
            .headers
            .iter()
            .filter(|(name, _)| is_application_header(name))
        {
            let name = match name {
                MESSAGE_ID => {
                    let id = self.sender_msg_id(envelope, value);
                    if let Some(id) = id {
                        push(&mut self.headers, MSG_ID, id)?;
                    }
                    if id == Some(value) {
                        continue;
                    }
                    name
                }
                REVISION if self.destination == Destination::Bucket => EXPECTED_REVISION,
                _ if is_server_command(name) && !self.allowed.contains(name) => {
                    return Err(EncodeHeaderError::ServerCommand(name.into()));
                }
                MSG_ID if envelope.id.is_replay() => MESSAGE_ID,
                _ => name,
            };
            push(&mut self.headers, name, value)?;
        }
        Ok(())
    }

    /// Returns the `Nats-Msg-Id` to derive from the sender's `message-id` header, if any.
    ///
    /// A stream deduplicates by `Nats-Msg-Id`, so it is set only if the route allows that header. A
    /// route between two core subjects forwards the original `Nats-Msg-Id` regardless.
    fn sender_msg_id<'a>(&self, envelope: &'a Envelope, message_id: &'a str) -> Option<&'a str> {
        if envelope.id.is_replay() || envelope.headers.get(MSG_ID).is_some() {
            return None;
        }
        let original = envelope.headers.get(SOURCE_MSG_ID);
        if self.allowed.contains(MSG_ID) {
            return original.or(Some(message_id));
        }
        original.filter(|_| self.destination == Destination::Subject)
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
fn is_application_header(name: &str) -> bool {
    !is_protocol_field(name) && !is_reserved(name, HeaderDirection::External)
}

fn is_server_command(name: &str) -> bool {
    name.get(..5)
        .is_some_and(|prefix| prefix.eq_ignore_ascii_case("nats-"))
}

/// Converts the reply of a NATS responder. Headers beyond the size limit are omitted.
pub(super) fn to_reply(message: &IncomingMessage) -> Reply {
    let mut reply = Reply {
        payload: message.payload.clone(),
        ..Reply::default()
    };
    for (name, value) in message.headers.iter() {
        if name.eq_ignore_ascii_case(CONTENT_TYPE) && value.len() <= MAX_CONTENT_TYPE {
            reply.content_type = Some(value.into());
        } else if !is_gateway_only(name)
            && !name.starts_with("Nats-")
            && reply.headers.push(name, value).is_err()
        {
            break;
        }
    }
    reply
}

/// Converts the headers of a reply for a NATS requester. Invalid headers are omitted rather than
/// failing the reply.
pub(super) fn from_reply(reply: &Reply) -> HeaderList {
    let mut headers = HeaderList::new();
    let mut push = |name: &str, value: &str| {
        let _: Result<(), _> = headers.push(name, value); // Invalid headers are omitted.
    };
    for (name, value) in reply.headers.iter() {
        if is_application_header(name) && !is_server_command(name) {
            push(name, value);
        }
    }
    if let Some(text) = &reply.content_type {
        push(CONTENT_TYPE, text);
    }
    if let Some(peer) = &reply.peer {
        push(PEER, &peer.to_string());
    }
    headers
}

#[cfg(test)]
mod tests;
