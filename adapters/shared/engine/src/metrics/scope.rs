//! The registry of time series, and the handle through which components create them.

use std::borrow::Cow;
use std::collections::{BTreeMap, HashMap};
use std::fmt;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric, MetricEncoder, text};
use prometheus_client::registry::Registry;

use super::{
    Counter, FloatGauge, Gauge, Histogram, Kind, LATENCY_BUCKETS, LatencyCounts, MESSAGES_LOST,
    Metric, SIZE_BUCKETS,
};

/// The label keys and values of one series.
pub type Labels = Vec<(&'static str, Cow<'static, str>)>;

/// A handle that creates time series with a set of labels.
///
/// Requesting the same metric with the same labels twice returns the same series. A component that
/// replaces another one in a reload therefore continues its counters.
///
/// A scope, its clones and the scopes returned by [`with_label`](Self::with_label) are one *owner*;
/// [`child`](Self::child) starts another. A series is exported until every owner that requested it
/// has been dropped. Creating a series takes a lock, so keep the returned handle.
///
/// # Panics
///
/// The methods that create a series panic if it already exists with another type.
///
/// # Example
///
/// ```
/// use weida_engine::metrics::{BROKER_CONNECTS, MetricsScope};
///
/// let root = MetricsScope::default();
/// let broker = root.child().with_label("broker", "plant");
/// broker.counter(&BROKER_CONNECTS).inc();
/// assert_eq!(root.value(&BROKER_CONNECTS, &[("broker", "plant")]), Some(1.0));
///
/// drop(broker);
/// assert_eq!(root.value(&BROKER_CONNECTS, &[]), None);
/// ```
#[derive(Clone, Default)]
pub struct MetricsScope {
    index: Arc<Mutex<Index>>,
    owner: Arc<Mutex<Owner>>,
    labels: Arc<Labels>,
}

/// Everything that is exported. The references are weak, because the owners decide the lifetime.
#[derive(Default)]
struct Index {
    families: BTreeMap<&'static str, (Metric, Family)>,
    collectors: Vec<Weak<BoxedCollector>>,
    /// The exception: each series of [`MESSAGES_LOST`] stays until its last value has been taken.
    losses: BTreeMap<Labels, LossSeries>,
}

struct LossSeries {
    series: Arc<Series>,
    /// The value at the previous [`MetricsScope::take_losses`].
    taken: u64,
}

type Family = BTreeMap<Labels, Weak<Series>>;

#[derive(Default)]
struct Owner {
    series: HashMap<(&'static str, Labels), Arc<Series>>,
    collectors: Vec<Arc<BoxedCollector>>,
}

enum Series {
    Counter(Counter),
    Gauge(Gauge),
    FloatGauge(FloatGauge),
    Histogram(Histogram),
    Latency(Box<dyn Fn() -> LatencyCounts + Send + Sync>),
}

impl MetricsScope {
    /// Returns a scope with the same labels that is a new owner.
    #[must_use]
    pub fn child(&self) -> Self {
        self.index.lock().prune();
        Self {
            owner: Arc::default(),
            ..self.clone()
        }
    }

    /// Returns a scope of the same owner that adds a label to every series. It replaces an earlier
    /// value of `key`.
    ///
    /// Values must come from the configuration or from a closed set. One from a configured peer
    /// needs an owner that is dropped when the value changes.
    #[must_use]
    pub fn with_label(&self, key: &'static str, value: impl Into<String>) -> Self {
        let mut labels = Labels::clone(&self.labels);
        labels.retain(|(known, _)| *known != key);
        labels.push((key, Cow::Owned(value.into())));
        Self {
            labels: Arc::new(labels),
            ..self.clone()
        }
    }

    /// Calls [`with_label`](Self::with_label) for each pair.
    #[must_use]
    pub fn with_labels(&self, labels: &[(&'static str, &str)]) -> Self {
        let add = |scope: Self, (key, value): &(&'static str, &str)| scope.with_label(key, *value);
        labels.iter().fold(self.clone(), add)
    }

    /// Returns the counter of `metric` with this scope's labels.
    pub fn counter(&self, metric: &Metric) -> Counter {
        match &*self.series(metric, || Series::Counter(Counter::default())) {
            Series::Counter(counter) if metric.kind == Kind::Counter => counter.clone(),
            _ => panic!("{} is not a counter", metric.name),
        }
    }

    /// Returns the integer gauge of `metric` with this scope's labels.
    pub fn gauge(&self, metric: &Metric) -> Gauge {
        match &*self.series(metric, || Series::Gauge(Gauge::default())) {
            Series::Gauge(gauge) if metric.kind == Kind::Gauge => gauge.clone(),
            _ => panic!("{} is not an integer gauge", metric.name),
        }
    }

    /// Returns the floating-point gauge of `metric` with this scope's labels.
    pub fn float_gauge(&self, metric: &Metric) -> FloatGauge {
        match &*self.series(metric, || Series::FloatGauge(FloatGauge::default())) {
            Series::FloatGauge(gauge) if metric.kind == Kind::Gauge => gauge.clone(),
            _ => panic!("{} is not a floating-point gauge", metric.name),
        }
    }

    /// Returns a histogram of durations in seconds, with [`LATENCY_BUCKETS`].
    pub fn histogram(&self, metric: &Metric) -> Histogram {
        self.histogram_with(metric, &LATENCY_BUCKETS)
    }

    /// Returns a histogram of batch sizes, with [`SIZE_BUCKETS`].
    pub fn size_histogram(&self, metric: &Metric) -> Histogram {
        self.histogram_with(metric, &SIZE_BUCKETS)
    }

    fn histogram_with(&self, metric: &Metric, buckets: &[f64]) -> Histogram {
        let create = || Series::Histogram(Histogram::new(buckets.iter().copied()));
        match &*self.series(metric, create) {
            Series::Histogram(histogram) if metric.kind == Kind::Histogram => histogram.clone(),
            _ => panic!("{} is not a histogram", metric.name),
        }
    }

    /// Exports durations that are counted elsewhere. Each scrape calls `read`, which replaces an
    /// earlier function for the same series and must not hold a clone of this scope.
    pub fn histogram_from(
        &self,
        metric: &Metric,
        read: impl Fn() -> LatencyCounts + Send + Sync + 'static,
    ) {
        let series = Arc::new(Series::Latency(Box::new(read)));
        let labels = self.labels_for(metric);
        self.index
            .lock()
            .family(metric)
            .insert(labels.clone(), Arc::downgrade(&series));
        self.owner
            .lock()
            .series
            .insert((metric.name, labels), series);
    }

    /// Runs `collector` in every scrape, until this owner is dropped.
    ///
    /// The collector writes whole metric families, so nothing else may export the same names. It
    /// does not get this scope's labels, and must not hold a clone of this scope.
    pub fn register(&self, collector: impl Collector) {
        let collector = Arc::new(BoxedCollector(Box::new(collector)));
        self.index
            .lock()
            .collectors
            .push(Arc::downgrade(&collector));
        self.owner.lock().collectors.push(collector);
    }

    /// Returns the sum of the counters or gauges of `metric` that have this scope's labels and
    /// `labels`, or `None` if there are none.
    #[must_use]
    pub fn value(&self, metric: &Metric, labels: &[(&'static str, &str)]) -> Option<f64> {
        let values = self.with_labels(labels).values(metric).into_iter();
        values
            .map(|(_, value)| value)
            .reduce(|sum, value| sum + value)
    }

    /// Returns each counter or gauge of `metric` that has this scope's labels.
    #[must_use]
    pub fn values(&self, metric: &Metric) -> Vec<(Labels, f64)> {
        let index = self.index.lock();
        let family = index.families.get(metric.name);
        let family = family.into_iter().flat_map(|(_, family)| family);
        let matching: Vec<_> = family
            .filter(|(labels, _)| self.labels.iter().all(|label| labels.contains(label)))
            .filter_map(|(labels, series)| Some((labels.clone(), series.upgrade()?)))
            .collect();
        drop(index);
        matching
            .into_iter()
            .filter_map(|(labels, series)| Some((labels, series.value()?)))
            .collect()
    }

    /// Returns the increase of each series of [`MESSAGES_LOST`] since the previous call, for the
    /// whole registry. That includes series whose owners have been dropped since.
    #[must_use]
    pub fn take_losses(&self) -> Vec<(Labels, u64)> {
        let mut increases = Vec::new();
        self.index.lock().losses.retain(|labels, loss| {
            // Check this first, so that an owner cannot count a loss after the last reading.
            let has_owner = Arc::strong_count(&loss.series) > 1;
            if let Series::Counter(counter) = &*loss.series {
                let total = counter.get();
                if total > loss.taken {
                    increases.push((labels.clone(), total - loss.taken));
                    loss.taken = total;
                }
            }
            has_owner
        });
        increases
    }

    /// Appends the whole registry to `out` in the OpenMetrics text format, including `# EOF`.
    ///
    /// # Errors
    ///
    /// Fails only if a registered collector fails.
    pub fn encode(&self, out: &mut String) -> fmt::Result {
        let mut registry = Registry::default();
        let mut index = self.index.lock();
        index.prune();
        registry.register_collector(Box::new(Families(index.families.clone())));
        for collector in index.collectors.iter().filter_map(Weak::upgrade) {
            registry.register_collector(Box::new(collector));
        }
        drop(index);
        text::encode(out, &registry)
    }

    /// Returns the labels in the order of the metric's declaration, after any undeclared ones.
    fn labels_for(&self, metric: &Metric) -> Labels {
        let mut labels = Labels::clone(&self.labels);
        labels.sort_by_key(|(key, _)| metric.labels.iter().position(|known| known == key));
        labels
    }

    fn series(&self, metric: &Metric, create: impl FnOnce() -> Series) -> Arc<Series> {
        let labels = self.labels_for(metric);
        let mut index = self.index.lock();
        let slot = index.family(metric).entry(labels.clone()).or_default();
        let series = slot.upgrade().unwrap_or_else(|| Arc::new(create()));
        *slot = Arc::downgrade(&series);
        if metric.name == MESSAGES_LOST.name {
            let loss = index.losses.entry(labels.clone());
            loss.or_insert_with(|| LossSeries {
                series: Arc::clone(&series),
                taken: 0,
            });
        }
        drop(index);
        self.owner
            .lock()
            .series
            .insert((metric.name, labels), Arc::clone(&series));
        series
    }
}

impl fmt::Debug for MetricsScope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("MetricsScope").field(&self.labels).finish()
    }
}

impl Index {
    fn family(&mut self, metric: &Metric) -> &mut Family {
        let family = self.families.entry(metric.name);
        &mut family.or_insert_with(|| (*metric, BTreeMap::new())).1
    }

    /// Forgets everything that has no owner left.
    fn prune(&mut self) {
        self.families.retain(|_, (_, family)| {
            family.retain(|_, series| series.strong_count() > 0);
            !family.is_empty()
        });
        self.collectors
            .retain(|collector| collector.strong_count() > 0);
    }
}

impl Series {
    #[expect(clippy::cast_precision_loss, reason = "Prometheus values are floats")]
    fn value(&self) -> Option<f64> {
        match self {
            Self::Counter(counter) => Some(counter.get() as f64),
            Self::Gauge(gauge) => Some(gauge.get() as f64),
            Self::FloatGauge(gauge) => Some(gauge.get()),
            Self::Histogram(_) | Self::Latency(_) => None,
        }
    }

    fn encode(&self, mut encoder: MetricEncoder<'_>) -> fmt::Result {
        match self {
            Self::Counter(counter) => counter.encode(encoder),
            Self::Gauge(_) | Self::FloatGauge(_) => {
                encoder.encode_gauge(&self.value().unwrap_or_default())
            }
            Self::Histogram(histogram) => histogram.encode(encoder),
            Self::Latency(read) => read().encode(encoder),
        }
    }
}

#[derive(Debug)]
struct BoxedCollector(Box<dyn Collector>);

impl Collector for BoxedCollector {
    fn encode(&self, encoder: DescriptorEncoder<'_>) -> fmt::Result {
        self.0.encode(encoder)
    }
}

/// A copy of the index's families, so that a scrape does not hold the lock.
#[derive(Debug)]
struct Families(BTreeMap<&'static str, (Metric, Family)>);

impl Collector for Families {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        for (metric, family) in self.0.values() {
            let mut encoder = metric.describe(&mut encoder)?;
            for (labels, series) in family {
                if let Some(series) = series.upgrade() {
                    series.encode(encoder.encode_family(labels)?)?;
                }
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::metrics::{BROKER_CONNECTS, BROKER_UP, LISTENER_HANDSHAKE, LISTENER_REFUSED, READY};

    fn scrape(scope: &MetricsScope) -> String {
        let mut text = String::new();
        scope.encode(&mut text).unwrap();
        text
    }

    #[test]
    fn a_counter_continues_until_its_last_owner_is_dropped() {
        let root = MetricsScope::default();
        let old = root.child().with_label("broker", "plant");
        old.counter(&BROKER_CONNECTS).inc();
        let new = root.child().with_label("broker", "plant");
        new.counter(&BROKER_CONNECTS).inc();
        drop(old);
        let line = "weida_gateway_broker_connects_total{broker=\"plant\"} 2\n";
        assert!(scrape(&root).contains(line));
        drop(new);
        assert_eq!(scrape(&root), "# EOF\n");
    }

    #[test]
    fn labels_follow_the_declaration_and_value_sums_matching_series() {
        let root = MetricsScope::default();
        for (listener, cause) in [("a", "limit"), ("a", "banned"), ("b", "limit")] {
            root.with_labels(&[("cause", cause), ("op", "connect"), ("listener", listener)])
                .counter(&LISTENER_REFUSED)
                .inc();
        }
        assert!(scrape(&root).contains(r#"{listener="b",op="connect",cause="limit"} 1"#));
        assert_eq!(
            root.value(&LISTENER_REFUSED, &[("listener", "a")]),
            Some(2.0)
        );
        assert_eq!(root.value(&LISTENER_REFUSED, &[("listener", "c")]), None);
    }

    #[test]
    fn computed_and_recorded_histograms_share_a_family() {
        let root = MetricsScope::default();
        let recorded = root.with_label("listener", "a");
        recorded.histogram(&LISTENER_HANDSHAKE).observe(0.5);
        let computed = root.with_label("listener", "b");
        computed.histogram_from(&LISTENER_HANDSHAKE, || {
            let mut counts = LatencyCounts::default();
            counts.record(Duration::from_millis(1));
            counts
        });
        let text = scrape(&root);
        assert_eq!(text.matches("# TYPE").count(), 1);
        assert!(text.contains("_count{listener=\"a\"} 1\n"), "{text}");
        assert!(text.contains("_count{listener=\"b\"} 1\n"), "{text}");
    }

    #[test]
    fn a_collector_runs_until_its_owner_is_dropped() {
        #[derive(Debug)]
        struct Ready;

        impl Collector for Ready {
            fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
                READY.describe(&mut encoder)?.encode_gauge(&1_i64)
            }
        }

        let root = MetricsScope::default();
        let owner = root.child();
        owner.register(Ready);
        assert!(scrape(&root).contains("weida_gateway_ready 1\n"));
        drop(owner);
        assert_eq!(scrape(&root), "# EOF\n");
    }

    #[test]
    #[should_panic(expected = "is not a counter")]
    fn asking_for_the_wrong_type_panics() {
        MetricsScope::default().counter(&BROKER_UP);
    }
}
