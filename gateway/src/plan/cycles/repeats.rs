//! Finds pairs of routes that both carry a request to the same place, where it then runs twice.

use std::collections::BTreeMap;

use weida_engine::config::Diagnostics;
use weida_engine::{OverlapIndex, report};

use super::{Hop, TopicPattern, index_levels, overlap};
use crate::plan::RouteConfig;
use crate::plan::graph::Graph;

/// The routes so far that read one source, by their patterns.
#[derive(Default)]
struct Readers {
    all: OverlapIndex,
    of_requests: OverlapIndex,
}

pub(super) fn check(routes: &[RouteConfig], graph: &Graph<'_, RouteConfig>, out: &mut Diagnostics) {
    if !routes.iter().any(|route| route.route.is_request) {
        return;
    }
    // Conditions may divide the requests among the routes.
    let unconditional = routes
        .iter()
        .filter(|route| !route.filters() && route.alternatives.is_empty());
    // A request at a weida path goes to one route only.
    let candidates = unconditional.filter(|route| route.from.is_some() && !route.is_from_peer());
    let hops = Vec::from_iter(candidates.map(|route| Hop::new(route, graph)));
    let mut by_source = BTreeMap::<_, Readers>::new();
    for (index, later) in hops.iter().enumerate() {
        let source = &later.route.source;
        let key = (&source.node, &source.place, &source.topics.prefixes);
        let readers = by_source.entry(key).or_default();
        let is_request = later.route.route.is_request;
        let patterns = Vec::from_iter(later.reads.iter().map(|read| index_levels(read)));
        let others = if is_request {
            &readers.all
        } else {
            &readers.of_requests
        };
        let found = patterns.iter().flat_map(|levels| others.find(levels));
        let earlier = found.filter(|other| repeats(&hops[*other], later)).min();
        for levels in &patterns {
            readers.all.insert(levels, index);
            if is_request {
                readers.of_requests.insert(levels, index);
            }
        }
        let Some(earlier) = earlier.map(|earlier| &hops[earlier]) else {
            continue;
        };
        report!(out, warning "W024" at later.route.section.key("from"),
            "this route and `{}` both carry a request to the same place, so it runs twice",
            earlier.route.route.name;
            help: "remove one of them, or give them different topics; a request route also carries \
                   the messages that have no reply address");
    }
}

fn repeats(one: &Hop<'_>, other: &Hop<'_>) -> bool {
    let share = |one: &[TopicPattern], other: &[TopicPattern]| {
        let is_shared = |one: &TopicPattern| other.iter().any(|other| overlap(one, other));
        one.iter().any(is_shared)
    };
    have_one_source(one.route, other.route)
        && have_one_destination(one.route, other.route)
        && share(&one.reads, &other.reads)
        && share(&one.writes, &other.writes)
}

/// Both sources have the same place and prefixes.
fn have_one_source(one: &RouteConfig, other: &RouteConfig) -> bool {
    let Some((from, other_from)) = one.from.as_ref().zip(other.from.as_ref()) else {
        return false;
    };
    let source = &one.source;
    let other = &other.source;
    source.node.is_same_node(&other.node)
        && !(source.readers_compete && other.readers_compete)
        && from.section.texts("methods") == other_from.section.texts("methods")
}

fn have_one_destination(one: &RouteConfig, other: &RouteConfig) -> bool {
    let sink = &one.sink;
    let other = &other.sink;
    let is_same_peer = sink.address.is_some() && sink.address == other.address;
    (is_same_peer || sink.node.is_same_node(&other.node))
        && sink.place == other.place
        && sink.node_template == other.node_template
}
