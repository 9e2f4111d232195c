//! Keeps a replayed dead letter from overwriting a newer value at the destination.
//!
//! A replay skips the dead letters that are superseded when it starts. But a newer message may still
//! be in the route then, as after an outage. So the route checks again when it sends a replayed one.

use tokio::time::Instant;

use super::{Entry, RouteCore, State};
use crate::engine::settings::DeadLetterTarget;
use crate::message::outcome::{DropCause, Outcome, Reason};

const SUPERSEDED: Reason = Reason::advised(
    "the replay would overwrite a newer value of the same key",
    "Discard the dead letter, or replay it with `--force`.",
);

impl RouteCore {
    /// Dead-letters a queued replay again if a newer message of its key has been delivered, or is in
    /// flight ahead of it. Returns whether it did.
    pub(super) fn reject_if_superseded(&mut self, index: usize, now: Instant) -> bool {
        let replay = &self.entries[index];
        // A rejection would halt a route that stops, again at each attempt to resume it.
        if !replay.envelope.keeps_newer_value()
            || replay.envelope.terms.dead_letter == DeadLetterTarget::Stop
        {
            return false;
        }
        let Some(values) = &self.values else {
            return false;
        };
        let key_of = |entry: &Entry| *entry.value_key.get_or_init(|| values.key(&entry.envelope));
        let Some(key) = key_of(replay) else {
            return false;
        };
        let arrival = replay.envelope.arrival_nanos();
        let is_newer_and_sent = |(_, other): (usize, &Entry)| {
            (matches!(other.state, State::InFlight { .. }) || other.accepted.is_some())
                && other.seq < replay.seq
                && other.envelope.arrival_nanos() > arrival
                && key_of(other) == Some(key)
        };
        if !values.is_superseded(key, arrival) && !self.entries.iter().any(is_newer_and_sent) {
            return false;
        }
        self.dequeue(index, now);
        let cause = DropCause::Expired;
        self.reject(index, Outcome::Dropped(cause), cause, SUPERSEDED, now);
        true
    }
}
