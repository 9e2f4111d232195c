//! Limits what is on a line at once, for peers and libraries whose deadlines are fixed.

use std::time::Duration;

use tokio::time::Instant;

/// The time that the line should need for a window. It may be twice that after a doubling.
const TARGET: Duration = Duration::from_secs(2);
/// The bytes per second of the slowest line that a fixed deadline allows for: 32 kbit/s.
const SLOWEST_RATE: u64 = 4000;

/// Returns the time that `bytes` take on the slowest supported line.
#[must_use]
pub const fn longest_transfer(bytes: usize) -> Duration {
    Duration::from_millis((bytes as u64).saturating_mul(1000) / SLOWEST_RATE)
}

/// A window that follows what a line carries in two seconds, in bytes or in messages.
///
/// It starts at its minimum, and doubles whenever a whole window has taken less than that time.
#[derive(Debug, Clone)]
pub struct SlowStart {
    min: usize,
    max: usize,
    window: usize,
    /// The time in which a window should be transferred.
    target: Duration,
    /// The amount that was transferred after `since`.
    transferred: usize,
    since: Instant,
}

impl SlowStart {
    /// Creates a window between `min` and `max`. A `max` below `min` counts as `min`.
    #[must_use]
    pub fn new(min: usize, max: usize, now: Instant) -> Self {
        Self {
            min,
            max: max.max(min),
            window: min,
            target: TARGET,
            transferred: 0,
            since: now,
        }
    }

    /// Returns how much may be on the line.
    #[must_use]
    pub const fn window(&self) -> usize {
        self.window
    }

    /// Records the end of a transfer. `amount` is 0 if it has failed.
    pub fn record(&mut self, amount: usize, now: Instant) {
        self.transferred = self.transferred.saturating_add(amount);
        let elapsed = now - self.since;
        let window = if elapsed >= self.target {
            let carried = self.transferred as u128 * self.target.as_millis() / elapsed.as_millis();
            usize::try_from(carried).unwrap_or(usize::MAX)
        } else if self.transferred >= self.window {
            self.transferred.saturating_mul(2)
        } else {
            return;
        };
        self.window = window.clamp(self.min, self.max);
        self.transferred = 0;
        self.since = now;
    }
}

/// The concurrent uploads to one peer, limited by a [`SlowStart`] in bytes.
///
/// An upload that takes longer than any line would need is stuck for a reason of its own. It then
/// no longer counts, so that it does not stop the others.
#[derive(Debug)]
pub struct Uploads {
    window: SlowStart,
    open: Vec<Upload>,
}

/// An upload that has [started](Uploads::start).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Upload {
    bytes: usize,
    stuck_at: Instant,
}

impl Uploads {
    const MIN_WINDOW: usize = 16 << 10;

    /// Creates an empty set.
    #[must_use]
    pub fn new(now: Instant) -> Self {
        Self {
            window: SlowStart::new(Self::MIN_WINDOW, usize::MAX, now),
            open: Vec::new(),
        }
    }

    /// Returns the unused bytes of the window. Unless that is 0, a message of any size may start.
    pub fn room(&mut self, now: Instant) -> usize {
        self.open.retain(|upload| now < upload.stuck_at);
        self.window().saturating_sub(self.bytes())
    }

    /// Returns the size of the window.
    #[must_use]
    pub const fn window(&self) -> usize {
        self.window.window()
    }

    /// Returns whether an upload is larger than the window, and not yet stuck.
    #[must_use]
    pub fn has_long_upload(&self, now: Instant) -> bool {
        let is_long = |upload: &Upload| upload.bytes > self.window() && now < upload.stuck_at;
        self.open.iter().any(is_long)
    }

    /// Returns whether the window is as small as it gets.
    pub(crate) const fn is_minimal(&self) -> bool {
        self.window() == Self::MIN_WINDOW
    }

    /// Sets the part of an upload's time that the peer needs to answer, and that therefore does
    /// not indicate a slow line.
    pub(crate) fn set_answer_time(&mut self, time: Duration) {
        self.window.target = TARGET + time;
    }

    /// Adds an upload.
    pub fn start(&mut self, bytes: usize, now: Instant) -> Upload {
        let stuck_at = now + longest_transfer(self.bytes() + bytes);
        let upload = Upload { bytes, stuck_at };
        self.open.push(upload);
        upload
    }

    /// Removes an upload.
    pub fn finish(&mut self, upload: Upload, now: Instant) {
        if let Some(index) = self.open.iter().position(|open| *open == upload) {
            self.open.swap_remove(index);
        }
        self.window.record(upload.bytes, now);
    }

    fn bytes(&self) -> usize {
        self.open.iter().map(|upload| upload.bytes).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn window_follows_the_rate_of_the_line() {
        let mut now = Instant::now();
        let mut start = SlowStart::new(1000, usize::MAX, now);
        for rate in [8000, 10_000_000, 62_500, 8000] {
            for round in 0..30 {
                let time = Duration::from_millis(start.window() as u64 * 1000 / rate);
                assert!(round == 0 || time <= TARGET * 2, "{time:?} at {rate} B/s");
                assert!(round < 20 || time >= TARGET / 2, "{time:?} at {rate} B/s");
                now += time + Duration::from_millis(100);
                start.record(start.window(), now);
            }
        }
    }

    #[test]
    fn upload_is_long_only_above_the_window_and_until_it_is_stuck() {
        let now = Instant::now();
        let mut uploads = Uploads::new(now);
        uploads.start(8000, now);
        assert!(!uploads.has_long_upload(now));
        uploads.start(40_000, now);
        assert!(uploads.has_long_upload(now + Duration::from_secs(11)));
        assert!(!uploads.has_long_upload(now + Duration::from_secs(12)));
    }

    #[test]
    fn stuck_upload_does_not_stop_the_others() {
        let now = Instant::now();
        let mut uploads = Uploads::new(now);
        uploads.start(40_000, now);
        assert_eq!(uploads.room(now + Duration::from_secs(9)), 0);
        assert_eq!(
            uploads.room(now + Duration::from_secs(10)),
            Uploads::MIN_WINDOW
        );
    }
}
