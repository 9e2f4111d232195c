//! The tables about all routes from which the loop detection of each is built.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::{Arc, OnceLock};

use weida_engine::adapter::GraphNode;
use weida_engine::{GatewayId, RouteId};

use super::mesh::{self, MeshFeeder};
use super::{Bridge, Outlet, Readers, RouteMark};
use crate::plan::RouteConfig;
use crate::plan::graph::{Edge, Graph};

/// The routes of a gateway, by where they read and write. Their loop guards share these tables.
#[derive(Debug)]
pub(crate) struct LoopIndex<'a> {
    pub(crate) gateway_id: GatewayId,
    pub(crate) graph: Graph<'a, RouteConfig>,
    readers: BTreeMap<&'a GraphNode, Arc<Readers>>,
    written_nodes: BTreeSet<&'a GraphNode>,
    destinations: Arc<BTreeMap<RouteMark, GraphNode>>,
    /// By junction, the routes that bring its messages into the gateway.
    entries: Vec<Arc<[RouteMark]>>,
    /// By junction, [`Bridge::exits`] of its writers.
    exits: Vec<Arc<[Arc<Outlet>]>>,
    mesh_feeders: HashMap<&'a RouteId, Arc<[MeshFeeder]>>,
}

impl<'a> LoopIndex<'a> {
    pub(crate) fn new(all: &'a [RouteConfig], gateway_id: GatewayId) -> Self {
        let marks = all
            .iter()
            .map(|route| RouteMark::new(gateway_id, &route.route.id));
        let marks = Vec::from_iter(marks);
        let mut readers = BTreeMap::<_, Readers>::new();
        let mut written_nodes = BTreeSet::new();
        let mut destinations = BTreeMap::new();
        for (route, mark) in all.iter().zip(&marks) {
            let of_node = readers.entry(&route.source.node).or_default();
            of_node.insert(*mark, route.clone());
            written_nodes.insert(&route.sink.node);
            destinations.insert(*mark, route.sink.node.clone());
        }
        readers.remove(&GraphNode::Unknown);
        written_nodes.remove(&GraphNode::Unknown);
        let graph = Graph::new(all);
        let entries = graph.entries(&Edge::OF_SENDERS, |_| true, |index| Some(marks[index]));
        let exits = graph.downstream(|_| true, |index| is_exit(&all[index]).then_some(index));
        let readers = readers.into_iter();
        let mut index = Self {
            gateway_id,
            graph,
            readers: readers
                .map(|(node, routes)| (node, Arc::new(routes)))
                .collect(),
            written_nodes,
            destinations: Arc::new(destinations),
            entries: entries.into_iter().map(Arc::from_iter).collect(),
            exits: Vec::new(),
            mesh_feeders: mesh::feeders(all, gateway_id),
        };
        let outlets = |routes: BTreeSet<usize>| {
            let routes = routes.into_iter();
            routes
                .filter_map(|route| index.outlet(&all[route]))
                .collect()
        };
        index.exits = exits.into_iter().map(outlets).collect();
        index
    }

    /// Returns whether a route writes to the source of `config`, or reads its destination.
    pub(super) fn meets_other_routes(&self, config: &RouteConfig) -> bool {
        self.written_nodes.contains(&config.source.node)
            || self.readers.contains_key(&config.sink.node)
    }

    pub(super) fn has_dead_letter_route(&self, config: &RouteConfig) -> bool {
        self.graph
            .readers(config, Edge::DeadLetters)
            .next()
            .is_some()
    }

    pub(super) fn outlet(&self, config: &RouteConfig) -> Option<Arc<Outlet>> {
        Some(Arc::new(Outlet {
            readers: Arc::clone(self.readers.get(&config.sink.node)?),
            to: config.to.clone(),
            prefixes: config.route.destination_prefixes(),
            is_read: OnceLock::new(),
        }))
    }

    pub(super) fn bridge(&self, config: &RouteConfig) -> Option<Bridge> {
        config.is_two_way.then(|| Bridge {
            mark: RouteMark::new(self.gateway_id, &config.route.id),
            source: config.source.node.clone(),
            exits: if is_exit(config) {
                Arc::from_iter(self.outlet(config))
            } else {
                Arc::clone(&self.exits[self.graph.output(config, Edge::Path)])
            },
            destinations: Arc::clone(&self.destinations),
        })
    }

    pub(super) fn entries(&self, config: &RouteConfig) -> Arc<[RouteMark]> {
        Arc::clone(&self.entries[self.graph.input(config)])
    }

    pub(super) fn mesh_feeders(&self, config: &RouteConfig) -> Arc<[MeshFeeder]> {
        let feeders = self.mesh_feeders.get(&config.route.id);
        feeders.cloned().unwrap_or_default()
    }
}

/// Returns whether `route` writes where its messages can return from. Behind a peer, this gateway's
/// own route would filter the echo before it is written.
fn is_exit(route: &RouteConfig) -> bool {
    !route.is_to_peer() && !route.sink.has_readers()
}
