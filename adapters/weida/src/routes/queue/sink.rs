//! Adds a route's messages to its queue, or to the queue of the peer that each one names.

use std::borrow::Cow;
use std::collections::HashSet;
use std::pin::pin;
use std::sync::Arc;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;
use weida_broker::{OfferError, PendingCommits, QueueKind};
use weida_engine::engine::Unroutable;
use weida_engine::message::reserved::{QUEUE_HEADER, SUBSCRIPTION_HEADER};
use weida_engine::{
    BoxFuture, Delivery, DeliveryId, Envelope, Original, Outcome, Refusal, Resent, SinkHandle,
    Topic, WEIDA,
};

use super::{Queue, QueueLease, RouteQueues};
use crate::errors::SendFailure;
use crate::origin::{SEQUENCE_HEADER, keep_topic};
use crate::peer_path;
use crate::peer_path::PeerPath;
use crate::routes::resync::forward_requests;
use crate::routes::route::WeidaRoute;
use crate::routes::sent_state::{SentState, SentValue};
use crate::routes::topic::destination_topic;

/// Maximum number of deliveries that the sink takes from its route at once.
const BATCH: usize = 256;

pub(super) struct QueueSink {
    pub(super) queues: RouteQueues,
    pub(super) path: String,
    pub(super) peer_path: Option<PeerPath>,
    pub(super) route: Arc<WeidaRoute>,
    pub(super) sink: SinkHandle,
    /// Whether the route's source is the queue's own path.
    pub(super) is_inlet: bool,
    /// The values that each queue has got, by its path and the token of its consumer.
    pub(super) sent: SentState,
}

/// The messages that wait for their commit, each with the delivery that it completes, and its
/// values if it is state.
type Uncommitted = PendingCommits<(Option<(DeliveryId, Outcome)>, Vec<SentValue>)>;

impl QueueSink {
    /// Runs until the handle is closed and its deliveries are complete, or `stop` is cancelled.
    /// `resync` signals that a consumer asks for the source's state. No message is added while
    /// `registrations` is open, because a new subscription would miss it.
    pub(super) async fn run(
        mut self,
        resync: Arc<Notify>,
        registrations: watch::Sender<()>,
        stop: CancellationToken,
    ) {
        let completer = self.sink.completer();
        let mut requests = pin!(forward_requests(&resync, &completer));
        let queues = self.queues.load_full();
        let mut loading = pin!(async move {
            for lease in queues.values() {
                lease.queue.loaded().await;
            }
        });
        if self.peer_path.is_some() {
            // Other sites can take messages, so those for a full queue have to move to the spool.
            self.sink.set_has_consumers(true);
        }
        let mut is_loaded = false;
        let mut room = RoomWatch::default();
        let mut batch = Vec::new();
        let mut uncommitted = PendingCommits::default();
        let mut is_closed = false;
        let mut stopped = pin!(stop.cancelled());
        while !is_closed || !uncommitted.is_empty() {
            let max = if is_loaded { BATCH } else { 0 };
            tokio::select! {
                biased;
                () = &mut stopped => return,
                () = &mut requests => return,
                () = &mut loading, if !is_loaded => is_loaded = true,
                () = uncommitted.ready() => self.confirm(&mut uncommitted),
                Some(path) = room.changes.next() => {
                    room.paths.remove(&path);
                    self.retry(&path);
                }
                taken = self.sink.recv_many(&mut batch, max), if !is_closed => {
                    is_closed = taken.is_none();
                    if stop.run_until_cancelled(registrations.closed()).await.is_none() {
                        return;
                    }
                    self.offer(&mut room, batch.drain(..), &mut uncommitted);
                    tokio::task::coop::consume_budget().await;
                }
            }
        }
    }

    /// Offers the messages that the queue at `path` has refused again, and no others.
    fn retry(&self, path: &str) {
        if let Some(lease) = self.queues.load().get(path)
            && let Some((_, keys)) = lease.refused.lock().get(self.route.id())
        {
            self.sink.retry_keys_now(keys.iter().copied());
        }
    }

    fn confirm(&self, uncommitted: &mut Uncommitted) {
        let mut stored = Vec::new();
        let mut values = Vec::new();
        while let Some(((delivery, value), is_stored)) = uncommitted.pop() {
            if is_stored {
                values.extend(value);
                stored.extend(delivery);
            } else if let Some((id, _)) = delivery {
                self.refuse(&self.path, id, OfferError::StoreFull);
            }
        }
        self.sent.confirm(values);
        self.sink.complete(stored);
    }

    /// Returns whether a message only repeats state that its queue does not need. The source sends
    /// the state of all sites whenever one of them asks.
    fn is_redundant(&self, envelope: &Envelope) -> bool {
        if Resent::of(envelope).is_none() {
            return false;
        }
        let Ok(lease) = self.select(envelope) else {
            return true;
        };
        let token = lease.consumers.lock().resync_token;
        let Some(token) = token else {
            // Without any request, the source has resent a value that it may not have sent before.
            let queues = self.queues.load();
            return queues
                .values()
                .any(|other| other.consumers.lock().resync_token.is_some());
        };
        let digest = self.sent.digest(envelope, envelope.topic.as_str());
        self.sent.has_value((lease.queue.path(), token), digest)
    }

    /// Records a message that a queue has taken, for each consumer that keeps state.
    fn record(&self, lease: &QueueLease, envelope: &Envelope) -> Vec<SentValue> {
        let consumers = lease.consumers.lock();
        let tokens = &consumers.subscription_tokens;
        let of_queue = consumers.resync_token;
        if of_queue.is_none() && tokens.is_empty() {
            return Vec::new();
        }
        let digest = self.sent.digest(envelope, envelope.topic.as_str());
        if let Some(token) = of_queue {
            return Vec::from_iter(self.sent.record((lease.queue.path(), token), digest));
        }
        let only = envelope.headers.get(SUBSCRIPTION_HEADER);
        let subscribers = tokens
            .iter()
            .filter(|(path, _)| only.is_none_or(|only| only == *path));
        subscribers
            .filter_map(|subscriber| self.sent.record(subscriber, digest))
            .collect()
    }

    /// Adds the `converted` message of a delivery to its queue.
    fn store(
        &self,
        lease: &QueueLease,
        delivery: &Delivery,
        converted: Arc<Envelope>,
        uncommitted: &mut Uncommitted,
    ) -> Result<(), OfferError> {
        let envelope = &delivery.envelope;
        let is_replay = envelope.headers.get(QUEUE_HEADER).is_some();
        if Resent::of(envelope).is_some()
            && !is_replay
            && !lease.consumers.lock().subscription_tokens.is_empty()
        {
            return self.resend(lease, delivery, &converted, uncommitted);
        }
        let commit = lease.queue.offer(converted)?;
        let values = self.record(lease, envelope);
        uncommitted.push(commit, (Some((delivery.id, lease.stored())), values));
        Ok(())
    }

    /// Gives a resent value only to the durable subscriptions that have asked for state and lack it.
    fn resend(
        &self,
        lease: &QueueLease,
        delivery: &Delivery,
        converted: &Envelope,
        uncommitted: &mut Uncommitted,
    ) -> Result<(), OfferError> {
        let digest = self
            .sent
            .digest(&delivery.envelope, delivery.envelope.topic.as_str());
        let mut recipients = Vec::new();
        for (path, request) in &lease.consumers.lock().subscription_tokens {
            let (_, filter) = request;
            if !self.sent.has_value((path, request), digest)
                && weida::filter::matches(converted.topic.as_str(), filter)
            {
                recipients.push((path.clone(), request.clone()));
            }
        }
        let mut copies = Vec::new();
        let mut result = Ok(());
        for (path, request) in &recipients {
            let mut copy = converted.clone();
            // At the size limit, every subscription gets the copy.
            let _: Result<(), _> = copy.headers.push(SUBSCRIPTION_HEADER, path.as_str());
            match lease.queue.offer(Arc::new(copy)) {
                Ok(commit) => copies.push((commit, self.sent.record((path, request), digest))),
                Err(OfferError::SubscriptionGone) => {}
                Err(error) => result = Err(error),
            }
        }
        if copies.is_empty() && result.is_ok() {
            self.sink.complete([(delivery.id, Outcome::Filtered)]);
        }
        let last = copies.len();
        for (number, (commit, value)) in (1..).zip(copies) {
            let completed =
                (number == last && result.is_ok()).then(|| (delivery.id, lease.stored()));
            uncommitted.push(commit, (completed, Vec::from_iter(value)));
        }
        result
    }

    fn select(&self, envelope: &Envelope) -> Result<Arc<QueueLease>, SendFailure> {
        let queues = self.queues.load();
        let path = match (&self.peer_path, envelope.headers.get(QUEUE_HEADER)) {
            (None, _) => Cow::Borrowed(self.path.as_str()),
            // A dead letter of a queue returns there. It no longer has the source's topic.
            (Some(_), Some(origin)) => Cow::Borrowed(origin),
            (Some(path), None) => Cow::Owned(path.select(&self.route.spec().route, envelope)?),
        };
        queues
            .get(&*path)
            .cloned()
            .ok_or_else(|| peer_path::unknown_peer(&path))
    }

    fn offer(
        &self,
        room: &mut RoomWatch,
        batch: impl Iterator<Item = Delivery>,
        uncommitted: &mut Uncommitted,
    ) {
        // Keys with a refused message, which later messages must not overtake.
        let mut blocked: Vec<(u64, OfferError)> = Vec::new();
        let settings = &self.route.spec().settings;
        for delivery in batch {
            if self.is_redundant(&delivery.envelope) {
                self.sink.complete([(delivery.id, Outcome::Filtered)]);
                continue;
            }
            let lease = match self.select(&delivery.envelope) {
                Ok(lease) => lease,
                Err(failure) => {
                    failure.complete(&self.sink, delivery.id, &self.path);
                    continue;
                }
            };
            let queue = &*lease.queue;
            room.watch(queue);
            if let Some((_, error)) = blocked.iter().find(|(key, _)| *key == delivery.key) {
                self.refuse(queue.path(), delivery.id, *error);
                continue;
            }
            let envelope = match self.convert(queue, &delivery.envelope) {
                Ok(envelope) => envelope,
                Err(failure) => {
                    failure.complete(&self.sink, delivery.id, queue.path());
                    continue;
                }
            };
            if let Err(error) = self.store(&lease, &delivery, envelope, uncommitted) {
                self.refuse(queue.path(), delivery.id, error);
                // A message that was spooled waits for a subscription whatever the route says.
                lease.record_refusal(&self.route, &self.sink, delivery.key);
                let retries_unroutable =
                    settings.unroutable(&delivery.envelope) == Unroutable::Retry;
                if error != OfferError::SubscriptionGone
                    && (error != OfferError::NoSubscription || retries_unroutable)
                {
                    blocked.push((delivery.key, error));
                }
            }
        }
    }

    /// Returns the message as the queue stores it: with its destination topic.
    fn convert(
        &self,
        queue: &Queue,
        envelope: &Arc<Envelope>,
    ) -> Result<Arc<Envelope>, SendFailure> {
        // A replayed dead letter of this queue already has that topic.
        let origin = envelope.headers.get(QUEUE_HEADER);
        let is_replay = origin == Some(queue.path());
        let topic = if is_replay {
            envelope.topic.as_str().to_owned()
        } else {
            destination_topic(self.route.spec(), envelope)?
        };
        // Several routes may bring one message of a producer, and none of them is a resend.
        let sequence = match envelope.headers.get(SEQUENCE_HEADER) {
            Some(text) if !self.is_inlet => Some(format!("{text}\n{}", self.route.id())),
            _ => None,
        };
        let is_unchanged = sequence.is_none()
            && envelope.topic.syntax() == &WEIDA
            && envelope.topic.as_str() == topic
            && origin.is_none()
            && envelope.headers.get(SUBSCRIPTION_HEADER).is_none()
            && envelope.original.parts().is_none()
            && envelope.dead_letter.is_none();
        if is_unchanged {
            return Ok(Arc::clone(envelope));
        }
        let mut envelope = Envelope::clone(envelope);
        if let Some(sequence) = sequence {
            envelope.headers.retain(|name, _| name != SEQUENCE_HEADER);
            // At the size limit, a resend is stored again.
            let _: Result<(), _> = envelope.headers.push(SEQUENCE_HEADER, sequence);
        }
        keep_topic(&mut envelope, &topic);
        envelope.topic = Topic::new(&WEIDA, topic);
        envelope.original = Original::Unavailable;
        // A replay goes only to the subscription that gave the message up, if that is at this path.
        let keeps_subscription = is_replay && queue.kind() == QueueKind::Subscriptions;
        let is_stale =
            |name: &str| name == QUEUE_HEADER || name == SUBSCRIPTION_HEADER && !keeps_subscription;
        if envelope.headers.iter().any(|(name, _)| is_stale(name)) {
            envelope.headers.retain(|name, _| !is_stale(name));
        }
        // The store does not keep these details of a forwarded dead letter, except as headers.
        if let Some(info) = envelope.dead_letter.take() {
            for (name, value) in info.headers("gateway.") {
                // At the size limit, the message's own headers take precedence.
                let _: Result<(), _> = envelope.headers.push(name, value);
            }
        }
        Ok(Arc::new(envelope))
    }

    fn refuse(&self, path: &str, id: DeliveryId, error: OfferError) {
        let copies = 0;
        let dropped = 0;
        let outcome = match error {
            OfferError::Full => Outcome::Refused(Refusal::QueueFull),
            OfferError::NoSubscription => Outcome::Published { copies, dropped },
            OfferError::SubscriptionGone => Outcome::Refused(Refusal::Rejected),
            // The store is full or failing.
            _ => Outcome::Unavailable,
        };
        self.sink.fail(id, outcome, format!("{path}: {error}"));
    }
}

/// Waits until one of the queues that were offered a message has more room.
#[derive(Default)]
struct RoomWatch {
    paths: HashSet<String>,
    changes: FuturesUnordered<BoxFuture<'static, String>>,
}

impl RoomWatch {
    fn watch(&mut self, queue: &Queue) {
        if self.paths.contains(queue.path()) {
            return;
        }
        let path = queue.path().to_owned();
        let mut room = queue.watch_room();
        self.paths.insert(path.clone());
        self.changes.push(Box::pin(async move {
            let _: Result<(), _> = room.changed().await;
            path
        }));
    }
}
