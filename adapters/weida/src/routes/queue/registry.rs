//! Starts and stops queues and their endpoints on each reload. A queue and its consumers are not
//! disturbed as long as any route fills it.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use weida_bridge::adapter::{ComponentError, ComponentSpec, QueueControl, QueueStorage, Queues};
use weida_bridge::metrics::MetricsScope;
use weida_bridge::{BoxFuture, ComponentContext, RouteId, RouteTable, SinkHandle};

use super::admin::QueueMetrics;
use super::endpoint::{self, EndpointConfig};
use super::sink::QueueSink;
use super::state::{QueueLimits, QueueState};
use super::store::QueueStore;
use super::{Queue, QueueLease};
use crate::config::{SinkConfig, SinkPattern, WeidaConfig, is_inlet};
use crate::listener::Listener;
use crate::routes::route::WeidaRoute;
use crate::runtime::RuntimeContext;

const DEFAULT_MAX_MESSAGES: u64 = 100_000;
const DEFAULT_MAX_BYTES: u64 = 256 << 20;
const DEFAULT_MAX_SUBSCRIPTIONS: usize = 1000;
const DEFAULT_EXPIRY: Duration = Duration::from_secs(7 * 24 * 3600);
/// Maximum number of messages that one queue dead-letters at once.
const MAX_DEAD_LETTERING: usize = 16;

/// The queues of the next configuration.
pub(crate) struct QueueChanges {
    /// By the name of their spool.
    queues: BTreeMap<RouteId, QueueConfig>,
    metrics: MetricsScope,
    listed: Arc<Queues>,
}

struct QueueConfig {
    path: Arc<str>,
    has_subscriptions: bool,
    /// The routes that fill the queue, in file order. There is at least one.
    routes: Vec<(Arc<WeidaRoute>, SinkConfig)>,
    inlet: Option<Arc<WeidaRoute>>,
    /// The sinks of the routes that are new or changed.
    sinks: Vec<(Arc<WeidaRoute>, SinkHandle)>,
}

impl QueueChanges {
    pub(crate) fn prepare(
        spec: &ComponentSpec<impl WeidaConfig>,
        rebuilt_routes: &HashSet<RouteId>,
        cx: &ComponentContext,
    ) -> Result<Self, ComponentError> {
        let mut queues = BTreeMap::new();
        for sink in spec.sinks.iter().filter(|sink| sink.config.is_queue()) {
            let (path, route) = (&sink.config.weida, &WeidaRoute::new(&sink.spec, cx)?);
            let has_subscriptions = sink.config.pattern() == SinkPattern::Subscriptions;
            // The two patterns interpret stored messages differently, so they never share a spool.
            let kind = if has_subscriptions {
                "subscriptions"
            } else {
                "queue"
            };
            let config = queues.entry(RouteId::new(&format!("{kind}:{path}")));
            let config = config.or_insert_with(|| QueueConfig {
                path: path.as_str().into(),
                has_subscriptions,
                routes: Vec::new(),
                inlet: None,
                sinks: Vec::new(),
            });
            config.routes.push((Arc::clone(route), sink.config.clone()));
            if is_inlet(spec, route.id()) {
                config.inlet = Some(Arc::clone(route));
            }
            if rebuilt_routes.contains(route.id()) {
                config.sinks.push((Arc::clone(route), cx.sink(route.id())?));
            }
        }
        if !queues.is_empty() && !cx.routes.can_store_queues() {
            return Err(ComponentError::new("a queue needs the gateway's store"));
        }
        Ok(Self {
            queues,
            metrics: cx.metrics.clone(),
            listed: cx.shared(),
        })
    }
}

impl QueueConfig {
    fn queue(&self, storage: Box<dyn QueueStorage>, metrics: &MetricsScope) -> Arc<Queue> {
        let state = QueueState::new(self.limits(), self.has_subscriptions, Instant::now());
        Arc::new(Queue {
            path: Arc::clone(&self.path),
            has_subscriptions: self.has_subscriptions,
            store: QueueStore(storage),
            state: Mutex::new(state),
            routes: Mutex::default(),
            next_commit: Mutex::new(watch::Sender::new(None)),
            has_appends: Notify::new(),
            has_changes: Notify::new(),
            room: watch::Sender::default(),
            subscriptions: watch::Sender::default(),
            loaded: CancellationToken::new(),
            dead_letter_permits: Semaphore::new(MAX_DEAD_LETTERING),
            metrics: QueueMetrics::new(metrics, &self.path),
        })
    }

    /// Returns the limits. Each comes from the first route that sets it.
    fn limits(&self) -> QueueLimits {
        let sinks = || self.routes.iter().map(|(_, sink)| sink);
        let settings = self.routes[0].0.settings();
        let max_messages = sinks().find_map(|sink| sink.max_messages);
        let max_bytes = sinks().find_map(|sink| sink.max_bytes);
        let max_subscriptions = sinks().find_map(|sink| sink.max_subscriptions);
        let expiry = sinks().find_map(|sink| sink.subscription_expiry);
        QueueLimits {
            max_messages: max_messages.map_or(DEFAULT_MAX_MESSAGES, |count| count.get() as u64),
            max_bytes: max_bytes.map_or(DEFAULT_MAX_BYTES, |size| size.as_u64()),
            max_subscriptions: max_subscriptions.map_or(DEFAULT_MAX_SUBSCRIPTIONS, |max| max.get()),
            expiry: expiry.map_or(DEFAULT_EXPIRY, |time| time.get()),
            max_attempts: settings.max_attempts,
            backoff: settings.backoff,
        }
    }
}

/// The queues of the active configuration, and of earlier ones.
#[derive(Default)]
pub(crate) struct ActiveQueues(HashMap<RouteId, ActiveQueue>);

struct ActiveQueue {
    lease: Weak<QueueLease>,
    /// Cancelled when the queue has stopped using the store.
    ended: CancellationToken,
    /// By listener. Dropping a sender stops its endpoint.
    endpoints: HashMap<String, watch::Sender<EndpointConfig>>,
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
        // The removed routes of a queue keep it running until they have drained.
        self.0.retain(|name, active| {
            let has_listener = |name: &str| listeners.iter().any(|new| new.name() == name);
            let is_configured = changes.queues.contains_key(name);
            active
                .endpoints
                .retain(|listener, _| is_configured && has_listener(listener));
            !active.ended.is_cancelled()
        });
        let mut listed = Vec::new();
        for (name, config) in changes.queues {
            let running = self.0.get(&name).and_then(|active| active.lease.upgrade());
            let lease = running.or_else(|| {
                let queue = config.queue(table.open_queue(&name)?, &changes.metrics);
                Some(self.start(&name, queue, tasks))
            });
            let Some(lease) = lease else { continue };
            let (queue, limits) = (&lease.queue, config.limits());
            let first = config.inlet.as_ref().unwrap_or(&config.routes[0].0);
            queue.update(|state, _| state.set_limits(limits));
            queue.store.0.set_tenant(first.spec().route.tenant.as_ref());
            *queue.routes.lock() =
                Vec::from_iter(config.routes.iter().map(|(route, _)| Arc::clone(route)));
            listed.push(Arc::downgrade(queue) as Weak<dyn QueueControl>);
            let Some(active) = self.0.get_mut(&name) else {
                continue;
            };
            for listener in listeners {
                let next = EndpointConfig {
                    listener: listener.clone(),
                    route: Arc::clone(first),
                    inlet: config.inlet.clone(),
                    max_message_bytes: first.max_message_bytes().min(listener.max_message_bytes),
                    stop_sources: context.stop_sources.clone(),
                };
                if let Some(configs) = active.endpoints.get(listener.name()) {
                    configs.send_replace(next);
                } else if let Some(acceptor) = listener.acceptor(&config.path) {
                    let (sender, configs) = watch::channel(next);
                    active.endpoints.insert(listener.name().to_owned(), sender);
                    let (lease, stop) = (Arc::clone(&lease), context.stop_sinks.clone());
                    tasks.push(Box::pin(endpoint::run(lease, acceptor, configs, stop)));
                }
            }
            for (route, sink) in config.sinks {
                let lease = Arc::clone(&lease);
                let sink = QueueSink { lease, route, sink };
                tasks.push(Box::pin(sink.run(context.stop_sinks.clone())));
            }
        }
        changes.listed.set(listed);
    }

    fn start(
        &mut self,
        name: &RouteId,
        queue: Arc<Queue>,
        tasks: &mut Vec<BoxFuture<'static, ()>>,
    ) -> Arc<QueueLease> {
        let (stop, ended) = (CancellationToken::new(), CancellationToken::new());
        let lease = Arc::new(QueueLease {
            queue: Arc::clone(&queue),
            _running: stop.clone().drop_guard(),
        });
        let active = ActiveQueue {
            lease: Arc::downgrade(&lease),
            ended: ended.clone(),
            endpoints: HashMap::new(),
        };
        let predecessor = self.0.insert(name.clone(), active).map(|old| old.ended);
        tasks.push(Box::pin(async move {
            let _ended = ended.drop_guard();
            if let Some(ended) = predecessor {
                ended.cancelled().await;
            }
            queue.run(stop).await;
        }));
        lease
    }

    pub(crate) fn refresh_metrics(&self) {
        for lease in self.0.values().filter_map(|active| active.lease.upgrade()) {
            lease.queue.refresh_metrics();
        }
    }
}
