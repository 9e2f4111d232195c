//! Pauses a publisher whose burst outruns a subscriber, so that the subscriber loses nothing.
//!
//! A pause also delays the publisher's other subscribers, so it has two bounds. A subscriber that
//! does not catch up within a second, or get memory within five, causes no further pause. And all
//! pauses of one publisher share a time budget.
//!
//! A publisher also pauses until a message that exceeds the memory budget is in the store. No
//! subscriber can prolong that, so it needs no bound.

use std::task::{Context, Poll};

use futures_util::future::join_all;
use tokio::time::Instant;
use weida_engine::BoxFuture;

use super::super::token_bucket::TokenBucket;
use super::ConnectionDriver;
use crate::broker::router::Waits;
use crate::broker::session::{HeldCopy, JournalToken};
use crate::broker::verdict::PublishVerdict;

/// Microseconds per second that a publisher may be paused in the long run.
const BUDGET_MICROS_PER_SECOND: f64 = 100_000.0;
/// For how long an unused budget accumulates. A single burst may be paused for ten seconds.
const BUDGET_WINDOW_SECS: u32 = 100;
/// The memory of a held copy beside its message.
const HELD_COPY_BYTES: usize = 512;

/// The pauses of one publisher. Most connections never pause and allocate nothing.
#[derive(Default)]
pub(super) struct Pacing(Option<Box<PacingState>>);

struct PacingState {
    /// The microseconds for which subscribers may still pause the publisher.
    budget: TokenBucket,
    pause: Option<Pause>,
}

struct Pause {
    started_at: Instant,
    /// Completes at the end of the pause, with the token of the held copies.
    ended: BoxFuture<'static, JournalToken>,
    /// The publish whose acknowledgement waits for those copies.
    serial: Option<u64>,
    held_bytes: usize,
    /// Whether the pause counts against the budget.
    is_for_subscribers: bool,
}

impl ConnectionDriver {
    /// Pauses reading. The publish `serial` is acknowledged only when its held copies are queued.
    pub(super) fn pause_for(&mut self, waits: Waits, mut serial: Option<u64>) {
        if waits.held.is_empty() {
            serial = None;
        }
        if let Some(serial) = serial {
            self.acks.queue.expect(serial, 1);
        }
        self.pacing.pause(waits, serial, self.now);
    }

    pub(super) fn poll_pacing(&mut self, cx: &mut Context<'_>) {
        if let Some((serial, commit)) = self.pacing.poll(cx, self.now) {
            self.acks.queue.wait_for_commit(serial, commit);
            self.acks.queue.settle(serial, PublishVerdict::Accepted);
        }
    }
}

impl Pacing {
    pub(super) fn may_pause(&self, now: Instant) -> bool {
        let state = self.0.as_ref();
        state.is_none_or(|state| state.budget.wait(0, now).is_none())
    }

    pub(super) fn is_paused(&self) -> bool {
        self.0.as_ref().is_some_and(|state| state.pause.is_some())
    }

    /// Returns the memory of the message whose copies wait.
    pub(super) fn held_bytes(&self) -> usize {
        let pause = self.0.as_ref().and_then(|state| state.pause.as_ref());
        pause.map_or(0, |pause| pause.held_bytes)
    }

    /// Pauses until all `waits` have ended or run out of time.
    fn pause(&mut self, waits: Waits, serial: Option<u64>, now: Instant) {
        let state = self.0.get_or_insert_with(|| {
            Box::new(PacingState {
                budget: TokenBucket::new(BUDGET_MICROS_PER_SECOND, BUDGET_WINDOW_SECS, now),
                pause: None,
            })
        });
        let Waits {
            behind,
            held,
            store,
        } = waits;
        let is_for_subscribers = !behind.is_empty() || !held.is_empty();
        let message_bytes = match &store {
            Some(store) => store.bytes,
            None => held.first().map_or(0, HeldCopy::message_bytes),
        };
        let held_bytes = message_bytes + held.len() * HELD_COPY_BYTES;
        let ended = async move {
            let commits = join_all(held.into_iter().map(|copy| copy.deliver(now))).await;
            for subscriber in behind {
                subscriber.wait(now).await;
            }
            if let Some(store) = store {
                store.wait().await;
            }
            commits
                .into_iter()
                .fold(JournalToken::COMMITTED, JournalToken::max)
        };
        state.pause = Some(Pause {
            started_at: now,
            ended: Box::pin(ended),
            serial,
            held_bytes,
            is_for_subscribers,
        });
    }

    /// Ends the pause if it is over, and returns the publish that has waited for it. Otherwise `cx`
    /// is woken when it is.
    fn poll(&mut self, cx: &mut Context<'_>, now: Instant) -> Option<(u64, JournalToken)> {
        let state = self.0.as_mut()?;
        let Poll::Ready(commit) = state.pause.as_mut()?.ended.as_mut().poll(cx) else {
            return None;
        };
        let pause = state.pause.take()?;
        let micros = now.saturating_duration_since(pause.started_at).as_micros();
        let micros = usize::try_from(micros).unwrap_or(usize::MAX);
        if pause.is_for_subscribers {
            state.budget.charge(micros, now);
        }
        Some((pause.serial?, commit))
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::time::Duration;

    use tokio_util::sync::CancellationToken;

    use super::*;
    use crate::broker::router::BehindSubscriber;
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
            let mut waits = Waits::default();
            waits.behind.push(BehindSubscriber { session, caught_up });
            pacing.pause(waits, None, now);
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
