//! Timestamps for stored rows that are unaffected by changes of the system clock.
//!
//! While the process runs, time advances with the monotonic clock. The owner of the rows stores a
//! [`ClockReading`], from which the next start computes how much time has passed:
//!
//! | Since the reading | Elapsed time |
//! | --- | --- |
//! | The machine has not rebooted. | The difference in uptime. |
//! | The system clock has advanced by up to a year. | That difference. |
//! | The system clock went back, or jumped further. | None. |
//!
//! In the last case, the uptime is not a lower bound: the store may have moved to another machine,
//! as it does in a cluster.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use serde::{Deserialize, Serialize};
use tokio::time::Instant;

const YEAR_MILLIS: u64 = 365 * 86_400_000;

/// A mapping between [`Instant`]s and stored timestamps.
///
/// A timestamp is in milliseconds. It equals Unix time until the system clock jumps.
#[derive(Debug, Clone, Copy)]
pub struct StoreClock {
    start: Instant,
    /// The timestamp of `start`.
    millis: u64,
    boot_id: Option<u32>,
}

/// The values of all clocks at one moment.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClockReading {
    /// The timestamp.
    pub at: u64,
    /// The system clock, in milliseconds since the Unix epoch.
    pub wall: u64,
    /// The uptime, if the operating system reports it.
    pub uptime: Option<Uptime>,
}

/// The time since a particular boot of the machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Uptime {
    #[serde(rename = "b")]
    boot_id: u32,
    #[serde(rename = "t")]
    millis: u64,
}

impl Uptime {
    /// Returns a hash of the current boot's ID on Linux, and `None` elsewhere.
    fn boot_id() -> Option<u32> {
        let id = std::fs::read("/proc/sys/kernel/random/boot_id").ok()?;
        Some(crc32c::crc32c(&id))
    }

    /// Reads the uptime. Unlike the monotonic clock, it includes the time spent in suspend.
    fn read(boot_id: u32) -> Option<Self> {
        let uptime = std::fs::read_to_string("/proc/uptime").ok()?;
        let seconds = uptime.split(' ').next()?.parse().ok()?;
        Some(Self {
            boot_id,
            millis: to_millis(Duration::try_from_secs_f64(seconds).ok()?),
        })
    }
}

impl ClockReading {
    /// Returns how far the system clock is ahead of the timestamps, in milliseconds.
    #[must_use]
    pub const fn offset(&self) -> i64 {
        self.wall.wrapping_sub(self.at).cast_signed()
    }

    /// Returns the milliseconds between this reading and a later one of the same clocks.
    fn elapsed(&self, wall: u64, uptime: Option<Uptime>) -> u64 {
        if let Some((then, now)) = self.uptime.zip(uptime)
            && then.boot_id == now.boot_id
        {
            // Some container runtimes restart the uptime but keep the boot ID.
            if let Some(elapsed) = now.millis.checked_sub(then.millis) {
                return elapsed;
            }
            return wall.saturating_sub(self.wall);
        }
        let plausible = wall.checked_sub(self.wall).filter(|ms| *ms <= YEAR_MILLIS);
        plausible.unwrap_or(0)
    }
}

impl StoreClock {
    /// Starts a clock that continues from the previous run's `last` reading. Without one, it starts
    /// at the system time.
    #[must_use]
    pub fn start(last: Option<ClockReading>) -> Self {
        Self::new(
            wall_millis(),
            Uptime::boot_id().and_then(Uptime::read),
            last,
        )
    }

    fn new(wall: u64, uptime: Option<Uptime>, last: Option<ClockReading>) -> Self {
        let resume = |last: ClockReading| last.at.saturating_add(last.elapsed(wall, uptime));
        Self {
            start: Instant::now(),
            millis: last.map_or(wall, resume),
            boot_id: uptime.map(|uptime| uptime.boot_id),
        }
    }

    /// Reads all clocks.
    #[must_use]
    pub fn read(&self) -> ClockReading {
        ClockReading {
            at: self.millis(Instant::now()),
            wall: wall_millis(),
            uptime: self.boot_id.and_then(Uptime::read),
        }
    }

    /// Returns the timestamp of `at`.
    #[must_use]
    pub fn millis(&self, at: Instant) -> u64 {
        match at.checked_duration_since(self.start) {
            Some(after) => self.millis.saturating_add(to_millis(after)),
            None => self.millis.saturating_sub(to_millis(self.start - at)),
        }
    }

    /// Returns the `Instant` of a timestamp, between the start of the clock and a century later. A
    /// message that expired during the downtime is therefore expired at once.
    #[must_use]
    pub fn instant(&self, millis: u64) -> Instant {
        let after = millis.saturating_sub(self.millis).min(100 * YEAR_MILLIS);
        self.start + Duration::from_millis(after)
    }

    /// Returns how long before the start of the clock a timestamp is, or `None` if it is later.
    #[must_use]
    pub fn before_start(&self, millis: u64) -> Option<Duration> {
        self.millis.checked_sub(millis).map(Duration::from_millis)
    }

    /// Converts a timestamp to milliseconds since the Unix epoch, for display.
    #[must_use]
    pub fn unix_millis(&self, millis: u64) -> u64 {
        // Whole seconds keep the result stable between two calls.
        millis.saturating_add_signed(self.read().offset() / 1000 * 1000)
    }
}

fn wall_millis() -> u64 {
    let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH);
    to_millis(since_epoch.unwrap_or_default())
}

fn to_millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: u64 = 3_600_000;
    const NOW: u64 = 56 * YEAR_MILLIS;

    const fn uptime(boot_id: u32, millis: u64) -> Option<Uptime> {
        Some(Uptime { boot_id, millis })
    }

    #[tokio::test(start_paused = true)]
    async fn converts_both_ways_and_clamps() {
        let clock = StoreClock::new(NOW, None, None);
        let start = Instant::now();
        let later = start + Duration::from_millis(2500);
        assert_eq!(clock.millis(later), NOW + 2500);
        assert_eq!(clock.instant(NOW + 2500), later);
        assert_eq!(clock.instant(3), start);
        assert!(clock.instant(u64::MAX) > later);
    }

    #[tokio::test(start_paused = true)]
    async fn only_time_that_has_passed_counts_as_downtime() {
        let last = ClockReading {
            at: 7,
            wall: NOW,
            uptime: uptime(1, 5000),
        };
        for (case, wall, uptime, downtime) in [
            ("set forward", NOW + 24 * HOUR, uptime(1, 5100), 100),
            ("set back", NOW - HOUR, uptime(1, 5100), 100),
            ("rebooted", NOW + HOUR, uptime(2, 30), HOUR),
            ("rebooted into 1970", 30, uptime(2, 30), 0),
            ("rebooted decades later", 2 * NOW, uptime(2, 30), 0),
            ("another machine", NOW - 1, uptime(2, YEAR_MILLIS), 0),
            ("container restarted", NOW + HOUR, uptime(1, 30), HOUR),
            ("no uptime", NOW + HOUR, None, HOUR),
            ("no uptime, set back", NOW - HOUR, None, 0),
        ] {
            let clock = StoreClock::new(wall, uptime, Some(last));
            assert_eq!(clock.millis(Instant::now()), 7 + downtime, "{case}");
        }
    }

    #[test]
    fn displayed_times_follow_the_system_clock() {
        let clock = StoreClock::new(HOUR, None, None);
        assert!(clock.unix_millis(HOUR).abs_diff(wall_millis()) < 60_000);
    }
}
