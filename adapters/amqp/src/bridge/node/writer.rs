//! A route to its node. [amqp 5.3]
//!
//! A message is settled by the broker's outcome. What a connection leaves without one goes out again on the next, under the
//! message id it had: twice at the node is possible, none is not. Requests are never asked twice.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;
use tracing::{debug, info, warn};
use weida_bridge::{
    Backoff, Captures, Deliveries, Delivery, DeliveryClass, Direction, DropCause, Envelope, Fabric,
    FabricError, Outcome, Pattern, Reach, Refusal, ReservedNames, RouteId, WEIDA,
};

use super::answers::Answers;
use super::pace::Pace;
use super::reserved::check_destination;
use super::sent::{Sent, address_of, refused};
use super::{Served, reach_of};
use crate::amqp10::client::{Fault, NodeSink, ReplyVia, SUBJECT, Wire};
use crate::amqp10::codec::{Attach, Condition, DeliveryState, Role, Source, Target, Value};
use crate::amqp10::state::{Event, LinkId};
use crate::amqp091::BrokerMetrics;
use crate::bridge::message::of_envelope;
use crate::bridge::outbound::{Awaiting, answer_due, spelled};
use crate::bridge::text::unguessable;

/// First and longest wait of a message that the broker gives back again and again.
const AGAIN: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(30));
/// A broker that takes nothing for so long is away.
const PATIENCE: Duration = Duration::from_secs(1);

/// One route that writes to a node.
pub(crate) struct NodeWriter {
    config: NodeSink,
    fabric: Arc<dyn Fabric>,
    metrics: Arc<BrokerMetrics>,
    deliveries: Deliveries,
    /// The name of our link says whose it is, and which end.
    link_name: Box<str>,
    /// Messages without an outcome, by our own count.
    unsettled: BTreeMap<u64, Sent>,
    next: u64,
    pace: Pace,
}

/// One link, and what it has of the messages.
struct Writing {
    link: LinkId,
    answers: Option<Answers>,
    /// Those that wait to go, each from its time on.
    queue: BTreeSet<(Instant, u64)>,
    /// Those that went, by their number on this link.
    here: BTreeMap<u32, u64>,
    /// Since when the broker takes nothing, and has nothing to answer either.
    starved: Option<Instant>,
    reach: Reach,
}

impl NodeWriter {
    /// Takes the route's deliveries from the fabric.
    pub(crate) fn new(
        config: NodeSink,
        owner: &str,
        fabric: &Arc<dyn Fabric>,
        metrics: &Arc<BrokerMetrics>,
    ) -> Result<Self, FabricError> {
        let id = &config.route.id;
        Ok(Self {
            deliveries: fabric.deliveries(id)?,
            fabric: Arc::clone(fabric),
            metrics: Arc::clone(metrics),
            link_name: format!("{owner}.{id}.sender").into(),
            unsettled: BTreeMap::new(),
            next: 0,
            pace: Pace::new(config.attempt_timeout),
            config,
        })
    }

    /// What the link is attached to; nothing where each message says it.
    fn node(&self) -> Option<&str> {
        let address = &*self.config.address;
        Some(address).filter(|it| !it.contains(SUBJECT))
    }

    const fn id(&self) -> &RouteId {
        &self.config.route.id
    }

    /// Tells those who look at the route.
    pub(crate) fn reach(&self, reach: Reach) {
        self.fabric.reach(self.id(), Direction::Egress, reach);
    }

    /// There will be no connection any more: nobody knows what became of the rest.
    pub(crate) fn end(mut self) {
        self.deliveries.close();
        self.metrics.in_flight.sub(self.unsettled.len() as u64);
        for sent in std::mem::take(&mut self.unsettled).into_values() {
            sent.awaiting.settle(Outcome::Indeterminate);
        }
    }

    /// Writes on this connection until it ends, or until `stop`; then what has no outcome has `drain` to get one.
    pub(crate) async fn serve(
        &mut self,
        wire: &mut Wire,
        stop: &CancellationToken,
        drain: Duration,
    ) -> Result<Served, Fault> {
        let served = self.write(wire, stop, drain).await;
        let Err(fault @ (Fault::Detached(_) | Fault::Silent)) = &served else {
            return served;
        };
        let said = fault.to_string();
        // A broker that lets go of idle links means no harm.
        let harmless = fault.is(Condition::DetachForced);
        if !harmless && self.metrics.set_problem(self.id(), Some(&said)) {
            warn!(route = %self.id(), error = said, "cannot send to address");
        }
        self.reach(reach_of(fault));
        match fault.is(Condition::Stolen) {
            // Taking it back would only begin a quarrel. [amqp 20 B-25]
            true => Ok(Served::Halted),
            false => served,
        }
    }

    async fn write(
        &mut self,
        wire: &mut Wire,
        stop: &CancellationToken,
        drain: Duration,
    ) -> Result<Served, Fault> {
        let asks = self.config.route.pattern == Pattern::Reply;
        let attach = Attach {
            source: Some(Source {
                address: Some(self.id().as_str().into()),
                ..Source::default()
            }),
            target: Some(Target::node(self.node())),
            ..Attach::new(&self.link_name, 0, Role::Sender)
        };
        let attached = async {
            let answers = match self.config.reply {
                ReplyVia::Dynamic if asks => Some(
                    Answers::open(wire, &self.link_name, self.config.route.max_message_bytes)
                        .await?,
                ),
                _ => None,
            };
            let (link, _) = wire.attach(attach, 0, false).await?;
            Ok::<_, Fault>((link, answers))
        };
        let Some(attached) = stop.run_until_cancelled(attached).await else {
            return Ok(Served::Stopped);
        };
        let (link, answers) = attached?;
        self.metrics.set_problem(self.id(), None);
        self.reach(Reach::Here);
        info!(route = %self.id(), address = %self.config.address, "destination ready");
        let now = Instant::now();
        self.pace.attached(now);
        let again = self.unsettled.keys().map(|id| (now, *id));
        let mut writing = Writing {
            link,
            answers,
            queue: again.collect(),
            here: BTreeMap::new(),
            starved: None,
            reach: Reach::Here,
        };
        self.metrics.republished.add(writing.queue.len() as u64);
        let served = self.send_all(&mut writing, wire, stop, drain).await;
        self.metrics.set_blocked(false, Instant::now());
        if let Some(answers) = writing.answers {
            answers.pending.end();
        }
        self.left_over();
        served
    }

    async fn send_all(
        &mut self,
        writing: &mut Writing,
        wire: &mut Wire,
        stop: &CancellationToken,
        drain: Duration,
    ) -> Result<Served, Fault> {
        let mut stopping = None;
        loop {
            let now = Instant::now();
            while writing.takes(wire)
                && let Some((due, id)) = writing.queue.first().copied()
                && due <= now
            {
                writing.queue.pop_first();
                self.send(id, writing, wire);
            }
            self.look_at(writing, wire);
            let asked = writing.answers.as_ref().map_or(0, |it| it.pending.len());
            if stopping.is_some() && self.unsettled.is_empty() && asked == 0 {
                return Ok(Served::Stopped);
            }
            let room = stopping.is_none() && self.has_room(writing) && writing.takes(wire);
            let late = self.late(writing, wire);
            let waits = writing.queue.first().map(|(due, _)| *due);
            let waits = waits.filter(|due| *due > now);
            let asked = writing
                .answers
                .as_mut()
                .and_then(|it| it.pending.next_due());
            let starved = writing.starved.map(|since| since + PATIENCE);
            let starved = starved.filter(|due| *due > now);
            let due = [late, waits, asked, starved, stopping];
            let due = due.into_iter().flatten().min();
            let due = due.unwrap_or_else(|| now + Backoff::CAP);
            tokio::select! {
                biased;
                () = stop.cancelled(), if stopping.is_none() => {
                    stopping = Some(Instant::now() + drain);
                    self.deliveries.close();
                }
                event = wire.next() => self.on_event(event?, writing, wire)?,
                delivery = self.deliveries.next(), if room => {
                    let mut next = delivery;
                    if next.is_none() {
                        // The route ended.
                        stopping = Some(Instant::now() + drain);
                    }
                    // What is there now goes out with it.
                    while let Some(delivery) = next {
                        self.take(delivery, writing);
                        next = match self.has_room(writing) {
                            true => self.deliveries.try_next(),
                            false => None,
                        };
                    }
                }
                () = sleep_until(due) => {
                    let now = Instant::now();
                    if let Some(answers) = &mut writing.answers {
                        answers.pending.check_time(now);
                    }
                    if stopping.is_some_and(|until| until <= now) {
                        debug!(remaining = self.unsettled.len(), "drain timed out with unsettled messages");
                        return Ok(Served::Stopped);
                    }
                    if late.is_some_and(|late| late <= now) {
                        self.pace.gave_up();
                        return Err(Fault::Silent);
                    }
                }
            }
        }
    }

    /// Whether the route may begin another message.
    fn has_room(&self, writing: &Writing) -> bool {
        let asked = writing.answers.as_ref().map_or(0, |it| it.pending.len());
        self.unsettled.len() < usize::from(self.config.in_flight)
            && asked < self.config.max_pending_replies
    }

    /// When the oldest message on its way has waited for long enough. Time in which the broker reads nothing is not its delay.
    fn late(&mut self, writing: &Writing, wire: &mut Wire) -> Option<Instant> {
        let (_, oldest) = writing.here.first_key_value()?;
        let oldest = self.unsettled.get_mut(oldest)?;
        if !wire.machine().is_open(writing.link) {
            oldest.since = Instant::now();
        }
        Some(self.pace.late(oldest.since))
    }

    /// Tells those who look at the route whether the broker takes messages.
    fn look_at(&self, writing: &mut Writing, wire: &mut Wire) {
        let now = Instant::now();
        let starved = writing.here.is_empty() && !writing.takes(wire);
        writing.starved = match starved {
            true => writing.starved.or(Some(now)),
            false => None,
        };
        let away = writing.starved.is_some_and(|it| it + PATIENCE <= now);
        let reach = match away {
            true => Reach::Away("the broker is not granting link credit"),
            false => Reach::Here,
        };
        if writing.reach != reach {
            writing.reach = reach;
            self.metrics.set_blocked(away, now);
            self.reach(reach);
        }
    }

    fn on_event(
        &mut self,
        event: Event,
        writing: &mut Writing,
        wire: &mut Wire,
    ) -> Result<(), Fault> {
        match event {
            Event::Settled(link, id, state) if link == writing.link => {
                if let Some(id) = writing.here.remove(&id) {
                    if let Some(sent) = self.unsettled.get(&id) {
                        self.pace.heard(sent.since, Instant::now());
                    }
                    self.settled(id, state, writing);
                }
            }
            Event::Delivered(link, delivery) => {
                let answers = writing.answers.as_mut().filter(|it| it.are_at(link));
                if let Some(answers) = answers {
                    let most = self.config.route.max_message_bytes;
                    answers.take(&delivery, most, wire, &self.metrics);
                }
            }
            // With the link of the answers ends what it is there for.
            Event::Detached(_) => return Err(wire.detached()),
            // Credit is looked at before every wait.
            _ => {}
        }
        Ok(())
    }

    /// Returns the subject of a message, or its outcome if it cannot be sent.
    fn subject(&self, envelope: &Envelope, now: Instant) -> Result<String, Outcome> {
        let (route, filter) = (&self.config.route, &*self.config.filter);
        // A subject is data, unless the address makes it the name of a node.
        let subject = spelled(route, filter, &ReservedNames::NONE, envelope, now)?;
        let captures = Captures::new(&WEIDA, filter, envelope.topic.as_str());
        let literal_prefix = || route.topic.literal_prefix(&captures);
        check_destination(&self.config.address, &subject, literal_prefix)
            .map_err(|error| Outcome::Dropped(route.reject_reserved(&error)))?;
        Ok(subject)
    }

    /// Makes a message of a delivery, or says at once what becomes of it.
    fn take(&mut self, delivery: Delivery, writing: &mut Writing) {
        let now = Instant::now();
        let wants_reply = delivery.wants_reply();
        let deadline = delivery.deadline();
        let (envelope, settle) = delivery.into_parts();
        if settle.is_abandoned() {
            return;
        }
        let route = &self.config.route;
        let subject = match self.subject(&envelope, now) {
            Ok(subject) => subject,
            Err(outcome) => {
                debug!(route = %route.id, ?outcome, "message not sent");
                return settle.settle(outcome);
            }
        };
        let mut message = of_envelope(&envelope, &subject, 0, now);
        message.header.durable |= self.config.durable;
        if self.node().is_none() {
            message.properties.to = Some(address_of(&self.config.address, &subject));
        }
        if message.properties.message_id == Value::Null {
            // The same one for every attempt, so that a consumer can tell a second copy.
            message.properties.message_id = Value::String(unguessable());
        }
        let awaiting = match &mut writing.answers {
            Some(answers) => {
                let until = answer_due(route, deadline, now);
                answers.ask(&mut message, settle, until);
                Awaiting::Request
            }
            None => Awaiting::without_answers(settle, wants_reply, route.ack_on),
        };
        let id = self.next;
        self.next += 1;
        let sent = Sent {
            message,
            awaiting,
            expires_at: envelope.expires_at,
            since: now,
            tried: false,
            returns: 0,
        };
        self.unsettled.insert(id, sent);
        self.metrics.in_flight.add(1);
        writing.queue.insert((now, id));
    }

    /// Sends a message, for the first time or again.
    fn send(&mut self, id: u64, writing: &mut Writing, wire: &mut Wire) {
        let now = Instant::now();
        let Some(sent) = self.unsettled.get_mut(&id) else {
            return;
        };
        // Its end came elsewhere, or its time is over: a second copy would only be one too many.
        if sent.awaiting.is_abandoned() || sent.expires_at.is_some_and(|at| at <= now) {
            let outcome = match sent.tried {
                true => Outcome::Indeterminate,
                false => Outcome::Expired,
            };
            return self.finish(id, outcome, writing);
        }
        let encoded = sent.encode(now);
        if !wire.machine().fits(writing.link, encoded.len()) {
            let outcome = Outcome::Refused(Refusal::TooLarge);
            return self.finish(id, outcome, writing);
        }
        // Nobody waits for its outcome, so the broker need not say it.
        let lets_go = matches!(sent.awaiting, Awaiting::Nobody);
        (sent.tried, sent.since) = (true, now);
        match wire.machine().send(writing.link, encoded, lets_go) {
            Some(_) if lets_go => self.finish(id, Outcome::Accepted, writing),
            Some(number) => {
                writing.here.insert(number, id);
            }
            None => {
                writing.queue.insert((now, id));
            }
        }
    }

    /// The broker says what became of a message. [amqp 5.3]
    fn settled(&mut self, id: u64, state: Option<DeliveryState>, writing: &mut Writing) {
        let Some(sent) = self.unsettled.get_mut(&id) else {
            return;
        };
        let stores = self.config.stored && sent.message.header.durable;
        let (untouched, here) = match state {
            Some(DeliveryState::Accepted) => {
                let level = match stores {
                    true => Outcome::Stored,
                    false => Outcome::Accepted,
                };
                return self.finish(id, level, writing);
            }
            Some(DeliveryState::Rejected(error)) => {
                return self.finish(id, refused(error.as_ref()), writing);
            }
            Some(DeliveryState::Released) => (true, true),
            Some(DeliveryState::Modified {
                delivery_failed,
                undeliverable_here,
            }) => (!delivery_failed, !undeliverable_here),
            _ => (false, true),
        };
        sent.returns += 1;
        let nobody = match sent.awaiting {
            Awaiting::Request | Awaiting::OneWay(_) => Outcome::Dropped(DropCause::NoSubscriber),
            Awaiting::Settle(_) | Awaiting::Nobody => Outcome::Refused(Refusal::UnknownEndpoint),
        };
        let once = self.config.route.delivery == DeliveryClass::AtMostOnce;
        if untouched {
            self.metrics.unroutable.add(1);
        }
        if !here || (untouched && matches!(sent.awaiting, Awaiting::Request | Awaiting::OneWay(_)))
        {
            // No queue takes it, or nobody is there who could answer.
            return self.finish(id, nobody, writing);
        }
        if once && !untouched {
            return self.finish(id, Outcome::Indeterminate, writing);
        }
        if sent.returns >= self.config.max_attempts {
            let outcome = match untouched {
                true => nobody,
                false => Outcome::Dropped(DropCause::AttemptsExhausted),
            };
            return self.finish(id, outcome, writing);
        }
        let doublings = (sent.returns - 1).min(16);
        let wait = AGAIN.0.saturating_mul(1 << doublings).min(AGAIN.1);
        writing.queue.insert((Instant::now() + wait, id));
    }

    fn finish(&mut self, id: u64, outcome: Outcome, writing: &mut Writing) {
        let Some(sent) = self.unsettled.remove(&id) else {
            return;
        };
        self.metrics.in_flight.sub(1);
        if let (Awaiting::Request, Some(answers)) = (&sent.awaiting, &mut writing.answers)
            && !matches!(outcome, Outcome::Accepted | Outcome::Stored)
        {
            answers.failed(&sent.message, outcome.clone());
        }
        sent.awaiting.settle(outcome);
    }

    /// A connection ended: what it left without a word goes out again, or its end stays unknown.
    fn left_over(&mut self) {
        let repeats = self.config.route.delivery == DeliveryClass::AtLeastOnce;
        let again = |sent: &Sent| match &sent.awaiting {
            Awaiting::Settle(_) | Awaiting::Nobody => !sent.tried || repeats,
            Awaiting::OneWay(_) => !sent.tried,
            // Its requester has heard already that nobody knows.
            Awaiting::Request => false,
        };
        let over = self.unsettled.iter().filter(|(_, sent)| !again(sent));
        let over: Vec<u64> = over.map(|(id, _)| *id).collect();
        for id in over {
            if let Some(sent) = self.unsettled.remove(&id) {
                self.metrics.in_flight.sub(1);
                sent.awaiting.settle(Outcome::Indeterminate);
            }
        }
    }
}

impl Writing {
    /// Whether the broker takes a message now, and need not wait for it in one piece after the other.
    fn takes(&self, wire: &mut Wire) -> bool {
        let machine = wire.machine();
        machine.credit(self.link) > 0 && machine.is_open(self.link) && wire.has_room()
    }
}
