//! Decides when a message moves to disk. [`RouteCore::spool_reason`] is the rule, both for a message
//! that arrives and for one that is already in memory:
//!
//! | Reason | The message is written if |
//! | --- | --- |
//! | [`Late`](SpoolReason::Late) | it is not delivered promptly, and its source must not wait |
//! | [`BlocksOthers`](SpoolReason::BlocksOthers) | its ordering key holds up other keys |
//!
//! Three events write messages without asking: a [spool lock](super::spool_lock), a
//! [report's interval](super::report), and a [stall](super::timers) of fifteen minutes.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::Instant;

use super::keys::Key;
use super::spool::{Behind, SPOOL_AFTER, SpoolReason};
use super::{Entry, PendingMessage, Phase, RouteCore, SourceOptions, State};
use crate::engine::settings::Overflow;

/// The usual time of a synced write. The spool cannot relieve a source of a faster destination.
const WRITE_TIME: Duration = Duration::from_millis(20);

/// A message that is not on disk.
#[derive(Clone, Copy)]
pub(super) enum Unspooled<'a> {
    /// The next message of a source with these options.
    Arriving(&'a PendingMessage, SourceOptions),
    /// A message in memory, and the route's [unanswered keys](RouteCore::unanswered_keys).
    Admitted(&'a Entry, &'a BTreeSet<u64>),
}

impl RouteCore {
    /// Returns why a message has to be written to the spool now, or `None` if it need not be.
    #[inline]
    pub(super) fn spool_reason(&self, message: Unspooled<'_>, now: Instant) -> Option<SpoolReason> {
        if !self.spool.exists {
            return None;
        }
        if self.source_must_not_wait(message) && self.is_late(message, now) {
            return Some(SpoolReason::Late);
        }
        self.blocks_others(message)
            .then_some(SpoolReason::BlocksOthers)
    }

    /// Returns whether the setting `spools_when_late` is in effect.
    pub(super) const fn spools_when_late(&self) -> bool {
        self.settings.spools_when_late && self.settings.can_spool && self.spool.exists
    }

    /// Returns whether the spool takes the late messages of every source.
    pub(super) fn relieves_sources(&self) -> bool {
        self.settings.overflow == Overflow::Spill || self.spools_when_late()
    }

    /// Returns whether the spool takes the message if it is late.
    fn source_must_not_wait(&self, message: Unspooled<'_>) -> bool {
        let spills = self.settings.overflow == Overflow::Spill;
        // Any other policy is applied instead of waiting.
        let blocks = self.settings.overflow == Overflow::Block;
        match message {
            Unspooled::Arriving(message, options) => {
                let is_asked = self.source_asks_to_spool(message, options)
                    && (blocks || self.holds_back(options));
                spills || (is_asked && !self.is_expendable(&message.envelope))
            }
            Unspooled::Admitted(entry, _) => {
                let asks = |(id, _)| self.sources[id].options.spool_when_slow;
                let is_asked =
                    self.spools_when_late() || (blocks && entry.source.is_some_and(asks));
                let would_be_lost = self.phase == Phase::Draining && !entry.envelope.redeliverable;
                spills || (self.settings.can_spool && (is_asked || would_be_lost))
            }
        }
    }

    /// Returns whether the message cannot be delivered promptly.
    fn is_late(&self, message: Unspooled<'_>, now: Instant) -> bool {
        if !self.is_connected() {
            return true;
        }
        match message {
            Unspooled::Arriving(message, options) => {
                self.settings.store_first
                    || self.spool.is_behind(now)
                    || !self.can_queue(message, options)
                    || self.spooled_key(message).is_some()
            }
            Unspooled::Admitted(entry, _) => entry.admitted_at + SPOOL_AFTER <= now,
        }
    }

    /// Returns whether the message would take room that other keys need, in the route's buffer or in
    /// its source's window.
    fn blocks_others(&self, message: Unspooled<'_>) -> bool {
        match message {
            Unspooled::Arriving(message, _) => {
                let key = self.spooled_key(message);
                key.is_some_and(|key| self.may_spool_key(key))
            }
            Unspooled::Admitted(entry, unanswered) => {
                let key = self.keys.table.get(&entry.key);
                self.settings.can_spool
                    && (key.is_some_and(Key::blocks_others)
                        || unanswered.contains(&entry.key)
                        || entry.is_exempt_from_limits)
            }
        }
    }

    /// Returns whether the message may enter the spool whatever `overflow` is, and even while the
    /// route is stopped.
    pub(super) fn source_asks_to_spool(
        &self,
        message: &PendingMessage,
        options: SourceOptions,
    ) -> bool {
        // The route is about to close without admitting a message that only the gateway has.
        let would_be_lost = self.phase == Phase::Draining
            && (self.controls.paused || self.halted || !self.is_connected())
            && self.is_only_copy(message);
        let is_asked = self.settings.spools_when_late || options.spool_when_slow || would_be_lost;
        is_asked && self.settings.can_spool && self.spool.exists
    }

    /// Returns a message's key, if earlier messages of the key went to the spool.
    fn spooled_key(&self, message: &PendingMessage) -> Option<&Key> {
        if self.keys.table.is_empty() {
            return None;
        }
        let key = self.keys.table.get(&self.key_of(&message.envelope))?;
        (key.blocks_others() || !key.skipped.is_empty()).then_some(key)
    }

    /// Writes the messages in memory that have a reason to be on disk.
    pub(super) fn spool_waiting(&mut self, now: Instant) {
        if !self.spool.exists {
            return;
        }
        if self.settings.can_spool {
            self.mark_blocking_keys(now);
        }
        self.check_if_behind(now);
        let unanswered = self.unanswered_keys(now);
        let needs_row = |entry: &Entry| {
            let message = Unspooled::Admitted(entry, &unanswered);
            self.may_get_row(entry) && self.spool_reason(message, now).is_some()
        };
        for index in self.select(needs_row) {
            self.request_row(index);
        }
    }

    /// Starts or extends the period in which messages count as late when they arrive. Otherwise the
    /// spool would take only one window of the source per [`SPOOL_AFTER`].
    fn check_if_behind(&mut self, now: Instant) {
        let mut undelivered = 0;
        let mut longest_wait = Duration::ZERO;
        for (_, entry) in self.entries.iter() {
            // Such a message is spooled by itself, and says nothing about the other keys.
            let key = self.keys.table.get(&entry.key);
            let is_isolated = entry.is_exempt_from_limits || key.is_some_and(Key::blocks_others);
            if !is_isolated && matches!(entry.state, State::Queued | State::InFlight { .. }) {
                undelivered += 1;
                longest_wait = longest_wait.max(now - entry.admitted_at);
            }
        }
        let full_windows = if self.relieves_sources() {
            self.sources.sample_windows()
        } else {
            0
        };
        let is_slow = longest_wait >= WRITE_TIME;
        let is_late = longest_wait >= SPOOL_AFTER;
        self.spool.behind.take_if(|behind| behind.until <= now);
        let window = match self.spool.behind {
            Some(Behind { window, .. }) if is_late || (is_slow && undelivered > window) => window,
            None if is_slow && full_windows > 0 => full_windows,
            None if is_late => usize::MAX,
            Some(_) | None => return,
        };
        let until = now + SPOOL_AFTER;
        self.spool.behind = Some(Behind { until, window });
    }
}
