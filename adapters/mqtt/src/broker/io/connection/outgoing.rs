//! The outgoing messages that a connection has taken from its session. They return to the session
//! on drop, including when the task is aborted or panics.

use std::collections::VecDeque;
use std::sync::Arc;

use super::paging::PageLoad;
use crate::broker::router::{RetainedReplays, return_to_groups};
use crate::broker::session::{InFlightCopy, MessageCopy, Session};
use crate::codec::{PacketId, QoS, ReasonCode};

/// Messages between the session's queue and the client.
pub(super) struct OutgoingMessages {
    session: Arc<Session>,
    /// Sent and unacknowledged, in the order in which they were first sent.
    pub(super) in_flight: VecDeque<InFlightCopy>,
    /// Left by an earlier connection and not resent yet. These are older than all queued messages.
    pub(super) resend: VecDeque<InFlightCopy>,
    /// Taken from the queue and not written yet.
    pub(super) copies: VecDeque<MessageCopy>,
    /// Retained messages still to be sent for new subscriptions.
    pub(super) replays: RetainedReplays,
    /// Messages that are being loaded from the store.
    pub(super) loading: Option<PageLoad>,
    /// Messages that the client acknowledged since the last `settle`. The flag is set if the
    /// message had received PUBREC.
    pub(super) finished: Vec<(MessageCopy, bool)>,
}

impl OutgoingMessages {
    pub(super) fn new(session: &Arc<Session>) -> Self {
        let resend = session.outbound().on_connect();
        Self {
            session: Arc::clone(session),
            in_flight: VecDeque::new(),
            resend,
            copies: VecDeque::new(),
            replays: session.take_replays(),
            loading: None,
            finished: Vec::new(),
        }
    }

    /// Completes a message and returns its QoS, or `None` for an unknown identifier.
    pub(super) fn acknowledged(&mut self, packet_id: PacketId, reason: ReasonCode) -> Option<QoS> {
        let index = self.position(packet_id)?;
        let InFlightCopy {
            mut copy,
            pubrec_received: received,
            ..
        } = self.in_flight.remove(index)?;
        let qos = copy.qos;
        match copy.ticket.take() {
            Some(ticket) if reason.is_error() => ticket.rejected(),
            Some(ticket) => ticket.acked(),
            None => {}
        }
        self.finished.push((copy, received));
        Some(qos)
    }

    /// Returns the index of a message in flight. Clients acknowledge in order, so it is nearly
    /// always the first.
    pub(super) fn position(&self, packet_id: PacketId) -> Option<usize> {
        let mut in_flight = self.in_flight.iter();
        in_flight.position(|entry| entry.packet_id == packet_id)
    }

    /// Marks the message copies that this connection holds as overdue, so that routes stop waiting
    /// for their acknowledgement.
    pub(super) fn mark_overdue(&mut self) {
        let sent = self.in_flight.iter_mut().map(|entry| &mut entry.copy);
        sent.chain(&mut self.copies)
            .for_each(MessageCopy::mark_overdue);
    }

    /// Reports the completed messages to the session in one batch, because publishers contend for
    /// its lock.
    pub(super) fn settle(&mut self) {
        if !self.finished.is_empty() {
            let finished = std::mem::take(&mut self.finished);
            self.session.complete(&finished);
        }
    }
}

impl Drop for OutgoingMessages {
    fn drop(&mut self) {
        let mut unfinished = std::mem::take(&mut self.in_flight);
        unfinished.append(&mut self.resend);
        let unsent = std::mem::take(&mut self.copies);
        self.session.keep_replays(std::mem::take(&mut self.replays));
        let session = Arc::clone(&self.session);
        let _transaction = session.journal().atomic_batch();
        self.settle();
        let shared = self.session.outbound().on_disconnect(unfinished, unsent);
        return_to_groups(shared);
    }
}
