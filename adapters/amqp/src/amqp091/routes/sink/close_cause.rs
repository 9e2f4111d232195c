//! Interprets the error with which a publishing channel ended.
//!
//! `channel.close` does not identify the publish that caused it, but RabbitMQ's reply text usually
//! does.

use weida_engine::{DropCause, Outcome, Refusal};

use crate::amqp091::ClientError;

/// The reason why a publishing channel closed.
#[derive(Debug, PartialEq)]
pub(super) enum CloseCause {
    /// The broker rejected one message, with this outcome, and discarded the later ones.
    Message(Outcome),
    /// The exchange is missing, or the login may not publish to it.
    Exchange,
    /// The broker or the gateway closed the connection, for a reason other than a message.
    Interrupted,
    /// The connection ended, possibly because of a message from any of its channels.
    Connection,
}

/// Phrases in RabbitMQ's `precondition-failed` errors that concern the published message. Other
/// brokers also use that code for their own faults, such as a full disk.
const INVALID_MESSAGE: [&str; 3] = ["invalid ", "user_id property", "reply consumer"];

impl CloseCause {
    pub(super) fn from_error(error: &ClientError) -> Self {
        let ClientError::Exception { code, text } = error else {
            return Self::Connection;
        };
        Self::Message(match code {
            403 if text.contains("access to topic '") => Outcome::Dropped(DropCause::NotAuthorized),
            403..=405 => return Self::Exchange,
            311 => Outcome::Refused(Refusal::TooLarge),
            406 if text.contains("message size ") => Outcome::Refused(Refusal::TooLarge),
            406 if INVALID_MESSAGE.iter().any(|phrase| text.contains(phrase)) => {
                Outcome::Refused(Refusal::Rejected)
            }
            312 | 313 | 406 => Outcome::Uncertain,
            // `connection-forced`, `invalid-path`, `resource-error` and `not-allowed`.
            320 | 402 | 506 | 530 => return Self::Interrupted,
            _ => return Self::Connection,
        })
    }
}

/// Returns whether the error denies access to `routing_key`.
pub(super) fn denies_key(error: &ClientError, routing_key: &str) -> bool {
    text_contains(
        error,
        &format!("access to topic '{routing_key}' in exchange '"),
    )
}

/// Returns whether the error rejects a payload of `size` bytes as too large.
pub(super) fn rejects_size(error: &ClientError, size: usize) -> bool {
    text_contains(error, &format!("message size {size} is larger"))
}

fn text_contains(error: &ClientError, phrase: &str) -> bool {
    matches!(error, ClientError::Exception { text, .. } if text.contains(phrase))
}
