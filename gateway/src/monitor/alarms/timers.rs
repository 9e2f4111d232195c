//! Applies the table's delays to conditions, and its durations to events.

use std::collections::HashMap;
use std::sync::LazyLock;
use std::time::Duration;

use tokio::time::Instant;

use super::{Alarm, AlarmCode};

/// Returns whether `timer` has run out since `start`.
pub(in crate::monitor) fn has_elapsed(timer: Duration, start: Instant, now: Instant) -> bool {
    now >= start + capped(timer)
}

/// In a debug build, `WEIDA_ALARM_TIMER` caps every timer, so that the drills need not wait.
pub(super) fn capped(timer: Duration) -> Duration {
    static CAP: LazyLock<Duration> = LazyLock::new(|| match std::env::var("WEIDA_ALARM_TIMER") {
        Ok(text) if cfg!(debug_assertions) => {
            weida_engine::config::parse_duration(&text).unwrap_or(Duration::MAX)
        }
        Ok(_) | Err(_) => Duration::MAX,
    });
    timer.min(*CAP)
}

/// Returns whether an event at `at` still raises the alarm `code`.
pub(super) fn is_recent(code: AlarmCode, at: Instant, now: Instant) -> bool {
    !has_elapsed(code.kind().duration, at, now)
}

/// The start of each current condition, by code and subject.
#[derive(Debug, Default)]
pub(super) struct Delays(HashMap<(AlarmCode, String), Instant>);

impl Delays {
    /// Removes the alarms whose condition has not yet held for their delay.
    pub(super) fn retain_due(&mut self, alarms: &mut Vec<Alarm>, now: Instant) {
        let previous = std::mem::take(&mut self.0);
        alarms.retain(|alarm| {
            let key = (alarm.code, alarm.subject.clone());
            let since = previous.get(&key).copied().unwrap_or(now);
            self.0.insert(key, since);
            has_elapsed(alarm.code.kind().delay, since, now)
        });
    }
}

/// The counters that raise an alarm when they change, by code and name.
#[derive(Debug, Default)]
pub(super) struct EventCounts(HashMap<(AlarmCode, String), EventCount>);

#[derive(Debug)]
struct EventCount {
    total: u64,
    /// The total when the alarm was last inactive.
    baseline: u64,
    changed_at: Instant,
    sampled_at: Instant,
}

impl EventCounts {
    /// Samples a counter. While its alarm is active, returns the increase since it was raised.
    pub(super) fn sample(
        &mut self,
        code: AlarmCode,
        name: &str,
        total: u64,
        now: Instant,
    ) -> Option<u64> {
        if total == 0 {
            return None;
        }
        let count = self.0.entry((code, name.to_owned())).or_insert(EventCount {
            total,
            baseline: 0,
            changed_at: now,
            sampled_at: now,
        });
        // A counter starts again with its component.
        if total < count.total {
            count.baseline = 0;
        }
        if total != count.total {
            count.total = total;
            count.changed_at = now;
        }
        count.sampled_at = now;
        if !is_recent(code, count.changed_at, now) {
            count.baseline = total;
            return None;
        }
        Some(total - count.baseline)
    }

    /// Forgets the counters that were not sampled at `now`.
    pub(super) fn retain_sampled(&mut self, now: Instant) {
        self.0.retain(|_, count| count.sampled_at == now);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn alarm_for_events_ends_after_the_last_one() {
        let mut counts = EventCounts::default();
        let start = Instant::now();
        for (total, second, expected) in [
            (0, 0, None),
            (3, 1, Some(3)),
            (5, 30, Some(5)),
            (5, 89, Some(5)),
            (5, 90, None),
            (6, 91, Some(1)),
            (2, 92, Some(2)),
        ] {
            let now = start + Duration::from_secs(second);
            assert_eq!(
                counts.sample(AlarmCode::DeadLettersNew, "r", total, now),
                expected,
                "{second}"
            );
            counts.retain_sampled(now);
        }
    }
}
