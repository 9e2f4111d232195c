//! Request/reply routes.
//!
//! Requests are independent of each other, so each runs through a stack of tower's layers:
//!
//! ```text
//! timeout -> concurrency limit -> retry -> attempt timeout -> Attempt -> sink
//! ```
//!
//! An [`Attempt`] reaches the sink through the route's queue, which applies the rate limit but
//! does not retry.
//!
//! A [one-way](Envelope::is_one_way) message does not enter these layers. The engine treats it as a
//! one-way route would.

use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering::Relaxed};
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt};
use parking_lot::Mutex;
use tokio::time::{Sleep, sleep};
use tower::retry::Policy;
use tower::util::BoxCloneSyncService;
use tower::{BoxError, ServiceBuilder, ServiceExt, service_fn};

use super::settings::{RequestSettings, RouteSettings};
use super::state::{OutcomeClass, PendingMessage, SourceId, action, classify};
use super::{Engine, RouteEnds};
use crate::BoxFuture;
use crate::engine::ack::Ack;
use crate::message::envelope::Envelope;
use crate::message::outcome::request_failure::RequestFailure;
use crate::message::outcome::{DropCause, Outcome};
use crate::message::reserved::remove_verified_names;

pub(super) type RequestService = BoxCloneSyncService<Arc<Request>, Outcome, BoxError>;

#[derive(Debug)]
pub(super) struct Request {
    envelope: Arc<Envelope>,
    deadline: tokio::time::Instant,
    /// Attempts that may have reached the destination.
    attempts: AtomicU32,
    /// Whether an attempt has an unknown outcome, or was cancelled while the sink had it.
    may_have_run: AtomicBool,
    /// Set by the source to cancel the request, unless it has already reached the sink.
    recalled: Arc<AtomicBool>,
}

pub(super) fn service(
    engine: &Engine,
    route: &RouteSettings,
    settings: RequestSettings,
) -> RequestService {
    let engine = engine.clone();
    let attempt_timeout = if settings.idempotent {
        settings.attempt_timeout
    } else {
        None
    };
    let attempts = ServiceBuilder::new()
        .concurrency_limit(route.max_in_flight.max(1))
        .retry(RetryPolicy {
            engine: engine.clone(),
            idempotent: settings.idempotent,
            attempts_left: route.max_attempts,
            backoff: route.backoff,
        })
        .timeout(attempt_timeout.unwrap_or(settings.timeout * 2))
        .service_fn(move |request| attempt(engine.clone(), request));
    // `oneshot` puts the wait for the concurrency limit inside the timeout.
    let waiting_service = service_fn(move |request| attempts.clone().oneshot(request));
    BoxCloneSyncService::new(
        ServiceBuilder::new()
            .timeout(settings.timeout)
            .service(waiting_service),
    )
}

#[derive(Clone)]
struct RetryPolicy {
    engine: Engine,
    idempotent: bool,
    attempts_left: u32,
    backoff: (Duration, Duration),
}

impl Policy<Arc<Request>, Outcome, BoxError> for RetryPolicy {
    type Future = Sleep;

    fn retry(
        &mut self,
        request: &mut Arc<Request>,
        result: &mut Result<Outcome, BoxError>,
    ) -> Option<Sleep> {
        let idempotent = self.idempotent && !request.envelope.is_best_effort();
        let class = result
            .as_ref()
            .map_or(OutcomeClass::Indeterminate, classify);
        let should_retry = match class {
            _ if request.recalled.load(Relaxed) || self.engine.lock().core.controls.is_closed() => {
                false
            }
            // The request was never sent, so a retry is always safe.
            OutcomeClass::Unavailable if matches!(result, Ok(Outcome::Unavailable)) => true,
            OutcomeClass::Unavailable => idempotent,
            OutcomeClass::Indeterminate => {
                self.attempts_left = self.attempts_left.saturating_sub(1);
                idempotent && self.attempts_left > 0
            }
            OutcomeClass::Delivered
            | OutcomeClass::Removed
            | OutcomeClass::NoSubscriber
            | OutcomeClass::Uncertain
            | OutcomeClass::Rejected(_) => false,
        };
        should_retry.then(|| {
            self.engine
                .lock()
                .core
                .count_request_retry(class, result.is_err());
            let wait = self.backoff.0;
            self.backoff.0 = wait.saturating_mul(2).min(self.backoff.1);
            sleep(wait)
        })
    }

    fn clone_request(&mut self, request: &Arc<Request>) -> Option<Arc<Request>> {
        Some(Arc::clone(request))
    }
}

/// One attempt in the route's queue. Dropping it cancels the attempt.
struct Attempt {
    engine: Engine,
    request: Arc<Request>,
    id: (SourceId, usize),
    finished: bool,
}

async fn attempt(engine: Engine, request: Arc<Request>) -> Result<Outcome, BoxError> {
    let mut message = PendingMessage::shared(Some(0), Arc::clone(&request.envelope));
    message.is_request = true;
    let deadline = request.deadline;
    let Some(id) = engine.update(|shared, now| shared.core.start_attempt(message, deadline, now))
    else {
        return Ok(Outcome::Dropped(DropCause::Internal));
    };
    let mut attempt = Attempt {
        engine,
        request,
        id,
        finished: false,
    };
    let mut outcome = poll_fn(|cx| attempt.poll(cx)).await;
    attempt.finished = true;
    if let Outcome::Reply(reply) = &mut outcome {
        remove_verified_names(&mut reply.headers);
    }
    let was_sent = outcome != Outcome::Unavailable;
    attempt.request.attempts.fetch_add(was_sent.into(), Relaxed);
    if outcome == Outcome::Indeterminate {
        attempt.request.may_have_run.store(true, Relaxed);
    }
    Ok(outcome)
}

impl Attempt {
    fn poll(&self, cx: &Context<'_>) -> Poll<Outcome> {
        let mut shared = self.engine.lock();
        let mut acks = Vec::new();
        shared
            .core
            .sources
            .poll(self.id.0, &mut acks, &mut Vec::new());
        if let Some(ack) = acks.pop() {
            return Poll::Ready(ack.outcome);
        }
        if self.request.recalled.load(Relaxed) && !shared.core.is_attempt_sent(self.id) {
            return Poll::Ready(Outcome::Unavailable);
        }
        shared.register_source(self.id.0, cx.waker());
        Poll::Pending
    }
}

impl Drop for Attempt {
    fn drop(&mut self) {
        self.engine.update(|shared, now| {
            if !self.finished && shared.core.is_attempt_sent(self.id) {
                self.request.may_have_run.store(true, Relaxed);
            }
            shared.core.cancel_attempt(self.id, now);
            shared.remove_source(self.id.0, now);
        });
    }
}

/// The pending requests of one source.
#[derive(Default)]
pub(crate) struct OpenRequests {
    /// The mutex only makes the handle `Sync`. It is never locked.
    calls: Mutex<FuturesUnordered<BoxFuture<'static, Option<Ack>>>>,
    recalled: Arc<AtomicBool>,
}

/// A guard that records a request's outcome in the counters when dropped, even if the request is
/// cancelled.
struct OpenRequest {
    engine: Engine,
    message: PendingMessage,
    outcome: Outcome,
}

impl Drop for OpenRequest {
    fn drop(&mut self) {
        self.engine.update(|shared, now| {
            shared
                .core
                .count_finished(&self.message, &self.outcome, now);
        });
    }
}

impl OpenRequests {
    pub(crate) fn start(&mut self, ends: &RouteEnds, mut message: PendingMessage) {
        let engine = ends.engine().clone();
        let recalled = Arc::clone(&self.recalled);
        let service = engine.lock().requests.clone();
        let verdict = message.verdict.take();
        let span = message.span.take();
        let cancelled = if message.envelope.is_kept_by_source() {
            Outcome::Unavailable
        } else {
            Outcome::Dropped(DropCause::Expired)
        };
        let mut open = OpenRequest {
            engine,
            message,
            outcome: cancelled,
        };
        let future = Box::pin(async move {
            let envelope = Arc::clone(&open.message.envelope);
            let at_most_once =
                envelope.is_best_effort() || service.as_ref().is_some_and(|s| !s.1.idempotent);
            let mut attempts = 0;
            let mut may_have_run = false;
            let outcome = match (verdict, service) {
                (Some(verdict), _) => verdict.0,
                (None, None) => Outcome::Unavailable,
                (None, Some((service, settings))) => {
                    let request = Arc::new(Request {
                        deadline: envelope.received_at + settings.timeout,
                        envelope,
                        attempts: AtomicU32::new(0),
                        may_have_run: AtomicBool::new(false),
                        recalled,
                    });
                    let result = service.oneshot(Arc::clone(&request)).await;
                    attempts = request.attempts.load(Relaxed);
                    may_have_run = request.may_have_run.load(Relaxed);
                    result.unwrap_or_else(|_timeout| {
                        if at_most_once && may_have_run {
                            Outcome::Indeterminate
                        } else {
                            Outcome::Dropped(DropCause::Expired)
                        }
                    })
                }
            };
            if let Some(span) = span {
                span.end(&outcome, attempts, None);
            }
            open.outcome = outcome_for_counters(&outcome);
            let open = open;
            Some(Ack {
                tag: open.message.tag?,
                action: action(&outcome, at_most_once),
                outcome: outcome_for_requester(outcome, may_have_run),
            })
        });
        self.calls.get_mut().push(future);
    }

    pub(crate) fn poll(&mut self, cx: &mut Context<'_>, out: &mut Vec<Ack>) {
        while let Poll::Ready(Some(ack)) = self.calls.get_mut().poll_next_unpin(cx) {
            out.extend(ack);
        }
    }

    /// Cancels the pending requests that have not reached the sink. This takes effect when they are
    /// next polled.
    pub(crate) fn recall(&mut self) {
        std::mem::take(&mut self.recalled).store(true, Relaxed);
        let calls = std::mem::take(self.calls.get_mut());
        self.calls.get_mut().extend(calls);
    }
}

/// Returns the outcome to report to the requester. The failure of the last attempt is definite only
/// if no earlier attempt may have run.
fn outcome_for_requester(last: Outcome, may_have_run: bool) -> Outcome {
    if !may_have_run {
        return last;
    }
    match last {
        Outcome::Reply(mut reply) if reply.failure.is_some() => {
            reply.failure = Some(RequestFailure::Indeterminate);
            Outcome::Reply(reply)
        }
        delivered if delivered.reached().is_some() => delivered,
        _ => Outcome::Indeterminate,
    }
}

/// Returns the outcome that a request is counted under.
fn outcome_for_counters(outcome: &Outcome) -> Outcome {
    match outcome {
        Outcome::Reply(_) => Outcome::Receipt,
        // A request without a responder has failed, unlike a publish without a subscriber.
        outcome if outcome.had_no_subscribers() => Outcome::Dropped(DropCause::NoSubscriber),
        outcome => outcome.clone(),
    }
}
