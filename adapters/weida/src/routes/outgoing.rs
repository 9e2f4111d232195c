//! The routes that connect to a URL. Each uses the link if its peer is a gateway, and otherwise a
//! connection of its own. Connections survive a reload.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::{Arc, Weak};

use arc_swap::ArcSwap;
use tokio::sync::watch;
use tokio_util::sync::{CancellationToken, DropGuard};
use weida::{EndpointAddr, Pusher, Requester, Subscriber};
use weida_core::DEFAULT_PORT;
use weida_engine::adapter::{HubInfo, Receiver, RouteStats};
use weida_engine::{BoxFuture, RouteId, RouteTable, SinkHandle};

use super::linked::sink::LinkSink;
use super::linked::source::LinkSource;
use super::route::WeidaRoute;
use super::sink::{PushSink, RequestSink};
use super::source::demand::FilterDemand;
use super::source::{SubscribeSource, SubscribedRoute};
use crate::client::{ClientEndpoint, LinkState, keep_connected};
use crate::config::{SinkConfig, SinkPattern};
use crate::link::dialer::{Dialer, transport, without_path};
use crate::link::remote::{Opener, Remote};
use crate::listener::Listener;
use crate::runtime::RuntimeContext;
use crate::sites::Sites;

pub(super) type Tasks = Vec<BoxFuture<'static, ()>>;

/// The context in which a reload starts sources and sinks.
pub(super) struct Starter<'a> {
    pub(super) table: &'a dyn RouteTable,
    pub(super) listeners: &'a [Listener],
    pub(super) context: &'a RuntimeContext,
    pub(super) sites: &'a Arc<Sites>,
    /// The routes that keep their tasks.
    pub(super) unchanged: &'a HashSet<RouteId>,
    pub(super) tasks: &'a mut Tasks,
}

/// The peers that routes connect to, by their address without a path.
#[derive(Default)]
pub(super) struct Remotes(HashMap<EndpointAddr, Weak<Remote>>);

impl Remotes {
    pub(super) fn get(
        &mut self,
        url: &str,
        context: &RuntimeContext,
        tasks: &mut Tasks,
    ) -> Arc<Remote> {
        let url = EndpointAddr::parse(url).expect("the configuration has only valid URLs");
        let address = without_path(&url);
        self.0.retain(|_, remote| remote.strong_count() > 0);
        if let Some(remote) = self.0.get(&address).and_then(Weak::upgrade) {
            return remote;
        }
        let (remote, task) = Dialer::start(context, url);
        let remote = Arc::new(remote);
        self.0.insert(address, Arc::downgrade(&remote));
        tasks.push(task);
        remote
    }

    /// Returns whether each hub is connected, by its host and port.
    pub(super) fn reachable_hubs(&self) -> BTreeMap<String, bool> {
        let mut hubs = BTreeMap::new();
        for (address, remote) in &self.0 {
            if let Some(is_reachable) = remote.upgrade().and_then(|remote| remote.is_reachable()) {
                let name = format!("{}:{}", address.host, address.port.unwrap_or(DEFAULT_PORT));
                *hubs.entry(name).or_insert(false) |= is_reachable;
            }
        }
        hubs
    }

    pub(super) fn hubs(&self) -> Vec<HubInfo> {
        let describe = |(address, remote): (&EndpointAddr, &Weak<Remote>)| {
            let connection = remote.upgrade()?.connection()?;
            let without_key = EndpointAddr {
                peer: None,
                ..address.clone()
            };
            Some(HubInfo {
                address: without_key.to_string(),
                transport: transport(&connection).to_owned(),
                rtt_seconds: connection.stats()?.path.rtt.as_secs_f64(),
            })
        };
        self.0.iter().filter_map(describe).collect()
    }
}

/// The connection to a remote puller or replier. It keeps reconnecting until the last sink that
/// uses it has ended.
pub(super) struct Destination {
    remote: Arc<Remote>,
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
pub(super) struct Subscription {
    remote: Arc<Remote>,
    /// The stream of each route, if the publisher is a gateway. Dropping the guard ends it.
    streams: HashMap<RouteId, (watch::Sender<Arc<WeidaRoute>>, DropGuard)>,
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

impl Destination {
    pub(super) fn serves(&self, route: &WeidaRoute, config: &SinkConfig) -> bool {
        *self.url == *config.weida && Arc::ptr_eq(&self.route, route.stats())
    }

    pub(super) fn connect(
        route: &WeidaRoute,
        config: &SinkConfig,
        remote: Arc<Remote>,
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
                connection_task(Arc::clone(pusher), &remote, &url, &link, route, &stop)
            }
            ClientSocket::Requester(requester) => {
                connection_task(Arc::clone(requester), &remote, &url, &link, route, &stop)
            }
        });
        Arc::new(Self {
            url,
            remote,
            route: Arc::clone(route.stats()),
            endpoint,
            link,
            _connected: stop.drop_guard(),
        })
    }

    pub(super) async fn deliver(
        self: Arc<Self>,
        route: Arc<WeidaRoute>,
        config: SinkConfig,
        mut sink: SinkHandle,
        draining: CancellationToken,
        stop: CancellationToken,
    ) {
        let mut linked = LinkSink::new(
            Arc::clone(&route),
            config,
            Arc::clone(&self.remote),
            draining,
        );
        while stop
            .run_until_cancelled(Box::pin(linked.run(&mut sink)))
            .await
            .is_some()
            && !sink.is_closed()
        {
            let plain = self.deliver_plain(Arc::clone(&route), &mut sink, stop.clone());
            if self.remote.while_plain(plain).await.is_none() {
                sink.interrupt_all();
            }
        }
    }

    async fn deliver_plain(
        &self,
        route: Arc<WeidaRoute>,
        sink: &mut SinkHandle,
        stop: CancellationToken,
    ) {
        let url = Arc::clone(&self.url);
        let link = self.link.clone();
        match &self.endpoint {
            ClientSocket::Pusher(pusher) => {
                let push = PushSink {
                    route,
                    pusher: Arc::clone(pusher),
                    url,
                    link,
                    sink,
                };
                push.run(stop).await;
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
    remote: &Arc<Remote>,
    url: &Arc<str>,
    link: &LinkState,
    route: &WeidaRoute,
    stop: &CancellationToken,
) -> BoxFuture<'static, ()> {
    let stats = Arc::clone(route.stats());
    let record_connect = move || stats.record_connect();
    Box::pin(keep_connected(
        endpoint,
        Arc::clone(remote),
        Arc::clone(url),
        link.clone(),
        record_connect,
        stop.clone(),
    ))
}

impl Subscription {
    pub(super) fn connect(
        url: &Arc<str>,
        remote: Arc<Remote>,
        context: &RuntimeContext,
        tasks: &mut Tasks,
    ) -> Self {
        let stop = context.stop_sinks.child_token();
        let subscription = Self {
            remote: Arc::clone(&remote),
            streams: HashMap::new(),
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
                    remote,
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

    /// Replaces the routes that have changed with `added`. Returns whether any route is left.
    pub(super) fn update(
        &mut self,
        url: &str,
        added: Vec<Arc<SubscribedRoute>>,
        starter: &mut Starter<'_>,
    ) -> bool {
        let before = self.routes.len();
        self.routes
            .retain(|subscribed| starter.unchanged.contains(subscribed.route.id()));
        let is_changed = self.routes.len() < before || !added.is_empty();
        for subscribed in added {
            starter.table.set_upstream(
                subscribed.route.id(),
                Arc::<FilterDemand>::downgrade(&self.demand),
            );
            self.start_stream(url, Arc::clone(&subscribed.route), starter);
            self.routes.push(subscribed);
        }
        self.streams.retain(|id, _| {
            self.routes
                .iter()
                .any(|subscribed| subscribed.route.id() == id)
        });
        if is_changed && !self.routes.is_empty() {
            starter.tasks.push(self.restart_source(starter.context));
        }
        !self.routes.is_empty()
    }

    fn start_stream(&mut self, url: &str, route: Arc<WeidaRoute>, starter: &mut Starter<'_>) {
        let id = route.id().clone();
        if let Some((running, _)) = self.streams.get(&id)
            && running.borrow().has_engine_of(&route)
        {
            // Tasks start when the new configuration is active.
            let running = running.clone();
            return starter.tasks.push(Box::pin(async move {
                running.send_replace(route);
            }));
        }
        let (running, routes) = watch::channel(route);
        let stop = starter.context.stop_sources.child_token();
        self.streams
            .insert(id, (running, stop.clone().drop_guard()));
        let source = LinkSource::subscriber(
            routes,
            Opener::new(Arc::clone(&self.remote), url),
            Arc::clone(&self.demand),
        );
        starter.tasks.push(Box::pin(
            source.run(stop, starter.context.stop_sources.clone()),
        ));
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
            let receiver = subscribed.route.spec().sink.handover.receiver;
            let reports_interest = receiver == Receiver::KnownSubscribers;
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
            remote: Arc::clone(&self.remote),
        };
        let stop = context.stop_sources.child_token();
        self.source_guard = Some(stop.clone().drop_guard());
        Box::pin(context.phases.track(task.run(stop)))
    }
}
