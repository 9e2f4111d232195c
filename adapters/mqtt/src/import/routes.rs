//! Writes the routes between the listener groups and the bridges.
//!
//! Mosquitto forwards a message from one bridge to another. In the gateway, a message that a route
//! delivers to a listener enters no further route, so every pair of ends gets routes of its own.

use weida_engine::adapter::import::{Conversion, Table};

use super::bridges::{Bridge, BridgeTopic};
use super::filters::intersection;
use super::listeners::Group;

/// The source or destination of routes.
#[derive(Debug, Clone, Copy)]
enum End<'a> {
    /// A group, by the name of one of its listeners.
    Group(&'a str),
    Bridge(&'a Bridge),
}

/// The filters that one route carries.
#[derive(Debug)]
struct PlannedRoute {
    filters: Vec<String>,
    template: Option<String>,
    shared: Option<String>,
    qos: u8,
}

impl<'a> End<'a> {
    fn reference(self) -> (&'static str, &'a str) {
        match self {
            Self::Group(listener) => ("listener", listener),
            Self::Bridge(bridge) => ("broker", &bridge.name),
        }
    }

    /// Returns the `topic` lines for one direction. A group has one `None`, for all topics.
    fn topics(self, is_selected: fn(&BridgeTopic) -> bool) -> Vec<Option<&'a BridgeTopic>> {
        let Self::Bridge(Bridge { topics, .. }) = self else {
            return vec![None];
        };
        topics
            .iter()
            .filter(|topic| is_selected(topic))
            .map(Some)
            .collect()
    }
}

/// Writes all routes. `had_sessions` is whether Mosquitto kept its sessions across a restart.
pub(super) fn convert(
    groups: &[Group],
    bridges: &[Bridge],
    had_sessions: bool,
    out: &mut Conversion,
) {
    // A route reads only the clients of the listener that it names, but delivers to the group.
    let listeners = groups.iter().map(|group| {
        let names = group.listeners.iter().map(String::as_str);
        names.map(End::Group).collect()
    });
    let bridges = bridges.iter().map(|bridge| vec![End::Bridge(bridge)]);
    let nodes: Vec<Vec<End<'_>>> = listeners.chain(bridges).collect();
    for (index, sources) in nodes.iter().enumerate() {
        let others = nodes
            .iter()
            .enumerate()
            .filter(|(other, _)| *other != index);
        let sinks = others.filter_map(|(_, ends)| ends.first().copied());
        for (from, to) in sinks.flat_map(|to| sources.iter().map(move |&from| (from, to))) {
            for route in plan(from, to, out) {
                write(from, to, &route, had_sessions, out);
            }
        }
    }
}

fn plan(from: End<'_>, to: End<'_>, out: &mut Conversion) -> Vec<PlannedRoute> {
    let mut routes: Vec<PlannedRoute> = Vec::new();
    for inward in from.topics(|topic| topic.is_in) {
        for outward in to.topics(|topic| topic.is_out) {
            let Some((filter, target)) = filters(inward, outward) else {
                continue;
            };
            let lines = || inward.iter().chain(&outward);
            let qos = lines().map(|topic| topic.qos).min().unwrap_or(2);
            // A route publishes to a reserved name only if its template spells it out.
            let template = (filter != target || target.starts_with('$')).then(|| template(&target));
            let shared = inward.and_then(|topic| topic.shared.clone());
            let is_same = |route: &PlannedRoute| {
                route.qos == qos && route.template == template && route.shared == shared
            };
            // Only filters that need no template share a route.
            let index = routes
                .iter()
                .position(|route| is_same(route) && template.is_none());
            let others = routes
                .iter()
                .enumerate()
                .filter(|(other, _)| Some(*other) != index);
            let mut others = others.flat_map(|(_, route)| &route.filters);
            if let Some(other) = others.find(|other| intersection(other, &filter).is_some()) {
                let message = format!(
                    "a message that matches both {other:?} and {filter:?} is forwarded twice; make \
                     the topics disjoint"
                );
                out.notes
                    .extend(lines().last().map(|topic| topic.origin.note(message)));
            }
            match index.map(|index| &mut routes[index].filters) {
                Some(filters) if filters.contains(&filter) => {}
                Some(filters) => filters.push(filter),
                None => routes.push(PlannedRoute {
                    filters: vec![filter],
                    template,
                    shared,
                    qos,
                }),
            }
        }
    }
    routes
}

/// Returns the topics that both lines select, as a filter at the source and at the destination.
fn filters(
    inward: Option<&BridgeTopic>,
    outward: Option<&BridgeTopic>,
) -> Option<(String, String)> {
    let local = match (inward, outward) {
        (Some(inward), Some(outward)) => intersection(&inward.local, &outward.local)?,
        (Some(topic), None) | (None, Some(topic)) => topic.local.clone(),
        (None, None) => "#".to_owned(),
    };
    let at = |topic: Option<&BridgeTopic>| match topic {
        Some(topic) => topic.to_remote(&local),
        None => Some(local.clone()),
    };
    at(inward).zip(at(outward))
}

/// Replaces the wildcards of a filter with the placeholders for what they match.
fn template(filter: &str) -> String {
    let mut wildcards = 0;
    let levels = filter.split('/').map(|level| match level {
        "#" => "{rest}".to_owned(),
        "+" => {
            wildcards += 1;
            format!("{{{wildcards}}}")
        }
        _ => level.replace('{', "{{").replace('}', "}}"),
    });
    levels.collect::<Vec<_>>().join("/")
}

fn write(
    from: End<'_>,
    to: End<'_>,
    route: &PlannedRoute,
    had_sessions: bool,
    out: &mut Conversion,
) {
    let (from_key, from_name) = from.reference();
    let (to_key, to_name) = to.reference();
    let mut source = Table::default();
    let mut sink = Table::default();
    source.text(from_key, from_name);
    match &route.filters[..] {
        [filter] => source.text("topic", filter),
        filters => source.list("topic", filters),
    };
    if let Some(name) = &route.shared {
        source.text("shared", name);
    }
    sink.text(to_key, to_name);
    if let Some(template) = &route.template {
        sink.text("topic", template);
    }
    let name = out.unique_name(&format!("{from_name}-to-{to_name}"));
    let mut table = Table::default();
    table.text("name", &name);
    table.set("from", source.set("qos", route.qos));
    table.set("to", sink.set("qos", route.qos));
    match (from, to) {
        (_, End::Bridge(bridge)) => {
            // A route spools QoS 1 and 2 by default, so this only adds QoS 0.
            if bridge.queues_qos0 {
                table.text("overflow", "spill");
            }
            if !bridge.keeps_retain {
                table.text("retain", "strip");
            }
        }
        (End::Group(..), End::Group(..)) => {
            table.set("allow_cycle", true);
        }
        (End::Bridge(bridge), End::Group(..)) => {
            // The remote broker sends its queue at once, but the subscriptions for which Mosquitto
            // would have kept these messages are gone until each device has subscribed again.
            if had_sessions && route.qos > 0 {
                table.text("on_unroutable", "retry");
                out.notes.push(bridge.origin.note(format!(
                    "route `{name}` keeps each message until it has a subscriber; change its \
                     `on_unroutable` to \"drop\" once every device has subscribed again"
                )));
            }
        }
    }
    out.tables.push(("[[route]]", table));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn intersection_matches_what_both_filters_match() {
        for (one, other, expected) in [
            ("#", "a/+", Some("a/+")),
            ("a/#", "+/b/#", Some("a/b/#")),
            ("a/#", "a", Some("a")),
            ("+/b", "a/+", Some("a/b")),
            ("a/+", "a", None),
            ("a/#", "b/#", None),
            ("#", "$SYS/x", None),
        ] {
            assert_eq!(intersection(one, other).as_deref(), expected);
            assert_eq!(intersection(other, one).as_deref(), expected);
        }
    }
}
