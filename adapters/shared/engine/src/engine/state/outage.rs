//! Tells the sources that read a queue to stop consuming while the route cannot deliver, so that
//! another consumer can take over.

use std::time::Duration;

use tokio::time::Instant;

use super::sources::Source;
use super::spool_policy::SPOOL_AFTER;
use super::{Progress, RouteCore, SinkState};
use crate::engine::ConnectionState;
use crate::engine::settings::{RouteSettings, Spooling};

/// How long the destination may be disconnected before the route suspends its sources.
const SUSPEND_AFTER: Duration = Duration::from_secs(10);
/// How long the route may make no progress before it spools the messages that it holds, or returns
/// them if it cannot. This is half of RabbitMQ's default consumer timeout, after which the broker
/// would requeue them again and again.
const STALLED_AFTER: Duration = Duration::from_secs(15 * 60);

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

    /// Records that a message has been delivered or dead-lettered.
    pub(super) fn record_progress(&mut self) {
        self.was_suspended = false;
        self.stuck_since = None;
        if self.waits_for_progress() {
            self.suspension = None;
        }
    }

    fn set(&mut self, suspension: Option<Suspension>) {
        self.was_suspended |= suspension.is_some();
        self.stuck_since = None;
        self.suspension = suspension;
    }

    /// Returns whether a suspension may begin or end as time passes.
    pub(super) fn needs_ticks(&self, may_suspend: bool) -> bool {
        let is_pending = self.disconnected_at.is_some() && !self.was_suspended;
        (may_suspend && is_pending) || self.waits_for_progress()
    }
}

impl RouteSettings {
    /// Returns whether the route keeps consuming while its destination is disconnected.
    pub(super) fn consumes_during_outage(&self, is_store_failing: bool) -> bool {
        if self.spool.when != Spooling::ToUnblock {
            return !is_store_failing;
        }
        self.drains_source || self.overflow.drops()
    }
}

impl RouteCore {
    pub(crate) fn set_sink(&mut self, sink: SinkState, now: Instant) {
        self.change_connection(|core| core.sink = sink, now);
    }

    pub(crate) fn set_hold(&mut self, reason: Option<&'static str>, now: Instant) {
        self.change_connection(|core| core.controls.hold = reason, now);
    }

    /// Returns whether the route spools all that its source offers, because the destination is out. The
    /// source either keeps no backlog, or would [hide the wait](RouteSettings::drains_source) from the
    /// route's `timeout`.
    pub(super) fn is_draining_source(&self, now: Instant) -> bool {
        let is_out = if self.settings.spool.when == Spooling::InOutage {
            self.progress(now) != Progress::Moving
        } else {
            self.settings.drains_source && self.outage.has_been_down_for(SPOOL_AFTER, now)
        };
        is_out && self.settings.can_spool && !self.is_stopped() && !self.calls.is_failing()
    }

    /// Applies a change after which the destination may count as connected, or no longer.
    fn change_connection(&mut self, change: impl FnOnce(&mut Self), now: Instant) {
        self.advance_clock(now);
        let was_connected = self.is_connected();
        change(self);
        if self.is_connected() == was_connected {
            return;
        }
        if !self.is_connected() {
            self.outage.disconnected_at = Some(now);
            if self.sink.connection != ConnectionState::Connected {
                self.requeue_deferred(now);
            }
            return;
        }
        self.outage.disconnected_at = None;
        self.clock.sink_active(now);
        if self.outage.suspension == Some(Suspension::Disconnected) {
            self.outage.set(None);
        }
        // The backoffs and recoveries belong to the previous connection.
        for key in self.keys.table.values_mut() {
            key.state.skip_recovery();
        }
        self.shorten_waits(Duration::ZERO, now);
    }

    pub(super) fn update_suspension(&mut self, now: Instant) {
        let can_spool = self.settings.can_spool && !self.calls.is_failing();
        let can_continue = self.entries.is_empty() || (can_spool && self.dead_letters.is_empty());
        let may_resume = match self.outage.suspension {
            Some(Suspension::Spooled) => self.can_admit_more(),
            Some(Suspension::Stalled) => can_continue,
            Some(Suspension::Disconnected) | None => false,
        };
        if may_resume {
            self.outage.set(None);
        }
        if self.outage.is_suspended() {
            return;
        }
        let keeps_consuming = self
            .settings
            .consumes_during_outage(self.calls.is_failing());
        let is_down = self.outage.has_been_down_for(SUSPEND_AFTER, now);
        if is_down && !self.outage.was_suspended && !keeps_consuming {
            return self.outage.set(Some(Suspension::Disconnected));
        }
        let has_messages = |source: &Source| source.entries > 0 || !source.backlog.is_empty();
        // A broker's consumer timeout runs only while the route holds one of its messages.
        if self.entries.is_empty() || !self.sources.iter().any(has_messages) {
            self.outage.stuck_since = None;
            return;
        }
        let stuck_since = *self.outage.stuck_since.get_or_insert(now);
        if now < stuck_since + STALLED_AFTER {
            return;
        }
        let suspension = if self.is_connected() {
            // A destination that still answers can be tested only with a message. Once they are
            // spooled, the route can keep its messages without holding any of the source's.
            let is_spooling = can_spool && self.request_rows(&self.entries.select(|_| true));
            if !is_spooling && !can_continue {
                Suspension::Stalled
            } else if self.can_admit_more() {
                self.outage.stuck_since = None;
                return;
            } else {
                Suspension::Spooled
            }
        } else {
            Suspension::Disconnected
        };
        self.outage.set(Some(suspension));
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
            || self
                .settings
                .consumes_during_outage(self.calls.is_failing())
            || (can_admit && (head_of_line.may_look_ahead() || keys.any(needs_evidence)))
    }
}
