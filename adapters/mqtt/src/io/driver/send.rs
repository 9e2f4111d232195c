//! PUBLISH toward the client: from the session's queue through the window to the batch.
//! [mqtt 4.4] [mqtt 4.6]

use std::task::Context;

use tracing::debug;

use super::super::intake::Intakes;
use super::{BATCH_BYTES, Driver, End};
use crate::codec::{Ack, Hop, Packet, PacketId, QoS, ReasonCode};
use crate::metrics::{Closed, PublishResult};
use crate::router::seconds_left;
use crate::session::{MessageCopy, Pull, Row, Token};
use crate::state::{OutboundWindow, SendError};

/// What became of one copy.
enum Written {
    Yes,
    /// Its identifier is not free yet, or the window is closed.
    Waits,
    /// It can never be sent to this client.
    Never,
}

impl<I: Intakes> Driver<I> {
    /// Encodes copies until the batch is full, the window is closed or the queue is empty. What an earlier connection left
    /// in flight goes first, in its old order.
    pub(super) fn fill(&mut self, cx: &mut Context<'_>) -> Result<(), End> {
        while self.write.pending_bytes() < BATCH_BYTES {
            if !self.held.resend.is_empty()
                && self.free_window() > 0
                && let Some(row) = self.held.resend.pop_front()
            {
                if let Some(waits) = self.resend(row)? {
                    self.held.resend.push_front(waits);
                    break;
                }
                continue;
            }
            if self.held.copies.is_empty() {
                let resumed = self.held.resend.is_empty();
                if resumed {
                    // A slice that found nothing is followed by the next one when others had their turn.
                    let retained = self.host.router.retained();
                    self.tight |= self.held.replays.advance(retained, self.now);
                    self.starved =
                        self.session.shares().draw(&self.session) || !self.held.replays.is_empty();
                }
                let window = if resumed { self.free_window() } else { 0 };
                let bytes = BATCH_BYTES - self.write.pending_bytes();
                let pull = Pull { bytes, window };
                if self.held.recalling.is_some() {
                    self.recall(cx);
                }
                let mut outbound = self.session.outbound();
                let more = outbound.pull(pull, &mut self.held.copies);
                let has_room = outbound.take_room_for_routes();
                drop(outbound);
                if has_room {
                    self.session.notify_routes();
                }
                if more && self.recall(cx) && self.held.copies.is_empty() {
                    continue;
                }
            }
            let Some(copy) = self.held.copies.pop_front() else {
                break;
            };
            if let Some(waits) = self.send(copy, cx)? {
                self.held.copies.push_front(waits);
                break;
            }
        }
        Ok(())
    }

    fn free_window(&self) -> usize {
        let window = self
            .connection
            .peer()
            .map_or(0, |peer| usize::from(peer.send_window));
        window.saturating_sub(self.connection.in_flight())
    }

    /// Writes one copy; gives it back when its turn has not come yet.
    fn send(
        &mut self,
        copy: MessageCopy,
        cx: &mut Context<'_>,
    ) -> Result<Option<MessageCopy>, End> {
        // The client remembers the identifier of a QoS 2 message. Were it sent before it is kept, a restart could give the
        // identifier to another message, and the client would take that for a repeat. [mqtt 4.3]
        if copy.qos == QoS::ExactlyOnce && self.waiter.poll(copy.kept, cx).is_pending() {
            return Ok(Some(copy));
        }
        if !self.session.may_get(false, copy.message.topic()) {
            // Queued under grants that do not hold any more.
            self.finished(copy, false);
            return Ok(None);
        }
        if copy.message.expires_at().is_some_and(|at| at <= self.now) {
            self.host.metrics.expired.add(1);
            self.finished(copy, false);
            return Ok(None);
        }
        let packet_id = OutboundWindow::packet_id(copy.seq);
        match self.write_copy(&copy, packet_id, false)? {
            Written::Yes => {
                if copy.qos != QoS::AtMostOnce {
                    self.held.in_flight.push_back(Row {
                        copy,
                        packet_id,
                        received: false,
                    });
                }
                Ok(None)
            }
            Written::Waits => Ok(Some(copy)),
            Written::Never => {
                self.finished(copy, false);
                Ok(None)
            }
        }
    }

    /// Sends again what an earlier connection did not finish: PUBREL where the client has the message, else PUBLISH with DUP.
    /// It does not expire any more. [mqtt 4.6]
    fn resend(&mut self, row: Row) -> Result<Option<Row>, End> {
        if row.received {
            return match self.connection.resume_released(row.packet_id) {
                Ok(()) => {
                    let pubrel = Packet::PubRel(Ack::new(row.packet_id, ReasonCode::Success));
                    let kept = row.copy.kept;
                    self.held.in_flight.push_back(row);
                    self.host.metrics.retransmitted.add(1);
                    self.answer_after(kept, pubrel).map(|()| None)
                }
                Err(_) => Ok(Some(row)),
            };
        }
        match self.write_copy(&row.copy, row.packet_id, true)? {
            Written::Yes => {
                self.host.metrics.retransmitted.add(1);
                self.held.in_flight.push_back(row);
                Ok(None)
            }
            Written::Waits => Ok(Some(row)),
            Written::Never => {
                self.finished(row.copy, row.received);
                Ok(None)
            }
        }
    }

    fn write_copy(
        &mut self,
        copy: &MessageCopy,
        packet_id: PacketId,
        dup: bool,
    ) -> Result<Written, End> {
        let expires_at = copy.message.expires_at();
        let hop = Hop {
            dup,
            qos: copy.qos,
            retain: copy.retain,
            packet_id: (copy.qos != QoS::AtMostOnce).then_some(packet_id),
            subscription_ids: &copy.subscription_ids,
            message_expiry_secs: expires_at.map(|at| seconds_left(at, self.now)),
            ..Hop::from(copy.message.publish())
        };
        match self.connection.publish(hop, self.write.publishes()) {
            Ok(_) => {
                self.tally.sent(copy.qos);
                Ok(Written::Yes)
            }
            Err(SendError::WindowFull(_)) => Ok(Written::Waits),
            Err(SendError::Encode(error)) => {
                // Not sent, counted, and done: the queue moves on. [MQTT-3.1.2-24]
                debug!(%error, "dropped message that cannot be encoded for the client");
                let metrics = &self.host.metrics;
                metrics.too_large_for_peer.add(1);
                metrics
                    .published_out(copy.qos, PublishResult::Dropped)
                    .add(1);
                Ok(Written::Never)
            }
            Err(_) => Err(End::told(
                Closed::ProtocolError,
                ReasonCode::UnspecifiedError,
            )),
        }
    }

    /// A copy that ends without being sent.
    fn finished(&self, mut copy: MessageCopy, received: bool) {
        if let Some(ticket) = copy.ticket.take() {
            ticket.refused();
        }
        if copy.qos != QoS::AtMostOnce {
            self.session.finished(&[(copy, received)]);
        }
    }

    /// The client has a QoS 2 message: that is kept before PUBREL says so. [mqtt 4.3]
    pub(super) fn on_received(&mut self, packet_id: PacketId) -> Result<(), End> {
        let pubrel = Packet::PubRel(Ack::new(packet_id, ReasonCode::Success));
        let token = match self.held.position(packet_id) {
            Some(at) => {
                let row = &mut self.held.in_flight[at];
                if !std::mem::replace(&mut row.received, true) {
                    row.copy.kept = self.session.keeper().received_by_client(&row.copy);
                }
                row.copy.kept
            }
            None => Token::KEPT,
        };
        self.answer_after(token, pubrel)
    }

    pub(super) fn on_acknowledged(&mut self, packet_id: PacketId, reason: ReasonCode) {
        if let Some(qos) = self.held.acknowledged(packet_id, reason)
            && reason.is_error()
        {
            self.host
                .metrics
                .published_out(qos, PublishResult::Refused)
                .add(1);
        }
    }
}
