//! Starts and stops the tasks of weida sources and sinks on each reload. Outgoing connections
//! survive a reload.

mod handover;
mod headers;
mod linked;
mod outgoing;
mod path;
mod queue;

mod resync;
mod route;
mod sent_state;
mod sink;
mod site_events;
mod source;
mod topic;

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;

use futures_util::FutureExt;
use tokio::sync::watch;
use tokio_util::sync::{CancellationToken, DropGuard};
use weida::{ConnectionId, Fingerprint};
use weida_engine::adapter::{ComponentError, ComponentSpec, FanOut, HubInfo, Incident, OwnPath};
use weida_engine::config::NamedPeer;
use weida_engine::{BoxFuture, ComponentContext, RouteId, RouteTable, SinkHandle};

use self::path::{PathSink, Paths, QueueReader};
use self::queue::{ActiveQueues, QueueChanges, QueueWriter};
use self::resync::forward_requests;
use self::route::WeidaRoute;
use self::sink::{PublishSink, Publishers};

use self::linked::responders::Responders;
use self::linked::server::LinkServer;
use self::linked::services::{Service, Services};
use self::linked::source::LinkSource;
use self::linked::subscribers::Subscribers;
use self::outgoing::{Destination, Remotes, Starter, Subscription, Tasks};
use self::source::{PullEndpoint, PullSource, QueueSource, ReplySource, SubscribedRoute};

use crate::config::{
    SITE_EVENTS, SinkConfig, SinkPattern, SourceConfig, SourcePattern, WeidaConfig, inlets,
};
use crate::listener::Listener;
use crate::peer_path;
use crate::runtime::RuntimeContext;
use crate::sites::{SiteMessages, Sites};

/// The weida sources and sinks that the next configuration adds or replaces.
#[derive(Default)]
pub(crate) struct RouteChanges {
    /// The routes that keep their tasks.
    unchanged: HashSet<RouteId>,
    sources: Vec<(Arc<WeidaRoute>, SourceConfig)>,
    sinks: Vec<(Arc<WeidaRoute>, SinkConfig, SinkHandle)>,
    publish_paths: Vec<String>,
    /// Those among them to which peers may push.
    shared_paths: HashSet<String>,
    /// The paths at which a route publishes without compression.
    uncompressed: HashSet<String>,
    peers: Vec<NamedPeer>,
    sites: Arc<Sites>,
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
            peers: spec.settings.peers.clone(),
            sites: cx.shared(),
            ..Self::default()
        };
        let inlets = inlets(spec);
        for source in &spec.sources {
            let route = WeidaRoute::new(&source.spec, cx)?;
            if rebuilt_routes.contains(route.id()) && !inlets.contains(route.id()) {
                changes.sources.push((route, source.config.clone()));
            }
        }
        for sink in &spec.sinks {
            let route = WeidaRoute::new(&sink.spec, cx)?;
            if sink.config.own_path() == Some(OwnPath::Published) {
                changes.publish_paths.push(sink.config.weida.clone());
                if sink.spec.is_peer_writer() {
                    changes.shared_paths.insert(sink.config.weida.clone());
                }
                if !sink.config.compresses() {
                    changes.uncompressed.insert(sink.config.weida.clone());
                }
            }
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

    /// Returns the paths at which both routes and peers publish.
    pub(crate) const fn shared_paths(&self) -> &HashSet<String> {
        &self.shared_paths
    }
}

/// The weida sources and sinks of the active configuration. A sink runs until the engine closes its
/// handle.
#[derive(Default)]
pub(crate) struct ActiveRoutes {
    /// For each route, a guard that stops the tasks of its source.
    source_guards: HashMap<RouteId, DropGuard>,
    /// The `from` of each route that consumes a queue or a durable subscription of this gateway.
    queue_readers: HashMap<RouteId, SourceConfig>,
    destinations: HashMap<RouteId, Arc<Destination>>,
    /// The connections to remote publishers, by URL.
    subscriptions: HashMap<Arc<str>, Subscription>,
    queues: ActiveQueues,
    remotes: Remotes,
    paths: Paths,
    /// The routes that receive at a path, with that path.
    inbound: HashMap<RouteId, (String, Arc<WeidaRoute>)>,
    subscribers: HashMap<String, Arc<Subscribers>>,
    responders: HashMap<RouteId, Arc<Responders>>,
    services: watch::Sender<Services>,
    /// The services of a configuration whose routes are not active yet.
    next_services: Option<Services>,
}

impl ActiveRoutes {
    pub(crate) fn incidents(&self, sites: &Sites) -> Vec<Incident> {
        self.queues.incidents(sites)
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
        let RouteChanges {
            unchanged,
            sources,
            sinks,
            publish_paths,
            shared_paths: _,
            uncompressed,
            peers,
            sites,
            queues,
        } = changes;
        let mut starter = Starter {
            table,
            listeners,
            context,
            sites: &sites,
            unchanged: &unchanged,
            tasks,
        };
        let published: HashSet<&String> = publish_paths.iter().collect();
        self.subscribers.retain(|path, _| published.contains(path));
        self.paths.retain(&published, &unchanged);
        // The old sources keep reading until the new sources and queues have taken their paths over.
        let old_guards: Vec<_> = self
            .source_guards
            .extract_if(|id, _| !unchanged.contains(id))
            .collect();
        self.start_sources(sources, &mut starter);
        if let Some(queues) = queues {
            for (inlet, path) in queues.inlets() {
                self.paths.after_peer_writer(inlet, path);
            }
            self.queues
                .apply(queues, table, listeners, context, starter.tasks);
        }
        drop(old_guards);
        self.start_sinks(sinks, &mut starter);
        for listener in listeners {
            tasks.extend(LinkServer::start(
                listener,
                self.services.subscribe(),
                Arc::clone(&sites),
                context,
            ));
        }
        self.next_services = Some(self.collect_services(listeners, &peers, &uncompressed));
    }

    /// Offers the applied routes to other gateways, and to the writers of their paths.
    pub(crate) fn commit(&mut self) {
        self.paths.commit();
        if let Some(services) = self.next_services.take() {
            self.services.send_replace(services);
        }
    }

    /// Lets the queues end with their sinks.
    pub(crate) fn release(&mut self) {
        self.queues.release();
        self.services.send_replace(Services::default());
    }

    /// Returns the number of filters to which other gateways subscribe, by connection.
    pub(crate) fn link_filters(&self) -> HashMap<ConnectionId, usize> {
        let mut counts = HashMap::new();
        for subscribers in self.subscribers.values() {
            subscribers.count_filters(&mut counts);
        }
        counts
    }

    pub(crate) fn reachable_hubs(&self) -> BTreeMap<String, bool> {
        self.remotes.reachable_hubs()
    }

    pub(crate) fn hubs(&self) -> Vec<HubInfo> {
        self.remotes.hubs()
    }

    /// Returns the waiting and the lost messages of each site.
    pub(crate) fn site_messages(&self) -> HashMap<Fingerprint, SiteMessages> {
        self.queues.site_messages()
    }

    /// Lets the queues of stalled sites give way.
    pub(crate) fn divide_room(&self) {
        self.queues.divide_room();
    }

    fn start_sources(
        &mut self,
        sources: Vec<(Arc<WeidaRoute>, SourceConfig)>,
        starter: &mut Starter<'_>,
    ) {
        self.inbound.retain(|id, _| starter.unchanged.contains(id));
        let mut added = HashMap::<Arc<str>, Vec<Arc<SubscribedRoute>>>::new();
        let former: HashMap<_, _> = self
            .queue_readers
            .extract_if(|id, _| !starter.unchanged.contains(id))
            .collect();
        for (route, config) in sources {
            let stop = starter.context.stop_sources.child_token();
            self.source_guards
                .insert(route.id().clone(), stop.clone().drop_guard());
            if let Some(former) = former.get(route.id())
                && former.weida == config.weida
                && former.writer_pattern() != config.writer_pattern()
                && config.pattern() != SourcePattern::Reply
            {
                self.catch_up(&route, former, &stop, starter);
            }
            if config.own_path() == Some(OwnPath::Published) {
                self.paths.add_reader(route, &config);
            } else if config.pattern() == SourcePattern::Subscribe {
                let subscribed = Arc::new(SubscribedRoute::new(route, config.filters()));
                added
                    .entry(config.weida.into())
                    .or_default()
                    .push(subscribed);
            } else {
                self.start_source(route, &config, stop, starter);
            }
        }
        for url in added.keys() {
            let remote = self.remotes.get(url, starter.context, starter.tasks);
            let connect = || Subscription::connect(url, remote, starter.context, starter.tasks);
            self.subscriptions
                .entry(Arc::clone(url))
                .or_insert_with(connect);
        }
        self.subscriptions.retain(|url, subscription| {
            subscription.update(url, added.remove(url).unwrap_or_default(), starter)
        });
    }

    /// Lets `route` take what is stored for its `former` source, before any new message of that path.
    fn catch_up(
        &mut self,
        route: &Arc<WeidaRoute>,
        former: &SourceConfig,
        stop: &CancellationToken,
        starter: &mut Starter<'_>,
    ) {
        let ended = stop.child_token();
        route.set_catch_up(ended.clone());
        let services = self.services.subscribe();
        let reader = QueueReader::new(Arc::clone(route), former, starter.context, services, None);
        let task = reader.catch_up(self.paths.consumer_turn(route.id()), ended);
        starter.tasks.push(Box::pin(task));
    }

    fn start_source(
        &mut self,
        route: Arc<WeidaRoute>,
        config: &SourceConfig,
        stop: CancellationToken,
        starter: &mut Starter<'_>,
    ) {
        let Starter { context, tasks, .. } = starter;
        if config.weida == SITE_EVENTS {
            let events = site_events::run(Arc::clone(starter.sites), route.source());
            tasks.push(Box::pin(stop.run_until_cancelled_owned(events).map(drop)));
        } else if config.own_path() == Some(OwnPath::Queue) {
            self.queue_readers
                .insert(route.id().clone(), config.clone());
            let turn = self.paths.consumer_turn(route.id());
            let is_durable = config.subscription.is_some();
            let registration = is_durable.then(|| self.queues.await_registration(&config.weida));
            let services = self.services.subscribe();
            let reader = QueueReader::new(route, config, context, services, registration);
            tasks.push(Box::pin(reader.run(turn, stop)));
        } else if let Some(path) = config.path() {
            if config.pattern() == SourcePattern::Pull && !route.spec().is_peer_writer() {
                self.paths.add_reader(Arc::clone(&route), config);
                self.paths.after_peer_writer(&route, path);
            }
            let listeners = starter.listeners.iter();
            let kept = Some(config.pattern());
            let replaced = listeners.filter_map(|listener| listener.vacate(path, kept));
            tasks.extend(handover::after_endpoints(
                &route,
                replaced.collect(),
                context,
            ));
            for listener in starter.listeners {
                tasks.extend(source_task(
                    &route,
                    path,
                    config.pattern(),
                    listener,
                    context,
                    stop.clone(),
                ));
            }
            self.inbound
                .insert(route.id().clone(), (path.to_owned(), route));
        } else {
            let remote = self.remotes.get(&config.weida, context, tasks);
            if config.pattern() == SourcePattern::Queue {
                let plain = QueueSource::new(Arc::clone(&route), config, Arc::clone(&remote));
                let plain = plain.run(context.runtime.clone(), context.client_tls(), stop.clone());
                tasks.push(Box::pin(context.phases.track(plain)));
            }
            tasks.push(Box::pin(
                LinkSource::new(route, config, remote).run(stop, context.stop_sources.clone()),
            ));
        }
    }

    fn start_sinks(
        &mut self,
        sinks: Vec<(Arc<WeidaRoute>, SinkConfig, SinkHandle)>,
        starter: &mut Starter<'_>,
    ) {
        let context = starter.context;
        let mut old: HashMap<_, _> = self
            .destinations
            .extract_if(|id, _| !starter.unchanged.contains(id))
            .collect();
        self.responders
            .retain(|id, _| starter.unchanged.contains(id));
        for (route, config, sink) in sinks {
            let id = route.id().clone();
            let stop = context.stop_sinks.clone();
            if config.own_path().is_some() {
                self.start_writer(route, &config, sink, starter);
            } else if config.path().is_some() {
                let responders = Responders::new(route, config, &sink);
                self.responders.insert(id, Arc::clone(&responders));
                starter.tasks.push(Box::pin(
                    stop.run_until_cancelled_owned(responders.run(sink))
                        .map(drop),
                ));
            } else {
                let remote = self.remotes.get(&config.weida, context, starter.tasks);
                let destination = old
                    .remove(&id)
                    .filter(|old| old.serves(&route, &config))
                    .unwrap_or_else(|| {
                        Destination::connect(&route, &config, remote, context, starter.tasks)
                    });
                self.destinations.insert(id, Arc::clone(&destination));
                starter.tasks.push(Box::pin(destination.deliver(
                    route,
                    config,
                    sink,
                    context.stop_sources.clone(),
                    stop,
                )));
            }
        }
    }

    /// Starts the sink of a route that writes to a path of this gateway, whatever its pattern.
    fn start_writer(
        &mut self,
        route: Arc<WeidaRoute>,
        config: &SinkConfig,
        sink: SinkHandle,
        starter: &mut Starter<'_>,
    ) {
        let path = config.weida.as_str();
        let completer = sink.completer();
        let mut queue = None;
        let mut requested = Arc::default();
        if config.is_queue() {
            queue = Some(self.queues.writer(&route, path, sink.completer()));
            requested = self.queues.resync_requests(route.id());
        }
        let publishes = config.pattern() != SinkPattern::Queue;
        let mut publishers = Arc::default();
        if publishes {
            let durable = queue.as_ref().and_then(QueueWriter::subscriptions);
            let listeners = starter.listeners.iter();
            publishers = Arc::new(Publishers {
                plain: listeners
                    .filter_map(|listener| listener.publisher(path, route.stats()))
                    .collect(),
                gateways: Arc::clone(self.subscribers.entry(path.to_owned()).or_default()),
                has_readers: route.spec().sink.has_readers(),
                durable: durable.map(|lease| lease as Arc<dyn FanOut>),
                ..Publishers::default()
            });
            publishers.gateways.add_route(&requested);
            starter
                .table
                .set_fan_out(route.id(), Arc::<Publishers>::downgrade(&publishers));
        }
        let stop = starter.context.stop_sinks.clone();
        let publish: BoxFuture<'static, ()> = if route.spec().sink.has_readers() || queue.is_some()
        {
            let turn = self.paths.writer_turn(route.id());
            let shutdown = &starter.context.stop_sources;
            let is_peer_writer = route.spec().is_peer_writer();
            let guard = is_peer_writer.then(|| self.paths.peer_writer_guard(path, shutdown));
            let readers = if publishes {
                self.paths.readers(path)
            } else {
                watch::Sender::default().subscribe()
            };
            let sink = PathSink::new(route, publishers, sink, readers, queue);
            let run = sink.run(turn, Arc::clone(&requested), stop);
            Box::pin(run.map(move |()| drop(guard)))
        } else {
            let sink = PublishSink {
                route,
                publishers,
                sink,
            };
            Box::pin(sink.run(stop))
        };
        starter.tasks.push(Box::pin(async move {
            tokio::select! {
                biased;
                () = publish => {}
                () = forward_requests(&requested, &completer) => {}
            }
        }));
    }

    fn collect_services(
        &self,
        listeners: &[Listener],
        peers: &[NamedPeer],
        uncompressed: &HashSet<String>,
    ) -> Services {
        let mut paths = HashMap::new();
        for (path, route) in self.inbound.values() {
            paths.insert(path.clone(), Service::Route(Arc::clone(route)));
        }
        for queue in &self.queues.served {
            paths.insert(
                queue.lease.queue.path().to_owned(),
                Service::Queue(queue.clone()),
            );
        }
        let mut durable_publishers = HashMap::new();
        for (path, subscribers) in &self.subscribers {
            let (services, peer_writer) = match paths.get(path).cloned() {
                Some(Service::Queue(_)) => (&mut durable_publishers, None),
                Some(Service::Route(route)) => (&mut paths, Some(route)),
                _ => (&mut paths, None),
            };
            services.insert(
                path.clone(),
                Service::Publisher {
                    subscribers: Arc::clone(subscribers),
                    compress: !uncompressed.contains(path),
                    peer_writer,
                },
            );
        }
        for responders in self.responders.values() {
            for (path, key) in peer_path::expand(&responders.config.weida, peers) {
                paths.insert(path, Service::Requests(Arc::clone(responders), key));
            }
        }
        let limits = listeners
            .iter()
            .map(|listener| (listener.name().to_owned(), listener.max_message_bytes));
        Services {
            paths,
            durable_publishers,
            max_message_bytes: limits.collect(),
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
