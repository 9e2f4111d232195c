//! Joins the routes that meet at a path of the gateway. See `docs/guides/paths.md`.
//!
//! A *writer* has the path as its destination, and a *reader* as its source. The adapter describes
//! each end by itself. This module adds what follows from the other side: readers make a writer's
//! destination reliable, and a reader's source is as good as those of its writers.

use std::sync::Arc;

use weida_engine::access::acl::AclRule;
use weida_engine::adapter::{
    DeadLetterOverflow, GraphNode, HeaderChanges, ListenerAddresses, OwnPath, SinkCaps, SourceCaps,
    Support,
};
use weida_engine::config::Diagnostics;
use weida_engine::engine::{Ordering, Overflow, Unroutable};
use weida_engine::{DeliveryClass, Level, Route, RouteId};

use super::guarantee::RouteDraft;
use super::{DEAD_LETTER_SUFFIX, DeadLetterDestination, DeadLetterTo, RouteConfig, RouteOptions};

/// Describes the destination of a route that publishes at a path which routes read.
pub(super) fn add_readers(sink: &mut SinkCaps) {
    sink.has_readers = true;
    sink.fan_out = false;
    sink.completes_immediately = false;
    sink.reliable = Support::Yes;
    sink.spool = Support::Yes;
    sink.confirms = Level::Accepted;
    sink.max_ack = (
        Level::Accepted,
        "a route that reads the path confirms a message when it has delivered or spooled it",
    );
}

/// Returns whether `acl` may let a peer subscribe to `path` at one of `listeners`.
pub(super) fn may_have_peers(path: &str, listeners: &[ListenerAddresses], acl: &[AclRule]) -> bool {
    let may_match = |pattern: &String| pattern == "*" || pattern == path || is_template(pattern);
    let mut for_peers = listeners
        .iter()
        .filter(|listener| listener.protocol == "weida");
    for_peers.any(|listener| {
        let mut rules = acl.iter().filter(|rule| rule.applies_to(&listener.name));
        rules.any(|rule| rule.subscribe.iter().any(may_match))
    })
}

fn is_template(path: &str) -> bool {
    path.starts_with('/') && path.contains('{')
}

/// Describes the source of a reader as that of a direct route from the sources of its `writers`.
/// Everything else in the reader's plan is then derived as for any route.
///
/// Where the writers differ, the reader gets the stronger guarantee, and each message carries the
/// facts of its own source.
pub(super) fn add_writers(source: &mut SourceCaps, writers: &[&RouteConfig]) {
    let Some(first) = writers.first() else {
        return;
    };
    let any = |test: fn(&RouteConfig) -> bool| writers.iter().any(|writer| test(writer));
    let all = |test: fn(&RouteConfig) -> bool| writers.iter().all(|writer| test(writer));
    source.has_user_names = any(|writer| writer.source.has_user_names);
    source.has_peer_names = any(|writer| writer.source.has_peer_names);
    source.topics_are_paths = any(|writer| writer.source.topics_are_paths);
    // A queue is a source in its own right.
    if source.own_path != Some(OwnPath::Published) {
        return;
    }
    let limit = Support::No(
        first
            .delivery_limit
            .unwrap_or("its writers are at-most-once"),
    );
    if all(|writer| writer.source.tick_period.is_some()) {
        let periods = writers.iter().map(|writer| writer.source.tick_period);
        source.tick_period = periods.max().flatten();
        // A reader that kept a tick waiting would make the next ones expire for all readers.
        source.acks = Support::No("a timer does not wait for the readers of its ticks");
        source.backpressure = false;
    } else if !any(|writer| writer.route.plan.best().is_kept()) {
        source.acks = limit;
        source.backpressure = any(|writer| writer.source.backpressure);
        source.fan_out = all(|writer| writer.source.fan_out);
    } else if !any(|writer| writer.route.plan.best().resends()) {
        source.redelivers = limit;
    }
    source.needs_prompt_acks = any(|writer| writer.source.needs_prompt_acks);
    source.pauses_briefly = any(|writer| writer.source.pauses_briefly);
    source.acks_in_order = any(|writer| writer.source.acks_in_order);
    source.is_queue = all(|writer| writer.source.is_queue && !writer.source.is_temporary);
    source.unbounded_peer_latency = any(|writer| writer.source.unbounded_peer_latency);
    for writer in writers {
        source.buffer.0 = source.buffer.0.max(writer.source.buffer.0);
        source.buffer.1 = source.buffer.1.max(writer.source.buffer.1);
    }
    // A reader cannot refuse a message, which other readers may have taken. So it evicts dead letters
    // where a direct route would for a spooled message, and otherwise waits.
    if all(evicts_dead_letters) {
        source.dead_letter_overflow = DeadLetterOverflow::EvictLargestTopic;
    }
    if let Some(unit) = agreed(writers, |writer| Some(writer.source.ordering_unit)) {
        source.ordering_unit = unit;
    }
    let mut sources = writers.iter().map(|writer| &writer.source);
    source.out_of_order_reason = sources.find_map(|source| source.out_of_order_reason);
}

/// The keys of a writer that also apply to the readers that do not set them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::config) struct SharedKeys {
    delivery: Option<DeliveryClass>,
    overflow: Option<Overflow>,
    on_unroutable: Option<Unroutable>,
    dead_letter_to: Option<DeadLetterTo>,
    ordering: Ordering,
}

impl SharedKeys {
    pub(super) fn of(options: &RouteOptions) -> Self {
        Self {
            // The messages of a writer that asks for at-least-once have that guarantee anyway.
            delivery: (options.delivery).filter(|class| *class == DeliveryClass::AtMostOnce),
            overflow: options.overflow,
            on_unroutable: options.on_unroutable,
            dead_letter_to: options.dead_letter.to.map(|to| to.0),
            ordering: options.ordering,
        }
    }
}

/// Gives a reader the [`SharedKeys`] of its writers. A value that protects messages needs only one
/// writer, so that adding a writer weakens nothing. On any other value, all must agree.
pub(super) fn inherit_keys(draft: &mut RouteDraft, writers: &[&RouteConfig], is_durable: bool) {
    if draft.source.own_path != Some(OwnPath::Published) {
        return;
    }
    let mut inherit = |edit: &dyn Fn(&mut RouteOptions)| {
        let mut edited = draft.clone();
        edit(&mut edited.options);
        let mut problems = Diagnostics::default();
        edited.check(is_durable, &mut problems);
        // The reader's destination or its own keys may rule out a key, which then stays the writer's.
        if !problems.has_errors() {
            *draft = edited;
        }
    };
    if let Some(class) = agreed(writers, |writer| writer.shared_keys.delivery) {
        inherit(&|options| options.delivery = options.delivery.or(Some(class)));
    }
    if let Some(policy) = agreed(writers, |writer| writer.shared_keys.overflow) {
        inherit(&|options| options.overflow = options.overflow.or(Some(policy)));
    }
    let keys = || writers.iter().map(|writer| writer.shared_keys);
    let mut keeping = [Unroutable::Retry, Unroutable::DeadLetter].into_iter();
    let keeping = keeping.find(|policy| keys().any(|keys| keys.on_unroutable == Some(*policy)));
    if let Some(policy) =
        keeping.or_else(|| agreed(writers, |writer| writer.shared_keys.on_unroutable))
    {
        inherit(&|options| options.on_unroutable = options.on_unroutable.or(Some(policy)));
    }
    let stops = keys().any(|keys| keys.dead_letter_to == Some(DeadLetterTo::Stop));
    let agreed_to = agreed(writers, |writer| writer.shared_keys.dead_letter_to);
    // The writer's own route of dead letters takes those of its readers. See `dead_letter_route`.
    let to = match agreed_to {
        _ if stops => Some(DeadLetterTo::Stop),
        Some(DeadLetterTo::Route) => Some(DeadLetterTo::Store),
        to => to,
    };
    if let Some(to) = to.map(DeadLetterDestination) {
        inherit(&|options| options.dead_letter.to = options.dead_letter.to.or(Some(to)));
    }
    let mut strictest = [Ordering::Total, Ordering::PerKey].into_iter();
    if !draft.section.has("ordering")
        && let Some(ordering) = strictest.find(|order| keys().any(|keys| keys.ordering == *order))
    {
        draft.options.ordering = ordering;
    }
}

/// Returns the route that carries the dead letters of the route `id` to a destination, if any. A reader
/// without a `dead_letter.to` uses that of its only writer.
pub(super) fn dead_letter_route(
    id: &RouteId,
    draft: &RouteDraft,
    writers: &[&RouteConfig],
) -> Option<RouteId> {
    if draft.dead_letter_to() == DeadLetterTo::Route {
        return Some(RouteId::new(&format!("{id}{DEAD_LETTER_SUFFIX}")));
    }
    if draft.source.own_path != Some(OwnPath::Published) || draft.section.has("dead_letter.to") {
        return None;
    }
    agreed(writers, |writer| writer.dead_letter_route.clone())
}

/// Returns the value that all writers have.
fn agreed<T: PartialEq>(
    writers: &[&RouteConfig],
    value: impl Fn(&RouteConfig) -> Option<T>,
) -> Option<T> {
    let first = value(writers.first()?);
    if writers.iter().all(|writer| value(writer) == first) {
        first
    } else {
        None
    }
}

fn evicts_dead_letters(writer: &RouteConfig) -> bool {
    writer.source.needs_prompt_acks
        && writer.source.dead_letter_overflow != DeadLetterOverflow::Block
}

/// Returns the indices of routes with these ends, so that each reader comes after its writers. In a
/// cycle, one reader has to come before a writer.
pub(crate) fn writers_first(ends: &[(&SourceCaps, &SinkCaps)]) -> Vec<usize> {
    let (mut readers, mut order): (Vec<_>, Vec<_>) =
        (0..ends.len()).partition(|index| ends[*index].0.own_path.is_some());
    while !readers.is_empty() {
        let is_next = |reader: &usize| {
            let mut others = readers.iter().filter(|other| *other != reader);
            !others.any(|other| ends[*other].1.is_read_by(ends[*reader].0))
        };
        let next = readers.iter().position(is_next).unwrap_or(0);
        order.push(readers.remove(next));
    }
    order
}

/// Lets each writer without a `max_message_bytes` take what its readers have asked for. `order` is
/// from [`writers_first`].
pub(super) fn raise_size_limits(
    drafts: &mut [(String, RouteDraft)],
    order: &[usize],
    default: usize,
) {
    for index in order.iter().rev() {
        let reader = &drafts[*index].1;
        let limit = reader.options.max_message_bytes;
        if !reader.options.enabled || limit.is_none_or(|limit| limit.get() <= default) {
            continue;
        }
        let source = reader.source.clone();
        for (_, writer) in drafts.iter_mut() {
            if writer.sink.is_read_by(&source) && !writer.section.has("max_message_bytes") {
                writer.options.max_message_bytes = writer.options.max_message_bytes.max(limit);
            }
        }
    }
}

/// Returns the routes that bring the messages of `route` into the gateway. That is `route` itself,
/// unless it reads a path.
pub(crate) fn entries<'a>(route: &'a RouteConfig, all: &'a [RouteConfig]) -> Vec<&'a RouteConfig> {
    let is_outer = |route: &RouteConfig| route.source.own_path.is_none();
    follow(route, all, is_outer, |reader, writer| {
        writer.sink.is_read_by(&reader.source)
    })
}

/// Like [`entries`], but also follows replies back to their requests, whose sender they keep.
pub(crate) fn senders<'a>(route: &'a RouteConfig, all: &'a [RouteConfig]) -> Vec<&'a RouteConfig> {
    let is_outer =
        |route: &RouteConfig| route.source.own_path.is_none() && route.replies_of().is_none();
    follow(route, all, is_outer, |reader, writer| {
        writer.sink.is_read_by(&reader.source) || reader.replies_of() == Some(&writer.route.id)
    })
}

/// Returns the routes that bring messages to `reader`, each with the reason why its messages are only
/// at-most-once on that way, if they are.
pub(crate) fn outer_guarantees<'a>(
    reader: &'a RouteConfig,
    all: &'a [RouteConfig],
) -> Vec<(&'a RouteConfig, Option<&'static str>)> {
    let limit = |route: &RouteConfig| {
        let is_limited = route.route.delivery() == DeliveryClass::AtMostOnce;
        is_limited.then(|| route.delivery_limit.unwrap_or("as configured"))
    };
    let is_outer = |route: &RouteConfig| route.source.own_path.is_none();
    let is_reliable_step = |reader: &RouteConfig, writer: &RouteConfig| {
        limit(reader).is_none() && writer.sink.is_read_by(&reader.source)
    };
    let reliable = follow(reader, all, is_outer, is_reliable_step);
    let guarantee = |entry: &'a RouteConfig| {
        let is_reliable = reliable.iter().any(|other| std::ptr::eq(*other, entry));
        let between = (!is_reliable).then_some("a route between is at-most-once");
        (entry, limit(entry).or_else(|| limit(reader)).or(between))
    };
    entries(reader, all).into_iter().map(guarantee).collect()
}

/// Returns the routes that take the messages of `route` out of the gateway.
fn exits<'a>(route: &'a RouteConfig, all: &'a [RouteConfig]) -> Vec<&'a RouteConfig> {
    let is_outer = |route: &RouteConfig| route.sink.own_path.is_none();
    follow(route, all, is_outer, |writer, reader| {
        writer.sink.is_read_by(&reader.source)
    })
}

/// Returns the routes that get the messages of `route` through one or more paths.
pub(crate) fn downstream<'a>(
    route: &'a RouteConfig,
    all: &'a [RouteConfig],
) -> Vec<&'a RouteConfig> {
    reach(route, all, |writer, reader| {
        writer.sink.is_read_by(&reader.source)
    })
}

/// Takes every step from `start` that `is_next` allows, and returns the outer routes that it reaches.
fn follow<'a>(
    start: &'a RouteConfig,
    all: &'a [RouteConfig],
    is_outer: impl Fn(&RouteConfig) -> bool,
    is_next: impl Fn(&RouteConfig, &RouteConfig) -> bool,
) -> Vec<&'a RouteConfig> {
    if is_outer(start) {
        return vec![start];
    }
    let mut reached = reach(start, all, is_next);
    reached.retain(|route| is_outer(route));
    reached
}

/// Like [`follow`], but returns every route that it reaches.
fn reach<'a>(
    start: &'a RouteConfig,
    all: &'a [RouteConfig],
    is_next: impl Fn(&RouteConfig, &RouteConfig) -> bool,
) -> Vec<&'a RouteConfig> {
    let mut is_seen = vec![false; all.len()];
    let mut reached = Vec::new();
    let mut unvisited = vec![start];
    while let Some(route) = unvisited.pop() {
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

/// Sets [`Route::readers`] of the writers at listeners, which can then refuse a denied name as they do
/// for a direct route.
pub(super) fn show_readers_to_listeners(routes: &mut [RouteConfig]) {
    for index in 0..routes.len() {
        let writer = &routes[index];
        if writer.from.iter().any(|from| from.section.has("listener")) {
            let readers = renaming_readers(writer, routes, false, 0);
            Arc::make_mut(&mut routes[index].spec).route.readers = readers;
        }
    }
}

/// Returns the readers of a writer's path, each with its own. Returns none unless one of them renames
/// messages, and all their names can be built before the writers have changed a message.
fn renaming_readers(
    writer: &RouteConfig,
    all: &[RouteConfig],
    is_changed: bool,
    depth: usize,
) -> Vec<Route> {
    /// Ends the search in a cycle of paths, which has its own error.
    const MAX_DEPTH: usize = 4;

    if !writer.sink.has_readers || writer.sink.has_peers || depth == MAX_DEPTH {
        return Vec::new();
    }
    let is_changed =
        is_changed || writer.pipeline.is_some() || writer.headers != HeaderChanges::default();
    let mut readers = Vec::new();
    for reader in all
        .iter()
        .filter(|route| writer.sink.is_read_by(&route.source))
    {
        let reads_content =
            reader.route.topic.uses_headers() || reader.route.name_evaluator.is_some();
        if is_changed && reads_content {
            return Vec::new();
        }
        readers.push(Route {
            readers: renaming_readers(reader, all, is_changed, depth + 1),
            ..reader.route.clone()
        });
    }
    if !readers.iter().any(Route::may_rename) {
        readers.clear();
    }
    readers
}

/// Sets [`RouteSpec::reverses`](weida_engine::adapter::RouteSpec::reverses) of every route.
pub(super) fn mark_reversals(routes: &mut [RouteConfig]) {
    for index in 0..routes.len() {
        let route = &routes[index];
        let has_path =
            |writer: &RouteConfig| route.sink.own_path.or(writer.source.own_path).is_some();
        let writers = routes.iter().filter(|writer| {
            has_path(writer)
                && matches!(writer.sink.node, GraphNode::Broker(_))
                && writer.sink.node == route.source.node
                && is_reversal(route, writer, routes)
        });
        let ids = Vec::from_iter(writers.map(|writer| writer.route.id.clone()));
        if !ids.is_empty() {
            Arc::make_mut(&mut routes[index].spec).reverses = ids;
        }
    }
}

/// Returns whether every way from `route` leads to another broker, from which `writer` gets the same
/// topics.
fn is_reversal(route: &RouteConfig, writer: &RouteConfig, all: &[RouteConfig]) -> bool {
    let entries = entries(writer, all);
    let exits = exits(route, all);
    let leads_back = |exit: &&RouteConfig| {
        let is_read = |entry: &&RouteConfig| {
            entry.source.node.is_same_node(&exit.sink.node) && entry.may_read(exit)
        };
        exit.sink.node != route.source.node && entries.iter().any(is_read)
    };
    !exits.is_empty() && exits.iter().all(leads_back)
}

/// Returns each pair of a source and a destination that `route` connects, by itself or together with
/// other routes.
pub(super) fn connections(route: &RouteConfig, all: &[RouteConfig]) -> Vec<(GraphNode, GraphNode)> {
    let mut sources = vec![&route.source.node];
    sources.extend(
        entries(route, all)
            .into_iter()
            .map(|entry| &entry.source.node),
    );
    let mut sinks = vec![&route.sink.node];
    sinks.extend(exits(route, all).into_iter().map(|exit| &exit.sink.node));
    let mut pairs = Vec::new();
    for source in distinct(sources) {
        pairs.extend(distinct(sinks.clone()).map(|sink| (source.clone(), sink.clone())));
    }
    pairs
}

fn distinct(mut nodes: Vec<&GraphNode>) -> impl Iterator<Item = &GraphNode> {
    nodes.sort();
    nodes.dedup();
    nodes.into_iter()
}
