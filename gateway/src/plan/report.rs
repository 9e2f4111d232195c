//! Checks and resolves the keys of `report`.

use std::time::Duration;

use serde_json::json;
use weida_engine::config::{Diagnostics, MIB};
use weida_engine::engine::ReportSettings;
use weida_engine::store::key_hash;

use super::graph::{Edge, Graph};
use super::guarantee::RouteDraft;
use super::resolve::Resolved;
use super::{Report, RouteScope};

/// The memory for each of `max_topics`, if there is enough.
const TOPIC_BYTES: usize = 512;
/// The same for the totals of a summary.
const SUMMARY_BYTES: usize = 4096;
/// The least memory for all topics then, so that a few large values fit too.
const MIN_BYTES: usize = 16 * MIB as usize;

impl Report {
    /// Returns the engine's settings, except those that depend on other routes. The engine takes no
    /// part in summaries.
    pub(super) fn settings(&self) -> Option<ReportSettings> {
        self.every.is_none().then(|| ReportSettings {
            interval: self.min_interval.map_or(Duration::ZERO, |time| time.get()),
            max_interval: self.max_interval.map(|time| time.get()),
            deadband: self.deadband.unwrap_or_default(),
            max_topics: self.max_topics.get(),
            ..ReportSettings::default()
        })
    }

    /// Returns the most memory for the route's values or totals, if the budget allows it.
    pub(super) fn max_bytes(&self) -> usize {
        let topic_bytes = if self.every.is_some() {
            SUMMARY_BYTES
        } else {
            TOPIC_BYTES
        };
        MIN_BYTES.max(self.max_topics.get().saturating_mul(topic_bytes))
    }

    /// Returns a key that does not fit the others, the problem and its remedy.
    fn conflict(&self) -> Option<(&'static str, String, String)> {
        let keys = [
            ("report.on_change", self.on_change.is_some()),
            ("report.min_interval", self.min_interval.is_some()),
            ("report.deadband", self.deadband.is_some()),
            ("report.max_interval", self.max_interval.is_some()),
        ];
        let first = |keys: &[(&'static str, bool)]| {
            let mut keys = keys.iter();
            keys.find(|(_, is_set)| *is_set).map(|(key, _)| *key)
        };
        if self.every.is_some() {
            let key = first(&keys)?;
            let help = format!("remove `{key}`, or apply it in a route that reads the summaries");
            return Some((key, format!("`report.every` excludes `{key}`"), help));
        }
        if self.on_change.is_none()
            && let Some(key) = first(&keys[2..])
        {
            let help = "add the value to compare, as in `report.on_change = 'json.temp'`";
            return Some((
                key,
                format!("`{key}` needs `report.on_change`"),
                help.into(),
            ));
        }
        let intervals = self.min_interval.zip(self.max_interval);
        let (key, message, help) = if first(&keys).is_none() {
            (
                "report",
                "`report` needs `on_change`, `min_interval` or `every`",
                "write `report.on_change = 'payload'`, or `report.min_interval = \"10s\"`",
            )
        } else if (self.deadband).is_some_and(|deadband| !(0.0..=f64::MAX).contains(&deadband)) {
            (
                "report.deadband",
                "`report.deadband` must be 0 or a positive number",
                "write the largest difference that is no change, such as `0.5`",
            )
        } else if self.deadband.is_some()
            && self.on_change.as_deref().map(str::trim) == Some("payload")
        {
            (
                "report.deadband",
                "`report.deadband` has no effect on `payload`, which is not a number",
                "write `report.on_change = 'json'`, which also reads a bare number",
            )
        } else if intervals.is_some_and(|(min, max)| min > max) {
            (
                "report.max_interval",
                "`report.max_interval` is shorter than `report.min_interval`",
                "raise `max_interval`, or lower `min_interval`",
            )
        } else {
            return None;
        };
        Some((key, message.into(), help.into()))
    }
}

impl RouteDraft {
    /// Returns the route's `report.every`.
    pub(super) fn summary_period(&self) -> Option<Duration> {
        Some(self.options.report.as_ref()?.every?.get())
    }

    pub(super) fn check_report(&self, out: &mut Diagnostics) {
        let Some(report) = &self.options.report else {
            return;
        };
        // A key with an invalid value has its own error.
        let is_invalid = |key, is_set: bool| self.section.has(key) && !is_set;
        if is_invalid("report.every", report.every.is_some())
            || is_invalid("report.on_change", report.on_change.is_some())
            || is_invalid("report.min_interval", report.min_interval.is_some())
        {
            return;
        }
        if let Some((key, message, help)) = report.conflict() {
            return out.error("E031", self.section.key(key), message, help);
        }
        let waits_for_acks = !self.accepts_loss()
            && (self.source.origin.acks.is_yes() || self.source.origin.flow.is_queue());
        let lacks_disk = waits_for_acks && !self.store_is_durable;
        let protobuf = self.options.protobuf.as_ref();
        let reads_protobuf = protobuf.is_some_and(|types| types.read.is_some());
        let use_disk = "remove `engine` from `[store]`, or set `delivery = \"at-most-once\"`";
        let (message, help) = if self.is_request {
            (
                "`report` would leave requests without a reply",
                "remove `report`",
            )
        } else if report.every.is_some() && self.source.origin.flow.tick_period().is_some() {
            (
                "the messages of a timer have no readings to summarize",
                "send the replies to a path, and summarize them in a route that reads it",
            )
        } else if report.every.is_some() && reads_protobuf && self.options.split.is_none() {
            (
                "`report.every` summarizes only JSON, and the route reads Protocol Buffers",
                "convert them in a route to a path, and summarize them in a route that reads it",
            )
        } else if report.min_interval.is_some() && lacks_disk {
            (
                "`report.min_interval` keeps the newest message on disk, and `store.engine` is `memory`",
                use_disk,
            )
        } else if report.every.is_some() && lacks_disk {
            (
                "`report.every` keeps its totals on disk, and `store.engine` is `memory`",
                use_disk,
            )
        } else {
            return;
        };
        out.error("E031", self.section.key("report"), message, help);
    }
}

/// Computes the [scope](ReportSettings::scope) of each route's values.
pub(super) struct ReportScopes<'a> {
    scope: RouteScope<'a>,
    graph: &'a Graph<'a, Resolved>,
    /// By junction, a digest of the destinations behind it. It is computed when it is first needed.
    behind: Option<Vec<[u8; 16]>>,
}

impl<'a> ReportScopes<'a> {
    pub(super) const fn new(scope: RouteScope<'a>, graph: &'a Graph<'a, Resolved>) -> Self {
        Self {
            scope,
            graph,
            behind: None,
        }
    }

    pub(super) fn of(&mut self, route: &Resolved) -> u128 {
        let Self { scope, graph, .. } = *self;
        // A new reader of a path has none of the values, like any other new destination.
        let behind = self.behind.get_or_insert_with(|| {
            let reader = |index| Some(destination(&graph.route(index).draft, scope));
            let junctions = graph.downstream(|_| true, reader).into_iter();
            let digests = junctions.map(|all| key_hash(&[Vec::from_iter(all).as_flattened()]));
            digests.collect()
        });
        let report = route.draft.options.report.as_ref();
        let on_change = report.and_then(|report| report.on_change.as_deref());
        u128::from_be_bytes(key_hash(&[
            &destination(&route.draft, scope),
            &behind[graph.output(route, Edge::Path)],
            on_change.unwrap_or_default().as_bytes(),
        ]))
    }
}

/// Returns a digest of a route's destination, and of the form in which that gets messages.
fn destination(route: &RouteDraft, scope: RouteScope<'_>) -> [u8; 16] {
    let to = &route.to;
    let instances = scope.instances_of(to).iter();
    let named = instances.filter(|instance| *instance.name == *to.instance);
    let tables = Vec::from_iter(named.map(|instance| instance.section.to_json()));
    let options = &route.options;
    let headers = &options.headers;
    let protobuf = options.protobuf.as_ref();
    // A header of `headers.set` is the same for all values, so none is worth repeating for it.
    let keys = json!([
        to.section.to_json(),
        tables,
        options.transform,
        options.lookup,
        protobuf.and_then(|types| types.write.as_ref()),
        options.retain,
        options.topic_mapping,
        headers.compute,
        headers.remove,
        headers.content_type,
    ]);
    key_hash(&[keys.to_string().as_bytes()])
}
