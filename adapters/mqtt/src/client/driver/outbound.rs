//! Sends messages to the broker within its window, and completes them from its acknowledgements.

use std::task::Context;
use std::time::Duration;

use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncWrite};
use tracing::{info, warn};
use weida_bridge::{ConnectionState, DropCause, Outcome, Reason, Refusal};

use super::{BATCH_BYTES, Driver, End};
use crate::bridge::{PendingDelivery, outcome_of};
use crate::client::end::describe;
use crate::client::record::{Kept, Sent};
use crate::codec::{Ack, EncodeError, Hop, Packet, PacketId, PacketType, Publish, QoS, ReasonCode};
use crate::metrics::PublishResult;
use crate::router::seconds_left;
use crate::session::Token;
use crate::state::{Next, Settled};

/// The wait before a restored message that the broker could not take is sent again.
const TRY_AGAIN: Duration = Duration::from_secs(5);

impl<S: AsyncRead + AsyncWrite + Unpin> Driver<'_, S> {
    /// Encodes messages until the write buffer or the window is full, or the routes have no more.
    pub(super) fn fill(&mut self, cx: &mut Context<'_>) -> Result<(), End> {
        while self.write.pending_bytes() < BATCH_BYTES {
            let due = match self.may_go(cx) {
                true => self.memory.outbox.due(),
                false => None,
            };
            match due {
                Some(Next::Release(packet_id)) => {
                    self.release(packet_id, ReasonCode::Success)?;
                    self.memory.metrics.retransmitted.add(1);
                    self.on_wire();
                }
                Some(Next::Publish(publish)) => self.send(publish)?,
                None if self.closing.is_some() => break,
                None => {
                    // Messages that arrive while the next one waits for the store join its commit.
                    let (room, max_qos) = (self.memory.outbox.room(), self.granted.max_qos);
                    match self.memory.ends.next(cx, room, max_qos, self.now) {
                        Some((publish, pending)) if publish.qos == QoS::AtMostOnce => {
                            self.send_qos0(publish, pending);
                        }
                        Some((mut publish, pending)) => {
                            let message = &mut publish.properties.message;
                            let expires_at = message.lifetime().map(|left| self.now + left);
                            if let Some(message) = message.present() {
                                message.message_expiry_secs = None;
                            }
                            self.memory.push(publish, expires_at, pending, self.now);
                        }
                        None => break,
                    }
                }
            }
        }
        self.memory.ends.sinks.flush();
        Ok(())
    }

    /// Returns whether the next message of the outbox no longer waits for the store.
    fn may_go(&mut self, cx: &mut Context<'_>) -> bool {
        let next = self.memory.outbox.next_item();
        let kept = next.and_then(|sent| sent.kept.as_ref()).map(Kept::token);
        kept.is_none_or(|token| self.is_kept(token, cx))
    }

    /// Writes the next message of the outbox, or removes it if it cannot be sent.
    fn send(&mut self, mut publish: Publish) -> Result<(), End> {
        let (qos, dup, now) = (publish.qos, publish.dup, self.now);
        let next = self.memory.outbox.next_item();
        let expires_at = next.and_then(|sent| sent.expires_at);
        if !dup && expires_at.is_some_and(|at| at <= now) {
            self.give_back(qos, Outcome::Expired, "the message expired".into());
            return Ok(());
        }
        if qos > self.granted.max_qos {
            let reason = "the broker does not support the message's QoS";
            self.give_back(qos, Outcome::Refused(Refusal::Unsupported), reason.into());
            return Ok(());
        }
        if let Some(packet_id) = publish.packet_id
            && qos == QoS::ExactlyOnce
            && !dup
            && self.memory.inherited == Some(true)
            && self.memory.outbox.is_first_use()
        {
            // An earlier process may have left the identifier open, and the broker would take this
            // message for a duplicate.
            self.release(packet_id, ReasonCode::Success)?;
        }
        publish.retain &= self.granted.retain;
        let hop = Hop {
            message_expiry_secs: expires_at.map(|at| seconds_left(at, now)),
            ..Hop::from(&publish)
        };
        match self.connection.publish(hop, self.write.publishes()) {
            Ok(_) => {
                let memory = &mut *self.memory;
                memory.metrics.packets_out(PacketType::Publish).add(1);
                if dup {
                    memory.metrics.retransmitted.add(1);
                } else if !self.granted.version.is_v5()
                    && memory.ends.sources.is_subscribed(&publish.topic)
                    && let Some(sent) = memory.outbox.next_item()
                    && let Some(pending) = &sent.pending
                {
                    memory.echo.sent(&publish, pending.via(), now);
                }
                self.on_wire();
            }
            Err(error) => {
                let (outcome, reason) = self.unsendable(error);
                self.give_back(qos, outcome, reason);
            }
        }
        Ok(())
    }

    /// Records that the next message of the outbox has been written.
    fn on_wire(&mut self) {
        if self.memory.outbox.on_wire() == 0 {
            self.moved_at = self.now;
        }
        self.memory.metrics.status.in_flight().inc();
        self.memory.outbox.sent();
    }

    fn give_back(&mut self, qos: QoS, outcome: Outcome, reason: Reason) {
        let result = match outcome {
            Outcome::Expired => PublishResult::Dropped,
            _ => PublishResult::Refused,
        };
        self.memory.metrics.published_out(qos, result).add(1);
        if let Some(sent) = self.memory.outbox.take_next() {
            self.finished(sent, outcome, Some(reason));
        }
    }

    /// Reports the outcome of a message to its route and removes it from the store. A message that
    /// was restored from the store has no route, so it is retried here.
    fn finished(&mut self, sent: Sent, outcome: Outcome, reason: Option<Reason>) {
        let is_unavailable = outcome == Outcome::Unavailable;
        let Some(pending) = sent.pending else {
            match sent.kept {
                Some(kept) if is_unavailable && kept.message().is_some() => {
                    self.memory.refused.push(kept);
                    self.try_again_at.get_or_insert(self.now + TRY_AGAIN);
                }
                Some(kept) => {
                    if let Some(reason) = reason {
                        warn!(%reason, "dropped a message that was restored from the store");
                    }
                    self.memory.record.finished(&kept);
                }
                None => {}
            }
            return;
        };
        if let Some(kept) = &sent.kept {
            self.memory.record.finished(kept);
        }
        self.memory.ends.complete(&pending, outcome, reason);
        if is_unavailable {
            self.memory.return_unsent(&pending);
        }
    }

    fn send_qos0(&mut self, mut publish: Publish, pending: Option<PendingDelivery>) {
        publish.retain &= self.granted.retain;
        let written = self.connection.publish(&publish, self.write.publishes());
        let (result, outcome, reason) = match written {
            Ok(_) => {
                let memory = &mut *self.memory;
                memory.metrics.packets_out(PacketType::Publish).add(1);
                if !self.granted.version.is_v5()
                    && memory.ends.sources.is_subscribed(&publish.topic)
                    && let Some(pending) = &pending
                {
                    memory.echo.sent(&publish, pending.via(), self.now);
                }
                let (copies, dropped) = (1, 0);
                (PublishResult::Ok, Outcome::Fanned { copies, dropped }, None)
            }
            Err(error) => {
                let (outcome, reason) = self.unsendable(error);
                (PublishResult::Refused, outcome, Some(reason))
            }
        };
        let metrics = &self.memory.metrics;
        metrics.published_out(publish.qos, result).add(1);
        if let Some(pending) = pending {
            self.memory.ends.complete(&pending, outcome, reason);
        }
    }

    fn unsendable(&self, error: EncodeError) -> (Outcome, Reason) {
        let outcome = match error {
            EncodeError::TooLarge { .. } => {
                self.memory.metrics.too_large_for_peer.add(1);
                Outcome::Refused(Refusal::TooLarge)
            }
            _ => Outcome::Dropped(DropCause::BadPayload),
        };
        let broker = &self.memory.broker.name;
        let reason = format!("cannot send the message to broker {broker:?}: {error}");
        (outcome, reason.into())
    }

    /// Handles PUBACK, PUBREC or PUBCOMP.
    ///
    /// An unknown identifier does not end the connection. The broker may remember an exchange that
    /// we have forgotten, and would repeat the packet after every reconnect.
    pub(super) fn on_acknowledged(&mut self, packet: PacketType, ack: &Ack) -> Result<(), End> {
        let outbox = &mut self.memory.outbox;
        let settled = match packet {
            PacketType::PubAck => outbox.on_puback(ack.packet_id, ack.reason),
            PacketType::PubRec => outbox.on_pubrec(ack.packet_id, ack.reason),
            _ => outbox.on_pubcomp(ack.packet_id),
        };
        match settled {
            Settled::Finished(sent, code) => {
                self.on_progress();
                self.progress = true;
                self.memory.metrics.status.in_flight().dec();
                let result = match code {
                    ReasonCode::NoMatchingSubscribers => PublishResult::NoSubscriber,
                    code if code.is_error() => PublishResult::Refused,
                    _ => PublishResult::Ok,
                };
                let qos = match packet {
                    PacketType::PubAck => QoS::AtLeastOnce,
                    _ => QoS::ExactlyOnce,
                };
                self.memory.metrics.published_out(qos, result).add(1);
                let pending = sent.pending.as_ref();
                let outcome = pending.map_or_else(|| outcome_of(code), |to| to.outcome(code));
                let reason = (outcome != Outcome::Receipt).then(|| {
                    let broker = &self.memory.broker.name;
                    let topic = pending.map_or("", PendingDelivery::topic);
                    let words = describe(code, ack.properties.reason_string.as_ref());
                    format!("broker {broker:?} did not accept the message from {topic:?}: {words}")
                });
                self.finished(sent, outcome, reason.map(Reason::from));
                if code == ReasonCode::PacketIdentifierInUse {
                    // An earlier process left it open. The message is retried with another one.
                    return self.release(ack.packet_id, ReasonCode::Success);
                }
                Ok(())
            }
            Settled::Release => {
                self.on_progress();
                let sent = self.memory.outbox.item(ack.packet_id);
                let kept = sent.and_then(|sent| sent.kept.as_mut());
                let kept = kept.map_or(Token::KEPT, |kept| {
                    self.memory.record.received(kept);
                    kept.token()
                });
                let pubrel = Packet::PubRel(Ack::new(ack.packet_id, ReasonCode::Success));
                self.answer_after(kept, pubrel)
            }
            Settled::Unknown => {
                self.memory.metrics.unmatched_acks.add(1);
                if packet != PacketType::PubRec || ack.reason.is_error() {
                    return Ok(());
                }
                let reason = match self.granted.version.is_v5() {
                    true => ReasonCode::PacketIdentifierNotFound,
                    false => ReasonCode::Success,
                };
                self.release(ack.packet_id, reason)
            }
        }
    }

    fn on_progress(&mut self) {
        self.moved_at = self.now;
        if std::mem::take(&mut self.is_broker_slow) {
            info!("broker acknowledges messages again");
            let sinks = &self.memory.ends.sinks;
            sinks.set_state(&ConnectionState::Connected);
        }
    }

    fn release(&mut self, packet_id: PacketId, reason: ReasonCode) -> Result<(), End> {
        self.answer(&Packet::PubRel(Ack::new(packet_id, reason)))
    }

    /// The retained `online` or `offline`. [mqtt 13: will]
    pub(super) fn say_available(&mut self, online: bool) {
        let Some(topic) = self.memory.broker.availability() else {
            return;
        };
        let word: &'static [u8] = if online { b"online" } else { b"offline" };
        let publish = Publish {
            retain: self.granted.retain,
            topic,
            payload: Bytes::from_static(word),
            ..Publish::default()
        };
        // It fits a broker that took our CONNECT with the same topic in its will.
        let _: Result<usize, EncodeError> =
            self.connection.publish(&publish, self.write.publishes());
    }
}
