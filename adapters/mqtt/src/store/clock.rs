//! Timestamps for stored rows that are unaffected by changes of the system clock.
//!
//! While the process runs, time advances with the monotonic clock. Downtime is the difference
//! between the system clock at startup and at the last heartbeat row. If the system clock went
//! backwards, the downtime is zero.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use tokio::time::Instant;

use super::rows::{HeartbeatRow, millis};

/// Converts between `Instant`s and stored timestamps.
#[derive(Debug, Clone, Copy)]
pub(crate) struct StoreClock {
    instant: Instant,
    time: SystemTime,
}

impl StoreClock {
    /// Creates a clock that starts at `instant`, when the system clock reads `wall`. `seen` is the
    /// previous run's last heartbeat.
    pub(crate) fn new(
        instant: Instant,
        wall: SystemTime,
        last_heartbeat: Option<&HeartbeatRow>,
    ) -> Self {
        let time = last_heartbeat.map_or(wall, |seen| {
            let downtime = millis(wall).saturating_sub(seen.wall.unwrap_or(seen.at));
            UNIX_EPOCH + Duration::from_millis(seen.at.saturating_add(downtime))
        });
        Self { instant, time }
    }

    /// Returns the timestamp of `at` in milliseconds since the Unix epoch.
    pub(crate) fn millis(&self, at: Instant) -> u64 {
        let time = match at.checked_duration_since(self.instant) {
            Some(after) => self.time.checked_add(after),
            None => self.time.checked_sub(self.instant - at),
        };
        time.map_or(u64::MAX, millis)
    }

    /// Returns the `Instant` of a timestamp, clamped to the start of the process.
    pub(crate) fn instant(&self, millis: u64) -> Instant {
        let start_millis = self.millis(self.instant);
        let after = Duration::from_millis(millis.saturating_sub(start_millis));
        // Saturate timestamps that `Instant` cannot represent.
        let never = self.instant + Duration::from_secs(NEVER_SECS);
        self.instant.checked_add(after).unwrap_or(never)
    }
}

/// A century.
const NEVER_SECS: u64 = 100 * 365 * 86_400;

#[cfg(test)]
mod tests {
    use super::*;

    const NOON: u64 = 43_200_000;
    const HOUR: u64 = 3_600_000;

    fn wall(millis: u64) -> SystemTime {
        UNIX_EPOCH + Duration::from_millis(millis)
    }

    fn heartbeat(at: u64, wall: u64) -> HeartbeatRow {
        HeartbeatRow {
            at,
            wall: Some(wall),
            beat: 0,
        }
    }

    #[tokio::test(start_paused = true)]
    async fn clock_set_back_continues_from_the_last_timestamp() {
        let start = Instant::now();
        let clock = StoreClock::new(start, wall(NOON), None);
        let later = start + Duration::from_secs(5);
        assert_eq!(clock.millis(later), NOON + 5000);
        assert_eq!(clock.instant(NOON + 5000), later);
        assert_eq!(clock.instant(7), start, "the past is clamped to the start");
        // The system clock is set back by an hour before the next run.
        let last = heartbeat(NOON + 5000, NOON + 5000);
        let clock = StoreClock::new(start, wall(NOON - HOUR), Some(&last));
        assert_eq!(clock.millis(start), NOON + 5000);
    }

    /// A machine without a real-time clock boots in the past and synchronizes later.
    #[tokio::test(start_paused = true)]
    async fn clock_set_forward_at_runtime_adds_no_time() {
        let start = Instant::now();
        let last = heartbeat(HOUR, NOON);
        let clock = StoreClock::new(start, wall(NOON + 60_000), Some(&last));
        assert_eq!(clock.millis(start), HOUR + 60_000, "a minute went by");
    }

    #[tokio::test(start_paused = true)]
    async fn heartbeat_without_wall_time_uses_its_timestamp() {
        let old = HeartbeatRow {
            wall: None,
            ..heartbeat(NOON, 0)
        };
        let clock = StoreClock::new(Instant::now(), wall(NOON + HOUR), Some(&old));
        assert_eq!(clock.millis(Instant::now()), NOON + HOUR);
    }
}
