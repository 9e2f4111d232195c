//! Starts and stops the tasks of route ends. Outgoing connections survive a reload.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use arc_swap::ArcSwap;
use tokio_util::sync::{CancellationToken, DropGuard};
use weida::{Pusher, Requester, Subscriber};
use weida_bridge::adapter::ComponentError;
use weida_bridge::{BoxFuture, ComponentContext, RouteId, SinkHandle};

use super::adapter::Spec;
use super::component::Node;
use super::config::{SinkConfig, SinkPattern, SourceConfig, SourcePattern};
use super::demand::Demand;
use super::dial::{Dials, Link, keep_dialled};
use super::listener::Listener;
use super::outbound::{PublishSink, Publishers, PushSink, RequestSink};
use super::pump::{Feed, PullPump, ReplyPump, SubscribePump};
use crate::topology::RouteView;
use crate::topology::route::stats::RouteStats;
use crate::topology::route::{RouteHandle, RouteShared};

type Tasks = Vec<BoxFuture<'static, ()>>;

/// The route ends of the next configuration.
#[derive(Default)]
pub(super) struct RouteChanges {
    /// The routes that keep their tasks.
    kept: HashSet<RouteId>,
    sources: Vec<(Arc<RouteHandle>, SourceConfig)>,
    sinks: Vec<(Arc<RouteHandle>, SinkConfig, SinkHandle)>,
    published: Vec<String>,
}

impl RouteChanges {
    pub(super) fn prepare(
        spec: &Spec,
        renewed: &HashSet<RouteId>,
        cx: &ComponentContext,
    ) -> Result<Self, ComponentError> {
        let routes =
            RouteView::of(cx).ok_or_else(|| ComponentError::new("weida ends need a gateway"))?;
        let mut changes = Self {
            kept: spec
                .routes()
                .filter(|id| !renewed.contains(id))
                .cloned()
                .collect(),
            ..Self::default()
        };
        for source in &spec.sources {
            let route = routes.route(&source.spec.route.id)?;
            if renewed.contains(route.id()) {
                changes
                    .sources
                    .push((Arc::clone(route), source.config.clone()));
            }
        }
        for sink in &spec.sinks {
            let route = routes.route(&sink.spec.route.id)?;
            changes
                .published
                .extend(sink.config.path().map(str::to_owned));
            if renewed.contains(route.id()) {
                changes
                    .sinks
                    .push((Arc::clone(route), sink.config.clone(), cx.sink(route.id())?));
            }
        }
        Ok(changes)
    }

    /// Returns the paths at which routes publish.
    pub(super) fn published(&self) -> &[String] {
        &self.published
    }
}

/// The route ends of the active configuration. A sink runs until the engine closes its handle.
#[derive(Default)]
pub(super) struct ActiveRoutes {
    /// Stops the pumps of each route that binds a path.
    pumps: HashMap<RouteId, DropGuard>,
    destinations: HashMap<RouteId, Arc<Destination>>,
    /// By URL.
    subscriptions: HashMap<Arc<str>, Subscription>,
}

/// The connection to a puller or a replier. It reconnects until its last sink has ended.
struct Destination {
    url: Arc<str>,
    route: Arc<RouteShared>,
    endpoint: Sender,
    link: Link,
    _connected: DropGuard,
}

enum Sender {
    Pusher(Arc<Pusher>),
    Requester(Arc<Requester>),
}

/// The connection to a publisher, which all routes from its URL share.
struct Subscription {
    subscriber: Arc<Subscriber>,
    demand: Arc<Demand>,
    link: Link,
    feeds: Vec<Arc<Feed>>,
    /// The counters of the routes in `feeds`.
    stats: Arc<ArcSwap<Vec<Arc<RouteStats>>>>,
    /// Stops the pump of `feeds`.
    pump: Option<DropGuard>,
    _connected: DropGuard,
}

impl ActiveRoutes {
    /// Binds the paths of `changes`, stops the sources that it replaces, and adds its tasks.
    pub(super) fn apply(
        &mut self,
        changes: RouteChanges,
        listeners: &[Listener],
        node: &Node,
        tasks: &mut Tasks,
    ) {
        let is_kept = |id: &RouteId| changes.kept.contains(id);
        // The old pumps hold their paths until the new ones have them.
        let old_pumps: Vec<_> = self.pumps.extract_if(|id, _| !is_kept(id)).collect();
        let mut feeds = HashMap::<Arc<str>, Vec<Arc<Feed>>>::new();
        for (route, config) in changes.sources {
            if let Some(path) = config.path() {
                let stop = node.stop_sources.child_token();
                let pumps = listeners.iter();
                tasks.extend(pumps.filter_map(|listener| {
                    pump(&route, path, config.pattern(), listener, node, stop.clone())
                }));
                self.pumps.insert(route.id().clone(), stop.drop_guard());
            } else {
                let feed = Arc::new(Feed::new(route, config.filters()));
                feeds.entry(config.weida.into()).or_default().push(feed);
            }
        }
        drop(old_pumps);

        for url in feeds.keys() {
            let connect = || Subscription::connect(url, node, tasks);
            self.subscriptions
                .entry(Arc::clone(url))
                .or_insert_with(connect);
        }
        self.subscriptions.retain(|url, subscription| {
            let added = feeds.remove(url).unwrap_or_default();
            let before = subscription.feeds.len();
            subscription.feeds.retain(|feed| is_kept(feed.route.id()));
            let is_changed = subscription.feeds.len() < before || !added.is_empty();
            subscription.feeds.extend(added);
            if is_changed && !subscription.feeds.is_empty() {
                tasks.push(subscription.restart_pump(node));
            }
            !subscription.feeds.is_empty()
        });

        let mut old: HashMap<_, _> = self.destinations.extract_if(|id, _| !is_kept(id)).collect();
        for (route, config, sink) in changes.sinks {
            let stop = node.stop_sinks.clone();
            if let Some(path) = config.path() {
                let publishers = listeners.iter();
                let publishers =
                    publishers.filter_map(|listener| listener.publisher(path, route.stats()));
                let publishers = Arc::new(Publishers(publishers.collect()));
                route.set_fan_out(Arc::<Publishers>::downgrade(&publishers));
                tasks.push(Box::pin(
                    PublishSink {
                        route,
                        publishers,
                        sink,
                    }
                    .run(stop),
                ));
                continue;
            }
            let destination = old
                .remove(route.id())
                .filter(|old| *old.url == *config.weida && Arc::ptr_eq(&old.route, route.shared()))
                .unwrap_or_else(|| Destination::connect(&route, &config, node, tasks));
            self.destinations
                .insert(route.id().clone(), Arc::clone(&destination));
            tasks.push(Box::pin(destination.deliver(route, sink, stop)));
        }
    }
}

/// Binds `path` on `listener`, and returns the task that feeds the route from it.
fn pump(
    route: &Arc<RouteHandle>,
    path: &str,
    pattern: SourcePattern,
    listener: &Listener,
    node: &Node,
    stop: CancellationToken,
) -> Option<BoxFuture<'static, ()>> {
    let max_bytes = route.max_message_bytes().min(listener.max_message_bytes);
    let (acl, source, route) = (
        listener.acl().clone(),
        route.ends().source(),
        Arc::clone(route),
    );
    if pattern == SourcePattern::Reply {
        let replier = listener.replier(path)?;
        let pump = ReplyPump {
            route,
            replier,
            max_bytes,
            acl,
            source,
        };
        return Some(Box::pin(node.phases.track(pump.run(stop))));
    }
    let puller = listener.puller(path)?;
    let pump = PullPump {
        route,
        puller,
        max_bytes,
        acl,
        source,
    };
    Some(Box::pin(node.phases.track(pump.run(stop))))
}

impl Destination {
    fn connect(
        route: &RouteHandle,
        config: &SinkConfig,
        node: &Node,
        tasks: &mut Tasks,
    ) -> Arc<Self> {
        let (url, link): (Arc<str>, _) = (config.weida.as_str().into(), Link::new());
        let stop = node.stop_sinks.child_token();
        let endpoint = match config.pattern() {
            SinkPattern::Request => {
                Sender::Requester(Arc::new(node.runtime.requester(node.client_tls())))
            }
            SinkPattern::Push | SinkPattern::Publish => {
                Sender::Pusher(Arc::new(node.runtime.pusher(node.client_tls())))
            }
        };
        tasks.push(match &endpoint {
            Sender::Pusher(pusher) => dial(Arc::clone(pusher), &url, &link, route, &stop),
            Sender::Requester(requester) => dial(Arc::clone(requester), &url, &link, route, &stop),
        });
        Arc::new(Self {
            url,
            route: Arc::clone(route.shared()),
            endpoint,
            link,
            _connected: stop.drop_guard(),
        })
    }

    async fn deliver(
        self: Arc<Self>,
        route: Arc<RouteHandle>,
        sink: SinkHandle,
        stop: CancellationToken,
    ) {
        let (url, link) = (Arc::clone(&self.url), self.link.clone());
        match &self.endpoint {
            Sender::Pusher(pusher) => {
                let pusher = Arc::clone(pusher);
                PushSink {
                    route,
                    pusher,
                    url,
                    link,
                    sink,
                }
                .run(stop)
                .await;
            }
            Sender::Requester(requester) => {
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

fn dial(
    endpoint: impl Dials,
    url: &Arc<str>,
    link: &Link,
    route: &RouteHandle,
    stop: &CancellationToken,
) -> BoxFuture<'static, ()> {
    let stats = Arc::clone(route.stats());
    let count = move || stats.reached();
    Box::pin(keep_dialled(
        endpoint,
        Arc::clone(url),
        link.clone(),
        count,
        stop.clone(),
    ))
}

impl Subscription {
    fn connect(url: &Arc<str>, node: &Node, tasks: &mut Tasks) -> Self {
        let stop = node.stop_sinks.child_token();
        let subscription = Self {
            subscriber: Arc::new(node.runtime.subscriber(node.client_tls())),
            demand: Arc::new(Demand::new([])),
            link: Link::new(),
            feeds: Vec::new(),
            stats: Arc::default(),
            pump: None,
            _connected: stop.clone().drop_guard(),
        };
        let (subscriber, demand) = (
            Arc::clone(&subscription.subscriber),
            Arc::clone(&subscription.demand),
        );
        let (url, link, stats) = (
            Arc::clone(url),
            subscription.link.clone(),
            Arc::clone(&subscription.stats),
        );
        tasks.push(Box::pin(async move {
            // The runtime remembers the filters, and sends them on every connection.
            let mut held = demand.begin(&subscriber).await;
            let count = move || stats.load().iter().for_each(|stats| stats.reached());
            tokio::join!(
                keep_dialled(Arc::clone(&subscriber), url, link, count, stop.clone()),
                stop.run_until_cancelled(demand.follow(&subscriber, &mut held)),
            );
        }));
        subscription
    }

    /// Subscribes to the filters of `feeds`, stops the previous pump, and returns the next one.
    fn restart_pump(&mut self, node: &Node) -> BoxFuture<'static, ()> {
        let stats = self.feeds.iter().map(|feed| Arc::clone(feed.route.stats()));
        self.stats.store(Arc::new(stats.collect()));
        self.demand.renew(self.feeds.iter().map(|feed| {
            feed.route
                .set_upstream(Arc::<Demand>::downgrade(&self.demand));
            let reports_interest = feed.route.config().sink.reports_interest;
            (
                feed.route.id().clone(),
                feed.filters.clone(),
                reports_interest,
            )
        }));
        let pump = SubscribePump {
            subscriber: Arc::clone(&self.subscriber),
            feeds: self.feeds.clone(),
            link: self.link.clone(),
        };
        let stop = node.stop_sources.child_token();
        self.pump = Some(stop.clone().drop_guard());
        Box::pin(node.phases.track(pump.run(stop)))
    }
}
