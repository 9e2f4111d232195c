//! Matches replies with the requests of one sink.
//!
//! A request is *pending* until its delivery is complete. If its requester accepts several replies,
//! it then stays *open* until its deadline, and later replies are forwarded as they arrive.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use async_nats::jetstream::ErrorCode;
use bytes::Bytes;
use tokio::time::Instant;
use weida_engine::{
    Completer, DeliveryId, DropCause, Outcome, Refusal, Reply, ReplyQueues, ReplySender,
};

use super::cbor::cbor_array;
use crate::client::{ApiError, StoredMessage, parse_response};
use crate::codec::{MessageRef, Subject};
use crate::config::ReplyPolicy;
use crate::metrics::BrokerMetrics;
use crate::routes::headers::REVISION;
use crate::routes::kv::KeyChange;
use crate::routes::reply::to_reply;
use crate::routes::sink::inbox;

/// Maximum number of open requests with `reply = "many"`. Beyond it, the oldest is closed. Between
/// two gateways each takes one of the connection's 1024 streams.
const MAX_OPEN: usize = 512;
/// Replaces [`MAX_OPEN`] if `reply` is not set, because most requests then have only one reply.
const MAX_OPEN_BY_DEFAULT: usize = 64;
/// The defaults of `max_replies` and `window` for replies that are joined into one.
const MAX_JOINED: usize = 16;
const JOIN_WINDOW: Duration = Duration::from_secs(1);

/// The replies that a request waits for.
pub(super) enum Expected {
    One,
    /// Up to this many, each of which is forwarded.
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

struct PendingRequest {
    id: DeliveryId,
    subject: Subject,
    expected: Expected,
    deadline: Instant,
}

struct OpenRequest {
    sender: ReplySender,
    replies_left: usize,
    deadline: Instant,
}

/// The requests that were written to the connection, by the token of their reply subject.
pub(super) struct PendingRequests {
    sink: Completer,
    pending: BTreeMap<u64, PendingRequest>,
    open: BTreeMap<u64, OpenRequest>,
    max_open: usize,
    deadlines: BTreeSet<(Instant, u64)>,
    queues: ReplyQueues,
    next_token: u64,
}

impl PendingRequests {
    pub(super) fn new(sink: Completer, policy: ReplyPolicy) -> Self {
        Self {
            sink,
            pending: BTreeMap::new(),
            open: BTreeMap::new(),
            max_open: match policy {
                ReplyPolicy::Many { .. } => MAX_OPEN,
                ReplyPolicy::First | ReplyPolicy::AsAccepted => MAX_OPEN_BY_DEFAULT,
            },
            deadlines: BTreeSet::new(),
            queues: ReplyQueues::default(),
            next_token: 0,
        }
    }

    /// Returns the number of deliveries that are not complete.
    pub(super) fn len(&self) -> usize {
        self.pending.len()
    }

    /// Returns the token that [`insert`](Self::insert) gives to the next request.
    pub(super) const fn next_token(&self) -> u64 {
        self.next_token
    }

    pub(super) fn next_deadline(&self) -> Option<Instant> {
        self.deadlines.first().map(|(deadline, _)| *deadline)
    }

    pub(super) fn insert(
        &mut self,
        id: DeliveryId,
        subject: Subject,
        expected: Expected,
        deadline: Instant,
    ) {
        let request = PendingRequest {
            id,
            subject,
            expected,
            deadline,
        };
        self.pending.insert(self.next_token, request);
        self.deadlines.insert((deadline, self.next_token));
        self.next_token += 1;
    }

    /// Handles a message to the inbox. A reply to a request that has ended is ignored.
    pub(super) fn on_reply(&mut self, message: MessageRef<'_>, metrics: &BrokerMetrics) {
        let Some(token) = inbox::token(message) else {
            return;
        };
        let is_no_responders = inbox::has_no_responders(message);
        if !is_no_responders && let Some(open) = self.open.get_mut(&token) {
            if !to_reply(message).is_some_and(|reply| open.sender.send(reply)) {
                metrics.reply_undeliverable.inc();
            }
            open.replies_left -= 1;
            if open.replies_left == 0 || open.sender.is_closed() {
                self.close(token);
            }
        }
        let Some(request) = self.pending.get_mut(&token) else {
            return;
        };
        match (&mut request.expected, to_reply(message)) {
            (Expected::Joined { payloads, .. }, _) if is_no_responders && !payloads.is_empty() => {}
            _ if is_no_responders => {
                self.fail(
                    token,
                    Outcome::Dropped(DropCause::NoSubscriber),
                    "no responders",
                );
            }
            (Expected::Joined { max, payloads }, reply) => {
                // The array cannot represent an error reply.
                let reply = reply.filter(|reply| reply.failure.is_none());
                payloads.extend(reply.map(|reply| reply.payload));
                if payloads.len() >= *max {
                    self.end(token);
                }
            }
            (_, None) => {
                let outcome = Outcome::Dropped(DropCause::BadPayload);
                self.fail(token, outcome, "the reply has invalid headers");
            }
            (Expected::Value, Some(response)) => match parse_value(&response.payload) {
                Ok(Some(value)) => self.complete(token, value),
                Ok(None) => self.fail(
                    token,
                    Outcome::Refused(Refusal::UnknownEndpoint),
                    "no such key",
                ),
                Err(error) => self.fail(token, api_error_outcome(&error), &error.to_string()),
            },
            (Expected::One | Expected::Several(..=1), Some(reply)) => self.complete(token, reply),
            (Expected::Several(max), Some(mut first)) => {
                let deadline = request.deadline;
                let open = OpenRequest {
                    sender: self.queues.open(&mut first),
                    replies_left: *max - 1,
                    deadline,
                };
                self.complete(token, first);
                if self.open.len() >= self.max_open
                    && let Some((&oldest, _)) = self.open.first_key_value()
                {
                    self.close(oldest);
                }
                self.open.insert(token, open);
                self.deadlines.insert((deadline, token));
            }
        }
    }

    /// Fails the oldest request to `subject`. The server sends one error for each denied publish.
    pub(super) fn deny(&mut self, subject: &str) {
        let mut pending = self.pending.iter();
        if let Some((&token, _)) = pending.find(|(_, request)| request.subject.as_str() == subject)
        {
            let outcome = Outcome::Dropped(DropCause::NotAuthorized);
            self.fail(token, outcome, "no permission to publish to the subject");
        }
    }

    /// Ends the requests whose deadline has passed.
    pub(super) fn expire(&mut self, now: Instant) {
        while let Some(&(deadline, token)) = self.deadlines.first()
            && deadline <= now
        {
            self.close(token);
            self.end(token);
        }
    }

    /// Ends all requests after a disconnect. Their responders may have acted on them.
    pub(super) fn abandon(&mut self) {
        let pending = std::mem::take(&mut self.pending).into_values();
        self.sink
            .complete(pending.map(|request| (request.id, Outcome::Indeterminate)));
        self.open.clear();
        self.deadlines.clear();
    }

    /// Completes a pending request with the replies that it has collected, if any.
    fn end(&mut self, token: u64) {
        match self.pending.get(&token).map(|request| &request.expected) {
            Some(Expected::Joined { payloads, .. }) if !payloads.is_empty() => {
                let reply = Reply {
                    payload: cbor_array(payloads),
                    content_type: Some("application/cbor".into()),
                    ..Reply::default()
                };
                self.complete(token, reply);
            }
            _ => self.fail(token, Outcome::Indeterminate, "the request timed out"),
        }
    }

    fn complete(&mut self, token: u64, reply: Reply) {
        if let Some(request) = self.remove(token) {
            self.sink
                .complete([(request.id, Outcome::Reply(Box::new(reply)))]);
        }
    }

    fn fail(&mut self, token: u64, outcome: Outcome, error: &str) {
        if let Some(PendingRequest { id, subject, .. }) = self.remove(token) {
            self.sink.fail(
                id,
                outcome,
                format!("request to subject {subject} failed: {error}"),
            );
        }
    }

    fn remove(&mut self, token: u64) -> Option<PendingRequest> {
        let request = self.pending.remove(&token)?;
        self.deadlines.remove(&(request.deadline, token));
        Some(request)
    }

    fn close(&mut self, token: u64) {
        if let Some(open) = self.open.remove(&token) {
            self.deadlines.remove(&(open.deadline, token));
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
