//! Maps a broker's outcomes and errors to route outcomes.

use weida_bridge::{DropCause, Outcome, Refusal};

use super::is_missing_or_denied;
use super::reserved::subject_selects_node;
use crate::amqp10::client::ClientError;
use crate::amqp10::codec::{Condition, DeliveryState, ErrorBody};

/// Returns the outcome of a message to `address` that the broker did not accept.
pub(super) fn not_accepted(
    state: Option<&DeliveryState>,
    address: &str,
    is_rabbitmq: bool,
) -> Outcome {
    match state {
        Some(DeliveryState::Rejected(Some(error))) => rejected(error, address),
        // RabbitMQ sends no error when a full queue rejects a message.
        Some(DeliveryState::Rejected(None)) if is_rabbitmq => Outcome::Refused(Refusal::QueueFull),
        // An `undeliverable-here` message must not be sent on this link again. [AMQP10 3.4.5]
        Some(
            DeliveryState::Rejected(None)
            | DeliveryState::Modified {
                undeliverable_here: true,
                ..
            },
        ) => Outcome::Refused(Refusal::Rejected),
        // RabbitMQ releases a message that an exchange routes to no queue.
        Some(DeliveryState::Released) if is_rabbitmq && !is_rabbitmq_queue(address) => {
            Outcome::Refused(Refusal::UnknownEndpoint)
        }
        Some(
            DeliveryState::Released
            | DeliveryState::Modified { .. }
            | DeliveryState::Accepted
            | DeliveryState::Received { .. }
            | DeliveryState::Transactional,
        )
        | None => Outcome::Unavailable,
    }
}

fn rejected(error: &ErrorBody, address: &str) -> Outcome {
    let is_missing = error.is(Condition::NotFound) || error.is(Condition::ResourceDeleted);
    if is_missing && subject_selects_node(address) {
        // Other subjects may have a node, so this message must not hold them up.
        Outcome::Refused(Refusal::UnknownEndpoint)
    } else if error.is(Condition::ResourceLimitExceeded) {
        Outcome::Refused(Refusal::QueueFull)
    } else if is_missing || error.is(Condition::ResourceLocked) {
        Outcome::Unavailable
    } else if error.is(Condition::UnauthorizedAccess) {
        Outcome::Dropped(DropCause::NotAuthorized)
    } else if error.is(Condition::MessageSizeExceeded) {
        Outcome::Refused(Refusal::TooLarge)
    } else {
        Outcome::Refused(Refusal::Rejected)
    }
}

/// Returns whether the broker ended the link because the address accepts no messages at all. The
/// messages in flight are then not suspected of being poison.
pub(super) fn is_unavailable(cause: &ClientError) -> bool {
    is_missing_or_denied(cause)
        || cause.is(Condition::ResourceLocked)
        || (matches!(cause, ClientError::Detached(_)) && cause.is(Condition::ResourceLimitExceeded))
}

/// Returns the routing key if RabbitMQ ended the session because a topic permission denied that
/// key.
pub(super) fn denied_topic(cause: &ClientError) -> Option<&str> {
    let error = cause.error()?;
    let description = error.description.as_deref()?;
    let (_, rest) = description.split_once("access to topic '")?;
    let (topic, _) = rest.rsplit_once("' in exchange '")?;
    error.is(Condition::UnauthorizedAccess).then_some(topic)
}

/// Returns whether `address` names a queue in the syntax of RabbitMQ 3 or 4.
pub(super) fn is_rabbitmq_queue(address: &str) -> bool {
    ["/queue", "/amq/queue/"]
        .iter()
        .any(|prefix| address.starts_with(prefix))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejection_is_classified_by_its_condition() {
        let unknown = Outcome::Refused(Refusal::UnknownEndpoint);
        for (condition, address, expected) in [
            (Condition::NotFound, "orders", Outcome::Unavailable),
            (
                Condition::NotFound,
                "/exchanges/x/{subject}",
                Outcome::Unavailable,
            ),
            (Condition::NotFound, "/queues/{subject}", unknown),
            (
                Condition::ResourceLimitExceeded,
                "orders",
                Outcome::Refused(Refusal::QueueFull),
            ),
            (
                Condition::UnauthorizedAccess,
                "orders",
                Outcome::Dropped(DropCause::NotAuthorized),
            ),
            (
                Condition::MessageSizeExceeded,
                "orders",
                Outcome::Refused(Refusal::TooLarge),
            ),
            (
                Condition::PreconditionFailed,
                "orders",
                Outcome::Refused(Refusal::Rejected),
            ),
        ] {
            let error = ErrorBody::new(condition, "why");
            assert_eq!(
                rejected(&error, address),
                expected,
                "{condition:?} {address}"
            );
        }
    }

    #[test]
    fn rabbitmq_signals_full_queues_and_unroutable_messages_without_an_error() {
        let (rejected, released) = (DeliveryState::Rejected(None), DeliveryState::Released);
        for (state, address, is_rabbitmq, expected) in [
            (
                &rejected,
                "/queues/a",
                true,
                Outcome::Refused(Refusal::QueueFull),
            ),
            (
                &rejected,
                "/queues/a",
                false,
                Outcome::Refused(Refusal::Rejected),
            ),
            (
                &released,
                "/exchanges/a",
                true,
                Outcome::Refused(Refusal::UnknownEndpoint),
            ),
            (&released, "/queues/a", true, Outcome::Unavailable),
            (&released, "/exchanges/a", false, Outcome::Unavailable),
        ] {
            let outcome = not_accepted(Some(state), address, is_rabbitmq);
            assert_eq!(outcome, expected, "{state:?} {address} {is_rabbitmq}");
        }
    }
}
