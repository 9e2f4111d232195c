//! The ways in which the delivery of a message can end.

use std::time::Duration;

/// The result of a delivery.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// The consumer has processed the message.
    Done,
    /// The consumer has rejected the message, and it was dead-lettered or discarded.
    Rejected,
    /// The message has expired or was dead-lettered, and the consumer may not have seen it.
    Skipped,
    /// The message cannot be read from the store.
    Damaged,
    /// The message was returned without an attempt to process it.
    Released,
    /// The connection ended with the message in flight, but not because of it.
    Interrupted,
    /// The consumer failed to process the message.
    Requeued,
    /// The same, and the consumer has chosen the backoff.
    RequeuedAfter(Duration),
    /// The message's header exceeds the consumer's limit.
    Misfit,
    /// The connection ended with the message in flight.
    Lost,
}
