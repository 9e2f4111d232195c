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

use weida_engine::RouteId;
use weida_engine::adapter::{SinkCaps, SourceCaps};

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
    Replies,
    DeadLetters,
}

impl Edge {
    pub(super) const ALL: [Self; 3] = [Self::Path, Self::Replies, Self::DeadLetters];

    /// Returns the kind of the edges that lead to `route`. Its source is an adapter's or a timer if
    /// there is none.
    pub(super) fn to(route: &impl Vertex) -> Option<Self> {
        match route.own_source() {
            None => route.source().own_path.map(|_| Self::Path),
            Some(OwnSource::Timer(_)) => None,
            Some(OwnSource::Replies(_)) => Some(Self::Replies),
            Some(OwnSource::DeadLetters(_)) => Some(Self::DeadLetters),
        }
    }

    /// Returns the edge from one route to another, if there is one.
    pub(super) fn between(from: &impl Vertex, to: &impl Vertex) -> Option<Self> {
        let is_connected = match to.own_source() {
            None => from.sink().is_read_by(to.source()),
            Some(OwnSource::Timer(_)) => false,
            Some(OwnSource::Replies(origin) | OwnSource::DeadLetters(origin)) => {
                from.id() == origin
            }
        };
        if is_connected { Self::to(to) } else { None }
    }
}

fn is_fed(route: &impl Vertex, edges: &[Edge]) -> bool {
    Edge::to(route).is_some_and(|edge| edges.contains(&edge))
}

fn feeds<V: Vertex>(from: &V, to: &V, edges: &[Edge]) -> bool {
    Edge::between(from, to).is_some_and(|edge| edges.contains(&edge))
}

/// Returns the indices of `routes`, so that each comes after those that feed it over `edges`. In a
/// cycle, one has to come earlier.
pub(crate) fn upstream_first<V: Vertex>(routes: &[&V], edges: &[Edge]) -> Vec<usize> {
    let (mut waiting, mut order): (Vec<_>, Vec<_>) =
        (0..routes.len()).partition(|index| is_fed(routes[*index], edges));
    while !waiting.is_empty() {
        let is_next = |index: &usize| {
            let mut others = waiting.iter().filter(|other| *other != index);
            !others.any(|other| feeds(routes[*other], routes[*index], edges))
        };
        let next = waiting.iter().position(is_next).unwrap_or(0);
        order.push(waiting.remove(next));
    }
    order
}

/// Returns the routes that bring the messages of `route` into the gateway. That is `route` itself,
/// unless it reads a path.
pub(super) fn entries<'a, V: Vertex>(route: &'a V, all: &'a [V]) -> Vec<&'a V> {
    roots(route, all, &[Edge::Path], |_| true)
}

/// Like [`entries`], but also follows replies back to their requests, whose sender they keep.
pub(crate) fn senders<'a, V: Vertex>(route: &'a V, all: &'a [V]) -> Vec<&'a V> {
    roots(route, all, &[Edge::Path, Edge::Replies], |_| true)
}

/// Follows `edges` backward through the routes that `may_pass`, and returns the routes where they end.
pub(super) fn roots<'a, V: Vertex>(
    route: &'a V,
    all: &'a [V],
    edges: &[Edge],
    may_pass: impl Fn(&V) -> bool,
) -> Vec<&'a V> {
    if !is_fed(route, edges) {
        return vec![route];
    }
    let is_open = |to: &V| is_fed(to, edges) && may_pass(to);
    let mut reached = reach(route, all, is_open, |to, from| feeds(from, to, edges));
    reached.retain(|route| !is_fed(*route, edges));
    reached
}

/// Returns the routes that take the messages of `route` out of the gateway.
pub(super) fn exits<'a, V: Vertex>(route: &'a V, all: &'a [V]) -> Vec<&'a V> {
    if route.sink().own_path.is_none() {
        return vec![route];
    }
    let mut reached = downstream(route, all);
    reached.retain(|route| route.sink().own_path.is_none());
    reached
}

/// Returns the routes that get the messages of `route` through one or more paths.
pub(crate) fn downstream<'a, V: Vertex>(route: &'a V, all: &'a [V]) -> Vec<&'a V> {
    let is_open = |from: &V| from.sink().own_path.is_some();
    reach(route, all, is_open, |from, to| {
        feeds(from, to, &[Edge::Path])
    })
}

/// Takes every step that `is_next` allows from `start` and from each further route that `is_open`.
/// Returns the routes that it reaches.
fn reach<'a, V>(
    start: &'a V,
    all: &'a [V],
    is_open: impl Fn(&V) -> bool,
    is_next: impl Fn(&V, &V) -> bool,
) -> Vec<&'a V> {
    let mut is_seen = vec![false; all.len()];
    let mut reached = Vec::new();
    let mut unvisited = vec![start];
    while let Some(route) = unvisited.pop() {
        if !is_open(route) {
            continue;
        }
        for (next, is_seen) in all.iter().zip(&mut is_seen) {
            if *is_seen || !is_next(route, next) {
                continue;
            }
            *is_seen = true;
            reached.push(next);
            unvisited.push(next);
        }
    }
    reached
}
