use std::cell::Cell;

use weida_engine::WEIDA;

use super::*;

struct Plain(RouteId, SourceCaps, SinkCaps);

impl Vertex for Plain {
    fn id(&self) -> &RouteId {
        &self.0
    }

    fn source(&self) -> &SourceCaps {
        &self.1
    }

    fn sink(&self) -> &SinkCaps {
        &self.2
    }

    fn own_source(&self) -> Option<&OwnSource> {
        None
    }
}

/// Returns a route between two numbered paths. `None` is outside the gateway.
fn route(from: Option<usize>, to: Option<usize>) -> Plain {
    let node = |path: usize| GraphNode::Local(path.to_string());
    let mut source = SourceCaps::new(&WEIDA);
    source.own_path = from.and(Some(OwnPath::Published));
    source.node = from.map_or(GraphNode::Unknown, node);
    let mut sink = SinkCaps::new(&WEIDA);
    sink.own_path = to.and(Some(OwnPath::Published));
    sink.node = to.map_or(GraphNode::Unknown, node);
    Plain(RouteId::new("r"), source, sink)
}

#[test]
fn search_takes_one_step_for_each_route() {
    const SIZE: usize = 500;

    let links = (0..SIZE)
        .rev()
        .map(|path| route(Some(path), Some(path + 1)));
    let writers = (0..SIZE).map(|_| route(None, Some(0)));
    let readers = (0..SIZE).map(|_| route(Some(SIZE), None));
    let routes = Vec::from_iter(readers.chain(links).chain(writers));
    let graph = Graph::new(&routes);
    let passes = Cell::new(0);
    let may_pass = |_: &Plain| {
        passes.set(passes.get() + 1);
        true
    };
    let entries = graph.entries(&[Edge::Path], may_pass, |index| Some(index % 2));
    assert_eq!(entries[graph.input(&routes[0])], BTreeSet::from([0, 1]));
    assert_eq!(passes.take(), SIZE);
    let behind = graph.downstream(may_pass, |index| Some(index / SIZE));
    let first_path = graph.output(&routes[2 * SIZE], Edge::Path);
    assert_eq!(behind[first_path], BTreeSet::from([0, 1]));
    assert_eq!(passes.take(), 2 * SIZE);
}

#[test]
fn every_junction_of_a_cycle_has_all_entries() {
    let routes = [
        route(Some(1), Some(2)),
        route(Some(2), Some(1)),
        route(None, Some(1)),
        route(None, Some(2)),
    ];
    let graph = Graph::new(&routes);
    let entries = graph.entries(&[Edge::Path], |_| true, Some);
    for reader in &routes[..2] {
        assert_eq!(entries[graph.input(reader)], BTreeSet::from([2, 3]));
    }
    assert_eq!(graph.upstream_first(&[Edge::Path]), [2, 3, 0, 1]);
}

#[test]
fn route_that_feeds_itself_comes_before_the_other_readers() {
    let routes = [
        route(Some(1), None),
        route(Some(1), Some(1)),
        route(Some(0), Some(1)),
    ];
    assert_eq!(Graph::new(&routes).upstream_first(&[Edge::Path]), [2, 1, 0]);
}
