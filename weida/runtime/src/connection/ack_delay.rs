//! Computes how long a fully written radio segment may wait for its acknowledgement after a newer
//! segment supersedes it. When this grace period ends, the segment's stream is reset. See
//! `docs/internals/wire-protocol.md#segments`.
//!
//! The grace period is the larger of two estimates: one from the round-trip time and congestion
//! window, and one from earlier segments on the connection (mean plus four deviations). On local
//! transports it is zero.

use std::time::Duration;

use parking_lot::Mutex;

/// Allowance for a delayed acknowledgement.
const ACK_DELAY_ALLOWANCE: Duration = Duration::from_millis(50);

/// Current measurements of a network path.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PathEstimate {
    pub(crate) rtt: Duration,
    /// Congestion window, in bytes.
    pub(crate) cwnd: u64,
}

/// Estimates the time from FIN to acknowledgement for the segments sent on one connection.
#[derive(Debug, Default)]
pub(crate) struct AckDelayEstimator(Mutex<Option<Estimate>>);

#[derive(Clone, Copy, Debug)]
struct Estimate {
    mean: Duration,
    deviation: Duration,
}

impl AckDelayEstimator {
    /// Adds a sample.
    pub(crate) fn record(&self, time: Duration) {
        let mut estimate = self.0.lock();
        *estimate = Some(match *estimate {
            None => Estimate {
                mean: time,
                deviation: time / 2,
            },
            // Smoothed like the RTT estimate (RFC 9002 §5.3).
            Some(Estimate { mean, deviation }) => Estimate {
                mean: mean.saturating_mul(7).saturating_add(time) / 8,
                deviation: deviation
                    .saturating_mul(3)
                    .saturating_add(mean.abs_diff(time))
                    / 4,
            },
        });
    }

    /// Returns the grace period for a finished segment of `bytes` bytes on the network path `path`.
    pub(crate) fn grace_period(&self, path: Option<PathEstimate>, bytes: usize) -> Duration {
        let Some(path) = path else {
            return Duration::ZERO;
        };
        let windows = bytes as f64 / path.cwnd.max(1) as f64;
        let sending = Duration::try_from_secs_f64(path.rtt.as_secs_f64() * windows);
        let from_path = path
            .rtt
            .saturating_add(ACK_DELAY_ALLOWANCE)
            .saturating_add(sending.unwrap_or(Duration::MAX));
        let estimate = *self.0.lock();
        let observed = estimate.map_or(Duration::ZERO, |estimate| {
            estimate
                .mean
                .saturating_add(estimate.deviation.saturating_mul(4))
        });
        from_path.max(observed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    #[test]
    fn grace_is_the_larger_of_path_estimate_and_observed_delay() {
        let path = PathEstimate {
            rtt: 20 * MS,
            cwnd: 10_000,
        };
        let estimator = AckDelayEstimator::default();
        assert_eq!(
            estimator.grace_period(None, 1 << 20),
            Duration::ZERO,
            "local transport"
        );
        assert_eq!(estimator.grace_period(Some(path), 0), 70 * MS);
        assert_eq!(estimator.grace_period(Some(path), 50_000), 170 * MS);
        estimator.record(100 * MS);
        assert_eq!(estimator.grace_period(Some(path), 0), 300 * MS);
        for _ in 0..200 {
            estimator.record(100 * MS);
        }
        let converged = estimator.grace_period(Some(path), 0);
        assert!(
            converged >= 100 * MS && converged < 101 * MS,
            "{converged:?}"
        );
    }
}
