//! Records what a route has done lately, for its [status](super::status) and its metrics.

use std::time::Duration;

use tokio::time::Instant;

use super::failures::{Failure, FailureRates, Step};
use super::{OutcomeClass, RouteCore, State, classify};
use crate::message::outcome::{DropCause, Outcome, Reason};
use crate::metrics::{LatencyRecorder, RouteState};

/// How long a route counts as flowing after its last message, and a failure outranks a newer wait.
pub(super) const RECENT: Duration = Duration::from_secs(10);
/// The longest time between two signs of an upload. The kernel takes up to 64 KiB at once, for
/// which the slowest supported line needs 16 s.
const UPLOAD_STEP: Duration = Duration::from_secs(20);

/// How long a destination may be disconnected before its route counts as [`Progress::Down`].
const DOWN_AFTER: Duration = Duration::from_secs(1);
/// How long a route may finish none of its messages before it counts as [`Progress::Stalled`].
const STALLED_AFTER: Duration = Duration::from_secs(5);

/// Whether a route delivers its messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Progress {
    /// It does, however slowly, or it has none.
    Moving,
    /// It has messages, and its destination has taken none for some seconds.
    Stalled,
    /// It is paused, or its destination is disconnected.
    Down,
}

/// The latest input, delivery and failure of a route.
#[derive(Debug, Default)]
pub(crate) struct Activity {
    /// The active configuration, and whether it carries a timer's ticks.
    epoch: u64,
    carries_ticks: bool,
    last_input: Option<Instant>,
    pub(super) last_delivery: Option<Instant>,
    /// When the destination last received a part of a message.
    last_sink_progress: Option<Instant>,
    /// The last message that the route has given up, also if that had expired.
    pub(super) last_failure: Option<Failure>,
    pub(super) rates: FailureRates,
    /// When a message that was sent last left the route, or the empty route last got one.
    last_movement: Option<Instant>,
    lag: Option<Lag>,
    failed_ticks: Option<FailedTicks>,
    pub(crate) latency: LatencyRecorder,
    pub(crate) attempt_time: LatencyRecorder,
}

/// The failures of a timer's ticks since the last success. A tick takes the wait of its key with it
/// when it expires, so the route would otherwise look healthy until the next failure.
#[derive(Debug)]
pub(super) struct FailedTicks {
    /// The configuration whose timer it is.
    epoch: u64,
    pub(super) state: RouteState,
    pub(super) reason: Reason,
    pub(super) since: Instant,
}

/// The latest report of the messages that wait at the source.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Lag {
    /// The configuration whose source has reported it.
    epoch: u64,
    pub(crate) messages: u64,
    pub(super) reported_at: Instant,
    /// The first report since which the lag was above 0 and has not fallen.
    pub(super) since: Instant,
}

impl Activity {
    pub(super) const fn configure(&mut self, epoch: u64, carries_ticks: bool) {
        self.epoch = epoch;
        self.carries_ticks = carries_ticks;
    }

    /// Records that a message, or a part of one, has arrived.
    pub(crate) const fn record_input(&mut self, now: Instant) {
        self.last_input = Some(now);
    }

    pub(super) fn record_delivery(&mut self, now: Instant) {
        self.last_delivery = Some(now);
        self.failed_ticks = None;
        self.rates.record_success(Step::Destination, now);
    }

    /// Records the `verdict` of the source's conversion and the route's filter on a message.
    #[inline]
    pub(super) fn record_check(&mut self, verdict: Option<&(Outcome, Reason)>, now: Instant) {
        match verdict.map(|(outcome, reason)| (classify(outcome), reason)) {
            Some((OutcomeClass::Rejected(DropCause::Expired | DropCause::QueueFull), _)) => {}
            Some((OutcomeClass::Rejected(_), reason)) => {
                self.rates.record_failure(Step::Checks, reason.clone(), now);
            }
            Some(_) | None => self.rates.record_success(Step::Checks, now),
        }
    }

    /// Keeps a route that carries ticks in `state` until one succeeds.
    pub(super) fn record_failed_tick(&mut self, state: RouteState, reason: &Reason, now: Instant) {
        if self.carries_ticks {
            self.failed_ticks = Some(FailedTicks {
                epoch: self.epoch,
                state,
                reason: reason.clone(),
                since: self.failed_ticks().map_or(now, |ticks| ticks.since),
            });
        }
    }

    pub(super) fn failed_ticks(&self) -> Option<&FailedTicks> {
        let ticks = self.failed_ticks.as_ref()?;
        (ticks.epoch == self.epoch).then_some(ticks)
    }

    pub(super) fn forget_failed_ticks(&mut self) {
        self.failed_ticks = None;
    }

    pub(super) const fn record_movement(&mut self, now: Instant) {
        self.last_movement = Some(now);
    }

    /// Records that the route has given up a message.
    pub(super) fn record_failure(&mut self, reason: &Reason, now: Instant) {
        self.last_failure = Some((now, reason.clone()));
    }

    /// Records how many messages wait at the source of the configuration `epoch`.
    pub(crate) fn set_lag(&mut self, epoch: u64, messages: u64, now: Instant) {
        // The source of a replaced configuration can still report while it shuts down.
        if epoch < self.epoch {
            return;
        }
        let since = match self.lag {
            Some(before) if (1..=messages).contains(&before.messages) => before.since,
            Some(_) | None => now,
        };
        self.lag = Some(Lag {
            epoch,
            messages,
            reported_at: now,
            since,
        });
    }

    pub(crate) fn lag(&self) -> Option<Lag> {
        self.lag.filter(|lag| lag.epoch == self.epoch)
    }

    /// Returns whether a message has arrived or left shortly before `at`, or is being uploaded.
    pub(super) fn is_recent(&self, at: Instant) -> bool {
        let last = self.last_input.max(self.last_delivery);
        last.is_some_and(|last| at < last + RECENT) || self.is_uploading(at)
    }

    /// Returns whether a message has left the route within the last `time`.
    pub(super) fn has_moved_within(&self, time: Duration, now: Instant) -> bool {
        self.last_movement.is_none_or(|at| now < at + time)
    }

    fn has_moved(&self, now: Instant) -> bool {
        self.has_moved_within(STALLED_AFTER, now) || self.is_uploading(now)
    }

    pub(super) fn is_uploading(&self, now: Instant) -> bool {
        self.last_sink_progress
            .is_some_and(|at| now < at + UPLOAD_STEP)
    }
}

impl RouteCore {
    pub(crate) fn progress(&self, now: Instant) -> Progress {
        let is_down = self.outage.has_been_down_for(DOWN_AFTER, now);
        if self.controls.is_paused() || is_down {
            return Progress::Down;
        }
        // Waiting for the rate limit is not a stall of the destination.
        let has_moved = self.activity.has_moved(now) || self.throttle.wait_until(now).is_some();
        if self.is_stopped() || !(self.is_empty() || has_moved) {
            Progress::Stalled
        } else {
            Progress::Moving
        }
    }

    /// Records that the destination has received a part of a message.
    pub(crate) fn record_sink_progress(&mut self, now: Instant) {
        // A sink without acknowledgements completes a message before its upload begins.
        let last_delivery = self.activity.last_delivery;
        let has_just_delivered = last_delivery.is_some_and(|at| now < at + UPLOAD_STEP);
        // An idle route may share its connection with the route that is sending.
        if has_just_delivered || self.activity.is_recent(now) || self.oldest().is_some() {
            self.activity.last_sink_progress = Some(now);
        }
    }

    /// Returns when the oldest message in memory or in the spool arrived.
    pub(crate) fn oldest(&self) -> Option<Instant> {
        let in_memory = self
            .entries
            .iter()
            .filter(|(_, entry)| entry.state != State::Held)
            .map(|(_, entry)| self.backlog.arrival_of(&entry.envelope));
        in_memory.chain(self.backlog.oldest()).min()
    }
}
