//! Between concurrency and the retries: `dead_letter.to = "stop"`. A message that nobody takes stays where it is, with its lane, its
//! room and its place at the destination, so that what came behind it stays behind it, until an operator says go on.
//!
//! That is why the route's `timeout` ends messages here and not outside of the queue: cut there, a message would have lost its turn.
//! How long the route stood still is not charged to anybody. Whoever waits for an answer is told in time all the same.
//!
//! When the route has another configuration, a message whose turn comes goes through that one, from its place in the old one: it is
//! tried, and given up, as the file says now. [gateway 7.4]

use std::future::poll_fn;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};

use futures_util::future::Either;
use tokio::time::Instant;
use tower_layer::Layer;
use tower_service::Service;
use weida_bridge::{BoxFuture, Envelope, FabricError, Outcome};

use super::crew::Crew;
use super::dead::{Halt, why};
use super::deadline::DeadlineLayer;
use super::message::Attempt;
use super::spill::{Below, guarded};

/// The way of a message whose turn has come, through the configuration that follows.
pub(super) type Successor = Arc<OnceLock<Below>>;

/// What a route does that stops at a message.
#[derive(Clone, Debug)]
pub struct Stops {
    /// Whether it stands still.
    pub halt: Arc<Halt>,
    /// The life of a message once its turn has come.
    pub deadline: DeadlineLayer,
    /// Somebody waits for the answer.
    pub is_exchange: bool,
    /// Counts what panics below.
    pub crew: Arc<Crew>,
    pub(super) successor: Successor,
}

/// Builds [`Stop`] services; without [`Stops`] they change nothing.
#[derive(Clone, Debug)]
pub struct StopLayer(pub Option<Stops>);

impl<S> Layer<S> for StopLayer {
    type Service = Stop<S>;

    fn layer(&self, inner: S) -> Stop<S> {
        Stop {
            terms: self.0.clone().map(Arc::new),
            inner,
        }
    }
}

/// Holds the route at a message that nobody takes.
#[derive(Clone, Debug)]
pub struct Stop<S> {
    terms: Option<Arc<Stops>>,
    inner: S,
}

impl<S> Service<Attempt> for Stop<S>
where
    S: Service<Attempt, Response = Outcome, Error = FabricError> + Clone + Send + 'static,
    S::Future: Send + 'static,
{
    type Response = Outcome;
    type Error = FabricError;
    type Future = Either<S::Future, BoxFuture<'static, Result<Outcome, FabricError>>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), FabricError>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, attempt: Attempt) -> Self::Future {
        let Some(terms) = self.terms.clone() else {
            return Either::Left(self.inner.call(attempt));
        };
        let clone = self.inner.clone();
        let ready = std::mem::replace(&mut self.inner, clone);
        Either::Right(Box::pin(terms.pass(ready, attempt)))
    }
}

impl Stops {
    async fn pass<S>(
        self: Arc<Self>,
        inner: S,
        mut attempt: Attempt,
    ) -> Result<Outcome, FabricError>
    where
        S: Service<Attempt, Response = Outcome, Error = FabricError> + Send,
        S::Future: Send + 'static,
    {
        let mut inner = self.deadline.layer(inner);
        loop {
            if self.halt.is_stopped() {
                attempt.mark.waiting();
                self.halt.goes_on().await;
            }
            let came = attempt.envelope.received_at;
            let stood = self.halt.stood_since(came);
            if !stood.is_zero() {
                attempt = as_of(&attempt, came + stood);
            }
            if let Some(next) = self.successor.get() {
                let mut next = next.clone();
                poll_fn(|cx| next.poll_ready(cx)).await?;
                return next.call(attempt).await;
            }
            let passing = inner.call(attempt.clone());
            let result = guarded(passing, Arc::clone(&self.crew)).await;
            let why = why(&attempt, &result, self.is_exchange);
            // A source that promised nothing holds nobody up.
            let Some(why) = why.filter(|_| !attempt.envelope.at_most_once) else {
                return result;
            };
            attempt.mark.waiting();
            self.halt.stop(&why);
            self.halt.goes_on().await;
            // All of its time again: it may be what it stopped for.
            attempt = as_of(&attempt, Instant::now());
            poll_fn(|cx| inner.poll_ready(cx)).await?;
        }
    }
}

/// The same message as if it had come then.
fn as_of(attempt: &Attempt, received_at: Instant) -> Attempt {
    let mut envelope = Envelope::clone(&attempt.envelope);
    envelope.received_at = received_at;
    Attempt {
        envelope: Arc::new(envelope),
        ..attempt.clone()
    }
}
