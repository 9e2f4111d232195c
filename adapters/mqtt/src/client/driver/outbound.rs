//! Messages toward the broker: within its window, sent once per connection, settled by its answer. [MQTT5 4.4] [mqtt 13]

use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncWrite};
use tracing::debug;

use super::{BATCH_BYTES, Driver, End};
use crate::client::ends::{Ends, Fate, Owed};
use crate::client::record::{Kept, Sent};
use crate::codec::{Ack, EncodeError, Hop, Packet, PacketId, PacketType, Publish, QoS, ReasonCode};
use crate::metrics::PublishResult;
use crate::router::seconds_left;
use crate::session::Token;
use crate::state::{Next, Settled};

/// Until a message goes again that the broker refused for now and that no route tries again.
const TRY_AGAIN: Duration = Duration::from_secs(5);

impl<S, E> Driver<'_, S, E>
where
    S: AsyncRead + AsyncWrite + Unpin,
    E: Ends,
{
    /// Encodes messages until the batch is full, the window is closed or nothing waits: first what an earlier connection
    /// left, then new ones.
    pub(super) fn fill(&mut self, cx: &mut Context<'_>) -> Result<(), End> {
        while self.write.pending_bytes() < BATCH_BYTES {
            let due = match self.may_go(cx) {
                true => self.memory.outbox.due(),
                false => None,
            };
            match due {
                Some(Next::Release(packet_id)) => {
                    self.release(packet_id, ReasonCode::Success)?;
                    self.memory.metrics.retransmits.add(1);
                    self.on_wire();
                }
                Some(Next::Publish(publish)) => self.send(publish)?,
                None => {
                    // What comes while the next message waits for the store is written down with it.
                    let window = self.memory.outbox.has_room();
                    let next = self.memory.ends.poll_next(cx, window, self.now);
                    match next {
                        Poll::Ready((publish, owed)) if publish.qos == QoS::AtMostOnce => {
                            self.send_qos0(publish, owed);
                        }
                        Poll::Ready((mut publish, owed)) => {
                            let message = &mut publish.properties.message;
                            let expires_at = message.lifetime().map(|it| self.now + it);
                            if let Some(message) = message.present() {
                                message.message_expiry_secs = None;
                            }
                            self.memory.push(publish, expires_at, Some(owed), self.now);
                        }
                        Poll::Pending => break,
                    }
                }
            }
        }
        Ok(())
    }

    /// Whether what the outbox has next is written down as far as it has to be.
    fn may_go(&mut self, cx: &mut Context<'_>) -> bool {
        let next = self.memory.outbox.next_item();
        let kept = next.and_then(|sent| sent.kept.as_ref()).map(Kept::token);
        kept.is_none_or(|token| self.is_kept(token, cx))
    }

    /// Writes what the outbox has next, or takes it out when it cannot go.
    fn send(&mut self, mut publish: Publish) -> Result<(), End> {
        let (qos, dup, now) = (publish.qos, publish.dup, self.now);
        let next = self.memory.outbox.next_item();
        let expires_at = next.and_then(|sent| sent.expires_at);
        let over = next.is_some_and(|sent| {
            let owed = sent.owed.as_ref();
            owed.is_some_and(|owed| owed.is_over(now)) || expires_at.is_some_and(|at| at <= now)
        });
        if !dup && over {
            self.give_back(Fate::Over, qos);
            return Ok(());
        }
        if qos > self.granted.max_qos {
            // The broker grants less than the one that it was meant for.
            self.give_back(Fate::Answered(ReasonCode::QosNotSupported), qos);
            return Ok(());
        }
        if let Some(packet_id) = publish.packet_id
            && qos == QoS::ExactlyOnce
            && !dup
            && self.memory.inherited == Some(true)
            && self.memory.outbox.is_first_use()
        {
            // Else the broker would take the message for the one that an earlier process of ours left half done.
            self.release(packet_id, ReasonCode::Success)?;
        }
        publish.retain &= self.granted.retain;
        if self.memory.broker.echo_window && !self.granted.version.is_v5() {
            self.memory.echo.note(&publish, self.now);
        }
        let hop = Hop {
            message_expiry_secs: expires_at.map(|at| seconds_left(at, now)),
            ..Hop::from(&publish)
        };
        match self.connection.publish(hop, self.write.publishes()) {
            Ok(_) => {
                let metrics = &self.memory.metrics;
                metrics.packets_out(PacketType::Publish).add(1);
                metrics.retransmits.add(dup.into());
                self.on_wire();
            }
            Err(error) => self.give_back(self.unsendable(error), qos),
        }
        Ok(())
    }

    /// What the outbox had next is on its way.
    fn on_wire(&mut self) {
        if self.memory.outbox.on_wire() == 0 {
            self.moved_at = self.now;
        }
        self.memory.metrics.in_flight.add(1);
        let sent = self.memory.outbox.sent();
        if let Some(owed) = sent.and_then(|sent| sent.owed.as_mut()) {
            owed.written();
        }
    }

    fn give_back(&mut self, fate: Fate, qos: QoS) {
        let result = match fate {
            Fate::Over => PublishResult::Dropped,
            _ => PublishResult::Refused,
        };
        self.memory.metrics.published_out(qos, result).add(1);
        if let Some(sent) = self.memory.outbox.take_next() {
            self.finished(sent, fate);
        }
    }

    /// A message is over, for whoever waited for it and in the store. One that nobody else would send again is tried later
    /// when the broker refused it for now.
    fn finished(&mut self, sent: Sent<E::Owed>, fate: Fate) {
        let Sent { owed, kept, .. } = sent;
        if let Some(kept) = kept {
            if owed.is_none() && fate.is_for_now() && kept.message().is_some() {
                self.memory.refused.push(kept);
                self.try_again_at.get_or_insert(self.now + TRY_AGAIN);
            } else {
                self.memory.record.finished(&kept);
            }
        }
        if let Some(owed) = owed {
            owed.finished(fate);
        }
    }

    fn send_qos0(&mut self, mut publish: Publish, mut owed: E::Owed) {
        let qos = publish.qos;
        publish.retain &= self.granted.retain;
        if self.memory.broker.echo_window && !self.granted.version.is_v5() {
            self.memory.echo.note(&publish, self.now);
        }
        let written = self.connection.publish(&publish, self.write.publishes());
        let result = match written {
            Ok(_) => {
                let metrics = &self.memory.metrics;
                metrics.packets_out(PacketType::Publish).add(1);
                owed.written();
                PublishResult::Ok
            }
            Err(error) => {
                owed.finished(self.unsendable(error));
                PublishResult::Refused
            }
        };
        self.memory.metrics.published_out(qos, result).add(1);
    }

    fn unsendable(&self, error: EncodeError) -> Fate {
        debug!(%error, "failed to encode message for the broker");
        match error {
            EncodeError::TooLarge { .. } => {
                self.memory.metrics.too_large_for_peer.add(1);
                Fate::TooLarge
            }
            _ => Fate::Unsendable,
        }
    }

    /// PUBACK, PUBREC or PUBCOMP. One for an unknown identifier is never a reason to disconnect: the broker may know what we
    /// forgot, and would say it again after every reconnect.
    pub(super) fn on_acknowledged(&mut self, packet: PacketType, ack: &Ack) -> Result<(), End> {
        let outbox = &mut self.memory.outbox;
        let settled = match packet {
            PacketType::PubAck => outbox.on_puback(ack.packet_id, ack.reason),
            PacketType::PubRec => outbox.on_pubrec(ack.packet_id, ack.reason),
            _ => outbox.on_pubcomp(ack.packet_id),
        };
        match settled {
            Settled::Finished(sent, reason) => {
                self.moved_at = self.now;
                self.progress = true;
                self.memory.metrics.in_flight.sub(1);
                let result = match reason {
                    ReasonCode::NoMatchingSubscribers => PublishResult::NoSubscriber,
                    reason if reason.is_error() => PublishResult::Refused,
                    _ => PublishResult::Ok,
                };
                let qos = match packet {
                    PacketType::PubAck => QoS::AtLeastOnce,
                    _ => QoS::ExactlyOnce,
                };
                self.memory.metrics.published_out(qos, result).add(1);
                self.finished(sent, Fate::Answered(reason));
                if reason == ReasonCode::PacketIdentifierInUse {
                    // An earlier process of ours left it open; the message comes again under another one.
                    return self.release(ack.packet_id, ReasonCode::Success);
                }
                Ok(())
            }
            Settled::Release => {
                self.moved_at = self.now;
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

    fn release(&mut self, packet_id: PacketId, reason: ReasonCode) -> Result<(), End> {
        self.answer(&Packet::PubRel(Ack::new(packet_id, reason)))
    }

    /// The retained `online` or `offline`. [mqtt 13: will]
    pub(super) fn say_available(&mut self, online: bool) {
        let Some(topic) = self.memory.broker.availability.clone() else {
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
