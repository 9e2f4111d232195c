//! The default `pattern` of an end at a path, which depends on the other routes.
//!
//! A route is a reader of its path (`subscribe`), unless it is the only route there and takes every
//! message. Peers then push straight into it (`pull`), and get its destination's own answer.
//!
//! If one writer gives a path durable subscriptions, they get the messages of all its writers.

use std::collections::{HashMap, HashSet};

use weida_engine::config::Section;

use super::RouteScope;

/// The keys of a route's destinations.
const DESTINATIONS: [&str; 3] = ["to", "reply.to", "dead_letter.to"];

/// Returns the `[[route]]` tables, with `pattern = "subscribe"` in each reader that has no pattern, and
/// `"subscriptions"` in each such writer of a durable path.
pub(super) fn with_default_patterns(scope: RouteScope<'_>) -> Vec<Section> {
    let routes = scope.root.sections("route");
    let users = PathUsers::new(&routes, scope);
    let complete = |route: &Section| {
        let mut completed = if users.is_reader(route) {
            route.with_text("from", "pattern", "subscribe")
        } else {
            route.clone()
        };
        for key in DESTINATIONS {
            let is_durable = own_path(route, key).is_some_and(|path| users.durable.contains(path));
            if is_durable && !route.has(&format!("{key}.pattern")) {
                completed = completed.with_text(key, "pattern", "subscriptions");
            }
        }
        completed
    };
    routes.iter().map(complete).collect()
}

/// What the enabled routes do at the gateway's paths.
#[derive(Default)]
struct PathUsers<'a> {
    published: HashSet<&'a str>,
    /// Those among them with durable subscriptions.
    durable: HashSet<&'a str>,
    /// The paths that routes serve with another pattern, such as a queue.
    served: HashSet<&'a str>,
    /// The number of routes that would get what peers push to each path.
    receivers: HashMap<&'a str, usize>,
    has_listener: bool,
}

impl<'a> PathUsers<'a> {
    fn new(routes: &'a [Section], scope: RouteScope<'_>) -> Self {
        // A listener with an error counts too, so that it causes no further ones.
        let listeners = scope.root.sections("listener");
        let mut users = Self {
            has_listener: (listeners.iter()).any(|table| table.text("protocol") == Some("weida")),
            ..Self::default()
        };
        for route in routes.iter().filter(|route| is_enabled(route)) {
            for key in ["to", "reply.to"] {
                let paths = match route.text(&format!("{key}.pattern")) {
                    None | Some("publish" | "subscriptions") => &mut users.published,
                    Some(_) => &mut users.served,
                };
                paths.extend(own_path(route, key));
            }
            let durable = DESTINATIONS.map(|key| durable_path(route, key));
            users.durable.extend(durable.into_iter().flatten());
            let Some(path) = own_path(route, "from") else {
                continue;
            };
            let subscribes = route.text("from.pattern") == Some("subscribe");
            let is_named = scope.peers.publish.naming_rule(path).is_some();
            if lacks_pattern(route) || (subscribes && is_named) {
                *users.receivers.entry(path).or_default() += 1;
            }
        }
        users
    }

    fn is_reader(&self, route: &Section) -> bool {
        let Some(path) = own_path(route, "from") else {
            return false;
        };
        let is_alone = self.receivers.get(path).is_none_or(|count| *count == 1);
        let can_pull = self.has_listener && is_alone && !route.has("from.topic");
        // Such a route takes what peers send to the path, as one into a queue does.
        let is_inlet = durable_path(route, "to") == Some(path);
        lacks_pattern(route)
            && !is_inlet
            && (self.published.contains(path) || !(can_pull || self.served.contains(path)))
    }
}

fn own_path<'a>(route: &'a Section, key: &str) -> Option<&'a str> {
    let address = route.text(&format!("{key}.weida"))?;
    address.starts_with('/').then_some(address)
}

fn durable_path<'a>(route: &'a Section, key: &str) -> Option<&'a str> {
    match route.text(&format!("{key}.pattern")) {
        Some("subscriptions") => own_path(route, key),
        _ => None,
    }
}

fn lacks_pattern(route: &Section) -> bool {
    !route.has("from.pattern") && !route.has("from.subscription")
}

fn is_enabled(route: &Section) -> bool {
    // An environment variable sets the key as text.
    route.text("enabled") != Some("false") && route.to_json()["enabled"] != false
}
