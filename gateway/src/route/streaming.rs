//! Which routes hand large bodies on while they are still coming (`docs/decisions/0045-streamed-bodies.md`).

use std::sync::Arc;

use weida_bridge::Pattern;
use weida_bridge::body::Streaming;

use crate::config::valid::{Condition, DeadLetterTo, End, ForeignEnd, Ordering, RouteConfig};
use crate::policy::RouteParts;

/// Bodies of a route at once. One that is not read has a stream window of its weida connection, which has sixteen by default.
const MAX_BODIES: usize = 8;

/// `None` where an end, or something that the route was told to do, needs whole messages.
pub(super) fn of(config: &RouteConfig, parts: &RouteParts) -> Option<Streaming> {
    let foreign = match config.route.pattern {
        Pattern::Push if config.to.weida().is_some() => &config.from,
        Pattern::Pull if config.from.weida().is_some() => &config.to,
        _ => return None,
    };
    let End::Foreign(ForeignEnd::Address(end)) = foreign else {
        return None;
    };
    let keeps = parts.kept.spool.is_some()
        || parts.kept.history.is_some()
        || config.hold_unroutable
        || !matches!(
            config.dead_letter.to,
            DeadLetterTo::Store | DeadLetterTo::Discard
        );
    // There others wait for one message, and would wait for its slow sender.
    let flow = &config.flow;
    let lines_up =
        flow.ordering != Ordering::None || flow.dedup.is_some() || flow.breaker.is_some();
    let mut conditions = config.conditions.iter();
    let measures = conditions.any(|it| matches!(it, Condition::MaxPayloadBytes(_)));
    let above = end.stream_above?;
    if keeps || lines_up || measures || above >= config.route.max_message_bytes {
        return None;
    }
    // The other half is for messages that are whole.
    let places = MAX_BODIES.min(config.in_flight / 2);
    Some(Streaming::new(above, places, Arc::clone(&parts.ledger)))
}
