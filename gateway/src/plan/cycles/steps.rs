//! Finds the steps from route to route that can be part of a cycle.
//!
//! Thousands of writers can each feed thousands of readers. So routes are linked through their
//! patterns, and pairs of routes are listed only where those links form a cycle.
//!
//! ```text
//! route ─> a pattern that it writes ─> an overlapping pattern that routes read ─> route
//! ```

use std::collections::{BTreeMap, BTreeSet};

use weida_engine::OverlapIndex;
use weida_engine::adapter::GraphNode;

use super::{Hop, TopicPattern, index_levels, overlap};

/// The vertices to which each vertex leads. The routes come first, and then the patterns.
type Links = Vec<Vec<usize>>;

/// Returns the routes that follow each of `hops`, in ascending order. Steps that cannot be part of a
/// cycle may be missing.
pub(super) fn successors(hops: &[Hop<'_>]) -> Vec<Vec<usize>> {
    let mut links = link(hops);
    // What remains is on a cycle, or between two.
    prune(&mut links);
    let mut links = reversed(&links);
    prune(&mut links);
    let links = reversed(&links);
    let next = |vertices: &BTreeSet<usize>| {
        BTreeSet::from_iter(vertices.iter().flat_map(|vertex| &links[*vertex]).copied())
    };
    let successors = |(index, writer): (usize, &Hop<'_>)| {
        let written = next(&BTreeSet::from([index]));
        let mut readers = Vec::from_iter(next(&next(&written)));
        readers.retain(|reader| writer.forms_cycle_step(&hops[*reader]));
        readers
    };
    hops.iter().enumerate().map(successors).collect()
}

fn link(hops: &[Hop<'_>]) -> Links {
    let mut read = BTreeMap::<(&GraphNode, &TopicPattern), Vec<usize>>::new();
    let mut written = BTreeMap::<(&GraphNode, &TopicPattern), Vec<usize>>::new();
    for (index, hop) in hops.iter().enumerate() {
        for pattern in &hop.reads {
            let readers = read.entry((&hop.origin.source.node, pattern));
            readers.or_default().push(index);
        }
        if hop.may_start_cycle_step() {
            for pattern in &hop.writes {
                let writers = written.entry((&hop.route.sink.node, pattern));
                writers.or_default().push(index);
            }
        }
    }
    let mut links = vec![Vec::new(); hops.len()];
    let mut read_patterns = Vec::new();
    let mut indices = BTreeMap::<&GraphNode, OverlapIndex>::new();
    for ((node, pattern), readers) in read {
        let index = indices.entry(node).or_default();
        index.insert(&index_levels(pattern), read_patterns.len());
        read_patterns.push(pattern);
        links.push(readers);
    }
    for ((node, pattern), writers) in written {
        let Some(index) = indices.get(node) else {
            continue;
        };
        let mut found = index.find(&index_levels(pattern));
        found.retain(|number| overlap(pattern, read_patterns[*number]));
        let vertex = links.len();
        links.push(found.iter().map(|number| hops.len() + number).collect());
        for writer in writers {
            links[writer].push(vertex);
        }
    }
    links
}

/// Removes the links of the vertices to which no cycle leads.
fn prune(links: &mut Links) {
    let mut incoming = vec![0_usize; links.len()];
    for target in links.iter().flatten() {
        incoming[*target] += 1;
    }
    let mut unreached = Vec::from_iter((0..links.len()).filter(|vertex| incoming[*vertex] == 0));
    while let Some(vertex) = unreached.pop() {
        for target in std::mem::take(&mut links[vertex]) {
            incoming[target] -= 1;
            if incoming[target] == 0 {
                unreached.push(target);
            }
        }
    }
}

fn reversed(links: &Links) -> Links {
    let mut reversed = vec![Vec::new(); links.len()];
    for (vertex, targets) in links.iter().enumerate() {
        for target in targets {
            reversed[*target].push(vertex);
        }
    }
    reversed
}
