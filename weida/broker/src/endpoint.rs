//! Serves a queue's path, and those of its subscriptions, on one listener.
//!
//! The task never waits for a peer, so a producer or consumer that stalls delays only itself.

mod consumer;
mod host;
mod local;
mod producers;
mod registration;

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::future::ready;
use std::hash::{BuildHasher as _, RandomState};
use std::panic::resume_unwind;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::stream::{BoxStream, FuturesUnordered, SelectAll, unfold};
use futures_util::{FutureExt as _, StreamExt as _};
use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior, interval, timeout};
use tokio_util::sync::{CancellationToken, DropGuard};
use weida::{
    Acceptor, Consumer, ConsumerId, CreditGrant, DELETE_SUBSCRIPTION_CONTENT_TYPE, ErrorCode,
    Incoming, IncomingMeta, IncomingRequest, Listener, SUBSCRIPTION_CONTENT_TYPE, codes,
};

pub use self::consumer::LocalDelivery;
use self::consumer::{ConsumerTask, Outlet, log_takeover};
pub use self::host::{Host, Inlet, InletResult};
pub use self::local::{ConsumeError, LocalConsumer};
use self::producers::Producers;
pub use self::registration::{MAX_SUBSCRIPTION_NAME_BYTES, is_subscription_name};
use crate::codec::Codec;
use crate::queue::{Queue, WrongReader};
use crate::state::{Attachment, ConsumerKey, GroupId, SHARED_GROUP, subscription_path};
use crate::transfer::{FairQueue, SenderKey};

/// Maximum number of events that are handled before the reads and confirmations get a turn.
const BATCH: usize = 128;
/// Maximum number of filters with which one connection consumes one queue. Others get no messages.
const MAX_FILTERS: usize = 16;
/// Maximum number of grants that have overtaken their SUBSCRIBE, and how long they are kept.
const MAX_EARLY_GRANTS: usize = 4096;
const EARLY_GRANT_LIFETIME: Duration = Duration::from_secs(2);
/// Interval between the periodic checks.
const TICK: Duration = Duration::from_secs(1);
/// How long after its SUBSCRIBE a peer without credit counts as a plain subscriber.
const CREDIT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a stopping endpoint waits for the reports of the messages that it has sent.
const STOP_GRACE: Duration = Duration::from_millis(100);
/// How long a replaced or removed endpoint keeps processing the messages that have arrived.
const DRAIN_TIME: Duration = Duration::from_secs(2);
/// How long it then reads the remaining ones, although the queue has no room for them.
const LAST_READS: Duration = Duration::from_millis(500);

/// One SUBSCRIBE of a peer.
struct Subscriber {
    consumer: Consumer,
    /// The grant with the highest limit.
    credit: Option<CreditGrant>,
    /// `None` while the peer may not consume. It is not told, and gets no messages.
    key: Option<ConsumerKey>,
    since: Instant,
}

impl Subscriber {
    /// Passes the credit to the queue. The first grant also tells it who the consumer is.
    fn apply_credit<C: Codec>(&self, queue: &Queue<C>) {
        let Some((key, credit)) = self.key.zip(self.credit.as_ref()) else {
            return;
        };
        // A subscription has one consumer.
        let is_exclusive = queue.has_subscriptions;
        let instance = if is_exclusive {
            None
        } else {
            credit.instance.as_deref()
        };
        let peer = if is_exclusive || instance.is_some() {
            self.consumer.peer().and_then(|peer| peer.key())
        } else {
            None
        };
        let takeover = queue.update(|state, _| {
            let takeover =
                peer.and_then(|peer| state.identify(key, (peer, instance), credit.is_standby));
            state.grant(key, credit.limit);
            takeover
        });
        log_takeover(
            &queue.path,
            self.consumer.path(),
            takeover.zip(peer),
            instance,
        );
    }
}

struct Endpoint<C: Codec, H> {
    queue: Arc<Queue<C>>,
    host: H,
    /// The events of all bound paths, each with its group. `None` is the registration path.
    events: SelectAll<BoxStream<'static, (Option<GroupId>, Incoming)>>,
    /// The paths with consumers. Dropping the guard ends the events of a path.
    paths: BTreeMap<GroupId, (Arc<Acceptor>, DropGuard)>,
    subscribers: HashMap<(GroupId, ConsumerId), Vec<Subscriber>>,
    early_grants: HashMap<(GroupId, ConsumerId, String), (CreditGrant, Instant)>,
    /// The peers that have subscribed at the path that only registers durable subscriptions.
    unregistered: HashMap<ConsumerId, Consumer>,
    /// The readers of the wrong kind that the host knows of.
    reported: HashSet<ConsumerId>,
    consumers: JoinSet<ConsumerKey>,
    /// The consumer of each task. One that has unsubscribed stays while it holds messages.
    attached: HashMap<ConsumerKey, Consumer>,
    unanswered: FairQueue<SenderKey, IncomingRequest>,
    registrations: FuturesUnordered<BoxFuture<'static, ()>>,
    hasher: RandomState,
}

impl<C: Codec> Queue<C> {
    /// [Runs](Self::run) the queue and [serves](Self::serve) it to all peers of `listener`, until
    /// `stop` completes and the last acknowledgements are saved.
    ///
    /// # Errors
    /// Fails if the queue's path is invalid, or the listener has an endpoint there.
    ///
    /// # Cancel safety
    /// Same as [`run`](Self::run).
    pub async fn run_on(
        self: &Arc<Self>,
        listener: &Listener,
        stop: impl Future,
    ) -> weida::Result<()> {
        let acceptor = listener.acceptor(self.path())?;
        let stop_endpoint = CancellationToken::new();
        let stop_queue = CancellationToken::new();
        let stop = async {
            stop.await;
            stop_endpoint.cancel();
        };
        let serve = async {
            self.serve(acceptor, listener.clone(), stop_endpoint.clone())
                .await;
            stop_queue.cancel();
        };
        tokio::join!(stop, serve, Box::pin(self.run(stop_queue.clone())));
        Ok(())
    }

    /// Serves producers and consumers until `stop` is cancelled, and then disconnects the
    /// consumers. `acceptor` must be bound at the queue's path on the listener of `host`.
    ///
    /// A queue can be served on several listeners at once.
    pub async fn serve(
        self: &Arc<Self>,
        acceptor: impl Into<Arc<Acceptor>>,
        host: impl Host<C::Message>,
        stop: CancellationToken,
    ) {
        let (_sender, hosts) = watch::channel(host);
        self.serve_reloadable(acceptor.into(), hosts, stop).await;
    }

    /// Like [`serve`](Self::serve), with a host that can be replaced. This also ends when the
    /// sender of `hosts` is dropped, after up to 4 s for the messages that have arrived. Pushes
    /// without a confirmation that still wait for room then exceed the queue's limits.
    pub async fn serve_reloadable<H: Host<C::Message>>(
        self: &Arc<Self>,
        acceptor: Arc<Acceptor>,
        hosts: watch::Receiver<H>,
        stop: CancellationToken,
    ) {
        Box::pin(run(self, acceptor, hosts, stop)).await;
    }
}

async fn run<C: Codec, H: Host<C::Message>>(
    queue: &Arc<Queue<C>>,
    acceptor: Arc<Acceptor>,
    mut hosts: watch::Receiver<H>,
    stop: CancellationToken,
) {
    let host = hosts.borrow_and_update().clone();
    let mut endpoint = Endpoint::new(Arc::clone(queue), host.clone(), acceptor);
    let mut producers = Producers::new(queue, host);
    let mut room = queue.watch_room();
    let mut subscriptions = queue.subscriptions.subscribe();
    subscriptions.mark_changed();
    let mut tick = interval(TICK);
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut stopped = std::pin::pin!(stop.cancelled());
    let mut is_loaded = false;
    let mut drain_deadline = None;
    loop {
        producers.start_reads();
        endpoint.start_registrations();
        tokio::select! {
            biased;
            () = &mut stopped => break,
            changed = hosts.changed(), if drain_deadline.is_none() => {
                if changed.is_err() {
                    drain_deadline = Some(Instant::now() + DRAIN_TIME);
                    continue;
                }
                let host = hosts.borrow_and_update().clone();
                endpoint.reauthorize(host.clone());
                producers.configure(host);
            }
            Ok(()) = subscriptions.changed(), if queue.has_subscriptions => {
                endpoint.bind_subscriptions();
            }
            () = queue.loaded(), if !is_loaded => is_loaded = true,
            now = tick.tick() => {
                if drain_deadline.is_some_and(|deadline| deadline <= now) {
                    let _: Result<(), _> = timeout(LAST_READS, producers.read_rest()).await;
                    break;
                }
                endpoint.forget_stale(now);
                endpoint.report_wrong_readers(now);
                producers.refuse_waiting();
            }
            Ok(()) = room.changed() => {}
            Some(()) = endpoint.registrations.next() => {}
            Some(ended) = endpoint.consumers.join_next() => match ended {
                Ok(key) => drop(endpoint.attached.remove(&key)),
                Err(error) if error.is_panic() => resume_unwind(error.into_panic()),
                Err(_) => {}
            },
            () = producers.advance() => {}
            Some(first) = endpoint.events.next(), if is_loaded => {
                endpoint.handle(first, &mut producers);
                for _ in 1..BATCH {
                    let Some(Some(event)) = endpoint.events.next().now_or_never() else { break };
                    endpoint.handle(event, &mut producers);
                }
            }
            // This branch is last, so no event is waiting.
            () = ready(()), if drain_deadline.is_some() && producers.is_idle() => break,
        }
        tokio::task::coop::consume_budget().await;
    }
    endpoint.stop().await;
}

impl<C: Codec, H: Host<C::Message>> Endpoint<C, H> {
    fn new(queue: Arc<Queue<C>>, host: H, acceptor: Arc<Acceptor>) -> Self {
        let mut endpoint = Self {
            queue,
            host,
            events: SelectAll::new(),
            paths: BTreeMap::new(),
            subscribers: HashMap::new(),
            early_grants: HashMap::new(),
            unregistered: HashMap::new(),
            reported: HashSet::new(),
            consumers: JoinSet::new(),
            attached: HashMap::new(),
            unanswered: FairQueue::new(usize::MAX),
            registrations: FuturesUnordered::new(),
            hasher: RandomState::new(),
        };
        let group = (!endpoint.queue.has_subscriptions).then_some(SHARED_GROUP);
        endpoint.listen(group, acceptor);
        endpoint
    }

    fn listen(&mut self, group: Option<GroupId>, acceptor: Arc<Acceptor>) {
        let unbound = CancellationToken::new();
        if let Some(id) = group {
            let guard = unbound.clone().drop_guard();
            self.paths.insert(id, (Arc::clone(&acceptor), guard));
        }
        let events = unfold(acceptor, move |acceptor| async move {
            let event = acceptor.accept().await.ok()?;
            Some(((group, event), acceptor))
        });
        let events = events.take_until(unbound.cancelled_owned());
        self.events.push(events.boxed());
    }

    /// Binds the paths of new subscriptions, and releases those of deleted ones.
    fn bind_subscriptions(&mut self) {
        let ids = self.queue.state.lock().group_ids();
        let exists = |id: &GroupId| ids.binary_search(id).is_ok();
        self.paths.retain(|id, _| exists(id));
        self.subscribers.retain(|(id, _), _| exists(id));
        for &id in &ids {
            if !self.paths.contains_key(&id)
                && let Some(acceptor) = self.host.bind(&subscription_path(id))
            {
                self.listen(Some(id), acceptor);
            }
        }
    }

    fn handle(&mut self, event: (Option<GroupId>, Incoming), producers: &mut Producers<'_, C, H>) {
        let is_for_inlet = |meta: &IncomingMeta| {
            let kind = meta.content_type.as_deref().unwrap_or_default();
            producers.has_inlet()
                && !matches!(
                    kind,
                    SUBSCRIPTION_CONTENT_TYPE | DELETE_SUBSCRIPTION_CONTENT_TYPE
                )
        };
        let is_message = match &event {
            (None, Incoming::Stream(transfer)) => is_for_inlet(transfer.meta()),
            (None, Incoming::Exchange(request)) => is_for_inlet(request.meta()),
            (group, _) => *group == Some(SHARED_GROUP),
        };
        match event {
            (_, Incoming::Stream(transfer)) if is_message => producers.accept(transfer, None),
            (_, Incoming::Exchange(mut request)) if is_message => {
                producers.accept(request.take_body(), Some(request));
            }
            (None, Incoming::Exchange(request)) => self.queue_registration(request),
            (Some(_), Incoming::Exchange(request)) => refuse(request, ErrorCode::Unsupported),
            (Some(id), Incoming::Subscribed(consumer)) => self.subscribe(id, consumer),
            (Some(id), Incoming::Credit(grant)) => self.grant(id, grant),
            (Some(group), Incoming::Unsubscribed { id, filter }) => {
                self.unsubscribe((group, id), filter.as_deref());
            }
            (None, Incoming::Subscribed(consumer)) => {
                self.unregistered.insert(consumer.id(), consumer);
            }
            (None, Incoming::Unsubscribed { id, .. }) => drop(self.unregistered.remove(&id)),
            // Dropping a stream or a flow stops it.
            _ => {}
        }
    }

    fn queue_registration(&mut self, request: IncomingRequest) {
        let meta = request.meta();
        let filter = meta.topic.as_deref().unwrap_or_default();
        if !self
            .host
            .authorize_consumer(meta.peer.as_ref(), &self.queue.path, filter)
            || self.unanswered.is_full()
        {
            return refuse(request, ErrorCode::Rejected);
        }
        let sender = SenderKey::new(meta.peer, request.connection());
        if let Err(request) = self.unanswered.try_push(sender, request) {
            refuse(request, ErrorCode::Rejected);
        }
    }

    fn start_registrations(&mut self) {
        while let Some((permit, request)) = self.unanswered.pop() {
            let connection = self.hasher.hash_one(ConsumerId::from(request.connection()));
            let served = registration::serve(Arc::clone(&self.queue), request, connection);
            self.registrations
                .push(served.map(|()| drop(permit)).boxed());
        }
    }

    fn subscribe(&mut self, group: GroupId, consumer: Consumer) {
        let id = consumer.id();
        let filter = consumer.filter();
        let known = self
            .subscribers
            .get(&(group, id))
            .map_or(&[][..], Vec::as_slice);
        if known.len() >= MAX_FILTERS || known.iter().any(|old| old.consumer.filter() == filter) {
            return;
        }
        let early = self.early_grants.remove(&(group, id, filter.to_owned()));
        let peer = consumer.peer();
        let is_allowed = self
            .host
            .authorize_consumer(peer.as_ref(), &self.queue.path, filter);
        let mut subscriber = Subscriber {
            consumer,
            credit: early.map(|(credit, _)| credit),
            key: None,
            since: Instant::now(),
        };
        if is_allowed {
            self.attach(group, &mut subscriber);
        }
        let known = self.subscribers.entry((group, id)).or_default();
        known.push(subscriber);
    }

    /// Starts delivering to an authorized subscriber, unless another key owns the subscription.
    fn attach(&mut self, group: GroupId, subscriber: &mut Subscriber) {
        let consumer = subscriber.consumer.clone();
        let wake = Arc::new(Notify::new());
        let peer = consumer.peer().and_then(|peer| peer.key());
        let is_shared = group == SHARED_GROUP;
        let attachment = Attachment {
            group,
            connection: self.hasher.hash_one(consumer.id()),
            // The filter of a durable subscription is the one that it was registered with.
            filter: if is_shared { consumer.filter() } else { "" }.to_owned(),
            wake: Arc::clone(&wake),
        };
        subscriber.key = self.queue.update(|state, now| {
            if !is_shared && state.owner(group) != peer {
                return None;
            }
            let key = state.attach(attachment, now)?;
            state.watch_progress(key, peer);
            Some(key)
        });
        subscriber.apply_credit(&self.queue);
        if let Some(key) = subscriber.key {
            self.attached.insert(key, consumer.clone());
            let task = ConsumerTask {
                queue: Arc::clone(&self.queue),
                outlet: Outlet::Peer(consumer),
                key,
                group,
                wake,
            };
            self.consumers.spawn(task.run().map(move |()| key));
        }
    }

    fn grant(&mut self, group: GroupId, grant: CreditGrant) {
        let mut known = self
            .subscribers
            .get_mut(&(group, grant.id))
            .into_iter()
            .flatten();
        if let Some(subscriber) = known.find(|known| known.consumer.filter() == grant.filter) {
            if (subscriber.credit.as_ref()).is_none_or(|old| old.limit <= grant.limit) {
                subscriber.credit = Some(grant);
            }
            return subscriber.apply_credit(&self.queue);
        }
        // The SUBSCRIBE is still on its way, or it arrived before the path was bound.
        let acceptor = self.paths.get(&group).map(|(acceptor, _)| acceptor);
        let consumer = acceptor.and_then(|acceptor| acceptor.consumer(grant.id, &grant.filter));
        if consumer.is_some() || self.early_grants.len() < MAX_EARLY_GRANTS {
            let early = self
                .early_grants
                .entry((group, grant.id, grant.filter.clone()));
            let (credit, _) = early.or_insert_with(|| (grant.clone(), Instant::now()));
            credit.limit = grant.limit.max(credit.limit);
        }
        if let Some(consumer) = consumer {
            self.subscribe(group, consumer);
        }
    }

    /// Ends a connection's subscription with `filter`, or all its subscriptions to the group.
    fn unsubscribe(&mut self, id: (GroupId, ConsumerId), filter: Option<&str>) {
        let Entry::Occupied(mut known) = self.subscribers.entry(id) else {
            return;
        };
        let ends =
            |old: &mut Subscriber| filter.is_none_or(|filter| old.consumer.filter() == filter);
        for key in known
            .get_mut()
            .extract_if(.., ends)
            .filter_map(|old| old.key)
        {
            self.queue.update(|state, _| state.unsubscribe(key));
        }
        if known.get().is_empty() {
            known.remove();
        }
    }

    fn forget_stale(&mut self, now: Instant) {
        let is_fresh = |since: &Instant| now < *since + EARLY_GRANT_LIFETIME;
        self.early_grants.retain(|_, (_, since)| is_fresh(since));
        // The end of a connection can overtake its SUBSCRIBE.
        let is_lost =
            |known: &[Subscriber]| known.iter().any(|old| old.consumer.is_connection_lost());
        let lost = self.subscribers.iter().filter(|(_, known)| is_lost(known));
        for id in Vec::from_iter(lost.map(|(id, _)| *id)) {
            self.unsubscribe(id, None);
        }
    }

    /// Reports the permitted peers whose subscriptions can get no message. A SUBSCRIBE has no answer,
    /// so they cannot find that out themselves.
    fn report_wrong_readers(&mut self, now: Instant) {
        self.unregistered
            .retain(|_, consumer| !consumer.is_connection_lost());
        let subscribers = self.subscribers.values().flatten();
        let without_credit = subscribers
            .filter(|known| known.credit.is_none() && now >= known.since + CREDIT_TIMEOUT)
            .map(|known| &known.consumer);
        let mut wrong = HashSet::new();
        for consumer in without_credit.chain(self.unregistered.values()) {
            if !self.is_allowed(consumer) || !wrong.insert(consumer.id()) {
                continue;
            }
            let peer = consumer.peer();
            let queue = &self.queue;
            *queue.wrong_reader.lock() = Some(WrongReader {
                peer,
                expires_at: now + 3 * TICK,
            });
            if !self.reported.contains(&consumer.id()) {
                self.host
                    .on_wrong_reader(peer.as_ref(), &queue.path, queue.kind());
            }
        }
        self.reported = wrong;
    }

    fn is_allowed(&self, consumer: &Consumer) -> bool {
        self.host
            .may_consume(consumer.peer().as_ref(), &self.queue.path)
    }

    /// Applies the rules of a new host to all subscribers.
    fn reauthorize(&mut self, host: H) {
        self.host = host;
        for consumer in self.attached.values() {
            // Only closing the connection takes back the messages that it holds.
            if !self.is_allowed(consumer) {
                consumer.close(codes::REJECTED, "access revoked");
            }
        }
        let mut all = std::mem::take(&mut self.subscribers);
        for ((group, _), subscribers) in &mut all {
            for subscriber in subscribers {
                if subscriber.key.is_none() && self.is_allowed(&subscriber.consumer) {
                    self.attach(*group, subscriber);
                }
            }
        }
        self.subscribers = all;
    }

    /// Disconnects the consumers, so that they subscribe again with new credit.
    async fn stop(mut self) {
        let subscribers = self.subscribers.values().flatten();
        let attached = subscribers.filter(|subscriber| subscriber.key.is_some());
        let consumers = Vec::from_iter(attached.map(|subscriber| subscriber.consumer.clone()));
        for id in Vec::from_iter(self.subscribers.keys().copied()) {
            self.unsubscribe(id, None);
        }
        let settled = async { while self.consumers.join_next().await.is_some() {} };
        let _: Result<(), _> = timeout(STOP_GRACE, settled).await;
        self.consumers.shutdown().await;
        for consumer in consumers {
            consumer.close(codes::SHUTDOWN, "the queue is no longer served");
        }
    }
}

fn refuse(request: IncomingRequest, code: ErrorCode) {
    // Refusing never waits.
    let _: Option<()> = request.refuse(code).now_or_never();
}
