//! Timers of the route state machine: the periodic checks, expiry and timeouts.

use std::time::Duration;

use tokio::time::Instant;

use super::history::UnconfirmedAttempt;
use super::{Entry, RouteCore, State};
use crate::engine::settings::{Lifetime, RouteSettings};
use crate::message::envelope::earliest;
use crate::message::outcome::{DropCause, Outcome, Reason};
use crate::message::remedy::RAISE_TIMEOUT;
use crate::message::terms::Guarantee;

/// The interval of the periodic checks. They run only while the route holds messages.
pub(super) const TICK: Duration = Duration::from_millis(100);
/// A sink that receives and completes no message for this long is stalled rather than slow.
pub(super) const SINK_IDLE: Duration = Duration::from_secs(2);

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

impl Entry {
    fn is_expired(&self, settings: &RouteSettings, clock: &RouteClock, now: Instant) -> bool {
        if self.state != State::Queued {
            return false;
        }
        if self.deadline().is_some_and(|at| at <= now) {
            return true;
        }
        let is_timed_out = |timeout| clock.elapsed - self.clock >= timeout;
        if !settings.timeout.is_some_and(is_timed_out) {
            return false;
        }
        // The default timeout of an at-most-once plan must not cost the messages of former sources.
        let is_exempt = self.guarantee().is_kept() && !settings.plan.best().is_kept();
        !is_exempt && self.may_be_removed()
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
            self.reports.first_held().map(|(until, _)| until),
            self.calls.poll_timeout(),
            self.dead_letters.poll_timeout(),
        ];
        timers.into_iter().fold(None, earliest)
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
        // The remaining checks visit all messages, so they run only at a tick.
        if self.next_tick.take_if(|at| *at <= now).is_none() {
            return;
        }
        // The previous sink may never report its outcomes, and the new one waits for them.
        if self.window.is_handover_overdue(now) {
            self.abandon_deliveries(self.epoch - 1, now);
        }
        self.end_deferrals(now);
        if self.may_expire {
            let is_expired = |entry: &Entry| entry.is_expired(&self.settings, &self.clock, now);
            for index in self.entries.select(is_expired) {
                self.expire(index, now);
            }
            self.may_expire = self.settings.timeout.is_some()
                || self
                    .entries
                    .iter()
                    .any(|(_, entry)| entry.deadline().is_some());
        }
        // From the mildest way of making room to the harshest: spool, unload, drop, dead-letter.
        self.spool_waiting(now);
        self.keep_unacknowledged(now);
        self.unload_waiting(now);
        self.shed_waiting(now);
        self.evict_unroutable(now);
        let ticks = self.keys.tick_factor(self.limits.keys_per_tick);
        self.keys.retry_budget.on_tick(ticks);
        self.update_suspension(now);
    }

    pub(super) fn advance_clock(&mut self, now: Instant) {
        if now <= self.clock.updated_at {
            return;
        }
        // A sink without work is not stalled.
        if self.is_sink_idle() {
            self.clock.active_at = now;
        }
        let from = std::mem::replace(&mut self.clock.updated_at, now);
        if self.settings.timeout.is_some() && self.is_connected() && !self.controls.halted {
            // A sink that has been silent for longer is stalled, and waiting for it is not failing.
            let until = now.min(self.clock.active_at + SINK_IDLE);
            self.clock.elapsed += until.saturating_duration_since(from);
        }
    }

    /// Removes a queued message if it has expired or timed out, and returns whether it did.
    pub(super) fn expire(&mut self, index: usize, now: Instant) -> bool {
        if !self.entries[index].is_expired(&self.settings, &self.clock, now) {
            return false;
        }
        // At the reader of a path, the next tick may already wait behind this one. It must not
        // inherit a backoff that has no upper limit.
        if self.entries[index].envelope.terms.is_tick {
            self.keys.end_backoff(self.entries[index].key);
        }
        self.dequeue(index, now);
        let envelope = &self.entries[index].envelope;
        // The gateway has chosen this deadline, because the sender accepts a loss.
        let is_default_expiry =
            !matches!(self.settings.lifetime_of(envelope), Lifetime::Timeout(_))
                && self.entries[index].guarantee() == Guarantee::BestEffort
                && self.entries[index].deadline().is_some_and(|at| at <= now);
        if envelope.is_expired(now) || is_default_expiry || envelope.terms.is_tick {
            self.finish(index, Outcome::Expired, now);
        } else {
            let reason = if self.entries[index].unconfirmed != UnconfirmedAttempt::None {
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
}
