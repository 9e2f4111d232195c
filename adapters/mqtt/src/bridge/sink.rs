//! Messages from routes to an existing broker, and what its answers mean to weida. [mqtt 13: outbound] [reconciled 3]

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::Stream;
use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::sync::oneshot;
use tokio::time::Instant;
use tracing::debug;
use weida_bridge::fabric::Settle;
use weida_bridge::{
    AckOn, Deliveries, Delivery, DeliveryClass, DropCause, Outcome, Pattern, Reach, Refusal,
    RouteId,
};

use super::asking::{Question, Waiting};
use super::egress::Outgoing;
use super::replies::Replies;
use crate::client::{BrokerSink, Fate, Owed};
use crate::codec::{Publish, QoS, ReasonCode};
use crate::config::ReplyMode;
use crate::router::seconds_left;
use crate::state::Granted;

/// One route that writes to the broker.
pub(crate) struct Sink {
    config: BrokerSink,
    deliveries: Deliveries,
    /// The QoS that this connection allows; none while nothing may go.
    qos: Option<QoS>,
    /// Whether this broker keeps retained messages.
    retains: bool,
    replies: Arc<Replies>,
    /// Requests that wait for their answer.
    waiting: FuturesUnordered<Waiting>,
    /// The route has another sink now, or none: this one finishes what it was given.
    retired: bool,
    /// Nothing more will come.
    over: bool,
}

pub(super) const NO_REQUESTS: &str =
    "request/reply needs MQTT 5, but the broker connection uses MQTT 3.1.1";

impl Sink {
    pub(super) fn new(config: BrokerSink, deliveries: Deliveries, replies: &Arc<Replies>) -> Self {
        Self {
            replies: Arc::clone(replies),
            waiting: FuturesUnordered::new(),
            config,
            deliveries,
            qos: None,
            retains: false,
            retired: false,
            over: false,
        }
    }

    pub(super) const fn is_retired(&self) -> bool {
        self.retired
    }

    pub(super) const fn route(&self) -> &RouteId {
        &self.config.route.id
    }

    /// Whether requesters get the answers of the broker's clients.
    pub(super) fn is_asking(config: &BrokerSink) -> bool {
        config.route.pattern == Pattern::Reply && config.reply == ReplyMode::ResponseTopic
    }

    pub(super) fn asks(&self) -> bool {
        Self::is_asking(&self.config)
    }

    /// Whether this broker takes what the route sends.
    pub(super) fn opened(&mut self, granted: &Granted, lower_qos: bool) -> Reach {
        let wanted = QoS::from_bits(self.config.qos).unwrap_or_default();
        let qos = wanted.min(granted.max_qos);
        let reach = if self.asks() && !granted.version.is_v5() {
            Reach::Broken(NO_REQUESTS)
        } else if self.config.retain && !granted.retain {
            Reach::Broken("the broker does not support retained messages; remove to.retain")
        } else if qos < wanted && !lower_qos {
            Reach::Broken(
                "the broker does not support the route's QoS; lower to.qos or set mqtt.qos_cap = \"lower\"",
            )
        } else {
            Reach::Here
        };
        self.qos = (reach == Reach::Here).then_some(qos);
        self.retains = granted.retain;
        reach
    }

    pub(super) fn close(&mut self) {
        self.qos = None;
    }

    pub(super) fn stop(&mut self) {
        self.deliveries.close();
    }

    /// What a message from weida becomes, or what became of it at once.
    fn publish(&self, delivery: Delivery, qos: QoS, now: Instant) -> Option<(Publish, Delivered)> {
        let route = &self.config.route;
        let (envelope, settle) = delivery.into_parts();
        if settle.is_abandoned() {
            return None;
        }
        let outgoing = Outgoing {
            route,
            filter: &self.config.filter,
            tenant: None,
            max_message_bytes: route.max_message_bytes,
            retain: self.config.retain,
            retains: self.retains,
            qos,
        };
        match outgoing.publish(&envelope, now) {
            Ok(publish) if self.asks() => self.ask(publish, settle, now),
            Ok(publish) => {
                let delivered = Delivered {
                    failed: None,
                    settle: Some(settle),
                    on_sent: route.ack_on == AckOn::Sent || qos == QoS::AtMostOnce,
                    only_here: route.delivery == DeliveryClass::AtLeastOnce
                        && !envelope.source_repeats,
                    expires_at: envelope.expires_at,
                };
                Some((publish, delivered))
            }
            Err(outcome) => {
                debug!(route = %route.id, ?outcome, "failed to publish message");
                settle.settle(outcome);
                None
            }
        }
    }
}

impl Sink {
    /// Publishes a request; its answer is waited for here.
    fn ask(
        &self,
        mut publish: Publish,
        settle: Settle,
        now: Instant,
    ) -> Option<(Publish, Delivered)> {
        let bound = self.config.route.timeout.unwrap_or(ANSWER);
        let until = settle
            .deadline()
            .map_or(now + bound, |at| at.min(now + bound));
        // Whoever subscribes later could not answer any more.
        publish.retain = false;
        publish.properties.message.message_expiry_secs = Some(seconds_left(until, now));
        let opened = Question::open(&mut publish, settle, until, &self.replies);
        let (question, failed) = opened?;
        self.waiting.push(Box::pin(question.settled()));
        let delivered = Delivered {
            settle: None,
            failed: Some(failed),
            on_sent: false,
            only_here: false,
            expires_at: Some(until),
        };
        Some((publish, delivered))
    }
}

/// How long a request waits where its route does not say so.
const ANSWER: Duration = Duration::from_secs(10);

/// The routes that write to one connection; they take turns.
pub(crate) struct Sinks {
    sinks: Vec<Sink>,
    next: usize,
    /// Routes whose sink is that of the configuration before.
    stay: Vec<RouteId>,
}

impl Sinks {
    pub(super) const fn new(sinks: Vec<Sink>, stay: Vec<RouteId>) -> Self {
        Self {
            sinks,
            next: 0,
            stay,
        }
    }

    /// A route that has no sink here.
    pub(super) fn missing(&self) -> Option<&RouteId> {
        self.stay.first()
    }

    /// Goes on with other routes.
    pub(super) fn renew(&mut self, next: Self) {
        for sink in &mut self.sinks {
            sink.retired |= !next.stay.contains(sink.route());
        }
        self.sinks.extend(next.sinks);
        self.next = 0;
    }

    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = &mut Sink> {
        self.sinks.iter_mut()
    }

    pub(super) fn poll_next(
        &mut self,
        cx: &mut Context<'_>,
        window: bool,
        now: Instant,
    ) -> Poll<(Publish, Delivered)> {
        let is_done = |sink: &Sink| sink.retired && sink.over && sink.waiting.is_empty();
        self.sinks.retain(|sink| !is_done(sink));
        let count = self.sinks.len();
        for turn in 0..count {
            let at = (self.next + turn) % count;
            let sink = &mut self.sinks[at];
            while let Poll::Ready(Some(())) = sink.waiting.poll_next_unpin(cx) {}
            if sink.waiting.len() >= sink.config.max_pending_replies {
                continue;
            }
            let Some(qos) = sink.qos.filter(|qos| window || *qos == QoS::AtMostOnce) else {
                continue;
            };
            while let Poll::Ready(next) = Pin::new(&mut sink.deliveries).poll_next(cx) {
                let Some(delivery) = next else {
                    sink.over = true;
                    break;
                };
                if let Some(message) = sink.publish(delivery, qos, now) {
                    self.next = at + 1;
                    return Poll::Ready(message);
                }
            }
        }
        Poll::Pending
    }
}

/// A message toward the broker, from weida's side.
#[derive(Debug)]
pub(crate) struct Delivered {
    /// Taken when the outcome was said.
    settle: Option<Settle>,
    /// A request: hears that no answer will come.
    failed: Option<oneshot::Sender<Outcome>>,
    /// The route is satisfied as soon as it is on its way.
    on_sent: bool,
    /// The route promises arrival, and its source has given the message away.
    only_here: bool,
    expires_at: Option<Instant>,
}

impl Delivered {
    /// An answer to a client of the broker: nobody hears what becomes of it.
    pub(super) const fn answer() -> Self {
        Self {
            settle: None,
            failed: None,
            on_sent: false,
            only_here: false,
            expires_at: None,
        }
    }
}

impl Owed for Delivered {
    fn is_only_here(&self) -> bool {
        self.only_here
    }

    fn is_awaited(&self) -> bool {
        self.settle.is_some()
    }

    fn is_over(&self, now: Instant) -> bool {
        let abandoned = self.settle.as_ref().is_some_and(Settle::is_abandoned);
        abandoned || self.expires_at.is_some_and(|at| at <= now)
    }

    fn written(&mut self) {
        if self.on_sent
            && let Some(settle) = self.settle.take()
        {
            settle.settle(Outcome::Fanned {
                copies: 1,
                dropped: 0,
            });
        }
    }

    fn finished(self, fate: Fate) {
        if let Some(failed) = self.failed {
            let outcome = match fate {
                // Nobody can answer, so nobody waits. [mqtt 11.4]
                Fate::Answered(ReasonCode::NoMatchingSubscribers) => {
                    Outcome::Dropped(DropCause::NoSubscriber)
                }
                Fate::Answered(reason) if !reason.is_error() => return,
                Fate::Unknown => return,
                fate => outcome(fate),
            };
            let _: Result<(), Outcome> = failed.send(outcome); // answered already, or given up
            return;
        }
        if let Some(settle) = self.settle {
            settle.settle(outcome(fate));
        }
    }
}

/// What the end of a message at the broker means. [mqtt 13] [reconciled 3]
fn outcome(fate: Fate) -> Outcome {
    match fate {
        Fate::Over => Outcome::Expired,
        Fate::TooLarge => Outcome::Refused(Refusal::TooLarge),
        Fate::Unsendable => Outcome::Dropped(DropCause::BadPayload),
        Fate::Unknown => Outcome::Indeterminate,
        Fate::Answered(reason) => match reason {
            // 0x10 too: it has the message, and nobody asked it for one.
            reason if !reason.is_error() => Outcome::Receipt,
            ReasonCode::NotAuthorized => Outcome::Dropped(DropCause::NotAuthorized),
            ReasonCode::ImplementationSpecificError
            | ReasonCode::TopicNameInvalid
            | ReasonCode::PayloadFormatInvalid => Outcome::Refused(Refusal::Rejected),
            // Not now: the route tries again within its budget.
            _ => Outcome::Refused(Refusal::LimitExceeded(None)),
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Permanent refusals end a message, others are tried again, and nobody listening is no failure.
    #[test]
    fn mqtt_13_6_a_refusal_is_for_good_or_for_now() {
        use ReasonCode as R;
        let rejected = Outcome::Refused(Refusal::Rejected);
        let later = Outcome::Refused(Refusal::LimitExceeded(None));
        for (reason, expected) in [
            (R::Success, Outcome::Receipt),
            (R::NoMatchingSubscribers, Outcome::Receipt),
            (R::NotAuthorized, Outcome::Dropped(DropCause::NotAuthorized)),
            (R::TopicNameInvalid, rejected.clone()),
            (R::PayloadFormatInvalid, rejected.clone()),
            (R::ImplementationSpecificError, rejected),
            (R::QuotaExceeded, later.clone()),
            (R::UnspecifiedError, later),
        ] {
            assert_eq!(outcome(Fate::Answered(reason)), expected, "{reason:?}");
        }
    }
}
