//! Maps a route's acknowledgement to the reason code for an MQTT publisher.

use weida_engine::metrics::RefusedCause;
use weida_engine::{Ack, AckAction, DropCause, Outcome, Refusal};

use crate::broker::verdict::{PublishRejection, PublishVerdict};
use crate::codec::ReasonCode;

/// Converts one route's result to the publisher's acknowledgement.
pub(crate) fn verdict(ack: &Ack) -> PublishVerdict {
    match ack.action {
        AckAction::Acknowledge if found_no_receiver(&ack.outcome) => PublishVerdict::NoSubscribers,
        AckAction::Acknowledge => PublishVerdict::Accepted,
        AckAction::Reject => rejection(&ack.outcome),
        AckAction::Requeue => PublishVerdict::Withheld,
    }
}

fn found_no_receiver(outcome: &Outcome) -> bool {
    outcome.had_no_subscribers()
        || matches!(
            outcome,
            Outcome::Refused(Refusal::UnknownEndpoint | Refusal::Unsupported)
                | Outcome::Dropped(DropCause::Unroutable)
                | Outcome::DeadLettered(DropCause::Unroutable | DropCause::NoSubscriber)
        )
}

fn rejection(outcome: &Outcome) -> PublishVerdict {
    let cause = match outcome {
        Outcome::Refused(Refusal::LimitExceeded(_)) | Outcome::Published { dropped: 1.., .. } => {
            DropCause::QueueFull
        }
        Outcome::Refused(refusal) => refusal.cause(),
        Outcome::Dropped(cause) | Outcome::DeadLettered(cause) => *cause,
        Outcome::Published { .. } => DropCause::NoSubscriber,
        Outcome::Receipt
        | Outcome::Accepted
        | Outcome::Stored
        | Outcome::Processed
        | Outcome::Reply(_)
        | Outcome::Filtered
        | Outcome::Expired
        | Outcome::Unavailable
        | Outcome::Indeterminate
        | Outcome::Uncertain => DropCause::Internal,
    };
    match cause {
        DropCause::NoSubscriber | DropCause::Unroutable => PublishVerdict::NoSubscribers,
        DropCause::BadName => rejected_verdict(ReasonCode::TopicNameInvalid, RefusedCause::BadName),
        DropCause::NameTooLong => {
            rejected_verdict(ReasonCode::TopicNameInvalid, RefusedCause::NameTooLong)
        }
        DropCause::NotAuthorized => {
            rejected_verdict(ReasonCode::NotAuthorized, RefusedCause::NotAuthorized)
        }
        DropCause::QueueFull | DropCause::StoreFull => {
            rejected_verdict(ReasonCode::QuotaExceeded, RefusedCause::Limit)
        }
        DropCause::RateLimited => {
            rejected_verdict(ReasonCode::QuotaExceeded, RefusedCause::RateLimited)
        }
        DropCause::TooLarge => rejected_verdict(ReasonCode::QuotaExceeded, RefusedCause::TooLarge),
        DropCause::HeadersTooLarge => {
            rejected_verdict(ReasonCode::QuotaExceeded, RefusedCause::HeadersTooLarge)
        }
        DropCause::BadPayload => rejected_verdict(
            ReasonCode::ImplementationSpecificError,
            RefusedCause::Malformed,
        ),
        DropCause::RefusedByDestination
        | DropCause::Expired
        | DropCause::AttemptsExhausted
        | DropCause::Loop
        | DropCause::Qos0Disconnected
        | DropCause::Shutdown
        | DropCause::Internal => rejected_verdict(
            ReasonCode::ImplementationSpecificError,
            RefusedCause::Internal,
        ),
    }
}

pub(crate) const fn publish_rejection(code: ReasonCode, cause: RefusedCause) -> PublishRejection {
    PublishRejection::new(code, cause)
}

pub(crate) fn rejected_verdict(code: ReasonCode, cause: RefusedCause) -> PublishVerdict {
    PublishVerdict::Refused(publish_rejection(code, cause))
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
            PublishVerdict::Accepted => Some(0x00),
            PublishVerdict::NoSubscribers => Some(0x10),
            PublishVerdict::Refused(refused) => Some(refused.code.code()),
            PublishVerdict::Withheld => None,
        }
    }

    #[test]
    fn ack_action_and_outcome_determine_the_reason_code() {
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
