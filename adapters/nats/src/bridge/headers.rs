//! Headers to metadata and back. [nats 5]

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use tokio::time::Instant;
use weida_bridge::reserved::{Toward, is_of_one_protocol, is_reserved};
use weida_bridge::{Envelope, Meta, MetaError, MetaNames, Reply, Trace, Via};
use weida_core::trace::fit_tracestate;
use weida_core::{PeerIdentity, TraceContext};

use super::names::{PEER, VIA, is_forged};
use crate::client::Incoming;
use crate::codec::Headers;
use crate::state::AckAddress;

/// By this a stream tells a repeated message.
pub(super) const MSG_ID: &str = "Nats-Msg-Id";
/// How long a message lives.
const TTL: &str = "Nats-TTL";
const CONTENT_TYPE: &str = "Content-Type";
/// What its publisher calls a message.
const MESSAGE_ID: &str = "message-id";
/// The `Nats-Msg-Id` of a message that was read from NATS.
const SOURCE_MSG_ID: &str = "nats.msg-id";
/// By this name a peer says which value of a key it replaces, and hears which one it got.
pub(super) const REVISION: &str = "revision";
const EXPECTED_REVISION: &str = "Nats-Expected-Last-Subject-Sequence";
const TRACEPARENT: &str = "traceparent";
const TRACESTATE: &str = "tracestate";
const MAX_CONTENT_TYPE: usize = 256;

/// What of a message crosses beside its payload and its name.
pub(super) struct Crossing<'a> {
    pub(super) subject: &'a str,
    pub(super) has_reply: bool,
    pub(super) headers: &'a Headers,
    /// Where a consumer delivered it from.
    pub(super) delivered: Option<&'a AckAddress>,
    pub(super) queue: Option<&'a str>,
}

impl Crossing<'_> {
    /// Fills the envelope; says how many headers with reserved names were removed.
    ///
    /// # Errors
    ///
    /// More headers than cross a route.
    pub(super) fn fill(&self, envelope: &mut Envelope) -> Result<u64, MetaError> {
        let mut removed = 0;
        let (mut parent, mut state) = (None, None);
        for (name, value) in self.headers.iter() {
            match name {
                TRACEPARENT if TraceContext::parse_traceparent(value).is_ok() => {
                    parent = Some(value.to_owned());
                }
                TRACESTATE => state = fit_tracestate(value).map(str::to_owned),
                TRACEPARENT => {}
                // What is no mark of any gateway suppresses nothing and does not cross; whether a mark lets the message
                // pass is decided in the route.
                VIA => envelope.via = Via::parse(value).unwrap_or_default(),
                TTL => envelope.expires_at = self.ends(value, envelope.received_at),
                _ if name.eq_ignore_ascii_case(CONTENT_TYPE) && value.len() <= MAX_CONTENT_TYPE => {
                    envelope.content_type = Some(value.into());
                }
                MSG_ID => {
                    if self.headers.get(MESSAGE_ID).is_none() {
                        envelope.meta.push(MESSAGE_ID, value)?;
                    }
                    envelope.meta.push(SOURCE_MSG_ID, value)?;
                }
                _ if is_forged(name) => removed += 1,
                // Its like were meant for the server, which obeyed them. (Named loss L12.)
                _ if name.starts_with("Nats-") => {}
                _ => envelope.meta.push(name, value)?,
            }
        }
        envelope.trace = parent.map(|parent| Box::new(Trace { parent, state }));
        self.describe(&mut envelope.meta);
        Ok(removed)
    }

    /// Where it comes from. It only informs: where the publisher's own headers take all the room it is left out.
    fn describe(&self, meta: &mut Meta) {
        let mut say = |name: &'static str, value: &str| {
            let _: Result<(), MetaError> = meta.push(name, value);
        };
        say("nats.subject", self.subject);
        if let Some(queue) = self.queue {
            say("nats.queue", queue);
        }
        let Some(from) = self.delivered else {
            if self.has_reply {
                say("nats.has-reply", "1");
            }
            return;
        };
        say("nats.stream", from.stream());
        say("nats.consumer", from.consumer());
        for (name, value) in [
            ("nats.stream-seq", from.stream_seq),
            ("nats.consumer-seq", from.consumer_seq),
            ("nats.delivered", from.delivered),
            ("nats.pending", from.pending),
            ("nats.timestamp", from.timestamp),
        ] {
            say(name, itoa::Buffer::new().format(value));
        }
    }

    /// When a message ends that lives for `ttl`, counted from the moment the stream took it.
    fn ends(&self, ttl: &str, received_at: Instant) -> Option<Instant> {
        let lives = lifetime(ttl)?;
        let stored = self
            .delivered
            .and_then(|from| UNIX_EPOCH.checked_add(Duration::from_nanos(from.timestamp)));
        let age = stored.and_then(|stored| SystemTime::now().duration_since(stored).ok());
        received_at.checked_add(lives.saturating_sub(age.unwrap_or_default()))
    }
}

/// Seconds, or numbers with `h`, `m` and `s`; `never` and anything else is no end.
fn lifetime(text: &str) -> Option<Duration> {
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
        .filter(|it| !it.is_zero())
}

/// The kind of destination, as far as it affects headers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Destination {
    Subject,
    Stream,
    Bucket,
}

/// Builds the headers of outgoing messages, reusing its buffers.
#[derive(Debug)]
pub(super) struct HeaderEncoder {
    destination: Destination,
    /// The `Nats-*` headers that senders may set.
    allowed: MetaNames,
    /// The headers of the last message.
    pub(super) headers: Headers,
    /// The last metadata, and how many of `headers` came from it.
    meta: Option<(Meta, usize)>,
    /// The last loop mark and peer with their texts. They rarely change within a route.
    via: (Via, String),
    peer: Option<(PeerIdentity, String)>,
}

impl HeaderEncoder {
    pub(super) fn new(destination: Destination, allowed: MetaNames) -> Self {
        Self {
            destination,
            allowed,
            headers: Headers::new(),
            meta: None,
            via: Default::default(),
            peer: None,
        }
    }

    /// Replaces `self.headers` with the headers of `envelope`.
    ///
    /// # Errors
    ///
    /// Returns the reason if NATS cannot represent a header, or if a header commands the server and
    /// the route does not allow it. Leaving such a header out would change the message's meaning.
    pub(super) fn encode(&mut self, envelope: &Envelope) -> Result<(), String> {
        let is_cacheable = !envelope.id.is_anew();
        match &self.meta {
            Some((meta, count)) if is_cacheable && *meta == envelope.meta => {
                self.headers.truncate(*count);
            }
            _ => {
                self.meta = None;
                self.headers.truncate(0);
                self.encode_meta(envelope)?;
                let count = self.headers.iter().len();
                self.meta = is_cacheable.then(|| (envelope.meta.clone(), count));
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
        if let Some(given_up) = &envelope.given_up {
            push(headers, "Weida-Reason", given_up.reason.as_str())?;
            push(headers, "Weida-Attempts", &given_up.attempts.to_string())?;
            push(headers, "Weida-Route", given_up.route.as_str())?;
            for (name, origin) in [
                ("Nats-Stream", "nats.stream"),
                ("Nats-Sequence", "nats.stream-seq"),
            ] {
                if let Some(value) = envelope.meta.get(origin) {
                    push(headers, name, value)?;
                }
            }
        }
        Ok(())
    }

    fn encode_meta(&mut self, envelope: &Envelope) -> Result<(), String> {
        for (name, value) in envelope.meta.iter().filter(|(name, _)| is_header(name)) {
            let name = match name {
                MESSAGE_ID => {
                    let id = self.sender_id(envelope, value);
                    if let Some(id) = id {
                        push(&mut self.headers, MSG_ID, id)?;
                    }
                    if id == Some(value) {
                        continue;
                    }
                    name
                }
                REVISION if self.destination == Destination::Bucket => EXPECTED_REVISION,
                _ if commands_server(name) && !self.allowed.contains(name) => {
                    return Err(format!(
                        "header {name:?} is a command to the NATS server; add it to allow_nats_headers or remove it with set.drop_meta"
                    ));
                }
                MSG_ID if envelope.id.is_anew() => MESSAGE_ID,
                _ => name,
            };
            push(&mut self.headers, name, value)?;
        }
        Ok(())
    }

    /// Returns the `Nats-Msg-Id` that the sender may set for a message with this `message-id`.
    ///
    /// A stream discards messages by that header, so the route has to allow it. Between two NATS
    /// subjects the header is only passed on.
    fn sender_id<'a>(&self, envelope: &'a Envelope, message_id: &'a str) -> Option<&'a str> {
        if envelope.id.is_anew() || envelope.meta.get(MSG_ID).is_some() {
            return None;
        }
        let original = envelope.meta.get(SOURCE_MSG_ID);
        if self.allowed.contains(MSG_ID) {
            return original.or(Some(message_id));
        }
        original.filter(|_| self.destination == Destination::Subject)
    }
}

pub(super) fn push(headers: &mut Headers, name: &str, value: &str) -> Result<(), String> {
    let pushed = headers.push(name, value);
    pushed.map_err(|error| format!("NATS cannot carry header {name:?}: {error}"))
}

/// Returns whether a metadata entry is an application header.
fn is_header(name: &str) -> bool {
    !is_of_one_protocol(name) && !is_reserved(name, Toward::Foreign)
}

fn commands_server(name: &str) -> bool {
    name.get(..5)
        .is_some_and(|prefix| prefix.eq_ignore_ascii_case("nats-"))
}

/// The answer of a responder at the broker as weida sees it; headers past the bound stay out.
pub(super) fn to_reply(message: &Incoming) -> Reply {
    let mut reply = Reply {
        payload: message.payload.clone(),
        ..Reply::default()
    };
    for (name, value) in message.headers.iter() {
        if name.eq_ignore_ascii_case(CONTENT_TYPE) && value.len() <= MAX_CONTENT_TYPE {
            reply.content_type = Some(value.into());
        } else if !is_forged(name)
            && !name.starts_with("Nats-")
            && reply.meta.push(name, value).is_err()
        {
            break;
        }
    }
    reply
}

/// Headers of the answer to a requester at the broker. What cannot be spelled stays out: the answer is worth more.
pub(super) fn from_reply(reply: &Reply) -> Headers {
    let mut headers = Headers::new();
    let mut push = |name: &str, value: &str| {
        let _: Result<(), _> = headers.push(name, value); // left out, as said above
    };
    for (name, value) in reply.meta.iter() {
        if is_header(name) && !commands_server(name) {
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
