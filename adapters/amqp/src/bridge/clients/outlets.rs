//! The sink for an address of the listener.
//!
//! On a queue-like address each message goes to one receiver that has credit. A message that comes
//! back is returned to its route, which retries it in order. Only two kinds of messages wait here:
//! those in the store of durable links, which the route has released, and those that one client
//! declined as `undeliverable-here` while another may still take them.
//!
//! On a fan-out address every receiver gets a copy, and a receiver that is too slow misses it.

mod fan_out;
mod kept;

use std::collections::{BTreeMap, VecDeque};
use std::future::Future;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use tokio::sync::Notify;
use tokio::time::{Instant, Sleep, sleep_until};
use weida_bridge::body::{Body, Length};
use weida_bridge::{
    AckOn, Completer, ComponentContext, ConnectionState, Delivery, DropCause, FabricError, Outcome,
    Refusal, ReservedNames, SinkHandle,
};

use super::copies::{Budget, Copier, Copies, copies};
use super::owed::{Owed, Owner, Said};
use super::questions::Questions;
use crate::amqp10::ListenerMetrics;
use crate::amqp10::codec::{Condition, DeliveryState, ErrorBody, Message, encode_data_head};
use crate::amqp10::config::{EgressRoute, HELD_BYTES};
use crate::amqp10::termini::Row;
use crate::bridge::message::{allow_long_subjects, describe, encoded, is_sent_once, of_envelope};

/// Maximum number of messages taken from the route at once.
const BATCH: usize = 32;
/// The first and the longest delay of a stored message that receivers keep returning.
const BACKOFF: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(30));
/// Number of stored messages waiting to be dead-lettered at which the address takes no new ones.
const MAX_DEAD: usize = 64;
/// Number and bytes of returned, stored messages at which the address takes no new ones. The route
/// has released them, so nothing else applies backpressure.
const MAX_RETURNED: usize = 2048;
const MAX_RETURNED_BYTES: usize = 2 * HELD_BYTES;

/// One address that clients receive from.
pub(crate) struct Outflow {
    pub(crate) config: EgressRoute,
    completer: Completer,
    queue: Mutex<Queue>,
    /// Connections that have credit and wait for a message.
    waiting: Arc<Waiting>,
    /// The receivers of a fan-out address.
    copies: Mutex<Vec<Copier>>,
    /// Notified when a returned message is taken.
    taken: Notify,
    /// Notified when a stored message is to be dead-lettered.
    died: Notify,
}

struct Queue {
    sink: SinkHandle,
    /// The rest of the last batch from the route.
    unsent: VecDeque<Delivery>,
    /// Returned messages, by when they may be sent again and then in order of their return.
    returned: BTreeMap<(Instant, u64), Owed>,
    returned_bytes: usize,
    next_return: u64,
    /// Stored messages to dead-letter, with the cause and reason.
    dead: VecDeque<(Owed, DropCause, String)>,
    /// Fires when the next returned message is due.
    alarm: Option<Pin<Box<Sleep>>>,
    /// The client of each attached link.
    receivers: Vec<u64>,
}

impl Queue {
    fn is_full(&self) -> bool {
        self.returned.len() >= MAX_RETURNED
            || self.returned_bytes >= MAX_RETURNED_BYTES
            || self.dead.len() >= MAX_DEAD
    }

    fn put_back(&mut self, owed: Owed, due: Instant) {
        self.returned_bytes += owed.kept_bytes();
        self.returned.insert((due, self.next_return), owed);
        self.next_return += 1;
    }

    /// Takes the first returned message that `client` may have, or registers for the next one.
    fn poll_returned(&mut self, client: u64, cx: &mut Context<'_>) -> Poll<Owed> {
        let mut returned = self.returned.iter();
        let first = returned.find(|(_, owed)| !owed.declined_by.contains(&client));
        let Some((&key, _)) = first else {
            return Poll::Pending;
        };
        if key.0 > Instant::now() {
            // Another client may be waiting for an earlier alarm.
            let is_set = |alarm: &Pin<Box<Sleep>>| {
                alarm.deadline() <= key.0 && alarm.deadline() > Instant::now()
            };
            let alarm = self.alarm.take().filter(is_set);
            let alarm = self
                .alarm
                .insert(alarm.unwrap_or_else(|| Box::pin(sleep_until(key.0))));
            if alarm.as_mut().poll(cx).is_ready() {
                cx.waker().wake_by_ref();
            }
            return Poll::Pending;
        }
        self.remove_returned(key).map_or(Poll::Pending, Poll::Ready)
    }

    fn remove_returned(&mut self, key: (Instant, u64)) -> Option<Owed> {
        let owed = self.returned.remove(&key)?;
        self.returned_bytes -= owed.kept_bytes();
        Some(owed)
    }

    /// Returns whether an attached client has not declined the message.
    fn has_taker(&self, owed: &Owed) -> bool {
        self.receivers
            .iter()
            .any(|client| !owed.declined_by.contains(client))
    }
}

/// Wakes all connections, because the route remembers only the last waker.
#[derive(Default)]
struct Waiting(Mutex<Vec<Waker>>);

impl Wake for Waiting {
    fn wake(self: Arc<Self>) {
        // Taken out first, because a woken task may register again at once.
        let woken = std::mem::take(&mut *lock(&self.0));
        woken.into_iter().for_each(Waker::wake);
    }
}

impl std::fmt::Debug for Outflow {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Outflow")
            .field("route", &self.config.route.id)
            .finish_non_exhaustive()
    }
}

impl Outflow {
    pub(crate) fn new(mut config: EgressRoute, cx: &ComponentContext) -> Result<Self, FabricError> {
        allow_long_subjects(&mut config.route);
        let sink = cx.sink(&config.route.id)?;
        let outflow = Self {
            config,
            completer: sink.completer(),
            queue: Mutex::new(Queue {
                sink,
                unsent: VecDeque::new(),
                returned: BTreeMap::new(),
                returned_bytes: 0,
                next_return: 0,
                dead: VecDeque::new(),
                alarm: None,
                receivers: Vec::new(),
            }),
            waiting: Arc::default(),
            copies: Mutex::default(),
            taken: Notify::new(),
            died: Notify::new(),
        };
        outflow.report_receivers(0);
        Ok(outflow)
    }

    /// Returns whether each message goes to one receiver and not to all.
    pub(crate) const fn moves(&self) -> bool {
        !self.config.fans_out
    }

    /// Returns whether the address supports durable links.
    pub(crate) fn can_keep(&self) -> bool {
        self.config.may_keep && self.moves() && !self.on_sent() && !self.asks()
    }

    /// Returns whether its messages are requests.
    pub(crate) const fn asks(&self) -> bool {
        self.config.route.is_request
    }

    /// Returns whether messages are sent pre-settled.
    pub(crate) fn on_sent(&self) -> bool {
        self.config.route.ack_on == AckOn::Sent
    }

    /// Registers a link of `client`. On a fan-out address, returns the link's copies of the
    /// messages whose subject matches `topics`.
    pub(crate) fn attach(
        &self,
        client: u64,
        topics: Option<Box<str>>,
        budget: &Arc<Budget>,
    ) -> Option<Copies> {
        let copies = self.config.fans_out.then(|| {
            let (copier, copies) = copies(topics, budget);
            let mut all = lock(&self.copies);
            all.retain(|copier| !copier.is_closed());
            all.push(copier);
            copies
        });
        let mut queue = lock(&self.queue);
        queue.receivers.push(client);
        self.report_receivers(queue.receivers.len());
        copies
    }

    /// Unregisters a link of `client`, whose unsettled messages were already given back.
    pub(crate) fn detach(&self, client: u64) {
        let queue = &mut *lock(&self.queue);
        if let Some(index) = queue.receivers.iter().position(|other| *other == client) {
            queue.receivers.swap_remove(index);
        }
        let stranded = queue.returned.iter();
        let stranded =
            stranded.filter(|(_, owed)| !owed.declined_by.is_empty() && !queue.has_taker(owed));
        for key in Vec::from_iter(stranded.map(|(key, _)| *key)) {
            if let Some(owed) = queue.remove_returned(key) {
                self.decline(queue, owed);
            }
        }
        if queue.receivers.is_empty() {
            let unsent = queue.unsent.drain(..);
            self.completer
                .complete(unsent.map(|unsent| (unsent.id, Outcome::Unavailable)));
        }
        self.report_receivers(queue.receivers.len());
        self.wake();
    }

    fn report_receivers(&self, receivers: usize) {
        // A fan-out without receivers is not an outage.
        self.completer
            .set_state(match receivers > 0 || self.config.fans_out {
                true => ConnectionState::Connected,
                false => {
                    ConnectionState::Reconnecting(self.reason("no receiver is attached").into())
                }
            });
        self.completer.set_has_consumers(receivers > 0);
        // Competing receivers overtake each other.
        self.completer
            .set_preserves_order(receivers < 2 || self.config.fans_out);
        if receivers > 0 {
            self.completer.retry_now();
        }
    }

    /// Takes the next message for a link of `client` that has `credit`.
    pub(crate) fn poll_next(&self, client: u64, credit: u32, cx: &Context<'_>) -> Poll<Owed> {
        let queue = &mut *lock(&self.queue);
        {
            let mut waiting = lock(&self.waiting.0);
            if !waiting.iter().any(|waker| waker.will_wake(cx.waker())) {
                waiting.push(cx.waker().clone());
            }
        }
        let all = Waker::from(Arc::clone(&self.waiting));
        let cx = &mut Context::from_waker(&all);
        let was_full = queue.is_full();
        if let Poll::Ready(owed) = queue.poll_returned(client, cx) {
            self.taken.notify_one();
            if was_full {
                self.wake();
            }
            return Poll::Ready(owed);
        }
        if was_full {
            return Poll::Pending;
        }
        loop {
            while let Some(delivery) = queue.unsent.pop_front() {
                if let Some(owed) = self.accept(delivery) {
                    return Poll::Ready(owed);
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

    /// Renders the subject of a delivery, or rejects the delivery.
    fn accept(&self, delivery: Delivery) -> Option<Owed> {
        let Delivery { id, key, .. } = delivery;
        if self.asks() && !self.completer.is_pending(id) {
            return None;
        }
        match self
            .config
            .route
            .destination_name(&delivery.envelope, &ReservedNames::NONE)
        {
            Ok(subject) => Some(Owed {
                envelope: delivery.envelope,
                subject,
                owner: Owner::Route { id, key },
                failed: delivery.attempt,
                returns: 0,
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

    /// Handles what became of a message at a receiver of `client`.
    pub(crate) fn settled(
        &self,
        mut owed: Owed,
        said: &Said,
        client: u64,
        metrics: &ListenerMetrics,
    ) {
        let (state, what) = match said {
            // A request is completed by its reply.
            Said::Settled(Some(DeliveryState::Accepted)) if owed.request.is_some() => return,
            Said::Settled(Some(DeliveryState::Accepted)) => {
                return self.finish(owed, Outcome::Accepted);
            }
            Said::Settled(state) => (
                state.as_ref(),
                format!("the receiver {}", describe(state.as_ref())),
            ),
            Said::Unsent => (None, "the receiver's link closed".to_owned()),
            Said::Detached => (None, "the receiver detached without settling".to_owned()),
            Said::Lost => (None, "the connection to the receiver was lost".to_owned()),
        };
        if let Some((requests, correlation)) = owed.request.take() {
            requests.close(&correlation);
        }
        let (is_untouched, is_declined) = match state {
            Some(DeliveryState::Rejected(error)) => {
                let is_full = |error: &ErrorBody| error.is(Condition::ResourceLimitExceeded);
                if !error.as_ref().is_some_and(is_full) {
                    return self.fail(owed, Outcome::Refused(Refusal::Rejected), what);
                }
                (true, false)
            }
            Some(DeliveryState::Released) => (true, false),
            Some(DeliveryState::Modified {
                delivery_failed,
                undeliverable_here,
            }) => (!delivery_failed, *undeliverable_here),
            _ => (*said == Said::Unsent, false),
        };
        // A body can be read only once, and the others must not be processed twice.
        let is_consumed = owed.envelope.body.as_ref().is_some_and(Body::is_taken);
        let is_once = is_sent_once(&self.config.route, &owed.envelope);
        if is_consumed || (is_once && !is_untouched) {
            return self.fail(owed, Outcome::Indeterminate, what);
        }
        metrics.returned.inc();
        owed.failed += u32::from(!is_untouched);
        if is_declined {
            owed.declined_by.push(client);
            self.decline(&mut lock(&self.queue), owed);
        } else if owed.is_kept() {
            owed.returns += u32::from(matches!(said, Said::Settled(_)));
            let delay = match (said, owed.returns) {
                (Said::Settled(_), returns @ 2..) => BACKOFF
                    .0
                    .saturating_mul(1 << (returns - 2).min(16))
                    .min(BACKOFF.1),
                _ => Duration::ZERO,
            };
            lock(&self.queue).put_back(owed, Instant::now() + delay);
        } else if *said == Said::Lost {
            return self.fail(owed, Outcome::Indeterminate, what);
        } else {
            if let (Owner::Route { id, .. }, false) = (&owed.owner, is_untouched) {
                self.completer.count_attempt(*id);
            }
            return self.fail(owed, Outcome::Unavailable, what);
        }
        self.wake();
    }

    /// Offers a declined message to the other clients. If there is none, it is rejected.
    fn decline(&self, queue: &mut Queue, owed: Owed) {
        if queue.has_taker(&owed) {
            return queue.put_back(owed, Instant::now());
        }
        let what = "every receiver settled the message as undeliverable-here";
        self.fail_locked(queue, owed, Outcome::Refused(Refusal::Rejected), what);
    }

    /// Ends a message that was delivered or has expired.
    pub(crate) fn finish(&self, owed: Owed, outcome: Outcome) {
        match owed.owner {
            Owner::Route { id, .. } => self.completer.complete([(id, outcome)]),
            Owner::Store(row) => row.forget(),
        }
    }

    /// Reports that a message was not delivered, and why.
    pub(crate) fn fail(&self, owed: Owed, outcome: Outcome, what: impl std::fmt::Display) {
        self.fail_locked(&mut lock(&self.queue), owed, outcome, what);
    }

    fn fail_locked(
        &self,
        queue: &mut Queue,
        owed: Owed,
        outcome: Outcome,
        what: impl std::fmt::Display,
    ) {
        let reason = self.reason(what);
        let Owner::Route { id, key } = owed.owner else {
            let cause = match outcome {
                Outcome::Refused(refusal) => refusal.cause(),
                Outcome::Dropped(cause) => cause,
                _ => return self.finish(owed, outcome),
            };
            queue.dead.push_back((owed, cause, reason));
            return self.died.notify_one();
        };
        let mut overtakers = Vec::new();
        if matches!(outcome, Outcome::Unavailable | Outcome::Indeterminate) {
            overtakers.extend(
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
            .complete(overtakers.into_iter().map(|id| (id, Outcome::Unavailable)));
    }

    /// Rejects a message that exceeds the `max-message-size` of its link.
    pub(crate) fn too_large(&self, owed: Owed, bytes: usize) {
        let what = format!("a message of {bytes} bytes exceeds the receiver's max-message-size");
        self.fail(owed, Outcome::Refused(Refusal::TooLarge), what);
    }

    /// Makes the store responsible for a message that it now holds as `row`.
    pub(crate) fn keep(&self, owed: &mut Owed, row: Row) {
        match std::mem::replace(&mut owed.owner, Owner::Store(row)) {
            Owner::Route { id, .. } => self.completer.complete([(id, Outcome::Stored)]),
            // It has moved to another link.
            Owner::Store(older) => older.forget(),
        }
    }

    /// Returns whether the route no longer waits for a message.
    pub(crate) fn is_abandoned(&self, owed: &Owed) -> bool {
        matches!(owed.owner, Owner::Route { id, .. } if !self.completer.is_pending(id))
    }

    /// Encodes a message. Returns `None` if it has expired.
    pub(crate) fn encode(owed: &Owed, now: Instant) -> Option<Bytes> {
        Self::message(owed, now).as_ref().map(encoded)
    }

    /// Encodes a request and records it in `requests`. Returns `None` if it has expired.
    pub(crate) fn encode_request(
        &self,
        owed: &mut Owed,
        (requests, max_reply_bytes): (&Arc<Questions>, usize),
        now: Instant,
    ) -> Option<Bytes> {
        let mut message = Self::message(owed, now)?;
        let correlation = requests.address_request(&mut message);
        if let Owner::Route { id, .. } = owed.owner {
            requests.open(
                correlation.clone(),
                (self.completer.clone(), id),
                max_reply_bytes,
            );
        }
        owed.request = Some((Arc::clone(requests), correlation));
        Some(encoded(&message))
    }

    /// Encodes the sections before a streamed body, and returns them with the total size.
    pub(crate) fn encode_head(
        owed: &Owed,
        body: &Body,
        now: Instant,
    ) -> Result<(Bytes, usize), (Outcome, &'static str)> {
        // Many clients read only one data section, which starts with its length.
        let Length::Exactly(bytes) = body.length() else {
            return Err((
                Outcome::Refused(Refusal::Unsupported),
                "the body has no known length",
            ));
        };
        let length = u32::try_from(bytes).map_err(|_| {
            (
                Outcome::Refused(Refusal::TooLarge),
                "the body exceeds 4 GiB",
            )
        })?;
        let mut message =
            Self::message(owed, now).ok_or((Outcome::Expired, "the message expired"))?;
        message.body.clear();
        let mut head = BytesMut::new();
        message.encode(&mut head);
        encode_data_head(length, &mut head);
        let total = head.len() + bytes;
        Ok((head.freeze(), total))
    }

    fn message(owed: &Owed, now: Instant) -> Option<Message> {
        let envelope = &owed.envelope;
        (!envelope.is_expired(now)).then(|| of_envelope(envelope, &owed.subject, owed.failed, now))
    }

    fn reason(&self, what: impl std::fmt::Display) -> String {
        format!("address {:?}: {what}", self.config.address)
    }

    /// Makes every connection that waits for a message poll again.
    fn wake(&self) {
        Arc::clone(&self.waiting).wake();
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
