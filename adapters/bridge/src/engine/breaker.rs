//! The circuit breaker.
//!
//! ```text
//!          consecutive failures          open_for elapses
//! Closed ----------------------> Open -------------------> HalfOpen
//!   ^                             ^---- a probe fails -------|
//!   '------------------- all probes succeed -----------------'
//! ```

use tokio::time::Instant;

use super::settings::BreakerSettings;
use crate::metrics::BreakerState;

#[derive(Debug)]
pub(super) struct CircuitBreaker {
    settings: BreakerSettings,
    state: State,
}

#[derive(Debug, Clone, Copy)]
enum State {
    Closed { failures: u32 },
    Open { until: Instant },
    HalfOpen { remaining: u32 },
}

impl CircuitBreaker {
    pub(super) const fn new(settings: BreakerSettings) -> Self {
        Self {
            settings,
            state: State::Closed { failures: 0 },
        }
    }

    /// Returns how many messages may be in flight.
    pub(super) const fn limit(&self) -> usize {
        match self.state {
            State::Closed { .. } => usize::MAX,
            State::Open { .. } => 0,
            State::HalfOpen { remaining } => remaining as usize,
        }
    }

    /// Records an attempt. A rejection by the destination does not count as a failure.
    pub(super) fn record(&mut self, failed: bool, now: Instant) {
        let open = State::Open {
            until: now + self.settings.open_for,
        };
        self.state = match (self.state, failed) {
            (state @ State::Open { .. }, _) => state,
            (State::Closed { failures }, true) if failures + 1 < self.settings.failures => {
                State::Closed {
                    failures: failures + 1,
                }
            }
            (State::Closed { .. } | State::HalfOpen { .. }, true) => open,
            (
                State::HalfOpen {
                    remaining: left @ 2..,
                },
                false,
            ) => State::HalfOpen {
                remaining: left - 1,
            },
            (State::Closed { .. } | State::HalfOpen { .. }, false) => State::Closed { failures: 0 },
        };
    }

    pub(super) const fn poll_timeout(&self) -> Option<Instant> {
        match self.state {
            State::Open { until } => Some(until),
            State::Closed { .. } | State::HalfOpen { .. } => None,
        }
    }

    pub(super) fn handle_timeout(&mut self, now: Instant) {
        if self.poll_timeout().is_some_and(|until| until <= now) {
            let remaining = self.settings.probes.max(1);
            self.state = State::HalfOpen { remaining };
        }
    }

    pub(super) const fn state(&self) -> BreakerState {
        match self.state {
            State::Closed { .. } => BreakerState::Closed,
            State::Open { .. } => BreakerState::Open,
            State::HalfOpen { .. } => BreakerState::HalfOpen,
        }
    }
}
