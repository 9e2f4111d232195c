//! Rate limiting with the generic cell rate algorithm.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// A rate limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Rate {
    /// Messages per second, at least 1.
    pub per_second: u32,
    /// Messages that may be sent at once after a pause, at least 1.
    pub burst: u32,
}

/// How late a permit may be used without lowering the rate. Timers are not exact.
const TIMER_SLACK: Duration = Duration::from_millis(5);

/// A rate limit that several routes can share.
///
/// A route reserves one permit at a time, so routes that share a limiter get equal shares.
#[derive(Debug)]
pub struct RateLimiter {
    interval: Duration,
    burst: Duration,
    /// When the next message would be sent at an even rate.
    next: Mutex<Option<Instant>>,
}

impl RateLimiter {
    /// Creates a limiter that allows a full burst at once.
    #[must_use]
    pub fn new(rate: Rate) -> Self {
        let interval = Duration::from_secs(1) / rate.per_second.max(1);
        Self {
            interval,
            burst: interval.saturating_mul(rate.burst.saturating_sub(1)),
            next: Mutex::new(None),
        }
    }

    /// Reserves a permit and returns when it may be used.
    pub(super) fn reserve(&self, now: Instant) -> Instant {
        let mut next = self.next.lock();
        let scheduled_at = next.filter(|at| *at + TIMER_SLACK >= now).unwrap_or(now);
        *next = Some(scheduled_at + self.interval);
        now + scheduled_at
            .saturating_duration_since(now)
            .saturating_sub(self.burst)
    }
}
