//! Finds the routes whose messages a route with `otherwise` leaves to them.

use std::collections::HashMap;

use serde_json::Value;
use weida_engine::config::Diagnostics;
use weida_engine::report;

use super::guarantee::RouteDraft;
use super::resolve::Resolved;

/// The keys of `from` that name or tune a subscription, but do not select its messages.
const SUBSCRIPTION_KEYS: [&str; 4] = ["qos", "consumer", "group", "subscription"];
/// The same for a source that is bound to an exchange.
const BINDING_KEYS: [&str; 2] = ["queue", "declare"];

/// What the routes with the same source have in common: whether they carry requests, and their
/// [`origin`].
pub(super) type SourceKey = (bool, Option<Value>);

pub(super) fn source_key(route: &RouteDraft) -> SourceKey {
    (route.is_request, origin(route))
}

/// Returns the routes among `all` to which those with `otherwise` may leave messages.
pub(super) fn alternatives(all: &[Resolved]) -> HashMap<SourceKey, Vec<&Resolved>> {
    let mut alternatives = HashMap::<_, Vec<_>>::new();
    for route in all.iter().filter(|route| !route.draft.options.otherwise) {
        let key = source_key(&route.draft);
        alternatives.entry(key).or_default().push(route);
    }
    alternatives
}

/// Reports each `otherwise` that has no effect, or would lose messages.
pub(super) fn check(
    all: &[Resolved],
    by_source: &HashMap<SourceKey, Vec<&Resolved>>,
    out: &mut Diagnostics,
) {
    let routes = all.iter().map(|route| &route.draft);
    for route in routes.filter(|route| route.options.otherwise) {
        let alternatives = by_source.get(&source_key(route)).map(Vec::as_slice);
        let alternatives = alternatives.unwrap_or_default();
        let location = route.section.key("otherwise");
        if alternatives.is_empty() {
            report!(out, warning "W015" at location,
                "`otherwise` has no effect: no other route has the same source";
                help: "remove it, or give another route the same `from` with other topic filters");
        } else if route.source.readers_compete
            && let Some(other) = alternatives
                .iter()
                .find(|other| competes(route, &other.draft))
        {
            report!(out, error "E031" at location,
                "this route and `{}` share one queue, so each would discard the other's messages",
                other.draft.name;
                help: "give each route its own queue, consumer or group");
        }
    }
}

/// Returns the part of a route's `from` that decides which messages its filters can match. An
/// unknown key counts, so that a message is forwarded twice rather than not at all.
fn origin(route: &RouteDraft) -> Option<Value> {
    let mut table = route.from.as_ref()?.section.to_json();
    let source = &route.source;
    let is_filter = |value: &Value| {
        let mut filters = source.topics.filters.iter().chain(&source.topics.prefixes);
        filters.any(|filter| value == filter)
    };
    let is_bound = table.get("exchange").is_some();
    table.as_object_mut()?.retain(|key, value| {
        let is_ignored = SUBSCRIPTION_KEYS.contains(&key.as_str())
            || is_bound && BINDING_KEYS.contains(&key.as_str());
        let has_filters = match value.as_array() {
            Some(values) => values.iter().all(is_filter),
            None => is_filter(value),
        };
        let names_origin = ["broker", "listener", "exchange", "stream"].contains(&key.as_str());
        names_origin || !(is_ignored || has_filters)
    });
    Some(table)
}

/// Returns whether a broker gives each message to only one of two routes whose readers can compete.
fn competes(route: &RouteDraft, other: &RouteDraft) -> bool {
    let Some((from, other)) = route.from.as_ref().zip(other.from.as_ref()) else {
        return false;
    };
    // A default queue, consumer or group belongs to one route.
    let is_named = |key| from.section.has(key);
    let has_own_queue = route.source.origin.flow.is_queue()
        && !["queue", "consumer", "group", "address"]
            .into_iter()
            .any(is_named);
    let queue = from.section.text("queue");
    let has_same_queue = route.source.origin.flow.is_queue()
        && queue.is_some()
        && queue == other.section.text("queue");
    from.section.has("broker")
        && !has_own_queue
        && (has_same_queue || from.section.to_json() == other.section.to_json())
}
