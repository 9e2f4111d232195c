//! The parts of each route's rules that follow from the other routes.

use std::collections::BTreeSet;
use std::sync::Arc;

use weida_engine::GatewayId;
use weida_engine::adapter::AnyEnd;
use weida_expr::Pipeline;

use super::loops::LoopIndex;
use crate::plan::RouteConfig;
use crate::plan::graph::{self, Edge};

/// Tables about all routes of a gateway. They are built once, and the routes share them.
#[derive(Debug)]
pub(crate) struct Neighbors<'a> {
    pub(super) loops: LoopIndex<'a>,
    /// By junction, the outer sources of its messages.
    sources: Vec<Arc<[AnyEnd]>>,
    /// By junction, whether a route behind it reads `query`.
    is_query_read: Vec<bool>,
    /// By junction, the expressions behind it that read `claims`.
    claim_readers: Vec<Arc<[Arc<Pipeline>]>>,
}

impl<'a> Neighbors<'a> {
    pub(crate) fn new(all: &'a [RouteConfig], gateway_id: GatewayId) -> Self {
        let loops = LoopIndex::new(all, gateway_id);
        let graph = &loops.graph;
        let readers_of = |variable: &'static str| {
            let reads = |index: &usize| {
                let pipeline = all[*index].pipeline.as_ref();
                pipeline.is_some_and(|pipeline| pipeline.reads(variable))
            };
            let readers = graph.downstream(|_| true, |index| Some(index).filter(reads));
            readers.into_iter()
        };
        let sources = |routes: BTreeSet<usize>| {
            let routes = routes.into_iter();
            routes.filter_map(|route| all[route].from.clone()).collect()
        };
        let pipelines = |routes: BTreeSet<usize>| {
            let routes = routes.into_iter();
            routes
                .filter_map(|route| all[route].pipeline.clone())
                .collect()
        };
        let entries = graph.entries(&Edge::OF_SENDERS, |_| true, Some);
        Self {
            sources: entries.into_iter().map(sources).collect(),
            is_query_read: readers_of("query")
                .map(|routes| !routes.is_empty())
                .collect(),
            claim_readers: readers_of("claims").map(pipelines).collect(),
            loops,
        }
    }

    /// Returns the outer sources of the messages of `route`.
    pub(crate) fn sources(&self, route: &RouteConfig) -> Arc<[AnyEnd]> {
        if graph::is_fed(route, &Edge::OF_SENDERS) {
            Arc::clone(&self.sources[self.loops.graph.input(route)])
        } else {
            route.from.iter().cloned().collect()
        }
    }

    /// Returns whether a route behind the path of `writer` reads `query`.
    pub(super) fn is_query_read(&self, writer: &RouteConfig) -> bool {
        self.is_query_read[self.loops.graph.output(writer, Edge::Path)]
    }

    /// Returns the expressions that read `claims` behind the path of `writer`.
    pub(super) fn claim_readers(&self, writer: &RouteConfig) -> Arc<[Arc<Pipeline>]> {
        Arc::clone(&self.claim_readers[self.loops.graph.output(writer, Edge::Path)])
    }
}
