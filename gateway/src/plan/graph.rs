//! The graph of a gateway's routes.
//!
//! ```text
//!             path or queue            replies
//!  source ─> route ───────> route ───────────> NAME.reply
//!  timer ──> route ──┘        └──────────────> NAME.dead
//!                              dead letters
//! ```
//!
//! Each route is a vertex, also those that the gateway adds for replies, dead letters, opposite
//! directions and the peers of a path. The edges follow from the routes' ends. So they are known before
//! any route is planned, and the same functions work on the plans.
//!
//! Routes meet at *junctions*: a path, the replies of a route, or its dead letters. Each writer of a
//! junction feeds each of its readers, and thousands of both can meet at one path. So the graph stores
//! no pairs of routes, and whatever follows from other routes is computed once for each junction.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use weida_engine::RouteId;
use weida_engine::adapter::{GraphNode, OwnPath, SinkCaps, SourceCaps};

use super::OwnSource;

/// A route at any stage of planning.
pub(crate) trait Vertex {
    fn id(&self) -> &RouteId;
    fn source(&self) -> &SourceCaps;
    fn sink(&self) -> &SinkCaps;
    fn own_source(&self) -> Option<&OwnSource>;
}

/// A way in which messages pass from one route to another inside the gateway.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Edge {
    /// A published path, a queue or a durable subscription.
    Path,
    /// The replies of a route's destination, or the summaries of its readings. No route has both.
    Replies,
    DeadLetters,
}

impl Edge {
    pub(crate) const ALL: [Self; 3] = [Self::Path, Self::Replies, Self::DeadLetters];
    /// The edges over which a message keeps its sender. A reply has that of its request.
    pub(crate) const OF_SENDERS: [Self; 2] = [Self::Path, Self::Replies];

    /// Returns the kind of the edges that lead to `route`. Its source is an adapter's or a timer if
    /// there is none.
    pub(crate) fn to(route: &impl Vertex) -> Option<Self> {
        match route.own_source() {
            None => route.source().own_path.map(|_| Self::Path),
            Some(OwnSource::Timer(_)) => None,
            Some(OwnSource::Replies(_) | OwnSource::Summaries(_)) => Some(Self::Replies),
            Some(OwnSource::DeadLetters(_)) => Some(Self::DeadLetters),
        }
    }
}

/// Returns whether one of `edges` leads to `route`.
pub(crate) fn is_fed(route: &impl Vertex, edges: &[Edge]) -> bool {
    Edge::to(route).is_some_and(|edge| edges.contains(&edge))
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum JunctionName<'a> {
    Path(&'a GraphNode),
    Replies(&'a RouteId),
    DeadLetters(&'a RouteId),
}

impl<'a> JunctionName<'a> {
    fn of_path(kind: Option<OwnPath>, node: &'a GraphNode) -> Option<Self> {
        (kind.is_some() && *node != GraphNode::Unknown).then_some(Self::Path(node))
    }

    fn input(route: &'a impl Vertex) -> Option<Self> {
        match route.own_source() {
            None => Self::of_path(route.source().own_path, &route.source().node),
            Some(OwnSource::Timer(_)) => None,
            Some(OwnSource::Replies(origin) | OwnSource::Summaries(origin)) => {
                Some(Self::Replies(origin))
            }
            Some(OwnSource::DeadLetters(origin)) => Some(Self::DeadLetters(origin)),
        }
    }

    fn output(route: &'a impl Vertex, edge: Edge) -> Option<Self> {
        match edge {
            Edge::Path => Self::of_path(route.sink().own_path, &route.sink().node),
            Edge::Replies => Some(Self::Replies(route.id())),
            Edge::DeadLetters => Some(Self::DeadLetters(route.id())),
        }
    }
}

/// The indices of the routes that meet at one junction, in ascending order.
#[derive(Debug, Default)]
struct Junction {
    /// The kind of the edges from its writers to its readers.
    edge: Option<Edge>,
    writers: Vec<usize>,
    readers: Vec<usize>,
}

/// The number of a junction without routes, which stands for every one that does not exist.
const NO_JUNCTION: usize = 0;

/// Some routes and their junctions.
///
/// Routes are numbered in the order in which they were given. Junctions are numbered too, and a list
/// *by junction* has an item for each number. A method that takes a route accepts one from outside
/// the graph, such as a disabled one.
#[derive(Debug)]
pub(crate) struct Graph<'a, V> {
    routes: Vec<&'a V>,
    numbers: BTreeMap<JunctionName<'a>, usize>,
    junctions: Vec<Junction>,
}

impl<'a, V: Vertex> Graph<'a, V> {
    pub(crate) fn new(routes: impl IntoIterator<Item = &'a V>) -> Self {
        let routes = Vec::from_iter(routes);
        let mut numbers = BTreeMap::new();
        let mut junctions = vec![Junction::default()];
        for route in routes.iter().copied() {
            let input = JunctionName::input(route).zip(Edge::to(route));
            let path = JunctionName::output(route, Edge::Path).zip(Some(Edge::Path));
            for (name, edge) in input.into_iter().chain(path) {
                numbers.entry(name).or_insert_with(|| {
                    junctions.push(Junction {
                        edge: Some(edge),
                        ..Junction::default()
                    });
                    junctions.len() - 1
                });
            }
        }
        for (index, route) in routes.iter().copied().enumerate() {
            let number = |name: Option<JunctionName<'a>>| numbers.get(&name?).copied();
            if let Some(input) = number(JunctionName::input(route)) {
                junctions[input].readers.push(index);
            }
            for edge in Edge::ALL {
                if let Some(output) = number(JunctionName::output(route, edge)) {
                    junctions[output].writers.push(index);
                }
            }
        }
        Self {
            routes,
            numbers,
            junctions,
        }
    }

    pub(crate) fn route(&self, index: usize) -> &'a V {
        self.routes[index]
    }

    fn number(&self, name: Option<JunctionName<'_>>) -> usize {
        let number = name.and_then(|name| self.numbers.get(&name).copied());
        number.unwrap_or(NO_JUNCTION)
    }

    /// Returns the junction that `route` reads.
    pub(crate) fn input(&self, route: &impl Vertex) -> usize {
        self.number(JunctionName::input(route))
    }

    /// Returns the junction to which `edge` leads from `route`.
    pub(crate) fn output(&self, route: &impl Vertex, edge: Edge) -> usize {
        self.number(JunctionName::output(route, edge))
    }

    /// Returns the indices of the routes that feed `route`.
    pub(crate) fn feeder_indices(&self, route: &impl Vertex) -> &[usize] {
        &self.junctions[self.input(route)].writers
    }

    /// Returns the routes that feed `route`.
    pub(crate) fn feeders(&self, route: &impl Vertex) -> impl Iterator<Item = &'a V> {
        let indices = self.feeder_indices(route).iter();
        indices.map(|index| self.routes[*index])
    }

    /// Returns the routes that `route` feeds over `edge`.
    pub(crate) fn readers(&self, route: &impl Vertex, edge: Edge) -> impl Iterator<Item = &'a V> {
        let indices = self.junctions[self.output(route, edge)].readers.iter();
        indices.map(|index| self.routes[*index])
    }

    /// Returns the indices of the routes, so that each comes after those that feed it over `edges`.
    /// In a cycle, one has to come earlier.
    pub(crate) fn upstream_first(&self, edges: &[Edge]) -> Vec<usize> {
        let (fed, mut order): (Vec<_>, Vec<_>) =
            (0..self.routes.len()).partition(|index| is_fed(self.routes[*index], edges));
        let mut waiting = BTreeSet::from_iter(fed);
        let outputs = |index: usize| Edge::ALL.map(|edge| self.output(self.routes[index], edge));
        let mut waiting_writers = Vec::from_iter(self.junctions.iter().map(|junction| {
            let writers = junction.writers.iter();
            writers.filter(|writer| waiting.contains(writer)).count()
        }));
        // A route that writes to its own source does not wait for itself.
        let is_ready = |index: usize, waiting_writers: &[usize]| {
            let input = self.input(self.routes[index]);
            let is_own_writer = outputs(index).contains(&input);
            waiting_writers[input] <= usize::from(is_own_writer)
        };
        let mut ready = waiting.clone();
        ready.retain(|index| is_ready(*index, &waiting_writers));
        while let Some(next) = ready.pop_first().or_else(|| waiting.first().copied()) {
            waiting.remove(&next);
            order.push(next);
            for output in outputs(next) {
                waiting_writers[output] = waiting_writers[output].saturating_sub(1);
                if waiting_writers[output] > 1 {
                    continue;
                }
                for reader in self.junctions[output].readers.iter().copied() {
                    if waiting.contains(&reader) && is_ready(reader, &waiting_writers) {
                        ready.insert(reader);
                    }
                }
            }
        }
        order
    }

    /// Follows `edges` backward through the routes that `may_pass`, to the routes that bring messages
    /// into the gateway. Returns the different values of those, by junction.
    pub(crate) fn entries<T: Ord + Clone>(
        &self,
        edges: &[Edge],
        may_pass: impl Fn(&V) -> bool,
        value: impl Fn(usize) -> Option<T>,
    ) -> Vec<BTreeSet<T>> {
        let order = self.upstream_first(edges).into_iter();
        let inputs = order.map(|index| self.input(self.routes[index]));
        let step = |index: usize| {
            let route = self.routes[index];
            if !is_fed(route, edges) {
                (value(index), NO_JUNCTION)
            } else if may_pass(route) {
                (None, self.input(route))
            } else {
                (None, NO_JUNCTION)
            }
        };
        self.collect(edges, inputs, |junction| &junction.writers, step)
    }

    /// Follows paths forward through the routes that `may_pass`. Returns the different values of all
    /// routes that get the messages, by junction.
    pub(crate) fn downstream<T: Ord + Clone>(
        &self,
        may_pass: impl Fn(&V) -> bool,
        value: impl Fn(usize) -> Option<T>,
    ) -> Vec<BTreeSet<T>> {
        let order = self.upstream_first(&[Edge::Path]).into_iter().rev();
        let outputs = order.map(|index| self.output(self.routes[index], Edge::Path));
        let step = |index: usize| {
            let route = self.routes[index];
            if may_pass(route) {
                (value(index), self.output(route, Edge::Path))
            } else {
                (value(index), NO_JUNCTION)
            }
        };
        self.collect(&[Edge::Path], outputs, |junction| &junction.readers, step)
    }

    /// Searches the graph from each junction of `edges`. A `step` returns the value of a route on one
    /// `side` of a junction, and the junction beyond that route.
    ///
    /// A search ends at the junctions whose own search is complete. With the junctions in a suitable
    /// `order`, each route outside a cycle therefore takes one step.
    fn collect<T: Ord + Clone>(
        &self,
        edges: &[Edge],
        order: impl Iterator<Item = usize>,
        side: impl Fn(&Junction) -> &Vec<usize>,
        step: impl Fn(usize) -> (Option<T>, usize),
    ) -> Vec<BTreeSet<T>> {
        let mut complete = vec![None::<BTreeSet<T>>; self.junctions.len()];
        for start in order.chain(0..self.junctions.len()) {
            let edge = self.junctions[start].edge;
            if complete[start].is_some() || !edge.is_some_and(|edge| edges.contains(&edge)) {
                continue;
            }
            let mut values = BTreeSet::new();
            let mut seen = HashSet::from([start]);
            let mut unvisited = vec![start];
            while let Some(junction) = unvisited.pop() {
                if let Some(known) = &complete[junction] {
                    values.extend(known.iter().cloned());
                    continue;
                }
                for index in side(&self.junctions[junction]) {
                    let (value, next) = step(*index);
                    values.extend(value);
                    if seen.insert(next) {
                        unvisited.push(next);
                    }
                }
            }
            complete[start] = Some(values);
        }
        let sets = complete.into_iter();
        sets.map(Option::unwrap_or_default).collect()
    }
}

#[cfg(test)]
mod tests;
