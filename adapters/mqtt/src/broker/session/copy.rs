//! A session's copy of a published message.

use std::fmt::Debug;
use std::sync::Arc;

use super::budget::{COPY_BYTES, PayloadReservation};
use super::message::Message;
use super::stored_key::{QueueId, StoredKey};
use super::{JournalToken, Session};
use crate::broker::settlement::DeliveryTicket;
use crate::codec::{PacketId, QoS, SubscriptionIds};

/// A message queued for one session, with its per-subscriber delivery options.
#[derive(Debug)]
pub(crate) struct MessageCopy {
    pub(crate) message: Arc<Message>,
    /// The lower of the published and the granted QoS.
    pub(crate) qos: QoS,
    pub(crate) retain: bool,
    pub(crate) subscription_ids: SubscriptionIds,
    /// Sequence number in the queue, for QoS 1 and 2. Determines the packet identifier.
    pub(crate) seq: u64,
    /// Commits when the copy is persisted.
    pub(crate) commit: JournalToken,
    /// Reports the client's acknowledgement to the waiting route.
    pub(crate) ticket: Option<DeliveryTicket>,
    /// The shared subscription that takes the copy back if the session ends.
    pub(crate) share: Option<Arc<dyn SharedQueue>>,
    /// The stored queue that holds the copy, if it is persisted.
    pub(crate) queue_id: Option<QueueId>,
    /// The sequence number in `queue_id`. It differs from `seq` while a session that is not durable
    /// has a copy from the stored queue of a shared subscription.
    pub(crate) stored_seq: u64,
    /// The memory charged for the payload.
    pub(crate) payload_reservation: PayloadReservation,
    /// Whether the copy exceeds the memory budget. It is then not sent before it was moved to the
    /// store.
    pub(crate) lacks_memory: bool,
    /// Whether an earlier connection has sent the copy. Set when it leaves the queue.
    pub(crate) is_resend: bool,
}

impl MessageCopy {
    /// Returns the number of losses to count if this copy is discarded. With a ticket, its route
    /// learns of that, and retries or counts the message.
    pub(crate) const fn losses_if_discarded(&self) -> u64 {
        if self.ticket.is_some() { 0 } else { 1 }
    }

    /// Creates a copy with default delivery options.
    pub(crate) fn new(message: Arc<Message>, qos: QoS) -> Self {
        Self {
            message,
            qos,
            retain: false,
            subscription_ids: SubscriptionIds::default(),
            seq: 0,
            commit: JournalToken::COMMITTED,
            ticket: None,
            share: None,
            queue_id: None,
            stored_seq: 0,
            payload_reservation: PayloadReservation::default(),
            lacks_memory: false,
            is_resend: false,
        }
    }

    /// Stops a route from waiting for this copy. See [`DeliveryTicket::into_overdue`].
    pub(crate) fn mark_overdue(&mut self) {
        self.ticket = self.ticket.take().and_then(DeliveryTicket::into_overdue);
    }

    /// Returns the copy's key in the store, if it is persisted.
    pub(crate) fn key(&self) -> Option<CopyKey> {
        self.queue_id.map(|queue_id| (queue_id, self.stored_seq))
    }
}

/// A QoS 1 or 2 copy that was sent and is not complete yet.
#[derive(Debug)]
pub(crate) struct InFlightCopy {
    pub(crate) copy: MessageCopy,
    pub(crate) packet_id: PacketId,
    /// Whether PUBREC was received, so that PUBREL is next.
    pub(crate) pubrec_received: bool,
}

impl InFlightCopy {
    /// Returns whether it would save memory to leave the message to the store.
    pub(crate) fn is_worth_spilling(&self) -> bool {
        // Another member of a shared subscription needs the message if this session ends.
        let is_needed = self.copy.share.is_some() && !self.pubrec_received;
        !is_needed && self.copy.message.memory_bytes() > 2 * COPY_BYTES
    }
}

/// The key of a stored copy: its queue and its sequence number.
pub(crate) type CopyKey = (QueueId, u64);

/// A shared subscription, as its members see it.
pub(crate) trait SharedQueue: Debug + Send + Sync {
    /// Returns the key of the group's rows in the store.
    fn store_key(&self) -> StoredKey;

    /// Moves queued messages to a member, up to its send window. Returns `true` if the memory
    /// budget stopped it.
    fn pull(&self, session: &Session) -> bool;

    /// Puts a member's unacknowledged copies back at the front of the queue, in order.
    fn requeue(&self, copies: Vec<MessageCopy>);

    /// Stops routes from waiting for the queue if no member is responsive.
    fn release_routes(&self);

    /// Counts a copy that cannot be reassigned as dropped.
    fn count_lost(&self);
}
