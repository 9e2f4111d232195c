//! Decides when a socket is read once per timer tick.
//!
//! A delayed read also delays our response, which slows down a peer that waits for it, such as a
//! broker with a small in-flight window. The gateway does not know that window. So it measures the
//! traffic without the delay, and delays reads only while the traffic keeps that rate.
//!
//! ```text
//!            many small reads
//! Measuring -----------------> Batching
//!     ^                           |
//!     '---------------------------'
//!       after `BATCH_FOR`, or as soon as the rate drops
//! ```

use std::time::Duration;

use tokio::time::Instant;

/// Batching starts at this many reads per second.
const MIN_READ_RATE: f64 = 5000.0;
/// Reads of this average size in bytes are batches already.
const LARGE_READ: u64 = 4096;
/// The shortest measurement. It doubles each time that the rate drops, up to `MAX_MEASURE_FOR`.
const MIN_MEASURE_FOR: Duration = Duration::from_millis(15);
const MAX_MEASURE_FOR: Duration = Duration::from_secs(5);
/// A silence of this length restarts a measurement, which would otherwise be too low.
const IDLE_AFTER: Duration = Duration::from_millis(20);
/// How long a measurement is valid.
const BATCH_FOR: Duration = Duration::from_millis(250);
/// The share of the measured rate that the traffic must keep.
const MIN_SHARE: f64 = 0.95;
/// How far the traffic may fall behind that share, because no sender is perfectly steady.
const MAX_LAG: Duration = Duration::from_millis(4);

/// The traffic of a socket in the current period.
#[derive(Debug, Clone, Copy, Default)]
struct Traffic {
    reads: u64,
    read_bytes: u64,
    written_bytes: u64,
}

#[derive(Debug, Clone, Copy)]
enum Phase {
    Measuring,
    /// Has the result of the last measurement, and its duration.
    Batching(Traffic, Duration),
}

/// The state machine that turns read batching on and off.
#[derive(Debug)]
pub(super) struct ReadBatching {
    phase: Phase,
    since: Instant,
    traffic: Traffic,
    measure_for: Duration,
    last_call: Instant,
}

impl ReadBatching {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            phase: Phase::Measuring,
            since: now,
            traffic: Traffic::default(),
            measure_for: MIN_MEASURE_FOR,
            last_call: now,
        }
    }

    pub(super) const fn on_read(&mut self, bytes: usize) {
        self.traffic.reads += 1;
        self.traffic.read_bytes += bytes as u64;
    }

    pub(super) const fn on_written(&mut self, bytes: usize) {
        self.traffic.written_bytes += bytes as u64;
    }

    /// Returns whether the next read should wait for a tick. Call this when the socket is empty.
    pub(super) fn should_wait(&mut self, now: Instant) -> bool {
        let traffic = self.traffic;
        let elapsed = now.saturating_duration_since(self.since);
        let was_idle = std::mem::replace(&mut self.last_call, now) + IDLE_AFTER <= now;
        self.phase = match self.phase {
            Phase::Measuring if was_idle => Phase::Measuring,
            Phase::Measuring if elapsed < self.measure_for => return false,
            Phase::Measuring => {
                let is_busy = traffic.reads as f64 >= MIN_READ_RATE * elapsed.as_secs_f64();
                if is_busy && traffic.read_bytes < traffic.reads * LARGE_READ {
                    Phase::Batching(traffic, elapsed)
                } else {
                    Phase::Measuring
                }
            }
            Phase::Batching(measured, duration) => {
                let share = MIN_SHARE * elapsed.saturating_sub(MAX_LAG).div_duration_f64(duration);
                // Each direction may have a window of its own.
                let keeps_rate = traffic.read_bytes >= (measured.read_bytes as f64 * share) as u64
                    && traffic.written_bytes >= (measured.written_bytes as f64 * share) as u64;
                if keeps_rate && elapsed < BATCH_FOR {
                    return true;
                }
                self.measure_for = if keeps_rate {
                    MIN_MEASURE_FOR.max(self.measure_for / 4)
                } else {
                    MAX_MEASURE_FOR.min(self.measure_for * 2)
                };
                Phase::Measuring
            }
        };
        self.since = now;
        self.traffic = Traffic::default();
        matches!(self.phase, Phase::Batching(..))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECONDS: u32 = 60;
    const TICK: Duration = Duration::from_millis(1);

    /// Simulates a peer that sends `rate` messages a second, but at most `window` without a
    /// response. Returns the share of the messages that arrive, and the number of delayed reads.
    fn receive(rate: u32, window: u32, size: usize) -> (f64, u32) {
        simulate(rate, window, |batching, count| {
            batching.on_read(count * size);
        })
    }

    fn simulate(rate: u32, window: u32, record: impl Fn(&mut ReadBatching, usize)) -> (f64, u32) {
        let mut now = Instant::now();
        let end = now + Duration::from_secs(SECONDS.into());
        let mut batching = ReadBatching::new(now);
        let mut messages = 0;
        let mut delays = 0;
        while now < end {
            let (time, count) = if batching.should_wait(now) {
                (TICK, window.min(rate / 1000))
            } else {
                (Duration::from_secs(1) / rate, 1)
            };
            record(&mut batching, count as usize);
            delays += u32::from(time == TICK);
            now += time;
            messages += count;
        }
        (f64::from(messages) / f64::from(rate * SECONDS), delays)
    }

    #[test]
    fn fast_trickle_is_mostly_read_in_batches() {
        let (share, delays) = receive(20_000, 1000, 80);
        assert!(share > 0.999, "{share}");
        assert!(delays > 900 * SECONDS, "{delays}");
    }

    #[test]
    fn low_rates_and_large_reads_are_never_delayed() {
        for (rate, size) in [(10, 80), (4000, 80), (20_000, 4096)] {
            assert_eq!(receive(rate, 1000, size).1, 0, "{rate} x {size}");
        }
    }

    #[test]
    fn peer_with_a_small_window_keeps_its_rate() {
        for (rate, window) in [(10_000, 1), (25_000, 20), (50_000, 20)] {
            let (share, delays) = receive(rate, window, 80);
            assert!(share > 0.998, "{rate}, {window}: {share}");
            assert!(delays < 10 * SECONDS, "{rate}, {window}: {delays}");
        }
    }

    #[test]
    fn silence_before_a_burst_does_not_lower_the_measured_rate() {
        let mut now = Instant::now();
        let mut batching = ReadBatching::new(now);
        let mut delays = 0;
        for _ in 0..20 {
            for _ in 0..100 {
                let is_delayed = batching.should_wait(now);
                (0..if is_delayed { 20 } else { 50 }).for_each(|_| batching.on_read(80));
                now += TICK;
                if is_delayed {
                    delays += 1;
                }
            }
            now += TICK * 200;
        }
        assert!((1..40).contains(&delays), "{delays}");
    }

    #[test]
    fn small_send_window_keeps_its_rate_beside_unlimited_input() {
        let (share, _) = simulate(50_000, 20, |batching, count| {
            batching.on_read(if count == 1 { 80 } else { 50 * 80 });
            batching.on_written(count * 80);
        });
        assert!(share > 0.998, "{share}");
    }
}
