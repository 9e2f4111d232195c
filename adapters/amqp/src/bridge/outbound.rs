//! Messages on their way to a broker, over either version of AMQP: what they are called there, and who waits for its word.

use std::time::Duration;

use tokio::time::Instant;
use weida_bridge::fabric::Settle;
use weida_bridge::{
    AckOn, Captures, Envelope, Level, Outcome, Refusal, Reply, ReservedNames, Route, WEIDA,
};

/// Longest wait for an answer on a route that names none.
const ANSWER: Duration = Duration::from_secs(10);

/// What the template of a route makes of a message's topic; otherwise the end of a message that cannot go.
pub(super) fn spelled(
    route: &Route,
    filter: &str,
    reserved: &ReservedNames,
    envelope: &Envelope,
    now: Instant,
) -> Result<String, Outcome> {
    if envelope.is_expired(now) {
        return Err(Outcome::Expired);
    }
    if envelope.payload.len() > route.max_message_bytes {
        return Err(Outcome::Refused(Refusal::TooLarge));
    }
    let captures = Captures::new(&WEIDA, filter, envelope.topic.as_str());
    let name = route.destination_name(&captures.meta(&envelope.meta), reserved);
    name.map_err(Outcome::Dropped)
}

/// Until when a requester with this deadline waits for its answer.
pub(super) fn answer_due(route: &Route, deadline: Option<Instant>, now: Instant) -> Instant {
    let longest = now + route.timeout.unwrap_or(ANSWER);
    deadline.map_or(longest, |deadline| deadline.min(longest))
}

/// Who hears of the broker's word.
#[derive(Debug)]
pub(super) enum Awaiting {
    /// A sender that waits for it.
    Settle(Settle),
    /// A requester that wants no answer but this one.
    OneWay(Settle),
    /// Nobody: the route was satisfied when it went.
    Nobody,
    /// A requester that waits for its answer.
    Request,
}

impl Awaiting {
    /// Who waits on a route where no answers come in. One that is satisfied by sending hears so at once.
    pub(super) fn without_answers(settle: Settle, wants_reply: bool, ack_on: AckOn) -> Self {
        if wants_reply {
            return Self::OneWay(settle);
        }
        if ack_on != AckOn::Sent {
            return Self::Settle(settle);
        }
        settle.settle(Outcome::Fanned {
            copies: 1,
            dropped: 0,
        });
        Self::Nobody
    }

    /// Whether whoever waited is gone.
    pub(super) fn is_abandoned(&self) -> bool {
        match self {
            Self::Settle(settle) | Self::OneWay(settle) => settle.is_abandoned(),
            Self::Nobody | Self::Request => false,
        }
    }

    pub(super) fn settle(self, outcome: Outcome) {
        match self {
            Self::Settle(settle) => settle.settle(outcome),
            Self::OneWay(settle) => settle.settle(match outcome.reached() {
                // An empty reply that says how far the request got. [reconciled R6]
                Some(level) => reached(level),
                None => outcome,
            }),
            // The answers have their own book.
            Self::Nobody | Self::Request => {}
        }
    }
}

fn reached(level: Level) -> Outcome {
    Outcome::Reply(Box::new(Reply {
        achieved: Some(level),
        ..Reply::default()
    }))
}
