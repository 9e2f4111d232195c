//! Removes from a remedy the advice that its route cannot follow.
//!
//! An adapter chooses a remedy from an error alone. Whether `check` accepts the key that the remedy
//! names also depends on the route's other end, and on its other keys.

use weida_engine::AckOn;
use weida_engine::engine::{DeadLetterTarget, Ordering, Overflow};

use crate::config::RouteConfig;
use crate::hints;

/// A key of `[[route]]` that remedies name.
struct AdvisedKey {
    /// Its mention in a remedy.
    mention: &'static str,
    is_accepted: fn(&RouteConfig) -> bool,
}

const KEYS: [AdvisedKey; 7] = [
    AdvisedKey {
        mention: "`overflow = \"spill\"`",
        is_accepted: can_spill,
    },
    AdvisedKey {
        mention: "`ordering_key`",
        is_accepted: |route| has_table(route) && route.settings.ordering != Ordering::Total,
    },
    AdvisedKey {
        mention: "`timeout`",
        is_accepted: |route| has_table(route) && !route.sink.handover.is_instant(),
    },
    AdvisedKey {
        mention: "`on_unroutable`",
        is_accepted: has_table,
    },
    AdvisedKey {
        mention: "`rate_limit`",
        is_accepted: has_table,
    },
    AdvisedKey {
        mention: "`when`",
        is_accepted: has_table,
    },
    // A route of dead letters or replies has the limit of its origin.
    AdvisedKey {
        mention: "`max_message_bytes`",
        is_accepted: |_| true,
    },
];

fn has_table(route: &RouteConfig) -> bool {
    !route.is_carrier() && !route.is_peer_writer()
}

/// Returns whether `check` would accept `overflow = "spill"` as a new key of `route`.
pub(crate) fn can_spill(route: &RouteConfig) -> bool {
    has_table(route)
        && route.sink.handover.spool.is_yes()
        && !route.route.is_request
        && route.settings.overflow != Overflow::Spill
        && route.route.ack_on != AckOn::Processed
        && route.settings.dead_letter != DeadLetterTarget::Source
}

/// Returns `remedy` without the advice whose key `route` cannot have.
pub(crate) fn for_route(remedy: &str, route: &RouteConfig) -> String {
    let refused = KEYS.iter().filter(|key| !(key.is_accepted)(route));
    without(remedy, &Vec::from_iter(refused.map(|key| key.mention)))
}

fn without(remedy: &str, mentions: &[&str]) -> String {
    hints::without(remedy, |name| mentions.contains(&&*format!("`{name}`")))
}

#[cfg(test)]
mod tests;
