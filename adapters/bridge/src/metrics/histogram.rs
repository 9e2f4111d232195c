//! Durations counted in the buckets of [`LATENCY_BUCKETS`], and numbers in those of [`SIZE_BUCKETS`].

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use super::{LATENCY_BUCKETS, SIZE_BUCKETS};

/// A histogram of durations without a lock.
#[derive(Debug, Default)]
pub struct Histogram {
    buckets: [AtomicU64; BOUNDS_MICROS.len() + 1],
    sum_nanos: AtomicU64,
}

/// [`LATENCY_BUCKETS`] in whole microseconds, so that recording needs no floating point.
const BOUNDS_MICROS: [u64; LATENCY_BUCKETS.len()] = {
    let mut micros = [0; LATENCY_BUCKETS.len()];
    let mut at = 0;
    while at < micros.len() {
        // Rounded: the bounds are decimal fractions.
        micros[at] = (LATENCY_BUCKETS[at] * 1e6 + 0.5) as u64;
        at += 1;
    }
    micros
};

impl Clone for Histogram {
    fn clone(&self) -> Self {
        Self {
            buckets: self.counts().map(AtomicU64::new),
            sum_nanos: AtomicU64::new(self.sum_nanos.load(Ordering::Relaxed)),
        }
    }
}

impl Histogram {
    /// Adds one observation.
    pub fn record(&self, took: Duration) {
        let micros = u64::try_from(took.as_micros()).unwrap_or(u64::MAX);
        let index = BOUNDS_MICROS.partition_point(|bound| *bound < micros);
        self.buckets[index].fetch_add(1, Ordering::Relaxed);
        let nanos = u64::try_from(took.as_nanos()).unwrap_or(u64::MAX);
        self.sum_nanos.fetch_add(nanos, Ordering::Relaxed);
    }

    /// Adds `count` equal observations, without atomic operations.
    pub fn record_many(&mut self, took: Duration, count: u64) {
        let nanos = u64::try_from(took.as_nanos()).unwrap_or(u64::MAX);
        let index = BOUNDS_MICROS.partition_point(|bound| *bound < nanos / 1000);
        *self.buckets[index].get_mut() += count;
        let sum = self.sum_nanos.get_mut();
        *sum = sum.wrapping_add(nanos.wrapping_mul(count));
    }

    /// Counts per bucket, not cumulated; the last one is above all bounds.
    #[must_use]
    pub fn counts(&self) -> [u64; BOUNDS_MICROS.len() + 1] {
        std::array::from_fn(|index| self.buckets[index].load(Ordering::Relaxed))
    }

    /// Number of observations.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.counts().iter().sum()
    }

    /// Sum of all observations.
    #[must_use]
    pub fn sum(&self) -> Duration {
        Duration::from_nanos(self.sum_nanos.load(Ordering::Relaxed))
    }
}

/// A histogram of numbers of things without a lock.
#[derive(Debug, Default)]
pub struct Sizes {
    buckets: [AtomicU64; SIZE_BUCKETS.len() + 1],
    sum: AtomicU64,
}

impl Sizes {
    /// Adds one observation.
    pub fn record(&self, size: u64) {
        let index = SIZE_BUCKETS.partition_point(|bound| *bound < size);
        self.buckets[index].fetch_add(1, Ordering::Relaxed);
        self.sum.fetch_add(size, Ordering::Relaxed);
    }

    /// Counts per bucket, not cumulated; the last one is above all bounds.
    #[must_use]
    pub fn counts(&self) -> [u64; SIZE_BUCKETS.len() + 1] {
        std::array::from_fn(|index| self.buckets[index].load(Ordering::Relaxed))
    }

    /// Sum of all observations.
    #[must_use]
    pub fn sum(&self) -> u64 {
        self.sum.load(Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_counted_with_their_bound() {
        let sizes = Sizes::default();
        for size in [1, 4, 5, 1_000_000] {
            sizes.record(size);
        }
        let counts = sizes.counts();
        assert_eq!(counts[..3], [1, 1, 1]);
        assert_eq!(counts[SIZE_BUCKETS.len()], 1);
        assert_eq!(sizes.sum(), 1_000_010);
    }

    #[test]
    #[expect(clippy::cast_precision_loss, reason = "the bounds are small")]
    fn the_bounds_are_those_of_the_metric() {
        for (micros, seconds) in BOUNDS_MICROS.iter().zip(LATENCY_BUCKETS) {
            assert!((*micros as f64 / 1e6 - seconds).abs() < 1e-9);
        }
    }

    #[test]
    fn a_bound_belongs_to_its_own_bucket() {
        let histogram = Histogram::default();
        histogram.record(Duration::from_micros(50));
        histogram.record(Duration::from_micros(51));
        histogram.record(Duration::from_secs(11));
        let counts = histogram.counts();
        assert_eq!(
            (counts[0], counts[1], counts[BOUNDS_MICROS.len()]),
            (1, 1, 1)
        );
        assert_eq!(histogram.count(), 3);
        assert_eq!(
            histogram.sum(),
            Duration::from_secs(11) + Duration::from_micros(101)
        );
    }
}
