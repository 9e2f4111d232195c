//! Counter and gauge handles for the MQTT metrics. They skip updates by zero, which are common on
//! the per-message paths and would still contend for the cache line.

use weida_engine::metrics::{self, LossCause, Metric, MetricsScope};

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

/// A counter of lost messages, which also counts them in the gateway's total.
#[derive(Debug)]
pub struct LossCounter {
    /// The series of the MQTT metric. Use it alone for a loss that a route counts.
    pub(crate) own: Counter,
    total: Counter,
}

impl LossCounter {
    pub(crate) fn new(own: Counter, scope: &MetricsScope, cause: impl Into<LossCause>) -> Self {
        Self {
            own,
            total: Counter(scope.loss_counter(cause)),
        }
    }

    pub(crate) fn add(&self, count: u64) {
        self.own.add(count);
        self.total.add(count);
    }

    /// Returns the value of the MQTT metric.
    pub fn get(&self) -> u64 {
        self.own.get()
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
