//! Receives messages from the routes that write to an external broker, and reports their outcomes.

use std::task::{Context, Poll};
use std::time::Duration;

use tokio::time::Instant;
use tracing::warn;
use weida_engine::adapter::{DeniedTopics, TopicAccess};
use weida_engine::metrics::Gauge;
use weida_engine::sink::{Outbox, RequestId, empty_reply, reply_deadline};
use weida_engine::{
    ConnectionState, Delivery, DropCause, MessageId, Outcome, Reason, Refusal, Resent, RouteId,
    SinkHandle, Via,
};
use weida_net::WakeFilter;

use super::held::HeldValues;
use super::permissions::AcceptedTopics;
use super::requests::{BrokerRequests, NEEDS_MQTT_5};
use super::resync_backoff::ResyncBackoff;
use crate::broker::session::message::seconds_left;
use crate::codec::{Publish, QoS, ReasonCode, TopicName};
use crate::config::client::BrokerSink;
use crate::remedy::{USE_MQTT_5, for_code};
use crate::routes::headers::is_retained;
use crate::routes::outgoing::{PublishConverter, ReceiverLimits};
use crate::state::NegotiatedParams;

/// Maximum number of messages from one route before the next route is served.
const MAX_BATCH: usize = 128;
/// After this many attempts with an unknown outcome, a route suspects a message of being poison.
const SUSPECT_AFTER_ATTEMPTS: u32 = 2;
/// Mosquitto 2.0 closes the connection over a deeper topic.
const MAX_TOPIC_LEVELS: usize = 200;
/// A close within this time after a denied message is the broker's reaction to it.
pub(crate) const DENIAL_CLOSE_TIME: Duration = Duration::from_secs(1);

/// One route that writes to the broker.
pub(crate) struct BrokerRouteSink {
    config: BrokerSink,
    handle: SinkHandle,
    converter: PublishConverter,
    /// Keeps an idle route from being polled.
    wakeup: WakeFilter,
    /// The QoS on this connection. `None` while the route cannot send.
    qos: Option<QoS>,
    /// Its messages in flight are in the session, which keeps their packet identifiers.
    outbox: Outbox<()>,
    /// The messages whose denial costs the connection, by [`Permission`].
    denied: DeniedTopics,
    /// Whether the route has been closed or has switched to another sink.
    is_closed: bool,
}

/// Returns the QoS to use with this broker, or why the route cannot use it.
pub(crate) fn negotiate(
    config: &BrokerSink,
    granted: &NegotiatedParams,
    may_lower_qos: bool,
) -> Result<QoS, Reason> {
    let configured = QoS::from_bits(config.to.qos.as_u8()).unwrap_or_default();
    if config.awaits_replies() && !granted.version.is_v5() {
        Err(Reason::advised(NEEDS_MQTT_5, USE_MQTT_5))
    } else if config.to.retain && !granted.retain {
        Err(Reason::new("the broker does not support retained messages")
            .or_remedy(for_code(ReasonCode::RetainNotSupported)))
    } else if configured > granted.max_qos && !may_lower_qos {
        Err(Reason::new("the broker does not support the route's QoS")
            .or_remedy(for_code(ReasonCode::QosNotSupported)))
    } else {
        Ok(configured.min(granted.max_qos))
    }
}

impl BrokerRouteSink {
    pub(crate) fn new(config: BrokerSink, handle: SinkHandle, denied: DeniedTopics) -> Self {
        Self {
            converter: PublishConverter::new(config.route.clone(), config.to.retain),
            outbox: Outbox::new(handle.completer(), Gauge::default()),
            config,
            handle,
            wakeup: WakeFilter::default(),
            qos: None,
            denied,
            is_closed: false,
        }
    }

    fn set_qos(&mut self, qos: Result<QoS, Reason>) {
        self.qos = qos.as_ref().ok().copied();
        self.handle.set_state(match qos {
            Ok(_) => ConnectionState::Connected,
            Err(reason) => ConnectionState::Failed(reason),
        });
    }

    fn receive(&mut self, cx: &Context<'_>, batch: &mut Vec<Delivery>, max: usize) {
        if self.is_closed {
            return;
        }
        let receive = |cx: &mut Context<'_>| self.handle.poll_recv_many(cx, batch, max);
        self.is_closed = self.wakeup.poll(cx, receive) == Poll::Ready(None);
        for delivery in batch.drain(..) {
            self.outbox.push(delivery);
        }
    }
}

/// The parts of a message that the ACL of a broker can depend on.
#[derive(Debug, Clone, Hash)]
struct Permission {
    topic: TopicName,
    qos: QoS,
    retain: bool,
}

/// A delivery that the connection has taken. It must be passed to [`BrokerSinks::complete`].
#[derive(Debug)]
pub(crate) struct PendingDelivery {
    /// An index into [`BrokerSinks::sinks`], which does not change while a delivery is pending.
    sink: usize,
    delivery: Delivery,
    request: Option<RequestId>,
    /// Whether PUBACK with reason 0x10 means that the message was not delivered.
    needs_subscriber: bool,
    /// The topic's key in [`HeldValues`], if the message is retained.
    held_key: Option<u64>,
    permission: Permission,
    /// Whether the route is at-least-once.
    pub(crate) is_reliable: bool,
}

impl PendingDelivery {
    /// Returns the topic's key in [`AcceptedTopics`].
    fn topic_hash(&self) -> u64 {
        AcceptedTopics::hash(&self.permission.topic)
    }

    /// Returns whether the message would be lost if the process ended now.
    pub(crate) fn is_only_copy(&self) -> bool {
        self.is_reliable && !self.delivery.envelope.is_kept_by_source()
    }

    /// Returns when the route's `timeout` ends.
    pub(crate) fn timeout_at(&self) -> Option<Instant> {
        self.delivery.timeout_at()
    }

    /// Returns whether the route's `timeout` has ended.
    pub(crate) fn is_overdue(&self, now: Instant) -> bool {
        self.delivery.timeout_at().is_some_and(|at| at <= now)
    }

    pub(crate) fn message_id(&self) -> MessageId {
        self.delivery.envelope.id
    }

    pub(crate) fn via(&self) -> &Via {
        &self.delivery.envelope.via
    }

    /// Returns the topic that the message had at its source.
    pub(crate) fn topic(&self) -> &str {
        self.delivery.envelope.topic.as_str()
    }

    /// Returns whether both deliveries have the same route and ordering key, so that they must
    /// reach the broker in order.
    pub(crate) const fn has_same_key(&self, other: &Self) -> bool {
        self.sink == other.sink && self.delivery.key == other.delivery.key
    }
}

/// Maps the reason code of a PUBACK or PUBREC (MQTT 5.0 §3.4.2.1).
pub(crate) fn outcome_of(reason: ReasonCode) -> Outcome {
    match reason {
        reason if !reason.is_error() => Outcome::Receipt,
        ReasonCode::NotAuthorized => Outcome::Dropped(DropCause::NotAuthorized),
        ReasonCode::PacketTooLarge => Outcome::Refused(Refusal::TooLarge),
        ReasonCode::TopicNameInvalid | ReasonCode::PayloadFormatInvalid => {
            Outcome::Refused(Refusal::Rejected)
        }
        ReasonCode::PacketIdentifierInUse => Outcome::Unavailable,
        reason if reason.is_outage() => Outcome::Unavailable,
        // The code does not say whether the message or the broker is at fault. The route decides
        // that from the outcomes of other messages.
        _ => Outcome::Uncertain,
    }
}

/// The routes that write to one connection, served round-robin.
///
/// A delivery moves from its route into its sink's outbox, and from there to the connection through
/// [`next`](Self::next). The connection gives it back with [`complete`](Self::complete) or
/// [`interrupt`](Self::interrupt). When the connection ends,
/// [`return_unsent`](Self::return_unsent) must empty the outbox, because the next connection
/// may renumber the sinks.
pub(crate) struct BrokerSinks {
    sinks: Vec<BrokerRouteSink>,
    /// The only sink that can have unsent deliveries.
    current: usize,
    /// Empty between calls.
    batch: Vec<Delivery>,
    /// The sinks that have unreported outcomes.
    dirty: Vec<usize>,
    /// The number of deliveries that the connection has taken and not completed.
    pending: usize,
    /// Whether the delivery that was taken last is a suspected poison message.
    is_suspect_pending: bool,
    /// The sink, the message and the reason of the last denial on this connection.
    last_denial: Option<(usize, Permission, Reason)>,
    /// When the broker first denied a message on this connection.
    first_denial_at: Option<Instant>,
    retain_available: bool,
    has_warned_of_retain: bool,
    pub(crate) accepted: AcceptedTopics,
    pub(crate) held: HeldValues,
    pub(crate) resync: ResyncBackoff,
    /// Whether resent values wait, because the broker is still sending the values that it has.
    pub(crate) delays_resent: bool,
}

impl BrokerSinks {
    pub(crate) fn new(sinks: Vec<BrokerRouteSink>) -> Self {
        Self {
            sinks,
            current: 0,
            batch: Vec::new(),
            dirty: Vec::new(),
            pending: 0,
            is_suspect_pending: false,
            last_denial: None,
            first_denial_at: None,
            retain_available: false,
            has_warned_of_retain: false,
            accepted: AcceptedTopics::default(),
            held: HeldValues::default(),
            resync: ResyncBackoff::default(),
            delays_resent: false,
        }
    }

    /// Adds the sinks of a new configuration. An old sink keeps running until its route closes it.
    pub(crate) fn reload(&mut self, next: Self) {
        self.sinks.extend(next.sinks);
    }

    /// Like [`reload`](Self::reload), on the current connection.
    pub(crate) fn add_connected(
        &mut self,
        next: Self,
        granted: &NegotiatedParams,
        may_lower_qos: bool,
        now: Instant,
    ) {
        if !next.is_empty() {
            self.resync.connected(now);
        }
        for mut sink in next.sinks {
            sink.set_qos(negotiate(&sink.config, granted, may_lower_qos));
            self.sinks.push(sink);
        }
    }

    /// Removes the closed sinks, unless a delivery depends on the index of its sink.
    pub(crate) fn remove_closed(&mut self, has_requests: bool) {
        if self.pending > 0 || !self.is_idle() {
            return;
        }
        self.flush();
        self.last_denial = None;
        // One that awaits replies stays, because dropping its handle would end its open requests.
        self.sinks
            .retain(|sink| !sink.is_closed || (has_requests && sink.config.awaits_replies()));
    }

    /// Reports to the routes that the broker has received a further part of their messages.
    pub(crate) fn report_progress(&self) {
        for sink in &self.sinks {
            sink.handle.report_progress();
        }
    }

    /// Prepares for a new connection.
    pub(crate) fn on_connected(
        &mut self,
        granted: &NegotiatedParams,
        may_lower_qos: bool,
        has_requests: bool,
    ) {
        self.pending = 0;
        self.last_denial = None;
        self.remove_closed(has_requests);
        self.retain_available = granted.retain;
        if !granted.session_present {
            // A broker that has lost the session may have lost its retained messages too.
            self.held = HeldValues::default();
        }
        self.first_denial_at = None;
        for sink in &mut self.sinks {
            sink.set_qos(negotiate(&sink.config, granted, may_lower_qos));
        }
    }

    /// Asks the routes for their retained messages if that is due on this connection.
    pub(crate) fn request_resync(&mut self, now: Instant) {
        if self.resync.take_due(now) && self.retain_available {
            for sink in &self.sinks {
                if sink.converter.keeps_retain() {
                    sink.handle.request_resync();
                }
            }
        }
    }

    /// Reports the state to the routes that can use this connection.
    pub(crate) fn set_state(&self, state: &ConnectionState) {
        for sink in self.sinks.iter().filter(|sink| sink.qos.is_some()) {
            sink.handle.set_state(state.clone());
        }
    }

    /// Reports that there is no connection.
    pub(crate) fn on_disconnected(&mut self, state: &ConnectionState) {
        for sink in &mut self.sinks {
            sink.qos = None;
            sink.handle.set_state(state.clone());
        }
    }

    /// Stops or resumes the routes that need the subscription for replies.
    pub(crate) fn replies_subscribed(
        &mut self,
        rejection: Option<Reason>,
        granted: &NegotiatedParams,
        may_lower_qos: bool,
    ) {
        for sink in &mut self.sinks {
            if sink.config.awaits_replies() {
                let qos = match &rejection {
                    Some(reason) => Err(reason.clone()),
                    None => negotiate(&sink.config, granted, may_lower_qos),
                };
                sink.set_qos(qos);
            }
        }
    }

    pub(crate) fn route(&self, pending: &PendingDelivery) -> &RouteId {
        &self.sinks[pending.sink].config.route.id
    }

    pub(crate) fn is_paused(&self, pending: &PendingDelivery) -> bool {
        self.sinks[pending.sink].handle.is_paused()
    }

    /// Returns the next message to send. `capacity` is the free part of the send window.
    ///
    /// Returns `None` if there is no message or the next one must wait. Only a new message wakes
    /// `cx`, so call this again after a completion or after clearing `delays_resent`.
    pub(crate) fn next(
        &mut self,
        cx: &Context<'_>,
        capacity: usize,
        requests: &mut BrokerRequests,
        now: Instant,
    ) -> Option<(Publish, PendingDelivery)> {
        loop {
            if self.is_idle() {
                self.receive(cx, capacity);
            }
            let sink = self.sinks.get(self.current)?;
            if self.must_wait(sink.outbox.unsent().front()?, sink.qos, capacity) {
                if !sink.handle.is_paused() {
                    return None;
                }
                self.return_unsent();
            }
            let Some(delivery) = self.sinks[self.current].outbox.take_unsent(0) else {
                continue;
            };
            let Some(mut publish) = self.convert(&delivery, now) else {
                continue;
            };
            // This can clear the retain flag, which `start_delivery` reads.
            let request = self.open_request(&delivery, &mut publish, requests, now);
            let pending = self.start_delivery(delivery, &publish, request);
            let denied = &mut self.sinks[self.current].denied;
            if (self.first_denial_at).is_some_and(|at| at + DENIAL_CLOSE_TIME <= now) {
                // The connection has outlived a denial, so an earlier close had another cause, and
                // the broker can answer for itself.
                denied.record_accepted(&pending.permission);
            }
            match denied.check(&pending.permission, now) {
                TopicAccess::Unknown => {}
                TopicAccess::Due => denied.record_offer(&pending.permission, now),
                TopicAccess::Denied(reason) => {
                    self.deny(&pending, reason, requests);
                    continue;
                }
            }
            return Some((publish, pending));
        }
    }

    /// Gives a message the answer for which the broker would end the connection.
    fn deny(&mut self, pending: &PendingDelivery, reason: Reason, requests: &mut BrokerRequests) {
        let outcome = self.on_answer(pending, ReasonCode::NotAuthorized);
        self.complete(pending, outcome, Some(reason), requests);
        // A suspect that is not sent holds up nothing.
        self.is_suspect_pending = false;
    }

    /// Records that the broker has answered a message with Not Authorized.
    pub(crate) fn on_denied(&mut self, pending: &PendingDelivery, reason: Reason, now: Instant) {
        self.first_denial_at.get_or_insert(now);
        self.last_denial = Some((pending.sink, pending.permission.clone(), reason));
    }

    /// Records that the last denial has ended the connection, so that it is not provoked again.
    pub(crate) fn remember_denial(&mut self, now: Instant) {
        if let Some((sink, permission, reason)) = self.last_denial.take() {
            self.sinks[sink]
                .denied
                .record_denial(permission, reason, now);
        }
    }

    /// Returns whether `delivery`, and with it the rest of the batch, cannot be sent yet.
    fn must_wait(&self, delivery: &Delivery, qos: Option<QoS>, capacity: usize) -> bool {
        // Only QoS 1 and 2 count against the broker's Receive Maximum (MQTT 5.0 §4.9).
        if capacity == 0 && matches!(qos, Some(QoS::AtLeastOnce | QoS::ExactlyOnce)) {
            return true;
        }
        // Send a suspected poison message alone. If it ends the connection, other messages in
        // flight would become suspects too.
        if self.pending > 0 && (is_suspect(delivery) || self.is_suspect_pending) {
            return true;
        }
        // Until the broker has sent its retained values, `held` cannot tell whether a resent value
        // would overwrite one that takes precedence.
        self.delays_resent && Resent::of(&delivery.envelope).is_some()
    }

    /// Builds the PUBLISH for a delivery of the current sink. If there is nothing to send, reports
    /// the outcome to the route and returns `None`.
    fn convert(&mut self, delivery: &Delivery, now: Instant) -> Option<Publish> {
        let sink = &mut self.sinks[self.current];
        let Some(qos) = sink.qos else {
            // The sink was stopped after the batch was filled, as by `replies_subscribed`.
            sink.outbox.complete(delivery, Outcome::Unavailable);
            return None;
        };
        let limits = ReceiverLimits {
            qos,
            max_message_bytes: sink.config.route.max_message_bytes,
            retain_available: self.retain_available,
        };
        let publish = sink.converter.publish(&delivery.envelope, limits, now);
        let publish = match publish.and_then(check_depth) {
            Ok(publish) => publish,
            Err((outcome, reason)) => {
                sink.outbox.fail(delivery, outcome, reason);
                return None;
            }
        };
        if !(self.retain_available || self.has_warned_of_retain)
            && sink.converter.keeps_retain()
            && is_retained(&delivery.envelope)
        {
            self.has_warned_of_retain = true;
            warn!(
                code = "MQT011",
                route = %sink.config.route.name,
                "broker does not support retained messages, sending them as ordinary ones"
            );
        }
        if publish.retain && Resent::of(&delivery.envelope).is_some() {
            // Publishing it would repeat the value to the broker's subscribers, or overwrite the
            // value of one of its clients.
            if self.held.is_up_to_date(&publish) {
                sink.handle.complete([(delivery.id, Outcome::Filtered)]);
                return None;
            }
            self.resync.resent(now);
        }
        Some(publish)
    }

    /// Turns `publish` into a request, if the current sink awaits replies.
    fn open_request(
        &self,
        delivery: &Delivery,
        publish: &mut Publish,
        requests: &mut BrokerRequests,
        now: Instant,
    ) -> Option<RequestId> {
        let sink = &self.sinks[self.current];
        if !sink.config.awaits_replies() || delivery.envelope.is_one_way {
            return None;
        }
        let deadline = reply_deadline(&sink.handle, &sink.config.route, delivery.deadline, now);
        // A later subscriber could not reply in time.
        publish.retain = false;
        let expires_at = delivery.deadline.unwrap_or(deadline);
        publish.properties.message.message_expiry_secs = Some(seconds_left(expires_at, now));
        Some(requests.open(publish, sink.handle.completer(), delivery.id, deadline))
    }

    /// Records that the connection takes a delivery of the current sink.
    fn start_delivery(
        &mut self,
        delivery: Delivery,
        publish: &Publish,
        request: Option<RequestId>,
    ) -> PendingDelivery {
        self.pending += 1;
        self.is_suspect_pending = is_suspect(&delivery);
        let held_key = publish.retain.then(|| self.held.record(publish, false));
        let config = &self.sinks[self.current].config;
        let route = &config.route;
        // Without a subscriber, a request gets no reply. A retained message is delivered once the
        // broker has stored it.
        let terms = &delivery.envelope.terms;
        let checks_subscribers =
            config.needs_subscriber || (terms.is_unroutable_configured && terms.needs_subscriber());
        let needs_subscriber = request.is_some()
            || (checks_subscribers && !publish.retain && !delivery.envelope.is_one_way);
        let is_reliable = route.may_resend(&delivery.envelope)
            || (route.is_at_least_once(true) && !route.expects_reply(&delivery.envelope));
        PendingDelivery {
            sink: self.current,
            delivery,
            request,
            needs_subscriber,
            held_key,
            permission: Permission {
                topic: publish.topic.clone(),
                qos: publish.qos,
                retain: publish.retain,
            },
            is_reliable,
        }
    }

    /// Fills the outbox of the next route that has messages.
    fn receive(&mut self, cx: &Context<'_>, capacity: usize) {
        let count = self.sinks.len();
        // The current route comes last, so that a busy route cannot starve the others.
        for offset in 1..=count {
            let index = (self.current + offset) % count;
            let sink = &mut self.sinks[index];
            let max = match sink.qos {
                None => 0,
                Some(QoS::AtMostOnce) => MAX_BATCH,
                Some(QoS::AtLeastOnce | QoS::ExactlyOnce) => capacity.min(MAX_BATCH),
            };
            if max > 0 {
                sink.receive(cx, &mut self.batch, max);
            }
            if !sink.outbox.is_empty() {
                self.current = index;
                return;
            }
        }
    }

    /// Returns the outcome for the reason code of a PUBACK or PUBREC.
    pub(crate) fn on_answer(&mut self, pending: &PendingDelivery, reason: ReasonCode) -> Outcome {
        if !reason.is_error() {
            let bytes = pending.delivery.envelope.payload.len();
            self.accepted.record_accepted(pending.topic_hash(), bytes);
            self.sinks[pending.sink]
                .denied
                .record_accepted(&pending.permission);
        }
        match reason {
            ReasonCode::NoMatchingSubscribers if pending.needs_subscriber => {
                Outcome::Dropped(DropCause::NoSubscriber)
            }
            ReasonCode::NotAuthorized if pending.is_reliable => {
                // If the broker denies a topic that it used to accept, its ACL is more likely at
                // fault than the message, which must not be dead-lettered at once.
                let may_be_outage = self.accepted.record_denied(pending.topic_hash());
                if may_be_outage {
                    Outcome::Uncertain
                } else {
                    outcome_of(reason)
                }
            }
            reason => outcome_of(reason),
        }
    }

    /// Returns the outcome of a message that was in flight when an MQTT 3.1.1 connection ended,
    /// which is that version's only way to refuse one.
    pub(crate) fn on_lost(&mut self, pending: &PendingDelivery) -> Outcome {
        let topic = pending.topic_hash();
        let is_first_attempt = pending.delivery.attempt == 0;
        let bytes = pending.delivery.envelope.payload.len();
        let may_be_outage = self.accepted.record_lost(topic, bytes, is_first_attempt);
        // Only a suspect is sent alone, so only then can the close be the answer to this message.
        // `Uncertain` keeps the route from treating it as poison during an outage.
        if may_be_outage && is_suspect(&pending.delivery) {
            Outcome::Uncertain
        } else {
            Outcome::Indeterminate
        }
    }

    /// Records the outcome of a delivery. An outcome with a `reason` is reported at once; the
    /// others are batched until [`flush`](Self::flush).
    pub(crate) fn complete(
        &mut self,
        pending: &PendingDelivery,
        mut outcome: Outcome,
        reason: Option<Reason>,
        requests: &mut BrokerRequests,
    ) {
        self.pending = self.pending.saturating_sub(1);
        // The value was recorded before it was sent. If the broker may not have it, a resent copy
        // must not be filtered as up to date.
        if let Some(key) = pending.held_key
            && outcome.reached().is_none()
        {
            self.held.forget(key);
        }
        let sink = &mut self.sinks[pending.sink];
        if sink.config.route.is_request {
            match (outcome.reached(), pending.request) {
                // The reply completes the delivery.
                (Some(_), Some(_)) => return,
                // The route awaits no reply from the broker, but its requester needs one.
                (Some(_), None) => outcome = empty_reply(&outcome),
                // The failure completes the delivery, so a reply or a timeout must not.
                (None, Some(token)) => drop(requests.pending.remove(token)),
                (None, None) => {}
            }
        }
        match reason {
            Some(reason) => sink.outbox.fail(&pending.delivery, outcome, reason),
            None => {
                sink.outbox.complete(&pending.delivery, outcome);
                if self.dirty.last() != Some(&pending.sink) {
                    self.dirty.push(pending.sink);
                }
            }
        }
    }

    /// Returns a delivery that is not a request to its route, which resends it without suspecting
    /// it of having ended the connection.
    pub(crate) fn interrupt(&mut self, pending: &PendingDelivery) {
        self.pending = self.pending.saturating_sub(1);
        if let Some(key) = pending.held_key {
            self.held.forget(key);
        }
        self.sinks[pending.sink].outbox.interrupt(&pending.delivery);
    }

    /// Returns the unsent deliveries to their route.
    pub(crate) fn return_unsent(&mut self) {
        if let Some(sink) = self.sinks.get_mut(self.current) {
            sink.outbox.return_unsent();
        }
    }

    /// Reports the recorded outcomes to the routes.
    pub(crate) fn flush(&mut self) {
        for index in self.dirty.drain(..) {
            self.sinks[index].outbox.flush();
        }
    }

    /// Returns whether the connection holds a suspected poison message, which it sends alone.
    pub(crate) const fn is_suspect_pending(&self) -> bool {
        self.is_suspect_pending && self.pending > 0
    }

    pub(crate) const fn is_empty(&self) -> bool {
        self.sinks.is_empty()
    }

    pub(crate) fn is_idle(&self) -> bool {
        let current = self.sinks.get(self.current);
        current.is_none_or(|sink| sink.outbox.is_empty())
    }
}

/// Rejects a message whose topic has more than [`MAX_TOPIC_LEVELS`].
fn check_depth(publish: Publish) -> Result<Publish, (Outcome, Reason)> {
    if publish.topic.as_bytes().len() < MAX_TOPIC_LEVELS {
        return Ok(publish);
    }
    let levels = publish.topic.as_str().split('/').count();
    if levels <= MAX_TOPIC_LEVELS {
        return Ok(publish);
    }
    let reason = format!(
        "the topic has {levels} levels; the limit for an MQTT broker is {MAX_TOPIC_LEVELS}"
    );
    Err((Outcome::Dropped(DropCause::NameTooLong), reason.into()))
}

/// Returns whether the message is suspected of ending the connections that carry it.
const fn is_suspect(delivery: &Delivery) -> bool {
    delivery.attempt >= SUSPECT_AFTER_ATTEMPTS
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reason_codes_map_to_outcomes() {
        use ReasonCode as R;
        let rejected = Outcome::Refused(Refusal::Rejected);
        for (reason, expected) in [
            (R::Success, Outcome::Receipt),
            (R::NoMatchingSubscribers, Outcome::Receipt),
            (R::NotAuthorized, Outcome::Dropped(DropCause::NotAuthorized)),
            (R::PacketTooLarge, Outcome::Refused(Refusal::TooLarge)),
            (R::TopicNameInvalid, rejected.clone()),
            (R::PayloadFormatInvalid, rejected),
            (R::ServerBusy, Outcome::Unavailable),
            (R::MessageRateTooHigh, Outcome::Unavailable),
            (R::QuotaExceeded, Outcome::Unavailable),
            (R::UnspecifiedError, Outcome::Uncertain),
            (R::ImplementationSpecificError, Outcome::Uncertain),
        ] {
            assert_eq!(outcome_of(reason), expected, "{reason:?}");
        }
    }
}
