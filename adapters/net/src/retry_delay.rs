//! Computes the delay before the next connection attempt.

use std::time::Duration;

use weida_bridge::{Backoff, Reconnect};

use crate::{Disconnect, Retry};

/// A connection that lasted this long resets the backoff.
const STABLE: Duration = Duration::from_secs(60);
/// A useful connection that lasted this long is replaced without delay. Without this minimum, a
/// broker that disconnects after every message would cause a tight loop.
const USEFUL: Duration = Duration::from_secs(1);
/// The bounds of [`Retry::Slow`].
const SLOW_MIN: Duration = Duration::from_secs(30);
const SLOW_MAX: Duration = Duration::from_secs(600);

/// The backoff state of a series of failures.
#[derive(Debug)]
pub(crate) struct RetryDelays {
    pub(crate) settings: Reconnect,
    normal: Backoff,
    slow: Backoff,
}

impl RetryDelays {
    pub(crate) fn new(settings: Reconnect) -> Self {
        Self {
            settings,
            normal: Backoff::from(settings),
            slow: Backoff::new(SLOW_MIN, SLOW_MAX, settings.jitter),
        }
    }

    pub(crate) fn reset(&mut self) {
        self.normal.reset();
        self.slow.reset();
    }

    /// Returns the next delay of the series that `retry` selects.
    pub(crate) fn next(&mut self, retry: Retry) -> Duration {
        match retry {
            Retry::Backoff => self.normal.next(&mut rand::rng()),
            Retry::AtMost(limit) => self.normal.next(&mut rand::rng()).min(limit),
            Retry::Slow => self.slow.next(&mut rand::rng()),
            Retry::After(delay) => delay,
            Retry::Now => Duration::ZERO,
        }
    }

    /// Returns the delay after a connection that was open for `lifetime`.
    pub(crate) fn after_connection(&mut self, end: &Disconnect, lifetime: Duration) -> Duration {
        // A capped delay is for a connection that one message may have ended. If the others were
        // delivered, a series of such messages must not slow the route down more and more.
        if lifetime >= STABLE || (end.made_progress && matches!(end.retry, Retry::AtMost(_))) {
            self.reset();
        }
        let was_healthy = lifetime >= STABLE || (end.made_progress && lifetime >= USEFUL);
        match end.retry {
            Retry::Backoff | Retry::AtMost(_) if was_healthy => Duration::ZERO,
            retry => self.next(retry),
        }
    }
}
