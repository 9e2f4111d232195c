//! Adds a route's messages to its queue, or to the queue of the peer that each one names.

use std::borrow::Cow;
use std::collections::HashSet;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use tokio::sync::watch;
use weida_broker::{OfferError, PendingCommits, QueueKind};
use weida_engine::engine::Unroutable;
use weida_engine::message::reserved::{QUEUE_HEADER, SUBSCRIPTION_HEADER};
use weida_engine::{
    BoxFuture, Completer, Delivery, DeliveryId, Envelope, Original, Outcome, Refusal, Resent,
    Topic, WEIDA,
};

use super::{Queue, QueueLease, RouteQueues};
use crate::errors::SendFailure;
use crate::origin::{SEQUENCE_HEADER, keep_topic};
use crate::peer_path;
use crate::peer_path::PeerPath;
use crate::routes::route::WeidaRoute;
use crate::routes::sent_state::{SentState, SentValue};

/// The part of a path's sink that stores messages for a queue or for durable subscriptions.
pub(in crate::routes) struct QueueWriter {
    queues: RouteQueues,
    path: String,
    peer_path: Option<PeerPath>,
    route: Arc<WeidaRoute>,
    sink: Completer,
    /// The values that each queue has got, by its path and the token of its consumer.
    sent: SentState,
    /// Open while a route has yet to register its subscription, which would miss a message.
    registrations: watch::Sender<()>,
    /// Completes when the queues are loaded, or when the registrations are done.
    opening: Option<BoxFuture<'static, ()>>,
    room: RoomWatch,
    /// The keys with a refused message in this batch, which later messages must not overtake.
    blocked: Vec<(u64, OfferError)>,
    /// Returns the oldest messages when the commit of the first has ended.
    committing: Option<BoxFuture<'static, Uncommitted>>,
    /// The messages behind those.
    uncommitted: Uncommitted,
}

/// The messages that wait for their commit, each with its tag and outcome, and with its values if it
/// is state.
type Uncommitted = PendingCommits<(Option<(usize, Outcome)>, Vec<SentValue>)>;

/// What a [`QueueWriter`] has done with a message.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::routes) enum Offer {
    /// [`QueueWriter::poll_commits`] will report its tag.
    Writing,
    /// The queue has the message or its value already.
    NotNeeded,
    /// The caller decides whether to [`refuse`](QueueWriter::refuse) it.
    NoSubscription,
    /// Its delivery has failed.
    Refused,
}

impl QueueWriter {
    pub(super) fn new(
        route: Arc<WeidaRoute>,
        path: &str,
        sink: Completer,
        queues: RouteQueues,
        registrations: watch::Sender<()>,
    ) -> Self {
        let leases = queues.load_full();
        let loading = async move {
            for lease in leases.values() {
                lease.queue.loaded().await;
            }
        };
        Self {
            queues,
            path: path.to_owned(),
            peer_path: PeerPath::parse(path),
            route,
            sink,
            sent: SentState::default(),
            registrations,
            opening: Some(Box::pin(loading)),
            room: RoomWatch::default(),
            blocked: Vec::new(),
            committing: None,
            uncommitted: Uncommitted::default(),
        }
    }

    /// Returns whether each peer has a queue of its own.
    pub(in crate::routes) const fn is_per_peer(&self) -> bool {
        self.peer_path.is_some()
    }

    /// Returns the durable subscriptions at the path, if it has them.
    pub(in crate::routes) fn subscriptions(&self) -> Option<Arc<QueueLease>> {
        let lease = self.queues.load().get(self.path.as_str()).cloned();
        lease.filter(|lease| lease.queue.kind() == QueueKind::Subscriptions)
    }

    pub(in crate::routes) fn is_idle(&self) -> bool {
        self.committing.is_none() && self.uncommitted.is_empty()
    }

    /// Returns `Ready` if messages may be offered.
    pub(in crate::routes) fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        loop {
            if let Some(opening) = &mut self.opening {
                ready!(opening.poll_unpin(cx));
                self.opening = None;
            }
            if self.registrations.is_closed() {
                return Poll::Ready(());
            }
            let registrations = self.registrations.clone();
            self.opening = Some(Box::pin(async move { registrations.closed().await }));
        }
    }

    /// Calls `committed` with the tag of each message whose commit has ended, and with its outcome if
    /// it is stored. Also has the route retry the messages for which there is room again.
    pub(in crate::routes) fn poll_commits(
        &mut self,
        cx: &mut Context<'_>,
        mut committed: impl FnMut(usize, Option<Outcome>),
    ) -> Poll<()> {
        while let Poll::Ready(Some(path)) = self.room.changes.poll_next_unpin(cx) {
            self.room.paths.remove(&path);
            self.retry(&path);
        }
        if self.committing.is_none() && !self.uncommitted.is_empty() {
            self.committing = Some(first_commit(std::mem::take(&mut self.uncommitted)));
        }
        let Some(committing) = &mut self.committing else {
            return Poll::Pending;
        };
        let mut oldest = ready!(committing.poll_unpin(cx));
        let mut stored_values = Vec::new();
        while let Some(((message, values), is_stored)) = oldest.pop() {
            if is_stored {
                stored_values.extend(values);
            }
            if let Some((tag, outcome)) = message {
                committed(tag, is_stored.then_some(outcome));
            }
        }
        self.sent.confirm(stored_values);
        self.committing = (!oldest.is_empty()).then(|| first_commit(oldest));
        Poll::Ready(())
    }

    /// Offers the messages that the queue at `path` has refused again, and no others.
    fn retry(&self, path: &str) {
        if let Some(lease) = self.queues.load().get(path)
            && let Some((_, keys)) = lease.refused.lock().get(self.route.id())
        {
            self.sink.retry_keys_now(keys.iter().copied());
        }
    }

    /// Returns whether a message only repeats state that its queue does not need. The source sends
    /// the state of all sites whenever one of them asks.
    fn is_redundant(&self, envelope: &Envelope) -> bool {
        let Some(resent) = Resent::of(envelope) else {
            return false;
        };
        let Ok(lease) = self.select(envelope) else {
            return true;
        };
        if lease.queue.kind() == QueueKind::Subscriptions {
            // Another reader of the path may have asked for it.
            let has_requests = !lease.consumers.lock().subscription_tokens.is_empty();
            return !has_requests && resent != Resent::MaybeNew && !is_replay(envelope);
        }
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

    /// Adds the `converted` form of a message to its queue.
    fn store(
        &mut self,
        lease: &QueueLease,
        envelope: &Envelope,
        converted: Arc<Envelope>,
        tag: usize,
    ) -> Result<Offer, OfferError> {
        if Resent::of(envelope).is_some()
            && !is_replay(envelope)
            && !lease.consumers.lock().subscription_tokens.is_empty()
        {
            return self.resend(lease, envelope, &converted, tag);
        }
        let commit = lease.queue.offer(converted)?;
        let values = self.record(lease, envelope);
        self.uncommitted
            .push(commit, (Some((tag, lease.stored())), values));
        Ok(Offer::Writing)
    }

    /// Gives a resent value only to the durable subscriptions that have asked for state and lack it.
    fn resend(
        &mut self,
        lease: &QueueLease,
        envelope: &Envelope,
        converted: &Envelope,
        tag: usize,
    ) -> Result<Offer, OfferError> {
        let digest = self.sent.digest(envelope, envelope.topic.as_str());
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
        let last = copies.len();
        for (number, (commit, value)) in (1..).zip(copies) {
            let completed = (number == last && result.is_ok()).then(|| (tag, lease.stored()));
            self.uncommitted
                .push(commit, (completed, Vec::from_iter(value)));
        }
        result?;
        Ok(if last == 0 {
            Offer::NotNeeded
        } else {
            Offer::Writing
        })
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

    /// Forgets the refusals of the previous batch, which the route has seen by now.
    pub(in crate::routes) fn start_batch(&mut self) {
        self.blocked.clear();
    }

    /// Starts to store a message with its `topic` at the path.
    pub(in crate::routes) fn offer(
        &mut self,
        delivery: &Delivery,
        topic: &Topic,
        tag: usize,
    ) -> Result<Offer, SendFailure> {
        let envelope = &delivery.envelope;
        if self.is_redundant(envelope) {
            return Ok(Offer::NotNeeded);
        }
        let lease = self.select(envelope)?;
        let queue = &*lease.queue;
        self.room.watch(queue);
        if let Some((_, error)) = self.blocked.iter().find(|(key, _)| *key == delivery.key) {
            self.fail(queue.path(), delivery.id, *error);
            return Ok(Offer::Refused);
        }
        let converted = self.convert(queue, envelope, topic);
        Ok(match self.store(&lease, envelope, converted, tag) {
            Ok(offer) => offer,
            Err(OfferError::NoSubscription) => Offer::NoSubscription,
            Err(error) => {
                self.refuse(delivery, error);
                Offer::Refused
            }
        })
    }

    /// Fails a delivery, and has the route retry it when its queue changes.
    pub(in crate::routes) fn refuse(&mut self, delivery: &Delivery, error: OfferError) {
        let Ok(lease) = self.select(&delivery.envelope) else {
            return self.fail(&self.path, delivery.id, error);
        };
        self.fail(lease.queue.path(), delivery.id, error);
        // A message that was spooled waits for a subscription whatever the route says.
        lease.record_refusal(&self.route, &self.sink, delivery.key);
        let retries_unroutable = delivery.envelope.terms.on_unroutable == Unroutable::Retry;
        if error != OfferError::SubscriptionGone
            && (error != OfferError::NoSubscription || retries_unroutable)
        {
            self.blocked.push((delivery.key, error));
        }
    }

    /// Returns the message as the queue stores it.
    fn convert(&self, queue: &Queue, envelope: &Arc<Envelope>, topic: &Topic) -> Arc<Envelope> {
        let origin = envelope.headers.get(QUEUE_HEADER);
        let is_replay = origin == Some(queue.path());
        let source = &self.route.spec().source;
        let is_inlet = source.own_path.is_none() && source.address.as_ref() == Some(&self.path);
        // Several routes may bring one message of a producer, and none of them is a resend.
        let sequence = match envelope.headers.get(SEQUENCE_HEADER) {
            Some(text) if !is_inlet => Some(format!("{text}\n{}", self.route.id())),
            _ => None,
        };
        let is_unchanged = sequence.is_none()
            && envelope.topic.syntax() == &WEIDA
            && envelope.topic.as_str() == topic.as_str()
            && origin.is_none()
            && envelope.headers.get(SUBSCRIPTION_HEADER).is_none()
            && envelope.original.parts().is_none()
            && envelope.dead_letter.is_none();
        if is_unchanged {
            return Arc::clone(envelope);
        }
        let mut envelope = Envelope::clone(envelope);
        if let Some(sequence) = sequence {
            envelope.headers.retain(|name, _| name != SEQUENCE_HEADER);
            // At the size limit, a resend is stored again.
            let _: Result<(), _> = envelope.headers.push(SEQUENCE_HEADER, sequence);
        }
        keep_topic(&mut envelope, topic.as_str());
        envelope.topic = topic.clone();
        envelope.original = Original::Unavailable;
        // A replay goes only to the subscription that gave the message up, if that is at this path.
        let keeps_subscription = is_replay && queue.kind() == QueueKind::Subscriptions;
        let is_stale =
            |name: &str| name == QUEUE_HEADER || name == SUBSCRIPTION_HEADER && !keeps_subscription;
        if envelope.headers.iter().any(|(name, _)| is_stale(name)) {
            envelope.headers.retain(|name, _| !is_stale(name));
        }
        // Consumers get the details of a forwarded dead letter as headers.
        if let Some(info) = envelope.dead_letter.take() {
            for (name, value) in info.headers("gateway.") {
                // At the size limit, the message's own headers take precedence.
                let _: Result<(), _> = envelope.headers.push(name, value);
            }
        }
        Arc::new(envelope)
    }

    fn fail(&self, path: &str, id: DeliveryId, error: OfferError) {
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

/// Returns whether a message has been in a queue before.
fn is_replay(envelope: &Envelope) -> bool {
    envelope.headers.get(QUEUE_HEADER).is_some()
}

/// Returns `messages` when the commit of the first has ended.
fn first_commit(mut messages: Uncommitted) -> BoxFuture<'static, Uncommitted> {
    Box::pin(async move {
        messages.ready().await;
        messages
    })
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
