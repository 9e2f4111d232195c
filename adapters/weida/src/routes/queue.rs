//! Runs the queues of [`weida_broker`] that routes fill. See `docs/guides/queues.md`, and
//! `docs/internals/design.md#durable-queues` for the design.
//!
//! Each reload starts and stops queues and their endpoints. A queue and its consumers are not
//! disturbed as long as any route fills it.

mod admin;
mod host;
mod room;
mod stalled;
mod store;
mod writer;

use std::collections::{BTreeMap, HashMap, HashSet};
use std::fmt;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};
use std::time::Duration;

use arc_swap::ArcSwap;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;
use tokio_util::sync::{CancellationToken, DropGuard};
use weida::Fingerprint;
use weida_broker::{QueueKind, QueueLimits, SubscriptionInfo};
use weida_engine::adapter::{
    ComponentError, ComponentSpec, FanOut, Incident, IncidentKind, QueueControl, QueueStorage,
    Queues, TopicDrops,
};
use weida_engine::engine::{Overflow, SpoolContents};
use weida_engine::metrics::MetricsScope;
use weida_engine::store::StoreSpace;
use weida_engine::{
    BoxFuture, Completer, ComponentContext, Outcome, Reason, RouteId, RouteTable, Untrusted,
};

use self::admin::QueueMetrics;
use self::host::QueueHost;
use self::room::QueueMemory;
use self::stalled::SiteQueue;
use self::store::GatewayStore;
pub(super) use self::writer::{Offer, QueueWriter};
use crate::config::{SinkConfig, SinkPattern, WeidaConfig, inlets};
use crate::listener::Listener;
use crate::mqtt_filter;
use crate::peer_path;
use crate::routes::handover;
use crate::routes::headers::EnvelopeCodec;
use crate::routes::route::WeidaRoute;
use crate::runtime::RuntimeContext;
use crate::sites::{SiteMessages, Sites};
use crate::wrong_reader::WrongReader;

pub(super) type Queue = weida_broker::Queue<EnvelopeCodec>;

/// Keeps a queue running. Its sinks and endpoints each hold one.
pub(super) struct QueueLease {
    pub(super) queue: Arc<Queue>,
    /// Never held during a call to the queue or to a route, or together with another lease's.
    pub(super) consumers: Mutex<Consumers>,
    /// The ordering keys whose messages wait in their routes, because the queue has refused one.
    /// Held during calls to those routes, but never together with `consumers`.
    refused: Mutex<HashMap<RouteId, (Completer, HashSet<u64>)>>,
    store: Arc<GatewayStore>,
    metrics: QueueMetrics,
    _running: DropGuard,
}

/// What the gateway knows about the consumers of a queue.
pub(super) struct Consumers {
    /// The site that the queue is for, or that has consumed it first.
    pub(super) site: Option<Fingerprint>,
    /// The token with which a gateway has last asked for the state of the routes' sources.
    resync_token: Option<u64>,
    /// The same for each durable subscription, with its filter, by its path.
    subscription_tokens: BTreeMap<String, (u64, String)>,
    /// When a site last received a part of a large message, or else when the queue started.
    pub(super) progress_at: Instant,
    /// When the queue was last seen with a consumer.
    connected_at: Option<Instant>,
    /// How many consumers are routes of this gateway.
    own_routes: usize,
}

/// Counts a route of this gateway as a consumer until it is dropped.
pub(super) struct OwnConsumer<'a>(&'a QueueLease);

impl Drop for OwnConsumer<'_> {
    fn drop(&mut self) {
        self.0.consumers.lock().own_routes -= 1;
    }
}

impl QueueLease {
    pub(super) fn add_own_consumer(&self) -> OwnConsumer<'_> {
        self.consumers.lock().own_routes += 1;
        OwnConsumer(self)
    }

    /// Returns the outcome of a message that the queue has committed.
    pub(super) fn stored(&self) -> Outcome {
        if self.store.storage.is_durable() {
            Outcome::Stored
        } else {
            Outcome::Accepted
        }
    }

    fn record_refusal(&self, route: &WeidaRoute, sink: &Completer, key: u64) {
        let mut refused = self.refused.lock();
        let entry = refused.entry(route.id().clone());
        let (_, keys) = entry.or_insert_with(|| (sink.clone(), HashSet::new()));
        keys.insert(key);
    }

    /// Returns how many messages wait in routes for room, and forgets the keys that have none.
    fn count_waiting(&self) -> u64 {
        let mut total = 0;
        self.refused.lock().retain(|_, (route, keys)| {
            keys.retain(|key| {
                let waiting = route.waiting(*key);
                total += waiting;
                waiting > 0
            });
            !keys.is_empty()
        });
        total
    }

    /// Records whether the queue's site is connected, and returns the state of the queue.
    fn sample_site(&self) -> SiteQueue {
        let stats = self.queue.stats();
        let is_loaded = self.queue.is_loaded();
        let stalled_for = self.queue.stalled_for();
        let is_refusing = !self.refused.lock().is_empty();
        let mut consumers = self.consumers.lock();
        // No site can consume a queue that is loading.
        if !is_loaded {
            consumers.progress_at = Instant::now();
        }
        if stats.consumers > 0 {
            consumers.connected_at = Some(Instant::now());
        }
        let since_progress = consumers.progress_at.elapsed();
        let absent_for = match consumers.connected_at {
            Some(at) => at.elapsed(),
            // The backlog is from before a restart, which the site may not have noticed yet.
            None if stats.oldest_age > Some(since_progress) => Duration::ZERO,
            None => since_progress,
        };
        SiteQueue {
            messages: stats.messages,
            bytes: stats.bytes,
            stalled_for: stalled_for.min(since_progress),
            absent_for,
            is_refusing,
        }
    }
}

impl Drop for QueueLease {
    fn drop(&mut self) {
        // No later refresh finds this queue.
        let has_timeouts = self.store.has_timeouts.load(Relaxed);
        self.metrics.count_losses(&self.queue, has_timeouts);
    }
}

impl FanOut for QueueLease {
    fn has_subscribers(&self) -> bool {
        true
    }

    fn topic_drops(&self) -> Vec<TopicDrops> {
        Vec::new()
    }

    fn peers(&self) -> usize {
        let own = self.consumers.lock().own_routes;
        let consumers = usize::try_from(self.queue.stats().consumers);
        consumers.unwrap_or(usize::MAX).saturating_sub(own)
    }

    fn warning(&self) -> Option<String> {
        if self.queue.kind() == QueueKind::Shared
            && let Some(reader) = self.queue.wrong_reader()
        {
            return Some(WrongReader::SubscriberAtQueue.describe(reader.peer.as_ref()));
        }
        let filter = self.queue.find_filter(mqtt_filter::is_suspect)?;
        Some(mqtt_filter::describe(&filter))
    }
}

impl fmt::Debug for QueueLease {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("QueueLease").field(&self.store.path).finish()
    }
}

/// A queue as other gateways and routes reach it.
#[derive(Clone)]
pub(super) struct ServedQueue {
    pub(super) lease: Arc<QueueLease>,
    /// The route that counts the messages that cannot be read.
    pub(super) route: Arc<WeidaRoute>,
    pub(super) has_inlet: bool,
    pub(super) compress: bool,
    is_for_one_peer: bool,
    /// The durable subscription that a stream consumes.
    subscription: Option<Arc<SubscriptionInfo>>,
    /// Asks each route that fills the queue for its state.
    resyncs: Vec<Arc<Notify>>,
}

impl ServedQueue {
    /// Returns the queue as `peer` reaches it after registering the subscription `name`, if any.
    pub(super) fn for_consumer(&self, peer: Option<Fingerprint>, name: Option<&str>) -> Self {
        let all = self.lease.queue.subscriptions();
        let paths: HashSet<_> = all.iter().map(|info| &info.path).collect();
        self.lease
            .consumers
            .lock()
            .subscription_tokens
            .retain(|path, _| paths.contains(path));
        let own = all
            .iter()
            .find(|info| Some(info.owner) == peer && Some(&*info.name) == name);
        Self {
            subscription: own.cloned().map(Arc::new),
            ..self.clone()
        }
    }

    /// Has the sources add their state to the queue, unless they have done so for this token.
    pub(super) fn request_resync(&self, token: u64) {
        // A value that the queue has given up must be sent again, so that changes the token.
        let is_new = if let Some(info) = &self.subscription {
            let token = token.wrapping_add(info.stats.overflowed);
            let request = (token, info.filter.clone().unwrap_or_default());
            let tokens = &mut self.lease.consumers.lock().subscription_tokens;
            tokens.insert(info.path.clone(), request.clone()) != Some(request)
        } else {
            let stats = self.lease.queue.stats();
            let token = token.wrapping_add(stats.overflowed);
            // Competing consumers would get what only this one has asked for.
            let has_competitors = !self.is_for_one_peer && stats.consumers > 1;
            !has_competitors
                && self.lease.consumers.lock().resync_token.replace(token) != Some(token)
        };
        if is_new {
            for resync in &self.resyncs {
                resync.notify_one();
            }
        }
    }
}

/// The queues of one route, by path. A route with a queue per peer follows the `[[peer]]` tables.
type RouteQueues = Arc<ArcSwap<HashMap<Arc<str>, Arc<QueueLease>>>>;

/// The queues of the next configuration.
pub(crate) struct QueueChanges {
    /// By the name of their spool.
    queues: BTreeMap<RouteId, QueueConfig>,
    routes: HashSet<RouteId>,
    /// Those of `routes` that are new or changed.
    rebuilt: Vec<RouteId>,
    metrics: MetricsScope,
    listed: Arc<Queues>,
    memory_high: Option<u64>,
}

struct QueueConfig {
    path: Arc<str>,
    kind: QueueKind,
    /// The routes that fill the queue, in file order. There is at least one.
    routes: Vec<(Arc<WeidaRoute>, SinkConfig)>,
    inlet: Option<Arc<WeidaRoute>>,
    site: Option<Fingerprint>,
    /// The number of queues that its path stands for. They share the memory of one cache.
    siblings: u64,
}

impl QueueChanges {
    pub(crate) fn prepare(
        spec: &ComponentSpec<impl WeidaConfig>,
        rebuilt_routes: &HashSet<RouteId>,
        cx: &ComponentContext,
    ) -> Result<Self, ComponentError> {
        let mut queues = BTreeMap::new();
        let mut rebuilt = Vec::new();
        let mut routes = HashSet::new();
        let inlets = inlets(spec);
        for sink in spec.sinks.iter().filter(|sink| sink.config.is_queue()) {
            let route = &WeidaRoute::new(&sink.spec, cx)?;
            // The two patterns interpret stored messages differently, so they never share a spool.
            let (kind, prefix) = if sink.config.pattern() == SinkPattern::Subscriptions {
                (QueueKind::Subscriptions, "subscriptions")
            } else {
                (QueueKind::Shared, "queue")
            };
            let is_inlet = inlets.contains(route.id());
            let paths = peer_path::expand(&sink.config.weida, &spec.settings.peers);
            let siblings = paths.len() as u64;
            for (path, site) in paths {
                let config = queues.entry(RouteId::new(&format!("{prefix}:{path}")));
                let config = config.or_insert_with(|| QueueConfig {
                    path: path.as_str().into(),
                    kind,
                    routes: Vec::new(),
                    inlet: None,
                    site,
                    siblings,
                });
                config.routes.push((Arc::clone(route), sink.config.clone()));
                if is_inlet {
                    config.inlet = Some(Arc::clone(route));
                }
            }
            routes.insert(route.id().clone());
            if rebuilt_routes.contains(route.id()) {
                rebuilt.push(route.id().clone());
            }
        }
        if !queues.is_empty() && !cx.routes.can_store_queues() {
            return Err(ComponentError::new("a queue needs the gateway's store"));
        }
        Ok(Self {
            queues,
            routes,
            rebuilt,
            metrics: cx.metrics.clone(),
            listed: cx.shared(),
            memory_high: spec.settings.memory_high,
        })
    }

    /// Returns the routes that receive what peers send to a queue, each with the queue's path.
    pub(super) fn inlets(&self) -> impl Iterator<Item = (&WeidaRoute, &str)> {
        let queues = self.queues.values();
        queues.filter_map(|queue| Some((queue.inlet.as_deref()?, &*queue.path)))
    }
}

impl QueueConfig {
    /// Returns the limits. Each comes from the first route that sets it. The queue and its siblings
    /// may cache at most `cache_bytes`.
    fn limits(&self, cache_bytes: u64) -> QueueLimits {
        let sinks = || self.routes.iter().map(|(_, sink)| sink);
        let settings = self.routes[0].0.settings();
        let max_messages = sinks().find_map(|sink| sink.max_messages);
        let max_bytes = sinks().find_map(|sink| sink.max_bytes);
        let max_subscriptions = sinks().find_map(|sink| sink.max_subscriptions);
        let expiry = sinks().find_map(|sink| sink.subscription_expiry);
        let default = QueueLimits::default();
        let mut limits = default;
        limits.max_messages = max_messages.map_or(default.max_messages, |count| count.get() as u64);
        limits.max_bytes = max_bytes.map_or(default.max_bytes, |size| size.as_u64());
        limits.max_subscriptions =
            max_subscriptions.map_or(default.max_subscriptions, |max| max.get());
        limits.expiry = expiry.map_or(default.expiry, |time| time.get());
        limits.max_attempts = settings.max_attempts;
        limits.backoff = settings.backoff;
        limits.cache_bytes = default.cache_bytes.min(cache_bytes) / self.siblings;
        // The route for the path's peers has no keys, and an ACL rule must not change the policy.
        limits.drop_oldest = (self.routes.iter())
            .filter(|(route, _)| !route.spec().is_peer_writer())
            .all(|(route, _)| route.settings().overflow == Overflow::DropOldest);
        limits
    }
}

/// The queues of the active configuration, and of earlier ones.
#[derive(Default)]
pub(crate) struct ActiveQueues {
    queues: HashMap<RouteId, ActiveQueue>,
    by_route: HashMap<RouteId, RouteQueues>,
    /// They outlast a route's sinks, as the streams of consumers do.
    resyncs: HashMap<RouteId, Arc<Notify>>,
    /// For each path, a channel that is open while routes have yet to register subscriptions there.
    registrations: HashMap<String, watch::Sender<()>>,
    pub(super) served: Vec<ServedQueue>,
    memory: QueueMemory,
}

struct ActiveQueue {
    lease: Weak<QueueLease>,
    /// Cancelled when the queue has stopped using the store.
    ended: CancellationToken,
    /// By listener. Dropping a sender stops its endpoint.
    endpoints: HashMap<String, watch::Sender<QueueHost>>,
}

impl ActiveQueues {
    /// Applies `changes`: binds the new paths, and appends the new tasks to `tasks`.
    pub(crate) fn apply(
        &mut self,
        changes: QueueChanges,
        table: &dyn RouteTable,
        listeners: &[Listener],
        context: &RuntimeContext,
        tasks: &mut Vec<BoxFuture<'static, ()>>,
    ) {
        // The old endpoints keep reading until the new ones have taken their paths over.
        let mut old_endpoints = Vec::new();
        // The removed routes of a queue keep it running until they have drained.
        self.queues.retain(|name, active| {
            let has_listener = |name: &str| listeners.iter().any(|new| new.name() == name);
            let is_configured = changes.queues.contains_key(name);
            let is_kept = |listener: &str| is_configured && has_listener(listener);
            old_endpoints.extend(
                active
                    .endpoints
                    .extract_if(|listener, _| !is_kept(listener)),
            );
            !active.ended.is_cancelled()
        });
        let has_route = |id: &RouteId| changes.routes.contains(id);
        self.memory.configure(changes.memory_high, has_route);
        let cache_bytes = self.memory.cache_bytes(changes.routes.len() as u64);
        let mut listed = Vec::new();
        let mut served = Vec::new();
        let mut by_route = HashMap::<RouteId, HashMap<_, _>>::new();
        for (name, config) in changes.queues {
            let running = self
                .queues
                .get(&name)
                .and_then(|active| active.lease.upgrade());
            let lease = running.or_else(|| {
                let storage = table.open_queue(&name)?;
                Some(self.start(&name, &config, storage, &changes.metrics, tasks))
            });
            let Some(lease) = lease else { continue };
            let first = config.inlet.as_ref().unwrap_or(&config.routes[0].0);
            lease.queue.set_limits(config.limits(cache_bytes));
            self.memory.share_with(&lease.queue, first.id());
            *lease.store.routes.lock() =
                Vec::from_iter(config.routes.iter().map(|(route, _)| Arc::clone(route)));
            listed.push(Arc::downgrade(&lease) as Weak<dyn QueueControl>);
            let Some(active) = self.queues.get_mut(&name) else {
                continue;
            };
            let unserved = (listeners.iter())
                .filter(|listener| !active.endpoints.contains_key(listener.name()));
            let replaced = unserved.filter_map(|listener| listener.vacate(&config.path, None));
            let replaced = Vec::from_iter(replaced);
            if let Some(inlet) = &config.inlet {
                tasks.extend(handover::after_endpoints(inlet, replaced, context));
            }
            for listener in listeners {
                let next = QueueHost {
                    listener: listener.clone(),
                    route: Arc::clone(first),
                    inlet: config.inlet.clone(),
                    stop_sources: context.stop_sources.clone(),
                };
                if let Some(hosts) = active.endpoints.get(listener.name()) {
                    hosts.send_replace(next);
                } else if let Some(acceptor) = listener.acceptor(&config.path) {
                    let (sender, hosts) = watch::channel(next);
                    active.endpoints.insert(listener.name().to_owned(), sender);
                    let lease = Arc::clone(&lease);
                    let stop = context.stop_sinks.clone();
                    tasks.push(Box::pin(async move {
                        lease.queue.serve_reloadable(acceptor, hosts, stop).await;
                        drop(lease);
                    }));
                }
            }
            for (route, _) in &config.routes {
                if config.site.is_none() && config.kind == QueueKind::Shared {
                    table.set_fan_out(route.id(), Arc::<QueueLease>::downgrade(&lease));
                }
                by_route
                    .entry(route.id().clone())
                    .or_default()
                    .insert(Arc::clone(&config.path), Arc::clone(&lease));
            }
            if config.site.is_some() {
                lease.consumers.lock().site = config.site;
            }
            let resyncs = (config.routes.iter())
                .map(|(route, _)| Arc::clone(self.resyncs.entry(route.id().clone()).or_default()));
            served.push(ServedQueue {
                resyncs: resyncs.collect(),
                is_for_one_peer: config.site.is_some(),
                subscription: None,
                lease,
                route: Arc::clone(first),
                has_inlet: config.inlet.is_some(),
                compress: config.routes.iter().all(|(_, sink)| sink.compresses()),
            });
        }
        drop(old_endpoints);
        changes.listed.set(listed);
        self.served = served;
        self.by_route.retain(|id, _| changes.routes.contains(id));
        self.resyncs.retain(|id, _| changes.routes.contains(id));
        // The replaced sink of a route keeps the queues that it had.
        for id in changes.rebuilt {
            self.by_route.insert(id, RouteQueues::default());
        }
        self.registrations
            .retain(|_, channel| channel.sender_count() > 1 || !channel.is_closed());
        for (id, queues) in &self.by_route {
            queues.store(Arc::new(by_route.remove(id).unwrap_or_default()));
        }
    }

    /// Returns the writer for the new sink of a route that fills the queue at `path`.
    pub(super) fn writer(
        &mut self,
        route: &Arc<WeidaRoute>,
        path: &str,
        sink: Completer,
    ) -> QueueWriter {
        let queues = Arc::clone(self.by_route.entry(route.id().clone()).or_default());
        let registrations = self.registrations.entry(path.to_owned()).or_default();
        QueueWriter::new(Arc::clone(route), path, sink, queues, registrations.clone())
    }

    /// Returns the signal with which a consumer asks for the state of a route's source.
    pub(super) fn resync_requests(&mut self, route: &RouteId) -> Arc<Notify> {
        Arc::clone(self.resyncs.entry(route.clone()).or_default())
    }

    /// Keeps messages out of the queue at `path` until the returned guard is dropped.
    pub(super) fn await_registration(&mut self, path: &str) -> watch::Receiver<()> {
        let registrations = self.registrations.entry(path.to_owned()).or_default();
        registrations.subscribe()
    }

    /// Lets the queues end with their sinks and endpoints.
    pub(crate) fn release(&mut self) {
        self.by_route.clear();
        self.served.clear();
    }

    /// Returns the waiting and the lost messages of each site. Call this every second.
    pub(crate) fn site_messages(&self) -> HashMap<Fingerprint, SiteMessages> {
        let mut by_site = HashMap::<_, SiteMessages>::new();
        for ServedQueue { lease, .. } in &self.served {
            let waiting = lease.count_waiting();
            let site = lease.consumers.lock().site;
            if lease.queue.kind() == QueueKind::Subscriptions {
                for subscription in lease.queue.subscriptions() {
                    let messages = by_site.entry(subscription.owner).or_default();
                    messages.waiting += subscription.stats.messages;
                    messages.lost += subscription.stats.dropped + subscription.expired;
                }
            } else if let Some(site) = site {
                let stats = lease.queue.stats();
                let messages = by_site.entry(site).or_default();
                messages.waiting += stats.messages + waiting;
                messages.lost += stats.dropped + lease.queue.counters().expired.load(Relaxed);
            }
        }
        by_site
    }

    /// Divides the store and the memory among the queues, and lets those of stalled sites give way.
    /// Call this every second.
    pub(crate) fn divide_room(&self) {
        let Some(first) = self.served.first() else {
            return;
        };
        let storage = &first.lease.store.storage;
        let space = storage.store_space().unwrap_or(StoreSpace {
            bytes: 0,
            max_bytes: u64::MAX,
            available_disk_bytes: u64::MAX,
        });
        let all = Vec::from_iter(self.served.iter().map(|served| &*served.lease.queue));
        self.memory.divide(&all, space, storage.claims().as_deref());
        let of_sites = self.served.iter().filter(|served| served.is_for_one_peer);
        let leases = of_sites.map(|served| &served.lease);
        let queues = Vec::from_iter(leases.clone().map(|lease| lease.sample_site()));
        for (lease, limit) in leases.zip(stalled::limits(&queues, space, self.memory.high)) {
            lease.queue.give_way(limit);
        }
    }

    fn start(
        &mut self,
        name: &RouteId,
        config: &QueueConfig,
        storage: Box<dyn QueueStorage>,
        metrics: &MetricsScope,
        tasks: &mut Vec<BoxFuture<'static, ()>>,
    ) -> Arc<QueueLease> {
        let stop = CancellationToken::new();
        let ended = CancellationToken::new();
        let store = Arc::new(GatewayStore {
            path: Arc::clone(&config.path),
            storage,
            reads: Arc::clone(&self.memory.reads),
            routes: Mutex::default(),
            has_timeouts: false.into(),
        });
        let shared_store = Arc::<GatewayStore>::clone(&store);
        let queue = Queue::with_codec(&config.path, config.kind, config.limits(0), shared_store);
        let lease = Arc::new(QueueLease {
            queue: Arc::clone(&queue),
            consumers: Mutex::new(Consumers {
                site: None,
                resync_token: None,
                subscription_tokens: BTreeMap::new(),
                progress_at: Instant::now(),
                connected_at: None,
                own_routes: 0,
            }),
            refused: Mutex::default(),
            store: Arc::clone(&store),
            metrics: QueueMetrics::new(metrics, &config.path),
            _running: stop.clone().drop_guard(),
        });
        let active = ActiveQueue {
            lease: Arc::downgrade(&lease),
            ended: ended.clone(),
            endpoints: HashMap::new(),
        };
        let predecessor = self
            .queues
            .insert(name.clone(), active)
            .map(|old| old.ended);
        tasks.push(Box::pin(async move {
            let _ended = ended.drop_guard();
            if let Some(ended) = predecessor {
                ended.cancelled().await;
            }
            run(&queue, &*store.storage, stop).await;
        }));
        lease
    }

    pub(crate) fn incidents(&self, sites: &Sites) -> Vec<Incident> {
        let leases = self
            .queues
            .values()
            .filter_map(|active| active.lease.upgrade());
        let refusals = leases.clone().map(|lease| Incident {
            kind: IncidentKind::LimitReached,
            subject: Arc::clone(&lease.store.path),
            message: "durable subscriptions are refused: `to.max_subscriptions` is reached".into(),
            count: lease.queue.counters().refused_subscriptions.load(Relaxed),
        });
        let evictions = leases.clone().map(|lease| Incident {
            kind: IncidentKind::SubscriptionsEvicted,
            subject: Arc::clone(&lease.store.path),
            message:
                "durable subscriptions without a consumer for seven days were deleted to make \
                      room"
                    .into(),
            count: lease.queue.counters().evicted_subscriptions.load(Relaxed),
        });
        // In other queues, only a sender's own expiry removes messages, which is not a loss.
        let with_timeout = leases
            .clone()
            .filter(|lease| lease.store.has_timeouts.load(Relaxed));
        let timeouts = with_timeout.map(|lease| Incident {
            kind: IncidentKind::QueueTimeout,
            subject: Arc::clone(&lease.store.path),
            message: "messages expired in the queue and were discarded".into(),
            count: lease.queue.counters().expired.load(Relaxed),
        });
        let stuck = leases.clone().filter_map(|lease| {
            let consumer = lease.queue.stuck_consumer()?;
            Some(Incident {
                kind: IncidentKind::ConsumerStuck,
                subject: Arc::clone(&lease.store.path),
                message: admin::describe_stuck(&consumer).into(),
                count: consumer.duration.as_secs(),
            })
        });
        let incidents = leases.map(|lease| {
            let (kind, cause, count) = if lease.queue.kind() == QueueKind::Subscriptions {
                (
                    IncidentKind::SubscriptionFull,
                    "a durable subscription is full and has no active consumer",
                    lease.queue.counters().overflowed.load(Relaxed),
                )
            } else {
                (
                    IncidentKind::SiteQueueFull,
                    "the site takes no messages and its queue is full",
                    // The route may discard its dead letters.
                    lease.queue.stats().overflowed,
                )
            };
            let text = format!("{cause}, so its oldest messages become dead letters");
            let mut message = Reason::from(text);
            // The alarm's subject is the queue, but the command takes the site's name.
            if let Some(key) = lease.consumers.lock().site
                && kind == IncidentKind::SiteQueueFull
            {
                message = message.with_remedy(format!(
                    "Bring the site back and replay its dead letters, or run `weida-gateway sites \
                     remove {}`. To keep more, raise `to.max_bytes`, `to.max_messages` or \
                     `store.max_bytes`.",
                    sites.name(&key)
                ));
            }
            Incident {
                kind,
                subject: Arc::clone(&lease.store.path),
                message,
                count,
            }
        });
        let of_sites = self.served.iter().filter(|served| served.is_for_one_peer);
        let mismatches = of_sites.filter_map(|served| {
            let queue = &served.lease.queue;
            let topic = queue.unmatched_topic()?;
            let message = format!(
                "a message with the topic {:?} waits, because no filter of the connected site \
                 matches it",
                Untrusted(&topic)
            );
            Some(Incident {
                kind: IncidentKind::SiteFilterMismatch,
                subject: Arc::clone(&served.lease.store.path),
                message: message.into(),
                // This grows for as long as the message waits.
                count: queue.stats().oldest_age?.as_secs() + 1,
            })
        });
        incidents
            .chain(refusals)
            .chain(evictions)
            .chain(timeouts)
            .chain(mismatches)
            .chain(stuck)
            .collect()
    }

    pub(crate) fn refresh_metrics(&self) {
        for lease in self
            .queues
            .values()
            .filter_map(|active| active.lease.upgrade())
        {
            let has_timeouts = lease.store.has_timeouts.load(Relaxed);
            lease.metrics.refresh(&lease.queue, has_timeouts);
        }
    }
}

/// Runs a queue, and then reports the messages that it leaves in the store as orphaned.
async fn run(queue: &Queue, storage: &dyn QueueStorage, stop: CancellationToken) {
    // A queue that ran at this path before has reported its messages as orphaned.
    storage.set_orphaned(SpoolContents::default());
    queue.run(stop).await;
    let stats = queue.stats();
    storage.set_orphaned(if queue.is_loaded() {
        SpoolContents {
            range: 0..u64::MAX / 2,
            messages: stats.messages,
            bytes: stats.bytes,
            adopted_bytes: 0,
        }
    } else {
        storage.spool().recovered()
    });
}
