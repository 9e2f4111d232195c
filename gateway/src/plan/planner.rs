//! Builds the plan of a route from the whole graph. Nothing changes a plan afterwards.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use weida_engine::adapter::{HeaderChanges, LossPolicy, RouteSpec};
use weida_engine::{DeliveryClass, Route, Template};

use super::bridges::Bridges;
use super::budget::Budget;
use super::graph::{Edge, Graph};
use super::otherwise::SourceKey;
use super::replies::ReplyPolicies;
use super::report::ReportScopes;
use super::resolve::Resolved;
use super::settings::MAX_PENDING_REPLIES;
use super::{OwnSource, RouteConfig, RouteScope, SummaryPlan, calls, ends, otherwise};

/// The enabled routes of a gateway, and what they share.
pub(super) struct Planner<'a> {
    graph: &'a Graph<'a, Resolved>,
    budget: Budget,
    bridges: Bridges<'a>,
    reply_policies: ReplyPolicies<'a>,
    report_scopes: ReportScopes<'a>,
    has_deny_rules: bool,
    /// By junction, the HTTP listeners from which its messages come. `None` is any other source.
    http_listeners: Vec<BTreeSet<Option<&'a Arc<str>>>>,
    alternatives: &'a HashMap<SourceKey, Vec<&'a Resolved>>,
    planned_alternatives: HashMap<SourceKey, Arc<[RouteConfig]>>,
    /// The results of [`Self::renaming_readers`], by the junction and its other arguments.
    known_readers: HashMap<(usize, bool, usize), Arc<[Route]>>,
}

impl<'a> Planner<'a> {
    /// `graph` has these `routes`, and `alternatives` are those of [`otherwise::alternatives`].
    pub(super) fn new(
        scope: RouteScope<'a>,
        budget: Budget,
        routes: &'a [Resolved],
        graph: &'a Graph<'a, Resolved>,
        alternatives: &'a HashMap<SourceKey, Vec<&'a Resolved>>,
    ) -> Self {
        let http_listener = |index: usize| {
            let from = routes[index].draft.from.as_ref();
            match from {
                Some(from) if has_http_paths(&routes[index]) => Some(Some(&from.instance)),
                Some(_) | None => Some(None),
            }
        };
        Self {
            graph,
            budget,
            bridges: Bridges::new(routes, graph),
            reply_policies: ReplyPolicies::new(routes),
            report_scopes: ReportScopes::new(scope, graph),
            has_deny_rules: scope.acl.iter().any(|rule| !rule.deny_publish.is_empty()),
            http_listeners: graph.entries(&Edge::ALL, |_| true, http_listener),
            alternatives,
            planned_alternatives: HashMap::new(),
            known_readers: HashMap::new(),
        }
    }

    /// Returns the plan of `resolved`.
    pub(super) fn plan(&mut self, resolved: &'a Resolved) -> RouteConfig {
        let Resolved {
            draft, templates, ..
        } = resolved;
        let options = &draft.options;
        let max_wait = draft.source.origin.flow.max_wait();
        let max_wait_at_readers = draft.one_way().lets_readers_keep().then_some(max_wait);
        let mut settings = self.budget.settings(resolved, self.graph);
        if let Some(report) = &mut settings.report {
            report.scope = self.report_scopes.of(resolved);
        }
        let spec = RouteSpec {
            route: Route {
                readers: self.readers_for_listener(resolved),
                path_listeners: self.path_listeners(resolved),
                replies: self.reply_policies.of(draft),
                ..resolved.route.clone()
            },
            source: draft.source.clone(),
            sink: draft.sink.clone(),
            settings,
            loss: match options.delivery {
                Some(DeliveryClass::AtMostOnce) => LossPolicy::Accept,
                Some(DeliveryClass::AtLeastOnce) => LossPolicy::Forbid,
                None => LossPolicy::Avoid,
            },
            checks_message_size: options.max_message_bytes.is_some(),
            spools_for_other_readers: draft.spools_for_other_readers(),
            max_wait_at_readers,
            allows_own_window: !draft.section.has("max_in_flight"),
            ordering_key: templates.ordering_key.clone(),
            headers: options.headers.clone(),
            max_pending_replies: MAX_PENDING_REPLIES,
            is_two_way: self.bridges.is_two_way(resolved),
            reverses: self.bridges.reversed_routes(resolved),
            dead_letters_of: match &draft.own_source {
                Some(OwnSource::DeadLetters(origin)) => Some(origin.clone()),
                Some(OwnSource::Timer(_) | OwnSource::Replies(_) | OwnSource::Summaries(_))
                | None => None,
            },
        };
        RouteConfig {
            request_spec: draft
                .sends_requests
                .then(|| Arc::new(calls::request_spec(&spec))),
            spec: Arc::new(spec),
            waits_for_replies: options.reply.to.is_some() && resolved.can_wait(),
            from: draft.from.clone(),
            own_source: draft.own_source.clone(),
            to: draft.to.clone(),
            summary: SummaryPlan::of(resolved, self.budget.report_bytes(resolved)),
            delivery_limit: draft.delivery_limit(),
            ordering_units: resolved.ordering_units(),
            max_hops: options.max_hops.get(),
            descriptor_file: (options.protobuf.as_ref())
                .map(|protobuf| protobuf.descriptor_file.to_path_buf()),
            dead_letter_route: resolved.dead_letter_route.clone(),
            removes_reply_address: !draft.is_request
                && templates.of_destination().any(Template::uses_peer),
            dead_letter_bounds: draft.dead_letter_bounds(),
            series: templates.series.clone(),
            query_values: templates.query_values.clone(),
            pipeline: resolved.pipeline.clone(),
            reply_transform: resolved.reply_transform.clone(),
            alternatives: self.alternatives(resolved),
            source_names: draft.from.iter().flat_map(ends::source_names).collect(),
            destination_label: ends::destination_label(&draft.to, draft.sink.address.as_deref()),
            weida_address: draft.to.section.text("weida").map(str::to_owned),
            section: draft.section.clone(),
        }
    }

    /// Returns [`RouteConfig::alternatives`].
    fn alternatives(&mut self, route: &Resolved) -> Arc<[RouteConfig]> {
        if !route.draft.options.otherwise {
            return Arc::default();
        }
        let key = otherwise::source_key(&route.draft);
        if let Some(planned) = self.planned_alternatives.get(&key) {
            return Arc::clone(planned);
        }
        let others = self.alternatives.get(&key).into_iter().flatten();
        let planned: Arc<[RouteConfig]> = others.map(|other| self.plan(other)).collect();
        self.planned_alternatives.insert(key, Arc::clone(&planned));
        planned
    }

    /// Returns [`Route::path_listeners`].
    fn path_listeners(&self, route: &Resolved) -> Option<Vec<Arc<str>>> {
        let listeners = &self.http_listeners[self.graph.input(route)];
        if !has_http_paths(route) || !listeners.contains(&None) {
            return None;
        }
        Some(listeners.iter().flatten().copied().cloned().collect())
    }

    /// Returns [`Route::readers`]. With them, a listener can refuse a denied name as it does for a
    /// direct route.
    fn readers_for_listener(&mut self, writer: &Resolved) -> Arc<[Route]> {
        if writer.draft.is_from_listener() && self.has_deny_rules {
            self.renaming_readers(writer, false, 0)
        } else {
            Arc::default()
        }
    }

    /// Returns the readers of a writer's path, each with its own. Returns none unless one of them
    /// renames messages, and all their names can be built before the writers have changed a message.
    fn renaming_readers(
        &mut self,
        writer: &Resolved,
        is_changed: bool,
        depth: usize,
    ) -> Arc<[Route]> {
        /// Ends the search in a cycle of paths, which has its own error.
        const MAX_DEPTH: usize = 4;

        if !writer.draft.has_only_readers() || depth == MAX_DEPTH {
            return Arc::default();
        }
        let is_changed = is_changed
            || writer.pipeline.is_some()
            || writer.draft.options.headers != HeaderChanges::default();
        let graph = self.graph;
        let key = (graph.output(writer, Edge::Path), is_changed, depth);
        if let Some(known) = self.known_readers.get(&key) {
            return Arc::clone(known);
        }
        let mut readers = Vec::new();
        for reader in graph.readers(writer, Edge::Path) {
            let reads_content =
                reader.route.topic.uses_headers() || reader.route.name_evaluator.is_some();
            if is_changed && reads_content {
                readers.clear();
                break;
            }
            readers.push(Route {
                readers: self.renaming_readers(reader, is_changed, depth + 1),
                ..reader.route.clone()
            });
        }
        if !readers.iter().any(Route::may_rename) {
            readers.clear();
        }
        Arc::clone(
            self.known_readers
                .entry(key)
                .or_insert_with(|| readers.into()),
        )
    }
}

/// Returns whether the topics of some of a route's messages are the paths of HTTP requests.
const fn has_http_paths(route: &Resolved) -> bool {
    route.draft.source.origin.senders.http.is_some()
}
