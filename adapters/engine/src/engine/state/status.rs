//! Derives a route's status and the reason for it.

use std::time::Duration;

use tokio::time::Instant;

use super::failures::{Failure, FailureRates, Step};
use super::keys::Key;
use super::timers::SINK_IDLE;
use super::{OutcomeClass, RouteCore, State, classify};
use crate::engine::ConnectionState;
use crate::message::outcome::{DropCause, Outcome, Reason};
use crate::message::remedy::{EMPTY_DEAD_LETTERS, SPEED_UP};
use crate::metrics::RouteState::{self, Blocked, Broken, Failing, Paused, Retrying};

/// How long a route counts as flowing after its last message, and a failure outranks a newer wait.
const RECENT: Duration = Duration::from_secs(10);
/// A failure is logged only after this long without one.
const QUIET_BEFORE_LOG: Duration = Duration::from_secs(60);
/// How long a route in which some keys wait counts as flowing after it has delivered another.
const FLOWING_BESIDE_WAIT: Duration = Duration::from_secs(30);

/// The longest time between two signs of an upload. The kernel takes up to 64 KiB at once, for which
/// the slowest supported line needs 16 s.
const UPLOAD_STEP: Duration = Duration::from_secs(20);

/// How long the lag of a route without input may stand still.
const LAG_STALL: Duration = Duration::from_secs(10);

/// How long a destination may be disconnected before its route counts as [`Progress::Down`].
const DOWN_AFTER: Duration = Duration::from_secs(1);
/// How long a route may finish none of its messages before it counts as [`Progress::Stalled`].
const STALLED_AFTER: Duration = Duration::from_secs(5);

const PAUSED: Reason = Reason::advised(
    "paused by an operator",
    "Run `weida-gateway routes resume {route}`.",
);
const DEAD_LETTERS_FULL: Reason =
    Reason::advised("the dead-letter queue is full", EMPTY_DEAD_LETTERS);
const TOO_MANY_WAITS: Reason =
    Reason::new("too many topics or messages wait for a retry, so the others wait too");
const STORE_FAILING: Reason = Reason::advised(
    "the store rejects writes (see the alarms); messages wait at the source",
    "Make room in the store, or repair its disk.",
);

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
pub(super) struct Activity {
    last_input: Option<Instant>,
    last_delivery: Option<Instant>,
    /// When the destination last received a part of a message.
    last_sink_progress: Option<Instant>,
    /// The last message that the route has given up, also if that had expired.
    last_failure: Option<Failure>,
    pub(super) rates: FailureRates,
    /// When a message that was sent last left the route, or the empty route last got one.
    last_movement: Option<Instant>,
    lag: Option<Lag>,
    /// The configuration and the status of a timer whose last tick has failed. A tick takes the wait
    /// of its key with it when it expires, so the route would look healthy until the next failure.
    failed_ticks: Option<(u64, Status)>,
}

/// The latest report of the messages that wait at the source.
#[derive(Debug, Clone, Copy)]
struct Lag {
    /// The configuration whose source has reported it.
    epoch: u64,
    messages: u64,
    reported_at: Instant,
    /// The first report since which the lag was above 0 and has not fallen.
    since: Instant,
}

impl Activity {
    pub(super) const fn record_input(&mut self, now: Instant) {
        self.last_input = Some(now);
    }

    pub(super) fn record_delivery(&mut self, now: Instant) {
        self.last_delivery = Some(now);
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

    pub(super) fn forget_failed_ticks(&mut self) {
        self.failed_ticks = None;
    }

    pub(super) const fn record_movement(&mut self, now: Instant) {
        self.last_movement = Some(now);
    }

    /// Records that the route has given up a message, and returns whether to log that.
    pub(super) fn record_failure(&mut self, reason: Reason, now: Instant) -> bool {
        let previous = self.last_failure.replace((now, reason));
        previous.is_none_or(|(at, _)| at + QUIET_BEFORE_LOG <= now)
    }

    fn is_uploading(&self, now: Instant) -> bool {
        self.last_sink_progress
            .is_some_and(|at| now < at + UPLOAD_STEP)
    }
}

impl RouteCore {
    pub(crate) fn progress(&self, now: Instant) -> Progress {
        let disconnected_at = self.outage.disconnected_at;
        if self.controls.is_paused() || disconnected_at.is_some_and(|at| at + DOWN_AFTER <= now) {
            return Progress::Down;
        }
        let activity = &self.activity;
        let has_moved = activity
            .last_movement
            .is_none_or(|at| now < at + STALLED_AFTER)
            || activity.is_uploading(now)
            || self.throttle.wait_until(now).is_some();
        let is_empty = self.entries.is_empty() && self.backlog.messages() == 0;
        if self.is_stopped() || !(is_empty || has_moved) {
            Progress::Stalled
        } else {
            Progress::Moving
        }
    }

    /// Returns the most important problem, or else whether messages flow. `source` is the source's
    /// connection state and the time at which it began.
    pub(crate) fn status(&self, source: &(ConnectionState, Instant), now: Instant) -> Status {
        if let Some(problem) = self.problems(source, now).into_iter().next() {
            return problem;
        }
        let state = if self.is_busy(now) {
            RouteState::Flowing
        } else {
            RouteState::Idle
        };
        Status {
            state,
            reason: None,
            since: None,
        }
    }

    /// Returns all problems of the route, the most important first.
    pub(crate) fn problems(
        &self,
        source: &(ConnectionState, Instant),
        now: Instant,
    ) -> Vec<Status> {
        let mut problems = self.outages(source);
        let waits = self.keys.table.values().filter_map(Key::wait);
        let newest = waits.clone().max_by_key(|wait| wait.failed_at);
        if let Some((failed_at, reason)) = self.activity.rates.failing_at(now) {
            let newer = newest.filter(|wait| wait.failed_at > *failed_at);
            if newer.is_none() || now < *failed_at + RECENT {
                let reason = newer.map_or(reason, |wait| &wait.reason);
                problems.push(Status::new(Failing, reason.clone(), None));
            }
        }
        let stall = self.stall(now);
        if let Some(wait) = newest {
            // A delivery ends the wait of its key, so one after all waits began had another key.
            let others_flow = self.activity.last_delivery.is_some_and(|at| {
                now < at + FLOWING_BESIDE_WAIT && waits.clone().all(|wait| wait.since < at)
            });
            let state = if others_flow && stall.is_none() {
                RouteState::Flowing
            } else {
                wait.cause.route_state()
            };
            let since = waits.map(|wait| wait.since).min();
            problems.push(Status::new(state, wait.reason.clone(), since));
        }
        problems.extend(stall);
        problems.extend(self.failed_ticks().cloned());
        // An outage that began while the route was failing only hides the failures.
        let began = problems.iter().filter_map(|problem| problem.since).min();
        if let Some(began) = began
            && let Some((_, reason)) = self.activity.rates.failing_at(began)
        {
            problems.push(Status::new(Failing, reason.clone(), None));
        }
        problems
    }

    fn failed_ticks(&self) -> Option<&Status> {
        let (epoch, status) = self.activity.failed_ticks.as_ref()?;
        (*epoch == self.epoch).then_some(status)
    }

    /// Keeps a route that carries ticks in `state` until one succeeds.
    pub(super) fn note_failed_tick(&mut self, state: RouteState, reason: &Reason, now: Instant) {
        if self.settings.tick_period.is_some() {
            let since = self.failed_ticks().and_then(|status| status.since);
            let status = Status::new(state, reason.clone(), since.or(Some(now)));
            self.activity.failed_ticks = Some((self.epoch, status));
        }
    }

    /// Returns the problems that stop the whole route.
    fn outages(&self, source: &(ConnectionState, Instant)) -> Vec<Status> {
        let mut problems = Vec::new();
        if self.controls.is_paused() {
            problems.push(Status::new(Paused, PAUSED, None));
        }
        if self.controls.halted {
            let (since, error) = self.activity.last_failure.clone().unzip();
            let reason = error.unwrap_or_default().map_text(|error| format!(
"stopped at an undeliverable message ({error}); retry it with `routes dead replay`"));
            problems.push(Status::new(Broken, reason, since));
        }
        let ends = [
            (&source.0, Some(source.1)),
            (&self.sink.connection, self.outage.disconnected_at),
        ];
        for (connection, since) in ends {
            if let ConnectionState::Failed(reason) = connection {
                problems.push(Status::new(Broken, reason.clone(), since));
            }
        }
        for (connection, since) in ends {
            if let ConnectionState::Reconnecting(reason) = connection {
                problems.push(Status::new(Retrying, reason.clone(), since));
            }
        }
        let mut blocked = |reason| problems.push(Status::new(Blocked, reason, self.oldest()));
        if let Some(reason) = self.controls.hold {
            blocked(Reason::new(reason));
        }
        if self.dead_letters.is_store_full() {
            blocked(DEAD_LETTERS_FULL);
        }
        if self.calls.is_failing() {
            blocked(STORE_FAILING);
        }
        let has_room = self.spool.has_room_for_keys() && self.spool.has_room_for_rows();
        if self.spool.is_reader_stopped() || (!has_room && self.is_full()) {
            blocked(TOO_MANY_WAITS);
        }
        problems
    }

    /// Returns where messages stand still although nothing has failed.
    fn stall(&self, now: Instant) -> Option<Status> {
        let active_at = self.clock.active_at;
        let is_still = !self.activity.is_uploading(now);
        if self.controls.awaits_replies && active_at + SINK_IDLE <= now && !self.entries.is_empty()
        {
            let reason = Reason::advised(
                "no call starts until earlier replies are delivered",
                "Check the destination in `reply.to`.",
            );
            return Some(Status::new(Blocked, reason, Some(active_at)));
        }
        if is_still
            && active_at + self.settings.unresponsive_after <= now
            && !self.window.is_empty()
        {
            let reason = Reason::advised(
                "the destination has not acknowledged the messages in flight",
                SPEED_UP,
            );
            return Some(Status::new(Blocked, reason, Some(active_at)));
        }
        if is_still && active_at + SINK_IDLE <= now && self.has_deliveries(now) {
            let reason = Reason::advised("the destination is not accepting messages", SPEED_UP);
            return Some(Status::new(Blocked, reason, Some(active_at)));
        }
        if self.sources.has_backlog() {
            let reason = Reason::advised(
                "the buffer is full; applying backpressure to the source",
                SPEED_UP,
            );
            return Some(Status::new(Blocked, reason, self.oldest()));
        }
        let lag = self.activity.lag.filter(|lag| lag.epoch == self.epoch)?;
        if lag.reported_at < lag.since + LAG_STALL
            || self.is_busy(lag.reported_at)
            || self.controls.is_retiring
        {
            return None;
        }
        let reason = format!(
            "{} messages wait at the source, but none arrives",
            lag.messages
        );
        Some(Status::new(Blocked, reason, Some(lag.since)))
    }

    fn is_busy(&self, now: Instant) -> bool {
        let last = self.activity.last_input.max(self.activity.last_delivery);
        last.is_some_and(|at| now < at + RECENT)
            || self.activity.is_uploading(now)
            || self.oldest().is_some()
    }

    /// Records that a part of a message has arrived.
    pub(crate) const fn record_progress(&mut self, now: Instant) {
        self.activity.record_input(now);
    }

    /// Records that the destination has received a part of a message.
    pub(crate) fn record_sink_progress(&mut self, now: Instant) {
        // A sink without acknowledgements completes a message before its upload begins.
        let last_delivery = self.activity.last_delivery;
        let has_just_delivered = last_delivery.is_some_and(|at| now < at + UPLOAD_STEP);
        // An idle route may share its connection with the route that is sending.
        if has_just_delivered || self.is_busy(now) {
            self.activity.last_sink_progress = Some(now);
        }
    }

    /// Records how many messages wait at the source of the configuration `epoch`.
    pub(crate) fn set_lag(&mut self, epoch: u64, messages: u64, now: Instant) {
        if epoch < self.epoch {
            return;
        }
        let since = match self.activity.lag {
            Some(before) if (1..=messages).contains(&before.messages) => before.since,
            Some(_) | None => now,
        };
        self.activity.lag = Some(Lag {
            epoch,
            messages,
            reported_at: now,
            since,
        });
    }

    pub(crate) fn lag(&self) -> Option<u64> {
        let lag = self.activity.lag?;
        (lag.epoch == self.epoch).then_some(lag.messages)
    }

    /// Returns when the oldest message in memory or in the spool arrived.
    pub(crate) fn oldest(&self) -> Option<Instant> {
        let in_memory = self
            .entries
            .iter()
            .filter(|(_, entry)| entry.state != State::Held)
            .map(|(_, entry)| entry.envelope.received_at);
        in_memory.chain(self.backlog.oldest()).min()
    }

    /// See [`Engine::main_sender`](crate::Engine::main_sender).
    pub(crate) fn main_sender(&self) -> Option<&str> {
        self.backlog.main_sender()
    }
}
