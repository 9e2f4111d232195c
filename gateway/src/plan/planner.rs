//! Builds the plan of a route from the whole graph. Nothing changes a plan afterwards.

use std::collections::BTreeSet;
use std::sync::Arc;

use weida_engine::adapter::{GraphNode, HeaderChanges, LossPolicy, RouteSpec};
use weida_engine::{DeliveryClass, Route, RouteId, Template};

use super::budget::Budget;
use super::graph::Edge;
use super::resolve::Resolved;
use super::settings::MAX_PENDING_REPLIES;
use super::{OwnSource, RouteConfig, RouteScope, calls, ends, graph, otherwise, replies};

/// The enabled routes of a gateway, and what they share.
pub(super) struct Planner<'a> {
    scope: RouteScope<'a>,
    routes: &'a [Resolved],
    budget: Budget,
    /// Each pair of a source and a destination that routes connect.
    connections: BTreeSet<(&'a GraphNode, &'a GraphNode)>,
}

impl<'a> Planner<'a> {
    pub(super) fn new(scope: RouteScope<'a>, routes: &'a [Resolved]) -> Self {
        Self {
            scope,
            routes,
            budget: Budget::new(routes, scope.settings.memory_high),
            connections: routes
                .iter()
                .flat_map(|route| connections(route, routes))
                .collect(),
        }
    }

    /// Returns the plan of `resolved`.
    pub(super) fn plan(&self, resolved: &Resolved) -> RouteConfig {
        let Resolved {
            draft, templates, ..
        } = resolved;
        let options = &draft.options;
        let patience = draft.source.origin.flow.patience();
        let patience_at_readers = draft.one_way().lets_readers_keep().then_some(patience);
        let spec = RouteSpec {
            route: Route {
                readers: self.readers_for_listener(resolved),
                path_listeners: self.path_listeners(resolved),
                replies: replies::policy(draft, self.routes),
                ..resolved.route.clone()
            },
            source: draft.source.clone(),
            sink: draft.sink.clone(),
            settings: self.budget.settings(resolved, self.routes),
            loss: match options.delivery {
                Some(DeliveryClass::AtMostOnce) => LossPolicy::Accept,
                Some(DeliveryClass::AtLeastOnce) => LossPolicy::Forbid,
                None => LossPolicy::Avoid,
            },
            checks_message_size: options.max_message_bytes.is_some(),
            spools_for_other_readers: draft.spools_for_other_readers(),
            patience_at_readers,
            allows_own_window: !draft.section.has("max_in_flight"),
            ordering_key: templates.ordering_key.clone(),
            headers: options.headers.clone(),
            max_pending_replies: MAX_PENDING_REPLIES,
            is_two_way: self.is_two_way(resolved),
            reverses: self.reversed_routes(resolved),
            dead_letters_of: match &draft.own_source {
                Some(OwnSource::DeadLetters(origin)) => Some(origin.clone()),
                Some(OwnSource::Timer(_) | OwnSource::Replies(_)) | None => None,
            },
        };
        let alternatives = otherwise::alternatives(draft, self.routes);
        RouteConfig {
            request_spec: draft
                .sends_requests
                .then(|| Arc::new(calls::request_spec(&spec))),
            spec: Arc::new(spec),
            waits_for_replies: options.reply.to.is_some() && resolved.can_wait(),
            from: draft.from.clone(),
            own_source: draft.own_source.clone(),
            to: draft.to.clone(),
            delivery_limit: draft.delivery_limit(),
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
            alternatives: alternatives
                .into_iter()
                .map(|other| self.plan(other))
                .collect(),
            source_names: draft.from.iter().flat_map(ends::source_names).collect(),
            destination_label: ends::destination_label(&draft.to, draft.sink.address.as_deref()),
            weida_address: draft.to.section.text("weida").map(str::to_owned),
            section: draft.section.clone(),
        }
    }

    /// Returns whether `route` has a counterpart in the opposite direction, also where either
    /// direction leads through paths.
    fn is_two_way(&self, route: &Resolved) -> bool {
        connections(route, self.routes)
            .into_iter()
            .any(|(from, to)| {
                ![from, to].contains(&&GraphNode::Unknown) && self.connections.contains(&(to, from))
            })
    }

    /// Returns [`RouteSpec::reverses`].
    fn reversed_routes(&self, route: &Resolved) -> Vec<RouteId> {
        let is_reversed = |writer: &&Resolved| {
            route
                .draft
                .sink
                .own_path
                .or(writer.draft.source.own_path)
                .is_some()
                && matches!(writer.draft.sink.node, GraphNode::Broker(_))
                && writer.draft.sink.node == route.draft.source.node
                && is_reversal(route, writer, self.routes)
        };
        let writers = self.routes.iter().filter(is_reversed);
        writers.map(|writer| writer.draft.id.clone()).collect()
    }

    /// Returns [`Route::path_listeners`].
    fn path_listeners(&self, route: &Resolved) -> Option<Vec<Arc<str>>> {
        let has_paths = |route: &&Resolved| route.draft.source.origin.senders.http.is_some();
        let entries = graph::roots(route, self.routes, &Edge::ALL, |_| true);
        if !has_paths(&route) || entries.iter().all(has_paths) {
            return None;
        }
        let listeners = entries
            .into_iter()
            .filter(has_paths)
            .flat_map(|entry| &entry.draft.from);
        Some(listeners.map(|from| Arc::clone(&from.instance)).collect())
    }

    /// Returns [`Route::readers`]. With them, a listener can refuse a denied name as it does for a
    /// direct route.
    fn readers_for_listener(&self, writer: &Resolved) -> Vec<Route> {
        let mut rules = self.scope.acl.iter();
        if writer.draft.is_from_listener() && rules.any(|rule| !rule.deny_publish.is_empty()) {
            renaming_readers(writer, self.routes, false, 0)
        } else {
            Vec::new()
        }
    }
}

/// Returns the readers of a writer's path, each with its own. Returns none unless one of them renames
/// messages, and all their names can be built before the writers have changed a message.
fn renaming_readers(
    writer: &Resolved,
    all: &[Resolved],
    is_changed: bool,
    depth: usize,
) -> Vec<Route> {
    /// Ends the search in a cycle of paths, which has its own error.
    const MAX_DEPTH: usize = 4;

    if !writer.draft.has_only_readers() || depth == MAX_DEPTH {
        return Vec::new();
    }
    let is_changed = is_changed
        || writer.pipeline.is_some()
        || writer.draft.options.headers != HeaderChanges::default();
    let is_reader = |route: &&Resolved| writer.draft.sink.is_read_by(&route.draft.source);
    let mut readers = Vec::new();
    for reader in all.iter().filter(is_reader) {
        let reads_content =
            reader.route.topic.uses_headers() || reader.route.name_evaluator.is_some();
        if is_changed && reads_content {
            return Vec::new();
        }
        readers.push(Route {
            readers: renaming_readers(reader, all, is_changed, depth + 1),
            ..reader.route.clone()
        });
    }
    if !readers.iter().any(Route::may_rename) {
        readers.clear();
    }
    readers
}

/// Returns whether every way from `route` leads to another broker, from which `writer` gets the same
/// topics.
fn is_reversal(route: &Resolved, writer: &Resolved, all: &[Resolved]) -> bool {
    let entries = graph::entries(writer, all);
    let exits = graph::exits(route, all);
    let leads_back = |exit: &&Resolved| {
        let node = &exit.draft.sink.node;
        let is_read = |entry: &&Resolved| {
            entry.draft.source.node.is_same_node(node) && entry.route.may_read(&exit.route)
        };
        *node != route.draft.source.node && entries.iter().any(is_read)
    };
    !exits.is_empty() && exits.iter().all(leads_back)
}

/// Returns each pair of a source and a destination that `route` connects, by itself or together with
/// other routes.
fn connections<'a>(
    route: &'a Resolved,
    all: &'a [Resolved],
) -> Vec<(&'a GraphNode, &'a GraphNode)> {
    let entries = graph::entries(route, all).into_iter().chain([route]);
    let sources = BTreeSet::from_iter(entries.map(|entry| &entry.draft.source.node));
    let exits = graph::exits(route, all).into_iter().chain([route]);
    let sinks = BTreeSet::from_iter(exits.map(|exit| &exit.draft.sink.node));
    let mut pairs = Vec::new();
    for source in sources {
        pairs.extend(sinks.iter().map(|sink| (source, *sink)));
    }
    pairs
}
