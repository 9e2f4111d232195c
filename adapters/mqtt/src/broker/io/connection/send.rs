//! Sends PUBLISH to the client, from the session's queue and within the client's Receive Maximum.

use std::task::Context;

use tracing::debug;

use super::super::handler::PublishHandlerFactory;
use super::{BATCH_BYTES, CloseReason, ConnectionDriver};
use crate::broker::router::seconds_left;
use crate::broker::session::{InFlightCopy, JournalToken, MessageCopy, PullLimits, StoreHealth};
use crate::codec::{Ack, Packet, PacketId, PublishRef, QoS, ReasonCode};
use crate::metrics::{CloseCause, PublishResult};
use crate::state::{OutboundWindow, SendError};

/// A payload of at least this size is written from the message instead of being copied.
const SHARED_PAYLOAD_BYTES: usize = 256 << 10;

/// The result of encoding one message.
enum WriteResult {
    Written,
    /// Its packet identifier is still in use, or the window is full.
    Blocked,
    /// It can never be sent to this client.
    Undeliverable,
}

impl<I: PublishHandlerFactory> ConnectionDriver<I> {
    /// Encodes messages until the batch or the window is full, or the queue is empty. Messages that
    /// an earlier connection left in flight go first, in their original order.
    pub(super) fn encode_outgoing(&mut self, cx: &mut Context<'_>) -> Result<(), CloseReason> {
        while self.write.pending_bytes() < BATCH_BYTES {
            if !self.outgoing.resend.is_empty()
                && self.free_window() > 0
                && let Some(entry) = self.outgoing.resend.pop_front()
            {
                if let Some(blocked) = self.resend(entry)? {
                    self.outgoing.resend.push_front(blocked);
                    break;
                }
                continue;
            }
            if self.outgoing.copies.is_empty() {
                let resumed = self.outgoing.resend.is_empty();
                if resumed {
                    self.replay_retained();
                    self.has_backlog = self.session.shares().pull(&self.session)
                        || !self.outgoing.replays.is_empty();
                }
                let window = if resumed { self.free_window() } else { 0 };
                let bytes = BATCH_BYTES - self.write.pending_bytes();
                let pull = PullLimits { bytes, window };
                if self.outgoing.loading.is_some() {
                    self.load_paged_out(cx);
                }
                let mut outbound = self.session.outbound();
                let more = outbound.pull(pull, &mut self.outgoing.copies);
                let has_space = outbound.take_room_for_routes();
                drop(outbound);
                if has_space {
                    self.session.notify_routes();
                }
                if more && self.load_paged_out(cx) && self.outgoing.copies.is_empty() {
                    continue;
                }
            }
            let Some(copy) = self.outgoing.copies.pop_front() else {
                break;
            };
            if let Some(blocked) = self.send(copy, cx)? {
                self.outgoing.copies.push_front(blocked);
                break;
            }
        }
        Ok(())
    }

    /// Queues retained messages for new subscriptions, but not ahead of a SUBACK. MQTT allows that,
    /// but a bridge could not tell them from the live messages that its session has queued.
    fn replay_retained(&mut self) {
        let is_suback = |(_, packet): &(_, Packet)| matches!(packet, Packet::Suback(_));
        if self.outgoing.replays.is_empty() || self.deferred_acks.iter().any(is_suback) {
            return;
        }
        // If this part of the retained messages had no match, yield before scanning the next part.
        let retained = self.server.router.retained();
        self.should_yield |= self.outgoing.replays.advance(retained, self.now);
    }

    fn free_window(&self) -> usize {
        let window = self
            .connection
            .peer()
            .map_or(0, |peer| usize::from(peer.send_window));
        window.saturating_sub(self.connection.in_flight())
    }

    /// Writes one message, or returns it if it has to wait.
    fn send(
        &mut self,
        mut copy: MessageCopy,
        cx: &mut Context<'_>,
    ) -> Result<Option<MessageCopy>, CloseReason> {
        // The client remembers the identifier of a QoS 2 message. If it were sent before the
        // commit, a restart could reuse the identifier for another message, which the client would
        // discard as a duplicate.
        if copy.qos == QoS::ExactlyOnce && self.waiter.poll(copy.commit, cx).is_pending() {
            if self.session.journal().health() != StoreHealth::Full {
                return Ok(Some(copy));
            }
            // The store may have room only after this message is delivered, for example from a
            // spool. At QoS 1 the client remembers no identifier.
            copy.qos = QoS::AtLeastOnce;
        }
        if !self.session.may_deliver(false, copy.message.topic()) {
            // It was queued under ACL rules that no longer apply.
            self.discard(copy, false);
            return Ok(None);
        }
        if copy.message.expires_at().is_some_and(|at| at <= self.now) {
            self.server.metrics.expired.add(1);
            self.discard(copy, false);
            return Ok(None);
        }
        let packet_id = OutboundWindow::packet_id(copy.seq);
        match self.write_copy(&copy, packet_id, false)? {
            WriteResult::Written => {
                if copy.qos != QoS::AtMostOnce {
                    self.outgoing.in_flight.push_back(InFlightCopy {
                        copy,
                        packet_id,
                        pubrec_received: false,
                    });
                }
                Ok(None)
            }
            WriteResult::Blocked => Ok(Some(copy)),
            WriteResult::Undeliverable => {
                self.discard(copy, false);
                Ok(None)
            }
        }
    }

    /// Resends what an earlier connection left unfinished: PUBREL after a PUBREC, otherwise PUBLISH
    /// with DUP. Such a message no longer expires.
    fn resend(&mut self, entry: InFlightCopy) -> Result<Option<InFlightCopy>, CloseReason> {
        if entry.pubrec_received {
            return match self.connection.resume_released(entry.packet_id) {
                Ok(()) => {
                    let pubrel = Packet::PubRel(Ack::new(entry.packet_id, ReasonCode::Success));
                    let commit = entry.copy.commit;
                    self.outgoing.in_flight.push_back(entry);
                    self.server.metrics.retransmitted.add(1);
                    self.send_after_commit(commit, pubrel).map(|()| None)
                }
                Err(_) => Ok(Some(entry)),
            };
        }
        if !self.session.may_deliver(false, entry.copy.message.topic()) {
            self.discard(entry.copy, false);
            return Ok(None);
        }
        match self.write_copy(&entry.copy, entry.packet_id, true)? {
            WriteResult::Written => {
                self.server.metrics.retransmitted.add(1);
                self.outgoing.in_flight.push_back(entry);
                Ok(None)
            }
            WriteResult::Blocked => Ok(Some(entry)),
            WriteResult::Undeliverable => {
                self.discard(entry.copy, entry.pubrec_received);
                Ok(None)
            }
        }
    }

    fn write_copy(
        &mut self,
        copy: &MessageCopy,
        packet_id: PacketId,
        dup: bool,
    ) -> Result<WriteResult, CloseReason> {
        let expires_at = copy.message.expires_at();
        // The message may have arrived after this task read the clock. Its expiry must not grow.
        let now = self.now.max(copy.message.received_at());
        let payload = &copy.message.publish().payload;
        let outgoing = PublishRef {
            header_only: payload.len() >= SHARED_PAYLOAD_BYTES,
            dup,
            qos: copy.qos,
            retain: copy.retain,
            packet_id: (copy.qos != QoS::AtMostOnce).then_some(packet_id),
            subscription_ids: &copy.subscription_ids,
            message_expiry_secs: expires_at.map(|at| seconds_left(at, now)),
            ..PublishRef::from(copy.message.publish())
        };
        match self.connection.publish(outgoing, self.write.publishes()) {
            Ok(_) => {
                if outgoing.header_only {
                    self.write
                        .share_payload(payload.clone(), copy.payload_reservation.clone());
                }
                self.counters.sent(copy.qos);
                Ok(WriteResult::Written)
            }
            Err(SendError::WindowFull(_)) => Ok(WriteResult::Blocked),
            Err(SendError::Encode(error)) => {
                // Discard the message as if it had been sent. [MQTT-3.1.2-24]
                debug!(
                    parent: &self.client_handle.span(),
                    %error,
                    "dropped message that cannot be encoded for the client"
                );
                let metrics = &self.server.metrics;
                metrics.too_large_for_peer.add(1);
                metrics
                    .published_out(copy.qos, PublishResult::Dropped)
                    .add(1);
                Ok(WriteResult::Undeliverable)
            }
            Err(_) => Err(CloseReason::with_code(
                CloseCause::ProtocolError,
                ReasonCode::UnspecifiedError,
            )),
        }
    }

    /// Completes a message that will not be sent.
    fn discard(&self, mut copy: MessageCopy, pubrec_received: bool) {
        if let Some(ticket) = copy.ticket.take() {
            ticket.rejected();
        }
        if copy.qos != QoS::AtMostOnce {
            self.session.complete(&[(copy, pubrec_received)]);
        }
    }

    /// Handles PUBREC. It is stored before PUBREL is sent.
    pub(super) fn on_received(&mut self, packet_id: PacketId) -> Result<(), CloseReason> {
        let pubrel = Packet::PubRel(Ack::new(packet_id, ReasonCode::Success));
        let token = match self.outgoing.position(packet_id) {
            Some(index) => {
                let entry = &mut self.outgoing.in_flight[index];
                if !std::mem::replace(&mut entry.pubrec_received, true) {
                    entry.copy.commit = self.session.persister().save_pubrec(&entry.copy);
                }
                entry.copy.commit
            }
            None => JournalToken::COMMITTED,
        };
        self.send_after_commit(token, pubrel)
    }

    pub(super) fn on_acknowledged(&mut self, packet_id: PacketId, reason: ReasonCode) {
        if let Some(qos) = self.outgoing.acknowledged(packet_id, reason)
            && reason.is_error()
        {
            self.server
                .metrics
                .published_out(qos, PublishResult::Refused)
                .add(1);
        }
    }
}
