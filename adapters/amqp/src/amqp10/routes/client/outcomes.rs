//! Maps a broker's outcomes and errors to route outcomes.

use weida_engine::{DropCause, Outcome, Refusal};

use super::reserved::subject_selects_node;
use crate::amqp10::client::ClientError;
use crate::amqp10::codec::{Condition, DeliveryState, ErrorBody};

/// The meaning of an error condition, whether it arrives in `rejected`, `detach`, `end` or `close`.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum Fault {
    /// The broker is throttling, restarting or moving the node.
    Busy,
    /// A queue is full, or a quota is used up.
    Full,
    /// The node does not exist.
    Missing,
    /// The login may not use the node, or an operator has disabled the node.
    Denied,
    /// The broker does not accept one message, which has this outcome.
    Message(Outcome),
    /// Either the message or the broker may be at fault.
    Unknown,
}

impl Fault {
    pub(super) fn of(error: &ErrorBody) -> Self {
        let description = error.description.as_deref().unwrap_or_default();
        // The listener of another gateway describes a rejection by its drop cause.
        match (&*error.condition, description) {
            ("amqp:unauthorized-access", _)
                if description == "not_authorized" || denied_topic(error).is_some() =>
            {
                Self::Message(Outcome::Dropped(DropCause::NotAuthorized))
            }
            ("amqp:link:message-size-exceeded", _) => {
                Self::Message(Outcome::Refused(Refusal::TooLarge))
            }
            ("amqp:decode-error" | "amqp:invalid-field", _)
            | (
                "amqp:precondition-failed",
                "refused_by_destination" | "attempts_exhausted" | "expired" | "loop",
            ) => Self::Message(Outcome::Refused(Refusal::Rejected)),
            (condition, _) => Self::of_destination(condition).unwrap_or(Self::Unknown),
        }
    }

    fn of_destination(condition: &str) -> Option<Self> {
        Some(match condition {
            "amqp:resource-locked"
            | "amqp:connection:forced"
            | "amqp:connection:redirect"
            | "amqp:link:detach-forced"
            | "amqp:link:redirect"
            | "amqp:link:stolen"
            | "amqp:link:transfer-limit-exceeded"
            | "com.microsoft:server-busy"
            | "com.microsoft:timeout"
            | "com.microsoft:operation-cancelled"
            | "com.microsoft:store-lock-lost"
            | "com.microsoft:device-container-throttled" => Self::Busy,
            "amqp:resource-limit-exceeded" => Self::Full,
            "amqp:not-found" | "amqp:resource-deleted" => Self::Missing,
            "amqp:unauthorized-access"
            | "com.microsoft:auth-failed"
            | "com.microsoft:entity-disabled"
            | "com.microsoft:publisher-revoked" => Self::Denied,
            _ => return None,
        })
    }
}

/// The cause of a sending link's end, which decides the outcome of its unsettled messages.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum EndCause {
    /// The gateway ended the link.
    Gateway,
    /// The connection ended without an error from the broker.
    Lost,
    /// The address accepts no messages at all.
    Outage,
    /// One message may have ended the link. It has this outcome.
    Message(Outcome),
}

impl EndCause {
    pub(super) fn of(error: &ClientError) -> Self {
        match error {
            ClientError::Closed(Some(error)) | ClientError::Detached(Some(error)) => {
                match Fault::of(error) {
                    Fault::Busy | Fault::Full | Fault::Missing | Fault::Denied => Self::Outage,
                    Fault::Message(outcome) => Self::Message(outcome),
                    Fault::Unknown => Self::Message(Outcome::Uncertain),
                }
            }
            ClientError::Closed(None)
            | ClientError::Detached(None)
            | ClientError::Lost
            | ClientError::Silent
            | ClientError::Timeout => Self::Lost,
            ClientError::Protocol(_) | ClientError::Requested | ClientError::Unsuitable(_) => {
                Self::Gateway
            }
        }
    }
}

/// Returns the outcome of a message to `address` that the broker did not accept.
pub(super) fn not_accepted(
    state: Option<&DeliveryState>,
    address: &str,
    is_rabbitmq: bool,
) -> Outcome {
    match state {
        Some(DeliveryState::Rejected(Some(error))) if is_rabbitmq && is_queue_down(error) => {
            Outcome::Unavailable
        }
        Some(DeliveryState::Rejected(Some(error))) => rejected(error, address),
        // Before 4.3, RabbitMQ sends no error when a full queue rejects a message.
        Some(DeliveryState::Rejected(None)) if is_rabbitmq => Outcome::Refused(Refusal::QueueFull),
        Some(DeliveryState::Rejected(None)) => Outcome::Uncertain,
        // An `undeliverable-here` message must not be sent on this link again. [AMQP10 3.4.5]
        Some(DeliveryState::Modified {
            undeliverable_here: true,
            ..
        }) => Outcome::Refused(Refusal::Rejected),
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

/// Returns whether RabbitMQ has rejected a message because its queue is down. RabbitMQ 4.3 reports
/// that as `precondition-failed`. The other cause of that condition is an invalid address in `to`.
fn is_queue_down(error: &ErrorBody) -> bool {
    let description = error.description.as_deref().unwrap_or_default();
    error.is(Condition::PreconditionFailed) && !description.contains("'to'")
}

fn rejected(error: &ErrorBody, address: &str) -> Outcome {
    match Fault::of(error) {
        // Other subjects may have a node, so this message must not hold them up.
        Fault::Missing if subject_selects_node(address) => {
            Outcome::Refused(Refusal::UnknownEndpoint)
        }
        Fault::Busy | Fault::Missing | Fault::Denied => Outcome::Unavailable,
        Fault::Full => Outcome::Refused(Refusal::QueueFull),
        Fault::Message(outcome) => outcome,
        Fault::Unknown => Outcome::Uncertain,
    }
}

/// Returns the routing key if RabbitMQ ended the session because a topic permission denied that
/// key.
pub(super) fn denied_topic(error: &ErrorBody) -> Option<&str> {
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
    fn condition_means_the_same_in_a_rejection_a_detach_and_a_close() {
        let waits = Outcome::Unavailable;
        let uncertain = Outcome::Uncertain;
        let full = Outcome::Refused(Refusal::QueueFull);
        let too_large = Outcome::Refused(Refusal::TooLarge);
        let invalid = Outcome::Refused(Refusal::Rejected);
        let denied = Outcome::Dropped(DropCause::NotAuthorized);
        for (condition, description, expected) in [
            ("com.microsoft:server-busy", "wait", &waits),
            ("com.microsoft:timeout", "try again", &waits),
            ("com.microsoft:entity-disabled", "disabled", &waits),
            ("amqp:not-found", "no queue", &waits),
            ("amqp:unauthorized-access", "no permission", &waits),
            ("amqp:resource-limit-exceeded", "quota", &full),
            ("amqp:unauthorized-access", "not_authorized", &denied),
            ("amqp:link:message-size-exceeded", "1 MB", &too_large),
            ("amqp:decode-error", "not JSON", &invalid),
            ("amqp:precondition-failed", "loop", &invalid),
            ("amqp:precondition-failed", "no durable store", &uncertain),
            ("amqp:internal-error", "try again", &uncertain),
            ("com.example:other", "", &uncertain),
        ] {
            let error = ErrorBody {
                condition: condition.into(),
                description: Some(description.into()),
            };
            assert_eq!(rejected(&error, "orders"), *expected, "{error:?}");
            let cause = if [&waits, &full].contains(&expected) {
                EndCause::Outage
            } else {
                EndCause::Message(expected.clone())
            };
            for ended in [ClientError::Detached, ClientError::Closed] {
                assert_eq!(
                    EndCause::of(&ended(Some(error.clone()))),
                    cause,
                    "{error:?}"
                );
            }
        }
    }

    #[test]
    fn failed_precondition_is_an_outage_at_rabbitmq_only() {
        for (description, is_rabbitmq, expected) in [
            ("queue is unavailable", true, Outcome::Unavailable),
            ("queue is unavailable", false, Outcome::Uncertain),
            (
                "bad 'to' address string: /queues/",
                true,
                Outcome::Uncertain,
            ),
        ] {
            let error = ErrorBody::new(Condition::PreconditionFailed, description);
            let state = DeliveryState::Rejected(Some(error));
            assert_eq!(
                not_accepted(Some(&state), "/queues/a", is_rabbitmq),
                expected
            );
        }
    }

    #[test]
    fn missing_node_is_unroutable_if_the_subject_selects_it() {
        let error = ErrorBody::new(Condition::NotFound, "why");
        let unknown = Outcome::Refused(Refusal::UnknownEndpoint);
        assert_eq!(rejected(&error, "/queues/{subject}"), unknown);
        assert_eq!(
            rejected(&error, "/exchanges/x/{subject}"),
            Outcome::Unavailable
        );
    }

    #[test]
    fn rabbitmq_signals_full_queues_and_unroutable_messages_without_an_error() {
        let rejected = DeliveryState::Rejected(None);
        let released = DeliveryState::Released;
        for (state, address, is_rabbitmq, expected) in [
            (
                &rejected,
                "/queues/a",
                true,
                Outcome::Refused(Refusal::QueueFull),
            ),
            (&rejected, "/queues/a", false, Outcome::Uncertain),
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
