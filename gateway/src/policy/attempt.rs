//! Between the gate and the foot: how long one attempt may take.
//!
//! Own instead of `tower::timeout`, whose error is a boxed `dyn Error`: here an attempt that is cut has an *unknown*
//! outcome, which is neither success nor failure [weida TX-13], and the retries must see that as a value.
//!
//! The clock is that of the destination's answer. While a destination takes no more than it has, nothing was sent: the message
//! waits, however long, and that is the back-pressure of a slow one. Nor is a destination silent that still answers what was sent before:
//! copies of everything that it has would stand in the same line, and soon it would get nothing else.

use std::future::Future;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use pin_project_lite::pin_project;
use tokio::time::{Instant, Sleep, sleep_until};
use tower_layer::Layer;
use tower_service::Service;
use weida_bridge::{FabricError, Outcome};

use super::message::{Attempt, Mark};
use super::stats::{RetryCause, RouteStats};

/// Messages that are sent within this time may be read in any order.
const TOGETHER: Duration = Duration::from_millis(10);

/// Builds [`AttemptTimeout`] services.
#[derive(Clone, Debug)]
pub struct AttemptTimeoutLayer {
    /// Longest attempt; `None` = as long as the message lives.
    pub limit: Option<Duration>,
    /// Where attempts are counted.
    pub stats: Arc<RouteStats>,
    /// When the route was built.
    pub started: Instant,
}

impl<S> Layer<S> for AttemptTimeoutLayer {
    type Service = AttemptTimeout<S>;

    fn layer(&self, inner: S) -> AttemptTimeout<S> {
        AttemptTimeout {
            terms: Arc::new(Terms {
                layer: self.clone(),
                heard: Mutex::default(),
            }),
            inner,
        }
    }
}

/// What the attempts of one route share.
#[derive(Debug)]
struct Terms {
    layer: AttemptTimeoutLayer,
    heard: Mutex<Option<Heard>>,
}

/// The last message that arrived.
#[derive(Clone, Copy, Debug)]
struct Heard {
    sent: Instant,
    answered: Instant,
}

impl Terms {
    fn heard(&self) -> MutexGuard<'_, Option<Heard>> {
        self.heard.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Since when it may be the turn of what was `sent` then. Answers to later messages excuse nothing, so every wait has an end.
    fn due_since(&self, sent: Instant) -> Instant {
        let earlier = self.heard().filter(|it| it.sent <= sent + TOGETHER);
        earlier.map_or(sent, |it| it.answered.max(sent))
    }
}

/// Cuts an attempt that takes too long and says that its outcome is unknown.
#[derive(Clone, Debug)]
pub struct AttemptTimeout<S> {
    terms: Arc<Terms>,
    inner: S,
}

impl<S> Service<Attempt> for AttemptTimeout<S>
where
    S: Service<Attempt, Response = Outcome, Error = FabricError>,
    S::Future: Send + 'static,
{
    type Response = Outcome;
    type Error = FabricError;
    type Future = Attempted<S::Future>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), FabricError>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, attempt: Attempt) -> Self::Future {
        let begun = Instant::now();
        Attempted {
            terms: Arc::clone(&self.terms),
            mark: attempt.mark.clone(),
            begun,
            silence: self
                .terms
                .layer
                .limit
                .map(|limit| sleep_until(begun + limit)),
            inner: self.inner.call(attempt),
        }
    }
}

pin_project! {
    /// The future of [`AttemptTimeout`].
    #[derive(Debug)]
    #[must_use]
    pub struct Attempted<F> {
        #[pin]
        inner: F,
        #[pin]
        silence: Option<Sleep>,
        terms: Arc<Terms>,
        mark: Mark,
        begun: Instant,
    }
}

impl<F> Attempted<F> {
    /// Ready when the destination has had the attempt for the whole limit.
    fn poll_cut(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        let this = self.project();
        let Some((mut silence, limit)) = this.silence.as_pin_mut().zip(this.terms.layer.limit)
        else {
            return Poll::Pending;
        };
        loop {
            ready!(silence.as_mut().poll(cx));
            this.terms
                .layer
                .stats
                .silence(this.terms.layer.started.elapsed());
            // Looked at only now, so that an attempt costs one timer.
            let now = Instant::now();
            let sent = this.mark.awaited_since().unwrap_or(now);
            let until = this.terms.due_since(sent) + limit;
            if until <= now {
                return Poll::Ready(());
            }
            silence.as_mut().reset(until);
        }
    }
}

impl<F: Future<Output = Result<Outcome, FabricError>>> Future for Attempted<F> {
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<F::Output> {
        let result = match self.as_mut().project().inner.poll(cx) {
            Poll::Ready(result) => result,
            Poll::Pending => {
                ready!(self.as_mut().poll_cut(cx));
                self.mark.last_cause(RetryCause::Timeout);
                Ok(Outcome::Indeterminate)
            }
        };
        let (stats, now) = (&self.terms.layer.stats, Instant::now());
        stats.attempt(now - self.begun);
        // Not the wait for a destination that took nothing: that says nothing about the next message.
        if let Some(sent) = self.mark.awaited_since() {
            stats.answered(now - sent);
            if matches!(&result, Ok(outcome) if outcome.reached().is_some()) {
                *self.terms.heard() = Some(Heard {
                    sent,
                    answered: now,
                });
            }
        }
        if matches!(result, Ok(Outcome::Indeterminate)) {
            self.mark.outcome_unknown();
        }
        Poll::Ready(result)
    }
}
