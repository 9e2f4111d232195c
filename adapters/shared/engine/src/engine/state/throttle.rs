//! Applies the rate limit of a route, and its backoff while every message ends the connection.

use tokio::time::Instant;

use crate::engine::rate::{Rate, RateLimiter};

/// A route's rate limiter, and the one permit that the route has reserved.
#[derive(Debug, Default)]
pub(super) struct Throttle {
    limiter: Option<RateLimiter>,
    /// When the permit for the next message becomes valid, if it is reserved.
    permit: Option<Instant>,
    /// The end of the last backoff.
    paused_until: Option<Instant>,
}

impl Throttle {
    pub(super) fn new(rate: Option<Rate>) -> Self {
        Self {
            limiter: rate.map(RateLimiter::new),
            permit: None,
            paused_until: None,
        }
    }

    /// Returns when the next message may be sent, if that is in the future.
    pub(super) fn wait_until(&self, now: Instant) -> Option<Instant> {
        self.permit.max(self.paused_until).filter(|at| *at > now)
    }

    /// Returns whether the reserved permit is not valid yet.
    pub(super) fn is_rate_limited(&self, now: Instant) -> bool {
        self.permit.is_some_and(|at| at > now)
    }

    /// Gives no permit before `at`.
    pub(super) fn pause_until(&mut self, at: Instant) {
        self.paused_until = self.paused_until.max(Some(at));
    }

    /// Takes the permit for one message. If it is not valid yet, keeps the reservation and returns
    /// `false`.
    pub(super) fn try_acquire(&mut self, now: Instant) -> bool {
        if self.permit.is_none() {
            self.permit = self.limiter.as_mut().map(|limiter| limiter.reserve(now));
        }
        if self.wait_until(now).is_some() {
            return false;
        }
        self.permit = None;
        true
    }
}
