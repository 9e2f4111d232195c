//! Handles PUBLISH from the client: validation, dispatch and acknowledgement.

use std::sync::Arc;

use bytes::Bytes;
use tracing::{debug, info};
use weida_engine::Untrusted;
use weida_engine::access::auth::LimitReached;
use weida_engine::metrics::{RefusedCause, RefusedOp};

use super::super::acks::PendingAck;
use super::super::rejection::{ConnectRejection, HexCode};
use super::qos2::Qos2Arrival;
use super::{CloseReason, ConnectionDriver};
use crate::broker::router::{PublishContext, RetainedQuotaExceeded, Waits};
use crate::broker::session::message::Message;
use crate::broker::session::{BlockedPublishSlot, JournalToken, StoreHealth};
use crate::broker::verdict::{PublishRejection, PublishVerdict};
use crate::codec::{
    Ack, Packet, PacketId, Publish, QoS, ReasonCode, TopicName, Utf8Bytes, Violation,
};
use crate::config::V3DenyAction;
use crate::metrics::{CloseCause, PublishResult};
use crate::routes::listener::DispatchResult;

/// Payloads below this are copied out of the read buffer, so that a small message that waits
/// does not keep 64 KiB alive.
const DETACH_BELOW: usize = 16 << 10;

impl ConnectionDriver {
    /// Handles a PUBLISH. `skipped_bytes` is the size of a payload that was too large to be read.
    pub(super) fn on_publish(
        &mut self,
        mut publish: Publish,
        skipped_bytes: Option<usize>,
    ) -> Result<(), CloseReason> {
        if publish.dup {
            self.server.metrics.dup_in.add(1);
        }
        let bytes = skipped_bytes.unwrap_or(publish.payload.len());
        self.session.sent.record(bytes);
        if self.rate_limiter.consume(bytes, self.now) {
            return Err(CloseReason::with_code(
                CloseCause::Limit,
                ReasonCode::MessageRateTooHigh,
            ));
        }
        let qos = publish.qos;
        let arrival = match publish.packet_id {
            Some(packet_id) if qos == QoS::ExactlyOnce => self.begin_exchange(packet_id)?,
            _ => Qos2Arrival::First,
        };
        let serial = publish
            .packet_id
            .map(|packet_id| self.acks.queue.push(packet_id, qos));
        let is_first = match arrival {
            Qos2Arrival::First => true,
            Qos2Arrival::RetryRoutes => false,
            Qos2Arrival::Duplicate(verdict) => {
                match (verdict, serial, publish.packet_id) {
                    (Some(verdict), Some(serial), _) => self.acks.queue.settle(serial, verdict),
                    (None, Some(serial), Some(id)) => self.pending_duplicates.push((id, serial)),
                    _ => {}
                }
                return Ok(());
            }
        };
        let (verdict, dispatched) = match self.validate(&mut publish, skipped_bytes.is_some()) {
            Ok(()) => self.dispatch(publish, serial, is_first),
            Err(mut rejection) => {
                rejection.keeps_connection = self.is_bridge()
                    || (rejection.cause == RefusedCause::NotAuthorized
                        && publish.topic.is_reserved());
                self.report_rejection(rejection, Some(&publish.topic));
                let verdict = match rejection.cause {
                    RefusedCause::TooLarge => self.reject_too_large(publish, serial, rejection),
                    _ => PublishVerdict::Refused(rejection),
                };
                (verdict, DispatchResult::default())
            }
        };
        match serial {
            Some(serial) => self.acks.queue.settle(serial, verdict),
            None => self.finish_qos0(qos, verdict, dispatched)?,
        }
        Ok(())
    }

    /// Handles a PUBLISH that the state machine rejected without closing the connection.
    pub(super) fn on_publish_refused(
        &mut self,
        packet_id: Option<PacketId>,
        qos: QoS,
        violation: Violation,
    ) -> Result<(), CloseReason> {
        self.server.metrics.malformed(violation.rule());
        let cause = match violation {
            Violation::UserPropertyQuota { .. } => RefusedCause::HeadersTooLarge,
            Violation::TopicTooBig { .. } => RefusedCause::NameTooLong,
            _ => RefusedCause::BadName,
        };
        let mut rejection = PublishRejection::new(violation.reason_code(), cause);
        rejection.keeps_connection = self.is_bridge();
        self.report_rejection(rejection, None);
        let Some(packet_id) = packet_id else {
            let verdict = PublishVerdict::Refused(rejection);
            return self.finish_qos0(QoS::AtMostOnce, verdict, DispatchResult::default());
        };
        if matches!(violation, Violation::PacketIdInUse { .. }) {
            // The identifier belongs to an open exchange of the other QoS, so only this packet is
            // rejected. A repeated QoS 2 message does not end up here.
            self.count_refused(rejection, qos);
            let ack = Ack::new(packet_id, rejection.code);
            return self.send_control(&match qos {
                QoS::ExactlyOnce => Packet::PubRec(ack),
                QoS::AtMostOnce | QoS::AtLeastOnce => Packet::PubAck(ack),
            });
        }
        let serial = self.acks.queue.push(packet_id, qos);
        self.acks
            .queue
            .settle(serial, PublishVerdict::Refused(rejection));
        Ok(())
    }

    /// Passes a message that exceeds the listener's limit to its routes, which dead-letter it.
    fn reject_too_large(
        &mut self,
        mut publish: Publish,
        serial: Option<u64>,
        rejection: PublishRejection,
    ) -> PublishVerdict {
        self.handler.sanitize(&mut publish);
        let routes = self.handler.reject_too_large(&publish, serial, self.now);
        if routes == 0 {
            return PublishVerdict::Refused(rejection);
        }
        let Some(serial) = serial else {
            return PublishVerdict::Refused(rejection);
        };
        self.acks.queue.expect(serial, routes);
        // A 3.1.1 client would resend a refused message, and each copy would be a dead letter.
        if self.is_v5() {
            PublishVerdict::Refused(rejection)
        } else {
            PublishVerdict::Accepted
        }
    }

    /// Checks the ACL, the payload format and the size, and removes reserved properties.
    fn validate(&self, publish: &mut Publish, is_skipped: bool) -> Result<(), PublishRejection> {
        let access = self.client_handle.access();
        let is_allowed = access.may_publish(&publish.topic)
            && (!publish.retain || access.may_retain(&publish.topic));
        if !is_allowed && !access.is_route_reply(&publish.topic) {
            return Err(not_authorized());
        }
        if is_skipped || publish.payload.len() > self.server.config.max_message_bytes() {
            return Err(PublishRejection::new(
                ReasonCode::QuotaExceeded,
                RefusedCause::TooLarge,
            ));
        }
        self.handler.sanitize(publish);
        Ok(())
    }

    /// Dispatches a message to pending requests, routes and local subscribers. Returns the result
    /// of the requests and subscribers, and the immediate result of the routes. Other routes report
    /// later.
    ///
    /// `is_first` is false for a duplicate that local subscribers already have.
    fn dispatch(
        &mut self,
        mut publish: Publish,
        serial: Option<u64>,
        is_first: bool,
    ) -> (PublishVerdict, DispatchResult) {
        if publish.topic.is_reserved() && self.client_handle.access().is_route_reply(&publish.topic)
        {
            return (
                self.handler.handle_reply(&publish),
                DispatchResult::default(),
            );
        }
        let retains = publish.retain && is_first && !self.server.mqtt().routes_only;
        if is_first && self.is_store_full_for(&publish, retains) {
            let rejection = PublishRejection::new(ReasonCode::QuotaExceeded, RefusedCause::Limit)
                .with_reason(self.session.journal().refusal_reason());
            self.report_rejection(rejection, Some(&publish.topic));
            return (
                PublishVerdict::Refused(rejection),
                DispatchResult::default(),
            );
        }
        if (retains || publish.payload.len() < DETACH_BELOW) && !publish.payload.is_empty() {
            publish.payload = Bytes::copy_from_slice(&publish.payload);
        }
        let mut retained = None;
        let mut commit = JournalToken::COMMITTED;
        if retains {
            // Retain first, so that a message that cannot be retained is not delivered either.
            let message = Arc::new(Message::new(detached(publish.clone()), self.now));
            let publisher = self.client_handle.login();
            let store = self.server.router.retained();
            match store.set_with_publisher(&message, Some(&publisher), self.now) {
                Ok(token) => commit = token,
                Err(RetainedQuotaExceeded) => {
                    self.server.admission.record_refusal(LimitReached::Retained);
                    let rejection =
                        PublishRejection::new(ReasonCode::QuotaExceeded, RefusedCause::Limit)
                            .with_reason("retained message limit reached");
                    self.report_rejection(rejection, Some(&publish.topic));
                    return (
                        PublishVerdict::Refused(rejection),
                        DispatchResult::default(),
                    );
                }
            }
            retained = Some(message);
        }
        if let Some(packet_id) = publish.packet_id
            && publish.qos == QoS::ExactlyOnce
            && is_first
        {
            // The writes of one pass of the event loop form one transaction, so the identifier is
            // stored atomically with the queued and retained copies.
            commit = commit.max(self.session.inbound_qos2().persist(packet_id));
        }
        let dispatched = self.handler.dispatch(&publish, serial, self.now);
        if let Some(rejection) = dispatched.rejection {
            self.report_rejection(rejection, Some(&publish.topic));
        }
        if let Some(serial) = serial {
            self.acks.queue.expect(serial, dispatched.matched_routes());
            self.acks.queue.wait_for_commit(serial, commit);
        }
        if !is_first {
            return (PublishVerdict::Accepted, dispatched);
        }
        if self.server.mqtt().routes_only {
            self.record_if_unmatched(&publish.topic, dispatched);
            return (PublishVerdict::NoSubscribers, dispatched);
        }
        let origin = self.session.number();
        let now = self.now;
        let topic = publish.topic.clone();
        let make_message =
            move || retained.unwrap_or_else(|| Arc::new(Message::new(detached(publish), now)));
        let blocked = BlockedPublishSlot::new();
        let mut waits = Waits::default();
        let publication = PublishContext {
            origin: Some(origin),
            waits: self.pacing.may_pause(now).then_some(&mut waits),
            blocked_slot: serial.map(|_| &blocked),
            wakes: Some(&mut self.wakes),
            ..PublishContext::default()
        };
        let router = &self.server.router;
        let delivered = router.publish(topic.as_bytes(), publication, make_message);
        self.should_yield |= delivered.congested;
        waits.store = delivered.store_wait;
        if !waits.is_empty() {
            self.pause_for(waits, serial);
        }
        if let Some(serial) = serial {
            self.acks.queue.wait_for_commit(serial, delivered.commit);
            self.wait_for_space(serial, blocked);
        }
        // A retained message counts as accepted even without subscribers.
        let verdict = match delivered.matched {
            0 if !retains => {
                self.record_if_unmatched(&topic, dispatched);
                PublishVerdict::NoSubscribers
            }
            _ => PublishVerdict::Accepted,
        };
        (verdict, dispatched)
    }

    /// Records the topic of a message without a subscriber, if it has matched no route either.
    fn record_if_unmatched(&self, topic: &TopicName, dispatched: DispatchResult) {
        if dispatched.matched_routes() == 0 {
            self.server.metrics.unmatched_topics.record(topic.as_str());
        }
    }

    /// Returns whether the message needs to be stored and the store is full. Always false for MQTT
    /// 3.1.1, which has no negative acknowledgement; such a client waits for the store instead.
    fn is_store_full_for(&self, publish: &Publish, retains: bool) -> bool {
        publish.qos != QoS::AtMostOnce
            && self.is_v5()
            && self.session.journal().health() == StoreHealth::Full
            && ((retains && !publish.payload.is_empty())
                || (!self.server.mqtt().routes_only
                    && self.server.router.would_persist(&publish.topic)))
    }

    fn finish_qos0(
        &mut self,
        qos: QoS,
        verdict: PublishVerdict,
        dispatched: DispatchResult,
    ) -> Result<(), CloseReason> {
        let result = match verdict {
            PublishVerdict::Refused(rejection) => {
                self.count_refused(rejection, qos);
                return self.refuse_v311(rejection, None);
            }
            PublishVerdict::NoSubscribers => dispatched.result(),
            PublishVerdict::Accepted | PublishVerdict::Withheld => PublishResult::Ok,
        };
        self.count_accepted(qos, result);
        Ok(())
    }

    fn count_accepted(&mut self, qos: QoS, result: PublishResult) {
        match result {
            PublishResult::Ok => self.counters.accepted(qos),
            other => self.server.metrics.published_in(qos, other).add(1),
        }
    }

    /// Sends the acknowledgements that are due.
    pub(super) fn acknowledge(&mut self) -> Result<(), CloseReason> {
        while let Some(pending) = self.next_ack() {
            let PendingAck {
                packet_id,
                qos,
                verdict,
                commit,
            } = pending;
            let (code, result) = match verdict {
                PublishVerdict::Accepted => (ReasonCode::Success, PublishResult::Ok),
                PublishVerdict::NoSubscribers => (
                    ReasonCode::NoMatchingSubscribers,
                    PublishResult::NoSubscriber,
                ),
                PublishVerdict::Refused(rejection) => {
                    self.refuse(rejection, packet_id, qos)?;
                    continue;
                }
                PublishVerdict::Withheld => {
                    if qos == QoS::ExactlyOnce {
                        self.session.inbound_qos2().abandon(packet_id);
                    }
                    self.withheld_since.get_or_insert(self.now);
                    self.server
                        .metrics
                        .published_in(qos, PublishResult::Indeterminate)
                        .add(1);
                    continue;
                }
            };
            self.count_accepted(qos, result);
            let (token, ack) = self.acknowledgement(packet_id, qos, code);
            self.send_after_commit(token.max(commit), ack)?;
        }
        Ok(())
    }

    fn refuse(
        &mut self,
        rejection: PublishRejection,
        packet_id: PacketId,
        qos: QoS,
    ) -> Result<(), CloseReason> {
        self.count_refused(rejection, qos);
        // A route's asynchronous rejection is first logged here, when the topic is no longer
        // available.
        self.report_rejection(rejection, None);
        if !self.is_v5() {
            return self.refuse_v311(rejection, Some((packet_id, qos)));
        }
        let (token, mut packet) = self.acknowledgement(packet_id, qos, rejection.code);
        if let (Some(reason), Packet::PubAck(ack) | Packet::PubRec(ack)) =
            (rejection.reason, &mut packet)
        {
            ack.properties.reason_string = Some(Utf8Bytes::from_static(reason));
        }
        self.send_after_commit(token, packet)
    }

    /// Applies `v3_deny_action`, because MQTT 3.1.1 has no negative acknowledgement. [MQTT-3.3.5-2]
    fn refuse_v311(
        &mut self,
        rejection: PublishRejection,
        pending: Option<(PacketId, QoS)>,
    ) -> Result<(), CloseReason> {
        if self.is_v5() {
            return Ok(());
        }
        let action = if rejection.keeps_connection {
            V3DenyAction::Drop
        } else {
            self.server.config.options.v3_deny_action
        };
        match (action, pending) {
            // A QoS 0 publish is dropped, as with MQTT 5.
            (_, None) => Ok(()),
            (V3DenyAction::Close, Some((packet_id, qos))) => {
                if qos == QoS::ExactlyOnce {
                    // It was not acknowledged, so a resend is validated again.
                    self.session.inbound_qos2().resolve(packet_id, None);
                }
                info!(
                    parent: &self.client_handle.span(),
                    cause = rejection.cause.as_str(),
                    reason = rejection.reason,
                    "closing connection: MQTT 3.1.1 publish refused"
                );
                Err(CloseReason::silent(CloseCause::Refused))
            }
            (V3DenyAction::Drop, Some((packet_id, qos))) => {
                let (token, ack) = self.acknowledgement(packet_id, qos, ReasonCode::Success);
                self.send_after_commit(token, ack)
            }
        }
    }

    fn count_refused(&self, rejection: PublishRejection, qos: QoS) {
        let metrics = &self.server.metrics;
        metrics.refused(RefusedOp::Publish, rejection.cause).add(1);
        metrics.published_in(qos, PublishResult::Refused).add(1);
    }

    /// Logs and records a rejected publish. Only the first rejection of each cause is logged at
    /// info level. The span has the listener and the address.
    fn report_rejection(&mut self, rejection: PublishRejection, topic: Option<&TopicName>) {
        let PublishRejection {
            code,
            cause,
            reason,
            ..
        } = rejection;
        let bit = 1u32 << cause as usize;
        if self.logged_causes & bit == 0 {
            let record = ConnectRejection::new(code, cause);
            let topic = topic.map(TopicName::as_str);
            self.server
                .record_rejection(&self.client_handle, RefusedOp::Publish, record, topic);
        }
        let code = HexCode(code);
        let cause = cause.as_str();
        let topic = topic.map(|topic| tracing::field::debug(Untrusted(topic.as_str())));
        if self.logged_causes & bit == 0 {
            let principal = self.client_handle.identity().principal();
            info!(
                parent: &self.client_handle.span(),
                %principal,
                topic,
                cause,
                %code,
                reason,
                "publish refused; repeats from this client are logged at debug level"
            );
        } else {
            debug!(
                parent: &self.client_handle.span(),
                topic,
                cause,
                %code,
                reason = reason,
                "publish refused"
            );
        }
        self.logged_causes |= bit;
    }

    /// Returns whether the client is a bridge. If it were disconnected for a message that can never
    /// be accepted, it would resend that message forever and deliver no others.
    pub(super) fn is_bridge(&self) -> bool {
        self.connection.peer().is_some_and(|peer| peer.bridge)
    }

    pub(super) fn is_v5(&self) -> bool {
        self.connection
            .version()
            .is_some_and(|version| version.is_v5())
    }
}

fn not_authorized() -> PublishRejection {
    PublishRejection::new(ReasonCode::NotAuthorized, RefusedCause::NotAuthorized)
}

/// Copies the topic and properties, so that they do not keep the read buffer alive.
fn detached(mut publish: Publish) -> Publish {
    publish.topic = publish.topic.detached();
    if let Some(message) = publish.properties.message.allocated_mut() {
        message.detach();
    }
    publish
}
