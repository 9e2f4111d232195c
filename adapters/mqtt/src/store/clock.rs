//! The time that stands in rows. It goes on as time does, whatever is done to the machine's clock. [mqtt 4.8]
//!
//! While the process runs, time is counted from its start: a clock that is set, or that was wrong until the network told it
//! better, moves nothing. How long the process was away is known from the machine's clock alone: what it says now less what it
//! said at the last sign of life. A clock that was set back meanwhile stood still.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use tokio::time::Instant;

use super::rows::{SeenRow, millis};

/// Moments of this process as times.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Clock {
    instant: Instant,
    time: SystemTime,
}

impl Clock {
    /// The clock of a process that begins at `instant`, when the machine's clock says `wall`; `seen` is the last sign of life
    /// of an earlier one.
    pub(crate) fn new(instant: Instant, wall: SystemTime, seen: Option<&SeenRow>) -> Self {
        let time = seen.map_or(wall, |seen| {
            let away = millis(wall).saturating_sub(seen.wall.unwrap_or(seen.at));
            UNIX_EPOCH + Duration::from_millis(seen.at.saturating_add(away))
        });
        Self { instant, time }
    }

    /// Milliseconds since 1970 at a moment of this process.
    pub(crate) fn millis(&self, at: Instant) -> u64 {
        let time = match at.checked_duration_since(self.instant) {
            Some(after) => self.time.checked_add(after),
            None => self.time.checked_sub(self.instant - at),
        };
        time.map_or(u64::MAX, millis)
    }

    /// The moment of a time; one before this process began is its beginning.
    pub(crate) fn instant(&self, millis: u64) -> Instant {
        let begun = self.millis(self.instant);
        let after = Duration::from_millis(millis.saturating_sub(begun));
        // Further than a moment can be is never.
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

    fn seen(at: u64, wall: u64) -> SeenRow {
        SeenRow {
            at,
            wall: Some(wall),
            beat: 0,
        }
    }

    #[tokio::test(start_paused = true)]
    async fn mqtt_4_8_a_clock_set_back_goes_on_from_where_it_was() {
        let start = Instant::now();
        let clock = Clock::new(start, wall(NOON), None);
        let later = start + Duration::from_secs(5);
        assert_eq!(clock.millis(later), NOON + 5000);
        assert_eq!(clock.instant(NOON + 5000), later);
        assert_eq!(clock.instant(7), start, "the past is clamped to the start");
        // The next run: somebody set the clock back by an hour.
        let last = seen(NOON + 5000, NOON + 5000);
        let clock = Clock::new(start, wall(NOON - HOUR), Some(&last));
        assert_eq!(clock.millis(start), NOON + 5000);
    }

    /// A machine without a clock of its own starts long ago and hears the time later: no time has passed by that.
    #[tokio::test(start_paused = true)]
    async fn mqtt_4_8_a_clock_set_forward_while_we_run_ends_nothing() {
        let start = Instant::now();
        let last = seen(HOUR, NOON);
        let clock = Clock::new(start, wall(NOON + 60_000), Some(&last));
        assert_eq!(clock.millis(start), HOUR + 60_000, "a minute went by");
    }

    /// Rows of a release that knew one clock only.
    #[tokio::test(start_paused = true)]
    async fn mqtt_4_8_an_older_sign_of_life_says_both() {
        let old = SeenRow {
            wall: None,
            ..seen(NOON, 0)
        };
        let clock = Clock::new(Instant::now(), wall(NOON + HOUR), Some(&old));
        assert_eq!(clock.millis(Instant::now()), NOON + HOUR);
    }
}
