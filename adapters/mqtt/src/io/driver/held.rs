//! What a connection holds of its session. Dropped, it goes back: at the end of the connection, and also when its task is
//! aborted or panics.

use std::collections::VecDeque;
use std::sync::Arc;

use super::recall::Recalling;
use crate::codec::{PacketId, QoS, ReasonCode};
use crate::router::{Replays, give_back};
use crate::session::{MessageCopy, Row, Session};

/// Messages between the session's queue and the client.
pub(super) struct Held {
    session: Arc<Session>,
    /// Sent and not finished, in the order they were first sent.
    pub(super) in_flight: VecDeque<Row>,
    /// Left by an earlier connection and not sent again yet; older than everything in the queue.
    pub(super) resend: VecDeque<Row>,
    /// Taken from the queue and not written yet.
    pub(super) copies: VecDeque<MessageCopy>,
    /// Retained messages that new subscriptions are still owed.
    pub(super) replays: Replays,
    /// Copies on their way from the store to the queue.
    pub(super) recalling: Option<Recalling>,
    /// Copies that the client acknowledged in this pass, and whether it had said before that it has them.
    pub(super) finished: Vec<(MessageCopy, bool)>,
}

impl Held {
    pub(super) fn new(session: &Arc<Session>) -> Self {
        let resend = session.outbound().arrive();
        Self {
            session: Arc::clone(session),
            in_flight: VecDeque::new(),
            resend,
            copies: VecDeque::new(),
            replays: std::mem::take(&mut *session.replays()),
            recalling: None,
            finished: Vec::new(),
        }
    }

    /// The client is done with a message: gives its QoS, or nothing for an identifier that stands for none.
    pub(super) fn acknowledged(&mut self, packet_id: PacketId, reason: ReasonCode) -> Option<QoS> {
        let at = self.position(packet_id)?;
        let Row {
            mut copy, received, ..
        } = self.in_flight.remove(at)?;
        let qos = copy.qos;
        match copy.ticket.take() {
            Some(ticket) if reason.is_error() => ticket.refused(),
            Some(ticket) => ticket.acked(),
            None => {}
        }
        self.finished.push((copy, received));
        Some(qos)
    }

    /// Clients acknowledge in order, so the front is nearly always the one.
    pub(super) fn position(&self, packet_id: PacketId) -> Option<usize> {
        let mut in_flight = self.in_flight.iter();
        in_flight.position(|row| row.packet_id == packet_id)
    }

    /// Stops routes from waiting for the copies that this connection holds.
    pub(super) fn mark_overdue(&mut self) {
        let sent = self.in_flight.iter_mut().map(|row| &mut row.copy);
        sent.chain(&mut self.copies)
            .for_each(MessageCopy::mark_overdue);
    }

    /// Tells the session's queue what is finished, all at once: whoever publishes needs that queue too.
    pub(super) fn settle(&mut self) {
        if !self.finished.is_empty() {
            let finished = std::mem::take(&mut self.finished);
            self.session.finished(&finished);
        }
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        let mut unfinished = std::mem::take(&mut self.in_flight);
        unfinished.append(&mut self.resend);
        let unsent = std::mem::take(&mut self.copies);
        *self.session.replays() = std::mem::take(&mut self.replays);
        let session = Arc::clone(&self.session);
        let _whole = session.journal().whole();
        self.settle();
        let shared = self.session.outbound().leave(unfinished, unsent);
        give_back(shared);
    }
}
