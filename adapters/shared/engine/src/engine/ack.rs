//! The acknowledgements that a route returns to its source.

use crate::message::outcome::Outcome;

/// A number that a source chooses to identify a message until it is acknowledged.
pub type AckTag = u64;

/// The result for one tagged message.
#[derive(Debug, Clone, PartialEq)]
pub struct Ack {
    /// The tag that the message was pushed with.
    pub tag: AckTag,
    /// The action that the source must take.
    pub action: AckAction,
    /// The outcome, for a reason code or a reply.
    pub outcome: Outcome,
}

/// The action that a source takes for a message that its route has finished with.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AckAction {
    /// Acknowledge the message. It was delivered, stored, dead-lettered, or removed by a configured
    /// rule.
    Acknowledge,
    /// Reject the message to the sender. If the source is a queue, the broker's dead-lettering
    /// applies.
    Reject,
    /// Do not acknowledge the message. The sender still owns it and should send it again.
    Requeue,
}
