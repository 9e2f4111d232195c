//! Enforces the publish rate of an ACL rule. A client that exceeds it is paused or disconnected.

use tokio::time::Instant;
use weida_engine::access::acl::{OnExceed, PublishRate};

use super::token_bucket::TokenBucket;

/// Token buckets for messages and bytes. The client is not read while either is in debt.
#[derive(Debug)]
pub(crate) struct RateLimiter {
    /// Boxed, because most connections have no limit.
    buckets: Option<Box<Buckets>>,
}

#[derive(Debug)]
struct Buckets {
    messages: Option<TokenBucket>,
    bytes: Option<TokenBucket>,
    on_exceed: OnExceed,
    paused_until: Option<Instant>,
}

impl RateLimiter {
    pub(crate) fn new(rate: Option<PublishRate>, now: Instant) -> Self {
        let bucket = |per_second| TokenBucket::new(per_second, 1, now);
        let buckets = rate.map(|rate| Buckets {
            messages: rate.messages_per_second.map(|rate| bucket(rate.get())),
            bytes: rate
                .bytes_per_second
                .map(|size| bucket(size.as_u64() as f64)),
            on_exceed: rate.on_exceed,
            paused_until: None,
        });
        Self {
            buckets: buckets.map(Box::new),
        }
    }

    /// Counts one publish. Returns whether the client must be disconnected.
    pub(crate) fn consume(&mut self, payload_bytes: usize, now: Instant) -> bool {
        let Some(buckets) = &mut self.buckets else {
            return false;
        };
        let charge = |bucket: &mut Option<TokenBucket>, count| {
            let bucket = bucket.as_mut()?;
            bucket.charge(count, now);
            bucket.wait(0, now)
        };
        let wait = charge(&mut buckets.messages, 1).max(charge(&mut buckets.bytes, payload_bytes));
        buckets.paused_until = wait.map(|wait| now + wait).or(buckets.paused_until);
        wait.is_some() && buckets.on_exceed == OnExceed::Disconnect
    }

    pub(crate) fn paused_until(&self) -> Option<Instant> {
        self.buckets.as_ref()?.paused_until
    }

    pub(crate) fn tick(&mut self, now: Instant) {
        if let Some(buckets) = &mut self.buckets {
            buckets.paused_until.take_if(|until| *until <= now);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn exceeding_the_rate_pauses_reading() {
        let now = Instant::now();
        let rate = PublishRate {
            messages_per_second: Some(weida_engine::config::PerSecond::new(10.0)),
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
