//! The sink of a route that ends at a listener.
//!
//! A message is published to the listener group like that of a client. It completes when no
//! responsive subscriber delays it any more and its copies are in the session store;
//! [`Copies::outcome`] gives the result. If a slow or stalled subscriber delays a message and there
//! are other subscribers, the message is turned back as unavailable so that it does not occupy the
//! route. That subscriber keeps its copy and gets no second one. A message that waits for a stalled
//! member of a shared subscription is parked instead, because turning it back would block its topic
//! for the other members.

mod copies;

use std::collections::{HashMap, VecDeque};
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt};
use rustc_hash::FxHashMap;
use tokio::time::{Instant, Sleep, sleep, timeout, timeout_at};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};
use weida_bridge::{
    AckOn, BoxFuture, Claim, ConnectionState, Delivery, DeliveryClass, DeliveryId, DropCause,
    Envelope, Level, MessageId, Outcome, Reason, Reply, SinkHandle,
};

use self::copies::Copies;
use super::outgoing::{Limits, Outgoing};
use super::replies::Replies;
use crate::codec::{MessageProperties, Publish, QoS, TopicName};
use crate::config::{EgressRoute, Listener, QueueFull, ReplyMode};
use crate::metrics::ListenerMetrics;
use crate::router::{
    Message, NoPlace, Publication, Router, Settlement, SinkWaker, Status, Tracker, seconds_left,
};
use crate::session::{Journal, Token, Waiter, Wakes};

/// The most messages taken from the route at once.
const BATCH: usize = 256;
/// The most batches published before other tasks get their turn.
const ROUNDS: usize = 4;
/// How long a slow subscriber may keep a message in flight.
const OVERDUE_AFTER: Duration = Duration::from_secs(2);
/// The interval of the check for such messages.
const OVERDUE_CHECK: Duration = Duration::from_millis(500);
/// The number of overdue messages above which the resolved ones are forgotten.
const MAX_OVERDUE: usize = 16_384;
/// The least time between two warnings about dropped copies.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// What the sinks of a listener group share.
#[derive(Debug, Clone)]
pub(crate) struct Destination {
    pub(crate) router: Arc<Router>,
    pub(crate) replies: Arc<Replies>,
    pub(crate) journal: Arc<dyn Journal>,
    pub(crate) metrics: Arc<ListenerMetrics>,
}

/// The sink of one route.
#[derive(Debug)]
pub(crate) struct Egress {
    config: EgressRoute,
    sink: SinkHandle,
    destination: Destination,
    limits: Limits,
    outgoing: Outgoing,
    waker: Arc<SinkWaker>,
    store: Waiter,
    batch: Vec<Delivery>,
    /// Messages that wait for subscribers.
    awaited: VecDeque<Published>,
    /// Messages that wait for a stalled member of a shared subscription, outside the route's
    /// limits. The queues that hold their copies bound them.
    parked: Vec<Published>,
    /// Delivered messages that wait for the session store.
    unsynced: VecDeque<(Token, DeliveryId, Outcome)>,
    completed: Vec<(DeliveryId, Outcome)>,
    /// Messages that were turned back while a slow or stalled subscriber has a copy.
    overdue: FxHashMap<MessageId, Overdue>,
    overdue_check: Option<Pin<Box<Sleep>>>,
    requests: FuturesUnordered<BoxFuture<'static, (DeliveryId, Outcome)>>,
    /// Keys that were turned back in this round, and why. Their later messages must not overtake.
    blocked_keys: FxHashMap<u64, Reason>,
    /// Topics without a subscriber in this round, for the same purpose.
    unroutable: HashMap<TopicName, Option<Reason>>,
    has_consumers: Option<bool>,
    warned_at: Option<Instant>,
}

/// A message whose copies are in the queues of its subscribers.
#[derive(Debug)]
struct Published {
    delivery: Delivery,
    topic: TopicName,
    copies: Copies,
    settlement: Option<Arc<Settlement>>,
    /// The position at which the store has all its copies.
    synced: Token,
    at: Instant,
}

/// What is kept of a [`Published`] message until the route retries it.
#[derive(Debug)]
struct Overdue {
    copies: Copies,
    settlement: Arc<Settlement>,
    synced: Token,
    /// The newest message of the same key that was turned back with it. The key waits for that one
    /// without interruption, so that the route can move its other messages out of the way.
    newest: Arc<Settlement>,
}

impl Published {
    fn status(&self) -> Status {
        let settlement = self.settlement.as_ref();
        settlement.map_or_else(Status::default, |settlement| settlement.status())
    }

    /// Returns whether the message stays in flight.
    ///
    /// A message held only by a stalled subscriber also stays if returning it frees no other
    /// subscriber, or would block its topic for the other members of a shared subscription.
    fn is_pending(&self, status: Status, other_subscribers: impl FnOnce() -> bool) -> bool {
        status.is_awaited()
            || (status.is_open()
                && self.copies.outcome(status).is_err()
                && (status.any_shared() || !other_subscribers()))
    }
}

impl Egress {
    pub(crate) fn new(
        config: &EgressRoute,
        listener: &Listener,
        destination: Destination,
        sink: SinkHandle,
    ) -> Self {
        Self {
            config: config.clone(),
            sink,
            limits: Limits {
                qos: QoS::from_bits(config.to.qos.as_u8()).unwrap_or(QoS::AtLeastOnce),
                max_message_bytes: listener.max_message_bytes(),
                retain_available: listener.options.mqtt.retain,
            },
            outgoing: Outgoing::new(config.route.clone(), config.to.retain),
            waker: Arc::default(),
            store: Waiter::new(&destination.journal),
            destination,
            batch: Vec::new(),
            awaited: VecDeque::new(),
            parked: Vec::new(),
            unsynced: VecDeque::new(),
            completed: Vec::new(),
            overdue: FxHashMap::default(),
            overdue_check: None,
            requests: FuturesUnordered::new(),
            blocked_keys: FxHashMap::default(),
            unroutable: HashMap::new(),
            has_consumers: None,
            warned_at: None,
        }
    }

    /// Delivers messages until the route closes or `stop` is cancelled, and then waits up to
    /// `drain` for those in flight.
    pub(crate) async fn run(mut self, stop: CancellationToken, drain: Duration) {
        self.sink.set_state(ConnectionState::Connected);
        stop.run_until_cancelled(poll_fn(|cx| self.poll_deliver(cx)))
            .await;
        let drained = poll_fn(|cx| {
            self.waker.register(cx.waker());
            self.unpark();
            self.poll_in_flight(cx);
            match self.in_flight() {
                0 => Poll::Ready(()),
                _ => Poll::Pending,
            }
        });
        if timeout(drain, drained).await.is_err() {
            let (route, cut) = (&self.config.route.id, self.in_flight());
            info!(%route, cut, "drain timed out with unacknowledged deliveries");
        }
    }

    fn in_flight(&self) -> usize {
        self.awaited.len() + self.parked.len() + self.unsynced.len() + self.requests.len()
    }

    /// Returns `Ready` when the route has closed.
    fn poll_deliver(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        self.waker.register(cx.waker());
        let mut should_yield = false;
        for round in 0.. {
            let should_retry = self.waker.take_retry();
            if should_retry {
                self.unpark();
            }
            self.poll_in_flight(cx);
            self.poll_overdue(cx);
            if should_retry {
                self.report_consumers();
                self.sink.retry_now();
            }
            if should_yield || round == ROUNDS {
                break;
            }
            let version = self.destination.router.demand().version();
            let received = self.sink.poll_recv_many(cx, &mut self.batch, BATCH);
            if std::task::ready!(received).is_none() {
                return Poll::Ready(());
            }
            should_yield = self.publish_batch();
            if !self.blocked_keys.is_empty() || !self.unroutable.is_empty() {
                self.wait_for_demand(version);
            }
        }
        // Subscribers share our worker threads and need their turn.
        cx.waker().wake_by_ref();
        Poll::Pending
    }

    /// Completes the messages whose outcome is known.
    fn poll_in_flight(&mut self, cx: &mut Context<'_>) {
        self.blocked_keys.clear();
        self.unroutable.clear();
        let version = self.destination.router.demand().version();
        let (mut at, mut overdue, mut parked) = (0, false, Vec::new());
        while let Some(published) = self.awaited.get(at) {
            let status = published.status();
            let other_subscribers = || self.destination.router.len() > 1;
            let is_pending = published.is_pending(status, other_subscribers);
            if is_pending && (status.is_awaited() || !status.any_shared() || !other_subscribers()) {
                overdue |= !status.is_awaited();
                at += 1;
            } else if let Some(published) = self.awaited.remove(at) {
                if is_pending {
                    parked.push(published.delivery.id);
                    self.parked.push(published);
                } else {
                    self.settle(published, status);
                }
            }
        }
        if !parked.is_empty() {
            self.sink.park(&parked);
        }
        if overdue || !self.blocked_keys.is_empty() {
            self.wait_for_demand(version);
        }
        if !self.blocked_keys.is_empty() {
            // A subscriber left or stalled, and its successor may be here already.
            self.blocked_keys.clear();
            self.waker.request_retry();
        }
        while let Some((token, ..)) = self.unsynced.front()
            && self.store.poll(*token, cx).is_ready()
            && let Some((_, id, outcome)) = self.unsynced.pop_front()
        {
            self.completed.push((id, outcome));
        }
        while !self.requests.is_empty()
            && let Poll::Ready(Some(result)) = self.requests.poll_next_unpin(cx)
        {
            self.completed.push(result);
        }
        self.sink.complete(self.completed.drain(..));
    }

    /// Moves the parked messages whose outcome is known to the front of those that are checked.
    fn unpark(&mut self) {
        let is_known = |parked: &mut Published| !parked.is_pending(parked.status(), || true);
        let known: Vec<_> = self.parked.extract_if(.., is_known).collect();
        for published in known.into_iter().rev() {
            self.awaited.push_front(published);
        }
    }

    /// Checks for overdue messages for as long as any message waits for a subscriber.
    fn poll_overdue(&mut self, cx: &mut Context<'_>) {
        while !self.awaited.is_empty() {
            let start = || Box::pin(sleep(OVERDUE_CHECK));
            let check = self.overdue_check.get_or_insert_with(start);
            if check.as_mut().poll(cx).is_pending() {
                return;
            }
            self.overdue_check = None;
            if self.destination.router.has_several_subscriptions() {
                self.release_overdue(Instant::now());
            }
        }
    }

    /// Frees the route of the messages that slow subscribers have delayed for too long.
    ///
    /// Those of a shared subscription stay: one busy member would block its topic for the others.
    fn release_overdue(&mut self, now: Instant) {
        let mut newest = FxHashMap::default();
        for published in std::mem::take(&mut self.awaited) {
            let (status, key) = (published.status(), published.delivery.key);
            let is_overdue = published.at + OVERDUE_AFTER <= now
                && published.copies.reliable
                && status.is_awaited()
                && !status.any_shared();
            if is_overdue
                && !status.any_tight()
                && let Ok(outcome) = published.copies.outcome(status)
            {
                self.delivered(&published, outcome);
                continue;
            }
            if (is_overdue || newest.contains_key(&key))
                && let Some(settlement) = &published.settlement
            {
                newest.insert(key, Arc::clone(settlement));
            }
            self.awaited.push_back(published);
        }
        self.sink.complete(self.completed.drain(..));
        if newest.is_empty() {
            return;
        }
        self.report_consumers();
        // With a fixed topic, the route has nothing for other subscribers.
        if self.has_consumers != Some(true) {
            return;
        }
        for published in std::mem::take(&mut self.awaited) {
            match newest.get(&published.delivery.key) {
                Some(newest) if published.copies.reliable => self.defer(&published, newest),
                Some(_) | None => self.awaited.push_back(published),
            }
        }
        self.blocked_keys.clear();
    }

    /// Turns a message back until no responsive subscriber delays `newest`.
    fn defer(&mut self, published: &Published, newest: &Arc<Settlement>) {
        let topic = Claim(published.topic.as_str());
        let reason = format!("topic {topic:?}: the subscriber is slow");
        self.turn_back(&published.delivery, reason.into());
        self.remember_overdue(published, Some(newest));
        newest.retry_when_resolved();
    }

    fn wait_for_demand(&mut self, version: u64) {
        self.destination.router.demand().wait(version, &self.waker);
        self.report_consumers();
    }

    /// Tells the route whether a subscriber could take its messages on other topics.
    fn report_consumers(&mut self) {
        let template = self.config.route.topic.as_str();
        let has_consumers = template.find('{').is_some_and(|variable| {
            let levels = template[..variable].rfind('/').map_or(0, |slash| slash + 1);
            let prefix = &template.as_bytes()[..levels];
            self.destination.router.has_subscribers_below(prefix)
        });
        if self.has_consumers.replace(has_consumers) != Some(has_consumers) {
            self.sink.set_has_consumers(has_consumers);
        }
    }

    /// Publishes the received batch. Returns whether a subscriber's queue is filling up.
    fn publish_batch(&mut self) -> bool {
        let (now, mut wakes, mut tight) = (Instant::now(), Wakes::default(), false);
        let mut batch = std::mem::take(&mut self.batch);
        for delivery in batch.drain(..) {
            let route = &self.config.route;
            if let Some(reason) = self.blocked_keys.get(&delivery.key)
                && !route.is_request
            {
                self.sink
                    .fail(delivery.id, Outcome::Unavailable, reason.clone());
                continue;
            }
            match self.outgoing.publish(&delivery.envelope, self.limits, now) {
                Err((outcome, reason)) => self.sink.fail(delivery.id, outcome, reason),
                Ok(publish)
                    if route.is_request && self.config.to.reply != Some(ReplyMode::None) =>
                {
                    self.request(&delivery, publish, now);
                }
                Ok(publish) => tight |= self.publish(delivery, publish, now, &mut wakes),
            }
        }
        self.batch = batch;
        tight
    }

    /// Hands one message to its subscribers. Returns whether one's queue is filling up.
    fn publish(
        &mut self,
        delivery: Delivery,
        publish: Publish,
        now: Instant,
        wakes: &mut Wakes,
    ) -> bool {
        let (topic, retained) = (publish.topic.clone(), publish.retain);
        let mut earlier = None;
        if !self.overdue.is_empty()
            && let Some(overdue) = self.overdue.remove(&delivery.envelope.id)
        {
            let published = Published {
                delivery: delivery.clone(),
                topic: topic.clone(),
                copies: overdue.copies,
                settlement: Some(Arc::clone(&overdue.settlement)),
                synced: overdue.synced,
                at: now,
            };
            let mut delays = [&overdue.newest, &overdue.settlement].into_iter();
            if let Some(delay) = delays.find(|settlement| settlement.status().is_awaited()) {
                self.defer(&published, delay);
                return false;
            }
            if let Ok(outcome) = published.copies.outcome(published.status()) {
                self.delivered(&published, outcome);
                return false;
            }
            earlier = published.settlement;
        }
        let (route, router) = (&self.config.route, &self.destination.router);
        let message = Arc::new(Message::new(publish, now));
        let mut synced = Token::KEPT;
        if retained {
            match router.retained().keep(&message, now) {
                Ok(token) => synced = token,
                Err(NoPlace) => {
                    let reason = "the listener's limit on retained messages is reached".into();
                    self.turn_back(&delivery, reason);
                    return false;
                }
            }
        }
        let confirm = route.is_request || route.ack_on != AckOn::Sent;
        let reliable = self.is_reliable(&delivery.envelope);
        let mut tracker = Tracker::new(&self.waker, confirm, reliable);
        let mut fan_out = retained || !self.unroutable.contains_key(&topic);
        if let Some(earlier) = earlier {
            let status = earlier.status();
            let answered = status.any_acked() || (status.any_refused() && !status.is_open());
            fan_out &= !answered;
            if answered || status.is_open() {
                tracker.resume(earlier);
            }
        }
        let publication = Publication {
            tracker: Some(&tracker),
            wakes: Some(wakes),
            ..Publication::default()
        };
        let delivered = fan_out.then(|| router.publish(topic.as_bytes(), publication, || message));
        let delivered = delivered.unwrap_or_default();
        let (placements, settlement) = tracker.finish();
        let synced = synced.max(delivered.kept);
        let published = Published {
            delivery,
            topic,
            copies: Copies {
                placements,
                retained,
                durable: confirm && synced != Token::KEPT,
                reliable,
            },
            settlement,
            synced: if confirm { synced } else { Token::KEPT },
            at: now,
        };
        let status = published.status();
        if published.is_pending(status, || router.len() > 1) {
            self.awaited.push_back(published);
        } else {
            self.settle(published, status);
        }
        delivered.tight
    }

    fn is_reliable(&self, envelope: &Envelope) -> bool {
        let route = &self.config.route;
        route.delivery == DeliveryClass::AtLeastOnce && !route.is_request && !envelope.at_most_once
    }

    /// Completes a message that no responsive subscriber delays any more.
    fn settle(&mut self, published: Published, status: Status) {
        let Published {
            delivery, topic, ..
        } = &published;
        let (outcome, problem) = match published.copies.outcome(status) {
            Ok(outcome) => return self.delivered(&published, outcome),
            Err(failure) => failure,
        };
        let describe = || Reason::from(format!("topic {:?}: {problem}", Claim(topic.as_str())));
        match outcome {
            Outcome::Unavailable => {
                self.turn_back(delivery, describe());
                if status.is_open() {
                    self.remember_overdue(&published, None);
                }
            }
            Outcome::Dropped(DropCause::NoSubscriber) if published.copies.reliable => {
                let reason = self.unroutable.entry(topic.clone()).or_default();
                let reason = reason.get_or_insert_with(describe).clone();
                self.sink.fail(delivery.id, outcome, reason);
            }
            // Normal for a feed, so it is completed with the batch.
            Outcome::Dropped(DropCause::NoSubscriber) => {
                self.unroutable.entry(topic.clone()).or_default();
                self.completed.push((delivery.id, outcome));
            }
            Outcome::Fanned { .. } => {
                self.count_dropped(&published);
                self.completed.push((delivery.id, outcome));
            }
            Outcome::Refused(_) if delivery.envelope.is_expired(Instant::now()) => {
                self.completed.push((delivery.id, Outcome::Expired));
            }
            _ => self.sink.fail(delivery.id, outcome, describe()),
        }
    }

    fn delivered(&mut self, published: &Published, mut outcome: Outcome) {
        self.count_dropped(published);
        if self.config.route.is_request {
            // The route has no responder. The requester learns how far its message got.
            let achieved = outcome.reached().max(Some(Level::Receipt));
            outcome = Outcome::Reply(Box::new(Reply {
                achieved,
                ..Reply::default()
            }));
        }
        let id = published.delivery.id;
        match published.synced {
            Token::KEPT => self.completed.push((id, outcome)),
            token => self.unsynced.push_back((token, id, outcome)),
        }
    }

    /// Counts the copies that full queues miss of a message which is not retried.
    fn count_dropped(&mut self, published: &Published) {
        if published.copies.placements.full == 0 {
            return;
        }
        let dropped = self
            .destination
            .metrics
            .queue_dropped(QueueFull::DropNewest);
        dropped.add(published.copies.placements.full as u64);
        let now = Instant::now();
        if self.warned_at.is_none_or(|at| at + WARNING_INTERVAL <= now) {
            self.warned_at = Some(now);
            let (route, topic) = (&self.config.route.id, Claim(published.topic.as_str()));
            warn!(%route, ?topic, "message dropped for a subscriber whose queue is full");
        }
    }

    fn turn_back(&mut self, delivery: &Delivery, reason: Reason) {
        self.blocked_keys.insert(delivery.key, reason.clone());
        self.sink.fail(delivery.id, Outcome::Unavailable, reason);
    }

    fn remember_overdue(&mut self, published: &Published, newest: Option<&Arc<Settlement>>) {
        let Some(settlement) = &published.settlement else {
            return;
        };
        // A message that expired or was dead-lettered meanwhile is not retried. The open ones are
        // bounded by the queues that hold their copies.
        if self.overdue.len() >= MAX_OVERDUE && self.overdue.len() == self.overdue.capacity() {
            self.overdue
                .retain(|_, earlier| earlier.settlement.status().is_open());
        }
        let overdue = Overdue {
            copies: published.copies,
            settlement: Arc::clone(settlement),
            synced: published.synced,
            newest: Arc::clone(newest.unwrap_or(settlement)),
        };
        self.overdue.insert(published.delivery.envelope.id, overdue);
    }

    /// Publishes a request. The first valid reply completes it.
    fn request(&self, delivery: &Delivery, mut publish: Publish, now: Instant) {
        let limit = now + self.config.route.timeout.unwrap_or_default();
        let deadline = delivery.deadline.map_or(limit, |at| at.min(limit));
        publish.qos = QoS::AtLeastOnce;
        // A later subscriber could not reply any more.
        publish.retain = false;
        let topic = publish.topic.clone();
        let replies = Arc::clone(&self.destination.replies);
        let opened = replies.open(|address| {
            let message: &mut MessageProperties = &mut publish.properties.message;
            message.response_topic = Some(address.topic.clone());
            message.correlation_data = Some(address.correlation.clone());
            message.message_expiry_secs = Some(seconds_left(deadline, now));
            let mut receivers = Vec::new();
            let publication = Publication {
                receivers: Some(&mut receivers),
                ..Publication::default()
            };
            let make = || Arc::new(Message::new(publish, now));
            let router = &self.destination.router;
            router.publish(topic.as_bytes(), publication, make);
            receivers
        });
        let id = delivery.id;
        let Some((address, reply)) = opened else {
            let reason = format!("topic {:?}: no subscriber", Claim(topic.as_str()));
            let outcome = Outcome::Dropped(DropCause::NoSubscriber);
            return self.sink.fail(id, outcome, reason);
        };
        self.requests.push(Box::pin(async move {
            let reply = timeout_at(deadline, reply).await;
            replies.close(&address);
            match reply {
                Ok(Ok(reply)) => (id, Outcome::Reply(Box::new(reply))),
                // A responder may have acted on the request.
                Ok(Err(_)) | Err(_) => (id, Outcome::Indeterminate),
            }
        }));
    }
}
