//! Finds pairs of routes that both carry a request to the same place, where it then runs twice.

use weida_engine::config::Diagnostics;
use weida_engine::report;

use super::{Hop, TopicPattern, overlap};
use crate::plan::RouteConfig;

pub(super) fn check(routes: &[RouteConfig], out: &mut Diagnostics) {
    if !routes.iter().any(|route| route.route.is_request) {
        return;
    }
    // Conditions may divide the requests among the routes.
    let unconditional = routes
        .iter()
        .filter(|route| !route.filters() && route.alternatives.is_empty());
    let hops = Vec::from_iter(unconditional.map(|route| Hop::new(route, routes)));
    for (index, later) in hops.iter().enumerate() {
        let Some(earlier) = hops[..index].iter().find(|hop| repeats(hop, later)) else {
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
    (one.route.route.is_request || other.route.route.is_request)
        && have_one_source(one.route, other.route)
        && have_one_destination(one.route, other.route)
        && share(&one.reads, &other.reads)
        && share(&one.writes, &other.writes)
}

fn have_one_source(one: &RouteConfig, other: &RouteConfig) -> bool {
    let Some((from, other_from)) = one.from.as_ref().zip(other.from.as_ref()) else {
        return false;
    };
    // A request at a weida path goes to one route only.
    if one.is_from_peer() {
        return false;
    }
    let source = &one.source;
    let other = &other.source;
    source.node.is_same_node(&other.node)
        && source.place == other.place
        && source.topics.prefixes == other.topics.prefixes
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
