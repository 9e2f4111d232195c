//! Timers of the route state machine: expiry, timeouts, stall detection and suspension.

use std::time::Duration;

use tokio::time::Instant;

use super::sources::Source;
use super::{Entry, Phase, RouteCore, State};
use crate::engine::guarantee::Guarantee;
use crate::engine::settings::{Lifetime, Overflow};
use crate::message::outcome::{DropCause, Outcome, Reason};
use crate::message::remedy::RAISE_TIMEOUT;

/// The interval of the periodic checks. They run only while the route holds messages.
pub(super) const TICK: Duration = Duration::from_millis(100);
/// A sink that receives and completes no message for this long is stalled rather than slow.
pub(super) const SINK_IDLE: Duration = Duration::from_secs(2);
/// How long the destination may be disconnected before the route suspends its sources.
const SUSPEND_AFTER: Duration = Duration::from_secs(10);
/// How long the route may make no progress before it spools the messages that it holds, or returns
/// them if it cannot. This is half of RabbitMQ's default consumer timeout, after which the broker
/// would requeue them again and again.
const STALLED_AFTER: Duration = Duration::from_secs(15 * 60);

/// The clock for a route's `timeout`. It is paused while the destination accepts no messages.
#[derive(Debug)]
pub(super) struct RouteClock {
    pub(super) elapsed: Duration,
    updated_at: Instant,
    /// When the sink last received or completed a message, or was last idle because the route was
    /// empty.
    pub(super) active_at: Instant,
}

impl RouteClock {
    pub(super) const fn new(now: Instant) -> Self {
        Self {
            elapsed: Duration::ZERO,
            updated_at: now,
            active_at: now,
        }
    }

    pub(super) const fn sink_active(&mut self, now: Instant) {
        self.active_at = now;
    }
}

/// The outage state, which decides when sources that read a queue stop consuming.
#[derive(Debug, Default)]
pub(super) struct Outage {
    pub(super) disconnected_at: Option<Instant>,
    suspension: Option<Suspension>,
    /// Whether sources were suspended since the last delivery. Each suspension requeues their
    /// messages, which uses up a delivery attempt at the broker, so a flapping destination causes
    /// only one.
    was_suspended: bool,
    /// When the route was first seen to hold messages without making progress.
    stuck_since: Option<Instant>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Suspension {
    /// Ends when the destination connects.
    Disconnected,
    /// The route has spooled its messages. Ends when a message is delivered, or may be deliverable.
    Spooled,
    /// The route could not spool its messages. Ends when a message is delivered.
    Stalled,
}

impl Outage {
    pub(super) const fn is_suspended(&self) -> bool {
        self.suspension.is_some()
    }

    fn waits_for_progress(&self) -> bool {
        matches!(
            self.suspension,
            Some(Suspension::Spooled | Suspension::Stalled)
        )
    }

    pub(super) fn is_stalled(&self) -> bool {
        self.suspension == Some(Suspension::Stalled)
    }

    pub(super) fn has_been_down_for(&self, time: Duration, now: Instant) -> bool {
        self.disconnected_at.is_some_and(|at| at + time <= now)
    }
}

impl RouteCore {
    /// Returns when `handle_timeout` must be called next.
    pub(crate) fn poll_timeout(&self, now: Instant) -> Option<Instant> {
        let timers = [
            self.next_tick,
            self.keys.timers.first().map(|(at, _)| *at),
            self.throttle.wait_until(now),
            self.replies.poll_timeout(),
            self.reports.held.first_key_value().map(|((at, _), _)| *at),
            self.calls.poll_timeout(),
            self.dead_letters.poll_timeout(),
        ];
        timers.into_iter().flatten().min()
    }

    pub(crate) fn handle_timeout(&mut self, now: Instant) {
        self.advance_clock(now);
        self.time_out_calls(now);
        while let Some(&(at, key)) = self.keys.timers.first()
            && at <= now
        {
            self.refresh_key(key, now);
        }
        self.release_reports(Some(now), now);
        self.calls.handle_timeout(now);
        self.dead_letters.handle_timeout(now);
        if self.next_tick.take_if(|at| *at <= now).is_some() {
            self.tick(now);
        }
    }

    pub(super) fn needs_ticks(&self) -> bool {
        let may_suspend = self.outage.disconnected_at.is_some() && !self.outage.was_suspended;
        let may_suspend =
            may_suspend && !self.consumes_during_outage() && self.controls.phase == Phase::Running;
        !self.entries.is_empty()
            || self.spool.has_skipped()
            || may_suspend
            || self.outage.waits_for_progress()
    }

    fn tick(&mut self, now: Instant) {
        if self.window.is_handover_overdue(now) {
            self.abandon_deliveries(self.epoch - 1, now);
        }
        self.end_deferrals(now);
        if self.may_expire {
            for index in self.entries.select(|entry| self.is_expired(entry, now)) {
                self.expire(index, now);
            }
            self.may_expire = self.settings.timeout.is_some()
                || self
                    .entries
                    .iter()
                    .any(|(_, entry)| entry.deadline().is_some());
        }
        self.spool_waiting(now);
        self.keep_unacknowledged(now);
        self.unload_waiting(now);
        self.shed_waiting(now);
        self.evict_unroutable(now);
        let ticks = self.tick_factor();
        self.retry_budget.on_tick(ticks);
        self.update_suspension(now);
    }

    /// Returns the interval between two ticks as a multiple of [`TICK`].
    pub(super) fn tick_factor(&self) -> u32 {
        1 + (self.keys.table.len() / self.limits.keys_per_tick).min(4) as u32
    }

    pub(super) fn advance_clock(&mut self, now: Instant) {
        if now <= self.clock.updated_at {
            return;
        }
        if self.is_sink_idle() {
            self.clock.active_at = now;
        }
        let from = std::mem::replace(&mut self.clock.updated_at, now);
        if self.settings.timeout.is_some() && self.is_connected() && !self.controls.halted {
            let until = now.min(self.clock.active_at + SINK_IDLE);
            self.clock.elapsed += until.saturating_duration_since(from);
        }
    }

    fn is_expired(&self, entry: &Entry, now: Instant) -> bool {
        // Without the key, the timeout comes from writers that accept losses.
        let has_timeout = matches!(self.settings.lifetime, Lifetime::Timeout(_))
            || !self.settings.is_protected(&entry.envelope);
        let is_timed_out = |timeout| has_timeout && self.clock.elapsed - entry.clock >= timeout;
        entry.state == State::Queued
            && (entry.deadline().is_some_and(|at| at <= now)
                || (entry.may_be_removed() && self.settings.timeout.is_some_and(is_timed_out)))
    }

    /// Removes a queued message if it has expired or timed out, and returns whether it did.
    pub(super) fn expire(&mut self, index: usize, now: Instant) -> bool {
        if !self.is_expired(&self.entries[index], now) {
            return false;
        }
        // At the reader of a path, the next tick may already wait behind this one. It must not
        // inherit a backoff that has no upper limit.
        if self.settings.is_tick(&self.entries[index].envelope) {
            self.end_backoff(self.entries[index].key);
        }
        self.dequeue(index, now);
        let envelope = &self.entries[index].envelope;
        // The gateway has chosen this deadline, because the sender accepts a loss.
        let is_forgotten = !matches!(self.settings.lifetime, Lifetime::Timeout(_))
            && self.entries[index].guarantee == Guarantee::BestEffort
            && self.entries[index].deadline().is_some_and(|at| at <= now);
        if envelope.is_expired(now) || is_forgotten || self.settings.is_tick(envelope) {
            self.finish(index, Outcome::Expired, now);
        } else {
            let reason = if self.entries[index].was_unconfirmed {
                "the message was not confirmed within the route's timeout, but may have arrived"
            } else {
                "the message was not delivered within the route's timeout"
            };
            let cause = DropCause::Expired;
            let reason = Reason::advised(reason, RAISE_TIMEOUT);
            self.reject(index, Outcome::Dropped(cause), cause, reason, now);
        }
        true
    }

    /// Applies a change after which the destination may count as connected, or no longer.
    pub(super) fn change_connection(&mut self, change: impl FnOnce(&mut Self), now: Instant) {
        self.advance_clock(now);
        let was_connected = self.is_connected();
        change(self);
        if self.is_connected() == was_connected {
            return;
        }
        if !self.is_connected() {
            self.outage.disconnected_at = Some(now);
            return;
        }
        self.outage.disconnected_at = None;
        self.clock.sink_active(now);
        if self.outage.suspension == Some(Suspension::Disconnected) {
            self.set_suspension(None);
        }
        for key in self.keys.table.values_mut() {
            key.state.skip_recovery();
        }
        self.shorten_waits(Duration::ZERO, now);
    }

    pub(super) fn note_progress(&mut self) {
        self.outage.was_suspended = false;
        self.outage.stuck_since = None;
        if self.outage.waits_for_progress() {
            self.set_suspension(None);
        }
    }

    /// Returns whether the route keeps consuming while its destination is disconnected.
    fn consumes_during_outage(&self) -> bool {
        if self.settings.spool.takes_late() {
            return !self.calls.is_failing();
        }
        matches!(
            self.settings.overflow,
            Overflow::DropNewest | Overflow::DropOldest
        )
    }

    fn update_suspension(&mut self, now: Instant) {
        let can_spool = self.settings.can_spool && !self.calls.is_failing();
        let can_continue = self.entries.is_empty() || (can_spool && self.dead_letters.is_empty());
        let may_resume = match self.outage.suspension {
            Some(Suspension::Spooled) => self.can_admit_more(),
            Some(Suspension::Stalled) => can_continue,
            Some(Suspension::Disconnected) | None => false,
        };
        if may_resume {
            self.set_suspension(None);
        }
        if self.outage.is_suspended() {
            return;
        }
        let is_down = self.outage.disconnected_at;
        let is_down = is_down.is_some_and(|at| at + SUSPEND_AFTER <= now);
        if is_down && !self.outage.was_suspended && !self.consumes_during_outage() {
            return self.set_suspension(Some(Suspension::Disconnected));
        }
        let has_messages = |source: &Source| source.entries > 0 || !source.backlog.is_empty();
        if self.entries.is_empty() || !self.sources.iter().any(has_messages) {
            self.outage.stuck_since = None;
            return;
        }
        let stuck_since = *self.outage.stuck_since.get_or_insert(now);
        if stuck_since + STALLED_AFTER <= now {
            if !self.is_connected() {
                return self.set_suspension(Some(Suspension::Disconnected));
            }
            let is_spooling = can_spool && self.request_rows(|_| true);
            if !is_spooling && !can_continue {
                self.set_suspension(Some(Suspension::Stalled));
            } else if self.can_admit_more() {
                self.outage.stuck_since = None;
            } else {
                self.set_suspension(Some(Suspension::Spooled));
            }
        }
    }

    /// Returns whether a stalled route could admit, and perhaps deliver, its source's next message.
    fn can_admit_more(&self) -> bool {
        let can_admit = self.spool.is_drained()
            && self
                .shares
                .has_capacity(self.settings.buffer_bytes / 2, self.usage());
        let head_of_line = self.head_of_line();
        let needs_evidence = |key| head_of_line.needs_evidence(key);
        let mut keys = self.keys.table.values();
        self.is_empty()
            || self.consumes_during_outage()
            || (can_admit && (head_of_line.may_look_ahead() || keys.any(needs_evidence)))
    }

    fn set_suspension(&mut self, suspension: Option<Suspension>) {
        self.outage.was_suspended |= suspension.is_some();
        self.outage.stuck_since = None;
        self.outage.suspension = suspension;
        self.sources.notify_all();
    }
}
