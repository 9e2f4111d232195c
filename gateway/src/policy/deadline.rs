//! Between filter and admission: the time a message may spend here, `expires_at` and the route's `timeout`.
//!
//! tower's `timeout` covers only the call and not the wait for readiness in front of it; this layer stands outside of
//! the buffer, so waiting for room, for a permit, for the destination, retries and all attempts count alike. The
//! route's clock stands still while the destination takes nothing ([`Presence`]); the message's own `expires_at` never does. A request whose source
//! has gone is over at once. [reconciled R8] [zmq 17.4]

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use pin_project_lite::pin_project;
use tokio::time::{Instant, Sleep};
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};
use tower_layer::Layer;
use tower_service::Service;
use weida_bridge::{BoxFuture, DropCause, Envelope, FabricError, Outcome};

use super::message::{Attempt, Mark};
use super::presence::{Away, Presence};
use super::stats::RouteStats;

/// Nearly every message has ended by then, and has cost one timer. Only older ones watch their destination come and go.
const YOUNG: Duration = Duration::from_secs(1);

/// Builds [`Deadline`] services.
#[derive(Clone, Debug)]
pub struct DeadlineLayer {
    /// Life of a message in the gateway; `None` = no limit.
    pub timeout: Option<Duration>,
    /// The route's clock runs on while the destination is away, because a caller waits for an answer.
    pub runs_while_away: bool,
    /// An attempt cut by the deadline leaves an unknown outcome instead of a drop, because nobody will repeat it.
    pub at_most_once: bool,
    /// The destination whose absence stops the clock.
    pub presence: Arc<Presence>,
    /// How long attempts take.
    pub stats: Arc<RouteStats>,
}

impl DeadlineLayer {
    /// Whether a message whose turn comes now has less time left than an attempt takes. In a queue that is longer than the timeout
    /// each message would be sent at the end of its time otherwise, and a slow destination would get none of them whole.
    pub(super) fn is_too_late(&self, envelope: &Envelope) -> bool {
        let Some(timeout) = self.timeout else {
            return false;
        };
        let (came, now) = (envelope.received_at, Instant::now());
        let latest = came + (timeout - self.stats.usual_attempt().min(timeout / 2));
        if now < latest {
            return false;
        }
        let stood = match self.runs_while_away {
            true => Duration::ZERO,
            false => self.presence.away_in(&mut Away::since(came), now),
        };
        now > latest + stood
    }
}

impl<S> Layer<S> for DeadlineLayer {
    type Service = Deadline<S>;

    fn layer(&self, inner: S) -> Deadline<S> {
        Deadline {
            terms: Arc::new(self.clone()),
            inner,
        }
    }
}

/// Ends a message whose time is over.
#[derive(Clone, Debug)]
pub struct Deadline<S> {
    terms: Arc<DeadlineLayer>,
    inner: S,
}

impl<S> Service<Attempt> for Deadline<S>
where
    S: Service<Attempt, Response = Outcome, Error = FabricError>,
    S::Future: Send + 'static,
{
    type Response = Outcome;
    type Error = FabricError;
    type Future = Pin<Box<dyn Future<Output = Result<Outcome, FabricError>> + Send>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), FabricError>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, message: Attempt) -> Self::Future {
        let envelope = &message.envelope;
        // The source may have held the message while we were not ready: its wait counts from the moment it was read.
        let since = envelope.received_at;
        let mut clocks = Clocks {
            terms: Arc::clone(&self.terms),
            since,
            away: Away::since(since),
            expires_at: envelope.expires_at,
            at_most_once: self.terms.at_most_once || envelope.at_most_once,
            mark: message.mark.clone(),
        };
        let now = Instant::now();
        let earliest = earlier(self.terms.timeout.map(|it| since + it), envelope.expires_at);
        if earliest.is_some_and(|at| at <= now)
            && let Err(outcome) = clocks.look(now)
        {
            return Box::pin(std::future::ready(Ok(outcome)));
        }
        let timed = Timed {
            abandoned: envelope
                .abandoned
                .clone()
                .map(CancellationToken::cancelled_owned),
            young: earliest.map(|at| tokio::time::sleep_until(at.min(now + YOUNG))),
            over: None,
            clocks,
            inner: Some(self.inner.call(message)),
        };
        Box::pin(timed)
    }
}

pin_project! {
    /// A message, and whatever may end it before its destination does.
    struct Timed<F> {
        #[pin]
        inner: Option<F>,
        #[pin]
        abandoned: Option<WaitForCancellationFutureOwned>,
        #[pin]
        young: Option<Sleep>,
        over: Option<BoxFuture<'static, Outcome>>,
        clocks: Clocks,
    }
}

impl<F: Future<Output = Result<Outcome, FabricError>>> Future for Timed<F> {
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<F::Output> {
        let result = ready!(self.as_mut().poll_end(cx));
        // Its room and its lane are free now, however long the layers above need for a dead letter.
        self.project().inner.set(None);
        Poll::Ready(result)
    }
}

impl<F: Future<Output = Result<Outcome, FabricError>>> Timed<F> {
    fn poll_end(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<F::Output> {
        let mut this = self.project();
        if let Some(Poll::Ready(result)) = this.inner.as_pin_mut().map(|it| it.poll(cx)) {
            return Poll::Ready(result);
        }
        // Its source has let go of what the disk has, and will not bring it again.
        let is_kept = this.clocks.mark.is_kept();
        let abandoned = this.abandoned.as_pin_mut().filter(|_| !is_kept);
        if abandoned.is_some_and(|it| it.poll(cx).is_ready()) {
            return Poll::Ready(Ok(this.clocks.ended(Outcome::Expired)));
        }
        if let Some(young) = this.young.as_mut().as_pin_mut() {
            ready!(young.poll(cx));
            this.young.set(None);
            *this.over = Some(Box::pin(this.clocks.clone().over()));
        }
        let over = this.over.as_mut();
        over.map_or(Poll::Pending, |it| it.as_mut().poll(cx).map(Ok))
    }
}

/// The two clocks of one message.
#[derive(Clone, Debug)]
struct Clocks {
    terms: Arc<DeadlineLayer>,
    since: Instant,
    away: Away,
    expires_at: Option<Instant>,
    at_most_once: bool,
    mark: Mark,
}

impl Clocks {
    /// Waits until one of them has run out.
    async fn over(mut self) -> Outcome {
        let watches_presence = self.terms.timeout.is_some() && !self.terms.runs_while_away;
        loop {
            let route_end = match self.look(Instant::now()) {
                Ok(route_end) => route_end,
                Err(outcome) => return outcome,
            };
            let presence = &self.terms.presence;
            tokio::select! {
                biased;
                () = sleep_until(earlier(route_end, self.expires_at)) => {}
                () = presence.clock_changed_from(route_end.is_some()), if watches_presence => {}
            }
        }
    }

    /// The end of the route's clock, or what is said of a message whose time is over.
    fn look(&mut self, now: Instant) -> Result<Option<Instant>, Outcome> {
        let route_end = self.route_end(now);
        if self.expires_at.is_some_and(|at| at <= now) {
            return Err(self.ended(Outcome::Expired));
        }
        if route_end.is_some_and(|at| at <= now) {
            if self.mark.is_attempting() && self.mark.attempts() == 1 {
                self.terms.stats.attempt_cut();
            }
            return Err(self.ended(Outcome::Dropped(DropCause::Expired)));
        }
        Ok(route_end)
    }

    /// When the route's clock ends, if it does not stop again; `None` while it stands still or is off.
    fn route_end(&mut self, now: Instant) -> Option<Instant> {
        let timeout = self.terms.timeout?;
        if self.terms.runs_while_away {
            return Some(self.since + timeout);
        }
        let presence = &self.terms.presence;
        // Also when it stands still: each absence is counted when it is over.
        let end = self.since + timeout + presence.away_in(&mut self.away, now);
        if !presence.runs() {
            return None;
        }
        // Looked at only when it matters: a destination may be connected and take nothing at all.
        (end > now || !presence.is_blocked(now)).then_some(end)
    }

    fn ended(&self, outcome: Outcome) -> Outcome {
        if self.at_most_once && self.mark.may_have_arrived() {
            Outcome::Indeterminate
        } else {
            outcome
        }
    }
}

fn earlier(one: Option<Instant>, other: Option<Instant>) -> Option<Instant> {
    one.into_iter().chain(other).min()
}

async fn sleep_until(at: Option<Instant>) {
    match at {
        Some(at) => tokio::time::sleep_until(at).await,
        None => std::future::pending().await,
    }
}
