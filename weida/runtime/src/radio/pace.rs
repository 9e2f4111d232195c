//! How long a finished copy may take to be acknowledged once its successor is
//! there.
//!
//! The larger of what its path needs by its round trip and window, and what
//! finished copies on its connection took so far: their mean and four
//! deviations. A local transport has no path to wait for.

use std::sync::{Mutex, PoisonError};
use std::time::Duration;

/// What a path may add to its round trip: a delayed acknowledgement.
const SLACK: Duration = Duration::from_millis(50);

/// What a path is known to need.
#[derive(Clone, Copy, Debug)]
pub(super) struct PathState {
    pub(super) rtt: Duration,
    /// Congestion window, in bytes.
    pub(super) cwnd: u64,
}

/// From the FIN to its acknowledgement, over the copies of one connection.
#[derive(Debug, Default)]
pub(super) struct Pace(Mutex<Option<Took>>);

#[derive(Clone, Copy, Debug)]
struct Took {
    mean: Duration,
    deviation: Duration,
}

impl Pace {
    /// A finished copy took `time`.
    pub(super) fn took(&self, time: Duration) {
        let mut took = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        *took = Some(match *took {
            None => Took {
                mean: time,
                deviation: time / 2,
            },
            // As a round trip is smoothed. [QUIC 9002 5.3]
            Some(Took { mean, deviation }) => Took {
                mean: mean.saturating_mul(7).saturating_add(time) / 8,
                deviation: deviation
                    .saturating_mul(3)
                    .saturating_add(mean.abs_diff(time))
                    / 4,
            },
        });
    }

    /// What a finished copy of `bytes` is given on `path`.
    pub(super) fn grace(&self, path: Option<PathState>, bytes: usize) -> Duration {
        let Some(path) = path else {
            return Duration::ZERO;
        };
        let windows = bytes as f64 / path.cwnd.max(1) as f64;
        let sending = Duration::try_from_secs_f64(path.rtt.as_secs_f64() * windows);
        let needs = path
            .rtt
            .saturating_add(SLACK)
            .saturating_add(sending.unwrap_or(Duration::MAX));
        let took = *self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let usual = took.map_or(Duration::ZERO, |took| {
            took.mean.saturating_add(took.deviation.saturating_mul(4))
        });
        needs.max(usual)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    #[test]
    fn wire_15_4_segment_grace_is_what_the_path_needs_or_took() {
        let path = PathState {
            rtt: 20 * MS,
            cwnd: 10_000,
        };
        let pace = Pace::default();
        assert_eq!(pace.grace(None, 1 << 20), Duration::ZERO, "local transport");
        assert_eq!(pace.grace(Some(path), 0), 70 * MS);
        assert_eq!(pace.grace(Some(path), 50_000), 170 * MS);
        pace.took(100 * MS);
        assert_eq!(pace.grace(Some(path), 0), 300 * MS);
        for _ in 0..200 {
            pace.took(100 * MS);
        }
        let settled = pace.grace(Some(path), 0);
        assert!(settled >= 100 * MS && settled < 101 * MS, "{settled:?}");
    }
}
