//! A message on its way to a receiver, and what the receiver did with it.

use std::sync::Arc;

use weida_bridge::{DeliveryId, Envelope};

use super::questions::Questions;
use crate::amqp10::codec::DeliveryState;
use crate::amqp10::termini::{MessageRow, Row};

/// A message that was taken from its route or the store, and that no receiver has settled.
#[derive(Debug)]
pub(crate) struct Owed {
    pub(crate) envelope: Arc<Envelope>,
    pub(super) subject: String,
    pub(super) owner: Owner,
    /// The value of the `delivery-count` header.
    pub(super) failed: u32,
    /// How often receivers have returned it from the store.
    pub(super) returns: u32,
    /// The clients that settled it as `undeliverable-here`.
    pub(super) declined_by: Vec<u64>,
    /// The table and correlation ID of a request that was sent.
    pub(super) request: Option<(Arc<Questions>, Box<str>)>,
}

/// Who redelivers a message if its receiver does not take it.
#[derive(Debug)]
pub(super) enum Owner {
    /// The route, which waits for the outcome.
    Route { id: DeliveryId, key: u64 },
    /// The store of durable links. The route has released the message.
    Store(Row),
}

/// What became of a message at a receiver.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Said {
    /// The receiver settled it, with this outcome or none.
    Settled(Option<DeliveryState>),
    /// It was never sent.
    Unsent,
    /// The link or connection was closed in an orderly way before it was settled.
    Detached,
    /// The connection failed before it was settled.
    Lost,
}

impl Owed {
    pub(crate) fn bytes(&self) -> usize {
        self.envelope.payload.len()
    }

    /// Returns whether the message is in the store.
    pub(crate) const fn is_kept(&self) -> bool {
        matches!(self.owner, Owner::Store(_))
    }

    /// Returns the payload size if the message is in the store, and otherwise 0.
    pub(crate) fn kept_bytes(&self) -> usize {
        if self.is_kept() { self.bytes() } else { 0 }
    }

    /// Builds the row to store. `place` is the listener and the address.
    pub(crate) fn row(&self, place: (&str, &str)) -> MessageRow {
        MessageRow::new(
            &self.envelope,
            &self.subject,
            place,
            (self.failed, self.returns),
        )
    }
}
