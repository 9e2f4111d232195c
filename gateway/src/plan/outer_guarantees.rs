//! Derives the guarantee of a whole way, from an outer source through paths to a reader.

use std::collections::BTreeSet;

use weida_engine::DeliveryClass;

use super::RouteConfig;
use super::graph::{Edge, Graph};

/// The ways that lead to the paths of a gateway.
pub(crate) struct OuterGuarantees<'a> {
    graph: Graph<'a, RouteConfig>,
    /// By junction, the routes that bring its messages into the gateway.
    entries: Vec<BTreeSet<usize>>,
    /// Those with a way on which no route is at-most-once, if the reader keeps what has arrived.
    reliable_if_kept: Vec<BTreeSet<usize>>,
    /// The same for the other readers.
    reliable: Vec<BTreeSet<usize>>,
    /// The same for the messages of peers.
    reliable_for_peers: Vec<BTreeSet<usize>>,
}

/// The properties of a reader on which its outer guarantees depend.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct ReaderClass {
    junction: usize,
    keeps: bool,
    limit: Option<&'static str>,
    limit_for_peers: Option<&'static str>,
}

impl<'a> OuterGuarantees<'a> {
    pub(crate) fn new(routes: &'a [RouteConfig]) -> Self {
        let graph = Graph::new(routes);
        let reliable =
            |keeps| graph.entries(&[Edge::Path], |route| limit(route, keeps).is_none(), Some);
        Self {
            entries: graph.entries(&[Edge::Path], |_| true, Some),
            reliable_if_kept: reliable(true),
            reliable: reliable(false),
            reliable_for_peers: graph.entries(
                &[Edge::Path],
                |route| limit_for_peers(route).is_none(),
                Some,
            ),
            graph,
        }
    }

    pub(crate) fn class(&self, reader: &RouteConfig) -> ReaderClass {
        let keeps = reader.route.plan.keeps_unacknowledged();
        ReaderClass {
            junction: self.graph.input(reader),
            keeps,
            limit: limit(reader, keeps),
            limit_for_peers: limit_for_peers(reader),
        }
    }

    /// Returns the routes that bring messages to such a reader of a path, each with the reason why its
    /// messages are only at-most-once on that way, if they are.
    pub(crate) fn of(&self, reader: ReaderClass) -> Vec<(&'a RouteConfig, Option<&'static str>)> {
        let reliable = if reader.keeps {
            &self.reliable_if_kept[reader.junction]
        } else {
            &self.reliable[reader.junction]
        };
        let guarantee = |index: &usize| {
            let entry = self.graph.route(*index);
            let (reliable, own_limit) = if entry.is_peer_writer() {
                let reliable = &self.reliable_for_peers[reader.junction];
                (reliable, reader.limit_for_peers)
            } else {
                (reliable, reader.limit)
            };
            let between = (!reliable.contains(index)).then_some("a route between is at-most-once");
            (entry, limit(entry, reader.keeps).or(own_limit).or(between))
        };
        self.entries[reader.junction]
            .iter()
            .map(guarantee)
            .collect()
    }
}

/// Returns the reason why `route` makes a way at-most-once, if it does.
fn limit(route: &RouteConfig, reader_keeps: bool) -> Option<&'static str> {
    // Such a writer leaves it to the reader to keep what has arrived.
    let is_passed_on = route.max_wait_at_readers.is_some() && reader_keeps;
    let is_limited = route.route.delivery() == DeliveryClass::AtMostOnce && !is_passed_on;
    is_limited.then(|| route.delivery_limit.unwrap_or("as configured"))
}

/// Like [`limit`], for the messages of peers. The plan of a reader leaves those out, so only its own keys
/// and its destination limit them.
fn limit_for_peers(route: &RouteConfig) -> Option<&'static str> {
    if route.is_reader() && route.settings.own_keys.max_guarantee.resends() {
        None
    } else {
        limit(route, false)
    }
}
