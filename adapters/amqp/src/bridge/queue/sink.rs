//! A route to its exchange. [amqp 5.2]
//!
//! A message is settled by the broker's confirmation. On an at-least-once route what a channel leaves without one is published again
//! on the next, under the message id it had: twice in the queue is possible, none is not. Requests are never asked twice.

mod sent;

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use tracing::{debug, info, warn};
use weida_bridge::{
    Backoff, BoxFuture, Claim, Deliveries, Delivery, DeliveryClass, Direction, DropCause, Fabric,
    FabricError, Outcome, Pattern, Reach, Refusal, RouteId,
};

use super::properties::{Spelling, cc_keys};
use super::reach_of;
use super::requests::Answers;
use crate::amqp091::{
    Answer, BrokerMetrics, Channel, Connection, ConnectionState, ExchangeSink, Fault,
};
use crate::bridge::names::reserved_routing_keys;
use crate::bridge::outbound::{Awaiting, answer_due, spelled};
use crate::bridge::text::unguessable;
use sent::{Sent, refused};

/// With so many messages unconfirmed the broker has work for a while, and its next word can wait.
const BUSY: usize = 64;
/// For so long, which is until the clock's next tick. Confirmations and the messages that they make room for then pass the route and its
/// source by dozens, where each would wake them all.
const GATHER: Duration = Duration::from_micros(1);

/// One route that writes to an exchange.
pub(crate) struct Sink {
    config: ExchangeSink,
    fabric: Arc<dyn Fabric>,
    metrics: Arc<BrokerMetrics>,
    state: watch::Receiver<ConnectionState>,
    deliveries: Deliveries,
    /// Our login, where messages are to carry it.
    user_id: Option<Box<str>>,
    /// Whether a confirmed persistent message is on stable storage.
    stores: bool,
    unconfirmed: BTreeMap<u64, Box<Sent>>,
    next: u64,
    /// The broker closed a channel over one of several messages: they go one by one until the guilty one is found.
    one_by_one: bool,
}

/// A publish and the broker's answer.
type Confirming = FuturesUnordered<BoxFuture<'static, (u64, Result<Answer, Fault>)>>;

impl Sink {
    /// Takes the route's deliveries from the fabric.
    pub(crate) fn new(
        config: ExchangeSink,
        fabric: &Arc<dyn Fabric>,
        metrics: &Arc<BrokerMetrics>,
        state: watch::Receiver<ConnectionState>,
        user_name: &str,
    ) -> Result<Self, FabricError> {
        Ok(Self {
            deliveries: fabric.deliveries(&config.route.id)?,
            fabric: Arc::clone(fabric),
            metrics: Arc::clone(metrics),
            state,
            user_id: config.set_user_id.then(|| user_name.into()),
            stores: stores(&config),
            unconfirmed: BTreeMap::new(),
            next: 0,
            one_by_one: false,
            config,
        })
    }

    /// Writes on every connection there is until `stop`; then what is unconfirmed has `drain` to be confirmed.
    pub(crate) async fn run(mut self, stop: CancellationToken, drain: Duration) {
        let mut backoff = Backoff::default();
        while let Some(connection) = self.connection(&stop).await {
            let begun = Instant::now();
            let over = self.write(&connection, &stop, drain).await;
            drop(connection);
            if begun.elapsed() > Backoff::CAP {
                backoff.reset();
            }
            let Err(fault) = over else { break };
            if fault != Fault::Lost {
                let said = fault.to_string();
                if self.metrics.set_problem(self.id(), Some(&said)) {
                    warn!(route = %self.id(), error = said, "cannot publish to exchange");
                }
                self.fabric
                    .reach(self.id(), Direction::Egress, reach_of(&fault));
            }
            let wait = sleep(backoff.next(&mut rand::rng()));
            if stop.run_until_cancelled(wait).await.is_none() {
                break;
            }
        }
        self.deliveries.close();
        let left = std::mem::take(&mut self.unconfirmed);
        self.metrics.in_flight.sub(left.len() as u64);
        for sent in left.into_values() {
            sent.awaiting.settle(Outcome::Indeterminate);
        }
        self.fabric.reach(
            self.id(),
            Direction::Egress,
            Reach::Away("the gateway is shutting down"),
        );
    }

    const fn id(&self) -> &RouteId {
        &self.config.route.id
    }

    /// The open connection; waits for one. `None` when we stop.
    async fn connection(&mut self, stop: &CancellationToken) -> Option<Arc<Connection>> {
        loop {
            let state = self.state.borrow_and_update().clone();
            if let Some(connection) = state.connection {
                return Some(connection).filter(|_| !stop.is_cancelled());
            }
            let reach = match state.broken {
                true => Reach::Broken(state.away),
                false => Reach::Away(state.away),
            };
            self.fabric
                .reach(&self.config.route.id, Direction::Egress, reach);
            stop.run_until_cancelled(self.state.changed()).await?.ok()?;
        }
    }

    /// Writes on one channel until we stop.
    async fn write(
        &mut self,
        connection: &Connection,
        stop: &CancellationToken,
        drain: Duration,
    ) -> Result<(), Fault> {
        let channel = connection.channel().await?;
        let exchange = &self.config.exchange;
        let prepared = self.config.topology.prepare_exchange(&channel, exchange);
        prepared.await?;
        channel.confirm().await?;
        let mut answers = match self.config.route.pattern {
            Pattern::Reply => Answers::open(&channel, &self.config.reply).await?,
            _ => None,
        };
        self.metrics.set_problem(self.id(), None);
        info!(route = %self.id(), exchange = %self.config.exchange, "destination ready");
        let over = self.publish(&channel, &mut answers, stop, drain).await;
        if let Some(answers) = answers {
            answers.pending.end();
        }
        self.left_over(over.as_ref().err());
        channel.close().await;
        over
    }

    async fn publish(
        &mut self,
        channel: &Channel,
        answers: &mut Option<Answers>,
        stop: &CancellationToken,
        drain: Duration,
    ) -> Result<(), Fault> {
        let mut confirming = Confirming::new();
        self.unconfirmed
            .values_mut()
            .for_each(|it| it.is_here = false);
        let mut again: Vec<u64> = self.unconfirmed.keys().rev().copied().collect();
        self.metrics.republished.add(again.len() as u64);
        let mut stopping = None;
        let mut reach = None;
        let mut stopped = pin!(stop.cancelled());
        // Put off with every confirmation, which costs less than another timer.
        let mut timer = pin!(sleep(Backoff::CAP));
        loop {
            let blocked = self.state.borrow_and_update().blocked;
            let now_reach = match blocked {
                true => Reach::Away(
                    "the broker has blocked publishing; check its memory and disk alarms",
                ),
                false => Reach::Here,
            };
            if reach.replace(now_reach) != Some(now_reach) {
                self.fabric.reach(self.id(), Direction::Egress, now_reach);
                // Time in which the broker reads nothing is not its delay.
                let now = Instant::now();
                self.unconfirmed.values_mut().for_each(|it| it.since = now);
            }
            if self.one_by_one && again.is_empty() && confirming.is_empty() {
                self.one_by_one = false;
            }
            while !blocked && (!self.one_by_one || confirming.is_empty()) {
                let Some(id) = again.pop() else { break };
                self.send(id, channel, &confirming);
            }
            let pending = answers.as_ref().map_or(0, |it| it.pending.len());
            if stopping.is_some() && confirming.is_empty() && again.is_empty() && pending == 0 {
                return Ok(());
            }
            let room = again.is_empty() && self.has_room(answers.as_ref());
            // They leave in the order of their numbers, also when they leave again.
            let oldest = self.unconfirmed.values().next().map(|it| it.since);
            let late = oldest.map(|since| since + self.config.attempt_timeout);
            let due = answers.as_mut().and_then(|it| it.pending.next_due());
            let due = [late.filter(|_| !blocked), due, stopping]
                .into_iter()
                .flatten()
                .min()
                .unwrap_or_else(|| Instant::now() + Backoff::CAP);
            timer.as_mut().reset(due);
            tokio::select! {
                biased;
                () = &mut stopped, if stopping.is_none() => {
                    stopping = Some(Instant::now() + drain);
                    self.deliveries.close();
                }
                changed = self.state.changed() => {
                    if changed.is_err() || self.state.borrow().connection.is_none() {
                        return Err(Fault::Lost);
                    }
                }
                Some((id, answer)) = confirming.next(), if !confirming.is_empty() => {
                    self.confirmed(id, answer, answers)?;
                    self.hear_all(&mut confirming, answers)?;
                }
                answer = next(answers), if answers.is_some() => match answer {
                    Some(Ok(delivered)) => {
                        let most = self.config.route.max_message_bytes;
                        if let Some(answers) = answers {
                            answers.take(delivered.message, most, &self.metrics);
                        }
                    }
                    Some(Err(fault)) => return Err(fault),
                    // The queue of the answers is gone.
                    None => return Err(Fault::Lost),
                },
                delivery = self.deliveries.next(), if stopping.is_none() && !blocked && room => {
                    match delivery {
                        Some(first) => self.send_all(first, channel, &confirming, answers),
                        // The route ended.
                        None => stopping = Some(Instant::now() + drain),
                    }
                    self.hear_all(&mut confirming, answers)?;
                    if self.unconfirmed.len() >= BUSY {
                        sleep(GATHER).await;
                    }
                }
                () = &mut timer => {
                    let now = Instant::now();
                    if let Some(answers) = answers {
                        answers.pending.check_time(now);
                    }
                    if stopping.is_some_and(|until| until <= now) {
                        debug!(remaining = self.unconfirmed.len(), "drain timed out with unconfirmed messages");
                        return Ok(());
                    }
                    if !blocked && late.is_some_and(|late| late <= now) {
                        return Err(Fault::Silent);
                    }
                }
            }
        }
    }

    /// Starts what was just published, and takes what is confirmed by now: one word of the broker confirms many.
    fn hear_all(
        &mut self,
        confirming: &mut Confirming,
        answers: &mut Option<Answers>,
    ) -> Result<(), Fault> {
        while let Some(Some((id, answer))) = confirming.next().now_or_never() {
            self.confirmed(id, answer, answers)?;
        }
        Ok(())
    }

    fn has_room(&self, answers: Option<&Answers>) -> bool {
        self.unconfirmed.len() < usize::from(self.config.in_flight)
            && answers.map_or(0, |it| it.pending.len()) < self.config.max_pending_replies
    }

    /// Publishes a delivery and those that wait behind it, so that they leave in one write.
    fn send_all(
        &mut self,
        first: Delivery,
        channel: &Channel,
        confirming: &Confirming,
        answers: &mut Option<Answers>,
    ) {
        let (mut next, mut behind) = (Some(first), 0..self.deliveries.queued());
        while let Some(delivery) = next.take() {
            if let Some(id) = self.take(delivery, answers) {
                self.send(id, channel, confirming);
            }
            if behind.next().is_some() && self.has_room(answers.as_ref()) {
                next = self.deliveries.try_next();
            }
        }
    }

    /// Makes a message of a delivery, or says at once what becomes of it.
    fn take(&mut self, delivery: Delivery, answers: &mut Option<Answers>) -> Option<u64> {
        let now = Instant::now();
        let wants_reply = delivery.wants_reply();
        let deadline = delivery.deadline();
        let (envelope, settle) = delivery.into_parts();
        if settle.is_abandoned() {
            return None;
        }
        let route = &self.config.route;
        let reserved = reserved_routing_keys(&self.config.exchange);
        let routing_key = match spelled(route, &self.config.filter, &reserved, &envelope, now) {
            Ok(key) => key.into(),
            Err(outcome) => {
                debug!(route = %route.id, ?outcome, "message not published");
                settle.settle(outcome);
                return None;
            }
        };
        let spelling = Spelling {
            persistent: self.config.persistent,
            allow_cc: self.config.allow_cc,
        };
        let (mut properties, left_out) = spelling.of_envelope(&envelope, now);
        let checked = cc_keys(&properties).try_for_each(|key| reserved.check(key, String::new));
        if let Err(error) = checked {
            settle.settle(Outcome::Dropped(route.reject_reserved(&error)));
            return None;
        }
        self.metrics.meta_left_out.add(left_out);
        // The same one for every attempt, so that a consumer can tell a second copy.
        properties.message_id.get_or_insert_with(unguessable);
        properties.user_id = self.user_id.clone();
        let awaiting = match answers {
            Some(answers) => {
                let until = answer_due(route, deadline, now);
                answers.ask(&mut properties, settle, until);
                Awaiting::Request
            }
            None => Awaiting::without_answers(settle, wants_reply, route.ack_on),
        };
        let id = self.next;
        self.next += 1;
        let sent = Sent {
            routing_key,
            properties,
            payload: envelope.payload,
            awaiting,
            expires_at: envelope.expires_at,
            since: now,
            tried: false,
            is_here: false,
        };
        self.unconfirmed.insert(id, Box::new(sent));
        self.metrics.in_flight.add(1);
        Some(id)
    }

    /// Publishes a message, for the first time or again.
    fn send(&mut self, id: u64, channel: &Channel, confirming: &Confirming) {
        let now = Instant::now();
        let Some(sent) = self.unconfirmed.get_mut(&id) else {
            return;
        };
        // Its end came elsewhere, or its time is over: a second copy would only be one too many.
        if sent.awaiting.is_abandoned() || sent.expires_at.is_some_and(|at| at <= now) {
            let outcome = match sent.tried {
                true => Outcome::Indeterminate,
                false => Outcome::Expired,
            };
            return self.finish(id, outcome);
        }
        (sent.tried, sent.is_here, sent.since) = (true, true, now);
        let confirmation = channel.publish(
            &self.config.exchange,
            &sent.routing_key,
            self.config.mandatory,
            sent.properties.clone(),
            sent.payload.clone(),
        );
        // Polled in the order in which they are put here, and on their way with the first poll.
        confirming.push(Box::pin(async move { (id, confirmation.await) }));
    }

    /// The broker says what became of a message.
    fn confirmed(
        &mut self,
        id: u64,
        answer: Result<Answer, Fault>,
        answers: &mut Option<Answers>,
    ) -> Result<(), Fault> {
        let outcome = match answer {
            Ok(Answer::Confirmed) => self.level(id),
            Ok(Answer::Unroutable) => {
                self.metrics.unroutable.add(1);
                match self.config.route.pattern {
                    Pattern::Reply => Outcome::Dropped(DropCause::NoSubscriber),
                    _ => Outcome::Refused(Refusal::UnknownEndpoint),
                }
            }
            Ok(Answer::Refused) => Outcome::Refused(Refusal::LimitExceeded(Some(
                "the broker rejected the message (basic.nack); the queue may be full".to_owned(),
            ))),
            Err(Fault::Unsendable) => {
                let sent = self.unconfirmed.get(&id);
                let key = sent.and_then(|it| it.properties.unsendable()).map(Claim);
                warn!(route = %self.id(), ?key, "message header cannot be encoded in AMQP 0-9-1");
                Outcome::Dropped(DropCause::BadPayload)
            }
            Err(fault) => return Err(fault),
        };
        if let Some(sent) = self.unconfirmed.get(&id)
            && matches!(sent.awaiting, Awaiting::Request)
            && !matches!(outcome, Outcome::Accepted | Outcome::Stored)
            && let (Some(answers), Some(correlation)) = (answers, &sent.properties.correlation_id)
        {
            answers.failed(correlation, outcome.clone());
        }
        self.finish(id, outcome);
        Ok(())
    }

    /// What the broker's word certifies for this message.
    fn level(&self, id: u64) -> Outcome {
        let persistent = self
            .unconfirmed
            .get(&id)
            .is_some_and(|sent| sent.properties.persistent);
        match self.stores && persistent {
            true => Outcome::Stored,
            false => Outcome::Accepted,
        }
    }

    fn finish(&mut self, id: u64, outcome: Outcome) {
        if let Some(sent) = self.unconfirmed.remove(&id) {
            self.metrics.in_flight.sub(1);
            sent.awaiting.settle(outcome);
        }
    }

    /// A channel ended: what it left without a word is published again, or its end stays unknown.
    fn left_over(&mut self, fault: Option<&Fault>) {
        let tried: Vec<u64> = self
            .unconfirmed
            .iter()
            .filter(|(_, sent)| sent.tried)
            .map(|(id, _)| *id)
            .collect();
        // Errors of a channel are those of a message; others are about the whole connection.
        if let Some(code) = fault.and_then(Fault::code)
            && matches!(code, 311 | 403..=406)
        {
            let here = self.unconfirmed.iter().filter(|(_, sent)| sent.is_here);
            let here: Vec<u64> = here.map(|(id, _)| *id).collect();
            match *here {
                // It was the only one that the broker can have meant.
                [id] => return self.finish(id, refused(code)),
                _ => self.one_by_one = true,
            }
        }
        let repeats = self.config.route.delivery == DeliveryClass::AtLeastOnce;
        for id in tried {
            let again = self.unconfirmed.get(&id).is_some_and(|sent| {
                repeats && matches!(sent.awaiting, Awaiting::Settle(_) | Awaiting::Nobody)
            });
            if !again {
                self.finish(id, Outcome::Indeterminate);
            }
        }
    }
}

/// Whether a confirmation certifies stable storage: where the operator says so, and where the only queue behind the exchange
/// is one that we declared. [amqp 5.2]
pub(crate) fn stores(config: &ExchangeSink) -> bool {
    let known = || {
        let one_queue = config.exchange.is_empty() && config.route.topic.is_static();
        let queue = config.topology.queue(config.route.topic.as_str());
        one_queue && queue.is_some_and(|queue| queue.stores())
    };
    config.persistent && (config.stored || known())
}

/// The next answer, where answers come in at all.
async fn next(answers: &mut Option<Answers>) -> Option<Result<crate::amqp091::Delivered, Fault>> {
    match answers {
        Some(answers) => answers.next().await,
        None => std::future::pending().await,
    }
}
