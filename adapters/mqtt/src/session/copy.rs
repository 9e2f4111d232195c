//! One message on its way to one client.

use std::sync::Arc;

use super::Token;
use super::budget::Body;
use super::journal::CopyKey;
use crate::codec::{PacketId, QoS, SubscriptionIds};
use crate::router::{Message, ShareGroup, Ticket};
use crate::store::keys::Lane;

/// What one session is sent of a message.
#[derive(Debug)]
pub(crate) struct MessageCopy {
    pub(crate) message: Arc<Message>,
    /// Minimum of published and granted.
    pub(crate) qos: QoS,
    pub(crate) retain: bool,
    pub(crate) subscription_ids: SubscriptionIds,
    /// Place among the copies of QoS 1 and 2 in its queue, which gives it. The packet identifier follows from it.
    pub(crate) seq: u64,
    /// When it is kept, in a session that outlives the process.
    pub(crate) kept: Token,
    /// Whoever waits for the client's acknowledgement.
    pub(crate) ticket: Option<Ticket>,
    /// The shared subscription that gets it back when the session ends first.
    pub(crate) share: Option<Arc<ShareGroup>>,
    /// The lane where it is kept under its number, if anywhere.
    pub(crate) lane: Option<Lane>,
    /// Its part of what all sessions may hold.
    pub(crate) body: Body,
}

impl MessageCopy {
    /// A copy that nobody asked anything of yet.
    pub(crate) fn new(message: Arc<Message>, qos: QoS) -> Self {
        Self {
            message,
            qos,
            retain: false,
            subscription_ids: SubscriptionIds::default(),
            seq: 0,
            kept: Token::KEPT,
            ticket: None,
            share: None,
            lane: None,
            body: Body::default(),
        }
    }

    /// Stops a route from waiting for this copy. See [`Ticket::into_overdue`].
    pub(crate) fn mark_overdue(&mut self) {
        self.ticket = self.ticket.take().and_then(Ticket::into_overdue);
    }

    /// Where it is kept.
    pub(crate) fn key(&self) -> Option<CopyKey> {
        self.lane.map(|lane| (lane, self.seq))
    }
}

/// A copy of QoS 1 or 2 that was sent and is not finished.
#[derive(Debug)]
pub(crate) struct Row {
    pub(crate) copy: MessageCopy,
    pub(crate) packet_id: PacketId,
    /// QoS 2: the client has it, PUBREL is what it waits for.
    pub(crate) received: bool,
}
