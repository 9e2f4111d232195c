//! The outermost layer: a message that was taken goes on, whoever stops waiting for it. It keeps the promise "called is
//! taken" of [`weida_bridge::RouteService`].
//!
//! A foreign session may end right after its last publish; the messages it brought must still be delivered, and a
//! drain must be able to wait for them. So a message that is not done at once (a fan-out always is) goes on with the route's [`Crew`].
//!
//! A panic below ends one message, is counted, and never reaches the session that called.

use std::future::{Future, ready};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use futures_util::FutureExt as _;
use tokio::sync::oneshot;
use tokio::task::coop::unconstrained;
use tower_layer::Layer;
use tower_service::Service;
use weida_bridge::fabric::RouteFuture;
use weida_bridge::{Envelope, FabricError, FabricErrorKind, Outcome};

use super::crew::{Crew, poll_in_turn};

type Answer = Result<Outcome, FabricError>;

/// A future after its first poll: most are done by then and never cost a task.
#[derive(Debug)]
pub enum Begun<F: Future> {
    /// It was done at once.
    Done(F::Output),
    /// It waits; whoever spawns it goes on polling.
    Waits(F),
}

impl<F: Future + Unpin> Begun<F> {
    /// Polls once, here.
    pub fn poll(mut future: F) -> Self {
        // The waker is of no use: what waits is polled again by its task.
        match poll_in_turn(&mut future, Waker::noop()) {
            Poll::Ready(output) => Self::Done(output),
            Poll::Pending => Self::Waits(future),
        }
    }
}

/// Builds [`Detach`] services.
#[derive(Clone, Debug)]
pub struct DetachLayer {
    /// Who sees messages to their ends.
    pub crew: Arc<Crew>,
    /// False for a stack whose messages are done at once: nothing is made ready for a wait.
    pub waits: bool,
}

impl<S> Layer<S> for DetachLayer {
    type Service = Detach<S>;

    fn layer(&self, inner: S) -> Detach<S> {
        Detach {
            terms: self.clone(),
            inner,
        }
    }
}

/// Runs each message to its end.
#[derive(Clone, Debug)]
pub struct Detach<S> {
    terms: DetachLayer,
    inner: S,
}

impl<S> Service<Envelope> for Detach<S>
where
    S: Service<Envelope, Response = Outcome, Error = FabricError>,
    S::Future: Send + Unpin + 'static,
{
    type Response = Outcome;
    type Error = FabricError;
    type Future = RouteFuture;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), FabricError>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, envelope: Envelope) -> Self::Future {
        let DetachLayer { crew, waits } = &self.terms;
        let received_at = envelope.received_at;
        let begun = catch_unwind(AssertUnwindSafe(|| match waits {
            true => Begun::Waits(self.inner.call(envelope)),
            false => Begun::poll(self.inner.call(envelope)),
        }));
        let future = match begun {
            Ok(Begun::Done(result)) => return Box::pin(ready(result)),
            Ok(Begun::Waits(future)) => future,
            Err(_panic) => return Box::pin(ready(Err(crew.panicked()))),
        };
        let (caller, answer) = oneshot::channel();
        let mut caller = Caller(Some(caller));
        crew.follow(received_at, future.map(move |result| caller.tell(result)));
        // A source hears all that has ended in one turn, and settles it with one write.
        let answer = unconstrained(answer);
        Box::pin(answer.map(|told| told.unwrap_or_else(|_cut| Err(FabricErrorKind::Closed.into()))))
    }
}

/// Who brought a message.
struct Caller(Option<oneshot::Sender<Answer>>);

impl Caller {
    fn tell(&mut self, result: Answer) {
        if let Some(caller) = self.0.take() {
            let _: Result<(), Answer> = caller.send(result); // it need not wait
        }
    }
}

impl Drop for Caller {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.tell(Err(FabricErrorKind::Internal.into()));
        }
    }
}
