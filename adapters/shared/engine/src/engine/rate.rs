//! Rate limiting with the generic cell rate algorithm.

use std::time::Duration;

use tokio::time::Instant;

/// A rate limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Rate {
    /// The time between two messages.
    interval: Duration,
    /// Messages that may be sent at once after a pause, at least 1.
    burst: u32,
}

impl Rate {
    /// Creates a limit of `per_second` messages, of which `burst` may be sent at once after a
    /// pause. Returns `None` unless `per_second` is positive.
    #[must_use]
    pub fn new(per_second: f64, burst: u32) -> Option<Self> {
        let interval = Duration::try_from_secs_f64(per_second.recip()).ok()?;
        Some(Self { interval, burst })
    }
}

/// How late a permit may be used without lowering the rate. Timers are not exact.
const TIMER_SLACK: Duration = Duration::from_millis(5);

/// The state of a rate limit.
#[derive(Debug)]
pub(super) struct RateLimiter {
    interval: Duration,
    burst: Duration,
    /// When the next message would be sent at an even rate.
    next: Option<Instant>,
}

impl RateLimiter {
    /// Creates a limiter that allows a full burst at once.
    pub(super) fn new(rate: Rate) -> Self {
        let Rate { interval, burst } = rate;
        Self {
            interval,
            burst: interval.saturating_mul(burst.saturating_sub(1)),
            next: None,
        }
    }

    /// Reserves a permit and returns when it may be used.
    pub(super) fn reserve(&mut self, now: Instant) -> Instant {
        let scheduled_at = self
            .next
            .filter(|at| *at + TIMER_SLACK >= now)
            .unwrap_or(now);
        self.next = Some(scheduled_at + self.interval);
        now + scheduled_at
            .saturating_duration_since(now)
            .saturating_sub(self.burst)
    }
}
