//! Decides when a message moves to disk. [`rows`](super::rows) then writes it.

use std::time::Duration;

use tokio::time::Instant;

use crate::engine::settings::{SpoolPlan, Spooling, WhenSlow};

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

/// The rule for spooling, and whether the route has fallen behind its sources.
///
/// The rule is the same for a message that arrives and for one that is already in memory:
///
/// | Reason | The message is written if |
/// | --- | --- |
/// | [`Late`](SpoolReason::Late) | it is not delivered promptly, and its source must not wait or has no copy |
/// | [`BlocksOthers`](SpoolReason::BlocksOthers) | its ordering key holds up other keys |
///
/// A route is *behind* once a message has waited for [`SPOOL_AFTER`], or sooner if a source's
/// window stays full. All messages then count as late, also those that have just arrived. Otherwise
/// the spool would take only one window of the source per [`SPOOL_AFTER`].
///
/// Some events write messages without asking: a [spool lock](super::spool_lock), a
/// [report's interval](super::report), a [stall](super::outage) of fifteen minutes, and a
/// [shutdown](super::shutdown).
#[derive(Debug)]
pub(super) struct SpoolPolicy {
    plan: SpoolPlan,
    /// Whether the route may use the spool. It may not with a store in memory, or with a timer.
    can_spool: bool,
    behind: Option<Behind>,
}

/// The period in which a route is behind.
#[derive(Debug, Clone, Copy)]
struct Behind {
    until: Instant,
    /// The most undelivered messages with which the route counts as having caught up.
    window: usize,
}

/// A message that waits for its admission.
#[derive(Debug, Default, Clone, Copy)]
pub(super) struct NewMessage {
    /// Whether its source must not wait.
    pub(super) spools_late: bool,
    /// Whether it can be queued, and the destination is connected.
    pub(super) can_be_sent: bool,
    pub(super) key: KeyIsolation,
}

/// Whether earlier messages of an ordering key went to the spool because the key waits. A key that
/// is not isolated in this way may still have rows in the backlog.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(super) enum KeyIsolation {
    #[default]
    None,
    /// They did, and the spool may take more.
    WithRoom,
    /// They did, and have used up the [look-ahead](super::head_of_line::HeadOfLine).
    Full,
    /// The key does not wait, but has skipped rows. For its messages, the spool is not drained.
    Backlog,
}

/// A message in memory that has no row.
#[derive(Debug, Default, Clone, Copy)]
pub(super) struct UnspooledMessage {
    pub(super) when_slow: WhenSlow,
    /// The time since its admission.
    pub(super) age: Duration,
    pub(super) is_connected: bool,
    /// Whether the route applies backpressure when it is full, instead of another `overflow`
    /// policy.
    pub(super) blocks_source: bool,
    /// Whether the route is about to close, and the source will not send the message again.
    pub(super) is_lost_at_exit: bool,
    /// Whether the route [writes it when late](crate::engine::RouteSettings::spools_only_copies)
    /// because no source has a copy.
    pub(super) is_only_copy: bool,
    /// Whether it keeps the route from reaching messages that must not wait for it.
    pub(super) blocks_others: bool,
}

/// The messages that are in the spool, or are being written to it.
#[derive(Debug, Default, Clone, Copy)]
pub(super) struct SpoolLevel {
    /// The backlog and the arriving messages.
    pub(super) rows: u64,
    pub(super) is_drained: bool,
    /// Whether there is a backlog, and [a source that waits](WhenSlow::Wait) may add a row to it.
    pub(super) has_shared_row: bool,
    /// Whether the route delivers none of them until an operator acts.
    pub(super) is_route_stopped: bool,
}

/// One sample of how far the destination lags.
#[derive(Debug, Default, Clone, Copy)]
pub(super) struct Delay {
    pub(super) undelivered: usize,
    /// The age of the oldest undelivered message.
    pub(super) longest_wait: Duration,
    /// The total size of the sources' windows that [stay full](super::saturation).
    pub(super) full_windows: usize,
}

impl SpoolPolicy {
    pub(super) const fn new(plan: SpoolPlan, can_spool: bool) -> Self {
        Self {
            plan,
            can_spool,
            behind: None,
        }
    }

    /// Applies a reload. A route that is behind stays so.
    pub(super) const fn configure(&mut self, plan: SpoolPlan, can_spool: bool) {
        self.plan = plan;
        self.can_spool = can_spool;
    }

    /// Returns whether the plan spools the late messages of a source.
    pub(super) const fn plans_to_spool(&self, when_slow: WhenSlow) -> bool {
        self.plan.takes_late() && when_slow.follows_plan()
    }

    /// Returns whether a new message may enter the spool whatever `overflow` is, and even while the
    /// route is stopped. `would_be_lost` is whether the route is about to close without admitting
    /// it.
    pub(super) fn must_not_wait(
        &self,
        when_slow: WhenSlow,
        would_be_lost: bool,
        spool: SpoolLevel,
    ) -> bool {
        let is_asked = match when_slow {
            // Waiting for a whole backlog to be delivered would be another outage for the source.
            WhenSlow::AsPlanned if self.plan.when == Spooling::InOutage => {
                spool.is_route_stopped || spool.has_shared_row
            }
            WhenSlow::AsPlanned => self.plan.while_stopped,
            WhenSlow::Spool => true,
            // Other sources can keep the spool from ever emptying, so this one cannot wait for
            // that.
            WhenSlow::Wait => spool.has_shared_row,
            WhenSlow::SpoolUpTo(limit) => {
                spool.has_shared_row || (!spool.is_drained && spool.rows < u64::from(limit))
            }
        };
        (is_asked || would_be_lost) && self.can_spool
    }

    /// Applies the rule to the next message of a source.
    #[inline]
    pub(super) fn on_arrival(&self, message: NewMessage, now: Instant) -> Option<SpoolReason> {
        let is_late = !message.can_be_sent
            || self.is_behind(now)
            || message.key != KeyIsolation::None
            || self.plan.when == Spooling::Always;
        if message.spools_late && is_late {
            return Some(SpoolReason::Late);
        }
        (message.key == KeyIsolation::WithRoom).then_some(SpoolReason::BlocksOthers)
    }

    /// Applies the rule to a message in memory, and returns whether it is written.
    pub(super) fn needs_row(&self, message: UnspooledMessage, now: Instant) -> bool {
        let source_asks = message.when_slow == WhenSlow::Spool && message.blocks_source;
        let is_at_risk = message.is_lost_at_exit || message.is_only_copy;
        let spools_late = self.plans_to_spool(message.when_slow)
            || (self.can_spool && (source_asks || is_at_risk));
        // A source with a full window sends nothing, so no arrival would write these messages.
        let is_late = !message.is_connected || self.is_behind(now) || message.age >= SPOOL_AFTER;
        (spools_late && is_late) || (self.can_spool && message.blocks_others)
    }

    pub(super) fn is_behind(&self, now: Instant) -> bool {
        self.behind.is_some_and(|behind| now < behind.until)
    }

    /// Starts or extends the period in which the route is behind. Call this at every tick.
    pub(super) fn record_delay(&mut self, delay: Delay, now: Instant) {
        let full_windows = u32::try_from(delay.full_windows).unwrap_or(u32::MAX);
        let write_time = ROW_TIME.saturating_mul(full_windows).min(SPOOL_AFTER / 4);
        let is_slow = delay.longest_wait >= WRITE_TIME;
        let is_late = delay.longest_wait >= SPOOL_AFTER;
        // The source is throttled, and the disk would take its window sooner than the destination.
        let is_throttled = is_slow && full_windows > 0 && delay.longest_wait >= write_time;
        self.behind.take_if(|behind| behind.until <= now);
        let window = match self.behind {
            // The spool now keeps the source's window open, so that shows nothing. The source would
            // be throttled again while more than one window is undelivered.
            Some(Behind { window, .. }) if is_late || (is_slow && delay.undelivered > window) => {
                window
            }
            None if is_throttled => delay.full_windows,
            None if is_late => usize::MAX,
            Some(_) | None => return,
        };
        let until = now + SPOOL_AFTER;
        self.behind = Some(Behind { until, window });
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt as _, SeedableRng};

    use super::*;

    const PROMPT: NewMessage = NewMessage {
        spools_late: true,
        can_be_sent: true,
        key: KeyIsolation::None,
    };

    const fn delay(undelivered: usize, millis: u64, full_windows: usize) -> Delay {
        Delay {
            undelivered,
            longest_wait: Duration::from_millis(millis),
            full_windows,
        }
    }

    /// Takes a sample every 600 ms, and returns whether a new message is spooled after each.
    fn spools_after<const N: usize>(samples: [Delay; N]) -> [bool; N] {
        let mut policy = SpoolPolicy::new(SpoolPlan::DEFAULT, true);
        let mut now = Instant::now();
        samples.map(|sample| {
            now += Duration::from_millis(600);
            policy.record_delay(sample, now);
            policy.on_arrival(PROMPT, now).is_some()
        })
    }

    #[test]
    fn route_is_behind_until_no_message_has_been_late_for_a_second() {
        let slow = delay(500, 999, 0);
        let late = delay(1, 1000, 0);
        let spools = spools_after([slow, late, late, slow, slow]);
        assert_eq!(spools, [false, true, true, true, false]);
    }

    #[test]
    fn full_window_is_spooled_only_if_the_disk_is_faster_than_the_destination() {
        assert_eq!(
            spools_after([delay(20, 19, 20), delay(20, 20, 20)]),
            [false, true]
        );
        assert_eq!(
            spools_after([delay(900, 89, 900), delay(900, 90, 900)]),
            [false, true]
        );
    }

    #[test]
    fn throttled_route_has_caught_up_when_one_window_is_left() {
        let more = delay(21, 50, 0);
        let one = delay(20, 50, 0);
        let spools = spools_after([delay(20, 50, 20), more, more, one, one]);
        assert_eq!(spools, [true, true, true, true, false]);
    }

    #[test]
    fn source_that_waits_adds_rows_only_behind_a_backlog() {
        let policy = SpoolPolicy::new(SpoolPlan::DEFAULT, true);
        let spools = |when_slow, rows, has_shared_row| {
            let spool = SpoolLevel {
                rows,
                is_drained: rows == 0,
                has_shared_row,
                is_route_stopped: false,
            };
            policy.must_not_wait(when_slow, false, spool)
        };
        assert_eq!(
            [false, true].map(|shared| spools(WhenSlow::Wait, 5, shared)),
            [false, true]
        );
        let up_to_five = [0, 4, 5].map(|rows| spools(WhenSlow::SpoolUpTo(5), rows, false));
        assert_eq!(up_to_five, [false, true, false]);
    }

    #[test]
    fn only_a_late_or_blocking_message_is_written_and_only_to_a_durable_store() {
        let mut random = StdRng::seed_from_u64(0);
        let now = Instant::now();
        for _ in 0..1000 {
            let when_slow = [WhenSlow::AsPlanned, WhenSlow::Spool, WhenSlow::Wait];
            let message = UnspooledMessage {
                when_slow: when_slow[random.random_range(0..3)],
                age: Duration::from_millis(random.random_range(0..2000)),
                is_connected: random.random_bool(0.7),
                blocks_source: random.random_bool(0.5),
                is_lost_at_exit: random.random_bool(0.2),
                is_only_copy: random.random_bool(0.2),
                blocks_others: random.random_bool(0.2),
            };
            let is_written =
                |plan, can_spool| SpoolPolicy::new(plan, can_spool).needs_row(message, now);
            let by_default = is_written(SpoolPlan::DEFAULT, true);
            let to_unblock = is_written(SpoolPlan::TO_UNBLOCK, true);
            assert!(!is_written(SpoolPlan::TO_UNBLOCK, false), "{message:?}");
            assert!(by_default || !to_unblock, "{message:?}");
            if message.is_connected && message.age < SPOOL_AFTER {
                assert_eq!(by_default, message.blocks_others, "{message:?}");
            } else if message.is_lost_at_exit || message.is_only_copy {
                assert!(to_unblock, "{message:?}");
            } else if message.when_slow == WhenSlow::AsPlanned {
                assert!(by_default, "{message:?}");
                assert_eq!(to_unblock, message.blocks_others, "{message:?}");
            }
        }
    }
}
