//! The topic subscribers of a queue-like address, such as JMS consumers of a `Topic`.
//!
//! Each subscriber gets its own copy of every message. The first to accept its copy completes the
//! message, which returns to its route if none does. While the address also has ordinary receivers,
//! only they complete messages.
//!
//! A full subscriber makes the address wait. If it stays full while others could receive, it misses
//! messages until it has room again. All subscribers of a connection are full while they exceed its
//! [`SubscriberBudget`].

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::task::{Context, Waker};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, Sleep, sleep_until};
use weida_engine::DeliveryId;

use super::{DeliveryOwner, UnsettledDelivery};
use crate::amqp10::config::listener::MAX_BUFFERED_BYTES;

/// The size that a copy is charged in addition to its content. It limits a subscriber to 2048.
const OVERHEAD: usize = MAX_BUFFERED_BYTES / 2048;
/// The limit for all subscribers of a connection. One stalled subscriber does not reach it.
const MAX_CONNECTION_BYTES: usize = 4 * MAX_BUFFERED_BYTES;
/// How long a full subscriber holds up the other receivers.
const MAX_STALL: Duration = Duration::from_secs(10);

/// Runs while a subscriber is full or waits.
type StallTimer = Option<Pin<Box<Sleep>>>;

/// The copies that all subscribers of one connection hold.
#[derive(Debug, Default)]
pub(crate) struct SubscriberBudget {
    bytes: usize,
    /// When an address first found the budget used up.
    full_since: Option<Instant>,
    /// The addresses that wait for room in one of the subscribers.
    wakers: Vec<Waker>,
}

/// One link that receives every message.
#[derive(Debug)]
pub(crate) struct Subscriber {
    /// The copies to send, by sequence number. `None` once the link is detached.
    queue: Mutex<Option<BTreeMap<u64, UnsettledDelivery>>>,
    /// The charged size of the queued and the unsettled copies.
    held_bytes: AtomicUsize,
    budget: Arc<Mutex<SubscriberBudget>>,
    /// Runs while the link waits to resend a copy that it has returned.
    backoff: Mutex<StallTimer>,
}

impl Subscriber {
    /// Returns whether the link has to wait before it sends again. `waker` is then woken.
    pub(crate) fn is_backing_off(&self, waker: &Waker) -> bool {
        let mut backoff = self.backoff.lock();
        let mut cx = Context::from_waker(waker);
        backoff.take_if(|timer| timer.as_mut().poll(&mut cx).is_ready());
        backoff.is_some()
    }

    pub(crate) fn pop(&self) -> Option<UnsettledDelivery> {
        Some(self.queue.lock().as_mut()?.pop_first()?.1)
    }

    /// Stops queueing, and returns the copies that were not sent.
    pub(crate) fn close(&self) -> impl Iterator<Item = UnsettledDelivery> + use<> {
        self.queue.lock().take().unwrap_or_default().into_values()
    }

    /// If the subscriber is full, registers `waker` and returns the start of the stall. A new link
    /// of a full connection does not start another.
    fn full_since(&self, waker: &Waker) -> Option<Instant> {
        let budget = &mut *self.budget.lock();
        let since = if budget.bytes >= MAX_CONNECTION_BYTES {
            *budget.full_since.get_or_insert_with(Instant::now)
        } else {
            (self.held_bytes.load(Relaxed) >= MAX_BUFFERED_BYTES).then(Instant::now)?
        };
        // Unlike `will_wake`, this has no false negatives, which would grow the list.
        if !budget.wakers.iter().any(|it| it.data() == waker.data()) {
            budget.wakers.push(waker.clone());
        }
        Some(since)
    }
}

/// The owner of one subscriber's copy.
#[derive(Debug)]
pub(crate) struct SubscriberCopy {
    /// The route's delivery and key, shared by all copies that can complete it.
    pub(crate) delivery: Option<Arc<(DeliveryId, u64)>>,
    subscriber: Arc<Subscriber>,
    seq: u64,
    bytes: usize,
}

impl SubscriberCopy {
    /// Queues a copy at its place in its subscriber's order. Returns any other message, and a copy
    /// whose link is detached. The link sends nothing during the copy's retry delay.
    pub(crate) fn enqueue(message: UnsettledDelivery) -> Option<UnsettledDelivery> {
        let DeliveryOwner::Subscriber(copy) = &message.owner else {
            return Some(message);
        };
        let subscriber = Arc::clone(&copy.subscriber);
        let seq = copy.seq;
        if let Some(delay) = message.retry_delay() {
            *subscriber.backoff.lock() = Some(Box::pin(tokio::time::sleep(delay)));
        }
        match &mut *subscriber.queue.lock() {
            Some(queue) => queue.insert(seq, message),
            None => Some(message),
        }
    }
}

impl Drop for SubscriberCopy {
    fn drop(&mut self) {
        self.subscriber.held_bytes.fetch_sub(self.bytes, Relaxed);
        let mut budget = self.subscriber.budget.lock();
        budget.bytes -= self.bytes;
        if budget.bytes < MAX_CONNECTION_BYTES {
            budget.full_since = None;
            budget.wakers.drain(..).for_each(Waker::wake);
        }
    }
}

/// The subscribers of one address.
#[derive(Debug, Default)]
pub(crate) struct Subscribers {
    links: Vec<(Arc<Subscriber>, StallTimer)>,
    next_seq: u64,
}

impl Subscribers {
    pub(crate) fn add(&mut self, budget: Arc<Mutex<SubscriberBudget>>) -> Arc<Subscriber> {
        let subscriber = Arc::new(Subscriber {
            queue: Mutex::new(Some(BTreeMap::new())),
            held_bytes: AtomicUsize::new(0),
            budget,
            backoff: Mutex::default(),
        });
        self.links.push((Arc::clone(&subscriber), None));
        subscriber
    }

    pub(crate) fn remove(&mut self, subscriber: &Arc<Subscriber>) {
        self.links
            .retain(|(link, _)| !Arc::ptr_eq(link, subscriber));
    }

    pub(crate) const fn len(&self) -> usize {
        self.links.len()
    }

    /// Returns whether the address may take another message, for `taker` if a subscriber asks. If
    /// not, `cx` is woken when that may have changed.
    pub(crate) fn has_room(&mut self, taker: Option<&Subscriber>, cx: &mut Context<'_>) -> bool {
        let mut has_room = true;
        for (subscriber, stall) in &mut self.links {
            let Some(since) = subscriber.full_since(cx.waker()) else {
                *stall = None;
                continue;
            };
            let stall = stall.get_or_insert_with(|| Box::pin(sleep_until(since + MAX_STALL)));
            let is_taker = taker.is_some_and(|taker| std::ptr::eq(taker, Arc::as_ptr(subscriber)));
            has_room &= !is_taker && stall.as_mut().poll(cx).is_ready();
        }
        has_room
    }

    /// Queues a copy for each subscriber that had room in [`has_room`](Self::has_room), and
    /// returns how many had none.
    pub(crate) fn copy(
        &mut self,
        message: &UnsettledDelivery,
        delivery: Option<&Arc<(DeliveryId, u64)>>,
    ) -> usize {
        self.next_seq += 1;
        let bytes = message.content_bytes() + OVERHEAD;
        let mut missed = 0;
        for (subscriber, stall) in &self.links {
            if stall.is_some() {
                missed += 1;
                continue;
            }
            subscriber.held_bytes.fetch_add(bytes, Relaxed);
            subscriber.budget.lock().bytes += bytes;
            SubscriberCopy::enqueue(UnsettledDelivery {
                envelope: Arc::clone(&message.envelope),
                subject: message.subject.clone(),
                owner: DeliveryOwner::Subscriber(SubscriberCopy {
                    delivery: delivery.cloned(),
                    subscriber: Arc::clone(subscriber),
                    seq: self.next_seq,
                    bytes,
                }),
                declined_by: Vec::new(),
                request: None,
                ..*message
            });
        }
        missed
    }
}
