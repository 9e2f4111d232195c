//! Times in rows: counted by the process, not read from the machine's clock, which is only asked how long the gateway was away.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use tokio::time::Instant;

/// Turns times of this process into milliseconds since 1970 and back.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Clock {
    begun: Instant,
    /// `begun` in milliseconds since 1970.
    millis: u64,
}

impl Clock {
    pub(crate) fn new(now: Instant, wall: SystemTime) -> Self {
        let since = wall.duration_since(UNIX_EPOCH).unwrap_or_default();
        Self {
            begun: now,
            millis: whole(since),
        }
    }

    pub(crate) fn millis(&self, at: Instant) -> u64 {
        match at.checked_duration_since(self.begun) {
            Some(after) => self.millis.saturating_add(whole(after)),
            None => self.millis.saturating_sub(whole(self.begun - at)),
        }
    }

    /// The moment of these milliseconds; what was before this process began counts as its beginning, so that nothing outlives
    /// itself for the time that the gateway was away.
    pub(crate) fn instant(&self, millis: u64) -> Instant {
        let after = Duration::from_millis(millis.saturating_sub(self.millis));
        self.begun.checked_add(after).unwrap_or(self.begun)
    }
}

fn whole(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn times_map_both_ways_and_the_past_is_the_beginning() {
        let now = Instant::now();
        let clock = Clock::new(now, UNIX_EPOCH + Duration::from_secs(1000));
        let later = now + Duration::from_millis(2500);
        assert_eq!(clock.millis(later), 1_002_500);
        assert_eq!(clock.instant(1_002_500), later);
        assert_eq!(clock.instant(3), now);
        assert!(clock.instant(u64::MAX) >= now);
    }
}
