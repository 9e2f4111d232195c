//! Derives a route's status and the reason for it.

use std::time::Duration;

use tokio::time::Instant;

use super::keys::WaitCause;
use super::timers::SINK_IDLE;
use super::{RouteCore, State};
use crate::engine::ConnectionState;
use crate::message::outcome::Reason;
use crate::metrics::RouteState;

/// How long a route counts as flowing after its last message, and as failing after a failure.
const RECENT: Duration = Duration::from_secs(10);
/// How long a route counts as failing if it has delivered nothing since the failure.
const FAILING: Duration = Duration::from_secs(60);

/// The state of a route and the reason for it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Status {
    /// The state.
    pub state: RouteState,
    /// The condition that the route waits for, or its last error. `None` if it is healthy.
    pub reason: Option<Reason>,
    /// The start of the wait, if known.
    pub since: Option<Instant>,
}

impl Status {
    fn new(state: RouteState, reason: impl Into<Reason>, since: Option<Instant>) -> Self {
        Self {
            state,
            reason: Some(reason.into()),
            since,
        }
    }
}

/// The latest input, delivery and failure of a route.
#[derive(Debug, Default)]
pub(super) struct Activity {
    last_input: Option<Instant>,
    last_delivery: Option<Instant>,
    last_failure: Option<(Instant, Reason)>,
}

impl Activity {
    pub(super) const fn record_input(&mut self, now: Instant) {
        self.last_input = Some(now);
    }

    pub(super) const fn record_delivery(&mut self, now: Instant) {
        self.last_delivery = Some(now);
    }

    pub(super) fn record_failure(&mut self, reason: Reason, now: Instant) {
        self.last_failure = Some((now, reason));
    }

    /// Returns the last failure, while the route counts as failing because of it.
    pub(super) fn current_failure(&self, now: Instant) -> Option<&(Instant, Reason)> {
        let failure @ (at, _) = self.last_failure.as_ref()?;
        let has_recovered = self.last_delivery.is_some_and(|delivery| delivery > *at);
        let lasts = if has_recovered { RECENT } else { FAILING };
        (now < *at + lasts).then_some(failure)
    }
}

impl RouteCore {
    /// Returns the status. `source` is the source's connection state and the time at which it
    /// began.
    pub(crate) fn status(&self, source: &(ConnectionState, Instant), now: Instant) -> Status {
        use RouteState::{Blocked, Broken, Failing, Flowing, Idle, Paused, Retrying};

        if self.controls.paused {
            return Status::new(Paused, "paused by an operator", None);
        }
        if self.halted {
            let (since, error) = self.activity.last_failure.clone().unzip();
            let reason = format!(
                "stopped at an undeliverable message ({}); retry it with `routes dead replay`",
                error.unwrap_or_default()
            );
            return Status::new(Broken, reason, since);
        }
        let sink = (&self.sink.connection, self.outage.disconnected_at);
        match ((&source.0, Some(source.1)), sink) {
            ((ConnectionState::Failed(reason), since), _)
            | (_, (ConnectionState::Failed(reason), since)) => {
                return Status::new(Broken, reason.clone(), since);
            }
            ((ConnectionState::Reconnecting(reason), since), _)
            | (_, (ConnectionState::Reconnecting(reason), since)) => {
                return Status::new(Retrying, reason.clone(), since);
            }
            ((ConnectionState::Connected, _), (ConnectionState::Connected, _)) => {}
        }
        let oldest = self.oldest();
        if let Some(reason) = self.controls.hold {
            return Status::new(Blocked, reason, oldest);
        }
        if self.dead_letters.is_store_full() {
            return Status::new(Blocked, "the dead-letter queue is full", oldest);
        }
        if self.spool.is_failing() {
            let reason = "the store is full; undelivered messages wait at the source";
            return Status::new(Blocked, reason, oldest);
        }
        let waits = self.keys.states.values();
        let waits = waits.filter_map(|key| key.wait.as_ref());
        let newest = waits.clone().max_by_key(|wait| wait.failed_at);
        if let Some((failed_at, reason)) = self.activity.current_failure(now) {
            let newer = newest.filter(|wait| wait.failed_at > *failed_at);
            if newer.is_none() || now < *failed_at + RECENT {
                let reason = newer.map_or(reason, |wait| &wait.reason);
                return Status::new(Failing, reason.clone(), None);
            }
        }
        if let Some(wait) = newest {
            let state = match wait.cause {
                WaitCause::Unavailable
                | WaitCause::QueueFull
                | WaitCause::NoSubscriber
                | WaitCause::Uncertain => Blocked,
                WaitCause::ConnectionLost => Retrying,
            };
            let since = waits.map(|wait| wait.since).min();
            return Status::new(state, wait.reason.clone(), since);
        }
        let active_at = self.clock.active_at;
        if active_at + self.settings.unresponsive_after <= now && !self.window.is_empty() {
            let reason = "the destination has not acknowledged the messages in flight";
            return Status::new(Blocked, reason, Some(active_at));
        }
        if active_at + SINK_IDLE <= now && self.has_deliveries(now) {
            let reason = "the destination is not accepting messages";
            return Status::new(Blocked, reason, Some(active_at));
        }
        if self.sources.has_backlog() {
            let reason = "the buffer is full; applying backpressure to the source";
            return Status::new(Blocked, reason, oldest);
        }
        let last = self.activity.last_input.max(self.activity.last_delivery);
        let is_busy = oldest.is_some() || last.is_some_and(|at| now < at + RECENT);
        Status {
            state: if is_busy { Flowing } else { Idle },
            reason: None,
            since: None,
        }
    }

    /// Returns when the oldest message in memory or in the spool arrived.
    pub(crate) fn oldest(&self) -> Option<Instant> {
        let in_memory = self
            .entries
            .iter()
            .filter(|(_, entry)| entry.state != State::Held)
            .map(|(_, entry)| entry.envelope.received_at);
        in_memory
            .chain((self.spool.messages > 0).then_some(self.spool.oldest))
            .min()
    }

    pub(crate) fn blocked_sources(&self) -> usize {
        self.sources.blocked().len()
    }
}
