//! Matches replies with the requests of one sink.

use std::time::Duration;

use async_nats::jetstream::ErrorCode;
use bytes::Bytes;
use weida_engine::sink::{PendingReplies, PendingReply, RequestId};
use weida_engine::{DropCause, Outcome, Refusal, Reply};

use super::cbor::cbor_array;
use crate::client::{ApiError, StoredMessage, parse_response};
use crate::codec::{MessageRef, Subject};
use crate::config::ReplyPolicy;
use crate::metrics::BrokerMetrics;
use crate::routes::headers::REVISION;
use crate::routes::kv::KeyChange;
use crate::routes::reply::to_reply;
use crate::routes::sink::inbox;

/// The defaults of `max_replies` and `window` for replies that are joined into one.
const MAX_JOINED: usize = 16;
const JOIN_WINDOW: Duration = Duration::from_secs(1);

/// The replies that a request waits for.
pub(super) enum Expected {
    One,
    /// Up to this many more, each of which is forwarded.
    Several(usize),
    /// Up to `max`, whose payloads are joined into one reply.
    Joined {
        max: usize,
        payloads: Vec<Bytes>,
    },
    /// The JetStream API's response with the value of a key.
    Value,
}

impl Expected {
    /// Returns what a request waits for, and for how long if that is less than its timeout.
    pub(super) fn new(policy: ReplyPolicy, accepts_several: bool) -> (Self, Option<Duration>) {
        match (policy, accepts_several) {
            (ReplyPolicy::First, _) | (ReplyPolicy::AsAccepted, false) => (Self::One, None),
            (ReplyPolicy::AsAccepted, true) => (Self::Several(usize::MAX), None),
            (
                ReplyPolicy::Many {
                    max_replies,
                    window,
                },
                true,
            ) => (Self::Several(max_replies.unwrap_or(usize::MAX)), window),
            (
                ReplyPolicy::Many {
                    max_replies,
                    window,
                },
                false,
            ) => {
                let max = max_replies.unwrap_or(MAX_JOINED);
                let payloads = Vec::new();
                (Self::Joined { max, payloads }, window.or(Some(JOIN_WINDOW)))
            }
        }
    }
}

/// What the sink remembers about a request.
pub(super) struct Request {
    pub(super) subject: Subject,
    pub(super) expected: Expected,
}

/// The requests that were written to the connection, by the token of their reply subject.
type Table = PendingReplies<Request>;

pub(super) fn table() -> Table {
    Table::default().on_deadline(end)
}

/// Handles a message to the inbox. A reply to a request that has ended is ignored.
pub(super) fn on_reply(table: &mut Table, message: MessageRef<'_>, metrics: &BrokerMetrics) {
    let Some(id) = inbox::token(message).map(RequestId::from) else {
        return;
    };
    let Some(request) = table.get_mut(id) else {
        return;
    };
    let is_answered = request.is_answered();
    let is_no_responders = inbox::has_no_responders(message);
    match (&mut request.data.expected, to_reply(message)) {
        (Expected::Joined { payloads, .. }, _) if is_no_responders && !payloads.is_empty() => {}
        _ if is_no_responders && is_answered => {}
        _ if is_no_responders => {
            fail(
                table,
                id,
                Outcome::Dropped(DropCause::NoSubscriber),
                "no responders",
            );
        }
        (Expected::Joined { max, payloads }, reply) => {
            // The array cannot represent an error reply.
            let reply = reply.filter(|reply| reply.failure.is_none());
            payloads.extend(reply.map(|reply| reply.payload));
            if payloads.len() >= *max {
                table.remove(id).into_iter().for_each(end);
            }
        }
        (Expected::Several(left), reply) if is_answered || (*left > 1 && reply.is_some()) => {
            *left -= 1;
            let is_last = *left == 0;
            if !reply.is_some_and(|reply| table.forward(id, reply)) {
                metrics.reply_undeliverable.inc();
            }
            if is_last {
                table.remove(id);
            }
        }
        (_, None) => {
            let outcome = Outcome::Dropped(DropCause::BadPayload);
            fail(table, id, outcome, "the reply has invalid headers");
        }
        (Expected::Value, Some(response)) => match parse_value(&response.payload) {
            Ok(Some(value)) => complete(table, id, value),
            Ok(None) => fail(
                table,
                id,
                Outcome::Refused(Refusal::UnknownEndpoint),
                "no such key",
            ),
            Err(error) => fail(table, id, api_error_outcome(&error), &error.to_string()),
        },
        (Expected::One | Expected::Several(_), Some(reply)) => complete(table, id, reply),
    }
}

/// Fails the oldest request to `subject`. The server sends one error for each denied publish.
pub(super) fn deny(table: &mut Table, subject: &str) {
    let denied = (table.iter()).find(|(_, request)| request.data.subject.as_str() == subject);
    if let Some((id, _)) = denied {
        let outcome = Outcome::Dropped(DropCause::NotAuthorized);
        fail(
            table,
            id,
            outcome,
            "no permission to publish to the subject",
        );
    }
}

fn complete(table: &mut Table, id: RequestId, reply: Reply) {
    if let Some(request) = table.remove(id) {
        request.complete(Outcome::Reply(Box::new(reply)));
    }
}

fn fail(table: &mut Table, id: RequestId, outcome: Outcome, error: &str) {
    if let Some(request) = table.remove(id) {
        let reason = format!(
            "request to subject {} failed: {error}",
            request.data.subject
        );
        request.fail(outcome, reason);
    }
}

/// Completes a request with the replies that it has collected, if any.
fn end(request: PendingReply<Request>) {
    match &request.data.expected {
        Expected::Joined { payloads, .. } if !payloads.is_empty() => {
            let reply = Reply {
                payload: cbor_array(payloads),
                content_type: Some("application/cbor".into()),
                ..Reply::default()
            };
            request.complete(Outcome::Reply(Box::new(reply)));
        }
        _ if request.is_answered() => {}
        _ => {
            let reason = format!("request to subject {} timed out", request.data.subject);
            request.fail(Outcome::Indeterminate, reason);
        }
    }
}

/// Returns the value of a key with its revision, or `None` if the key is missing or deleted.
fn parse_value(response: &[u8]) -> Result<Option<Reply>, ApiError> {
    let is_value = |stored: &StoredMessage| {
        stored
            .headers
            .as_ref()
            .map_or(KeyChange::Put, KeyChange::from_stored)
            == KeyChange::Put
    };
    let stored = StoredMessage::from_response(parse_response(response))?;
    Ok(stored.filter(is_value).map(|value| {
        let mut reply = Reply {
            payload: value.payload,
            ..Reply::default()
        };
        // The first header always fits.
        let _: Result<(), _> = reply.headers.push(REVISION, value.revision.to_string());
        reply
    }))
}

fn api_error_outcome(error: &ApiError) -> Outcome {
    match error {
        _ if error.is(ErrorCode::STREAM_NOT_FOUND) => Outcome::Refused(Refusal::UnknownEndpoint),
        ApiError::Server { description, .. } => {
            Outcome::Refused(Refusal::LimitExceeded(Some(description.to_string())))
        }
        ApiError::Request(_) | ApiError::Malformed => Outcome::Indeterminate,
    }
}
