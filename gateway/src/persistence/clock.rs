//! Converts between monotonic time and the Unix timestamps in stored rows.
//!
//! The wall clock is read once, at startup, so later adjustments do not affect stored times.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use tokio::time::Instant;

/// A mapping between [`Instant`]s and milliseconds since the Unix epoch.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RowClock {
    start: Instant,
    /// `start` in milliseconds since the Unix epoch.
    millis: u64,
}

impl RowClock {
    pub(crate) fn new(now: Instant, wall: SystemTime) -> Self {
        let since = wall.duration_since(UNIX_EPOCH).unwrap_or_default();
        Self {
            start: now,
            millis: to_millis(since),
        }
    }

    pub(crate) fn millis(&self, at: Instant) -> u64 {
        match at.checked_duration_since(self.start) {
            Some(after) => self.millis.saturating_add(to_millis(after)),
            None => self.millis.saturating_sub(to_millis(self.start - at)),
        }
    }

    /// Converts a stored timestamp. A time before this process started maps to its start, so a
    /// message that expired during the downtime is expired at once.
    pub(crate) fn instant(&self, millis: u64) -> Instant {
        let after = Duration::from_millis(millis.saturating_sub(self.millis));
        self.start.checked_add(after).unwrap_or(self.start)
    }
}

fn to_millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn converts_both_ways_and_clamps_times_before_startup() {
        let now = Instant::now();
        let clock = RowClock::new(now, UNIX_EPOCH + Duration::from_secs(1000));
        let later = now + Duration::from_millis(2500);
        assert_eq!(clock.millis(later), 1_002_500);
        assert_eq!(clock.instant(1_002_500), later);
        assert_eq!(clock.instant(3), now);
        assert!(clock.instant(u64::MAX) >= now);
    }
}
