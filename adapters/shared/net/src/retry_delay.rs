//! Computes the delay before the next connection attempt.

use std::time::Duration;

use weida_engine::{Backoff, Reconnect};

use crate::{Disconnect, Retry};

/// A connection that lasted this long resets the backoff.
const STABLE_LIFETIME: Duration = Duration::from_secs(60);
/// A connection that made progress and lasted this long is reopened without delay. Without this
/// minimum, a broker that disconnects after every message would cause a tight loop.
const MIN_HEALTHY_LIFETIME: Duration = Duration::from_secs(1);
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
    pub(crate) fn after_connection(
        &mut self,
        disconnect: &Disconnect,
        lifetime: Duration,
    ) -> Duration {
        // `Retry::AtMost` is used when a single message may have caused the disconnect. As long as
        // other messages are delivered, a series of such disconnects must not increase the delay.
        if lifetime >= STABLE_LIFETIME
            || (disconnect.made_progress && matches!(disconnect.retry, Retry::AtMost(_)))
        {
            self.reset();
        }
        let was_healthy = was_healthy(disconnect, lifetime);
        match disconnect.retry {
            Retry::Backoff | Retry::AtMost(_) if was_healthy => Duration::ZERO,
            retry => self.next(retry),
        }
    }
}

/// Returns whether a connection that was open for `lifetime` has shown that its server works.
pub(crate) fn was_healthy(disconnect: &Disconnect, lifetime: Duration) -> bool {
    lifetime >= STABLE_LIFETIME || (disconnect.made_progress && lifetime >= MIN_HEALTHY_LIFETIME)
}
