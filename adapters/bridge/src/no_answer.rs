//! What a failed requester hears: the same word, whichever protocol it speaks. [reconciled 3] [reconciled R6]

use crate::outcome::{DropCause, Outcome, Refusal};

/// Why a request got no answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum NoAnswer {
    /// Nobody answers there; it was not acted on.
    UnknownEndpoint,
    /// It was refused, lost here for good, or kept aside for an operator.
    Rejected,
    /// The request, or its answer, is larger than may pass.
    TooLarge,
    /// No answer came in time.
    NoReply,
    /// Nobody can know whether it was acted on.
    Indeterminate,
}

impl NoAnswer {
    /// What the end of a request without a reply comes to.
    #[must_use]
    pub fn of(outcome: &Outcome) -> Self {
        if outcome.reached_nobody() {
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
            // What is kept aside may yet be delivered by an operator: asking again would be asking twice.
            Outcome::Refused(_)
            | Outcome::Dropped(_)
            | Outcome::DeadLettered(_)
            | Outcome::Filtered
            | Outcome::Fanned { copies: 0, .. } => Self::Rejected,
            Outcome::Indeterminate => Self::Indeterminate,
            // It arrived, and nobody answered.
            Outcome::Receipt
            | Outcome::Accepted
            | Outcome::Stored
            | Outcome::Processed
            | Outcome::Reply(_)
            | Outcome::Fanned { .. } => Self::NoReply,
        }
    }

    /// The word that is sent.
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

impl std::fmt::Display for NoAnswer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.as_str())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The column of requests, row by row.
    #[test]
    fn reconciled_r6_a_failed_requester_hears_one_word() {
        let fanned = |copies, dropped| Outcome::Fanned { copies, dropped };
        let refused = |refusal| Outcome::Refused(refusal);
        let dropped = |cause| Outcome::Dropped(cause);
        let buried = |cause| Outcome::DeadLettered(cause);
        for (result, word) in [
            (dropped(DropCause::NoSubscriber), "unknown-endpoint"),
            (fanned(0, 0), "unknown-endpoint"),
            (dropped(DropCause::Unroutable), "unknown-endpoint"),
            (refused(Refusal::UnknownEndpoint), "unknown-endpoint"),
            (refused(Refusal::Unsupported), "unknown-endpoint"),
            (buried(DropCause::Unroutable), "rejected"),
            (buried(DropCause::AttemptsExhausted), "rejected"),
            (refused(Refusal::Rejected), "rejected"),
            (refused(Refusal::NotAuthorized), "rejected"),
            (refused(Refusal::QueueFull), "rejected"),
            (dropped(DropCause::QueueFull), "rejected"),
            (fanned(0, 2), "rejected"),
            (Outcome::Filtered, "rejected"),
            (refused(Refusal::TooLarge), "too-large"),
            (dropped(DropCause::TooLarge), "too-large"),
            (dropped(DropCause::Expired), "no-reply"),
            (Outcome::Expired, "no-reply"),
            (Outcome::Accepted, "no-reply"),
            (fanned(1, 0), "no-reply"),
            (Outcome::Unavailable, "no-reply"),
            (Outcome::Indeterminate, "indeterminate"),
        ] {
            assert_eq!(NoAnswer::of(&result).as_str(), word, "{result:?}");
        }
    }
}
