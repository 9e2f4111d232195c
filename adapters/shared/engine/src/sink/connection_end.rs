//! What the end of a connection means for the messages in flight.

use crate::{Completer, DeliveryId, Outcome};

/// The way in which a connection, channel or link ended.
///
/// In either case, a message in flight may have arrived. The route resends it if its guarantee
/// allows a duplicate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ConnectionEnd {
    /// A message may have caused the end. If that repeats, the route sends the message alone, and
    /// finally dead-letters it.
    Lost,
    /// The gateway ended it, or the destination did so for a reason other than a message.
    Interrupted,
}

impl ConnectionEnd {
    /// Returns the messages that were in flight to their route, in one step.
    pub(super) fn report(self, route: &Completer, ids: impl Iterator<Item = DeliveryId>) {
        match self {
            Self::Lost => route.complete(ids.map(|id| (id, Outcome::Indeterminate))),
            Self::Interrupted => route.interrupt(ids),
        }
    }
}
