//! Counter and gauge handles for the MQTT metrics. They skip updates by zero, which are common on
//! the per-message paths and would still contend for the cache line.

use weida_engine::metrics::{self, Metric, MetricsScope};

type Labels<'a> = &'a [(&'static str, &'a str)];

/// A counter.
#[derive(Debug)]
#[cfg_attr(test, derive(Default))]
pub struct Counter(metrics::Counter);

impl Counter {
    pub(crate) fn new(scope: &MetricsScope, metric: &Metric, labels: Labels<'_>) -> Self {
        Self(scope.with_labels(labels).counter(metric))
    }

    pub(crate) fn add(&self, count: u64) {
        if count > 0 {
            self.0.inc_by(count);
        }
    }

    /// Returns the current value.
    pub fn get(&self) -> u64 {
        self.0.get()
    }
}

/// A gauge that is never negative.
#[derive(Debug)]
pub struct Gauge(metrics::Gauge);

impl Gauge {
    pub(crate) fn new(scope: &MetricsScope, metric: &Metric, labels: Labels<'_>) -> Self {
        Self(scope.with_labels(labels).gauge(metric))
    }

    pub(crate) fn add(&self, count: u64) {
        if count > 0 {
            self.0.inc_by(count.cast_signed());
        }
    }

    pub(crate) fn sub(&self, count: u64) {
        if count > 0 {
            self.0.dec_by(count.cast_signed());
        }
    }

    /// Returns the current value.
    pub fn get(&self) -> u64 {
        self.0.get().try_into().unwrap_or(0)
    }
}
