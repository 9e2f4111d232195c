//! Pauses a publisher whose burst outruns a subscriber, so that the subscriber loses nothing.
//!
//! A pause also delays the publisher's other subscribers, so it has two bounds. A subscriber that
//! does not catch up within a second causes no further pause, and all pauses of one publisher
//! share a time budget.

use std::task::Context;

use tokio::time::Instant;
use weida_engine::BoxFuture;

use super::super::token_bucket::TokenBucket;
use crate::broker::router::BehindSubscriber;

/// Microseconds per second that a publisher may be paused in the long run.
const BUDGET_MICROS_PER_SECOND: f64 = 100_000.0;
/// For how long an unused budget accumulates. A single burst may be paused for ten seconds.
const BUDGET_WINDOW_SECS: u32 = 100;

/// The pauses of one publisher. Most connections never pause and allocate nothing.
#[derive(Default)]
pub(super) struct Pacing(Option<Box<PacingState>>);

struct PacingState {
    /// The microseconds for which subscribers may still pause the publisher.
    budget: TokenBucket,
    /// The start of the current pause, and a future that completes at its end.
    pause: Option<(Instant, BoxFuture<'static, ()>)>,
}

impl Pacing {
    pub(super) fn may_pause(&self, now: Instant) -> bool {
        let state = self.0.as_ref();
        state.is_none_or(|state| state.budget.wait(0, now).is_none())
    }

    pub(super) fn is_paused(&self) -> bool {
        self.0.as_ref().is_some_and(|state| state.pause.is_some())
    }

    /// Pauses until all `subscribers` have caught up or run out of time.
    pub(super) fn pause(&mut self, subscribers: Vec<BehindSubscriber>, now: Instant) {
        let state = self.0.get_or_insert_with(|| {
            Box::new(PacingState {
                budget: TokenBucket::new(BUDGET_MICROS_PER_SECOND, BUDGET_WINDOW_SECS, now),
                pause: None,
            })
        });
        let ended = async move {
            for subscriber in subscribers {
                subscriber.wait(now).await;
            }
        };
        state.pause = Some((now, Box::pin(ended)));
    }

    /// Ends the pause if it is over. Otherwise `cx` is woken when it is.
    pub(super) fn poll(&mut self, cx: &mut Context<'_>, now: Instant) {
        if let Some(state) = &mut self.0
            && let Some((started_at, ended)) = &mut state.pause
            && ended.as_mut().poll(cx).is_ready()
        {
            let micros = now.saturating_duration_since(*started_at).as_micros();
            let micros = usize::try_from(micros).unwrap_or(usize::MAX);
            state.budget.charge(micros, now);
            state.pause = None;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::task::Poll;
    use std::time::Duration;

    use tokio_util::sync::CancellationToken;

    use super::*;
    use crate::broker::session::{MemoryBudget, OutboundQueue, Persister, Session};
    use crate::config::QueueLimits;

    #[tokio::test(start_paused = true)]
    async fn subscribers_that_never_catch_up_take_a_tenth_of_the_time() {
        let reservation = MemoryBudget::new(1 << 20).queue_reservation();
        let limits = QueueLimits::default();
        let metrics = Default::default();
        let queue = OutboundQueue::new(limits, metrics, reservation, Persister::default());
        let session = Session::for_test("slow", queue);
        let mut pacing = Pacing::default();
        let start = Instant::now();
        let mut paused = Duration::ZERO;
        while start.elapsed() < Duration::from_secs(1000) {
            let now = Instant::now();
            if !pacing.may_pause(now) {
                tokio::time::sleep(Duration::from_millis(100)).await;
                continue;
            }
            let session = session.clone();
            let caught_up = CancellationToken::new();
            pacing.pause(vec![BehindSubscriber { session, caught_up }], now);
            poll_fn(|cx| {
                pacing.poll(cx, Instant::now());
                if pacing.is_paused() {
                    Poll::Pending
                } else {
                    Poll::Ready(())
                }
            })
            .await;
            paused += now.elapsed();
        }
        assert!((105..=115).contains(&paused.as_secs()), "{paused:?}");
    }
}
