//! Finds cycles among routes, and routes that repeat messages.
//!
//! Route B follows route A if B's source may receive the messages that A writes to its destination.
//! Cycles through a broker are normal for a two-way bridge, and loop detection breaks them at run
//! time.

mod repeats;
mod steps;

use std::collections::{HashMap, VecDeque};

use weida_engine::adapter::{GraphNode, Spread};
use weida_engine::config::Diagnostics;
use weida_engine::{Template, TopicSyntax, report};

use super::RouteConfig;
use super::graph::Graph;
use super::resolve::Resolved;
use super::templates::replace_wildcards;

/// One level of a topic pattern.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Level {
    Literal(String),
    Any,
    Rest,
}

type TopicPattern = Vec<Level>;

/// A route, with the topics that it reads and writes.
struct Hop<'a> {
    route: &'a RouteConfig,
    /// The route whose source supplies the messages. This is `route` itself, unless `route` carries
    /// another route's dead letters, replies or summaries.
    origin: &'a RouteConfig,
    reads: Vec<TopicPattern>,
    writes: Vec<TopicPattern>,
}

/// Reports cycles, and routes that publish messages where they came from.
pub(super) fn check(routes: &[RouteConfig], resolved: &[Resolved], out: &mut Diagnostics) {
    let checked = routes
        .iter()
        .zip(resolved)
        .filter(|(_, resolved)| !resolved.draft.options.allow_cycle);
    let graph = Graph::new(routes);
    let hops: Vec<Hop<'_>> = checked.map(|(route, _)| Hop::new(route, &graph)).collect();
    for writer in &hops {
        if writer.route.replies_of().is_some() && republishes_unchanged(writer.origin, writer.route)
        {
            let key = writer.route.sink.template_key;
            report!(out, error "E039" at writer.route.to.section.location(),
                "the replies would go to the broker and {key} that their requests came from";
                help: "set another `{key}` in `reply.to`, such as \"reply{}{{topic}}\"",
                writer.route.sink.syntax.separator());
        } else if writer.route.summaries_of().is_some()
            && republishes_unchanged(writer.origin, writer.route)
        {
            let key = writer.route.sink.template_key;
            report!(out, error "E039" at writer.route.to.section.location(),
                "the summaries would go to the broker and {key} that their readings came from";
                help: "set another `{key}` in `to`, such as \"summary{}{{topic}}\"",
                writer.route.sink.syntax.separator());
        } else if republishes_unchanged(writer.route, writer.route) {
            let to = &writer.route.to;
            let key = writer.route.sink.template_key;
            report!(out, warning "W024" at to.section.location(),
                "this route publishes messages to the broker and {key} that they came from, so \
                 subscribers receive them twice";
                help: "set another `{key}` in `to`, such as \"copy{}{{topic}}\", or add \
                       `allow_cycle = true` to the route", writer.route.sink.syntax.separator());
        } else if gets_only_echoes(writer.route, &graph) {
            let key = writer.route.sink.template_key;
            report!(out, warning "W024" at writer.route.to.section.location(),
                "this route would return messages to the broker and {key} that they came from, so \
                 it filters them as echoes";
                help: "set another `{key}` in `to`, such as \"copy{}{{topic}}\"",
                writer.route.sink.syntax.separator());
        }
    }
    repeats::check(routes, &graph, out);
    for cycle in find_cycles(&steps::successors(&hops)) {
        let name = |index: &usize| hops[*index].route.route.name.as_str();
        let names: Vec<&str> = cycle.iter().chain(&cycle[..1]).map(name).collect();
        let last = cycle.iter().max().map_or(0, |index| *index);
        report!(out, error "E039" at hops[last].route.section.location(),
            "these routes form a cycle: {}", names.join(" -> ");
            help: "change a topic so that the routes do not read each other's messages, or add \
                   `allow_cycle = true` to one of them");
    }
}

/// Returns whether `reader` leads back to where all writers of its path get their messages.
fn gets_only_echoes(reader: &RouteConfig, graph: &Graph<'_, RouteConfig>) -> bool {
    let mut writers = graph.feeders(reader).peekable();
    let is_returned = |writer: &RouteConfig| {
        let keeps_names = writer.route.keeps_names() && reader.route.keeps_names();
        (keeps_names || reader.route.topic.is_static()) && republishes_unchanged(writer, reader)
    };
    reader.source.own_path.is_some() && writers.peek().is_some() && writers.all(is_returned)
}

/// Returns whether `route` writes messages to the broker and topic from which `entry` has read them.
/// Where that is a cycle error, returns `false`.
fn republishes_unchanged(entry: &RouteConfig, route: &RouteConfig) -> bool {
    let source = &entry.source;
    let sink = &route.sink;
    let template = &route.route.topic;
    let Some(from) = &entry.from else {
        return false;
    };
    // A Kafka source has topics, but no filters.
    let mut filters = from.section.texts("topic");
    filters.extend(source.topics.filters.iter().map(String::as_str));
    let is_kept =
        |filter| replace_wildcards(filter, [source.topics.syntax; 2]) == template.as_str();
    matches!(sink.node, GraphNode::Broker(_))
        && sink.node == source.node
        && (!sink.rejects_cycles || subscribes_to_exchange(entry))
        && sink.place.exchange() == source.place.exchange()
        && from.section.text("bucket") == route.to.section.text("bucket")
        && (template.is_identity() || filters.into_iter().any(is_kept))
}

/// Returns whether `route` reads an exchange without naming a queue. It then gets a copy of each
/// message, like the subscriber of a topic.
fn subscribes_to_exchange(route: &RouteConfig) -> bool {
    let from = route.from.as_ref();
    route.source.place.exchange().is_some() && from.is_some_and(|from| !from.section.has("queue"))
}

/// Returns cycles that have no route in common. Each is the shortest path from its first route back
/// to that route.
fn find_cycles(successors: &[Vec<usize>]) -> Vec<Vec<usize>> {
    let mut cycles: Vec<Vec<usize>> = Vec::new();
    let mut is_done = vec![false; successors.len()];
    for start in 0..successors.len() {
        if is_done[start] {
            continue;
        }
        let mut previous = HashMap::new();
        let mut queue = VecDeque::from([start]);
        while let Some(current) = queue.pop_front() {
            if successors[current].contains(&start) {
                let path = std::iter::successors(Some(current), |step| previous.get(step).copied());
                let mut cycle: Vec<usize> = path.collect();
                cycle.reverse();
                cycle.iter().for_each(|step| is_done[*step] = true);
                cycles.push(cycle);
                break;
            }
            for &next in successors[current].iter().filter(|next| !is_done[**next]) {
                previous.entry(next).or_insert_with(|| {
                    queue.push_back(next);
                    current
                });
            }
        }
        is_done[start] = true;
    }
    cycles
}

impl<'a> Hop<'a> {
    fn new(route: &'a RouteConfig, graph: &Graph<'a, RouteConfig>) -> Self {
        let origin = match route.own_source {
            Some(_) => graph.feeders(route).next().unwrap_or(route),
            None => route,
        };
        let parse = |filter: &String| parse_filter(filter, origin.source.topics.syntax);
        let mut reads: Vec<_> = origin.source.topics.filters.iter().map(parse).collect();
        if reads.is_empty() {
            reads.push(vec![Level::Rest]);
        }
        let template = route.sink.template.as_deref().unwrap_or("{topic}");
        let write = |read: &TopicPattern| render(template, read, route.sink.syntax);
        let writes = reads.iter().map(write).collect();
        Self {
            route,
            origin,
            reads,
            writes,
        }
    }

    /// Returns whether a step from this route can count toward a cycle error.
    fn may_start_cycle_step(&self) -> bool {
        match self.route.sink.node {
            GraphNode::Broker(_) => self.route.sink.rejects_cycles,
            GraphNode::Local(_) => true,
            GraphNode::Unknown => false,
        }
    }

    /// Given that this route [may start one](Self::may_start_cycle_step) and `reader` follows it,
    /// returns whether this step counts toward a cycle error.
    /// A step through a broker counts only if the destination rejects cycles, and the reader names a
    /// queue or address that gets a topic which this route writes.
    fn forms_cycle_step(&self, reader: &Self) -> bool {
        let sink = &self.route.sink;
        let source = &reader.origin.source;
        if !matches!(sink.node, GraphNode::Broker(_)) {
            return true;
        }
        if subscribes_to_exchange(reader.origin) {
            return false;
        }
        let from = reader.route.from.as_ref();
        let subscriptions = from.and_then(|from| from.subscriptions(source, &self.route.to));
        let is_fixed = self.route.route.topic.is_static() || sink.spread == Spread::Fixed;
        let topic_selects_queue = sink.place.exchange() == Some("");
        let is_written = |filter: &String| {
            let read = parse_filter(filter, source.topics.syntax);
            self.writes.iter().any(|written| intersect(written, &read))
        };
        // If each message's topic selects the queue, a topic that happens to equal a queue name is
        // not a cycle in the configuration.
        (is_fixed || !topic_selects_queue)
            && subscriptions.is_some_and(|found| found.filters.iter().any(is_written))
    }
}

/// Returns the levels of `pattern` for an [`OverlapIndex`](weida_engine::OverlapIndex).
fn index_levels(pattern: &[Level]) -> Vec<Option<&str>> {
    let mut levels = Vec::new();
    for level in pattern {
        match level {
            Level::Literal(text) => levels.push(Some(text.as_str())),
            Level::Any => levels.push(None),
            Level::Rest => break,
        }
    }
    levels
}

fn literal(text: &str, syntax: &TopicSyntax) -> Level {
    let mut decoded = String::new();
    syntax.decode(text, &mut decoded);
    Level::Literal(decoded)
}

/// Parses a filter. Literal levels are decoded, so that patterns of different syntaxes can be
/// compared.
fn parse_filter(filter: &str, syntax: &TopicSyntax) -> TopicPattern {
    let [one, rest] = syntax.wildcards();
    let level = |text| match Some(text) {
        wildcard if wildcard == rest => Level::Rest,
        wildcard if wildcard == one => Level::Any,
        _ => literal(text, syntax),
    };
    syntax.split(filter).map(level).collect()
}

/// Returns a pattern that matches every topic that `template` can produce from a topic that matches
/// `read`.
fn render(template: &str, read: &[Level], syntax: &TopicSyntax) -> TopicPattern {
    let mut levels = Vec::new();
    let mut in_placeholder = false;
    let is_separator = |symbol: char| {
        in_placeholder = symbol == '{' || in_placeholder && symbol != '}';
        symbol == syntax.separator() && !in_placeholder
    };
    for segment in template.split(is_separator) {
        match segment {
            "{topic}" => levels.extend(read.iter().cloned()),
            text if Template::is_multi_level(text) => levels.push(Level::Rest),
            text if text.contains('{') => levels.push(Level::Any),
            text => levels.push(literal(text, syntax)),
        }
    }
    if let Some(index) = levels.iter().position(|level| *level == Level::Rest) {
        levels.truncate(index + 1);
    }
    levels
}

/// Returns whether some topic matches both patterns. A leading wildcard does not match a level that
/// starts with `$`.
fn overlap(one: &[Level], other: &[Level]) -> bool {
    let excludes_system_topic = |system: &[Level], wildcard: &[Level]| {
        matches!(system.first(), Some(Level::Literal(text)) if text.starts_with('$'))
            && matches!(wildcard.first(), Some(Level::Any | Level::Rest))
    };
    !excludes_system_topic(one, other)
        && !excludes_system_topic(other, one)
        && intersect(one, other)
}

fn intersect(one: &[Level], other: &[Level]) -> bool {
    match (one, other) {
        ([Level::Rest, ..], _) | (_, [Level::Rest, ..]) | ([], []) => true,
        ([], _) | (_, []) => false,
        ([Level::Literal(a), one @ ..], [Level::Literal(b), other @ ..]) => {
            a == b && intersect(one, other)
        }
        ([_, one @ ..], [_, other @ ..]) => intersect(one, other),
    }
}

#[cfg(test)]
mod tests {
    use weida_engine::WEIDA;

    use super::*;

    const SLASHES: TopicSyntax = TopicSyntax::new('/').single_level("+").multi_level("#");

    fn pattern(filter: &str) -> TopicPattern {
        parse_filter(filter, &SLASHES)
    }

    #[test]
    fn overlap_is_symmetric_and_exact() {
        for (one, other, expected) in [
            ("#", "a/b", true),
            ("a/#", "a", true),
            ("a/#", "b/#", false),
            ("+/b", "a/+", true),
            ("a/+", "a", false),
            ("a/+/c", "a/b/d", false),
            ("#", "$SYS/x", false),
            ("$SYS/#", "$SYS/x", true),
        ] {
            assert_eq!(
                overlap(&pattern(one), &pattern(other)),
                expected,
                "{one} {other}"
            );
            assert_eq!(
                overlap(&pattern(other), &pattern(one)),
                expected,
                "{other} {one}"
            );
        }
        assert!(overlap(
            &pattern("v1.0/x"),
            &parse_filter("v1%2E0.x", &WEIDA)
        ));
    }

    #[test]
    fn dense_graph_is_searched_without_enumerating_its_paths() {
        let next_layer = |route: usize| (route / 40 + 1) * 40..((route / 40 + 2) * 40).min(400);
        let mut successors: Vec<Vec<usize>> =
            (0..400).map(|route| next_layer(route).collect()).collect();
        assert!(find_cycles(&successors).is_empty());
        successors[85].push(3);
        assert_eq!(find_cycles(&successors), [[3, 40, 85]]);
    }

    #[test]
    fn rendered_template_covers_the_source_filter() {
        let read = parse_filter("plant.*.#", &WEIDA);
        assert_eq!(render("{topic}", &read, &SLASHES), read);
        assert_eq!(
            render("out/{1}/{rest}", &read, &SLASHES),
            pattern("out/+/#")
        );
        assert_eq!(render("out/x{1}y", &read, &SLASHES), pattern("out/+"));
    }
}
