//! Finds the routes that lead in opposite directions, also where they lead through paths.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use weida_engine::adapter::GraphNode;
use weida_engine::{OverlapIndex, RouteId};

use super::graph::{Edge, Graph, is_fed};
use super::resolve::Resolved;

/// A route's source and destination, each with its junction. Routes with the same ends connect the
/// same nodes.
type Ends<'a> = [(&'a GraphNode, usize); 2];

/// A path, by its junction, or else a route that has no path on the side in question.
#[derive(PartialEq, Eq, Hash)]
enum Side<'a> {
    Path(usize),
    Direct(&'a RouteId),
}

/// The ways that lead through a gateway.
pub(super) struct Bridges<'a> {
    graph: &'a Graph<'a, Resolved>,
    /// By junction, the routes that bring its messages into the gateway.
    entries: Vec<BTreeSet<usize>>,
    entry_nodes: Vec<BTreeSet<&'a GraphNode>>,
    /// By junction, the routes that take its messages out of the gateway.
    exits: Vec<BTreeSet<usize>>,
    exit_nodes: Vec<BTreeSet<&'a GraphNode>>,
    /// Each pair of a source and a destination that routes connect.
    connections: BTreeSet<(&'a GraphNode, &'a GraphNode)>,
    /// The routes that write to each broker, by the names that they write.
    writers: BTreeMap<&'a GraphNode, OverlapIndex>,
    known_two_way: BTreeMap<Ends<'a>, bool>,
    known_reversals: HashMap<(Side<'a>, Side<'a>), bool>,
}

impl<'a> Bridges<'a> {
    /// `graph` has these `routes`.
    pub(super) fn new(routes: &'a [Resolved], graph: &'a Graph<'a, Resolved>) -> Self {
        let source = |index: usize| Some(&routes[index].draft.source.node);
        let exit = |index: usize| routes[index].draft.sink.own_path.is_none().then_some(index);
        let sink = |index: usize| exit(index).map(|index| &routes[index].draft.sink.node);
        let mut bridges = Self {
            graph,
            entries: graph.entries(&[Edge::Path], |_| true, Some),
            entry_nodes: graph.entries(&[Edge::Path], |_| true, source),
            exits: graph.downstream(|_| true, exit),
            exit_nodes: graph.downstream(|_| true, sink),
            connections: BTreeSet::new(),
            writers: BTreeMap::new(),
            known_two_way: BTreeMap::new(),
            known_reversals: HashMap::new(),
        };
        let ends = BTreeSet::from_iter(routes.iter().map(|route| bridges.ends(route)));
        let connections = ends.into_iter().flat_map(|ends| bridges.connected(ends));
        bridges.connections = connections.collect();
        for (index, writer) in routes.iter().enumerate() {
            if let node @ GraphNode::Broker(_) = &writer.draft.sink.node {
                let writers = bridges.writers.entry(node).or_default();
                writer.route.index_writes(writers, index);
            }
        }
        bridges
    }

    fn ends(&self, route: &'a Resolved) -> Ends<'a> {
        [
            (&route.draft.source.node, self.graph.input(route)),
            (&route.draft.sink.node, self.graph.output(route, Edge::Path)),
        ]
    }

    /// Returns each pair of a source and a destination that a route with these `ends` connects, by
    /// itself or together with other routes.
    fn connected(&self, ends: Ends<'a>) -> Vec<(&'a GraphNode, &'a GraphNode)> {
        let [(source, input), (sink, output)] = ends;
        let mut pairs = Vec::new();
        for source in self.entry_nodes[input].iter().chain([&source]) {
            let sinks = self.exit_nodes[output].iter().chain([&sink]);
            pairs.extend(sinks.map(|sink| (*source, *sink)));
        }
        pairs
    }

    /// Returns whether `route` has a counterpart in the opposite direction.
    pub(super) fn is_two_way(&mut self, route: &'a Resolved) -> bool {
        let ends = self.ends(route);
        if let Some(known) = self.known_two_way.get(&ends) {
            return *known;
        }
        let is_two_way = self.connected(ends).into_iter().any(|(from, to)| {
            ![from, to].contains(&&GraphNode::Unknown) && self.connections.contains(&(to, from))
        });
        self.known_two_way.insert(ends, is_two_way);
        is_two_way
    }

    /// Returns [`RouteSpec::reverses`](weida_engine::adapter::RouteSpec::reverses).
    pub(super) fn reversed_routes(&mut self, route: &'a Resolved) -> Vec<RouteId> {
        let Some(writers) = self.writers.get(&route.draft.source.node) else {
            return Vec::new();
        };
        let mut candidates = BTreeSet::new();
        route.route.any_writer(writers, |index| {
            let writer = self.graph.route(index);
            let path = route.draft.sink.own_path.or(writer.draft.source.own_path);
            if path.is_some() && route.route.may_read(&writer.route) {
                candidates.insert(index);
            }
            false
        });
        let graph = self.graph;
        let writers = candidates.into_iter().map(|index| graph.route(index));
        let reversed = writers.filter(|writer| self.is_reversal(route, writer));
        reversed.map(|writer| writer.draft.id.clone()).collect()
    }

    /// Returns whether every way from `route` leads to another broker, from which `writer` gets the
    /// same topics. The source of `route` is the destination of `writer`.
    fn is_reversal(&mut self, route: &'a Resolved, writer: &'a Resolved) -> bool {
        let graph = self.graph;
        let source = &route.draft.source.node;
        let output = graph.output(route, Edge::Path);
        if route.draft.sink.node == *source || self.exit_nodes[output].contains(source) {
            return false;
        }
        let behind = match route.draft.sink.own_path {
            Some(_) => Side::Path(output),
            None => Side::Direct(&route.draft.id),
        };
        let before = if is_fed(writer, &[Edge::Path]) {
            Side::Path(graph.input(writer))
        } else {
            Side::Direct(&writer.draft.id)
        };
        let routes = |side: &Side<'_>, by_junction: &[BTreeSet<usize>], own| match side {
            Side::Path(path) => {
                Vec::from_iter(by_junction[*path].iter().map(|at| graph.route(*at)))
            }
            Side::Direct(_) => vec![own],
        };
        let known = self.known_reversals.entry((behind, before));
        *known.or_insert_with_key(|(behind, before)| {
            let exits = routes(behind, &self.exits, route);
            let entries = routes(before, &self.entries, writer);
            let leads_back = |exit: &&Resolved| {
                entries.iter().any(|entry| {
                    entry.draft.source.node.is_same_node(&exit.draft.sink.node)
                        && entry.route.may_read(&exit.route)
                })
            };
            !exits.is_empty() && exits.iter().all(leads_back)
        })
    }
}
