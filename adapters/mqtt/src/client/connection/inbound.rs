//! Hands the broker's messages to the routes, and acknowledges them in order (MQTT 5.0 §4.6).

use std::task::Context;

use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncWrite};
use tracing::{debug, warn};
use weida_engine::{AckTag, DropCause, Via};

use super::{BrokerDriver, CloseReason};
use crate::broker::session::JournalToken;
use crate::client::echo::Recognition;
use crate::client::echo_probe::{PROBE_PREFIX, ProbeState};
use crate::client::session::ClientSession;
use crate::codec::{PacketId, Publish, QoS, ReasonCode};
use crate::metrics::PublishResult;
use crate::routes::client::{Disposition, IncomingPublish, Novelty, PublishDefect, RoutingResult};

/// Smaller payloads are copied, so that a waiting message does not keep the read buffer alive.
const DETACH_BELOW: usize = 16 << 10;

impl<S: AsyncRead + AsyncWrite + Unpin> BrokerDriver<'_, S> {
    /// Handles a PUBLISH.
    pub(super) fn on_publish(&mut self, mut publish: Publish, defect: Option<PublishDefect>) {
        self.count_load(&publish);
        if self.retirement.has_begun() && !self.session.endpoints.requests.is_reply(&publish.topic)
        {
            self.retirement.on_message();
        }
        if self.granted.is_artemis {
            // Artemis is recognized only by its default limits, so an earlier connection may have
            // subscribed with identifiers. They would hide the copy from other routes.
            publish.properties.subscription_ids = std::iter::empty().collect();
        }
        let metrics = &self.session.metrics;
        let qos = publish.qos;
        if self.stopping {
            // The broker keeps an unacknowledged message for the next run.
            if qos == QoS::AtMostOnce {
                metrics.published_in(qos, PublishResult::Dropped).add(1);
            }
            return;
        }
        if publish.dup {
            metrics.dup_in.add(1);
        }
        let mut tag = None;
        if let Some(packet_id) = publish.packet_id {
            if self.session.inbox.len() == 0 {
                self.acked_at = self.now;
            }
            tag = self.session.inbox.insert(packet_id, &publish);
            if tag.is_none() {
                return;
            }
        }
        if publish.payload.len() < DETACH_BELOW {
            publish.payload = Bytes::copy_from_slice(&publish.payload);
        }
        let class = match defect {
            None | Some(PublishDefect::Malformed(_)) => self.classify(&publish),
            Some(PublishDefect::Skipped(_)) => (Novelty::Live, None),
        };
        let routed = self.dispatch(&mut publish, tag, defect, class);
        match tag {
            Some(tag) => {
                let inbox = &mut self.session.inbox;
                inbox.routed(tag, routed.pending, routed.disposition);
            }
            None => {
                let result = if routed.dropped {
                    PublishResult::Dropped
                } else {
                    acknowledgement(routed.disposition).1
                };
                self.session.metrics.published_in(qos, result).add(1);
            }
        }
    }

    pub(super) fn dispatch(
        &mut self,
        publish: &mut Publish,
        tag: Option<AckTag>,
        defect: Option<PublishDefect>,
        (novelty, mut via): (Novelty, Option<Via>),
    ) -> RoutingResult {
        if publish.topic.as_str().starts_with(PROBE_PREFIX) {
            return Disposition::Accepted.into();
        }
        let is_stored = publish.retain && !self.dialect.has_retain_as_published();
        let session = &mut *self.session;
        session.endpoints.sanitize(publish);
        if !self.granted.version.is_v5() && novelty != Novelty::Unchanged {
            let state = session.echo_probe.state();
            let recognition = if !self.dialect.is_bridge || state == ProbeState::Echoes {
                Recognition::Echo
            } else if state == ProbeState::Unknown && novelty == Novelty::Live {
                Recognition::Hops
            } else {
                Recognition::Foreign
            };
            via = session.echo.received(publish, recognition, self.now);
            if via.is_some() && recognition == Recognition::Echo {
                session.metrics.echoes.add(1);
            }
        }
        let routed = session.endpoints.dispatch(&IncomingPublish {
            publish,
            tag,
            defect,
            via,
            novelty,
            is_stored,
            now: self.now,
        });
        if routed.dropped || routed.disposition == Disposition::Requeue {
            session.retained.forget(publish);
        }
        if routed.disposition == Disposition::Requeue && session.endpoints.sources.is_unused() {
            if self.unmatched == 0 {
                warn!("the broker holds messages for a removed route; they stay there");
            }
            self.unmatched += 1;
        } else if routed.disposition == Disposition::Unmatched {
            session.metrics.count_lost(DropCause::NoSubscriber);
            self.unmatched += 1;
            if self.unmatched.is_power_of_two() {
                let topic = publish.topic.as_str();
                let count = self.unmatched;
                warn!(topic, count, "discarded messages that match no route");
            }
        }
        routed
    }

    /// Sends PUBREC again for a repeated QoS 2 message, if PUBREC was already sent for the first
    /// copy.
    pub(super) fn on_repeated(&mut self, packet_id: PacketId, qos: QoS) -> Result<(), CloseReason> {
        if qos != QoS::ExactlyOnce {
            return Ok(());
        }
        let Some(token) = self.session.inbox.repeated(packet_id) else {
            return Ok(());
        };
        let pubrec = self
            .connection
            .acknowledge(packet_id, qos, ReasonCode::Success);
        self.send_after_commit(token, pubrec)
    }

    /// Exchanges messages and results with the routes. Returns whether anything changed.
    pub(super) fn poll_routes(&mut self, cx: &mut Context<'_>) -> bool {
        let ClientSession {
            broker,
            endpoints,
            inbox,
            ..
        } = &mut *self.session;
        let window = if self.granted.version.is_v5() {
            Some(broker.mqtt().receive_maximum.get())
        } else {
            self.broker_window.observe(inbox.len())
        };
        endpoints.sources.report_window(inbox.len(), window);
        endpoints.poll_sources(cx, self.now, |tag, result| inbox.settle(tag, result))
    }

    /// Sends the acknowledgements that are due.
    pub(super) fn acknowledge(&mut self) -> Result<(), CloseReason> {
        while let Some((packet_id, qos, disposition)) = self.session.inbox.pop() {
            self.acked_at = self.now;
            self.backlog.acknowledged();
            let (code, result) = acknowledgement(disposition);
            self.session.metrics.published_in(qos, result).add(1);
            let Some(code) = code else {
                debug!(%packet_id, "left a message for the broker to redeliver");
                self.requeued_at.get_or_insert(self.now);
                continue;
            };
            let code = self.session.reason_codes.choose(code, self.now);
            self.made_progress = true;
            let token = match qos {
                QoS::ExactlyOnce => {
                    // MQTT 3.1.1 cannot refuse a message, so its exchange always continues.
                    let pubrel_follows = !code.is_error() || !self.granted.version.is_v5();
                    self.session.inbox.pubrec(packet_id, pubrel_follows)
                }
                QoS::AtMostOnce | QoS::AtLeastOnce => JournalToken::COMMITTED,
            };
            let ack = self.connection.acknowledge(packet_id, qos, code);
            self.send_after_commit(token, ack)?;
        }
        Ok(())
    }
}

/// Returns the reason code to send, if any, and the result to count.
const fn acknowledgement(disposition: Disposition) -> (Option<ReasonCode>, PublishResult) {
    use {PublishResult as Result, ReasonCode as HexCode};
    match disposition {
        Disposition::Unmatched => (Some(HexCode::NoMatchingSubscribers), Result::NoSubscriber),
        Disposition::Accepted => (Some(HexCode::Success), Result::Ok),
        Disposition::Rejected => (Some(HexCode::ImplementationSpecificError), Result::Refused),
        Disposition::InvalidRequest => (Some(HexCode::TopicNameInvalid), Result::Refused),
        Disposition::TooManyRequests => (Some(HexCode::QuotaExceeded), Result::Refused),
        Disposition::Requeue => (None, Result::Indeterminate),
    }
}
