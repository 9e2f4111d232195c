//! Publishes of one session into the routes of its listener. [DESIGN 4] [mqtt 11.1]
//!
//! Judges each message, builds its envelope and leaves the waiting to [`Lanes`]. What matched a route and does not reach its
//! service is counted in the route's ledger here.

use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;
use weida_bridge::{
    DeliveryClass, DropCause, Envelope, FabricError, Ledger, Outcome, Pattern, RetainPolicy,
    RouteId, RouteService, SessionRef,
};
use weida_core::Topic;

use super::headers::{self, Crossing};
use super::lanes::{self, Door, Lanes, Parked};
use super::names::LastName;
use super::replies::{self, Replies};
use super::settle::{Wanted, refusal};
use crate::codec::{Publish, QoS, ReasonCode, TopicName};
use crate::config::IngressRoute;
use crate::io::{Intake, Intakes, Offered, RefusedPublish, Verdict};
use crate::metrics::{Cause, ListenerMetrics, Op};
use crate::router::{Message, Publication, Router};
use crate::session::Attachment;

/// The routes of one listener.
#[derive(Debug)]
pub(crate) struct IngressRoutes {
    pub(crate) doors: Vec<Arc<RouteDoor>>,
    pub(crate) replies: Arc<Replies>,
    pub(crate) router: Arc<Router>,
    pub(crate) metrics: Arc<ListenerMetrics>,
    pub(crate) tenant: Option<Box<str>>,
    pub(crate) qos0_block: std::time::Duration,
}

/// One route and the service behind it.
#[derive(Debug)]
pub(crate) struct RouteDoor {
    config: IngressRoute,
    /// Cloned once per session that uses it.
    service: RouteService,
    ledger: Arc<Ledger>,
    pending_replies: Arc<Semaphore>,
}

impl RouteDoor {
    /// `before`: the same route under an earlier configuration. Requests that it has open count here too.
    pub(crate) fn new(
        config: IngressRoute,
        service: RouteService,
        ledger: Arc<Ledger>,
        before: Option<&Self>,
    ) -> Self {
        let permits = config.max_pending_replies.min(Semaphore::MAX_PERMITS);
        let before =
            before.filter(|it| it.config.max_pending_replies == config.max_pending_replies);
        let pending_replies = before.map_or_else(
            || Arc::new(Semaphore::new(permits)),
            |it| Arc::clone(&it.pending_replies),
        );
        Self {
            config,
            service,
            ledger,
            pending_replies,
        }
    }

    pub(crate) const fn id(&self) -> &RouteId {
        &self.config.route.id
    }
}

impl Door for RouteDoor {
    fn service(&self) -> &RouteService {
        &self.service
    }

    fn ledger(&self) -> &Arc<Ledger> {
        &self.ledger
    }

    fn wanted(&self) -> Wanted {
        Wanted {
            ack_on: self.config.route.ack_on,
            hold_unroutable: self.config.hold_unroutable,
            lets_go: self.config.route.delivery == DeliveryClass::AtMostOnce,
        }
    }
}

impl Intakes for IngressRoutes {
    type Intake = SessionIntake;

    fn open(self: &Arc<Self>, attached: &Arc<Attachment>) -> SessionIntake {
        SessionIntake {
            lanes: Lanes::new(self.doors.iter().cloned(), self.qos0_block),
            mapped: self.doors.iter().map(|_| LastName::default()).collect(),
            routes: Arc::clone(self),
            attached: Arc::clone(attached),
        }
    }

    fn renew(self: &Arc<Self>, intake: &mut SessionIntake) {
        let doors = self.doors.iter().cloned();
        intake.lanes.renew(doors, |old, new| old.id() == new.id());
        intake.mapped = self.doors.iter().map(|_| LastName::default()).collect();
        intake.routes = Arc::clone(self);
    }
}

/// What one session has on its way into routes.
pub(crate) struct SessionIntake {
    routes: Arc<IngressRoutes>,
    attached: Arc<Attachment>,
    lanes: Lanes<RouteDoor, Requester>,
    /// Per route.
    mapped: Vec<LastName>,
}

/// Where the answer of a request goes.
struct Requester {
    topic: TopicName,
    correlation: Option<Bytes>,
    qos: QoS,
    router: Arc<Router>,
    _pending: OwnedSemaphorePermit,
}

/// Why a publish does not enter a route that it matched.
enum NotEntered {
    /// The route leaves retained messages out.
    Filtered,
    /// Nobody is told: QoS 0 promises nothing.
    Full,
    /// Its publisher is told, if it asked.
    Refused(RefusedPublish),
}

impl NotEntered {
    /// As the route's ledger counts it.
    fn outcome(&self) -> Outcome {
        Outcome::Dropped(match self {
            Self::Filtered => return Outcome::Filtered,
            Self::Full => DropCause::QueueFull,
            Self::Refused(refused) => match refused.cause {
                Cause::NotAuthorized => DropCause::NotAuthorized,
                Cause::BadName => DropCause::BadName,
                Cause::NameTooLong => DropCause::NameTooLong,
                Cause::MetaTooLarge => DropCause::MetaTooLarge,
                _ => DropCause::QueueFull,
            },
        })
    }
}

impl lanes::Requester for Requester {
    /// Publishes the answer, or the reason why there is none.
    fn answer(self, result: &Result<Outcome, FabricError>) {
        let topic = self.topic.clone();
        let publish = replies::answer(result, self.topic, self.correlation, self.qos);
        let make = move || Arc::new(Message::new(publish, Instant::now()));
        self.router
            .publish(topic.as_bytes(), Publication::default(), make);
    }
}

impl SessionIntake {
    /// Builds the envelope of one route, or says why this publish may not enter it.
    fn envelope(
        &mut self,
        at: usize,
        publish: &Publish,
        qos0: bool,
        now: Instant,
    ) -> Result<Envelope, RefusedPublish> {
        let routes = &self.routes;
        let route = &routes.doors[at].config;
        let id = route.route.id.clone();
        let mut envelope = Envelope::new(id, Topic::default(), publish.payload.clone(), now);
        let key = self.attached.session().key();
        let labels = [
            ("gateway.principal", key.principal.as_str()),
            ("mqtt.client-id", &key.foreign_id),
        ];
        let crossing = Crossing {
            message: &publish.properties.message,
            qos: publish.qos,
            rpc: route.route.pattern == Pattern::Request,
            retained: publish.retain && route.route.retain == RetainPolicy::AsPublished,
            labels: if route.route.labels { &labels } else { &[] },
            drop_meta: &route.drop_meta,
        };
        let too_large = refusal(ReasonCode::QuotaExceeded, Cause::MetaTooLarge);
        crossing.fill(&mut envelope).map_err(|_| too_large)?;
        envelope.at_most_once = qos0;
        envelope.source_repeats = !qos0;
        envelope.session = Some(Arc::<SessionRef>::clone(self.attached.shown()));
        envelope.topic = self.mapped[at].map(
            &route.route,
            route.filter.as_str(),
            &publish.topic,
            &envelope.meta,
            key.principal.user_name(),
            routes.tenant.as_deref(),
        )?;
        Ok(envelope)
    }

    /// The answer address of a request, judged: the gateway must not publish for a client where
    /// the client itself may not.
    fn requester(&self, at: usize, publish: &Publish) -> Result<Option<Requester>, RefusedPublish> {
        let door = &self.routes.doors[at];
        if door.config.route.pattern != Pattern::Request {
            return Ok(None);
        }
        let message = &publish.properties.message;
        let Some(topic) = &message.response_topic else {
            let refused = refusal(ReasonCode::TopicNameInvalid, Cause::BadName);
            return Err(refused.because(
                "this topic is a request route: publish with MQTT 5 and a Response Topic, and subscribe to that topic for the reply",
            ));
        };
        if !self.attached.access().may_be_answered(topic) {
            return Err(refusal(ReasonCode::NotAuthorized, Cause::NotAuthorized));
        }
        let pending = Arc::clone(&door.pending_replies).try_acquire_owned();
        let pending = pending.map_err(|_| refusal(ReasonCode::QuotaExceeded, Cause::Limit))?;
        Ok(Some(Requester {
            topic: topic.detached(),
            correlation: message
                .correlation_data
                .as_ref()
                .map(|d| Bytes::copy_from_slice(d)),
            qos: publish.qos,
            router: Arc::clone(&self.routes.router),
            _pending: pending,
        }))
    }

    fn offer_one(
        &mut self,
        at: usize,
        publish: &Publish,
        serial: Option<u64>,
        now: Instant,
    ) -> Result<(), NotEntered> {
        let route = &self.routes.doors[at].config;
        if publish.retain && route.route.retain == RetainPolicy::NeverForward {
            return Err(NotEntered::Filtered);
        }
        let cap = QoS::from_bits(route.qos_cap).unwrap_or(QoS::ExactlyOnce);
        let qos0 = publish.qos.min(cap) == QoS::AtMostOnce;
        if qos0 && self.lanes.is_shut(at, now) {
            return Err(NotEntered::Full);
        }
        let requester = self.requester(at, publish).map_err(NotEntered::Refused)?;
        let envelope = self
            .envelope(at, publish, qos0, now)
            .map_err(NotEntered::Refused)?;
        let parked = Parked {
            envelope,
            serial,
            qos0,
            requester,
        };
        self.lanes.park(at, parked);
        Ok(())
    }
}

impl Intake for SessionIntake {
    fn admit(&mut self, publish: &mut Publish) -> Result<(), RefusedPublish> {
        if let Some(message) = publish.properties.message.present() {
            let removed = headers::remove_reserved(&mut message.user_properties);
            self.routes.metrics.reserved_meta_removed.add(removed);
        }
        Ok(())
    }

    fn admit_reply(&mut self, publish: &Publish) -> Verdict {
        self.routes.replies.answer(
            publish,
            self.attached.session().number(),
            &self.routes.metrics.late_reply,
        )
    }

    fn offer(&mut self, publish: &Publish, serial: Option<u64>, now: Instant) -> Offered {
        let mut offered = Offered::default();
        for at in 0..self.lanes.len() {
            if !self.routes.doors[at].config.filter.matches(&publish.topic) {
                continue;
            }
            let Err(turned) = self.offer_one(at, publish, serial, now) else {
                offered.taken += 1;
                continue;
            };
            let door = &self.routes.doors[at];
            let life = door.ledger.born(publish.payload.len());
            life.end(&turned.outcome());
            let metrics = &self.routes.metrics;
            let verdict = match turned {
                NotEntered::Filtered => {
                    offered.taken += 1;
                    Verdict::Done
                }
                NotEntered::Full => {
                    offered.dropped += 1;
                    metrics.refused(Op::Publish, Cause::Limit).add(1);
                    Verdict::Done
                }
                NotEntered::Refused(refused) => {
                    offered.refused += 1;
                    offered.why.get_or_insert(refused);
                    if serial.is_none() {
                        metrics.refused(Op::Publish, refused.cause).add(1);
                    }
                    Verdict::Refused(refused)
                }
            };
            self.lanes.settle(serial, verdict);
        }
        offered
    }

    fn poll_settled(&mut self, cx: &mut Context<'_>) -> Poll<(u64, Verdict)> {
        self.lanes.poll_settled(cx)
    }

    fn give_up_at(&self) -> Option<Instant> {
        self.lanes.give_up_at()
    }

    fn is_full(&self) -> bool {
        self.lanes.is_full()
    }

    fn parked_bytes(&self) -> usize {
        self.lanes.parked_bytes()
    }

    fn give_up_waiting(&mut self, now: Instant) {
        let given_up = self.lanes.give_up_waiting(now);
        let metrics = &self.routes.metrics;
        metrics.refused(Op::Publish, Cause::Limit).add(given_up);
    }

    fn abandon(&mut self) {
        self.lanes.abandon();
    }

    fn awaited(&self) -> u32 {
        u32::try_from(self.lanes.awaited()).unwrap_or(u32::MAX)
    }

    async fn finish(self, settled: impl FnMut(u64, Verdict) + Send) {
        self.lanes.finish(settled).await;
    }
}
