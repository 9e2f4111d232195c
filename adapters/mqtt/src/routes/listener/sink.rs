//! The sink of a route that delivers to the clients of a listener.
//!
//! A message is published to the listener group (the listeners with the same `mqtt.group`) like a
//! client's message, and each matching subscriber gets a copy in its queue. The message completes
//! when no responsive subscriber still has to acknowledge it and its copies are in the session
//! store. [`CopySummary::outcome`] gives the result.
//!
//! If a slow or stalled subscriber delays a message and there are other subscribers, the message is
//! *overdue*: it is returned to the route as unavailable, to free its in-flight slot. That
//! subscriber keeps its copy and gets no second one when the route retries.
//!
//! A message that waits for a stalled member of a shared subscription is *set aside* instead: it
//! stays in the sink, but no longer counts against the route's in-flight limit. Returning it would
//! block its topic for the other members.
//!
//! An offline anonymous session may have been abandoned, so it does not satisfy a message that waits
//! for a subscriber. Its copy is *deferred* until the message is delivered.

mod copies;

use std::collections::{HashMap, VecDeque};
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use rustc_hash::FxHashMap;
use tokio::time::{Instant, Sleep, sleep, sleep_until, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tracing::{info, warn};
use weida_engine::sink::{PendingReply, reply_deadline};
use weida_engine::{
    AckOn, ConnectionState, Delivery, DeliveryId, DropCause, Level, MessageId, Outcome, Reason,
    Reply, Resent, SinkHandle, Untrusted, remedy,
};

use self::copies::CopySummary;
use crate::broker::GroupHandle;
use crate::broker::replies::ExpectedReply;
use crate::broker::router::{PublishContext, RetainedQuotaExceeded};
use crate::broker::session::message::{Message, seconds_left};
use crate::broker::session::{CommitWaiter, JournalToken, WakeList};
use crate::broker::settlement::{FanOutTracker, Settlement, SettlementStatus};
use crate::broker::waiting_sinks::SinkWaker;
use crate::codec::{MessageProperties, Publish, QoS, TopicName};
use crate::config::{EgressRoute, Listener, QueueFull, ReplyMode};
use crate::routes::headers::is_routed;
use crate::routes::outgoing::{PublishConverter, ReceiverLimits};

/// Maximum number of messages received from the route at once.
const BATCH_SIZE: usize = 256;
/// Number of batches to publish before the task yields.
const ROUNDS_PER_POLL: usize = 4;
/// How long a slow subscriber may keep a message in flight.
const OVERDUE_AFTER: Duration = Duration::from_secs(2);
/// Interval between checks for overdue messages.
const OVERDUE_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Size of the overdue table above which resolved entries are removed.
const MAX_OVERDUE: usize = 16_384;
/// Minimum interval between warnings about dropped copies.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// The sink of one route.
#[derive(Debug)]
pub(crate) struct Egress {
    config: EgressRoute,
    sink: SinkHandle,
    shared: GroupHandle,
    limits: ReceiverLimits,
    outgoing: PublishConverter,
    waker: Arc<SinkWaker>,
    store: CommitWaiter,
    batch: Vec<Delivery>,
    /// Messages that wait for subscribers.
    awaiting_subscribers: VecDeque<PublishedMessage>,
    /// Messages that wait for a stalled member of a shared subscription. They do not count against
    /// the route's limits; the subscriber queues that hold their copies bound their number.
    set_aside: Vec<PublishedMessage>,
    /// Delivered messages that wait for the session store.
    uncommitted: VecDeque<(JournalToken, DeliveryId, Outcome)>,
    completed: Vec<(DeliveryId, Outcome)>,
    /// Messages that were returned to the route while a slow or stalled subscriber has a copy.
    overdue: FxHashMap<MessageId, OverdueMessage>,
    /// The deferred copies of the pending messages, oldest first.
    deferred: Vec<Weak<DeferredCopies>>,
    overdue_check: Option<Pin<Box<Sleep>>>,
    /// Counts this route's requests in the group's table.
    requests: TaskTracker,
    /// Fires when the next request in that table may have expired.
    expiry: Option<Pin<Box<Sleep>>>,
    /// Ordering keys whose messages were returned to the route in this round of polling, with the
    /// reason. Later messages with the same key are returned too, so that they do not overtake.
    blocked_keys: FxHashMap<u64, Reason>,
    /// Topics without a subscriber in this round of polling. Later messages on them are not
    /// published either, so that they do not overtake.
    unroutable: HashMap<TopicName, Option<Reason>>,
    has_consumers: Option<bool>,
    warned_at: Option<Instant>,
}

/// A message whose copies are in the queues of its subscribers.
#[derive(Debug)]
struct PublishedMessage {
    delivery: Delivery,
    topic: TopicName,
    copies: CopySummary,
    settlement: Option<Arc<Settlement>>,
    /// The store commit that covers all of its copies.
    commit: JournalToken,
    deferred: Option<Arc<DeferredCopies>>,
    published_at: Instant,
}

/// The sessions that get a message once it is delivered, by their numbers.
#[derive(Debug)]
struct DeferredCopies {
    /// The message's ordering key.
    key: u64,
    is_queued: AtomicBool,
    message: Arc<Message>,
    sessions: Vec<u64>,
}

/// The state of a [`PublishedMessage`] between its return to the route and the retry.
#[derive(Debug)]
struct OverdueMessage {
    copies: CopySummary,
    settlement: Arc<Settlement>,
    commit: JournalToken,
    deferred: Option<Arc<DeferredCopies>>,
    /// The newest message of the same key that was returned with it. The key stays blocked until
    /// that one resolves, so that the route can spool its other messages.
    newest: Arc<Settlement>,
}

impl PublishedMessage {
    fn status(&self) -> SettlementStatus {
        let settlement = self.settlement.as_ref();
        settlement.map_or_else(SettlementStatus::default, |settlement| settlement.status())
    }

    /// Returns whether the message stays in flight.
    ///
    /// A message held only by a stalled subscriber also stays if returning it frees no other
    /// subscriber, or would block its topic for the other members of a shared subscription.
    fn is_pending(
        &self,
        status: SettlementStatus,
        has_other_subscribers: impl FnOnce() -> bool,
    ) -> bool {
        status.is_awaited()
            || (status.is_open()
                && self.copies.outcome(status).is_err()
                && (status.any_shared() || !has_other_subscribers()))
    }
}

impl Egress {
    pub(crate) fn new(
        config: &EgressRoute,
        listener: &Listener,
        shared: GroupHandle,
        sink: SinkHandle,
    ) -> Self {
        Self {
            config: config.clone(),
            sink,
            limits: ReceiverLimits {
                qos: QoS::from_bits(config.to.qos.as_u8()).unwrap_or(QoS::AtLeastOnce),
                max_message_bytes: listener.max_message_bytes(),
                retain_available: listener.options.mqtt.retain,
            },
            outgoing: PublishConverter::new(config.route.clone(), config.to.retain),
            waker: Arc::default(),
            store: CommitWaiter::new(&shared.journal),
            shared,
            batch: Vec::new(),
            awaiting_subscribers: VecDeque::new(),
            set_aside: Vec::new(),
            uncommitted: VecDeque::new(),
            completed: Vec::new(),
            overdue: FxHashMap::default(),
            deferred: Vec::new(),
            overdue_check: None,
            requests: TaskTracker::new(),
            expiry: None,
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
        if self.limits.retain_available && self.outgoing.keeps_retain() {
            self.sink.request_resync();
        }
        stop.run_until_cancelled(poll_fn(|cx| self.poll_deliver(cx)))
            .await;
        let requests = self.requests.clone();
        requests.close();
        let mut replied = pin!(requests.wait());
        let drained = poll_fn(|cx| {
            self.waker.register(cx.waker());
            self.resolve_set_aside();
            self.poll_in_flight(cx);
            std::task::ready!(replied.as_mut().poll(cx));
            match self.in_flight() {
                0 => Poll::Ready(()),
                _ => Poll::Pending,
            }
        });
        if timeout(drain, drained).await.is_err() {
            let route = &self.config.route.name;
            let unacknowledged = self.in_flight();
            info!(%route, aborted = unacknowledged, "drain timed out with unacknowledged deliveries");
        }
    }

    fn in_flight(&self) -> usize {
        self.awaiting_subscribers.len()
            + self.set_aside.len()
            + self.uncommitted.len()
            + self.requests.len()
    }

    /// Returns `Ready` when the route has closed.
    fn poll_deliver(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        self.waker.register(cx.waker());
        if self.waker.take_progress() {
            self.sink.report_progress();
        }
        let mut should_yield = false;
        for round in 0.. {
            let should_retry = self.waker.take_retry();
            if should_retry {
                self.resolve_set_aside();
            }
            self.poll_in_flight(cx);
            self.poll_overdue(cx);
            if should_retry {
                self.report_consumers();
                self.sink.retry_now();
            }
            if should_yield || round == ROUNDS_PER_POLL {
                break;
            }
            let version = self.shared.router.waiting_sinks().version();
            let received = self.sink.poll_recv_many(cx, &mut self.batch, BATCH_SIZE);
            if std::task::ready!(received).is_none() {
                return Poll::Ready(());
            }
            should_yield = self.publish_batch();
            if !self.blocked_keys.is_empty() || !self.unroutable.is_empty() {
                self.wait_for_demand(version);
            }
        }
        // Yield, so that the subscribers' tasks can run on the shared worker threads.
        cx.waker().wake_by_ref();
        Poll::Pending
    }

    /// Completes the messages whose outcome is known.
    fn poll_in_flight(&mut self, cx: &mut Context<'_>) {
        self.blocked_keys.clear();
        self.unroutable.clear();
        let version = self.shared.router.waiting_sinks().version();
        let mut index = 0;
        let mut needs_demand = false;
        let mut set_aside_ids = Vec::new();
        while let Some(published) = self.awaiting_subscribers.get(index) {
            let status = published.status();
            let has_other_subscribers = || self.shared.router.has_several_subscribers();
            let is_pending = published.is_pending(status, has_other_subscribers);
            if is_pending
                && (status.is_awaited() || !status.any_shared() || !has_other_subscribers())
            {
                needs_demand |= !status.is_awaited();
                index += 1;
            } else if let Some(published) = self.awaiting_subscribers.remove(index) {
                if is_pending {
                    set_aside_ids.push(published.delivery.id);
                    self.set_aside.push(published);
                } else {
                    self.settle(&published, status);
                }
            }
        }
        if !set_aside_ids.is_empty() {
            self.sink.exempt_from_limits(&set_aside_ids);
        }
        if needs_demand || !self.blocked_keys.is_empty() {
            self.wait_for_demand(version);
        }
        if !self.blocked_keys.is_empty() {
            // A subscriber left or stalled, and a replacement may already have subscribed.
            self.blocked_keys.clear();
            self.waker.request_retry();
        }
        while let Some((token, ..)) = self.uncommitted.front()
            && self.store.poll(*token, cx).is_ready()
            && let Some((_, id, outcome)) = self.uncommitted.pop_front()
        {
            self.completed.push((id, outcome));
        }
        while let Some(timer) = &mut self.expiry
            && timer.as_mut().poll(cx).is_ready()
        {
            let next = self.shared.replies.expire(Instant::now());
            self.expiry = next.map(|at| Box::pin(sleep_until(at)));
        }
        self.sink.complete(self.completed.drain(..));
    }

    /// Moves the messages whose outcome is known from `set_aside` to the front of
    /// `awaiting_subscribers`.
    fn resolve_set_aside(&mut self) {
        let is_resolved =
            |message: &mut PublishedMessage| !message.is_pending(message.status(), || true);
        let resolved: Vec<_> = self.set_aside.extract_if(.., is_resolved).collect();
        for published in resolved.into_iter().rev() {
            self.awaiting_subscribers.push_front(published);
        }
    }

    /// Checks for overdue messages for as long as any message waits for a subscriber.
    fn poll_overdue(&mut self, cx: &mut Context<'_>) {
        while !self.awaiting_subscribers.is_empty() {
            let start = || Box::pin(sleep(OVERDUE_CHECK_INTERVAL));
            let check = self.overdue_check.get_or_insert_with(start);
            if check.as_mut().poll(cx).is_pending() {
                return;
            }
            self.overdue_check = None;
            if self.shared.router.has_several_subscriptions() {
                self.release_overdue(Instant::now());
            }
        }
    }

    /// Completes, or returns to the route, the messages that slow subscribers have delayed for too
    /// long.
    ///
    /// Messages of a shared subscription stay in flight. Returning them because of one busy member
    /// would block the topic for the other members.
    fn release_overdue(&mut self, now: Instant) {
        let mut newest = FxHashMap::default();
        for published in std::mem::take(&mut self.awaiting_subscribers) {
            let status = published.status();
            let key = published.delivery.key;
            let is_overdue = published.published_at + OVERDUE_AFTER <= now
                && published.copies.reliable
                && status.is_awaited()
                && !status.any_shared();
            if is_overdue
                && !status.any_congested()
                && let Ok(outcome) = published.copies.outcome(status)
            {
                self.complete_delivered(&published, outcome);
                continue;
            }
            if (is_overdue || newest.contains_key(&key))
                && let Some(settlement) = &published.settlement
            {
                newest.insert(key, Arc::clone(settlement));
            }
            self.awaiting_subscribers.push_back(published);
        }
        self.sink.complete(self.completed.drain(..));
        if newest.is_empty() {
            return;
        }
        self.report_consumers();
        // With a fixed topic, the route has no other messages that other subscribers could receive,
        // so returning these would not help.
        if self.has_consumers != Some(true) {
            return;
        }
        for published in std::mem::take(&mut self.awaiting_subscribers) {
            match newest.get(&published.delivery.key) {
                Some(newest) if published.copies.reliable => self.defer(&published, newest),
                Some(_) | None => self.awaiting_subscribers.push_back(published),
            }
        }
        self.blocked_keys.clear();
    }

    /// Returns a message to the route until no responsive subscriber delays `newest`.
    fn defer(&mut self, published: &PublishedMessage, newest: &Arc<Settlement>) {
        let topic = Untrusted(published.topic.as_str());
        let reason = Reason::from(format!("topic {topic:?}: the subscriber is slow"))
            .with_remedy(remedy::READ_FASTER);
        self.return_to_route(&published.delivery, reason);
        self.remember_overdue(published, Some(newest));
        newest.retry_when_resolved();
    }

    fn wait_for_demand(&mut self, version: u64) {
        self.shared
            .router
            .waiting_sinks()
            .wait(version, &self.waker);
        self.report_consumers();
    }

    /// Reports to the route whether a subscriber could receive its messages on other topics.
    fn report_consumers(&mut self) {
        let template = self.config.route.topic.as_str();
        let has_consumers = template.find('{').is_some_and(|variable| {
            let levels = template[..variable].rfind('/').map_or(0, |slash| slash + 1);
            let prefix = &template.as_bytes()[..levels];
            self.shared.router.has_subscribers_below(prefix)
        });
        if self.has_consumers.replace(has_consumers) != Some(has_consumers) {
            self.sink.set_has_consumers(has_consumers);
        }
    }

    /// Publishes the received batch. Returns whether a subscriber's queue is filling up.
    fn publish_batch(&mut self) -> bool {
        let now = Instant::now();
        let mut wakes = WakeList::default();
        let mut should_yield = false;
        let mut batch = std::mem::take(&mut self.batch);
        for delivery in batch.drain(..) {
            let route = &self.config.route;
            if let Some(reason) = self.blocked_keys.get(&delivery.key)
                && !route.expects_reply(&delivery.envelope)
            {
                self.sink
                    .fail(delivery.id, Outcome::Unavailable, reason.clone());
                continue;
            }
            match self.outgoing.publish(&delivery.envelope, self.limits, now) {
                Err((outcome, reason)) => self.sink.fail(delivery.id, outcome, reason),
                Ok(publish)
                    if route.is_request
                        && self.config.to.reply != Some(ReplyMode::None)
                        && !delivery.envelope.is_one_way =>
                {
                    self.request(&delivery, publish, now);
                }
                Ok(publish) if publish.retain && self.is_redundant(&delivery, &publish, now) => {
                    self.sink.complete([(delivery.id, Outcome::Filtered)]);
                }
                Ok(publish) => should_yield |= self.publish(delivery, publish, now, &mut wakes),
            }
        }
        self.batch = batch;
        should_yield
    }

    /// Returns whether this is a resent value that the listener has, or that would replace what a
    /// client has published since.
    fn is_redundant(&self, delivery: &Delivery, publish: &Publish, now: Instant) -> bool {
        let is_current = |message: &Message| {
            let held = message.publish();
            held.payload == publish.payload || !is_routed(&held.properties.message)
        };
        let retained = self.shared.router.retained();
        Resent::of(&delivery.envelope).is_some()
            && retained.is_up_to_date(&publish.topic, now, is_current)
    }

    /// Publishes one message to its subscribers. Returns whether one's queue is filling up.
    fn publish(
        &mut self,
        delivery: Delivery,
        publish: Publish,
        now: Instant,
        wakes: &mut WakeList,
    ) -> bool {
        let topic = publish.topic.clone();
        let retained = publish.retain;
        let mut earlier = None;
        if !self.overdue.is_empty()
            && let Some(overdue) = self.overdue.remove(&delivery.envelope.id)
        {
            let published = PublishedMessage {
                delivery: delivery.clone(),
                topic: topic.clone(),
                copies: overdue.copies,
                settlement: Some(Arc::clone(&overdue.settlement)),
                commit: overdue.commit,
                deferred: overdue.deferred,
                published_at: now,
            };
            let mut delays = [&overdue.newest, &overdue.settlement].into_iter();
            if let Some(delay) = delays.find(|settlement| settlement.status().is_awaited()) {
                self.defer(&published, delay);
                return false;
            }
            if let Ok(outcome) = published.copies.outcome(published.status()) {
                self.complete_delivered(&published, outcome);
                return false;
            }
            earlier = published.settlement;
        }
        let route = &self.config.route;
        let router = &self.shared.router;
        // The route's `timeout` also holds in the queue of a session. A retained value is state.
        let deliver_by = if retained {
            None
        } else {
            delivery.envelope.deliver_by
        };
        let message = Arc::new(Message::new(publish, now).expiring_by(deliver_by));
        let mut commit = JournalToken::COMMITTED;
        if retained {
            let envelope = &delivery.envelope;
            let result = if route.may_resend(envelope) && !envelope.is_adopted() {
                router.retained().set(&message, now)
            } else {
                router.retained().set_unacknowledged(&message, now)
            };
            match result {
                Ok(token) => commit = token,
                Err(RetainedQuotaExceeded) => {
                    let reason = "the listener's limit on retained messages is reached".into();
                    self.return_to_route(&delivery, reason);
                    return false;
                }
            }
        }
        let confirm = route.is_request || route.ack_on != AckOn::Sent;
        let reliable = route.may_resend(&delivery.envelope);
        self.deferred.retain(|copies| copies.strong_count() > 0);
        let previous = self.unqueued_of(delivery.key).next_back();
        let mut tracker = FanOutTracker::new(&self.waker, confirm, reliable);
        if !retained && delivery.envelope.terms.on_unroutable.keeps_message() {
            let behind = previous.as_ref().map(|copies| copies.sessions.as_slice());
            tracker.require_subscriber(behind.unwrap_or_default());
        }
        let mut fan_out = retained || !self.unroutable.contains_key(&topic);
        if let Some(earlier) = earlier {
            let status = earlier.status();
            let is_resolved = status.any_acked() || (status.any_rejected() && !status.is_open());
            fan_out &= !is_resolved;
            if is_resolved || status.is_open() {
                tracker.resume(earlier);
            }
        }
        let publication = PublishContext {
            tracker: Some(&tracker),
            wakes: Some(wakes),
            ..PublishContext::default()
        };
        let share = || Arc::clone(&message);
        let delivered = fan_out.then(|| router.publish(topic.as_bytes(), publication, share));
        let delivered = delivered.unwrap_or_default();
        let sessions = tracker.take_deferred();
        let deferred = (!sessions.is_empty()).then(|| {
            Arc::new(DeferredCopies {
                key: delivery.key,
                is_queued: AtomicBool::new(false),
                message,
                sessions,
            })
        });
        self.deferred.extend(deferred.as_ref().map(Arc::downgrade));
        let (placements, settlement) = tracker.finish();
        let commit = commit.max(delivered.commit);
        let published = PublishedMessage {
            delivery,
            topic,
            copies: CopySummary {
                placements,
                retained,
                durable: confirm && commit != JournalToken::COMMITTED,
                reliable,
            },
            settlement,
            commit: if confirm {
                commit
            } else {
                JournalToken::COMMITTED
            },
            deferred,
            published_at: now,
        };
        let status = published.status();
        if published.is_pending(status, || router.has_several_subscribers()) {
            self.awaiting_subscribers.push_back(published);
        } else {
            self.settle(&published, status);
        }
        delivered.congested
    }

    /// Completes a message that no responsive subscriber delays any more.
    fn settle(&mut self, published: &PublishedMessage, status: SettlementStatus) {
        let PublishedMessage {
            delivery, topic, ..
        } = published;
        let (outcome, problem) = match published.copies.outcome(status) {
            Ok(outcome) => return self.complete_delivered(published, outcome),
            Err(failure) => failure,
        };
        let describe =
            || problem.map_text(|text| format!("topic {:?}: {text}", Untrusted(topic.as_str())));
        match outcome {
            Outcome::Unavailable => {
                self.return_to_route(delivery, describe());
                if status.is_open() {
                    self.remember_overdue(published, None);
                }
            }
            Outcome::Dropped(DropCause::NoSubscriber) if published.copies.reliable => {
                let reason = self.unroutable.entry(topic.clone()).or_default();
                let reason = reason.get_or_insert_with(describe).clone();
                self.sink.fail(delivery.id, outcome, reason);
            }
            // Having no subscriber is normal for at-most-once messages, so complete it with the
            // batch and build no reason.
            Outcome::Dropped(DropCause::NoSubscriber) => {
                self.unroutable.entry(topic.clone()).or_default();
                self.completed.push((delivery.id, outcome));
            }
            Outcome::Published { .. } => {
                self.count_dropped(published, false);
                self.completed.push((delivery.id, outcome));
            }
            Outcome::Refused(_) if delivery.envelope.is_expired(Instant::now()) => {
                self.completed.push((delivery.id, Outcome::Expired));
            }
            _ => self.sink.fail(delivery.id, outcome, describe()),
        }
    }

    fn complete_delivered(&mut self, published: &PublishedMessage, mut outcome: Outcome) {
        self.count_dropped(published, true);
        if self.config.route.is_request {
            // The route has no responder, so the reply only reports the delivery level reached.
            let achieved = outcome.reached().max(Some(Level::Receipt));
            outcome = Outcome::Reply(Box::new(Reply {
                achieved,
                ..Reply::default()
            }));
        }
        let id = published.delivery.id;
        match published.commit.max(self.queue_deferred(published)) {
            JournalToken::COMMITTED => self.completed.push((id, outcome)),
            token => self.uncommitted.push_back((token, id, outcome)),
        }
    }

    /// Returns the deferred copies of a key that have yet to be queued, oldest first.
    fn unqueued_of(&self, key: u64) -> impl DoubleEndedIterator<Item = Arc<DeferredCopies>> {
        let pending = self.deferred.iter().filter_map(Weak::upgrade);
        pending.filter(move |copies| copies.key == key && !copies.is_queued.load(Relaxed))
    }

    /// Queues the deferred copies of a delivered message, after those of the earlier messages of its key.
    /// The token commits when they are stored.
    fn queue_deferred(&self, published: &PublishedMessage) -> JournalToken {
        let mut commit = JournalToken::COMMITTED;
        if let Some(own) = &published.deferred {
            for copies in self.unqueued_of(own.key) {
                if own.is_queued.load(Relaxed) {
                    break;
                }
                commit = commit.max(self.queue_copies(&copies));
            }
        }
        commit
    }

    fn queue_copies(&self, deferred: &DeferredCopies) -> JournalToken {
        deferred.is_queued.store(true, Relaxed);
        let mut tracker = FanOutTracker::new(&self.waker, true, false);
        tracker.limit_to(&deferred.sessions);
        let publication = PublishContext {
            tracker: Some(&tracker),
            ..PublishContext::default()
        };
        let message = || Arc::clone(&deferred.message);
        let topic = deferred.message.topic().as_bytes();
        let queued = self.shared.router.publish(topic, publication, message);
        let (placements, _) = tracker.finish();
        let dropped = self.shared.metrics.queue_dropped(QueueFull::DropNewest);
        dropped.add(placements.full as u64);
        queued.commit
    }

    /// Counts the copies that full queues dropped, for a message that is not retried.
    fn count_dropped(&mut self, published: &PublishedMessage, is_delivered: bool) {
        let full = published.copies.placements.full;
        if full == 0 {
            return;
        }
        let dropped = self.shared.metrics.queue_dropped(QueueFull::DropNewest);
        if is_delivered {
            dropped.add(full as u64);
        } else {
            // No subscriber got a copy, so the route counts this loss.
            dropped.own.add(full as u64);
        }
        let now = Instant::now();
        if self.warned_at.is_none_or(|at| at + WARNING_INTERVAL <= now) {
            self.warned_at = Some(now);
            let route = &self.config.route.name;
            let topic = Untrusted(published.topic.as_str());
            warn!(%route, ?topic, "message dropped for a subscriber whose queue is full");
        }
    }

    fn return_to_route(&mut self, delivery: &Delivery, reason: Reason) {
        self.blocked_keys.insert(delivery.key, reason.clone());
        self.sink.fail(delivery.id, Outcome::Unavailable, reason);
    }

    fn remember_overdue(&mut self, published: &PublishedMessage, newest: Option<&Arc<Settlement>>) {
        let Some(settlement) = &published.settlement else {
            return;
        };
        // A message that expired or was dead-lettered meanwhile is never retried, so remove
        // resolved entries. The subscriber queues bound the number of unresolved ones.
        if self.overdue.len() >= MAX_OVERDUE && self.overdue.len() == self.overdue.capacity() {
            self.overdue
                .retain(|_, earlier| earlier.settlement.status().is_open());
        }
        let overdue = OverdueMessage {
            copies: published.copies,
            settlement: Arc::clone(settlement),
            commit: published.commit,
            deferred: published.deferred.clone(),
            newest: Arc::clone(newest.unwrap_or(settlement)),
        };
        self.overdue.insert(published.delivery.envelope.id, overdue);
    }

    /// Publishes a request. The first valid reply completes it.
    fn request(&mut self, delivery: &Delivery, mut publish: Publish, now: Instant) {
        let deadline = reply_deadline(&self.sink, &self.config.route, delivery.deadline, now);
        let expires_at = delivery.deadline.unwrap_or(deadline);
        publish.qos = QoS::AtLeastOnce;
        // A later subscriber could not reply any more.
        publish.retain = false;
        let topic = publish.topic.clone();
        let is_received = self.shared.replies.open(|response_topic| {
            let correlation = Bytes::copy_from_slice(&rand::random::<[u8; 16]>());
            let message: &mut MessageProperties = &mut publish.properties.message;
            message.response_topic = Some(response_topic);
            message.correlation_data = Some(correlation.clone());
            message.message_expiry_secs = Some(seconds_left(expires_at, now));
            let mut receivers = Vec::new();
            let publication = PublishContext {
                receivers: Some(&mut receivers),
                ..PublishContext::default()
            };
            let make_message = || Arc::new(Message::new(publish, now));
            let router = &self.shared.router;
            router.publish(topic.as_bytes(), publication, make_message);
            if receivers.is_empty() {
                return None;
            }
            let expected = ExpectedReply {
                correlation,
                receivers,
                _open: self.requests.token(),
            };
            Some(PendingReply::new(
                self.sink.completer(),
                delivery.id,
                deadline,
                expected,
            ))
        });
        if !is_received {
            let reason = format!("topic {:?}: no subscriber", Untrusted(topic.as_str()));
            let outcome = Outcome::Dropped(DropCause::NoSubscriber);
            self.sink.fail(delivery.id, outcome, reason);
        } else if (self.expiry.as_ref()).is_none_or(|timer| deadline < timer.deadline()) {
            self.expiry = Some(Box::pin(sleep_until(deadline)));
        }
    }
}
