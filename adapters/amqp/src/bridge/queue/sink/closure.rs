//! Interprets the error with which a publishing channel ended.
//!
//! `channel.close` does not say which publish caused it, but RabbitMQ's reply text usually does.

use weida_bridge::{DropCause, Outcome, Refusal};

use crate::amqp091::Fault;

/// The cause of a channel's end.
#[derive(Debug, PartialEq)]
pub(super) enum Closure {
    /// The broker refused one message, with this outcome, and discarded the later ones.
    Message(Outcome),
    /// The exchange is missing, or the login may not publish to it.
    Exchange,
    /// The connection ended, or the cause is unknown.
    Connection,
}

impl Closure {
    pub(super) fn of(fault: &Fault) -> Self {
        let Fault::Refused { code, text } = fault else {
            return Self::Connection;
        };
        Self::Message(match code {
            403 if text.contains("access to topic '") => Outcome::Dropped(DropCause::NotAuthorized),
            403..=405 => return Self::Exchange,
            311 => Outcome::Refused(Refusal::TooLarge),
            406 if text.contains("message size ") => Outcome::Refused(Refusal::TooLarge),
            406 => Outcome::Refused(Refusal::Rejected),
            _ => return Self::Connection,
        })
    }
}

/// Returns whether the error says that `routing_key` is denied.
pub(super) fn denies_key(fault: &Fault, routing_key: &str) -> bool {
    says(
        fault,
        &format!("access to topic '{routing_key}' in exchange '"),
    )
}

/// Returns whether the error says that a payload of `size` bytes is too large.
pub(super) fn refuses_size(fault: &Fault, size: usize) -> bool {
    says(fault, &format!("message size {size} is larger"))
}

fn says(fault: &Fault, phrase: &str) -> bool {
    matches!(fault, Fault::Refused { text, .. } if text.contains(phrase))
}
