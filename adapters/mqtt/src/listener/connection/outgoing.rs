//! The outgoing messages that a connection has taken from its session. They return to the session
//! on drop, including when the task is aborted or panics.

use std::collections::VecDeque;
use std::sync::Arc;

use super::paging::PageLoad;
use crate::broker::session::replay::RetainedReplays;
use crate::broker::session::{InFlightCopy, MessageCopy, Session, return_to_groups};
use crate::codec::{PacketId, QoS, ReasonCode};

/// The largest capacity that [`OutgoingMessages::finished`] keeps between passes.
const MAX_KEPT_FINISHED: usize = 4;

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
    /// Whether dropping this marks the client as offline.
    disconnects_on_drop: bool,
}

impl OutgoingMessages {
    pub(super) fn new(session: &Arc<Session>) -> Self {
        Self {
            session: Arc::clone(session),
            in_flight: VecDeque::new(),
            resend: VecDeque::new(),
            copies: VecDeque::new(),
            replays: RetainedReplays::default(),
            loading: None,
            finished: Vec::new(),
            disconnects_on_drop: true,
        }
    }

    /// Marks the client as online, and takes over the messages of its previous connection.
    pub(super) fn connect(&mut self) {
        self.resend = self.session.outbound().on_connect();
        self.replays = self.session.take_replays();
    }

    pub(super) fn is_empty(&self) -> bool {
        self.in_flight.is_empty()
            && self.resend.is_empty()
            && self.copies.is_empty()
            && self.replays.is_empty()
            && self.loading.is_none()
            && self.finished.is_empty()
    }

    /// Frees [empty](Self::is_empty) queues, here and in the session. The client stays online.
    pub(super) fn free(mut self) {
        self.disconnects_on_drop = false;
        self.session.outbound().shrink();
    }

    /// Completes a message and returns its QoS, or `None` for an unknown identifier.
    pub(super) fn acknowledged(&mut self, packet_id: PacketId, reason: ReasonCode) -> Option<QoS> {
        let entry = match self.position(packet_id)? {
            0 => self.in_flight.pop_front(),
            index => self.in_flight.remove(index),
        };
        let InFlightCopy {
            mut copy,
            pubrec_received: received,
            ..
        } = entry?;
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
            let mut finished = std::mem::take(&mut self.finished);
            self.session.complete(&finished);
            if finished.capacity() <= MAX_KEPT_FINISHED {
                finished.clear();
                self.finished = finished;
            }
        }
    }
}

impl Drop for OutgoingMessages {
    fn drop(&mut self) {
        if !self.disconnects_on_drop {
            return;
        }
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
