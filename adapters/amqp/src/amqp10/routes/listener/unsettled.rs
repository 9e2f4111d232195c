//! An outgoing message that is not settled yet, and the receiver's disposition of it.

mod subscribers;

use std::sync::Arc;
use std::time::Duration;

use weida_engine::sink::RequestId;
use weida_engine::store::StoreClock;
use weida_engine::{DeliveryId, Envelope};

pub(crate) use self::subscribers::{Subscriber, SubscriberBudget, SubscriberCopy, Subscribers};
use super::requests::PendingRequests;
use crate::amqp10::codec::DeliveryState;
use crate::amqp10::termini::{MessageRow, StoredRow};

/// The first and the longest delay of a stored message or a copy that receivers keep returning.
const BACKOFF: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(30));

/// A message that was taken from its route or the store, and that no receiver has settled.
#[derive(Debug)]
pub(crate) struct UnsettledDelivery {
    pub(crate) envelope: Arc<Envelope>,
    pub(super) subject: String,
    pub(super) owner: DeliveryOwner,
    /// The value of the `delivery-count` header.
    pub(super) delivery_count: u32,
    /// How often receivers have returned the stored message or the copy. It determines the
    /// redelivery delay.
    pub(super) return_count: u32,
    /// The clients that settled the message as `undeliverable-here`.
    pub(super) declined_by: Vec<u64>,
    /// The table and the ID of a request that was sent.
    pub(super) request: Option<(Arc<PendingRequests>, RequestId)>,
}

/// The party that redelivers a message if its receiver does not accept it.
#[derive(Debug)]
pub(super) enum DeliveryOwner {
    /// The route, which waits for the outcome.
    Route { id: DeliveryId, key: u64 },
    /// The store of durable links. The route considers the message delivered.
    Store(StoredRow),
    /// A topic subscriber, which has its own copy.
    Subscriber(SubscriberCopy),
}

/// The result of sending a message to a receiver.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum DeliveryResult {
    /// The receiver settled the message, with this outcome or none.
    Settled(Option<DeliveryState>),
    /// The message was never sent.
    Unsent,
    /// The link or connection was closed in an orderly way before the message was settled.
    Detached,
    /// The connection failed before the message was settled.
    Lost,
}

impl UnsettledDelivery {
    pub(crate) fn bytes(&self) -> usize {
        self.envelope.payload.len()
    }

    /// Returns the size of the payload, the headers and the subject.
    pub(super) fn content_bytes(&self) -> usize {
        self.bytes() + self.envelope.headers.bytes() + self.subject.len()
    }

    /// Returns how long to wait before sending the message again, if it was returned repeatedly.
    pub(super) fn retry_delay(&self) -> Option<Duration> {
        let doublings = self.return_count.checked_sub(2)?.min(16);
        Some(BACKOFF.1.min(BACKOFF.0 * (1 << doublings)))
    }

    /// Returns whether the message is in the store.
    pub(crate) const fn is_stored(&self) -> bool {
        matches!(self.owner, DeliveryOwner::Store(_))
    }

    /// Returns the payload size if the message is in the store, and otherwise 0.
    pub(crate) fn stored_bytes(&self) -> usize {
        if self.is_stored() { self.bytes() } else { 0 }
    }

    /// Builds the row to store. `location` is the listener and the address.
    pub(crate) fn row(&self, location: (&str, &str), clock: &StoreClock) -> MessageRow {
        MessageRow::new(
            &self.envelope,
            &self.subject,
            location,
            (self.delivery_count, self.return_count),
            clock,
        )
    }
}
