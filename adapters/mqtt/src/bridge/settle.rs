//! Maps a route's acknowledgement to the reason code for an MQTT publisher.

use weida_bridge::{Ack, AckAction, DropCause, Outcome, Refusal};

use crate::codec::ReasonCode;
use crate::io::{RefusedPublish, Verdict};
use crate::metrics::Cause;

/// Converts one route's result to the publisher's acknowledgement.
pub(super) fn verdict(ack: &Ack) -> Verdict {
    match ack.action {
        AckAction::Acknowledge if found_no_receiver(&ack.outcome) => Verdict::Nobody,
        AckAction::Acknowledge => Verdict::Done,
        AckAction::Reject => rejection(&ack.outcome),
        AckAction::Requeue => Verdict::Withheld,
    }
}

fn found_no_receiver(outcome: &Outcome) -> bool {
    outcome.reached_nobody()
        || matches!(
            outcome,
            Outcome::Refused(Refusal::UnknownEndpoint | Refusal::Unsupported)
                | Outcome::Dropped(DropCause::Unroutable)
                | Outcome::DeadLettered(DropCause::Unroutable | DropCause::NoSubscriber)
        )
}

fn rejection(outcome: &Outcome) -> Verdict {
    let cause = match outcome {
        Outcome::Refused(Refusal::LimitExceeded(_)) | Outcome::Fanned { dropped: 1.., .. } => {
            DropCause::QueueFull
        }
        Outcome::Refused(refusal) => refusal.cause(),
        Outcome::Dropped(cause) | Outcome::DeadLettered(cause) => *cause,
        Outcome::Fanned { .. } => DropCause::NoSubscriber,
        Outcome::Receipt
        | Outcome::Accepted
        | Outcome::Stored
        | Outcome::Processed
        | Outcome::Reply(_)
        | Outcome::Filtered
        | Outcome::Expired
        | Outcome::Unavailable
        | Outcome::Indeterminate => DropCause::Internal,
    };
    match cause {
        DropCause::NoSubscriber | DropCause::Unroutable => Verdict::Nobody,
        DropCause::BadName => refused(ReasonCode::TopicNameInvalid, Cause::BadName),
        DropCause::NameTooLong => refused(ReasonCode::TopicNameInvalid, Cause::NameTooLong),
        DropCause::NotAuthorized => refused(ReasonCode::NotAuthorized, Cause::NotAuthorized),
        DropCause::QueueFull | DropCause::StoreFull => {
            refused(ReasonCode::QuotaExceeded, Cause::Limit)
        }
        DropCause::RateLimited => refused(ReasonCode::QuotaExceeded, Cause::RateLimited),
        DropCause::TooLarge => refused(ReasonCode::QuotaExceeded, Cause::TooLarge),
        DropCause::MetaTooLarge => refused(ReasonCode::QuotaExceeded, Cause::MetaTooLarge),
        DropCause::BadPayload => refused(ReasonCode::ImplementationSpecificError, Cause::Malformed),
        DropCause::RefusedByDestination
        | DropCause::Expired
        | DropCause::AttemptsExhausted
        | DropCause::Loop
        | DropCause::Qos0Disconnected
        | DropCause::Shutdown
        | DropCause::Internal => refused(ReasonCode::ImplementationSpecificError, Cause::Internal),
    }
}

pub(super) const fn refusal(code: ReasonCode, cause: Cause) -> RefusedPublish {
    RefusedPublish::new(code, cause)
}

pub(super) fn refused(code: ReasonCode, cause: Cause) -> Verdict {
    Verdict::Refused(refusal(code, cause))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn code(action: AckAction, outcome: Outcome) -> Option<u8> {
        match verdict(&Ack {
            tag: 0,
            action,
            outcome,
        }) {
            Verdict::Done => Some(0x00),
            Verdict::Nobody => Some(0x10),
            Verdict::Refused(refused) => Some(refused.code.code()),
            Verdict::Withheld => None,
        }
    }

    #[test]
    fn action_decides_and_outcome_picks_the_reason_code() {
        use AckAction::{Acknowledge, Reject, Requeue};
        let rows = [
            (Acknowledge, Outcome::Receipt, Some(0x00)),
            (
                Acknowledge,
                Outcome::Dropped(DropCause::QueueFull),
                Some(0x00),
            ),
            (
                Acknowledge,
                Outcome::DeadLettered(DropCause::TooLarge),
                Some(0x00),
            ),
            (
                Acknowledge,
                Outcome::Dropped(DropCause::NoSubscriber),
                Some(0x10),
            ),
            (
                Acknowledge,
                Outcome::DeadLettered(DropCause::Unroutable),
                Some(0x10),
            ),
            (Reject, Outcome::Refused(Refusal::Rejected), Some(0x83)),
            (Reject, Outcome::Expired, Some(0x83)),
            (Reject, Outcome::Refused(Refusal::NotAuthorized), Some(0x87)),
            (Reject, Outcome::Refused(Refusal::BadName), Some(0x90)),
            (
                Reject,
                Outcome::Refused(Refusal::LimitExceeded(None)),
                Some(0x97),
            ),
            (Reject, Outcome::Dropped(DropCause::StoreFull), Some(0x97)),
            (Requeue, Outcome::Indeterminate, None),
        ];
        for (action, outcome, expected) in rows {
            assert_eq!(code(action, outcome.clone()), expected, "{outcome:?}");
        }
    }
}
