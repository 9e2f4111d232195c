//! Keeps the messages that only the gateway has when the process stops, even those that the route
//! would otherwise never spool.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::admission::Admission;
use super::controls::Shutdown;
use super::spool_policy::SpoolReason;
use super::{Entry, PendingMessage, Phase, RouteCore, Row, SourceId, State};
use crate::engine::settings::RouteSettings;
use crate::message::terms::Guarantee;

/// How long an at-most-once message without a deadline lasts if only a shutdown has stored it. That
/// covers a restart, but an old command does not arrive days later.
const STORED_LIFETIME: Duration = Duration::from_secs(600);
/// The reason for a hold that leaves the queued messages to the store, or to their sources.
pub(super) const SHUTTING_DOWN: &str = "the gateway is shutting down";

impl Shutdown {
    /// Returns whether a message that its source will not send again is stored, even if it may have
    /// arrived.
    pub(super) const fn stores(self, guarantee: Guarantee, settings: &RouteSettings) -> bool {
        let is_wanted = match guarantee {
            Guarantee::AtLeastOnce | Guarantee::UntilSent => true,
            Guarantee::AtMostOnce | Guarantee::BestEffort => !settings.accepts_losses,
            Guarantee::Request => false,
        };
        !matches!(self, Self::No) && settings.can_spool && is_wanted
    }

    /// Returns whether a message in a source's backlog is stored.
    pub(super) fn stores_pending(self, message: &PendingMessage, settings: &RouteSettings) -> bool {
        self != Self::No
            && message.is_fire_and_forget()
            && self.stores(message.guarantee(), settings)
    }

    /// Returns whether a message in a source's backlog returns to that source at once.
    pub(super) fn returns(self, message: &PendingMessage, settings: &RouteSettings) -> bool {
        self == Self::Storing && !self.stores_pending(message, settings)
    }

    /// Returns whether a message in memory is stored, unless it is delivered in time.
    pub(super) fn stores_entry(self, entry: &Entry, settings: &RouteSettings) -> bool {
        !entry.redelivers() && self.stores(entry.guarantee(), settings)
    }
}

impl Entry {
    /// Sets the deadline of a message that is stored only because of the shutdown.
    pub(super) fn limit_stored_lifetime(&mut self, now: Instant) {
        let is_kept = self.guarantee().is_kept() || self.envelope.is_kept_while_room();
        if !is_kept && self.deadline().is_none() {
            Arc::make_mut(&mut self.envelope).deliver_by = Some(now + STORED_LIFETIME);
        }
    }
}

impl RouteCore {
    /// Interrupts the deliveries of a sink that has ended. A shutdown then does not wait for the
    /// queued messages, which leaves the time to the store.
    pub(crate) fn remove_sink(&mut self, epoch: u64, now: Instant) {
        self.abandon_deliveries(epoch, now);
        if epoch == self.epoch && self.controls.shutdown != Shutdown::No {
            self.set_hold(Some(SHUTTING_DOWN), now);
        }
    }

    /// Requests the rows of all messages that would be lost.
    pub(super) fn store_rest(&mut self, now: Instant) {
        let needs_row = |entry: &Entry| {
            let may_be_sent = match entry.state {
                State::Queued | State::InFlight { .. } => true,
                State::Spilling | State::Held | State::DeadLettering => false,
            };
            let is_stored = self.controls.shutdown.stores_entry(entry, &self.settings);
            may_be_sent && is_stored && entry.row == Row::None
        };
        for index in self.entries.select(needs_row) {
            self.entries[index].limit_stored_lifetime(now);
            self.request_row(index);
        }
    }

    /// Admits to the spool the messages of a backlog that would be lost, because the process or their
    /// source ends. They are in memory already, so they need no room in the buffer.
    pub(super) fn store_backlog(&mut self, id: SourceId, now: Instant) {
        let shutdown = self.controls.shutdown;
        let settings = &self.settings;
        let is_draining = self.controls.phase == Phase::Draining;
        let has_room =
            settings.can_spool && self.adopted_rows.has_room() && !self.calls.is_failing();
        let is_stored = |message: &PendingMessage| {
            let is_kept = message.envelope.is_kept_while_room() && message.is_fire_and_forget();
            (is_kept && has_room) || (is_draining && shutdown.stores_pending(message, settings))
        };
        let may_admit = !self.controls.is_closed() && !self.controls.is_spool_locked();
        if !may_admit || !self.sources[id].backlog.iter().any(is_stored) {
            return;
        }
        for message in self.sources.remove_from_backlog(id, is_stored) {
            let admission = match message.verdict {
                Some(_) => Admission::Queue,
                None if is_draining => Admission::Spill(SpoolReason::Shutdown),
                None => Admission::Spill(SpoolReason::Late),
            };
            self.admit(id, message, admission, now);
        }
    }

    /// Returns whether a row or a dead letter has yet to be written.
    pub(crate) fn has_unwritten(&self) -> bool {
        let mut entries = self.entries.iter();
        entries.any(|(_, entry)| entry.row.is_pending()) || !self.dead_letters.is_empty()
    }
}
