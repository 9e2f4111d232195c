//! Joins the routes that meet at a path of the gateway. See `docs/guides/paths.md`.
//!
//! A *writer* has the path as its destination, and a *reader* as its source. The adapter describes
//! each end by itself. This module adds what follows from the other side: readers make a writer's
//! destination reliable, and a reader's source is as good as those of its writers.

use weida_engine::adapter::{Acks, DeadLetterOverflow, Flow, Handover, Origin, Receiver};
use weida_engine::config::Diagnostics;
use weida_engine::engine::{Ordering, Unroutable};
use weida_engine::{DeliveryClass, Level};

use super::graph::{Edge, Graph};
use super::guarantee::RouteDraft;
use super::{DeadLetterDestination, DeadLetterTo, RouteOptions, RouteScope};

/// Describes how the routes that read the published path of `writer` take a message.
pub(super) fn handover_to_readers(writer: &RouteDraft, scope: RouteScope<'_>) -> Handover {
    if writer.has_durable_path() {
        // A subscription can be registered at any time, and confirms a message when it is on disk.
        return Handover {
            receiver: Receiver::Readers { has_peers: true },
            ..writer.sink.handover
        };
    }
    let path = writer.sink.address.as_deref().unwrap_or_default();
    let reason =
        "a route that reads the path confirms a message when it has delivered or spooled it";
    Handover {
        receiver: Receiver::Readers {
            has_peers: scope.peers.subscribe.allows(path),
        },
        ..Handover::at(Level::Accepted, reason)
    }
}

/// Returns the origin that the messages of `writer` have at the readers of its published path. It is
/// that of the writer's source, except where the writer's own plan changes it.
pub(super) fn origin_at_readers(writer: &RouteDraft) -> Origin {
    let origin = &writer.source.origin;
    let plan = writer.one_way().plan();
    let limit = writer
        .delivery_limit()
        .unwrap_or("its writers are at-most-once");
    // A reader cannot refuse a message, which other readers may have taken. So it evicts dead letters
    // where a direct route would for a spooled message, and otherwise waits.
    let evicts =
        origin.flow.needs_prompt_acks() && origin.dead_letter_overflow != DeadLetterOverflow::Block;
    let (messages, bytes) = Origin::DEFAULT.buffer;
    Origin {
        senders: writer.senders(),
        acks: match origin.acks {
            _ if plan.best().resends() => Acks::Redelivers,
            Acks::Redelivers | Acks::Once(_) if plan.best().is_kept() => Acks::Once(limit),
            Acks::Redelivers | Acks::Once(_) | Acks::None(_) => Acks::None(limit),
        },
        flow: match origin.flow {
            Flow::FanOut | Flow::Unpaced if plan.best().is_kept() => Flow::Waits,
            flow => flow,
        },
        dead_letter_overflow: if evicts {
            DeadLetterOverflow::EvictLargestTopic
        } else {
            DeadLetterOverflow::Block
        },
        ordering_unit: if writer.options.ordering_key.is_some() {
            "key"
        } else {
            origin.ordering_unit
        },
        // Many timers may write to one path.
        buffer: (origin.buffer.0.max(messages), origin.buffer.1.max(bytes)),
        ..origin.clone()
    }
}

/// Returns those keys of a writer that [`inherit_keys`] reads. Many writers have the same.
pub(super) fn inheritable_keys(writer: &RouteOptions) -> RouteOptions {
    let mut keys = RouteOptions {
        delivery: writer.delivery,
        overflow: writer.overflow,
        on_unroutable: writer.on_unroutable,
        ordering: writer.ordering,
        ..RouteOptions::default()
    };
    keys.dead_letter.to = writer.dead_letter.to;
    keys
}

/// Returns the keys of `reader`, with those of its `writers` that also apply to readers.
///
/// A value that protects messages needs only one writer, so that adding a writer weakens nothing. On
/// any other value, all must agree.
pub(super) fn inherit_keys(reader: &RouteDraft, writers: &[&RouteOptions]) -> RouteOptions {
    let errors = |draft: &RouteDraft| {
        let mut problems = Diagnostics::default();
        draft.check(&mut problems);
        problems.error_count()
    };
    let mut draft = reader.clone();
    let mut inherit = |edit: &dyn Fn(&mut RouteOptions)| {
        let mut edited = draft.clone();
        edit(&mut edited.options);
        // The reader's destination or its own keys may rule out a key, which then stays the writer's.
        if errors(&edited) <= errors(&draft) {
            draft = edited;
        }
    };
    // The messages of a writer that asks for at-least-once have that guarantee anyway.
    if let Some(class @ DeliveryClass::AtMostOnce) = agreed(writers, |keys| keys.delivery) {
        inherit(&|options| options.delivery = options.delivery.or(Some(class)));
    }
    if let Some(policy) = agreed(writers, |keys| keys.overflow) {
        inherit(&|options| options.overflow = options.overflow.or(Some(policy)));
    }
    let keeping = [Unroutable::Retry, Unroutable::DeadLetter];
    if let Some(policy) = any_or_agreed(writers, keeping, |keys| keys.on_unroutable) {
        inherit(&|options| options.on_unroutable = options.on_unroutable.or(Some(policy)));
    }
    let dead_letter_to = |keys: &RouteOptions| keys.dead_letter.to.map(|to| to.0);
    let to = match any_or_agreed(writers, [DeadLetterTo::Stop], dead_letter_to) {
        // The writer's own route of dead letters takes those of its readers.
        Some(DeadLetterTo::Route) => Some(DeadLetterTo::Store),
        to => to,
    };
    if let Some(to) = to.map(DeadLetterDestination) {
        inherit(&|options| options.dead_letter.to = options.dead_letter.to.or(Some(to)));
    }
    let strictest = [Ordering::Total, Ordering::PerKey];
    if !reader.section.has("ordering")
        && let Some(ordering) = any_or_agreed(writers, strictest, |keys| Some(keys.ordering))
    {
        draft.options.ordering = ordering;
    }
    draft.options
}

/// Returns the first of `preferred` that any writer has, or else the value that all have.
fn any_or_agreed<T: Copy + PartialEq>(
    writers: &[&RouteOptions],
    preferred: impl IntoIterator<Item = T>,
    value: impl Fn(&RouteOptions) -> Option<T>,
) -> Option<T> {
    let is_set = |wanted: &T| writers.iter().any(|keys| value(keys) == Some(*wanted));
    let found = preferred.into_iter().find(is_set);
    found.or_else(|| agreed(writers, &value))
}

/// Returns the value that all writers have.
pub(super) fn agreed<W, T: PartialEq>(
    writers: &[&W],
    value: impl Fn(&W) -> Option<T>,
) -> Option<T> {
    let first = value(writers.first()?);
    if writers.iter().all(|writer| value(writer) == first) {
        first
    } else {
        None
    }
}

/// Lets each writer without a `max_message_bytes` take what its readers have asked for.
pub(super) fn raise_size_limits(drafts: &mut [RouteDraft], default: usize) {
    let graph = Graph::new(drafts.iter());
    let is_raised = |route: &RouteDraft| !route.section.has("max_message_bytes");
    let wanted_limit = |index: usize| {
        let options = &graph.route(index).options;
        let limit = options.max_message_bytes?;
        (options.enabled && limit.get() > default).then_some(limit)
    };
    let wanted = graph.downstream(
        |reader| reader.options.enabled && is_raised(reader),
        wanted_limit,
    );
    let paths = Vec::from_iter(drafts.iter().map(|writer| graph.output(writer, Edge::Path)));
    for (writer, path) in drafts.iter_mut().zip(paths) {
        if is_raised(writer) {
            let limit = wanted[path].last().copied();
            writer.options.max_message_bytes = writer.options.max_message_bytes.max(limit);
        }
    }
}
