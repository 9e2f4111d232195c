//! Decides when a message moves to disk. The rule is the same for a message
//! that arrives and for one that is already in memory:
//!
//! | Reason | The message is written if |
//! | --- | --- |
//! | [`Late`](SpoolReason::Late) | it is not delivered promptly, and its source must not wait |
//! | [`BlocksOthers`](SpoolReason::BlocksOthers) | its ordering key holds up other keys |
//!
//! Some events write messages without asking: a [spool lock](super::spool_lock), a
//! [report's interval](super::report), a [stall](super::timers) of fifteen minutes, and a
//! [shutdown](super::shutdown).

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::Instant;

use super::admit::Applicant;
use super::keys::Key;
use super::sender::key_of;
use super::{Entry, PendingMessage, Phase, RouteCore, SourceOptions, State};
use crate::engine::settings::{Spooling, WhenSlow};

/// How long a message may be undelivered before it is late.
pub(super) const SPOOL_AFTER: Duration = Duration::from_secs(1);
/// The usual time of a synced write. The spool cannot relieve a source of a faster destination.
const WRITE_TIME: Duration = Duration::from_millis(20);
/// The same for each message of a large window.
const ROW_TIME: Duration = Duration::from_micros(100);

/// The reason why a message is written to the spool.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SpoolReason {
    /// The route cannot deliver it promptly. All earlier messages are written too.
    Late,
    /// Its ordering key holds up others. The earlier messages of that key are written too.
    BlocksOthers,
    /// The process stops before the route could admit it. See [`shutdown`](super::shutdown).
    Shutdown,
}

/// The period in which a route spools messages as they arrive.
#[derive(Debug, Clone, Copy)]
pub(super) struct Behind {
    until: Instant,
    /// The most undelivered messages with which the route counts as having caught up.
    window: usize,
}

impl SpoolReason {
    fn of(is_late: bool, blocks_others: bool) -> Option<Self> {
        if is_late {
            return Some(Self::Late);
        }
        blocks_others.then_some(Self::BlocksOthers)
    }
}

impl RouteCore {
    /// Applies the rule to the next message of a source. `spools_late` is whether it must not wait.
    #[inline]
    pub(super) fn reason_on_arrival(
        &self,
        applicant: Applicant<'_>,
        spools_late: bool,
        now: Instant,
    ) -> Option<SpoolReason> {
        let spooled_key = self.spooled_key(applicant.message);
        let has_no_way_out = !applicant.can_queue || !self.is_connected();
        let follows_spooled = self.is_behind(now) || spooled_key.is_some();
        let is_late =
            has_no_way_out || follows_spooled || self.settings.spool.when == Spooling::Always;
        let blocks_others = spooled_key.is_some_and(|key| self.head_of_line().may_spool(key));
        SpoolReason::of(spools_late && is_late, blocks_others)
    }

    /// Applies the rule to a message in memory.
    fn reason_in_memory(
        &self,
        entry: &Entry,
        unanswered: &BTreeSet<u64>,
        now: Instant,
    ) -> Option<SpoolReason> {
        let settings = &self.settings;
        let when_slow = self.when_slow(entry);
        let source_asks = when_slow == WhenSlow::Spool && settings.blocks(&entry.envelope);
        let is_lost_at_exit = self.controls.phase == Phase::Draining && !entry.redelivers();
        let key = self.keys.table.get(&entry.key);
        let blocks_others = key.is_some_and(Key::blocks_others)
            || unanswered.contains(&entry.key)
            || entry.is_exempt_from_limits;
        let must_not_wait = self.plans_to_spool(when_slow)
            || (settings.can_spool && (source_asks || is_lost_at_exit));
        // A source with a full window sends nothing, so no arrival would write these messages.
        let is_late =
            !self.is_connected() || self.is_behind(now) || entry.admitted_at + SPOOL_AFTER <= now;
        SpoolReason::of(
            must_not_wait && is_late,
            settings.can_spool && blocks_others,
        )
    }

    pub(super) fn when_slow(&self, entry: &Entry) -> WhenSlow {
        let of_source = |(id, _)| self.sources[id].options.when_slow;
        entry.source.map_or(WhenSlow::AsPlanned, of_source)
    }

    /// Returns whether the plan spools the late messages of a source.
    pub(super) const fn plans_to_spool(&self, when_slow: WhenSlow) -> bool {
        self.settings.spool.takes_late() && when_slow.follows_plan()
    }

    /// Returns whether messages count as late when they arrive.
    pub(super) fn is_behind(&self, now: Instant) -> bool {
        self.behind.is_some_and(|behind| now < behind.until)
    }

    /// Returns whether the message may enter the spool whatever `overflow` is, and even while the
    /// route is stopped.
    pub(super) fn must_not_wait(&self, message: &PendingMessage, options: SourceOptions) -> bool {
        // The route is about to close without admitting a message that only the gateway has.
        let would_be_lost = self.controls.phase == Phase::Draining
            && (self.controls.is_paused() || self.controls.halted || !self.is_connected())
            && message.is_only_copy(&self.settings);
        let is_asked = match options.when_slow {
            WhenSlow::AsPlanned => self.settings.spool.while_stopped,
            WhenSlow::Spool => true,
            WhenSlow::Wait => self.backlog.messages() > 0 && self.backlog.has_shared_row(),
            WhenSlow::SpoolUpTo(limit) => {
                let rows = self.backlog.messages() + self.spool.arriving().0 as u64;
                (!self.spool.is_drained() && rows < u64::from(limit))
                    || (self.backlog.messages() > 0 && self.backlog.has_shared_row())
            }
        };
        (is_asked || would_be_lost) && self.settings.can_spool
    }

    /// Returns a message's key, if earlier messages of the key went to the spool.
    fn spooled_key(&self, message: &PendingMessage) -> Option<&Key> {
        if self.keys.table.is_empty() {
            return None;
        }
        let key = self
            .keys
            .table
            .get(&key_of(&message.envelope, &self.settings))?;
        (key.blocks_others() || key.first_skipped().is_some()).then_some(key)
    }

    /// Writes the messages in memory that have a reason to be on disk.
    pub(super) fn spool_waiting(&mut self, now: Instant) {
        if self.settings.can_spool {
            let head_of_line = self.head_of_line();
            for key in self.keys.table.values_mut() {
                head_of_line.mark(key, now);
            }
        }
        self.check_if_behind(now);
        let unanswered = self.unanswered_keys(now);
        let needs_row = |entry: &Entry| {
            self.may_get_row(entry) && self.reason_in_memory(entry, &unanswered, now).is_some()
        };
        self.request_rows_in_order(&self.entries.select(needs_row));
    }

    /// Starts or extends the period in which messages count as late when they arrive. Otherwise the
    /// spool would take only one window of the source per [`SPOOL_AFTER`].
    fn check_if_behind(&mut self, now: Instant) {
        let mut undelivered = 0;
        let mut longest_wait = Duration::ZERO;
        for entry in self.entries.one_way() {
            // Such a message is spooled by itself, and says nothing about the other keys.
            let key = self.keys.table.get(&entry.key);
            let is_isolated = entry.is_exempt_from_limits || key.is_some_and(Key::blocks_others);
            let is_waiting = matches!(entry.state, State::Queued | State::InFlight { .. });
            if is_waiting && !is_isolated && self.when_slow(entry).follows_plan() {
                undelivered += 1;
                longest_wait = longest_wait.max(now - entry.admitted_at);
            }
        }
        let full_windows = if self.settings.spool.takes_late() {
            self.sources.sample_windows()
        } else {
            0
        };
        let window_time = ROW_TIME.saturating_mul(u32::try_from(full_windows).unwrap_or(u32::MAX));
        let is_slow = longest_wait >= WRITE_TIME;
        let is_late = longest_wait >= SPOOL_AFTER;
        self.behind.take_if(|behind| behind.until <= now);
        let window = match self.behind {
            Some(Behind { window, .. }) if is_late || (is_slow && undelivered > window) => window,
            None if is_slow
                && full_windows > 0
                && longest_wait >= window_time.min(SPOOL_AFTER / 4) =>
            {
                full_windows
            }
            None if is_late => usize::MAX,
            Some(_) | None => return,
        };
        let until = now + SPOOL_AFTER;
        self.behind = Some(Behind { until, window });
    }

    /// Returns the keys with a message that the destination has left unanswered while it accepted
    /// later ones, if that holds back the source's acknowledgements.
    fn unanswered_keys(&self, now: Instant) -> BTreeSet<u64> {
        if !self.settings.acks_in_order || !self.settings.can_spool || self.window.is_empty() {
            return BTreeSet::new();
        }
        let is_unanswered = |entry: &&Entry| {
            matches!(entry.state, State::InFlight { .. })
                && self.evidence.successes().has_later_than(entry.seq)
                && entry.sent_at.is_some_and(|at| at + SPOOL_AFTER <= now)
        };
        let entries = self.entries.iter().map(|(_, entry)| entry);
        let unanswered = entries.filter(is_unanswered);
        unanswered.map(|entry| entry.key).collect()
    }
}
