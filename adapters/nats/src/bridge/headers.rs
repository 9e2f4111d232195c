//! Headers to metadata and back. [nats 5]

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use tokio::time::Instant;
use weida_bridge::reserved::{Toward, is_of_one_protocol, is_reserved};
use weida_bridge::{DropCause, Envelope, Meta, MetaError, MetaNames, Reply, Trace, Via};
use weida_core::TraceContext;
use weida_core::trace::fit_tracestate;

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
pub(super) const MESSAGE_ID: &str = "message-id";
const TRACEPARENT: &str = "traceparent";
const TRACESTATE: &str = "tracestate";
const MAX_CONTENT_TYPE: usize = 256;

/// What of a message crosses beside its payload and its name.
pub(super) struct Crossing<'a> {
    pub(super) message: &'a Incoming,
    /// Where a consumer delivered it from.
    pub(super) delivered: Option<&'a AckAddress>,
    pub(super) queue: Option<&'a str>,
    /// What the route leaves behind.
    pub(super) drop_meta: &'a MetaNames,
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
        let mut full = false;
        for (name, value) in self.message.headers.iter() {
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
                // A gateway's id for a stream, beside the publisher's own.
                MSG_ID if self.message.headers.get(MESSAGE_ID).is_some() => {}
                _ if is_forged(name) => removed += 1,
                _ if full => {}
                _ => {
                    let name = if name == MSG_ID { MESSAGE_ID } else { name };
                    // Its like were meant for the server, which obeyed them. (Named loss L12.)
                    let of_server = name.starts_with("Nats-");
                    if of_server || (!self.drop_meta.is_empty() && self.drop_meta.contains(name)) {
                        continue;
                    }
                    match envelope.meta.push(name, value) {
                        Err(error) if self.drop_meta.is_empty() => return Err(error),
                        pushed => full = pushed.is_err(),
                    }
                }
            }
        }
        envelope.trace = parent.map(|parent| Box::new(Trace { parent, state }));
        self.describe(&mut envelope.meta);
        Ok(removed)
    }

    /// Where it comes from. It only informs: where the publisher's own headers take all the room it is left out.
    fn describe(&self, meta: &mut Meta) {
        let mut say = |name: &'static str, value: &str| {
            if self.drop_meta.is_empty() || !self.drop_meta.contains(name) {
                let _: Result<(), MetaError> = meta.push(name, value);
            }
        };
        say("nats.subject", &self.message.subject);
        if let Some(queue) = self.queue {
            say("nats.queue", queue);
        }
        let Some(from) = self.delivered else {
            if self.message.reply.is_some() {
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

/// Headers of a message that comes from weida, with the proved peer and the mark that its route left on it.
///
/// # Errors
///
/// A header that NATS cannot spell, or that would change what a stream does with the message: the transfer is refused, for
/// left out it would say something else.
pub(super) fn from_envelope(
    envelope: &Envelope,
    allowed: &MetaNames,
) -> Result<Headers, DropCause> {
    let mut headers = Headers::new();
    let mut push = |name: &str, value: &str| {
        let pushed = headers.push(name, value);
        pushed.map_err(|_| DropCause::BadPayload)
    };
    restore(&envelope.meta, allowed, &mut push)?;
    if let Some(text) = &envelope.content_type {
        push(CONTENT_TYPE, text)?;
    }
    if let Some(trace) = &envelope.trace {
        push(TRACEPARENT, &trace.parent)?;
        if let Some(state) = &trace.state {
            push(TRACESTATE, state)?;
        }
    }
    if let Some(peer) = envelope.peer_text() {
        push(PEER, &peer)?;
    }
    if !envelope.via.is_empty() {
        push(VIA, &envelope.via.to_string())?;
    }
    // Of a dead letter on its way to whoever looks after those. [nats 4]
    if let Some(given_up) = &envelope.given_up {
        push("Weida-Reason", given_up.reason.as_str())?;
        push("Weida-Attempts", &given_up.attempts.to_string())?;
        push("Weida-Route", given_up.route.as_str())?;
        for (name, place) in [
            ("Nats-Stream", "nats.stream"),
            ("Nats-Sequence", "nats.stream-seq"),
        ] {
            if let Some(value) = envelope.meta.get(place) {
                push(name, value)?;
            }
        }
    }
    Ok(headers)
}

/// Bare names become headers, foreign ones stay out.
fn restore(
    meta: &Meta,
    allowed: &MetaNames,
    push: &mut impl FnMut(&str, &str) -> Result<(), DropCause>,
) -> Result<(), DropCause> {
    for (name, value) in meta.iter() {
        if is_reserved(name, Toward::Foreign) || is_of_one_protocol(name) {
            continue;
        }
        let of_server = name.len() > 4 && name.as_bytes()[..5].eq_ignore_ascii_case(b"nats-");
        match name {
            MESSAGE_ID => push(MSG_ID, value)?,
            _ if of_server && !allowed.contains(name) => return Err(DropCause::BadPayload),
            _ => push(name, value)?,
        }
    }
    Ok(())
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
        Ok(())
    };
    let nothing = MetaNames::default();
    for (name, value) in reply.meta.iter() {
        let mut one = Meta::new();
        if one.push(name, value).is_ok() {
            let _: Result<(), DropCause> = restore(&one, &nothing, &mut push);
        }
    }
    if let Some(text) = &reply.content_type {
        let _: Result<(), DropCause> = push(CONTENT_TYPE, text);
    }
    if let Some(peer) = &reply.peer {
        let _: Result<(), DropCause> = push(PEER, &peer.to_string());
    }
    headers
}

#[cfg(test)]
mod tests;
