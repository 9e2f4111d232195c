//! Sends the messages of one request, and reports their outcomes to the route.

mod invalid_points;

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use http::{StatusCode, Uri};
use parking_lot::Mutex;
use rustc_hash::FxHashSet;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout_at};
use weida_engine::engine::{CallLimit, CallResult, OpenCall};
use weida_engine::message::cloud_events::Binding;
use weida_engine::message::fields::REQUEST_FIELDS;
use weida_engine::metrics::Gauge;
use weida_engine::sink::InFlightShare;
use weida_engine::{
    Completer, Delivery, DeliveryId, DropCause, Outcome, Reason, Refusal, Reply, RequestFailure,
    ResponseStatus,
};
use weida_net::Disconnect;
use weida_net::http::{BodyError, HttpError};

use super::outbox::Batch;
use super::request::RequestEncoder;
use crate::client::connection::{BodyLimit, Client, Response};
use crate::client::redirect::{Redirects, Unanswered};
use crate::client::response;
use crate::codec::compression::{Coding, Decoder};
use crate::routes::headers;

/// The largest response that `to.outcome` reads.
const MAX_OUTCOME_BYTES: usize = 4 << 20;

/// What a response says about the messages of its request.
enum Answer {
    /// All have this outcome.
    All(Outcome),
    /// For each message, why it was not delivered, or `None` if it was.
    Each(Vec<Option<Box<Failure>>>),
}

/// The reason why a request did not deliver its messages.
#[derive(Debug)]
pub(super) struct Failure {
    outcome: Outcome,
    pub(super) reason: Reason,
    /// Whether the server may have the messages although `outcome` is `Unavailable`.
    may_have_arrived: bool,
    /// Whether the gateway or a proxy has stopped waiting for the response.
    has_timed_out: bool,
    /// How long the server wants no requests.
    pub(super) pause: Option<Duration>,
    /// Set if the server cannot be reached.
    pub(super) disconnect: Option<Disconnect>,
}

impl Failure {
    fn new(outcome: Outcome, reason: impl ToString) -> Box<Self> {
        Box::new(Self {
            outcome,
            reason: reason.to_string().into(),
            may_have_arrived: false,
            has_timed_out: false,
            pause: None,
            disconnect: None,
        })
    }

    /// Returns whether other messages would fail in the same way.
    const fn is_outage(&self) -> bool {
        matches!(self.outcome, Outcome::Unavailable | Outcome::Indeterminate)
    }

    /// Returns whether the message is rejected, so that the route does not send it again.
    const fn is_final(&self) -> bool {
        !self.is_outage() && !matches!(self.outcome, Outcome::Uncertain)
    }
}

/// A batch whose outcomes have all been reported.
#[derive(Debug)]
pub(super) struct SentBatch {
    pub(super) messages: Vec<Delivery>,
    /// The keys with a message that the route may send again.
    pub(super) failed_keys: FxHashSet<u64>,
    /// The last failure of such a message.
    pub(super) failure: Option<Box<Failure>>,
}

/// The messages of a batch that the route may send again.
#[derive(Default)]
struct Retries {
    keys: FxHashSet<u64>,
    /// These are reported last, or the route would retry them while their keys are still busy.
    deferred: Vec<(DeliveryId, Outcome, Reason)>,
    last_failure: Option<Box<Failure>>,
}

impl Retries {
    fn defer(&mut self, message: &Delivery, failure: Box<Failure>) {
        self.keys.insert(message.key);
        let reason = failure.reason.clone();
        self.deferred
            .push((message.id, failure.outcome.clone(), reason));
        self.last_failure = Some(failure);
    }

    /// Takes out the messages that would fail too, or would overtake a failed message.
    fn hold_back(&mut self, part: &mut Vec<Delivery>, is_ordered: bool) {
        let Some(failure) = &self.last_failure else {
            return;
        };
        part.retain(|message| {
            let must_wait = failure.is_outage() || (is_ordered && self.keys.contains(&message.key));
            if must_wait {
                self.keys.insert(message.key);
                let reason = failure.reason.clone();
                self.deferred
                    .push((message.id, Outcome::Unavailable, reason));
            }
            !must_wait
        });
    }
}

/// The state that the concurrent requests of a route share.
pub(super) struct Sender {
    pub(super) client: Client,
    pub(super) redirects: Redirects,
    pub(super) encoder: Arc<RequestEncoder>,
    pub(super) completer: Completer,
    pub(super) in_flight: Gauge,
    pub(super) is_ordered: bool,
    pub(super) calls: Arc<Mutex<CallLimit>>,
    /// One permit for each of `max_connections`, because a batch can have several open requests.
    pub(super) connections: Semaphore,
}

impl Sender {
    /// Counts the request for `messages` as an open call, unless its sender waits for the response.
    pub(super) fn start_call(&self, messages: &[Delivery]) -> Option<OpenCall> {
        if self.encoder.route.expects_reply(&messages[0].envelope) {
            return None;
        }
        let timeout = self.client.server.request_timeout;
        let health = messages.iter().map(|message| message.health).min()?;
        Some(self.calls.lock().start(timeout, health, Instant::now()))
    }

    /// Ends a call. If it has timed out, adds the remedy to its `failure`.
    fn end_call(&self, call: OpenCall, failure: Option<&mut Box<Failure>>) {
        let mut calls = self.calls.lock();
        let result = match failure {
            None => CallResult::Succeeded,
            Some(failure) if failure.has_timed_out => {
                let cause = calls.time_out(call);
                let remedy = cause.remedy("Speed up the server, or raise `http.request_timeout`.");
                failure.reason = std::mem::take(&mut failure.reason).or_remedy(Some(remedy));
                return;
            }
            Some(failure) if failure.is_outage() => CallResult::Unanswered,
            Some(_) => CallResult::Refused,
        };
        calls.end(call, result, Instant::now());
    }

    /// Sends a batch. If a message may be the cause of its failure, sends its halves in turn, until
    /// the failing messages are alone. `first_call` is the result of [`Self::start_call`].
    pub(super) async fn send(&self, batch: Batch, mut first_call: Option<OpenCall>) -> SentBatch {
        let Batch { target, messages } = batch;
        let mut in_flight = InFlightShare::new(self.in_flight.clone());
        in_flight.set(messages.len());
        let mut retries = Retries::default();
        // A stack of the parts that have yet to be sent.
        let mut parts = vec![messages.clone()];
        let mut may_search = self.encoder.writes_points();
        while let Some(mut part) = parts.pop() {
            retries.hold_back(&mut part, self.is_ordered);
            part.retain(|message| !self.completer.end_if_unwanted(message));
            if part.is_empty() {
                continue;
            }
            let call = first_call.take().or_else(|| self.start_call(&part));
            let mut result = self.call(&target, &part, call).await;
            if may_search && part.len() > 1 && is_rejected(&result) {
                may_search = false;
                match Box::pin(self.remove_invalid_points(&target, &mut part)).await {
                    Ok(()) => {
                        parts.push(part);
                        continue;
                    }
                    Err(outage) => result = Err(outage),
                }
            }
            match result {
                Ok(Answer::All(outcome)) => {
                    let outcomes = std::iter::repeat_n(outcome, part.len());
                    self.completer
                        .complete(part.iter().map(|sent| sent.id).zip(outcomes));
                }
                Ok(Answer::Each(failures)) => self.report_each(&part, failures, &mut retries),
                Err(failure) if failure.is_outage() => {
                    self.fail(&part, &failure);
                    retries.keys.extend(part.iter().map(|message| message.key));
                    retries.last_failure = Some(failure);
                }
                Err(_) if part.len() > 1 => {
                    let second_half = part.split_off(part.len() / 2);
                    parts.push(second_half);
                    parts.push(part);
                }
                Err(failure) if failure.is_final() => self.fail(&part, &failure),
                Err(failure) => retries.defer(&part[0], failure),
            }
        }
        if let Some(unused) = first_call {
            let mut calls = self.calls.lock();
            calls.end(unused, CallResult::Unanswered, Instant::now());
        }
        for (id, outcome, reason) in retries.deferred {
            self.completer.fail(id, outcome, reason);
        }
        SentBatch {
            messages,
            failed_keys: retries.keys,
            failure: retries.last_failure,
        }
    }

    /// Sends one request when a connection is free, and ends its `call`.
    async fn call(
        &self,
        target: &Uri,
        messages: &[Delivery],
        call: Option<OpenCall>,
    ) -> Result<Answer, Box<Failure>> {
        let _connection = self.connections.acquire().await;
        let mut result = self.attempt(target, messages).await;
        if let Some(call) = call {
            self.end_call(call, result.as_mut().err());
            if result.as_ref().is_err_and(|failure| failure.has_timed_out) {
                self.completer.record_timeout(messages);
            }
        }
        result
    }

    /// Handles a response that has an outcome for each message.
    fn report_each(
        &self,
        messages: &[Delivery],
        failures: Vec<Option<Box<Failure>>>,
        retries: &mut Retries,
    ) {
        for (message, failure) in messages.iter().zip(failures) {
            match failure {
                None => self.completer.complete([(message.id, Outcome::Accepted)]),
                Some(failure) if failure.is_final() => {
                    self.fail(std::slice::from_ref(message), &failure);
                }
                Some(mut failure) => {
                    let last_pause = retries.last_failure.as_ref().and_then(|last| last.pause);
                    failure.pause = failure.pause.max(last_pause);
                    retries.defer(message, failure);
                }
            }
        }
    }

    fn fail(&self, messages: &[Delivery], failure: &Failure) {
        let route = &self.encoder.route;
        for message in messages {
            let mut outcome = failure.outcome.clone();
            if failure.may_have_arrived && route.may_resend(&message.envelope) {
                self.completer.count_attempt(message.id);
            } else if failure.may_have_arrived {
                outcome = Outcome::Indeterminate;
            }
            self.completer
                .fail(message.id, outcome, failure.reason.clone());
        }
    }

    /// Sends one request, and returns the outcome of its messages.
    async fn attempt(&self, target: &Uri, messages: &[Delivery]) -> Result<Answer, Box<Failure>> {
        let route = &self.encoder.route;
        let first = &messages[0];
        if route.expects_reply(&first.envelope) {
            let limit = BodyLimit {
                bytes: route.max_message_bytes,
                time: self.client.server.request_timeout,
                may_be_quoted: false,
            };
            let deadline = first
                .deadline
                .unwrap_or_else(|| Instant::now() + limit.time);
            if !self.completer.is_pending(first.id) {
                return Ok(Answer::All(Outcome::Expired));
            }
            let exchange = Box::pin(self.exchange(target, messages, limit));
            return match timeout_at(deadline, exchange).await {
                Ok(response) => reply(response?).map(Answer::All),
                Err(_) => Err(Failure::new(
                    Outcome::Indeterminate,
                    "the request timed out",
                )),
            };
        }
        let wants_reply = self.completer.forwards_replies();
        if route.response_evaluator.is_none() && !wants_reply {
            let response = self.exchange(target, messages, BodyLimit::IGNORED).await?;
            return if response.head.status.is_success() {
                Ok(Answer::All(Outcome::Accepted))
            } else {
                Err(self.refusal(&response, None))
            };
        }
        let limit = BodyLimit {
            bytes: if wants_reply {
                route.max_message_bytes
            } else {
                MAX_OUTCOME_BYTES
            },
            time: self.client.server.request_timeout,
            may_be_quoted: true,
        };
        let mut response = Box::pin(self.exchange(target, messages, limit)).await?;
        let status = response.head.status;
        if !matches!(response.body_result, Some(Ok(()))) {
            return Err(if status.is_success() {
                unread(&response, wants_reply)
            } else {
                self.refusal(&response, None)
            });
        }
        if wants_reply && status.is_success() {
            decompress(&mut response, route.max_message_bytes).await?;
        }
        let success = |response: Response| {
            Answer::All(if wants_reply {
                Outcome::Reply(Box::new(Reply {
                    content_type: headers::content_type(&response.head.headers),
                    payload: response.body.into(),
                    ..Reply::default()
                }))
            } else {
                Outcome::Accepted
            })
        };
        let evaluator = match &route.response_evaluator {
            Some(evaluator) => evaluator,
            None if status.is_success() => return Ok(success(response)),
            None => return Err(self.refusal(&response, None)),
        };
        let results = evaluator.evaluate(status.as_u16(), &response.body, messages.len());
        let is_unchanged =
            |result: &ResponseStatus| result.code == status && result.error.is_empty();
        if !status.is_success() && results.iter().all(is_unchanged) {
            return Err(self.refusal(&response, None));
        }
        let failure = |result: &ResponseStatus| {
            (result.code >= 300).then(|| self.refusal(&response, Some(result)))
        };
        match &results[..] {
            [result] => match failure(result) {
                None => Ok(success(response)),
                Some(failure) => Err(failure),
            },
            results => Ok(Answer::Each(results.iter().map(failure).collect())),
        }
    }

    /// Describes an unsuccessful response. `result` is what `to.outcome` has read from it.
    fn refusal(&self, response: &Response, result: Option<&ResponseStatus>) -> Box<Failure> {
        let head = &response.head;
        let secrets = &response.secrets;
        let status = result.and_then(|result| StatusCode::from_u16(result.code).ok());
        let status = status.unwrap_or(head.status);
        let describe = || response::describe(head.status, &head.headers, &response.body, secrets);
        let answer = match result {
            None => describe(),
            Some(result) if result.error.is_empty() => {
                format!("{}, and the message's outcome is {status}", describe())
            }
            Some(result) => format!(
                "{}, and the message's outcome is {status}: {}",
                head.status,
                response::explanation(&result.error, secrets)
            ),
        };
        let method = &self.encoder.method;
        let path = &self.encoder.shown_path;
        let mut reason = format!("the server answered the {method} to {path} with {answer}");
        if let Some(note) = &response.redirect_note {
            reason = format!("{reason}; {}", secrets.redact(note));
        }
        let pause = response::pause(status, &head.headers, SystemTime::now());
        let mut failure = Failure::new(response::outcome(status, pause.is_some()), reason);
        failure.pause = pause;
        failure.has_timed_out = status == StatusCode::GATEWAY_TIMEOUT;
        if status == StatusCode::BAD_REQUEST
            && response::asks_for_tls(&response.body, &self.client.url)
        {
            // No message is at fault.
            failure.outcome = Outcome::Unavailable;
        }
        let remedy = response::remedy(status, &response.body, &self.client.url);
        failure.reason = failure.reason.or_remedy(remedy);
        failure
    }

    /// Sends one request and follows its redirects.
    async fn exchange(
        &self,
        target: &Uri,
        messages: &[Delivery],
        limit: BodyLimit,
    ) -> Result<Response, Box<Failure>> {
        let path = self.encoder.route_path(target);
        let encode = || {
            let request = self.encoder.encode(target, messages);
            request.map_err(|error| Failure::new(Outcome::Dropped(error.cause()), error))
        };
        let client = &self.client;
        let result = match client.send(encode()?, path, limit).await {
            Ok(response) if response.head.status.is_redirection() => {
                let is_paused = || self.completer.is_paused();
                let redirects = &self.redirects;
                Box::pin(redirects.follow(client, encode()?, response, path, limit, is_paused))
                    .await
            }
            result => result.map_err(Unanswered::Server),
        };
        match result {
            Ok(response) => Ok(response),
            Err(Unanswered::Server(error)) => Err(Box::pin(self.classify(error)).await),
            Err(Unanswered::Elsewhere(error)) => {
                let reason = format!("the redirect failed: {error}");
                let mut failure = Failure::new(Outcome::Unavailable, reason);
                failure.may_have_arrived = true;
                failure.has_timed_out = matches!(error, HttpError::TimedOut(_));
                Err(failure)
            }
        }
    }

    /// Decides whether the server or the message is the cause of a missing response.
    ///
    /// The route dead-letters a message that is `Indeterminate` several times in a row. That must
    /// not happen while the server is slow, or down behind a proxy that still accepts connections.
    async fn classify(&self, error: HttpError) -> Box<Failure> {
        let mut failure = Failure::new(Outcome::Unavailable, &error);
        failure.reason = match &error {
            HttpError::Connect(disconnect) => disconnect.to_reason(),
            HttpError::TimedOut(_) => failure.reason,
            HttpError::Lost { cause, .. } => failure.reason.or_remedy(cause.remedy),
        };
        match error {
            HttpError::Connect(disconnect) => failure.disconnect = Some(disconnect),
            HttpError::TimedOut(_) => {
                failure.may_have_arrived = true;
                failure.has_timed_out = true;
            }
            HttpError::Lost { was_reused, .. } => {
                if !was_reused {
                    failure.disconnect = self.client.probe().await.err();
                }
                match failure.disconnect {
                    Some(_) => failure.may_have_arrived = true,
                    None => failure.outcome = Outcome::Indeterminate,
                }
            }
        }
        failure
    }
}

/// Returns whether the server has found the content of a request invalid.
fn is_rejected(result: &Result<Answer, Box<Failure>>) -> bool {
    matches!(result, Err(failure) if matches!(failure.outcome, Outcome::Refused(Refusal::Rejected)))
}

/// Decompresses the body of a response that continues as a message, up to `limit` bytes.
async fn decompress(response: &mut Response, limit: usize) -> Result<(), Box<Failure>> {
    let unusable = |refusal, error: &dyn std::fmt::Display| {
        let reason = format!("the response cannot continue as a message: {error}");
        Failure::new(Outcome::Refused(refusal), reason)
    };
    let coding = Coding::of(&response.head.headers);
    let coding = coding.map_err(|error| unusable(Refusal::Unsupported, &error))?;
    let Some(coding) = coding else {
        return Ok(());
    };
    if response.body.is_empty() {
        return Ok(());
    }
    let mut next = Some(Decoder::new(
        coding,
        std::mem::take(&mut response.body).into(),
    ));
    while let Some(decoder) = next {
        let decoded = decoder.next().await;
        let (chunk, rest) = decoded.map_err(|error| unusable(Refusal::Rejected, &error))?;
        response.body.extend(chunk);
        if response.body.len() > limit {
            let error = format!("it has more than {limit} bytes when it is decompressed");
            return Err(unusable(Refusal::TooLarge, &error));
        }
        next = rest;
    }
    Ok(())
}

/// Describes a successful response whose body `reply.to` or `to.outcome` cannot read to its end.
fn unread(response: &Response, wants_reply: bool) -> Box<Failure> {
    let mut failure = match &response.body_result {
        Some(Err(error @ BodyError::TooLarge(_))) if wants_reply => {
            let reason = format!("the response cannot continue as a message: {error}");
            return Failure::new(Outcome::Refused(Refusal::TooLarge), reason);
        }
        Some(Err(error @ BodyError::TooLarge(_))) => {
            let reason = format!("`to.outcome` cannot read the response: {error}");
            return Failure::new(Outcome::Uncertain, reason);
        }
        _ => Failure::new(Outcome::Unavailable, "the server's response is incomplete"),
    };
    failure.may_have_arrived = true;
    failure
}

/// Converts the response to a request. Every status is a reply, because the server may have
/// executed the request.
fn reply(response: Response) -> Result<Outcome, Box<Failure>> {
    match response.body_result {
        Some(Ok(())) => {}
        Some(Err(error @ BodyError::TooLarge(_))) => {
            return Err(Failure::new(Outcome::Refused(Refusal::TooLarge), error));
        }
        Some(Err(error)) => return Err(Failure::new(Outcome::Indeterminate, error)),
        None => {
            return Err(Failure::new(
                Outcome::Indeterminate,
                "the response timed out",
            ));
        }
    }
    let status = response.head.status;
    let fields = &response.head.headers;
    let too_large = |error| Failure::new(Outcome::Dropped(DropCause::HeadersTooLarge), error);
    let mut headers = headers::read(fields).map_err(too_large)?;
    headers.mark_ordinary(&REQUEST_FIELDS);
    // An error may repeat the request's secrets, which the requester must not learn.
    let secrets = &response.secrets;
    headers.retain(|name, value| name != headers::STATUS && secrets.redact_reply(value) == value);
    let payload = match str::from_utf8(&response.body) {
        Ok(text) if !status.is_success() => secrets.redact_reply(text).into(),
        _ => response.body.into(),
    };
    headers
        .push(headers::STATUS, status.as_str())
        .map_err(too_large)?;
    headers.mark_cloud_event(Binding::Http);
    Ok(Outcome::Reply(Box::new(Reply {
        payload,
        content_type: headers::content_type(fields),
        failure: match status.as_u16() {
            200..=299 => None,
            404 => Some(RequestFailure::UnknownEndpoint),
            413 => Some(RequestFailure::TooLarge),
            _ => Some(RequestFailure::Rejected),
        },
        headers,
        ..Reply::default()
    })))
}
