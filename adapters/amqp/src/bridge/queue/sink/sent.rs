//! Messages that wait for the broker's word, and who waits with them.

use bytes::Bytes;
use tokio::time::Instant;
use weida_bridge::{DropCause, Outcome, Refusal};

use crate::amqp091::Properties;
use crate::bridge::outbound::Awaiting;

/// A message without the broker's confirmation.
#[derive(Debug)]
pub(super) struct Sent {
    pub(super) routing_key: Box<str>,
    pub(super) properties: Properties,
    pub(super) payload: Bytes,
    pub(super) awaiting: Awaiting,
    pub(super) expires_at: Option<Instant>,
    pub(super) since: Instant,
    /// It was on its way on some channel.
    pub(super) tried: bool,
    /// It went out on the channel that is open now.
    pub(super) is_here: bool,
}

/// What it means that a broker closes the channel over a message.
pub(super) fn refused(code: u16) -> Outcome {
    match code {
        404 => Outcome::Refused(Refusal::UnknownEndpoint),
        403 => Outcome::Dropped(DropCause::NotAuthorized),
        _ => Outcome::Refused(Refusal::Rejected),
    }
}
