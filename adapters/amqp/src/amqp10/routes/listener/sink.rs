//! The sink for an address of the listener.
//!
//! On a queue-like address each message goes to one receiver that has credit. A message that the
//! receiver does not accept is returned to its route, which retries it in order. Only two kinds of
//! messages are queued here: those stored for durable links, which the route considers delivered,
//! and those that one client declined as `undeliverable-here` while another may still accept them.
//! A receiver that asks for a topic gets its own copy instead; see [`Subscribers`].
//!
//! On a fan-out address every receiver gets a copy, and a receiver that is too slow misses it.

mod fan_out;
mod stored;

use std::collections::{BTreeMap, VecDeque};
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, Sleep, sleep_until};
use weida_engine::sink::{PendingReply, reply_deadline};
use weida_engine::{
    AckOn, Completer, ComponentContext, ConnectionState, Delivery, DropCause, Outcome, Reason,
    Refusal, ReservedNames, RouteTableError, SinkHandle,
};

use super::copies::{ByteBudget, CopyReceiver, CopySender, SubjectFilter, copy_channel};
use super::requests::PendingRequests;
use super::unsettled::{
    DeliveryOwner, DeliveryResult, Subscriber, SubscriberBudget, SubscriberCopy, Subscribers,
    UnsettledDelivery,
};
use crate::amqp10::ListenerMetrics;
use crate::amqp10::codec::{Condition, DeliveryState, ErrorBody, Message};
use crate::amqp10::config::listener::{EgressRoute, MAX_BUFFERED_BYTES};
use crate::amqp10::routes::mapping::{
    allow_long_subjects, describe, encode_message, from_envelope,
};
use crate::amqp10::termini::StoredRow;

/// Maximum number of messages taken from the route at once.
const BATCH: usize = 32;
/// Number of stored messages waiting to be dead-lettered at which the address accepts no new ones.
const MAX_PENDING_DEAD_LETTERS: usize = 64;
/// Number and bytes of returned, stored messages at which the address accepts no new ones. The
/// route considers them delivered, so nothing else applies backpressure.
const MAX_RETURNED: usize = 2048;
const MAX_RETURNED_BYTES: usize = 2 * MAX_BUFFERED_BYTES;

/// One address that clients receive from.
pub(crate) struct OutgoingAddress {
    pub(crate) config: EgressRoute,
    completer: Completer,
    metrics: Arc<ListenerMetrics>,
    queue: Mutex<AddressQueue>,
    /// Connections that have credit and wait for a message.
    wakers: Arc<WakerSet>,
    /// The receivers of a fan-out address.
    copies: Mutex<Vec<CopySender>>,
    /// Notified when a returned message is taken.
    taken: Notify,
    /// Notified when a stored message is to be dead-lettered.
    dead_letter_queued: Notify,
}

struct AddressQueue {
    sink: SinkHandle,
    /// The rest of the last batch from the route.
    unsent: VecDeque<Delivery>,
    /// Returned messages, by when they may be sent again and then in order of their return.
    returned: BTreeMap<(Instant, u64), UnsettledDelivery>,
    returned_bytes: usize,
    next_return: u64,
    /// Stored messages to dead-letter, with the cause and reason.
    dead_letters: VecDeque<(UnsettledDelivery, DropCause, String)>,
    /// Fires when the next returned message is due.
    retry_timer: Option<Pin<Box<Sleep>>>,
    /// The client of each attached link.
    receivers: Vec<u64>,
    /// The attached links that get every message.
    subscribers: Subscribers,
}

impl AddressQueue {
    /// Returns the number of links that compete for messages.
    const fn competitors(&self) -> usize {
        self.receivers.len().saturating_sub(self.subscribers.len())
    }

    fn is_full(&self) -> bool {
        self.returned.len() >= MAX_RETURNED
            || self.returned_bytes >= MAX_RETURNED_BYTES
            || self.dead_letters.len() >= MAX_PENDING_DEAD_LETTERS
    }

    fn requeue(&mut self, message: UnsettledDelivery, due: Instant) {
        self.returned_bytes += message.stored_bytes();
        self.returned.insert((due, self.next_return), message);
        self.next_return += 1;
    }

    /// Takes the first returned message that `client` has not declined. If it is not due yet, sets
    /// a timer for it.
    fn poll_returned(&mut self, client: u64, cx: &mut Context<'_>) -> Poll<UnsettledDelivery> {
        let mut returned = self.returned.iter();
        let first = returned.find(|(_, message)| !message.declined_by.contains(&client));
        let Some((&key, _)) = first else {
            return Poll::Pending;
        };
        if key.0 > Instant::now() {
            // Another client may be waiting for an earlier deadline.
            let is_set = |retry_timer: &Pin<Box<Sleep>>| {
                retry_timer.deadline() <= key.0 && retry_timer.deadline() > Instant::now()
            };
            let retry_timer = self.retry_timer.take().filter(is_set);
            let retry_timer = self
                .retry_timer
                .insert(retry_timer.unwrap_or_else(|| Box::pin(sleep_until(key.0))));
            if retry_timer.as_mut().poll(cx).is_ready() {
                cx.waker().wake_by_ref();
            }
            return Poll::Pending;
        }
        self.remove_returned(key).map_or(Poll::Pending, Poll::Ready)
    }

    fn remove_returned(&mut self, key: (Instant, u64)) -> Option<UnsettledDelivery> {
        let message = self.returned.remove(&key)?;
        self.returned_bytes -= message.stored_bytes();
        Some(message)
    }

    /// Returns whether at least one attached client has not declined the message.
    fn has_eligible_receiver(&self, message: &UnsettledDelivery) -> bool {
        self.receivers
            .iter()
            .any(|client| !message.declined_by.contains(client))
    }
}

/// Wakes all connections, because the route remembers only the last waker.
#[derive(Default)]
struct WakerSet(Mutex<Vec<Waker>>);

impl Wake for WakerSet {
    fn wake(self: Arc<Self>) {
        // Taken out first, because a woken task may register again at once.
        let woken = std::mem::take(&mut *self.0.lock());
        woken.into_iter().for_each(Waker::wake);
    }
}

impl std::fmt::Debug for OutgoingAddress {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("OutgoingAddress")
            .field("route", &self.config.route.id)
            .finish_non_exhaustive()
    }
}

impl OutgoingAddress {
    pub(crate) fn new(
        mut config: EgressRoute,
        cx: &ComponentContext,
        metrics: &Arc<ListenerMetrics>,
    ) -> Result<Self, RouteTableError> {
        allow_long_subjects(&mut config.route);
        let sink = cx.sink(&config.route.id)?;
        let address = Self {
            config,
            completer: sink.completer(),
            metrics: Arc::clone(metrics),
            queue: Mutex::new(AddressQueue {
                sink,
                unsent: VecDeque::new(),
                returned: BTreeMap::new(),
                returned_bytes: 0,
                next_return: 0,
                dead_letters: VecDeque::new(),
                retry_timer: None,
                receivers: Vec::new(),
                subscribers: Subscribers::default(),
            }),
            wakers: Arc::default(),
            copies: Mutex::default(),
            taken: Notify::new(),
            dead_letter_queued: Notify::new(),
        };
        address.report_receivers(&address.queue.lock());
        Ok(address)
    }

    /// Returns whether each message goes to one receiver and not to all.
    pub(crate) const fn is_queue(&self) -> bool {
        !self.config.fans_out
    }

    /// Returns whether the address supports durable links.
    pub(crate) fn supports_durable(&self) -> bool {
        self.config.allows_durable && self.is_queue() && !self.is_presettled() && !self.is_request()
    }

    /// Returns whether the address carries requests.
    pub(crate) const fn is_request(&self) -> bool {
        self.config.route.is_request
    }

    /// Returns whether messages are sent pre-settled.
    pub(crate) fn is_presettled(&self) -> bool {
        self.config.route.ack_on == AckOn::Sent
    }

    /// Registers a link of `client`. On a fan-out address, returns the link's copies of the
    /// messages whose subject matches `topics`.
    pub(crate) fn attach(
        &self,
        client: u64,
        topics: SubjectFilter,
        budget: &Arc<ByteBudget>,
    ) -> Option<CopyReceiver> {
        let copies = self.config.fans_out.then(|| {
            let (sender, copies) = copy_channel(topics, budget);
            let mut senders = self.copies.lock();
            senders.retain(|sender| !sender.is_closed());
            senders.push(sender);
            copies
        });
        let mut queue = self.queue.lock();
        queue.receivers.push(client);
        self.report_receivers(&queue);
        copies
    }

    /// Registers a link of `client` that gets every message of a queue-like address.
    pub(crate) fn subscribe(
        &self,
        client: u64,
        budget: Arc<Mutex<SubscriberBudget>>,
    ) -> Arc<Subscriber> {
        let mut queue = self.queue.lock();
        queue.receivers.push(client);
        let subscriber = queue.subscribers.add(budget);
        self.report_receivers(&queue);
        subscriber
    }

    /// Unregisters a subscriber's link, whose unsettled messages were already returned.
    pub(crate) fn unsubscribe(&self, client: u64, subscriber: &Arc<Subscriber>) {
        self.queue.lock().subscribers.remove(subscriber);
        for copy in subscriber.close() {
            self.on_settled(copy, &DeliveryResult::Unsent, client);
        }
        self.detach(client);
    }

    /// Unregisters a link of `client`, whose unsettled messages were already returned.
    pub(crate) fn detach(&self, client: u64) {
        let queue = &mut *self.queue.lock();
        if let Some(index) = queue.receivers.iter().position(|other| *other == client) {
            queue.receivers.swap_remove(index);
        }
        let stranded = queue.returned.iter();
        let stranded = stranded.filter(|(_, message)| {
            !message.declined_by.is_empty() && !queue.has_eligible_receiver(message)
        });
        for key in Vec::from_iter(stranded.map(|(key, _)| *key)) {
            if let Some(message) = queue.remove_returned(key) {
                self.decline(queue, message);
            }
        }
        if queue.receivers.is_empty() {
            let unsent = queue.unsent.drain(..);
            self.completer
                .complete(unsent.map(|unsent| (unsent.id, Outcome::Unavailable)));
        }
        self.report_receivers(queue);
        self.wake();
    }

    fn report_receivers(&self, queue: &AddressQueue) {
        let receivers = queue.receivers.len();
        // A fan-out without receivers is not an outage.
        self.completer
            .set_state(if receivers > 0 || self.config.fans_out {
                ConnectionState::Connected
            } else {
                ConnectionState::Reconnecting(
                    Reason::from(self.reason("no receiver is attached"))
                        .with_remedy("Start the receiver, or correct its address."),
                )
            });
        self.completer.set_has_consumers(receivers > 0);
        // Competing receivers overtake each other.
        self.completer
            .set_preserves_order(queue.competitors() < 2 || self.config.fans_out);
        if receivers > 0 {
            self.completer.retry_now();
        }
    }

    /// Takes the next message for a link of `client` that has `credit`.
    pub(crate) fn poll_next(
        &self,
        client: u64,
        subscriber: Option<&Subscriber>,
        credit: u32,
        cx: &Context<'_>,
    ) -> Poll<UnsettledDelivery> {
        let queue = &mut *self.queue.lock();
        {
            let mut wakers = self.wakers.0.lock();
            if !wakers.iter().any(|waker| waker.will_wake(cx.waker())) {
                wakers.push(cx.waker().clone());
            }
        }
        if subscriber.is_some_and(|subscriber| subscriber.is_backing_off(cx.waker())) {
            return Poll::Pending;
        }
        if let Some(copy) = subscriber.and_then(Subscriber::pop) {
            return Poll::Ready(copy);
        }
        if subscriber.is_some() && queue.competitors() > 0 {
            return Poll::Pending;
        }
        let wake_all = Waker::from(Arc::clone(&self.wakers));
        let cx = &mut Context::from_waker(&wake_all);
        let was_full = queue.is_full();
        if let Poll::Ready(message) = queue.poll_returned(client, cx) {
            self.taken.notify_one();
            if was_full {
                self.wake();
            }
            return Poll::Ready(message);
        }
        if was_full || !queue.subscribers.has_room(subscriber, cx) {
            return Poll::Pending;
        }
        loop {
            while let Some(delivery) = queue.unsent.pop_front() {
                let message = self.prepare(delivery);
                if let Some(message) = message.and_then(|next| self.copy(queue, next, subscriber)) {
                    return Poll::Ready(message);
                }
            }
            let mut batch = Vec::from(std::mem::take(&mut queue.unsent));
            let polled = queue
                .sink
                .poll_recv_many(cx, &mut batch, BATCH.min(credit as usize));
            queue.unsent = batch.into();
            if !matches!(polled, Poll::Ready(Some(1..))) {
                return Poll::Pending;
            }
        }
    }

    /// Gives the subscribers their copies of a new message. Returns the message for the link that
    /// took it from the route, which is a copy if that is the subscriber `taker`.
    fn copy(
        &self,
        queue: &mut AddressQueue,
        message: UnsettledDelivery,
        taker: Option<&Subscriber>,
    ) -> Option<UnsettledDelivery> {
        let mut others = queue.subscribers.len();
        if taker.is_some() {
            others -= 1;
        }
        let (DeliveryOwner::Route { id, key }, 1..) = (&message.owner, others) else {
            return Some(message);
        };
        let delivery = taker.map(|_| Arc::new((*id, *key)));
        let missed = queue.subscribers.copy(&message, delivery.as_ref());
        self.metrics.lose_copies(missed);
        self.wake();
        taker.map_or(Some(message), Subscriber::pop)
    }

    /// Renders the subject of a delivery, or rejects the delivery.
    fn prepare(&self, delivery: Delivery) -> Option<UnsettledDelivery> {
        let Delivery { id, key, .. } = delivery;
        if self.is_request() && !self.completer.is_pending(id) {
            return None;
        }
        match self
            .config
            .route
            .destination_name(&delivery.envelope, &ReservedNames::NONE)
        {
            Ok(subject) => Some(UnsettledDelivery {
                envelope: delivery.envelope,
                subject,
                owner: DeliveryOwner::Route { id, key },
                delivery_count: delivery.attempt,
                return_count: 0,
                declined_by: Vec::new(),
                request: None,
            }),
            Err(error) => {
                self.completer
                    .fail(id, Outcome::Dropped(error.cause), self.reason(&error));
                None
            }
        }
    }

    /// Handles the disposition of a message at a receiver of `client`.
    pub(crate) fn on_settled(
        &self,
        mut message: UnsettledDelivery,
        disposition: &DeliveryResult,
        client: u64,
    ) {
        let (state, detail) = match disposition {
            // A request is completed by its reply.
            DeliveryResult::Settled(Some(DeliveryState::Accepted)) if message.request.is_some() => {
                return;
            }
            DeliveryResult::Settled(Some(DeliveryState::Accepted)) => {
                return self.finish(message, Outcome::Accepted);
            }
            DeliveryResult::Settled(state) => (
                state.as_ref(),
                format!("the receiver {}", describe(state.as_ref())),
            ),
            DeliveryResult::Unsent => (None, "the receiver's link closed".to_owned()),
            DeliveryResult::Detached => (None, "the receiver detached without settling".to_owned()),
            DeliveryResult::Lost => (None, "the connection to the receiver was lost".to_owned()),
        };
        if let Some((requests, id)) = message.request.take() {
            requests.remove(id);
        }
        let (is_unprocessed, is_declined) = match state {
            Some(DeliveryState::Rejected(error)) => {
                let is_full = |error: &ErrorBody| error.is(Condition::ResourceLimitExceeded);
                if !error.as_ref().is_some_and(is_full) {
                    return self.fail(message, Outcome::Refused(Refusal::Rejected), detail);
                }
                (true, false)
            }
            Some(DeliveryState::Released) => (true, false),
            Some(DeliveryState::Modified {
                delivery_failed,
                undeliverable_here,
            }) => (!delivery_failed, *undeliverable_here),
            _ => (*disposition == DeliveryResult::Unsent, false),
        };
        // A message that may be sent only once must not be processed twice.
        let is_at_most_once = !self.config.route.may_resend(&message.envelope);
        if is_at_most_once && !is_unprocessed {
            return self.fail(message, Outcome::Indeterminate, detail);
        }
        self.metrics.returned.inc();
        if !is_unprocessed {
            message.delivery_count += 1;
        }
        let is_settled = matches!(disposition, DeliveryResult::Settled(_));
        if is_settled {
            message.return_count += 1;
        }
        let is_copy = matches!(message.owner, DeliveryOwner::Subscriber(_));
        if is_copy && is_declined {
            return self.fail(message, Outcome::Refused(Refusal::Rejected), detail);
        } else if is_copy && state.is_some() {
            if let Some(message) = SubscriberCopy::enqueue(message) {
                return self.fail(message, Outcome::Unavailable, detail);
            }
        } else if is_declined {
            message.declined_by.push(client);
            self.decline(&mut self.queue.lock(), message);
        } else if message.is_stored() {
            let mut due = Instant::now();
            if is_settled && let Some(delay) = message.retry_delay() {
                due += delay;
            }
            self.queue.lock().requeue(message, due);
        } else if *disposition == DeliveryResult::Lost {
            return self.fail(message, Outcome::Indeterminate, detail);
        } else {
            if let (DeliveryOwner::Route { id, .. }, false) = (&message.owner, is_unprocessed) {
                self.completer.count_attempt(*id);
            }
            return self.fail(message, Outcome::Unavailable, detail);
        }
        self.wake();
    }

    /// Offers a declined message to the other clients, or rejects it if no other client is
    /// attached.
    fn decline(&self, queue: &mut AddressQueue, message: UnsettledDelivery) {
        if queue.has_eligible_receiver(&message) {
            return queue.requeue(message, Instant::now());
        }
        let detail = "every receiver settled the message as undeliverable-here";
        self.fail_locked(queue, message, Outcome::Refused(Refusal::Rejected), detail);
    }

    /// Completes a message that was delivered or has expired.
    pub(crate) fn finish(&self, message: UnsettledDelivery, outcome: Outcome) {
        match message.owner {
            DeliveryOwner::Route { id, .. } => self.completer.complete([(id, outcome)]),
            DeliveryOwner::Store(row) => row.delete(),
            DeliveryOwner::Subscriber(copy) => {
                if let Some(delivery) = &copy.delivery {
                    self.completer.complete([(delivery.0, outcome)]);
                }
            }
        }
    }

    /// Reports that a message was not delivered, and why.
    pub(crate) fn fail(
        &self,
        message: UnsettledDelivery,
        outcome: Outcome,
        detail: impl std::fmt::Display,
    ) {
        self.fail_locked(&mut self.queue.lock(), message, outcome, detail);
    }

    /// Ends a message whose deadline has passed. The route's `timeout` makes it a dead letter.
    pub(crate) fn expire(&self, message: UnsettledDelivery) {
        if message.envelope.is_expired(Instant::now()) {
            return self.finish(message, Outcome::Expired);
        }
        let outcome = Outcome::Dropped(DropCause::Expired);
        self.fail(message, outcome, "the route's timeout has ended");
    }

    fn fail_locked(
        &self,
        queue: &mut AddressQueue,
        mut message: UnsettledDelivery,
        outcome: Outcome,
        detail: impl std::fmt::Display,
    ) {
        if let DeliveryOwner::Subscriber(copy) = &mut message.owner {
            // The message has failed only if this is its last copy, and none was accepted.
            let last = copy.delivery.take().and_then(Arc::into_inner);
            let Some((id, key)) = last.filter(|(id, _)| self.completer.is_pending(*id)) else {
                return;
            };
            message.owner = DeliveryOwner::Route { id, key };
        }
        let reason = self.reason(detail);
        let DeliveryOwner::Route { id, key } = message.owner else {
            let cause = match outcome {
                Outcome::Refused(refusal) => refusal.cause(),
                Outcome::Dropped(cause) => cause,
                _ => return self.finish(message, outcome),
            };
            queue.dead_letters.push_back((message, cause, reason));
            return self.dead_letter_queued.notify_one();
        };
        let mut successors = Vec::new();
        if matches!(outcome, Outcome::Unavailable | Outcome::Indeterminate) {
            successors.extend(
                queue
                    .unsent
                    .iter()
                    .filter(|later| later.key == key)
                    .map(|later| later.id),
            );
            queue.unsent.retain(|later| later.key != key);
        }
        self.completer.fail(id, outcome, reason);
        self.completer
            .complete(successors.into_iter().map(|id| (id, Outcome::Unavailable)));
    }

    /// Rejects a message that exceeds the `max-message-size` of its link.
    pub(crate) fn reject_too_large(&self, message: UnsettledDelivery, bytes: usize) {
        let detail = format!("a message of {bytes} bytes exceeds the receiver's max-message-size");
        self.fail(message, Outcome::Refused(Refusal::TooLarge), detail);
    }

    /// Records that the message is now stored as `row`, and completes it at its route.
    pub(crate) fn mark_stored(&self, message: &mut UnsettledDelivery, row: StoredRow) {
        match std::mem::replace(&mut message.owner, DeliveryOwner::Store(row)) {
            DeliveryOwner::Route { id, .. } => self.completer.complete([(id, Outcome::Stored)]),
            // The message has moved to another durable link.
            DeliveryOwner::Store(older) => older.delete(),
            // A subscriber's link is never durable.
            DeliveryOwner::Subscriber(_) => {}
        }
    }

    /// Encodes a message. Returns `None` if it has expired.
    pub(crate) fn encode(delivery: &UnsettledDelivery, now: Instant) -> Option<Bytes> {
        Self::build_message(delivery, now)
            .as_ref()
            .map(encode_message)
    }

    /// Encodes a request and records it in `requests`. Returns `None` if it has expired.
    pub(crate) fn encode_request(
        &self,
        delivery: &mut UnsettledDelivery,
        (requests, max_reply_bytes): (&Arc<PendingRequests>, usize),
        now: Instant,
    ) -> Option<Bytes> {
        let mut request = Self::build_message(delivery, now)?;
        if let DeliveryOwner::Route { id, .. } = delivery.owner {
            let deadline = reply_deadline(&self.completer, &self.config.route, None, now);
            let pending = PendingReply::new(self.completer.clone(), id, deadline, max_reply_bytes);
            let request_id = requests.register(&mut request, pending, now);
            delivery.request = Some((Arc::clone(requests), request_id));
        }
        Some(encode_message(&request))
    }

    fn build_message(delivery: &UnsettledDelivery, now: Instant) -> Option<Message> {
        let envelope = &delivery.envelope;
        envelope
            .deadline()
            .is_none_or(|at| now < at)
            .then(|| from_envelope(envelope, &delivery.subject, delivery.delivery_count, now))
    }

    fn reason(&self, detail: impl std::fmt::Display) -> String {
        format!("address {:?}: {detail}", self.config.address)
    }

    /// Makes every connection that waits for a message poll again.
    fn wake(&self) {
        Arc::clone(&self.wakers).wake();
    }
}
