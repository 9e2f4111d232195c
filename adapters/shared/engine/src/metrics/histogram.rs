//! A histogram of durations made of plain integers.

use std::fmt;
use std::time::Duration;

use prometheus_client::encoding::{EncodeMetric, MetricEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;
use tokio::time::Instant;

use super::LATENCY_BUCKETS;

/// [`LATENCY_BUCKETS`] in whole microseconds, so that recording needs no floating point.
const BOUNDS_MICROS: [u64; LATENCY_BUCKETS.len()] = {
    let mut micros = [0; LATENCY_BUCKETS.len()];
    let mut index = 0;
    while index < micros.len() {
        micros[index] = (LATENCY_BUCKETS[index] * 1e6 + 0.5) as u64;
        index += 1;
    }
    micros
};

/// Durations counted in [`LATENCY_BUCKETS`].
///
/// Unlike [`Histogram`](super::Histogram) it has no lock and can be read back. The route engine
/// records one or two durations per message in it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LatencyCounts {
    counts: [u64; LATENCY_BUCKETS.len() + 1],
    sum_nanos: u64,
}

impl LatencyCounts {
    /// Creates a histogram from the counts per bucket and the sum of the durations.
    #[must_use]
    pub fn new(counts: [u64; LATENCY_BUCKETS.len() + 1], sum: Duration) -> Self {
        let sum_nanos = u64::try_from(sum.as_nanos()).unwrap_or(u64::MAX);
        Self { counts, sum_nanos }
    }

    /// Adds one duration.
    pub fn record(&mut self, duration: Duration) {
        self.add(bucket_and_nanos(duration));
    }

    const fn add(&mut self, (bucket, nanos): (usize, u64)) {
        self.counts[bucket] += 1;
        self.sum_nanos = self.sum_nanos.wrapping_add(nanos);
    }

    /// Returns the count of each bucket, not cumulative. The last bucket has no upper bound.
    #[must_use]
    pub const fn counts(&self) -> [u64; LATENCY_BUCKETS.len() + 1] {
        self.counts
    }

    /// Returns the number of durations.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.counts.iter().sum()
    }

    /// Returns the sum of the durations.
    #[must_use]
    pub const fn sum(&self) -> Duration {
        Duration::from_nanos(self.sum_nanos)
    }
}

fn bucket_and_nanos(duration: Duration) -> (usize, u64) {
    let nanos = u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX);
    let bucket = BOUNDS_MICROS.partition_point(|bound| *bound < nanos / 1000);
    (bucket, nanos)
}

/// Records times between two instants. The messages of a batch share both, so it finds their bucket
/// only once.
#[derive(Debug, Default)]
pub(crate) struct LatencyRecorder {
    pub(crate) counts: LatencyCounts,
    last_times: Option<(Instant, Instant)>,
    last_value: (usize, u64),
}

impl LatencyRecorder {
    #[inline]
    pub(crate) fn record(&mut self, start: Instant, end: Instant) {
        if self.last_times != Some((start, end)) {
            self.last_times = Some((start, end));
            self.last_value = bucket_and_nanos(end.saturating_duration_since(start));
        }
        self.counts.add(self.last_value);
    }
}

impl EncodeMetric for LatencyCounts {
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> fmt::Result {
        let bounds = LATENCY_BUCKETS.into_iter().chain([f64::INFINITY]);
        let buckets: Vec<_> = bounds.zip(self.counts).collect();
        let sum = self.sum().as_secs_f64();
        encoder.encode_histogram::<NoLabelSet>(sum, self.count(), &buckets, None)
    }

    fn metric_type(&self) -> MetricType {
        MetricType::Histogram
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recorder_counts_repeated_and_changed_times() {
        let zero = Instant::now();
        let mut recorder = LatencyRecorder::default();
        let mut expected = LatencyCounts::default();
        for times in [[0, 1], [0, 1], [0, 900], [899, 900]] {
            let [start, end] = times.map(Duration::from_millis);
            recorder.record(zero + start, zero + end);
            expected.record(end - start);
        }
        assert_eq!(recorder.counts, expected);
    }

    #[test]
    fn upper_bounds_are_inclusive() {
        let mut latency = LatencyCounts::default();
        latency.record(Duration::from_micros(50));
        latency.record(Duration::from_micros(51));
        latency.record(Duration::from_secs(11));
        let counts = latency.counts();
        assert_eq!([counts[0], counts[1], counts[BOUNDS_MICROS.len()]], [1; 3]);
        assert_eq!(latency.count(), 3);
        assert_eq!(latency.sum(), Duration::from_micros(11_000_101));
    }
}
