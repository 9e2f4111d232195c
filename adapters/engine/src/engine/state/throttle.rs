//! Applies the rate limits of a route and of its tenant.
//!
//! ```text
//! None --reserve--> Route --valid, reserve--> Tenant --valid, send--> None
//! ```

use tokio::time::Instant;

use crate::engine::rate::{Rate, RateLimiter};

/// A route's rate limiter, and the one permit that the route has reserved.
#[derive(Debug, Default)]
pub(super) struct Throttle {
    limiter: Option<RateLimiter>,
    permit: Permit,
}

/// The permit for the next message, with the time at which it becomes valid.
#[derive(Debug, Default, Clone, Copy)]
enum Permit {
    #[default]
    None,
    Route(Instant),
    Tenant(Instant),
}

impl Throttle {
    pub(super) fn new(rate: Option<Rate>) -> Self {
        Self {
            limiter: rate.map(RateLimiter::new),
            permit: Permit::None,
        }
    }

    /// Returns when the reserved permit becomes valid, if that is in the future.
    pub(super) fn wait_until(&self, now: Instant) -> Option<Instant> {
        match self.permit {
            Permit::Route(at) | Permit::Tenant(at) => (at > now).then_some(at),
            Permit::None => None,
        }
    }

    /// Takes the permit for one message. If it is not valid yet, keeps the reservation and returns
    /// `false`.
    pub(super) fn try_acquire(&mut self, tenant: Option<&RateLimiter>, now: Instant) -> bool {
        if self.limiter.is_none() && tenant.is_none() {
            return true;
        }
        let reserve = |limiter: Option<&RateLimiter>| limiter.map_or(now, |rate| rate.reserve(now));
        while self.wait_until(now).is_none() {
            match self.permit {
                Permit::None => self.permit = Permit::Route(reserve(self.limiter.as_ref())),
                Permit::Route(_) => self.permit = Permit::Tenant(reserve(tenant)),
                Permit::Tenant(_) => {
                    self.permit = Permit::None;
                    return true;
                }
            }
        }
        false
    }
}
