//! PUBLISH from the client: judged, handed out, acknowledged. [mqtt 3.4] [mqtt 5.2]

use std::sync::Arc;

use bytes::Bytes;
use tracing::{debug, info};
use weida_bridge::Claim;
use weida_bridge::metrics::RefusedOp;

use super::super::acks::{Owed, RefusedPublish, Verdict};
use super::super::intake::{Intake, Intakes, Offered};
use super::super::refusal::{Code, No};
use super::exchange::Begun;
use super::{Driver, End};
use crate::codec::{
    Ack, Packet, PacketId, Publish, QoS, ReasonCode, TopicName, UserProperties, Utf8Bytes,
    Violation,
};
use crate::config::{Qos0Refusal, V3DenyAction};
use crate::metrics::{Cause, Closed, Op, PublishResult};
use crate::router::{Message, NoPlace, Publication};
use crate::session::{Condition, Room, Token};

/// Payloads below this are copied out of the read buffer, so that a small message that waits
/// does not keep 64 KiB alive.
const DETACH_BELOW: usize = 16 << 10;

impl<I: Intakes> Driver<I> {
    /// Handles a PUBLISH. `skipped_bytes` is the size of a payload that was too large to be read.
    pub(super) fn on_publish(
        &mut self,
        mut publish: Publish,
        skipped_bytes: Option<usize>,
    ) -> Result<(), End> {
        if publish.dup {
            self.host.metrics.dup_in.add(1);
        }
        if self
            .pace
            .spend(skipped_bytes.unwrap_or(publish.payload.len()), self.now)
        {
            return Err(End::told(Closed::Limit, ReasonCode::MessageRateTooHigh));
        }
        let qos = publish.qos;
        let begun = match publish.packet_id {
            Some(packet_id) if qos == QoS::ExactlyOnce => {
                self.begin_exchange(packet_id, &publish)?
            }
            _ => Begun::First,
        };
        let serial = publish
            .packet_id
            .map(|packet_id| self.acks.line.open(packet_id, qos));
        let everybody = match begun {
            Begun::First => true,
            Begun::RoutesAgain => false,
            Begun::Known(verdict) => {
                match (verdict, serial, publish.packet_id) {
                    (Some(verdict), Some(serial), _) => self.acks.line.settle(serial, verdict),
                    (None, Some(serial), Some(id)) => self.repeated.push((id, serial)),
                    _ => {}
                }
                return Ok(());
            }
        };
        let (verdict, offered) = match self.judge(&mut publish, skipped_bytes.is_some()) {
            Ok(()) => self.hand_out(publish, serial, everybody),
            Err(refused) => {
                self.tell_refused(refused, Some(&publish.topic));
                let verdict = match refused.cause {
                    Cause::TooLarge => self.reject_too_large(publish, serial, refused),
                    _ => Verdict::Refused(refused),
                };
                (verdict, Offered::default())
            }
        };
        match serial {
            Some(serial) => self.acks.line.settle(serial, verdict),
            None => self.after_qos0(qos, verdict, offered)?,
        }
        Ok(())
    }

    /// A publish whose form alone is refused. [mqtt 3.4]
    pub(super) fn on_publish_refused(
        &mut self,
        packet_id: Option<PacketId>,
        qos: QoS,
        violation: Violation,
    ) -> Result<(), End> {
        self.host.metrics.malformed(violation.rule());
        let cause = match violation {
            Violation::UserPropertyQuota { .. } => Cause::MetaTooLarge,
            Violation::TopicTooBig { .. } => Cause::NameTooLong,
            _ => Cause::BadName,
        };
        let refused = RefusedPublish::new(violation.reason_code(), cause);
        self.tell_refused(refused, None);
        let Some(packet_id) = packet_id else {
            let verdict = Verdict::Refused(refused);
            return self.after_qos0(QoS::AtMostOnce, verdict, Offered::default());
        };
        if matches!(violation, Violation::PacketIdInUse { .. }) {
            // The identifier belongs to the exchange that is still open; only this packet is answered. It is of the other
            // kind: a repeated QoS 2 message is heard.
            self.count_refused(refused, qos);
            let ack = Ack::new(packet_id, refused.code);
            return self.answer(&match qos {
                QoS::ExactlyOnce => Packet::PubRec(ack),
                QoS::AtMostOnce | QoS::AtLeastOnce => Packet::PubAck(ack),
            });
        }
        let serial = self.acks.line.open(packet_id, qos);
        self.acks.line.settle(serial, Verdict::Refused(refused));
        Ok(())
    }

    /// Passes a message that exceeds the listener's limit to its routes, which dead-letter it.
    fn reject_too_large(
        &mut self,
        mut publish: Publish,
        serial: Option<u64>,
        refused: RefusedPublish,
    ) -> Verdict {
        self.intake.admit(&mut publish);
        let routes = self.intake.reject_too_large(&publish, serial, self.now);
        let Some(serial) = serial.filter(|_| routes > 0) else {
            return Verdict::Refused(refused);
        };
        self.acks.line.expect(serial, routes);
        // A 3.1.1 client would resend a refused message, and each copy would be a dead letter.
        match self.is_v5() {
            true => Verdict::Refused(refused),
            false => Verdict::Done,
        }
    }

    /// Grants, payload format, reserved names.
    fn judge(&mut self, publish: &mut Publish, is_skipped: bool) -> Result<(), RefusedPublish> {
        let access = self.attached.access();
        let granted = access.may_publish(&publish.topic)
            && (!publish.retain || access.may_retain(&publish.topic));
        if !access.is_closed(&publish.topic) && !granted {
            return Err(not_authorized());
        }
        if self.host.config.options.mqtt.validate_payload_utf8
            && publish.properties.message.payload_is_utf8 == Some(true)
            && std::str::from_utf8(&publish.payload).is_err()
        {
            let code = ReasonCode::PayloadFormatInvalid;
            return Err(RefusedPublish::new(code, Cause::Malformed));
        }
        if is_skipped || publish.payload.len() > self.host.config.max_message_bytes() {
            return Err(RefusedPublish::new(
                ReasonCode::QuotaExceeded,
                Cause::TooLarge,
            ));
        }
        self.intake.admit(publish);
        Ok(())
    }

    /// To open requests, routes and local subscribers. The verdict is that of the requests and
    /// subscribers; the routes' follow, and what they did at once stands beside it.
    ///
    /// `everybody` is false for a repeat that the subscribers here have already.
    fn hand_out(
        &mut self,
        mut publish: Publish,
        serial: Option<u64>,
        everybody: bool,
    ) -> (Verdict, Offered) {
        if self.attached.access().is_closed(&publish.topic) {
            return (self.intake.admit_reply(&publish), Offered::default());
        }
        let retains = publish.retain && everybody && !self.host.config.options.mqtt.routes_only;
        if everybody && self.has_no_room(&publish, retains) {
            let refused = RefusedPublish::new(ReasonCode::QuotaExceeded, Cause::Limit)
                .because("the store is full");
            self.tell_refused(refused, Some(&publish.topic));
            return (Verdict::Refused(refused), Offered::default());
        }
        if (retains || publish.payload.len() < DETACH_BELOW) && !publish.payload.is_empty() {
            publish.payload = Bytes::copy_from_slice(&publish.payload);
        }
        let mut retained = None;
        let mut kept = Token::KEPT;
        if retains {
            // Before anybody gets it: what has no place is not delivered either. [mqtt 6]
            let message = Arc::new(Message::new(detached(publish.clone()), self.now));
            let publisher = Some(self.attached.publisher());
            let place = self.host.router.retained();
            match place.keep_of(&message, publisher, self.now) {
                Ok(token) => kept = token,
                Err(NoPlace) => {
                    let refused = RefusedPublish::new(ReasonCode::QuotaExceeded, Cause::Limit)
                        .because("retained message limit reached");
                    self.tell_refused(refused, Some(&publish.topic));
                    return (Verdict::Refused(refused), Offered::default());
                }
            }
            retained = Some(message);
        }
        if let Some(packet_id) = publish.packet_id
            && publish.qos == QoS::ExactlyOnce
            && everybody
        {
            // With what it does, or not at all: a pass of the connection is one change. [mqtt 4.3]
            kept = kept.max(self.session.received().keep(packet_id));
        }
        let offered = self.intake.offer(&publish, serial, self.now);
        if let Some(refused) = offered.why {
            self.tell_refused(refused, Some(&publish.topic));
        }
        if let Some(serial) = serial {
            self.acks.line.expect(serial, offered.answers());
            self.acks.line.keep(serial, kept);
        }
        if !everybody {
            return (Verdict::Done, offered);
        }
        if self.host.config.options.mqtt.routes_only {
            return (Verdict::Nobody, offered);
        }
        let (origin, now) = (self.session.number(), self.now);
        let topic = publish.topic.clone();
        let make =
            move || retained.unwrap_or_else(|| Arc::new(Message::new(detached(publish), now)));
        let room = Room::new();
        let publication = Publication {
            origin: Some(origin),
            room: serial.map(|_| &room),
            wakes: Some(&mut self.wakes),
            ..Publication::default()
        };
        let router = &self.host.router;
        let delivered = router.publish(topic.as_bytes(), publication, make);
        self.tight |= delivered.tight;
        if let Some(serial) = serial {
            self.acks.line.keep(serial, delivered.kept);
            self.wait_for_room(serial, room);
        }
        // A retained message is taken, if only for who subscribes later.
        let verdict = match delivered.matched {
            0 if !retains => Verdict::Nobody,
            _ => Verdict::Done,
        };
        (verdict, offered)
    }

    /// Whether the message would have to be kept, and the store is full. A 3.1.1 client cannot be told so: it waits.
    /// [mqtt 3.4] [mqtt 8.1]
    fn has_no_room(&self, publish: &Publish, retains: bool) -> bool {
        publish.qos != QoS::AtMostOnce
            && self.is_v5()
            && self.session.journal().condition() == Condition::Full
            && ((retains && !publish.payload.is_empty())
                || (!self.host.config.options.mqtt.routes_only
                    && self.host.router.keeps(publish.topic.as_bytes())))
    }

    fn after_qos0(&mut self, qos: QoS, verdict: Verdict, offered: Offered) -> Result<(), End> {
        let result = match verdict {
            Verdict::Refused(refused) => {
                self.count_refused(refused, qos);
                let denied = refused.code == ReasonCode::NotAuthorized;
                if denied && self.host.config.options.mqtt.qos0_refusal == Qos0Refusal::Disconnect {
                    return Err(End::told(Closed::NotAuthorized, ReasonCode::NotAuthorized));
                }
                return self.refuse_legacy(refused, None);
            }
            Verdict::Nobody => offered.result(),
            Verdict::Done | Verdict::Withheld => PublishResult::Ok,
        };
        self.count_taken(qos, result);
        Ok(())
    }

    fn count_taken(&mut self, qos: QoS, result: PublishResult) {
        match result {
            PublishResult::Ok => self.tally.taken(qos),
            other => self.host.metrics.published_in(qos, other).add(1),
        }
    }

    /// Sends the acknowledgements whose turn has come.
    pub(super) fn acknowledge(&mut self) -> Result<(), End> {
        while let Some(owed) = self.next_owed() {
            let Owed {
                packet_id,
                qos,
                verdict,
                kept,
            } = owed;
            let (code, result) = match verdict {
                Verdict::Done => (ReasonCode::Success, PublishResult::Ok),
                Verdict::Nobody => (
                    ReasonCode::NoMatchingSubscribers,
                    PublishResult::NoSubscriber,
                ),
                Verdict::Refused(refused) => {
                    self.refuse(refused, packet_id, qos)?;
                    continue;
                }
                Verdict::Withheld => {
                    if qos == QoS::ExactlyOnce {
                        self.session.received().give_up(packet_id);
                    }
                    self.unanswered_since.get_or_insert(self.now);
                    self.host
                        .metrics
                        .published_in(qos, PublishResult::Indeterminate)
                        .add(1);
                    continue;
                }
            };
            self.count_taken(qos, result);
            let (token, ack) = self.acknowledgement(packet_id, qos, code);
            self.answer_after(token.max(kept), ack)?;
        }
        Ok(())
    }

    fn refuse(
        &mut self,
        refused: RefusedPublish,
        packet_id: PacketId,
        qos: QoS,
    ) -> Result<(), End> {
        self.count_refused(refused, qos);
        // What a route refused later is told here first; its topic is not kept that long.
        self.tell_refused(refused, None);
        if !self.is_v5() {
            return self.refuse_legacy(refused, Some((packet_id, qos)));
        }
        let (token, mut answer) = self.acknowledgement(packet_id, qos, refused.code);
        if let (Some(why), Packet::PubAck(ack) | Packet::PubRec(ack)) = (refused.why, &mut answer) {
            ack.properties.reason_string = Some(Utf8Bytes::from_static(why));
        }
        self.answer_after(token, answer)
    }

    /// 3.1.1 has no negative answer. [gateway 2.5] [v4: MQTT-3.3.5-2]
    fn refuse_legacy(
        &mut self,
        refused: RefusedPublish,
        owed: Option<(PacketId, QoS)>,
    ) -> Result<(), End> {
        if self.is_v5() {
            return Ok(());
        }
        match (self.host.config.options.v3_deny_action, owed) {
            // A QoS 0 publish promises nothing: it is dropped, as in 5.0.
            (_, None) => Ok(()),
            (V3DenyAction::Close, Some((packet_id, qos))) => {
                if qos == QoS::ExactlyOnce {
                    // Nothing was acknowledged: when it comes again it is judged again.
                    self.session.received().decide(packet_id, None);
                }
                info!(
                    cause = refused.cause.as_str(),
                    why = refused.why,
                    "closing connection: MQTT 3.1.1 publish refused"
                );
                Err(End::silent(Closed::Refused))
            }
            (V3DenyAction::Drop, Some((packet_id, qos))) => {
                let (token, ack) = self.acknowledgement(packet_id, qos, ReasonCode::Success);
                self.answer_after(token, ack)
            }
        }
    }

    fn count_refused(&self, refused: RefusedPublish, qos: QoS) {
        let metrics = &self.host.metrics;
        metrics.refused(Op::Publish, refused.cause).add(1);
        metrics.published_in(qos, PublishResult::Refused).add(1);
    }

    /// Says who was refused what. Listener and address stand in the connection's span. The first refusal of its kind is for
    /// the operator; a client that goes on is no news.
    fn tell_refused(&mut self, refused: RefusedPublish, topic: Option<&TopicName>) {
        let RefusedPublish { code, cause, why } = refused;
        let bit = 1u32 << cause.index();
        if self.told & bit == 0 {
            let (no, topic) = (No::new(code, cause), topic.map(TopicName::as_str));
            self.host
                .tell_refused(&self.attached, RefusedOp::Publish, no, topic);
        }
        let (code, cause) = (Code(code), cause.as_str());
        let topic = topic.map(|topic| tracing::field::debug(Claim(topic.as_str())));
        if self.told & bit == 0 {
            let principal = &self.session.key().principal;
            info!(%principal, topic, cause, %code, reason = why, "publish refused; repeats from this client are logged at debug level");
        } else {
            debug!(topic, cause, %code, reason = why, "publish refused");
        }
        self.told |= bit;
    }

    pub(super) fn is_v5(&self) -> bool {
        self.connection
            .version()
            .is_some_and(|version| version.is_v5())
    }
}

fn not_authorized() -> RefusedPublish {
    RefusedPublish::new(ReasonCode::NotAuthorized, Cause::NotAuthorized)
}

/// A publish whose small parts do not keep the read buffer alive.
fn detached(mut publish: Publish) -> Publish {
    publish.topic = publish.topic.detached();
    let Some(message) = publish.properties.message.present() else {
        return publish;
    };
    message.content_type = message.content_type.as_ref().map(|text| text.detached());
    message.response_topic = message
        .response_topic
        .as_ref()
        .map(|topic| topic.detached());
    message.correlation_data = message
        .correlation_data
        .as_ref()
        .map(|data| Bytes::copy_from_slice(data));
    if !message.user_properties.is_empty() {
        message.user_properties = UserProperties::detached(&message.user_properties);
    }
    publish
}
