//! Derives a route's status, and the reason for it, from a [`Snapshot`].

use std::time::Duration;

use tokio::time::Instant;

use super::RouteCore;
use super::activity::{Activity, RECENT};
use super::controls::Controls;
use super::key_state::Wait;
use super::keys::Key;
use super::timers::SINK_IDLE;
use crate::engine::ConnectionState;
use crate::message::outcome::Reason;
use crate::message::remedy::{EMPTY_DEAD_LETTERS, SPEED_UP};
use crate::metrics::RouteState::{self, Blocked, Broken, Failing, Paused, Retrying};

/// How long a route in which some keys wait counts as flowing after it has delivered another.
const FLOWING_BESIDE_WAIT: Duration = Duration::from_secs(30);

/// How long the lag of a route without input may stand still.
const LAG_STALL: Duration = Duration::from_secs(10);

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

/// Everything that a route's status depends on, at one instant.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Snapshot<'a> {
    now: Instant,
    controls: &'a Controls,
    activity: &'a Activity,
    /// The connection of the source and that of the sink, each with the start of its outage.
    ends: [(&'a ConnectionState, Option<Instant>); 2],
    /// When the oldest message arrived.
    oldest: Option<Instant>,
    waits: Option<Waits<'a>>,
    /// When the sink last received or completed a message.
    sink_active_at: Instant,
    unresponsive_after: Duration,
    has_entries: bool,
    has_in_flight: bool,
    /// Whether a message is ready for the sink.
    has_deliveries: bool,
    has_blocked_sources: bool,
    are_dead_letters_full: bool,
    is_store_failing: bool,
    /// Whether the waiting keys have used up the spool's skipped rows, and so stop the others.
    has_too_many_waits: bool,
}

/// A summary of the keys that wait for a retry.
#[derive(Debug, Clone, Copy)]
struct Waits<'a> {
    /// The wait with the latest failure.
    newest: &'a Wait,
    first_began: Instant,
    last_began: Instant,
}

impl<'a> Waits<'a> {
    fn of(waits: impl Iterator<Item = &'a Wait> + Clone) -> Option<Self> {
        let starts = waits.clone().map(|wait| wait.since);
        Some(Self {
            newest: waits.max_by_key(|wait| wait.failed_at)?,
            first_began: starts.clone().min()?,
            last_began: starts.max()?,
        })
    }
}

impl RouteCore {
    /// Takes a snapshot, which visits every message in memory. `source` is the source's connection
    /// state and the time at which it began.
    pub(crate) fn snapshot<'a>(
        &'a self,
        source: &'a (ConnectionState, Instant),
        now: Instant,
    ) -> Snapshot<'a> {
        let can_skip = self.spool.has_room_for_keys() && self.spool.has_room_for_rows();
        let is_stopped = self.spool.is_reader_stopped() || (!can_skip && self.is_full());
        let waits = Waits::of(self.keys.table.values().filter_map(Key::wait));
        Snapshot {
            now,
            controls: &self.controls,
            activity: &self.activity,
            ends: [
                (&source.0, Some(source.1)),
                (&self.sink.connection, self.outage.disconnected_at),
            ],
            oldest: self.oldest(),
            waits,
            sink_active_at: self.clock.active_at,
            unresponsive_after: self.settings.unresponsive_after,
            has_entries: !self.entries.is_empty(),
            has_in_flight: !self.window.is_empty(),
            has_deliveries: self.has_deliveries(now),
            has_blocked_sources: self.sources.has_backlog(),
            are_dead_letters_full: self.dead_letters.is_store_full(),
            is_store_failing: self.calls.is_failing(),
            has_too_many_waits: is_stopped && waits.is_some(),
        }
    }
}

impl Snapshot<'_> {
    /// Returns the most important problem, or else whether messages flow.
    pub(crate) fn status(&self) -> Status {
        if let Some(problem) = self.problems().into_iter().next() {
            return problem;
        }
        let state = if self.is_busy(self.now) {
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
    pub(crate) fn problems(&self) -> Vec<Status> {
        let now = self.now;
        let mut problems = self.outages();
        let newest = self.waits.map(|waits| waits.newest);
        if let Some((failed_at, reason)) = self.activity.rates.failing_at(now) {
            let newer = newest.filter(|wait| wait.failed_at > *failed_at);
            // A newer wait describes the route better, once the failures are no longer recent.
            if newer.is_none() || now < *failed_at + RECENT {
                let reason = newer.map_or(reason, |wait| &wait.reason);
                problems.push(Status::new(Failing, reason.clone(), None));
            }
        }
        let stall = self.stall();
        if let Some(waits) = self.waits {
            let wait = waits.newest;
            // A delivery ends the wait of its key, so one after all waits began had another key.
            let others_flow = self
                .activity
                .last_delivery
                .is_some_and(|at| now < at + FLOWING_BESIDE_WAIT && waits.last_began < at);
            let state = if others_flow && stall.is_none() {
                RouteState::Flowing
            } else {
                wait.cause.route_state()
            };
            let since = Some(waits.first_began);
            problems.push(Status::new(state, wait.reason.clone(), since));
        }
        problems.extend(stall);
        if let Some(ticks) = self.activity.failed_ticks() {
            let reason = ticks.reason.clone();
            problems.push(Status::new(ticks.state, reason, Some(ticks.since)));
        }
        // An outage that began while the route was failing only hides the failures.
        let began = problems.iter().filter_map(|problem| problem.since).min();
        if let Some(began) = began
            && let Some((_, reason)) = self.activity.rates.failing_at(began)
        {
            problems.push(Status::new(Failing, reason.clone(), None));
        }
        problems
    }

    /// Returns the problems that stop the whole route.
    fn outages(&self) -> Vec<Status> {
        let mut problems = Vec::new();
        if self.controls.is_paused() {
            problems.push(Status::new(Paused, PAUSED, None));
        }
        if self.controls.halted {
            let (since, error) = self.activity.last_failure.clone().unzip();
            let reason = error.unwrap_or_default().map_text(|error| {
                let remedy = "retry it with `routes dead replay`";
                format!("stopped at an undeliverable message ({error}); {remedy}")
            });
            problems.push(Status::new(Broken, reason, since));
        }
        for (connection, since) in self.ends {
            if let ConnectionState::Failed(reason) = connection {
                problems.push(Status::new(Broken, reason.clone(), since));
            }
        }
        for (connection, since) in self.ends {
            if let ConnectionState::Reconnecting(reason) = connection {
                problems.push(Status::new(Retrying, reason.clone(), since));
            }
        }
        let mut blocked = |reason| problems.push(Status::new(Blocked, reason, self.oldest));
        if let Some(reason) = self.controls.hold {
            blocked(Reason::new(reason));
        }
        if self.are_dead_letters_full {
            blocked(DEAD_LETTERS_FULL);
        }
        if self.is_store_failing {
            blocked(STORE_FAILING);
        }
        if self.has_too_many_waits {
            blocked(TOO_MANY_WAITS);
        }
        problems
    }

    /// Returns where messages stand still although nothing has failed.
    fn stall(&self) -> Option<Status> {
        let now = self.now;
        let active_at = self.sink_active_at;
        // On a slow line, one large message takes longer than these limits.
        let is_still = !self.activity.is_uploading(now);
        if self.controls.awaits_replies && active_at + SINK_IDLE <= now && self.has_entries {
            let reason = Reason::advised(
                "no call starts until earlier replies are delivered",
                "Check the destination in `reply.to`.",
            );
            return Some(Status::new(Blocked, reason, Some(active_at)));
        }
        if is_still && active_at + self.unresponsive_after <= now && self.has_in_flight {
            let reason = Reason::advised(
                "the destination has not acknowledged the messages in flight",
                SPEED_UP,
            );
            return Some(Status::new(Blocked, reason, Some(active_at)));
        }
        if is_still && active_at + SINK_IDLE <= now && self.has_deliveries {
            let reason = Reason::advised("the destination is not accepting messages", SPEED_UP);
            return Some(Status::new(Blocked, reason, Some(active_at)));
        }
        if self.has_blocked_sources {
            let reason = Reason::advised(
                "the buffer is full; applying backpressure to the source",
                SPEED_UP,
            );
            return Some(Status::new(Blocked, reason, self.oldest));
        }
        let lag = self.activity.lag()?;
        // A lag is a stall only if it lasts while the route has nothing to do.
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

    fn is_busy(&self, at: Instant) -> bool {
        self.activity.is_recent(at) || self.oldest.is_some()
    }
}
