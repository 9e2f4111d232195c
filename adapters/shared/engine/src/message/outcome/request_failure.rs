//! The failure codes that a requester receives, which are the same for all protocols.

use crate::message::outcome::{DropCause, Outcome, Refusal};

/// The reason why a request got no reply.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum RequestFailure {
    /// No responder exists. The request was not executed.
    UnknownEndpoint,
    /// The request was rejected, dropped or dead-lettered.
    Rejected,
    /// The request or its reply exceeds a size limit.
    TooLarge,
    /// No reply arrived in time.
    NoReply,
    /// It is unknown whether the request was executed.
    Indeterminate,
}

impl RequestFailure {
    /// All failures.
    pub const ALL: [Self; 5] = [
        Self::UnknownEndpoint,
        Self::Rejected,
        Self::TooLarge,
        Self::NoReply,
        Self::Indeterminate,
    ];

    /// Returns the failure for a request that ended with `outcome` and without a successful
    /// reply.
    #[must_use]
    pub fn of(outcome: &Outcome) -> Self {
        if outcome.had_no_subscribers() {
            return Self::UnknownEndpoint;
        }
        match outcome {
            Outcome::Refused(Refusal::UnknownEndpoint | Refusal::Unsupported)
            | Outcome::Dropped(DropCause::Unroutable) => Self::UnknownEndpoint,
            Outcome::Refused(Refusal::TooLarge) | Outcome::Dropped(DropCause::TooLarge) => {
                Self::TooLarge
            }
            Outcome::Dropped(DropCause::Expired) | Outcome::Expired | Outcome::Unavailable => {
                Self::NoReply
            }
            // An operator may still replay a dead letter, so a retry could execute the request
            // twice.
            Outcome::Refused(_)
            | Outcome::Dropped(_)
            | Outcome::DeadLettered(_)
            | Outcome::Filtered
            | Outcome::Uncertain
            | Outcome::Published { copies: 0, .. } => Self::Rejected,
            Outcome::Indeterminate => Self::Indeterminate,
            Outcome::Reply(reply) => reply.failure.unwrap_or(Self::NoReply),
            // The request was delivered, but no reply arrived.
            Outcome::Receipt
            | Outcome::Accepted
            | Outcome::Stored
            | Outcome::Processed
            | Outcome::Published { .. } => Self::NoReply,
        }
    }

    /// Returns the code that is sent to the requester.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::UnknownEndpoint => "unknown-endpoint",
            Self::Rejected => "rejected",
            Self::TooLarge => "too-large",
            Self::NoReply => "no-reply",
            Self::Indeterminate => "indeterminate",
        }
    }
}

impl std::fmt::Display for RequestFailure {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.as_str())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn outcomes_map_to_failure_codes() {
        let published = |copies, dropped| Outcome::Published { copies, dropped };
        let refused = |refusal| Outcome::Refused(refusal);
        let dropped = |cause| Outcome::Dropped(cause);
        let dead_lettered = |cause| Outcome::DeadLettered(cause);
        for (result, code) in [
            (dropped(DropCause::NoSubscriber), "unknown-endpoint"),
            (published(0, 0), "unknown-endpoint"),
            (dropped(DropCause::Unroutable), "unknown-endpoint"),
            (refused(Refusal::UnknownEndpoint), "unknown-endpoint"),
            (refused(Refusal::Unsupported), "unknown-endpoint"),
            (dead_lettered(DropCause::Unroutable), "rejected"),
            (dead_lettered(DropCause::AttemptsExhausted), "rejected"),
            (refused(Refusal::Rejected), "rejected"),
            (refused(Refusal::NotAuthorized), "rejected"),
            (refused(Refusal::QueueFull), "rejected"),
            (dropped(DropCause::QueueFull), "rejected"),
            (published(0, 2), "rejected"),
            (Outcome::Filtered, "rejected"),
            (refused(Refusal::TooLarge), "too-large"),
            (dropped(DropCause::TooLarge), "too-large"),
            (dropped(DropCause::Expired), "no-reply"),
            (Outcome::Expired, "no-reply"),
            (Outcome::Accepted, "no-reply"),
            (published(1, 0), "no-reply"),
            (Outcome::Unavailable, "no-reply"),
            (Outcome::Indeterminate, "indeterminate"),
        ] {
            assert_eq!(RequestFailure::of(&result).as_str(), code, "{result:?}");
        }
    }
}
