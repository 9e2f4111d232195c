//! Limits the backlog of at-most-once messages, which a broker sends without flow control.
//!
//! ```text
//! Flowing -- BLOCK_THRESHOLD --> Blocking -- timeout --> Lagging
//!    ^---------------- backlog is empty -----'--------------'
//! ```

use std::time::Duration;

use tokio::time::Instant;
use weida_engine::SourceHandle;

/// How long reading may be suspended if the route has the connection to itself.
pub(super) const MAX_BLOCK_EXCLUSIVE: Duration = Duration::from_secs(1);
/// How long reading may be suspended if other routes use the connection.
pub(super) const MAX_BLOCK_SHARED: Duration = Duration::from_millis(250);

/// The backlog at which an at-most-once message suspends reading.
const BLOCK_THRESHOLD: Threshold = Threshold {
    messages: 1024,
    window_divisor: 4,
};
/// The backlog at which an at-most-once message is dropped.
const DROP_THRESHOLD: Threshold = Threshold {
    messages: 16_384,
    window_divisor: 2,
};

/// A size of a route's backlog: a number of messages, or a fraction of its window in bytes.
struct Threshold {
    messages: usize,
    window_divisor: usize,
}

impl Threshold {
    fn is_reached(&self, route: &SourceHandle) -> bool {
        let bytes = route.settings().window_bytes / self.window_divisor;
        route.backlog() >= self.messages || route.backlog_bytes() >= bytes
    }
}

/// How a route keeps up with at-most-once messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Qos0Flow {
    Flowing,
    /// The connection is not read, so that a burst waits at the broker.
    Blocking {
        until: Instant,
    },
    /// The connection is read again, because its other traffic cannot wait any longer.
    Lagging,
}

impl Qos0Flow {
    /// Returns whether the next message must be dropped.
    pub(super) fn must_drop(self, route: &SourceHandle) -> bool {
        self == Self::Lagging && DROP_THRESHOLD.is_reached(route)
    }

    /// Records that a message has entered the backlog. Reading may be suspended `until` then.
    pub(super) fn on_pushed(&mut self, route: &SourceHandle, until: Instant) {
        if *self == Self::Flowing && BLOCK_THRESHOLD.is_reached(route) {
            *self = Self::Blocking { until };
        }
    }

    /// Updates the state after the route may have taken messages from the backlog.
    pub(super) fn update(&mut self, route: &SourceHandle, now: Instant) {
        if route.backlog() == 0 {
            *self = Self::Flowing;
        } else if self.blocked_until().is_some_and(|until| until <= now) {
            *self = Self::Lagging;
        }
    }

    pub(super) const fn blocked_until(self) -> Option<Instant> {
        match self {
            Self::Blocking { until } => Some(until),
            Self::Flowing | Self::Lagging => None,
        }
    }
}
