//! Messages of routes to the clients that read their addresses. [amqp 5.3]
//!
//! A pulled message goes to one client, the next free one; what it gives back goes to another. A subscribed one goes to every
//! client that is there, and whoever is slow misses it.

mod kept;

use std::collections::{BTreeMap, VecDeque};
use std::future::Future;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures_util::Stream;
use tokio::sync::Notify;
use tokio::time::{Instant, Sleep, sleep_until};
use tokio_util::sync::CancellationToken;
use weida_bridge::body::{Body, Length};
use weida_bridge::{
    AckOn, Captures, Deliveries, Direction, DropCause, Envelope, Fabric, FabricError, NameError,
    Outcome, Pattern, Reach, Refusal, WEIDA,
};

use super::copies::{Budget, Copier, Copies, copies};
use super::owed::{Owed, Said};
use crate::amqp10::ListenerMetrics;
use crate::amqp10::codec::{Message, Value, encode_data_head};
use crate::amqp10::config::{EgressRoute, HELD_BYTES};
use crate::bridge::message::of_envelope;
use crate::bridge::names::AMQP;

/// First and longest wait of a message that comes back again and again.
const AGAIN: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(30));
/// Messages out of our store that nobody takes, and that their route has not looked after yet. Beyond that the route gives nothing.
const MAX_DEAD: usize = 64;
/// Messages out of our store that came back and that nobody has taken again, and their bytes. The next one may exceed them; beyond that
/// the route gives nothing. Its source is done with these, so nothing else would hold it back.
const MAX_RETURNED: usize = 2048;
const MAX_RETURNED_BYTES: u64 = 2 * HELD_BYTES as u64;

/// One address that clients read.
pub(crate) struct Outflow {
    pub(crate) config: EgressRoute,
    fabric: Arc<dyn Fabric>,
    queue: Mutex<Queue>,
    /// Connections whose links are empty.
    waiting: Arc<Waiting>,
    /// Clients that get copies.
    copies: Mutex<Vec<Copier>>,
    /// A message that had come back is gone.
    taken: Notify,
    /// One is dead.
    died: Notify,
}

struct Queue {
    deliveries: Deliveries,
    /// Given back by a client, for the next one, each from its time on.
    returned: BTreeMap<(Instant, u64), Owed>,
    /// How many of them our store has, and their bytes there.
    kept: (usize, u64),
    next: u64,
    /// What the store has and nobody takes, for the route's rule.
    dead: VecDeque<(Owed, DropCause)>,
    /// Wakes everybody for the first of them.
    alarm: Option<Pin<Box<Sleep>>>,
    readers: usize,
    ended: bool,
}

impl Queue {
    /// Whether so much of our store waits for a client that nothing new is taken from the route.
    const fn is_full(&self) -> bool {
        self.kept.0 >= MAX_RETURNED || self.kept.1 >= MAX_RETURNED_BYTES
    }

    /// A message is for the next client, from then on.
    fn put_back(&mut self, owed: Owed, from: Instant) {
        if let Some(bytes) = owed.kept_bytes() {
            self.kept = (self.kept.0 + 1, self.kept.1 + bytes);
        }
        self.returned.insert((from, self.next), owed);
        self.next += 1;
    }

    /// The first message that came back for this client, and otherwise when to look again. One that waited for too long for somebody
    /// who wants it comes out as well.
    fn take_back(&mut self, client: u64, now: Instant) -> Result<Owed, Option<Instant>> {
        let mut next: Option<Instant> = None;
        let mut earlier = |at: Instant| next = Some(next.map_or(at, |next| next.min(at)));
        let mut found = None;
        for (key, owed) in &self.returned {
            if key.0 > now {
                earlier(key.0);
                break;
            }
            let until = owed.waits_until();
            if owed.is_for(client) || until.is_some_and(|until| until <= now) {
                found = Some(*key);
                break;
            }
            until.into_iter().for_each(&mut earlier);
        }
        let owed = found.and_then(|key| self.returned.remove(&key));
        if let Some(bytes) = owed.as_ref().and_then(Owed::kept_bytes) {
            self.kept = (self.kept.0 - 1, self.kept.1 - bytes);
        }
        owed.ok_or(next)
    }
}

#[derive(Default)]
struct Waiting(Mutex<Vec<Waker>>);

impl Wake for Waiting {
    fn wake(self: Arc<Self>) {
        // Taken out first: whoever wakes may want to wait again at once.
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
    /// Takes the route's deliveries from the fabric.
    pub(crate) fn new(config: EgressRoute, fabric: &Arc<dyn Fabric>) -> Result<Self, FabricError> {
        let queue = Queue {
            deliveries: fabric.deliveries(&config.route.id)?,
            returned: BTreeMap::new(),
            kept: (0, 0),
            next: 0,
            dead: VecDeque::new(),
            alarm: None,
            readers: 0,
            ended: false,
        };
        fabric.reach(&config.route.id, Direction::Egress, NOBODY);
        Ok(Self {
            config,
            fabric: Arc::clone(fabric),
            queue: Mutex::new(queue),
            waiting: Arc::default(),
            copies: Mutex::default(),
            taken: Notify::new(),
            died: Notify::new(),
        })
    }

    /// Whether each message goes to one client and not to all.
    pub(crate) fn moves(&self) -> bool {
        self.config.route.pattern != Pattern::Subscribe
    }

    /// Whether its messages can wait for a client that goes and comes back.
    pub(crate) fn can_keep(&self) -> bool {
        self.config.may_keep && self.moves() && !self.on_sent() && !self.asks()
    }

    /// Whether its messages are requests.
    pub(crate) fn asks(&self) -> bool {
        self.config.route.pattern == Pattern::Reply
    }

    /// A client reads here from now on; gives its copies where everybody gets one.
    pub(crate) fn attach(&self, budget: &Arc<Budget>) -> Option<Copies> {
        let mut queue = lock(&self.queue);
        queue.readers += 1;
        if queue.readers == 1 {
            self.fabric
                .reach(&self.config.route.id, Direction::Egress, Reach::Here);
        }
        drop(queue);
        (!self.moves()).then(|| {
            let (copier, taken) = copies(budget);
            let mut all = lock(&self.copies);
            all.retain(|it| !it.is_closed());
            all.push(copier);
            taken
        })
    }

    /// It does not any more.
    pub(crate) fn detach(&self) {
        let mut queue = lock(&self.queue);
        queue.readers -= 1;
        if queue.readers == 0 {
            self.fabric
                .reach(&self.config.route.id, Direction::Egress, NOBODY);
        }
        drop(queue);
        // Its waker goes; the others ask again.
        self.wake();
    }

    /// The next message for `client`, if it asks first. `Pending` also when none will come.
    pub(crate) fn poll_next(&self, client: u64, cx: &Context<'_>) -> Poll<Owed> {
        let queue = &mut *lock(&self.queue);
        let now = Instant::now();
        let due = loop {
            let was_full = queue.is_full();
            match queue.take_back(client, now) {
                Ok(owed) => {
                    self.taken.notify_one();
                    if was_full && !queue.is_full() {
                        // The others may have something new again.
                        self.wake();
                    }
                    if owed.is_abandoned() {
                        continue;
                    }
                    if owed.is_for(client) {
                        return Poll::Ready(owed);
                    }
                    self.give_up(queue, owed, Outcome::Dropped(DropCause::AttemptsExhausted));
                }
                Err(due) => break due,
            }
        };
        {
            let mut waiting = lock(&self.waiting.0);
            if !waiting.iter().any(|it| it.will_wake(cx.waker())) {
                waiting.push(cx.waker().clone());
            }
        }
        // One waker for all: whichever connection polls last must not be the only one that hears.
        let all = Waker::from(Arc::clone(&self.waiting));
        let mut everybody = Context::from_waker(&all);
        if let Some(due) = due {
            let alarm = queue.alarm.insert(Box::pin(sleep_until(due)));
            if alarm.as_mut().poll(&mut everybody).is_ready() {
                cx.waker().wake_by_ref();
            }
        }
        if queue.ended || queue.dead.len() >= MAX_DEAD || queue.is_full() {
            return Poll::Pending;
        }
        loop {
            match Pin::new(&mut queue.deliveries).poll_next(&mut everybody) {
                Poll::Pending => return Poll::Pending,
                Poll::Ready(None) => {
                    queue.ended = true;
                    return Poll::Pending;
                }
                Poll::Ready(Some(delivery)) => {
                    let (envelope, settle) = delivery.into_parts();
                    if settle.is_abandoned() {
                        continue;
                    }
                    return Poll::Ready(Owed::new(envelope, settle));
                }
            }
        }
    }

    /// What a client says of a message, or that it went without a word.
    pub(crate) fn settled(&self, owed: Owed, said: Said, client: u64, metrics: &ListenerMetrics) {
        let now = Instant::now();
        let Some(mut owed) = owed.asked(said) else {
            return;
        };
        match said {
            Said::Accepted => return self.end(owed, Outcome::Accepted),
            Said::Rejected => return self.end(owed, Outcome::Refused(Refusal::Rejected)),
            Said::Unsent => {}
            // Its body went to this client, and only its source has it for another one.
            _ if owed.envelope.body.is_some() => return self.end(owed, Outcome::Indeterminate),
            Said::Released => owed.returns += 1,
            Said::Failed => (owed.failed, owed.returns) = (owed.failed + 1, owed.returns + 1),
            Said::Elsewhere { failed } => {
                owed.failed += u32::from(failed);
                owed.returns += 1;
                owed.refuse_for(client, now);
            }
        }
        if owed.is_abandoned() {
            return;
        }
        if owed.returns >= self.config.max_attempts {
            return self.end(owed, Outcome::Dropped(DropCause::AttemptsExhausted));
        }
        metrics.returned.add(1);
        // The first time another client gets it at once.
        let wait = match owed.returns {
            0 | 1 => Duration::ZERO,
            more => AGAIN.0.saturating_mul(1 << (more - 2).min(16)).min(AGAIN.1),
        };
        self.give_back(owed, now + wait);
    }

    /// A message is for the next client, from then on.
    fn give_back(&self, owed: Owed, from: Instant) {
        lock(&self.queue).put_back(owed, from);
        self.wake();
    }

    /// Everybody who waits for a message asks again.
    fn wake(&self) {
        Arc::clone(&self.waiting).wake();
    }

    /// Ends a message that no other client gets.
    pub(crate) fn end(&self, owed: Owed, outcome: Outcome) {
        self.give_up(&mut lock(&self.queue), owed, outcome);
    }

    fn give_up(&self, queue: &mut Queue, owed: Owed, outcome: Outcome) {
        if let Some(dead) = owed.end(outcome) {
            queue.dead.push_back(dead);
            self.died.notify_one();
        }
    }

    /// The bytes of a message, or what became of it at once.
    pub(crate) fn encode(&self, owed: &Owed, now: Instant) -> Result<Bytes, Outcome> {
        self.spell(&owed.envelope, owed.failed, now)
    }

    /// The bytes in front of a body that is still coming, and how many the whole message has.
    pub(crate) fn encode_head(
        &self,
        owed: &Owed,
        body: &Body,
        now: Instant,
    ) -> Result<(Bytes, usize), Outcome> {
        // Many clients read only one data section, and that begins with its length.
        let Length::Exactly(bytes) = body.length() else {
            return Err(Outcome::Refused(Refusal::Unsupported));
        };
        let length = u32::try_from(bytes).map_err(|_| Outcome::Refused(Refusal::TooLarge))?;
        let mut message = self.message(&owed.envelope, owed.failed, now)?;
        message.body.clear();
        let mut head = BytesMut::new();
        message.encode(&mut head);
        encode_data_head(length, &mut head);
        let all = head.len() + bytes;
        Ok((head.freeze(), all))
    }

    /// The bytes of a request, with where its answer goes and under which name.
    pub(crate) fn encode_request(
        &self,
        owed: &Owed,
        (address, name): (&str, &str),
        now: Instant,
    ) -> Result<Bytes, Outcome> {
        let mut message = self.message(&owed.envelope, owed.failed, now)?;
        message.properties.reply_to = Some(address.into());
        message.properties.correlation_id = Value::String(name.into());
        Ok(encoded(&message))
    }

    /// The bytes of a copy.
    pub(crate) fn spell(
        &self,
        envelope: &Envelope,
        failed: u32,
        now: Instant,
    ) -> Result<Bytes, Outcome> {
        Ok(encoded(&self.message(envelope, failed, now)?))
    }

    fn message(&self, envelope: &Envelope, failed: u32, now: Instant) -> Result<Message, Outcome> {
        if envelope.is_expired(now) {
            return Err(Outcome::Expired);
        }
        let subject = self.subject(envelope);
        let subject = subject.map_err(|error| Outcome::Dropped(error.cause()))?;
        Ok(of_envelope(envelope, &subject, failed, now))
    }

    fn subject(&self, envelope: &Envelope) -> Result<String, NameError> {
        let captures = Captures::new(&WEIDA, &self.config.filter, envelope.topic.as_str())
            .meta(&envelope.meta);
        self.config.route.topic.render(&captures)
    }

    /// Whether a copy is one that a client wants.
    pub(crate) fn is_about(&self, envelope: &Envelope, topics: Option<&str>) -> bool {
        // What has no subject is told apart where it is spelled.
        let wanted = |topics| {
            let subject = self.subject(envelope);
            subject.map_or(true, |subject| AMQP.matches(topics, &subject))
        };
        topics.is_none_or(wanted)
    }

    /// Whether the route is satisfied as soon as a message is on its way.
    pub(crate) fn on_sent(&self) -> bool {
        self.config.route.ack_on == AckOn::Sent
    }

    /// Copies what a subscription brings to every client, until `stop`.
    pub(crate) async fn copy(
        self: Arc<Self>,
        metrics: Arc<ListenerMetrics>,
        stop: CancellationToken,
    ) {
        loop {
            let next = std::future::poll_fn(|cx| self.poll_next(0, cx));
            let Some(owed) = stop.run_until_cancelled(next).await else {
                return;
            };
            let (envelope, end) = owed.into_parts();
            let envelope = Arc::new(envelope);
            let (mut copies, mut dropped) = (0, 0);
            lock(&self.copies).retain(|client| {
                match client.put(&envelope) {
                    true => copies += 1,
                    false if client.is_closed() => return false,
                    false => dropped += 1,
                }
                true
            });
            metrics.copies_dropped.add(dropped as u64);
            end(Outcome::Fanned { copies, dropped });
        }
    }
}

fn encoded(message: &Message) -> Bytes {
    let mut encoded = BytesMut::with_capacity(message.body_bytes() + 256);
    message.encode(&mut encoded);
    encoded.freeze()
}

const NOBODY: Reach = Reach::Away("no receiver is attached to the address");

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
