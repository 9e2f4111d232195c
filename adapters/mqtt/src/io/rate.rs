//! Enforces the publish rate of an ACL rule. A client that exceeds it is paused or disconnected.

use std::time::Duration;

use tokio::time::Instant;
use weida_bridge::auth::{OnExceed, PublishRate};

/// Token buckets for messages and bytes. The client is not read while either is in debt.
#[derive(Debug)]
pub(crate) struct RateLimiter {
    rate: Option<PublishRate>,
    messages: f64,
    bytes: f64,
    refilled_at: Instant,
    paused_until: Option<Instant>,
}

impl RateLimiter {
    pub(crate) fn new(rate: Option<PublishRate>, now: Instant) -> Self {
        let mut limiter = Self {
            rate,
            messages: 0.0,
            bytes: 0.0,
            refilled_at: now,
            paused_until: None,
        };
        if let Some(rate) = rate {
            limiter.messages = messages_per_second(rate);
            limiter.bytes = bytes_per_second(rate);
        }
        limiter
    }

    /// Counts one publish. Returns whether the client must be disconnected.
    pub(crate) fn consume(&mut self, payload_bytes: usize, now: Instant) -> bool {
        let Some(rate) = self.rate else { return false };
        let elapsed = now
            .saturating_duration_since(self.refilled_at)
            .as_secs_f64();
        self.refilled_at = now;
        let mut wait = 0.0_f64;
        if rate.messages_per_second.is_some() {
            let per_second = messages_per_second(rate);
            self.messages = (self.messages + elapsed * per_second).min(per_second) - 1.0;
            wait = wait.max(-self.messages / per_second);
        }
        if rate.bytes_per_second.is_some() {
            let per_second = bytes_per_second(rate);
            self.bytes = (self.bytes + elapsed * per_second).min(per_second);
            self.bytes -= payload_bytes as f64;
            wait = wait.max(-self.bytes / per_second);
        }
        if wait > 0.0 {
            self.paused_until = Some(now + Duration::from_secs_f64(wait));
        }
        wait > 0.0 && rate.on_exceed == OnExceed::Disconnect
    }

    pub(crate) fn paused_until(&self) -> Option<Instant> {
        self.paused_until
    }

    pub(crate) fn tick(&mut self, now: Instant) {
        if self.paused_until.is_some_and(|until| until <= now) {
            self.paused_until = None;
        }
    }
}

fn bytes_per_second(rate: PublishRate) -> f64 {
    rate.bytes_per_second
        .map_or(0.0, |size| size.as_u64() as f64)
}

fn messages_per_second(rate: PublishRate) -> f64 {
    rate.messages_per_second
        .map_or(0.0, |count| count.as_u32().into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn exceeding_the_rate_pauses_reading() {
        let now = Instant::now();
        let rate = PublishRate {
            messages_per_second: Some(weida_bridge::config::Count::new(10)),
            ..PublishRate::default()
        };
        let mut limiter = RateLimiter::new(Some(rate), now);
        for _ in 0..10 {
            limiter.consume(1 << 20, now);
        }
        assert_eq!(limiter.paused_until(), None, "a burst of one second");
        limiter.consume(1, now);
        assert_eq!(
            limiter.paused_until(),
            Some(now + Duration::from_millis(100))
        );
        limiter.tick(now + Duration::from_millis(100));
        assert_eq!(limiter.paused_until(), None);
        let mut unlimited = RateLimiter::new(None, now);
        unlimited.consume(1 << 30, now);
        assert_eq!(unlimited.paused_until(), None);
    }
}
