//! Sends messages to the broker within its window, and completes them from its acknowledgements.

use std::task::Context;
use std::time::Duration;

use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncWrite};
use tracing::{info, warn};
use weida_engine::metrics::LossCause;
use weida_engine::{ConnectionState, DropCause, Outcome, Reason, Refusal};

use super::{BATCH_BYTES, BrokerDriver, CloseReason};
use crate::broker::session::JournalToken;
use crate::broker::session::message::seconds_left;
use crate::client::close_reason::describe;
use crate::client::record::{OutboxItem, StoredOutgoing};
use crate::codec::{
    Ack, EncodeError, Packet, PacketId, PacketType, Publish, PublishRef, QoS, ReasonCode,
};
use crate::metrics::PublishResult;
use crate::remedy;
use crate::routes::client::{PendingDelivery, outcome_of};
use crate::state::{NextPacket, OutboxAck};

/// Delay before retrying a restored message that the broker rejected temporarily.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// Returns why a restored message that ends with `outcome` is lost.
fn loss_cause(outcome: &Outcome, has_timeout: bool) -> LossCause {
    match outcome {
        Outcome::Expired if has_timeout => DropCause::Expired.into(),
        Outcome::Expired => LossCause::SenderExpiry,
        Outcome::Refused(refusal) => refusal.cause().into(),
        Outcome::Dropped(cause) => (*cause).into(),
        Outcome::Published { .. } => DropCause::NoSubscriber.into(),
        _ => DropCause::RefusedByDestination.into(),
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> BrokerDriver<'_, S> {
    /// Encodes messages until the write buffer or the window is full, or the routes have no more.
    pub(super) fn encode_outgoing(&mut self, cx: &mut Context<'_>) -> Result<(), CloseReason> {
        while self.write.pending_bytes() < BATCH_BYTES {
            let due = if self.is_next_committed(cx) {
                self.session.outbox.next_packet()
            } else {
                None
            };
            match due {
                Some(NextPacket::Release(packet_id)) => {
                    self.send_pubrel(packet_id, ReasonCode::Success)?;
                    self.session.metrics.retransmitted.add(1);
                    self.mark_sent();
                }
                Some(NextPacket::Publish(publish)) => self.send(publish)?,
                None if self.closing.is_some() => break,
                None => {
                    // Keep queueing while the next message waits for the store, so that new
                    // messages share its commit.
                    let capacity = self.session.outbox.free_slots();
                    let max_qos = self.granted.max_qos;
                    match self.session.endpoints.next(cx, capacity, max_qos, self.now) {
                        Some((publish, pending)) if publish.qos == QoS::AtMostOnce => {
                            self.send_qos0(publish, pending);
                        }
                        Some((mut publish, pending)) => {
                            let message = &mut publish.properties.message;
                            let expires_at =
                                message.lifetime().map(|remaining| self.now + remaining);
                            if expires_at.is_some() {
                                message.message_expiry_secs = None;
                            }
                            self.session.push(publish, expires_at, pending, self.now);
                        }
                        None => break,
                    }
                }
            }
        }
        self.session.endpoints.sinks.flush();
        Ok(())
    }

    /// Returns whether the next message of the outbox is committed to the store, or needs no
    /// commit.
    fn is_next_committed(&mut self, cx: &mut Context<'_>) -> bool {
        let next = self.session.outbox.next_item();
        let token = next
            .and_then(|sent| sent.stored.as_ref())
            .map(StoredOutgoing::token);
        token.is_none_or(|token| self.is_committed(token, cx))
    }

    /// Writes the next message of the outbox, or removes it if it cannot be sent.
    fn send(&mut self, mut publish: Publish) -> Result<(), CloseReason> {
        let qos = publish.qos;
        let dup = publish.dup;
        let now = self.now;
        let next = self.session.outbox.next_item();
        let expires_at = next.and_then(|sent| sent.expiry());
        if !dup && expires_at.is_some_and(|at| at <= now) {
            self.fail_next(qos, Outcome::Expired, "the message expired".into());
            return Ok(());
        }
        let restored = next.and_then(|sent| sent.restored());
        if restored.is_some_and(|message| message.is_overdue(now)) {
            self.fail_next(
                qos,
                Outcome::Expired,
                "the route's timeout has ended".into(),
            );
            return match publish.packet_id {
                Some(id) if qos == QoS::ExactlyOnce => self.send_pubrel(id, ReasonCode::Success),
                Some(_) | None => Ok(()),
            };
        }
        // The broker may hold the identifier of a QoS 2 message, so that exchange has to finish.
        let pending = next.and_then(|sent| sent.pending.as_ref());
        if pending.is_some_and(|pending| pending.is_overdue(now))
            && !(dup && qos == QoS::ExactlyOnce)
        {
            let outcome = if dup {
                Outcome::Indeterminate
            } else {
                Outcome::Unavailable
            };
            self.fail_next(qos, outcome, "the route's timeout has ended".into());
            return Ok(());
        }
        // The message may have waited for the store.
        if !dup && pending.is_some_and(|pending| self.session.endpoints.sinks.is_paused(pending)) {
            self.fail_next(qos, Outcome::Unavailable, "the route was paused".into());
            return Ok(());
        }
        if qos > self.granted.max_qos {
            let reason = "the broker does not support the message's QoS";
            self.fail_next(qos, Outcome::Refused(Refusal::Unsupported), reason.into());
            return Ok(());
        }
        if let Some(packet_id) = publish.packet_id
            && qos == QoS::ExactlyOnce
            && !dup
            && self.session.is_inherited == Some(true)
            && self.session.outbox.is_first_use()
        {
            // An earlier process may have left a QoS 2 exchange with this identifier unfinished,
            // and the broker would treat this message as a duplicate.
            self.send_pubrel(packet_id, ReasonCode::Success)?;
        }
        publish.retain &= self.granted.retain;
        let outgoing = PublishRef {
            message_expiry_secs: expires_at.map(|at| seconds_left(at, now)),
            ..PublishRef::from(&publish)
        };
        match self.connection.publish(outgoing, self.write.publishes()) {
            Ok(_) => {
                let session = &mut *self.session;
                session.metrics.packets_out(PacketType::Publish).add(1);
                if dup {
                    session.metrics.retransmitted.add(1);
                } else if !self.granted.version.is_v5()
                    && session.endpoints.sources.is_subscribed(&publish.topic)
                    && let Some(sent) = session.outbox.next_item()
                    && let Some(pending) = &sent.pending
                {
                    let via = pending.via().clone();
                    session.record_sent(&publish, &via, now);
                }
                self.mark_sent();
            }
            Err(error) => {
                let (outcome, reason) = self.encode_failure(error);
                self.fail_next(qos, outcome, reason);
            }
        }
        Ok(())
    }

    /// Records that the next message of the outbox has been written.
    fn mark_sent(&mut self) {
        if self.session.outbox.on_wire() == 0 {
            self.last_progress_at = self.now;
        }
        self.session.metrics.status.in_flight().inc();
        self.session.outbox.mark_sent();
    }

    fn fail_next(&mut self, qos: QoS, outcome: Outcome, reason: Reason) {
        let result = match outcome {
            Outcome::Expired => PublishResult::Dropped,
            _ => PublishResult::Refused,
        };
        self.session.metrics.published_out(qos, result).add(1);
        if let Some(sent) = self.session.outbox.take_next() {
            self.complete(sent, outcome, Some(reason));
        }
    }

    /// Reports the outcome of a message to its route and removes it from the store. A message that
    /// was restored from the store has no route, so it is retried here.
    fn complete(&mut self, sent: OutboxItem, outcome: Outcome, reason: Option<Reason>) {
        let is_retried = matches!(outcome, Outcome::Unavailable | Outcome::Uncertain);
        let Some(pending) = sent.pending else {
            match sent.stored {
                Some(stored) if is_retried && stored.message().is_some() => {
                    self.session.retry_queue.push(stored);
                    self.retry_at.get_or_insert(self.now + RETRY_DELAY);
                }
                Some(stored) => {
                    if let Some(reason) = reason {
                        warn!(%reason, "dropped a message that was restored from the store");
                        let has_timeout = stored.message().is_some_and(|lost| lost.has_timeout);
                        self.session
                            .metrics
                            .count_lost(loss_cause(&outcome, has_timeout));
                    }
                    self.session.outbox_store.delete(&stored);
                }
                None => {}
            }
            return;
        };
        if let Some(stored) = &sent.stored {
            self.session.outbox_store.delete(stored);
        }
        self.session.endpoints.complete(&pending, outcome, reason);
        if is_retried {
            self.session.return_unsent(&pending);
        }
    }

    fn send_qos0(&mut self, mut publish: Publish, pending: Option<PendingDelivery>) {
        publish.retain &= self.granted.retain;
        let written = self.connection.publish(&publish, self.write.publishes());
        let (result, outcome, reason) = match written {
            Ok(_) => {
                let session = &mut *self.session;
                session.has_sent_qos0 = true;
                session.metrics.packets_out(PacketType::Publish).add(1);
                if !self.granted.version.is_v5()
                    && session.endpoints.sources.is_subscribed(&publish.topic)
                    && let Some(pending) = &pending
                {
                    session.record_sent(&publish, pending.via(), self.now);
                }
                let copies = 1;
                let dropped = 0;
                (
                    PublishResult::Ok,
                    Outcome::Published { copies, dropped },
                    None,
                )
            }
            Err(error) => {
                let (outcome, reason) = self.encode_failure(error);
                (PublishResult::Refused, outcome, Some(reason))
            }
        };
        let metrics = &self.session.metrics;
        metrics.published_out(publish.qos, result).add(1);
        if let Some(pending) = pending {
            self.session.endpoints.complete(&pending, outcome, reason);
        }
    }

    fn encode_failure(&self, error: EncodeError) -> (Outcome, Reason) {
        let outcome = match error {
            EncodeError::TooLarge { .. } => {
                self.session.metrics.too_large_for_peer.add(1);
                Outcome::Refused(Refusal::TooLarge)
            }
            _ => Outcome::Dropped(DropCause::BadPayload),
        };
        let broker = &self.session.broker.name;
        let reason = format!("cannot send the message to broker {broker:?}: {error}");
        (outcome, reason.into())
    }

    /// Handles PUBACK, PUBREC or PUBCOMP.
    ///
    /// An unknown identifier does not end the connection. The broker may remember an exchange that
    /// we have forgotten, and would repeat the packet after every reconnect.
    pub(super) fn on_acknowledged(
        &mut self,
        packet: PacketType,
        ack: &Ack,
    ) -> Result<(), CloseReason> {
        let outbox = &mut self.session.outbox;
        let settled = match packet {
            PacketType::PubAck => outbox.on_puback(ack.packet_id, ack.reason),
            PacketType::PubRec => outbox.on_pubrec(ack.packet_id, ack.reason),
            _ => outbox.on_pubcomp(ack.packet_id),
        };
        match settled {
            OutboxAck::Finished(sent, code) => {
                self.on_progress();
                self.made_progress = true;
                self.session.metrics.status.in_flight().dec();
                let result = match code {
                    ReasonCode::NoMatchingSubscribers => PublishResult::NoSubscriber,
                    code if code.is_error() => PublishResult::Refused,
                    _ => PublishResult::Ok,
                };
                let qos = match packet {
                    PacketType::PubAck => QoS::AtLeastOnce,
                    _ => QoS::ExactlyOnce,
                };
                self.session.metrics.published_out(qos, result).add(1);
                let pending = sent.pending.as_ref();
                let outcome = match pending {
                    Some(pending) => self.session.endpoints.sinks.on_answer(pending, code),
                    None => outcome_of(code),
                };
                self.session.store_accepted(false);
                let reason = (outcome != Outcome::Receipt).then(|| {
                    let broker = &self.session.broker.name;
                    let topic = pending.map_or("", PendingDelivery::topic);
                    let description = describe(code, ack.properties.reason_string.as_ref());
                    Reason::from(format!(
                        "broker {broker:?} did not accept the message from {topic:?}: {description}"
                    ))
                    .or_remedy(remedy::for_code(code))
                });
                if code == ReasonCode::NotAuthorized {
                    self.session.denied_at = Some(self.now);
                    if let Some((pending, reason)) = pending.zip(reason.clone()) {
                        self.session
                            .endpoints
                            .sinks
                            .on_denied(pending, reason, self.now);
                    }
                }
                self.complete(sent, outcome, reason);
                if code == ReasonCode::PacketIdentifierInUse {
                    // An earlier process left a QoS 2 exchange with this identifier unfinished.
                    // Release it; the message is retried with another identifier.
                    return self.send_pubrel(ack.packet_id, ReasonCode::Success);
                }
                Ok(())
            }
            OutboxAck::Release => {
                self.on_progress();
                let sent = self.session.outbox.item(ack.packet_id);
                let stored = sent.and_then(|sent| sent.stored.as_mut());
                let token = stored.map_or(JournalToken::COMMITTED, |stored| {
                    self.session.outbox_store.record_pubrec(stored);
                    stored.token()
                });
                let pubrel = Packet::PubRel(Ack::new(ack.packet_id, ReasonCode::Success));
                self.send_after_commit(token, pubrel)
            }
            OutboxAck::Unknown => {
                self.session.metrics.unmatched_acks.add(1);
                if packet != PacketType::PubRec || ack.reason.is_error() {
                    return Ok(());
                }
                let reason = if self.granted.version.is_v5() {
                    ReasonCode::PacketIdentifierNotFound
                } else {
                    ReasonCode::Success
                };
                self.send_pubrel(ack.packet_id, reason)
            }
        }
    }

    fn on_progress(&mut self) {
        self.last_progress_at = self.now;
        if std::mem::take(&mut self.is_broker_slow) {
            info!("broker acknowledges messages again");
            let sinks = &self.session.endpoints.sinks;
            sinks.set_state(&ConnectionState::Connected);
        }
    }

    fn send_pubrel(&mut self, packet_id: PacketId, reason: ReasonCode) -> Result<(), CloseReason> {
        self.send_control(&Packet::PubRel(Ack::new(packet_id, reason)))
    }

    /// Publishes the retained message that tells whether the gateway is connected, if there is one.
    pub(super) fn publish_state(&mut self, is_connected: bool) {
        let Some(state) = &self.state_message else {
            return;
        };
        let payload = if is_connected {
            state.connected
        } else {
            state.disconnected
        };
        let publish = Publish {
            retain: self.granted.retain,
            topic: state.topic.clone(),
            payload: Bytes::from_static(payload),
            ..Publish::default()
        };
        // The broker accepted a CONNECT with the same topic in its will, so this packet is not too
        // large.
        let _: Result<usize, EncodeError> =
            self.connection.publish(&publish, self.write.publishes());
    }
}
