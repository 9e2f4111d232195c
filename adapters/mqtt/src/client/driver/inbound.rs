//! Messages of the broker: to the routes, and their acknowledgements in the order they came. [MQTT5 4.6] [mqtt 13]

use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncWrite};
use tracing::debug;

use super::{Driver, End};
use crate::client::ends::Ends;
use crate::client::inbox::Arrival;
use crate::codec::{PacketId, Publish, QoS, ReasonCode, SubscriptionId, TopicName};
use crate::io::{Intake, Offered, RefusedPublish, Verdict};
use crate::metrics::{Cause, PublishResult};

/// Payloads below this are copied out of the read buffer, so that a small message that waits does not keep 64 KiB alive.
const DETACH_BELOW: usize = 16 << 10;

impl<S, E> Driver<'_, S, E>
where
    S: AsyncRead + AsyncWrite + Unpin,
    E: Ends,
{
    pub(super) fn on_publish(&mut self, mut publish: Publish) -> Result<(), End> {
        if self.stopping {
            // Not taken and not acknowledged: the broker keeps it for our next life, but for QoS 0.
            if publish.qos == QoS::AtMostOnce {
                let lost = self
                    .memory
                    .metrics
                    .published_in(publish.qos, PublishResult::Dropped);
                lost.add(1);
            }
            return Ok(());
        }
        if publish.dup {
            self.memory.metrics.dup_in.add(1);
        }
        let bad_properties = publish.properties.left_out;
        self.memory
            .metrics
            .bad_properties
            .add(bad_properties.into());
        let qos = publish.qos;
        let arrival = publish
            .packet_id
            .map(|packet_id| self.memory.inbox.arrive(packet_id, qos));
        let serial = match arrival {
            Some(Arrival::Known) => return Ok(()),
            Some(Arrival::New(serial)) => Some(serial),
            None => None,
        };
        if publish.payload.len() < DETACH_BELOW && !publish.payload.is_empty() {
            publish.payload = Bytes::copy_from_slice(&publish.payload);
        }
        let (verdict, offered) = match self.is_old_news(&publish) {
            true => (Verdict::Done, None),
            false => self.offer(&mut publish, serial),
        };
        match serial {
            Some(serial) => {
                let answers = offered.map_or(0, Offered::answers);
                self.memory.inbox.expect(serial, answers);
                self.memory.inbox.settle(serial, verdict);
            }
            None => {
                let result = match offered {
                    Some(Offered { taken: 1.., .. }) | None => PublishResult::Ok,
                    Some(Offered { dropped: 1.., .. }) => PublishResult::Dropped,
                    Some(Offered { refused: 1.., .. }) => PublishResult::Refused,
                    Some(_) => PublishResult::NoSubscriber,
                };
                self.memory.metrics.published_in(qos, result).add(1);
            }
        }
        Ok(())
    }

    /// Our own message without a mark, or a retained value that crossed before.
    fn is_old_news(&mut self, publish: &Publish) -> bool {
        let memory = &mut *self.memory;
        if memory.broker.echo_window
            && !self.granted.version.is_v5()
            && memory.echo.is_ours(publish, self.now)
        {
            memory.metrics.echoes.add(1);
            return true;
        }
        if !publish.retain && self.granted.version.is_v5() && memory.broker.retain_as_published {
            // The broker would say so if it kept this one.
            return false;
        }
        let known = memory.retained.is_known(publish, self.now);
        memory.metrics.retained_known.add(known.into());
        known
    }

    fn offer(&mut self, publish: &mut Publish, serial: Option<u64>) -> (Verdict, Option<Offered>) {
        let inbound = self.memory.ends.inbound();
        if let Err(refused) = inbound.admit(publish) {
            return (Verdict::Refused(refused), None);
        }
        let offered = inbound.offer(publish, serial, self.now);
        if offered.dropped > 0 {
            self.memory.retained.forget(publish);
        }
        (Verdict::Nobody, Some(offered))
    }

    /// A message of which only the head is there. It is answered like one that a route refused.
    pub(super) fn on_too_large(&mut self, publish: &Publish, payload_bytes: usize) {
        debug!(payload_bytes, "message from broker is too large");
        let read = self.memory.ends.lose(publish, payload_bytes);
        let verdict = match read {
            true => Verdict::Refused(RefusedPublish::new(
                ReasonCode::QuotaExceeded,
                Cause::TooLarge,
            )),
            false => Verdict::Nobody,
        };
        let qos = publish.qos;
        match publish.packet_id {
            Some(packet_id) => {
                if let Arrival::New(serial) = self.memory.inbox.arrive(packet_id, qos) {
                    self.memory.inbox.settle(serial, verdict);
                }
            }
            None => {
                let result = match read {
                    true => PublishResult::Refused,
                    false => PublishResult::NoSubscriber,
                };
                self.memory.metrics.published_in(qos, result).add(1);
            }
        }
    }

    /// A message of an exchange that is open: its PUBREC again, once it was said.
    pub(super) fn on_repeated(&mut self, packet_id: PacketId, qos: QoS) -> Result<(), End> {
        if qos != QoS::ExactlyOnce {
            return Ok(());
        }
        let Some(kept) = self.memory.inbox.repeated(packet_id) else {
            return Ok(());
        };
        let pubrec = self
            .connection
            .acknowledge(packet_id, qos, ReasonCode::Success);
        self.answer_after(kept, pubrec)
    }

    /// Sends the acknowledgements whose turn has come.
    pub(super) fn acknowledge(&mut self) -> Result<(), End> {
        while let Some(owed) = self.memory.inbox.pop() {
            let (packet_id, qos) = (owed.packet_id, owed.qos);
            let (code, result) = match owed.verdict {
                Verdict::Done => (ReasonCode::Success, PublishResult::Ok),
                Verdict::Nobody => (
                    ReasonCode::NoMatchingSubscribers,
                    PublishResult::NoSubscriber,
                ),
                // Refused for good and counted in its route: the broker has nothing to keep.
                Verdict::Refused(refused) => (refused.code, PublishResult::Refused),
                Verdict::Withheld => {
                    debug!(%packet_id, "message not acknowledged, waiting for the broker to redeliver it");
                    self.withheld_at.get_or_insert(self.now);
                    self.memory.inbox.withheld(&owed);
                    let metrics = &self.memory.metrics;
                    metrics
                        .published_in(qos, PublishResult::Indeterminate)
                        .add(1);
                    continue;
                }
            };
            self.memory.metrics.published_in(qos, result).add(1);
            self.progress = true;
            // A refusal ends the exchange where it can be said; 3.1.1 goes on to PUBREL.
            let released = !code.is_error() || !self.granted.version.is_v5();
            let kept = self.memory.inbox.answered(&owed, code, released);
            let ack = self.connection.acknowledge(packet_id, qos, code);
            self.answer_after(kept, ack)?;
        }
        Ok(())
    }

    /// Retained messages that disappeared while we were away: their clearing crosses where that is asked for. [mqtt 13: retained]
    pub(super) fn clear_retained(&mut self, gone: Vec<(Option<SubscriptionId>, TopicName)>) {
        if !self.memory.broker.retain_sync {
            return;
        }
        for (subscription, topic) in gone {
            let mut publish = Publish {
                qos: QoS::AtLeastOnce,
                retain: true,
                topic,
                ..Publish::default()
            };
            publish.properties.subscription_ids = subscription.into_iter().collect();
            let (_, offered) = self.offer(&mut publish, None);
            debug!(?offered, "retained message was removed at the broker");
        }
    }
}
