//! A token bucket for publish rates.

use std::time::Duration;

use tokio::time::Instant;

/// A token bucket that can go into debt.
#[derive(Debug)]
pub(super) struct TokenBucket {
    per_second: f64,
    capacity: f64,
    tokens: f64,
    refilled_at: Instant,
}

impl TokenBucket {
    /// Creates a full bucket that holds the tokens of `burst_secs` seconds, and at least one.
    /// `per_second` must be positive.
    pub(super) fn new(per_second: f64, burst_secs: u32, now: Instant) -> Self {
        let capacity = (per_second * f64::from(burst_secs)).max(1.0);
        Self {
            per_second,
            capacity,
            tokens: capacity,
            refilled_at: now,
        }
    }

    /// Takes `count` tokens, going into debt if necessary.
    pub(super) fn charge(&mut self, count: usize, now: Instant) {
        self.tokens = self.tokens_at(now) - count as f64;
        self.refilled_at = now;
    }

    /// Returns the time until the bucket has `count` tokens, or `None` if it has them now.
    pub(super) fn wait(&self, count: u32, now: Instant) -> Option<Duration> {
        let missing = f64::from(count) - self.tokens_at(now);
        (missing > 0.0).then(|| Duration::from_secs_f64(missing / self.per_second))
    }

    fn tokens_at(&self, now: Instant) -> f64 {
        let elapsed = now.saturating_duration_since(self.refilled_at);
        (self.tokens + elapsed.as_secs_f64() * self.per_second).min(self.capacity)
    }
}
