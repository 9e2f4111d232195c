//! Sends PUBLISH to the client, from the session's queue and within the client's Receive Maximum.
//!
//! A message moves from the session's queue to `outgoing.copies`, and from there into the write
//! buffer. At QoS 1 and 2 it then stays in `outgoing.in_flight` until the client acknowledges it.
//! `outgoing.resend` has the messages that an earlier connection left in flight, except those
//! that a stored session has put back into its queue.

use std::task::Context;

use tracing::debug;
use weida_engine::DropCause;

use super::{BATCH_BYTES, CloseReason, ConnectionDriver, SMALL_BATCH_BYTES};
use crate::broker::session::message::seconds_left;
use crate::broker::session::{InFlightCopy, JournalToken, MessageCopy, PullLimits, StoreHealth};
use crate::codec::{Ack, Packet, PacketId, PublishRef, QoS, ReasonCode};
use crate::metrics::{CloseCause, PublishResult};
use crate::state::{OutboundWindow, SendError};

/// The result of encoding one message.
enum WriteResult {
    Written,
    /// Its packet identifier is still in use, the window is full, or there is no memory for it.
    Blocked,
    /// It can never be sent to this client.
    Undeliverable,
}

/// The result of trying to send the first message of a queue.
#[must_use]
enum SendResult<T> {
    /// The message was sent or discarded.
    Done,
    /// The message must wait. The caller puts it back and stops, so that none overtakes it.
    Blocked(T),
}

impl ConnectionDriver {
    /// Encodes messages until the batch or the window is full, or the queue is empty. Messages that
    /// an earlier connection left in flight go first, in their original order. Returns whether the
    /// batch is full.
    pub(super) fn encode_outgoing(&mut self, cx: &mut Context<'_>) -> Result<bool, CloseReason> {
        // Until the socket has taken the last batch, messages stay in the queue, where they share
        // their memory with other subscribers.
        if self.stalled_since.is_some() {
            return Ok(true);
        }
        loop {
            if self.is_batch_full() {
                return Ok(true);
            }
            if let Some(entry) = self.next_resend() {
                if let SendResult::Blocked(entry) = self.resend(entry)? {
                    self.outgoing.resend.push_front(entry);
                    break;
                }
                continue;
            }
            if self.outgoing.copies.is_empty() {
                let has_loaded = self.pull_copies(cx);
                // Loaded messages enter the session's queue, so they need another pull.
                if has_loaded && self.outgoing.copies.is_empty() {
                    continue;
                }
            }
            let Some(copy) = self.outgoing.copies.pop_front() else {
                break;
            };
            if let SendResult::Blocked(copy) = self.send(copy, cx)? {
                self.outgoing.copies.push_front(copy);
                break;
            }
        }
        Ok(false)
    }

    /// Returns how many bytes the connection may copy for the socket.
    pub(super) fn batch_bytes(&self) -> usize {
        if self.buffers.may_write_ahead() {
            BATCH_BYTES
        } else {
            SMALL_BATCH_BYTES
        }
    }

    fn is_batch_full(&self) -> bool {
        let pending = self.write.pending_bytes();
        self.write.ends_with_shared_payload()
            || (pending >= SMALL_BATCH_BYTES && pending >= self.batch_bytes())
    }

    /// Takes the next message to resend, if the window has room. This connection's Receive Maximum
    /// may be lower than that of the connection that first sent it.
    fn next_resend(&mut self) -> Option<InFlightCopy> {
        if self.outgoing.resend.is_empty() || self.free_window() == 0 {
            return None;
        }
        self.outgoing.resend.pop_front()
    }

    /// Moves messages from the session's queue to `outgoing.copies`. Returns whether the queue was
    /// refilled from the store afterwards.
    fn pull_copies(&mut self, cx: &mut Context<'_>) -> bool {
        let window = if self.outgoing.resend.is_empty() {
            self.queue_backlog();
            self.free_window()
        } else {
            // New QoS 1 and 2 messages must not overtake the resends. QoS 0 needs no window.
            0
        };
        let bytes = self
            .batch_bytes()
            .saturating_sub(self.write.pending_bytes())
            .max(1);
        let limits = PullLimits { bytes, window };
        // `pull` does not ask for a load while one is in progress, so that one is polled here.
        if self.outgoing.loading.is_some() {
            self.load_paged_out(cx);
        }

        let mut outbound = self.session.outbound();
        let needs_load = outbound.pull(limits, &mut self.outgoing.copies);
        let has_room = outbound.take_room_for_routes();
        let has_missed = outbound.missed().is_some();
        // Nothing signals that the store has become full, which ends this wait too.
        self.has_backlog |= outbound.awaits_store();
        // The calls below take this lock too.
        drop(outbound);

        if has_missed {
            self.has_backlog = true;
            self.should_yield |= self.server.router.resend_missed(&self.session, self.now);
        }
        if has_room {
            self.session.notify_routes();
        }
        if !needs_load {
            return false;
        }
        self.load_paged_out(cx)
    }

    /// Moves retained messages and those of shared subscriptions into the session's queue. If some
    /// do not fit, `has_backlog` makes the connection retry on a timer.
    fn queue_backlog(&mut self) {
        self.replay_retained();
        let is_over_budget = self.session.shares().pull(&self.session);
        self.has_backlog = is_over_budget || !self.outgoing.replays.is_empty();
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
        self.should_yield |= retained.replay(&mut self.outgoing.replays, self.now);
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
    ) -> Result<SendResult<MessageCopy>, CloseReason> {
        // The sequence number is stored, so a resend after a restart has the same identifier.
        let packet_id = OutboundWindow::packet_id(copy.seq);
        if copy.is_resend {
            let entry = InFlightCopy {
                copy,
                packet_id,
                pubrec_received: false,
            };
            return Ok(match self.resend(entry)? {
                SendResult::Done => SendResult::Done,
                SendResult::Blocked(entry) => SendResult::Blocked(entry.copy),
            });
        }
        // The client remembers the identifier of a QoS 2 message. If it were sent before the
        // commit, a restart could reuse the identifier for another message, which the client would
        // discard as a duplicate.
        if copy.qos == QoS::ExactlyOnce && self.waiter.poll(copy.commit, cx).is_pending() {
            if self.session.journal().health() != StoreHealth::Full {
                return Ok(SendResult::Blocked(copy));
            }
            // The store may have room only after this message is delivered, for example from a
            // spool. At QoS 1 the client remembers no identifier.
            copy.qos = QoS::AtLeastOnce;
        }
        if !self.session.may_deliver(false, copy.message.topic()) {
            // It was queued under ACL rules that no longer apply.
            self.server
                .metrics
                .count_lost(DropCause::NotAuthorized, copy.losses_if_discarded());
            self.discard(copy);
            return Ok(SendResult::Done);
        }
        if copy.message.expires_at().is_some_and(|at| at <= self.now) {
            self.server.metrics.count_expired(copy.message.has_timeout);
            self.discard(copy);
            return Ok(SendResult::Done);
        }
        match self.write_copy(&copy, packet_id, false)? {
            WriteResult::Written => {
                if copy.qos != QoS::AtMostOnce {
                    self.outgoing.in_flight.push_back(InFlightCopy {
                        copy,
                        packet_id,
                        pubrec_received: false,
                    });
                }
            }
            WriteResult::Blocked => return Ok(SendResult::Blocked(copy)),
            WriteResult::Undeliverable => self.discard(copy),
        }
        Ok(SendResult::Done)
    }

    /// Resends what an earlier connection left unfinished: PUBREL after a PUBREC, otherwise PUBLISH
    /// with DUP. Such a message no longer expires, except by a route's `timeout`.
    fn resend(&mut self, entry: InFlightCopy) -> Result<SendResult<InFlightCopy>, CloseReason> {
        // The client already has the message, so the ACL no longer matters.
        if entry.pubrec_received {
            return self.resend_pubrel(entry);
        }
        if !self.session.may_deliver(false, entry.copy.message.topic()) {
            // It was first sent under ACL rules that no longer apply.
            self.discard(entry.copy);
            return Ok(SendResult::Done);
        }
        if entry.copy.message.is_overdue(self.now) {
            // The client may hold the identifier, so it gets a PUBREL. That is not repeated, because
            // some clients close the connection if they do not know the identifier.
            if entry.copy.qos == QoS::ExactlyOnce {
                if self.connection.resume_released(entry.packet_id).is_err() {
                    return Ok(SendResult::Blocked(entry));
                }
                let pubrel = Packet::PubRel(Ack::new(entry.packet_id, ReasonCode::Success));
                self.send_after_commit(JournalToken::COMMITTED, pubrel)?;
            }
            self.server.metrics.count_expired(true);
            self.discard(entry.copy);
            return Ok(SendResult::Done);
        }
        match self.write_copy(&entry.copy, entry.packet_id, true)? {
            WriteResult::Written => {
                self.server.metrics.retransmitted.add(1);
                self.outgoing.in_flight.push_back(entry);
            }
            WriteResult::Blocked => return Ok(SendResult::Blocked(entry)),
            WriteResult::Undeliverable => self.discard(entry.copy),
        }
        Ok(SendResult::Done)
    }

    fn resend_pubrel(
        &mut self,
        entry: InFlightCopy,
    ) -> Result<SendResult<InFlightCopy>, CloseReason> {
        // The message occupies its identifier and a slot of the window until PUBCOMP.
        if self.connection.resume_released(entry.packet_id).is_err() {
            return Ok(SendResult::Blocked(entry));
        }
        let pubrel = Packet::PubRel(Ack::new(entry.packet_id, ReasonCode::Success));
        let commit = entry.copy.commit;
        self.outgoing.in_flight.push_back(entry);
        self.server.metrics.retransmitted.add(1);
        // The earlier connection may have ended before its PUBREC was committed.
        self.send_after_commit(commit, pubrel)?;
        Ok(SendResult::Done)
    }

    /// Encodes a PUBLISH into the write buffer. At QoS 1 and 2, this takes a slot of the window.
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
        // Properties are copied for each client, however large they are.
        let header_bytes = copy.message.cost() - payload.len();
        if header_bytes > SMALL_BATCH_BYTES && !self.buffers.has_output_room() {
            self.has_backlog = true;
            return Ok(WriteResult::Blocked);
        }
        // A large payload is written from the message, and ends the batch.
        let is_shared =
            payload.len() > SMALL_BATCH_BYTES / 2 && payload.len() > self.batch_bytes() / 2;
        let outgoing = PublishRef {
            header_only: is_shared,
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
                metrics.count_lost(DropCause::TooLarge, copy.losses_if_discarded());
                metrics
                    .published_out(copy.qos, PublishResult::Dropped)
                    .add(1);
                Ok(WriteResult::Undeliverable)
            }
            Err(SendError::NotConnected) => Err(CloseReason::with_code(
                CloseCause::ProtocolError,
                ReasonCode::UnspecifiedError,
            )),
        }
    }

    /// Completes a message that will not be sent, and for which no PUBREC has arrived.
    fn discard(&self, mut copy: MessageCopy) {
        if let Some(ticket) = copy.ticket.take() {
            ticket.rejected();
        }
        // The session's queue released a QoS 0 message when it was pulled.
        if copy.qos != QoS::AtMostOnce {
            let pubrec_received = false;
            self.session.complete(&[(copy, pubrec_received)]);
        }
    }

    /// Handles PUBREC. It is stored before PUBREL is sent: the client forgets the identifier at
    /// PUBREL, and would take a PUBLISH that is resent after a restart for a new message.
    pub(super) fn on_received(&mut self, packet_id: PacketId) -> Result<(), CloseReason> {
        let pubrel = Packet::PubRel(Ack::new(packet_id, ReasonCode::Success));
        let token = match self.outgoing.position(packet_id) {
            Some(index) => {
                let entry = &mut self.outgoing.in_flight[index];
                // A repeated PUBREC waits for the commit of the first.
                if !entry.pubrec_received {
                    entry.pubrec_received = true;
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
