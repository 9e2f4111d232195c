//! Between spill and deadline: where a message goes that nobody takes (`dead_letter`, `gateway.md` 2.5, 14).
//!
//! | `dead_letter.to` | The message | Its source hears |
//! | --- | --- | --- |
//! | `store` | is kept for an operator | `DeadLettered`, once it is on the disk |
//! | `stop` | stays where it is (`stop.rs`) and at its source, and the route takes nothing until an operator says go on | nothing |
//! | `broker` | is its source's to keep or to drop | `DeadLettered` |
//! | `discard` | ends; this layer has nothing to do | what the destination said |
//! | a table | goes to that destination (`forward.rs`) | `DeadLettered`, once it is there |
//!
//! Only what the destination, or the time or tries that the route allows, ended for good is a dead letter. A route that is full, a
//! loop and a fan-out without subscribers are no fault of the message.

use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_util::future::Either;
use tokio::time::Instant;
use tokio_util::sync::ReusableBoxFuture;
use tower_layer::Layer;
use tower_service::Service;
use tracing::error;
use weida_bridge::{
    BoxFuture, DropCause, Envelope, FabricError, FabricErrorKind, Outcome, Refusal, RouteId,
};

use super::crew::Crew;
use super::forward::Forward;
use super::message::Attempt;
use super::presence::{Away, Presence};
use super::spill::guarded;
use crate::config::valid::DeadLetterBounds;
use crate::kept::{Letters, Why};

type Answer = Result<Outcome, FabricError>;

/// Where the dead letters of one route go.
#[derive(Clone, Debug)]
pub enum DeadEnd {
    /// Nowhere.
    Discard,
    /// At their source, which has ways of its own for them.
    Source,
    /// Into the store.
    Letters(Arc<Letters>, DeadLetterBounds),
    /// Nowhere: the route stops.
    Stop(Arc<Halt>),
    /// To another destination.
    Forward(Arc<Forward>),
}

/// Whether a route stands still because of one message.
#[derive(Debug)]
pub struct Halt {
    route: RouteId,
    runs: Arc<Presence>,
}

impl Halt {
    /// A route that runs.
    #[must_use]
    pub fn new(route: RouteId) -> Arc<Self> {
        Arc::new(Self {
            route,
            runs: Presence::here(),
        })
    }

    /// Whether it stands still.
    #[must_use]
    pub fn is_stopped(&self) -> bool {
        !self.runs.is_here()
    }

    /// Lets it go on with the message that stopped it.
    pub fn go_on(&self) {
        self.runs.set(true, Instant::now());
    }

    /// Waits until it goes on.
    pub(super) async fn goes_on(&self) {
        self.runs.arrived().await;
    }

    /// How long it stood still since then.
    pub(super) fn stood_since(&self, then: Instant) -> Duration {
        self.runs.away_in(&mut Away::since(then), Instant::now())
    }

    pub(super) fn stop(&self, why: &Why) {
        self.runs.set(false, Instant::now());
        error!(
            code = "RTE009",
            route = %self.route,
            cause = %why.cause,
            reason = why.error,
            "route stopped at an undeliverable message"
        );
    }
}

impl DeadEnd {
    /// Whether the route takes nothing more until somebody made room.
    fn is_closed(&self) -> bool {
        match self {
            Self::Discard | Self::Source => false,
            Self::Letters(letters, _) => letters.is_full(),
            Self::Stop(halt) => halt.is_stopped(),
            Self::Forward(forward) => forward.is_full(),
        }
    }

    /// Brings a message there that never came into its route.
    pub(crate) async fn bury(self, envelope: Envelope, cause: DropCause) -> Answer {
        let result = Ok(Outcome::Dropped(cause));
        if matches!(self, Self::Source) || envelope.at_most_once {
            return result;
        }
        let why = Why {
            cause,
            attempts: envelope.attempt,
            error: cause.as_str().to_owned(),
            row: None,
        };
        if let Self::Stop(halt) = &self {
            halt.stop(&why);
            halt.goes_on().await;
            return match cause {
                // It stayed at its source, or with the durable link that refused it, and has another try.
                DropCause::AttemptsExhausted | DropCause::RefusedByDestination => {
                    Err(FabricErrorKind::Away.into())
                }
                // It would stop the route for ever: it can't enter it, however often it comes.
                _ => result,
            };
        }
        self.take(&envelope, &why, result).await
    }

    /// Brings a message there that ended with `result`.
    async fn take(self, envelope: &Envelope, why: &Why, result: Answer) -> Answer {
        match self {
            Self::Letters(letters, bounds) => match letters.keep(envelope, why, &bounds).await {
                Ok(()) => Ok(Outcome::DeadLettered(why.cause)),
                Err(ended) => Err(FabricError::with_source(FabricErrorKind::Closed, ended)),
            },
            Self::Forward(forward) => forward.take(envelope, why).await,
            Self::Source => Ok(Outcome::DeadLettered(why.cause)),
            Self::Discard | Self::Stop(_) => result,
        }
    }

    async fn opens(self) {
        match self {
            Self::Discard | Self::Source => {}
            Self::Letters(letters, _) => letters.has_room().await,
            Self::Stop(halt) => halt.goes_on().await,
            Self::Forward(forward) => forward.has_room().await,
        }
    }
}

/// Builds [`Dead`] services.
#[derive(Clone, Debug)]
pub struct DeadLayer {
    /// Where they go.
    pub end: DeadEnd,
    /// Somebody waits for the answer, and has given up when the time is over.
    pub is_exchange: bool,
    /// Counts what panics below.
    pub crew: Arc<Crew>,
}

impl<S> Layer<S> for DeadLayer {
    type Service = Dead<S>;

    fn layer(&self, inner: S) -> Dead<S> {
        Dead {
            terms: self.clone(),
            opens: None,
            inner,
        }
    }
}

/// Keeps what nobody takes.
#[derive(Debug)]
pub struct Dead<S> {
    terms: DeadLayer,
    opens: Option<ReusableBoxFuture<'static, ()>>,
    inner: S,
}

impl<S: Clone> Clone for Dead<S> {
    fn clone(&self) -> Self {
        self.terms.layer(self.inner.clone())
    }
}

/// Why the message is a dead letter; `None` when it is none. `is_exchange`: somebody waits for the answer, and has given up when the
/// time is over.
pub(super) fn why(attempt: &Attempt, result: &Answer, is_exchange: bool) -> Option<Why> {
    use DropCause::{Loop, NoSubscriber, Qos0Disconnected, RateLimited, Shutdown};
    let (cause, error) = match result {
        Ok(Outcome::Refused(Refusal::QueueFull | Refusal::RateLimited)) => return None,
        Ok(Outcome::Refused(refusal)) => (refusal.cause(), said(refusal)),
        Ok(Outcome::Dropped(Loop | NoSubscriber | Qos0Disconnected | RateLimited | Shutdown)) => {
            return None;
        }
        Ok(Outcome::Dropped(DropCause::Expired)) if is_exchange => return None,
        Ok(Outcome::Dropped(cause)) => (*cause, cause.as_str().to_owned()),
        Err(error) if error.kind() == FabricErrorKind::Internal => {
            (DropCause::Internal, error.to_string())
        }
        Ok(_) | Err(_) => return None,
    };
    Some(Why {
        cause,
        attempts: attempt.mark.attempts(),
        error,
        row: attempt.mark.row(),
    })
}

fn said(refusal: &Refusal) -> String {
    match refusal {
        Refusal::Rejected => "the destination rejected the message".to_owned(),
        Refusal::UnknownEndpoint => {
            "the destination has no matching path, queue or stream".to_owned()
        }
        Refusal::Unsupported => "the destination does not support this operation".to_owned(),
        Refusal::LimitExceeded(Some(phrase)) => format!("destination limit exceeded: {phrase}"),
        Refusal::LimitExceeded(None) => "destination limit exceeded".to_owned(),
        other => other.cause().as_str().to_owned(),
    }
}

impl<S> Service<Attempt> for Dead<S>
where
    S: Service<Attempt, Response = Outcome, Error = FabricError> + Clone + Send + 'static,
    S::Future: Send + Unpin + 'static,
{
    type Response = Outcome;
    type Error = FabricError;
    type Future = Either<S::Future, BoxFuture<'static, Answer>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), FabricError>> {
        if self.opens.is_none() && self.terms.end.is_closed() {
            self.opens = Some(ReusableBoxFuture::new(self.terms.end.clone().opens()));
        }
        if let Some(opens) = &mut self.opens {
            ready!(opens.poll(cx));
            self.opens = None;
        }
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, attempt: Attempt) -> Self::Future {
        let end = self.terms.end.clone();
        // Of a source that promised nothing nothing is kept.
        let is_kept = match end {
            DeadEnd::Discard | DeadEnd::Stop(_) => false,
            DeadEnd::Source => true,
            DeadEnd::Letters(..) | DeadEnd::Forward(_) => !attempt.envelope.at_most_once,
        };
        if !is_kept {
            return Either::Left(self.inner.call(attempt));
        }
        let passing = self.inner.call(attempt.clone());
        let (crew, is_exchange) = (Arc::clone(&self.terms.crew), self.terms.is_exchange);
        Either::Right(Box::pin(async move {
            let result = guarded(passing, crew).await;
            let Some(why) = why(&attempt, &result, is_exchange) else {
                return result;
            };
            attempt.mark.ends();
            // Boxed: every message that arrives would carry room for the way of a dead one.
            Box::pin(async move { end.take(&attempt.envelope, &why, result).await }).await
        }))
    }
}
