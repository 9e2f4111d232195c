//! Applies the rate limit of a route.

use tokio::time::Instant;

use crate::engine::rate::{Rate, RateLimiter};

/// A route's rate limiter, and the one permit that the route has reserved.
#[derive(Debug, Default)]
pub(super) struct Throttle {
    limiter: Option<RateLimiter>,
    /// When the permit for the next message becomes valid, if it is reserved.
    permit: Option<Instant>,
}

impl Throttle {
    pub(super) fn new(rate: Option<Rate>) -> Self {
        Self {
            limiter: rate.map(RateLimiter::new),
            permit: None,
        }
    }

    /// Returns when the reserved permit becomes valid, if that is in the future.
    pub(super) fn wait_until(&self, now: Instant) -> Option<Instant> {
        self.permit.filter(|at| *at > now)
    }

    /// Takes the permit for one message. If it is not valid yet, keeps the reservation and returns
    /// `false`.
    pub(super) fn try_acquire(&mut self, now: Instant) -> bool {
        let Some(limiter) = &mut self.limiter else {
            return true;
        };
        let valid_at = *self.permit.get_or_insert_with(|| limiter.reserve(now));
        if valid_at > now {
            return false;
        }
        self.permit = None;
        true
    }
}
