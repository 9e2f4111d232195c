//! Runs the adapter on in-memory routes, configured from TOML tables.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use weida_engine::adapter::{
    Adapter, ComponentContext, ComponentSpec, GatewaySettings, Instance, LossPolicy, RouteEndSpec,
    RouteSpec, SinkCaps, SourceCaps,
};
use weida_engine::config::{Config, Diagnostics, Section, testing};
use weida_engine::engine::Unroutable;
use weida_engine::metrics::Metric;
use weida_engine::{DeliveryClass, MemoryRouteTable, Route};
use weida_nats::{NATS, NatsAdapter};

/// The timeout of one test step.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(20);

/// A TOML table with one key per line.
#[derive(Debug, Clone, Default)]
pub(crate) struct Table(BTreeMap<String, String>);

impl Table {
    pub(crate) fn new(lines: &str) -> Self {
        Self::default().with(lines)
    }

    /// Adds or replaces keys.
    pub(crate) fn with(mut self, lines: &str) -> Self {
        for line in lines.lines() {
            let (key, _) = line.split_once(" = ").unwrap();
            self.0.insert(key.to_owned(), format!("{line}\n"));
        }
        self
    }

    fn section(&self) -> Section {
        testing::section(&self.0.values().cloned().collect::<String>())
    }
}

/// A route with its `from` or `to` table.
#[derive(Debug, Clone)]
pub(crate) struct TestEndpoint {
    table: Table,
    pub(crate) spec: RouteSpec,
}

impl TestEndpoint {
    pub(crate) fn new(route: Route, table: Table) -> Self {
        let mut spec = RouteSpec::new(route, SourceCaps::new(&NATS), SinkCaps::new(&NATS));
        if spec.route.delivery() == DeliveryClass::AtMostOnce {
            spec.loss = LossPolicy::Accept;
        }
        spec.max_pending_replies = 4096;
        spec.settings.on_unroutable = Unroutable::Filter;
        spec.settings.buffer_messages = 8192;
        spec.settings.buffer_bytes = 64 << 20;
        Self { table, spec }
    }

    fn parse<T: Config>(self, out: &mut Diagnostics) -> RouteEndSpec<T> {
        let section = self.table.section();
        RouteEndSpec {
            route_section: Default::default(),
            instance: "n".into(),
            config: section.parse(out).unwrap(),
            section,
            spec: Arc::new(self.spec),
        }
    }
}

/// Returns the validated specification of a broker named `n`.
pub(crate) fn spec(
    broker: &Table,
    sources: Vec<TestEndpoint>,
    sinks: Vec<TestEndpoint>,
    drain_timeout: Duration,
) -> ComponentSpec<NatsAdapter> {
    let section = broker.section();
    let out = &mut Diagnostics::default();
    let mut reader = section.reader();
    let instance = Instance {
        name: "n".into(),
        common: reader.read(out).unwrap(),
        options: reader.read(out).unwrap(),
        section,
    };
    reader.finish(out);
    let mut specs = [ComponentSpec {
        instances: vec![instance],
        sources: sources
            .into_iter()
            .map(|endpoint| endpoint.parse(out))
            .collect(),
        sinks: sinks
            .into_iter()
            .map(|endpoint| endpoint.parse(out))
            .collect(),
        acl: Vec::new(),
        settings: Arc::new(GatewaySettings {
            drain_timeout,
            ..GatewaySettings::default()
        }),
    }];
    NatsAdapter::validate(&mut specs, out);
    assert!(!out.has_errors(), "{}", out.to_text(false));
    let [spec] = specs;
    spec
}

/// A running component.
pub(crate) struct RunningAdapter {
    pub(crate) cx: ComponentContext,
    stop: CancellationToken,
    task: JoinSet<()>,
}

impl RunningAdapter {
    /// Builds and runs the component. `route_table` must already have its routes.
    pub(crate) fn start(spec: &ComponentSpec<NatsAdapter>, route_table: &MemoryRouteTable) -> Self {
        Self::start_in(spec, route_table.context())
    }

    pub(crate) fn start_in(spec: &ComponentSpec<NatsAdapter>, mut cx: ComponentContext) -> Self {
        cx.status = weida_engine::adapter::status::BrokerStatus::new(&cx.metrics);
        let built = futures_util::FutureExt::now_or_never(NatsAdapter::build(spec, cx.clone()));
        let stop = CancellationToken::new();
        let mut task = JoinSet::new();
        let run = built.unwrap().unwrap().1.run(stop.clone());
        task.spawn(async move { run.await.unwrap() });
        Self { cx, stop, task }
    }

    /// Returns the sum of the series of `metric` that have `labels`.
    pub(crate) fn count_with(&self, metric: &Metric, labels: &[(&'static str, &str)]) -> u64 {
        let value = self.cx.metrics.value(metric, labels).unwrap_or_default();
        value.to_string().parse().unwrap()
    }

    pub(crate) fn count(&self, metric: &Metric) -> u64 {
        self.count_with(metric, &[])
    }

    pub(crate) async fn stop(mut self) {
        self.stop.cancel();
        let result = timeout(TIMEOUT, self.task.join_next()).await;
        result.unwrap().unwrap().unwrap();
    }
}
