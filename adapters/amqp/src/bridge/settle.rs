//! What an outcome means to the source of a message. [reconciled 3] [amqp 13]

use weida_bridge::{AckOn, DropCause, FabricError, FabricErrorKind, Outcome, Refusal};

/// What a route asks of an outcome before its source may let go.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Wanted {
    pub(crate) ack_on: AckOn,
    /// The message may be lost and must not come twice: whatever was tried is over.
    pub(crate) lets_go: bool,
}

/// What a source does with its message now.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// It let go: the level was reached, or there is nothing more to do.
    Done,
    /// The route kept it aside for an operator.
    Kept(DropCause),
    /// It can never be delivered, and nobody kept it.
    Poison(DropCause),
    /// The attempt failed, or nobody knows; another one may not. It counts.
    Again,
    /// A bound was in the way. It counts for nothing.
    Later,
    /// The destination as a whole is away: waiting is no attempt. [reconciled R8]
    Away,
}

pub(crate) fn verdict(wanted: Wanted, result: &Result<Outcome, FabricError>) -> Verdict {
    let verdict = match result {
        Ok(outcome) => of_outcome(wanted, outcome),
        Err(error) => of_error(error),
    };
    match verdict {
        Verdict::Again | Verdict::Later if wanted.lets_go => Verdict::Done,
        verdict => verdict,
    }
}

fn of_outcome(wanted: Wanted, outcome: &Outcome) -> Verdict {
    if outcome.satisfies(wanted.ack_on) || outcome.reached_nobody() {
        return Verdict::Done;
    }
    match outcome {
        Outcome::Refused(refusal) => match refusal {
            Refusal::QueueFull | Refusal::RateLimited | Refusal::LimitExceeded(_) => Verdict::Later,
            for_good => Verdict::Poison(for_good.cause()),
        },
        Outcome::Dropped(cause) => of_drop(*cause),
        Outcome::DeadLettered(cause) => Verdict::Kept(*cause),
        // Taken out on purpose.
        Outcome::Filtered | Outcome::Expired => Verdict::Done,
        // A fan-out whose subscribers all had full queues: at most once, and counted there.
        Outcome::Fanned { .. } if wanted.ack_on == AckOn::Sent => Verdict::Done,
        // A lower level than asked for certifies nothing.
        Outcome::Fanned { .. }
        | Outcome::Indeterminate
        | Outcome::Receipt
        | Outcome::Accepted
        | Outcome::Stored
        | Outcome::Processed
        | Outcome::Reply(_) => Verdict::Again,
    }
}

fn of_drop(cause: DropCause) -> Verdict {
    match cause {
        // Seen before by this gateway: suppressed on purpose.
        DropCause::NoSubscriber | DropCause::Loop => Verdict::Done,
        DropCause::QueueFull
        | DropCause::StoreFull
        | DropCause::RateLimited
        | DropCause::Shutdown => Verdict::Later,
        DropCause::Internal | DropCause::Qos0Disconnected => Verdict::Again,
        for_good => Verdict::Poison(for_good),
    }
}

fn of_error(error: &FabricError) -> Verdict {
    match error.kind() {
        FabricErrorKind::Away | FabricErrorKind::NotConnected => Verdict::Away,
        FabricErrorKind::Timeout | FabricErrorKind::Internal => Verdict::Again,
        // The route is ending, or is no route here: whoever reads the queue next has it.
        _ => Verdict::Later,
    }
}

/// What the word of another gateway means to whoever asked.
pub(super) fn of_word(word: &str) -> Outcome {
    match word {
        "unknown-endpoint" => Outcome::Dropped(DropCause::NoSubscriber),
        "too-large" => Outcome::Refused(Refusal::TooLarge),
        "rejected" => Outcome::Refused(Refusal::Rejected),
        _ => Outcome::Indeterminate,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WANTED: Wanted = Wanted {
        ack_on: AckOn::Receipt,
        lets_go: false,
    };

    /// The AMQP columns of the table, row by row.
    #[test]
    fn reconciled_3_outcomes_become_settlements() {
        use DropCause as D;
        for (outcome, expected) in [
            (Outcome::Receipt, Verdict::Done),
            (Outcome::Stored, Verdict::Done),
            (Outcome::Dropped(D::NoSubscriber), Verdict::Done),
            (
                Outcome::Fanned {
                    copies: 0,
                    dropped: 0,
                },
                Verdict::Done,
            ),
            (
                Outcome::DeadLettered(D::Unroutable),
                Verdict::Kept(D::Unroutable),
            ),
            (
                Outcome::Refused(Refusal::Rejected),
                Verdict::Poison(D::RefusedByDestination),
            ),
            (
                Outcome::Refused(Refusal::UnknownEndpoint),
                Verdict::Poison(D::Unroutable),
            ),
            (Outcome::Refused(Refusal::QueueFull), Verdict::Later),
            (
                Outcome::Dropped(D::AttemptsExhausted),
                Verdict::Poison(D::AttemptsExhausted),
            ),
            (Outcome::Indeterminate, Verdict::Again),
            (Outcome::Expired, Verdict::Done),
        ] {
            assert_eq!(
                verdict(WANTED, &Ok(outcome.clone())),
                expected,
                "{outcome:?}"
            );
        }
    }

    /// Away is no failure, and an unknown end is neither success nor a definite no.
    #[test]
    fn br_18_unknown_stays_unknown() {
        let of = |kind| verdict(WANTED, &Err(FabricError::new(kind)));
        assert_eq!(of(FabricErrorKind::Away), Verdict::Away);
        assert_eq!(of(FabricErrorKind::NotConnected), Verdict::Away);
        assert_eq!(of(FabricErrorKind::Timeout), Verdict::Again);
        assert_eq!(of(FabricErrorKind::Closed), Verdict::Later);
    }

    /// A lower level than the route asks for never becomes a quieter success. [gateway 8]
    #[test]
    fn br_1_a_lower_level_is_no_success() {
        let stored = Wanted {
            ack_on: AckOn::Stored,
            lets_go: false,
        };
        assert_eq!(verdict(stored, &Ok(Outcome::Accepted)), Verdict::Again);
    }

    /// What may be lost is never tried twice.
    #[test]
    fn an_at_most_once_route_lets_go_of_what_was_tried() {
        let lets_go = Wanted {
            lets_go: true,
            ..WANTED
        };
        assert_eq!(verdict(lets_go, &Ok(Outcome::Indeterminate)), Verdict::Done);
        let away = Err(FabricError::new(FabricErrorKind::Away));
        assert_eq!(verdict(lets_go, &away), Verdict::Away, "nothing was tried");
    }
}
