//! Starts and stops the tasks of weida sources and sinks on each reload. Outgoing connections
//! survive a reload.

mod headers;
mod origin;
mod queue;
mod reply_list;
mod resync;
mod route;
mod sink;
mod source;
mod topic;

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use arc_swap::ArcSwap;
use tokio::sync::Notify;
use tokio_util::sync::{CancellationToken, DropGuard};
use weida::{Pusher, Requester, Subscriber};
use weida_engine::adapter::{ComponentError, ComponentSpec, Incident, RouteStats};
use weida_engine::{BoxFuture, ComponentContext, RouteId, RouteTable, SinkHandle};

use self::queue::{ActiveQueues, QueueChanges};
use self::resync::{forward_requests, receive_requests};
use self::route::WeidaRoute;
use self::sink::{PublishSink, Publishers, PushSink, RequestSink};
use self::source::demand::FilterDemand;
pub(crate) use self::source::demand::MAX_FILTERS;
use self::source::{
    PullEndpoint, PullSource, QueueSource, ReplySource, SubscribeSource, SubscribedRoute,
};
use crate::client::{ClientEndpoint, LinkState, keep_connected};
use crate::config::{SinkConfig, SinkPattern, SourceConfig, SourcePattern, WeidaConfig, is_inlet};
use crate::listener::Listener;
use crate::runtime::RuntimeContext;

type Tasks = Vec<BoxFuture<'static, ()>>;

/// The weida sources and sinks that the next configuration adds or replaces.
#[derive(Default)]
pub(crate) struct RouteChanges {
    /// The routes that keep their tasks.
    unchanged: HashSet<RouteId>,
    sources: Vec<(Arc<WeidaRoute>, SourceConfig)>,
    sinks: Vec<(Arc<WeidaRoute>, SinkConfig, SinkHandle)>,
    publish_paths: Vec<String>,
    queues: Option<QueueChanges>,
}

impl RouteChanges {
    pub(crate) fn prepare(
        spec: &ComponentSpec<impl WeidaConfig>,
        rebuilt_routes: &HashSet<RouteId>,
        cx: &ComponentContext,
    ) -> Result<Self, ComponentError> {
        let mut changes = Self {
            unchanged: spec
                .routes()
                .filter(|id| !rebuilt_routes.contains(id))
                .cloned()
                .collect(),
            queues: Some(QueueChanges::prepare(spec, rebuilt_routes, cx)?),
            ..Self::default()
        };
        for source in &spec.sources {
            let route = WeidaRoute::new(&source.spec, cx)?;
            if rebuilt_routes.contains(route.id()) && !is_inlet(spec, route.id()) {
                changes.sources.push((route, source.config.clone()));
            }
        }
        for sink in spec.sinks.iter().filter(|sink| !sink.config.is_queue()) {
            let route = WeidaRoute::new(&sink.spec, cx)?;
            changes
                .publish_paths
                .extend(sink.config.path().map(str::to_owned));
            if rebuilt_routes.contains(route.id()) {
                let handle = cx.sink(route.id())?;
                changes.sinks.push((route, sink.config.clone(), handle));
            }
        }
        Ok(changes)
    }

    /// Returns the paths at which routes publish.
    pub(crate) fn publish_paths(&self) -> &[String] {
        &self.publish_paths
    }
}

/// The weida sources and sinks of the active configuration. A sink runs until the engine closes its
/// handle.
#[derive(Default)]
pub(crate) struct ActiveRoutes {
    /// For each route that binds a path or consumes a queue, a guard that stops its sources.
    source_guards: HashMap<RouteId, DropGuard>,
    destinations: HashMap<RouteId, Arc<Destination>>,
    /// The connections to remote publishers, by URL.
    subscriptions: HashMap<Arc<str>, Subscription>,
    queues: ActiveQueues,
}

/// The connection to a remote puller or replier. It keeps reconnecting until the last sink that
/// uses it has ended.
struct Destination {
    url: Arc<str>,
    route: Arc<RouteStats>,
    endpoint: ClientSocket,
    link: LinkState,
    _connected: DropGuard,
}

enum ClientSocket {
    Pusher(Arc<Pusher>),
    Requester(Arc<Requester>),
}

/// The connection to a publisher, which all routes from its URL share.
struct Subscription {
    subscriber: Arc<Subscriber>,
    demand: Arc<FilterDemand>,
    link: LinkState,
    routes: Vec<Arc<SubscribedRoute>>,
    /// The counters of the subscribed routes.
    stats: Arc<ArcSwap<Vec<Arc<RouteStats>>>>,
    /// Stops the task that feeds `routes` when dropped.
    source_guard: Option<DropGuard>,
    _connected: DropGuard,
}

impl ActiveRoutes {
    pub(crate) fn incidents(&self) -> Vec<Incident> {
        self.queues.incidents()
    }

    pub(crate) fn refresh_metrics(&self) {
        self.queues.refresh_metrics();
    }

    /// Applies `changes`: binds the new paths, stops the sources that are replaced, and appends the
    /// new tasks to `tasks`.
    pub(crate) fn apply(
        &mut self,
        changes: RouteChanges,
        table: &dyn RouteTable,
        listeners: &[Listener],
        context: &RuntimeContext,
        tasks: &mut Tasks,
    ) {
        let is_unchanged = |id: &RouteId| changes.unchanged.contains(id);
        // The old sources keep their paths bound until the new ones have taken them over.
        let old_guards: Vec<_> = self
            .source_guards
            .extract_if(|id, _| !is_unchanged(id))
            .collect();
        let mut added_routes = HashMap::<Arc<str>, Vec<Arc<SubscribedRoute>>>::new();
        for (route, config) in changes.sources {
            if let Some(path) = config.path() {
                let stop = context.stop_sources.child_token();
                let per_listener = listeners.iter();
                tasks.extend(per_listener.filter_map(|listener| {
                    source_task(
                        &route,
                        path,
                        config.pattern(),
                        listener,
                        context,
                        stop.clone(),
                    )
                }));
                self.source_guards
                    .insert(route.id().clone(), stop.drop_guard());
            } else if config.pattern() == SourcePattern::Queue {
                let stop = context.stop_sources.child_token();
                self.source_guards
                    .insert(route.id().clone(), stop.clone().drop_guard());
                let runtime = context.runtime.clone();
                let tls = context.client_tls();
                let source = QueueSource::new(route, &config).run(runtime, tls, stop);
                tasks.push(Box::pin(context.phases.track(source)));
            } else {
                let subscribed = Arc::new(SubscribedRoute::new(route, config.filters()));
                added_routes
                    .entry(config.weida.into())
                    .or_default()
                    .push(subscribed);
            }
        }
        drop(old_guards);
        if let Some(queues) = changes.queues {
            self.queues.apply(queues, table, listeners, context, tasks);
        }

        for url in added_routes.keys() {
            let connect = || Subscription::connect(url, context, tasks);
            self.subscriptions
                .entry(Arc::clone(url))
                .or_insert_with(connect);
        }
        self.subscriptions.retain(|url, subscription| {
            let added = added_routes.remove(url).unwrap_or_default();
            let before = subscription.routes.len();
            subscription
                .routes
                .retain(|subscribed| is_unchanged(subscribed.route.id()));
            let is_changed = subscription.routes.len() < before || !added.is_empty();
            for subscribed in &added {
                let demand = Arc::<FilterDemand>::downgrade(&subscription.demand);
                table.set_upstream(subscribed.route.id(), demand);
            }
            subscription.routes.extend(added);
            if is_changed && !subscription.routes.is_empty() {
                tasks.push(subscription.restart_source(context));
            }
            !subscription.routes.is_empty()
        });

        let mut old: HashMap<_, _> = self
            .destinations
            .extract_if(|id, _| !is_unchanged(id))
            .collect();
        for (route, config, sink) in changes.sinks {
            let stop = context.stop_sinks.clone();
            if let Some(path) = config.path() {
                let publishers = listeners.iter();
                let publishers =
                    publishers.filter_map(|listener| listener.publisher(path, route.stats()));
                let publishers = Arc::new(Publishers(publishers.collect()));
                table.set_fan_out(route.id(), Arc::<Publishers>::downgrade(&publishers));
                let completer = sink.completer();
                let requested = Arc::new(Notify::new());
                for listener in listeners {
                    listener.publishing_sinks().add(path, &requested);
                }
                let publish = PublishSink {
                    route,
                    publishers,
                    sink,
                };
                tasks.push(Box::pin(async move {
                    tokio::select! {
                        biased;
                        () = publish.run(stop) => {}
                        () = forward_requests(&requested, &completer) => {}
                    }
                }));
                continue;
            }
            let destination = old
                .remove(route.id())
                .filter(|old| *old.url == *config.weida && Arc::ptr_eq(&old.route, route.stats()))
                .unwrap_or_else(|| Destination::connect(&route, &config, context, tasks));
            self.destinations
                .insert(route.id().clone(), Arc::clone(&destination));
            tasks.push(Box::pin(destination.deliver(route, sink, stop)));
        }
    }
}

/// Binds `path` on `listener`, and returns the task that feeds the route from it.
fn source_task(
    route: &Arc<WeidaRoute>,
    path: &str,
    pattern: SourcePattern,
    listener: &Listener,
    context: &RuntimeContext,
    stop: CancellationToken,
) -> Option<BoxFuture<'static, ()>> {
    listener.access().add_source(path, route.stats());
    let max_bytes = route.max_message_bytes().min(listener.max_message_bytes);
    let acl = listener.acl().clone();
    let source = route.source();
    let route = Arc::clone(route);
    if pattern == SourcePattern::Reply {
        let replier = listener.replier(path)?;
        let task = ReplySource {
            route,
            replier,
            max_bytes,
            acl,
            source,
        };
        return Some(Box::pin(context.phases.track(task.run(stop))));
    }
    let puller = listener.puller(path, PullEndpoint::new)?;
    let task = PullSource {
        route,
        puller,
        max_bytes,
        acl,
        source,
    };
    Some(Box::pin(context.phases.track(task.run(stop))))
}

impl Destination {
    fn connect(
        route: &WeidaRoute,
        config: &SinkConfig,
        context: &RuntimeContext,
        tasks: &mut Tasks,
    ) -> Arc<Self> {
        let url: Arc<str> = config.weida.as_str().into();
        let link = LinkState::new();
        let stop = context.stop_sinks.child_token();
        let endpoint = match config.pattern() {
            SinkPattern::Request => {
                ClientSocket::Requester(Arc::new(context.runtime.requester(context.client_tls())))
            }
            SinkPattern::Push
            | SinkPattern::Publish
            | SinkPattern::Queue
            | SinkPattern::Subscriptions => {
                ClientSocket::Pusher(Arc::new(context.runtime.pusher(context.client_tls())))
            }
        };
        tasks.push(match &endpoint {
            ClientSocket::Pusher(pusher) => {
                connection_task(Arc::clone(pusher), &url, &link, route, &stop)
            }
            ClientSocket::Requester(requester) => {
                connection_task(Arc::clone(requester), &url, &link, route, &stop)
            }
        });
        Arc::new(Self {
            url,
            route: Arc::clone(route.stats()),
            endpoint,
            link,
            _connected: stop.drop_guard(),
        })
    }

    async fn deliver(
        self: Arc<Self>,
        route: Arc<WeidaRoute>,
        sink: SinkHandle,
        stop: CancellationToken,
    ) {
        let url = Arc::clone(&self.url);
        let link = self.link.clone();
        match &self.endpoint {
            ClientSocket::Pusher(pusher) => {
                let requests = receive_requests(pusher, &self.link, sink.completer());
                let push = PushSink {
                    route,
                    pusher: Arc::clone(pusher),
                    url,
                    link,
                    sink,
                };
                tokio::select! {
                    () = push.run(stop) => {}
                    () = requests => {}
                }
            }
            ClientSocket::Requester(requester) => {
                let requester = Arc::clone(requester);
                RequestSink {
                    route,
                    requester,
                    url,
                    link,
                    sink,
                }
                .run(stop)
                .await;
            }
        }
    }
}

fn connection_task(
    endpoint: impl ClientEndpoint,
    url: &Arc<str>,
    link: &LinkState,
    route: &WeidaRoute,
    stop: &CancellationToken,
) -> BoxFuture<'static, ()> {
    let stats = Arc::clone(route.stats());
    let record_connect = move || stats.record_connect();
    Box::pin(keep_connected(
        endpoint,
        Arc::clone(url),
        link.clone(),
        record_connect,
        stop.clone(),
    ))
}

impl Subscription {
    fn connect(url: &Arc<str>, context: &RuntimeContext, tasks: &mut Tasks) -> Self {
        let stop = context.stop_sinks.child_token();
        let subscription = Self {
            subscriber: Arc::new(context.runtime.subscriber(context.client_tls())),
            demand: Arc::new(FilterDemand::new([])),
            link: LinkState::new(),
            routes: Vec::new(),
            stats: Arc::default(),
            source_guard: None,
            _connected: stop.clone().drop_guard(),
        };
        let subscriber = Arc::clone(&subscription.subscriber);
        let demand = Arc::clone(&subscription.demand);
        let url = Arc::clone(url);
        let link = subscription.link.clone();
        let stats = Arc::clone(&subscription.stats);
        tasks.push(Box::pin(async move {
            // The runtime remembers the filters, and sends them on every connection.
            let mut subscribed_filters = demand.subscribe_initial(&subscriber).await;
            let record_connect =
                move || stats.load().iter().for_each(|stats| stats.record_connect());
            tokio::join!(
                keep_connected(
                    Arc::clone(&subscriber),
                    url,
                    link,
                    record_connect,
                    stop.clone()
                ),
                stop.run_until_cancelled(demand.maintain(&subscriber, &mut subscribed_filters)),
            );
        }));
        subscription
    }

    /// Updates the subscribed filters after `routes` has changed, stops the previous source task,
    /// and returns the new one.
    fn restart_source(&mut self, context: &RuntimeContext) -> BoxFuture<'static, ()> {
        let stats = self
            .routes
            .iter()
            .map(|subscribed| Arc::clone(subscribed.route.stats()));
        self.stats.store(Arc::new(stats.collect()));
        self.demand.set_routes(self.routes.iter().map(|subscribed| {
            let reports_interest = subscribed.route.spec().sink.reports_interest;
            (
                subscribed.route.id().clone(),
                subscribed.filters.clone(),
                reports_interest,
            )
        }));
        let task = SubscribeSource {
            subscriber: Arc::clone(&self.subscriber),
            routes: self.routes.clone(),
            link: self.link.clone(),
        };
        let stop = context.stop_sources.child_token();
        self.source_guard = Some(stop.clone().drop_guard());
        Box::pin(context.phases.track(task.run(stop)))
    }
}
