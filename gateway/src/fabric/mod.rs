//! The fabric: routes between what adapters hand over and the weida runtime (`gateway.md` 2.3, [weida 7.6]).
//!
//! | Pattern | Form | Gateway |
//! | --- | --- | --- |
//! | to: publish | path | binds one publisher per path and weida listener; routes share it |
//! | to: push, request | URL | dials, keeps dialled |
//! | from: subscribe | URL | dials; routes with one URL share the subscriber |
//! | from: pull, reply | path | binds on every weida listener |
//!
//! A route between two foreign ends touches no weida endpoint: the same stack ends in the other adapter's queue.
//!
//! Each weida listener is a namespace of its own, so that its grants are its own and the path it was reached at is known.

mod companion;
mod deliver;
mod demand;
mod dial;
mod draft;
mod endpoints;
mod errors;
mod extension;
mod inbound;
mod outbound;
mod pump;
mod refusing;
mod relay;
mod seam;
mod streamed;
mod table;
mod turns;

use std::collections::HashMap;
use std::fmt;
use std::future::ready;
use std::sync::{Arc, Mutex, PoisonError};

use arc_swap::ArcSwap;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tower::util::MapResponse;
use weida::{Admission, ClientTls, Publisher, Runtime};
use weida_bridge::fabric::{RouteFuture, deliveries};
use weida_bridge::metrics::RefusedCause;
use weida_bridge::roster::Roster;
use weida_bridge::{
    AckOn, Deliveries, Direction, DropCause, Envelope, Fabric, FabricError, FabricErrorKind,
    GatewayId, Ledger, Pattern, Pressure, Reach, Refusal, RouteId, RouteService, Scope, TurnedAway,
};
use weida_core::Filter;

use self::companion::Companion;
use self::deliver::DeliverFoot;
use self::demand::Demand;
use self::dial::{Watchers, keep_dialled};
use self::draft::unless;
pub use self::draft::{Draft, Retired};
use self::endpoints::Held;
use self::extension::Stamp;
use self::outbound::{PublishFoot, PushFoot, Pushing, RefusalWatch, RequestFoot};
use self::pump::{Feed, PullPump, ReplyPump, SubscribePump};
use self::relay::Relay;
use self::table::{Dialled, Endpoint, Entry, Feeding, Table};
use crate::config::valid::{
    Config, End, ForeignEnd, RouteConfig, RouteRate, WeidaEnd, WeidaListen,
};
use crate::grants::{RefusalDesk, WeidaGrants};
use crate::kept::Kept;
use crate::policy;
use crate::policy::rate::{Member, Pace};
use crate::route::RouteHandle;
use crate::traces::{Recorder, Tracer};

/// One weida listener before it is bound: its namespace and who may use it.
#[derive(Clone, Debug)]
pub struct WeidaSide {
    /// Name in the configuration.
    pub name: Arc<str>,
    /// The namespace; its bindings come last, when everything behind it is there.
    pub listener: weida::Listener,
    /// Its grants.
    pub grants: WeidaGrants,
    /// Largest payload that it takes from a peer, whatever the route would.
    pub max_message_bytes: usize,
    /// Ends what is done for it alone.
    pub gone: CancellationToken,
    held: Arc<Held>,
}

/// The routes of one process.
pub struct GatewayFabric {
    ground: Ground,
    sides: Vec<WeidaSide>,
    /// Those of the configuration in force.
    table: ArcSwap<Table>,
    /// What begins with the process.
    pending: Mutex<Vec<Task>>,
    pressure: Pressure,
    roster: Roster,
}

/// What every configuration of the process is built on.
struct Ground {
    runtime: Runtime,
    tls: ClientTls,
    /// Ends every message at once.
    cut: CancellationToken,
    /// What routes have in the store.
    kept: Option<Arc<Kept>>,
    /// Hears who is told no.
    desk: RefusalDesk,
    /// Hears of messages that are sampled.
    tracer: Arc<Tracer>,
    /// By tenant.
    paces: HashMap<Arc<str>, Arc<Pace>>,
    /// Paths at which something is published here, under the configuration in force.
    published: Arc<ArcSwap<Vec<String>>>,
}

type Task = Box<dyn FnOnce(&mut Scope, &mut Scope) + Send>;

/// A route that cannot be built; the check should have refused it.
#[derive(Debug, thiserror::Error)]
#[error("{route}: {what}")]
pub struct BuildError {
    /// Which one, or the listener with a path of its own.
    pub route: RouteId,
    /// What was being built.
    pub what: &'static str,
    /// What the runtime said.
    #[source]
    pub source: Option<weida::Error>,
}

impl GatewayFabric {
    /// Builds every route of a checked configuration; opens and dials nothing yet.
    ///
    /// `cut` ends every message at once; `kept` is what routes have in the store.
    ///
    /// # Errors
    /// A path that the runtime does not take.
    pub fn build(
        config: &Config,
        runtime: &Runtime,
        tls: &ClientTls,
        own: GatewayId,
        cut: &CancellationToken,
        kept: Option<Arc<Kept>>,
    ) -> Result<Arc<Self>, BuildError> {
        let ground = Ground {
            runtime: runtime.clone(),
            tls: tls.clone(),
            cut: cut.clone(),
            kept,
            desk: RefusalDesk::default(),
            tracer: Arc::default(),
            paces: paces(config),
            published: Arc::default(),
        };
        let listeners = config.weida_listeners();
        let sides: Vec<_> = listeners
            .map(|(name, listen)| ground.side(config, name, listen))
            .collect();
        let mut builder = Builder::new(&ground, &sides, None);
        for route in &config.routes {
            builder.add(ground.handle(route, own))?;
        }
        for ((name, listen), side) in config.weida_listeners().zip(&sides) {
            if let Some(path) = &listen.companion {
                builder.companion(name, side, path)?;
            }
        }
        let (table, tasks) = builder.finish()?;
        ground.share(&table);
        table.join_letters();
        ground.published.store(Arc::new(table.published()));
        Ok(Arc::new(Self {
            ground,
            sides,
            table: ArcSwap::from_pointee(table),
            pending: Mutex::new(tasks),
            pressure: Pressure::default(),
            roster: Roster::default(),
        }))
    }

    /// Starts what reads and what dials, each in its own scope: a drain ends reading first.
    pub fn start(&self, sources: &mut Scope, dials: &mut Scope) {
        let tasks =
            std::mem::take(&mut *self.pending.lock().unwrap_or_else(PoisonError::into_inner));
        for task in tasks {
            task(sources, dials);
        }
    }

    /// Every route, in file order.
    #[must_use]
    pub fn routes(&self) -> Vec<Arc<RouteHandle>> {
        let table = self.table.load();
        table.all().map(|(handle, _)| Arc::clone(handle)).collect()
    }

    /// What records the spans of its routes.
    #[must_use]
    pub fn tracer(&self) -> &Arc<Tracer> {
        &self.ground.tracer
    }

    /// Where refusals are told.
    #[must_use]
    pub fn refusals(&self) -> &RefusalDesk {
        &self.ground.desk
    }

    /// The weida listeners that the process began with, in file order.
    #[must_use]
    pub fn sides(&self) -> &[WeidaSide] {
        &self.sides
    }
}

impl Ground {
    /// A weida listener that is not bound yet.
    fn side(&self, config: &Config, name: &Arc<str>, listen: &WeidaListen) -> WeidaSide {
        WeidaSide {
            max_message_bytes: listen.max_message_bytes,
            name: Arc::clone(name),
            listener: self.runtime.listener(),
            grants: WeidaGrants::new(name, &config.grants).telling(&self.desk),
            gone: CancellationToken::new(),
            held: Arc::default(),
        }
    }

    /// Gives each route its tenant's part of the store.
    fn share(&self, table: &Table) {
        let Some(kept) = &self.kept else { return };
        for (handle, _) in table.all() {
            kept.belongs(handle.id(), handle.config().tenant.as_ref());
        }
    }

    /// A route that has not moved anything yet.
    fn handle(&self, route: &RouteConfig, own: GatewayId) -> Arc<RouteHandle> {
        let (cut, kept) = (self.cut.child_token(), self.kept.as_deref());
        RouteHandle::new(route.clone(), own, cut, Instant::now(), kept)
    }
}

impl Fabric for GatewayFabric {
    fn ingress(&self, route: &RouteId) -> Result<RouteService, FabricError> {
        self.table.load().ingress(route)
    }

    fn deliveries(&self, route: &RouteId) -> Result<Deliveries, FabricError> {
        self.table.load().deliveries(route)
    }

    fn ledger(&self, route: &RouteId) -> Result<Arc<Ledger>, FabricError> {
        self.table.load().ledger(route)
    }

    fn bury(&self, envelope: Envelope, cause: DropCause) -> RouteFuture {
        let table = self.table.load();
        let route = table.route(&envelope.route);
        match route.map(|(handle, _)| handle.terms().dead_end.clone()) {
            Some(end) => Box::pin(end.bury(envelope, cause)),
            None => Box::pin(ready(Err(FabricErrorKind::UnknownRoute.into()))),
        }
    }

    fn reach(&self, route: &RouteId, end: Direction, reach: Reach) {
        if let Some((handle, _)) = self.table.load().route(route) {
            handle.set_reach(end, reach, Instant::now());
        }
    }

    fn turned_away(&self, refused: &TurnedAway) {
        self.ground.desk.tell(refused);
    }

    fn roster(&self) -> Roster {
        self.roster.clone()
    }

    fn pressure(&self) -> Pressure {
        self.pressure.clone()
    }

    fn is_wanted(&self, route: &RouteId) -> bool {
        self.table.load().route(route).is_none_or(|(handle, _)| {
            let publishers = handle.publishers();
            publishers.is_empty() || publishers.iter().any(|it| it.filter_count() > 0)
        })
    }

    fn want(&self, route: &RouteId, filters: &[Filter]) -> Result<(), Refusal> {
        match self.table.load().demand(route) {
            Some(demand) => demand.want(route, filters),
            None => Ok(()),
        }
    }
}

impl fmt::Debug for GatewayFabric {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("GatewayFabric")
            .field("routes", &self.table.load().len())
            .finish_non_exhaustive()
    }
}

/// What routes share while they are built.
struct Builder<'a> {
    ground: &'a Ground,
    sides: &'a [WeidaSide],
    /// The routes in force, whose endpoints go on.
    before: Option<&'a Table>,
    table: Table,
    tasks: Vec<Task>,
}

impl<'a> Builder<'a> {
    fn new(ground: &'a Ground, sides: &'a [WeidaSide], before: Option<&'a Table>) -> Self {
        Self {
            ground,
            sides,
            before,
            table: Table {
                sides: sides.to_vec(),
                ..Table::default()
            },
            tasks: Vec::new(),
        }
    }

    /// Builds one route.
    fn add(&mut self, handle: Arc<RouteHandle>) -> Result<(), BuildError> {
        let config = handle.config();
        let tenant = config.tenant.as_ref();
        if let Some(pace) = tenant.and_then(|it| self.ground.paces.get(it)) {
            // Set once: each configuration of a route has a way of its own.
            let _: Result<(), Member> = handle.terms().flow.way.tenant.set(pace.join());
        }
        let recorder = || Recorder::new(&self.ground.tracer, config);
        handle.terms().recorder.get_or_init(recorder);
        let entry = match (&config.from, &config.to) {
            (End::Foreign(_), End::Weida(to)) => self.ingress(&handle, to)?,
            (End::Weida(from), End::Foreign(_)) => self.egress(&handle, from)?,
            (End::Foreign(_), End::Foreign(_)) => across(&handle),
            (End::Weida(_), End::Weida(_)) => return Err(mismatch(config)),
        };
        // What waits on the disk is a source like any other.
        let kept = Arc::clone(&handle.parts().kept);
        let (gone, old) = (entry.reads.clone(), entry.reads.clone());
        self.tasks.push(Box::new(move |sources, _| {
            if let Some(reader) = kept.reader(gone, sources.token().clone()) {
                sources.spawn(reader);
            }
            if let Some(cleaner) = kept.cleaner(old, sources.token().clone()) {
                sources.spawn(cleaner);
            }
        }));
        self.table.insert(handle, Arc::new(entry));
        Ok(())
    }

    /// A route that goes on as it is, with the endpoints that it shares.
    fn keep(&mut self, handle: &Arc<RouteHandle>, entry: &Arc<Entry>) {
        if let (Some(before), Some(WeidaEnd::Bind { path })) =
            (self.before, handle.config().weida())
        {
            self.table.endpoints.keep(&before.endpoints, path);
        }
        self.table.insert(Arc::clone(handle), Arc::clone(entry));
    }

    /// The table, and what is to begin when it is in force.
    fn finish(mut self) -> Result<(Table, Vec<Task>), BuildError> {
        for (url, feeds) in self.table.feeds() {
            self.subscribe(url, feeds);
        }
        Ok((self.table, self.tasks))
    }

    /// What the route had dialled under the configuration before, when it is the same address.
    fn dialled(&self, handle: &RouteHandle, url: &str) -> Option<Arc<Dialled>> {
        let (_, entry) = self.before?.route(handle.id())?;
        entry.dialled.clone().filter(|it| *it.url == *url)
    }

    fn ingress(&mut self, handle: &Arc<RouteHandle>, to: &WeidaEnd) -> Result<Entry, BuildError> {
        let config = handle.config();
        let stamp = Arc::new(Stamp::default());
        let presence = Arc::clone(&handle.parts().presence);
        let mut entry = Entry::default();
        let stack = match (to, config.route.pattern) {
            (WeidaEnd::Bind { path }, Pattern::Publish) => {
                let publishers = self.publishers(handle, path)?;
                handle.set_publishers(Arc::clone(&publishers));
                policy::direct(
                    handle.parts(),
                    handle.terms(),
                    PublishFoot { publishers, stamp },
                )
            }
            (WeidaEnd::Dial { address, .. }, Pattern::Push) => {
                let url: Arc<str> = address.to_string().into();
                let dialled = match self.dialled(handle, &url) {
                    Some(dialled) if matches!(dialled.endpoint, Endpoint::Pusher(_)) => dialled,
                    _ => {
                        let pusher = Arc::new(self.ground.runtime.pusher(self.ground.tls.clone()));
                        let endpoint = Endpoint::Pusher(Arc::clone(&pusher));
                        self.dial(handle, pusher, endpoint, &url)
                    }
                };
                let Endpoint::Pusher(pusher) = &dialled.endpoint else {
                    return Err(mismatch(config));
                };
                let pusher = Arc::clone(pusher);
                handle.set_pusher(Arc::clone(&pusher));
                entry.dialled = Some(dialled);
                let watch = watch(handle, &url);
                // What our own store says need not be asked of the peer.
                let ack_on = match handle.terms().stores_all {
                    true => AckOn::Receipt,
                    false => config.route.ack_on,
                };
                let foot = Relay::new(Pushing(Arc::new(PushFoot {
                    pusher,
                    stamp,
                    presence,
                    ack_on,
                    watch,
                })));
                entry.stand_on(&foot);
                policy::waiting(handle.parts(), handle.terms(), foot)
            }
            (WeidaEnd::Dial { address, .. }, Pattern::Request) => {
                let url: Arc<str> = address.to_string().into();
                let dialled = match self.dialled(handle, &url) {
                    Some(dialled) if matches!(dialled.endpoint, Endpoint::Requester(_)) => dialled,
                    _ => {
                        let tls = self.ground.tls.clone();
                        let requester = Arc::new(self.ground.runtime.requester(tls));
                        let endpoint = Endpoint::Requester(Arc::clone(&requester));
                        self.dial(handle, requester, endpoint, &url)
                    }
                };
                let Endpoint::Requester(requester) = &dialled.endpoint else {
                    return Err(mismatch(config));
                };
                let requester = Arc::clone(requester);
                entry.dialled = Some(dialled);
                let watch = watch(handle, &url);
                let max_reply_bytes = config.route.max_message_bytes;
                let foot = Relay::new(RequestFoot {
                    requester,
                    stamp,
                    presence,
                    max_reply_bytes,
                    watch,
                });
                entry.stand_on(&foot);
                policy::waiting(handle.parts(), handle.terms(), foot)
            }
            _ => return Err(mismatch(config)),
        };
        entry.service = Some(stack);
        Ok(entry)
    }

    fn egress(&mut self, handle: &Arc<RouteHandle>, from: &WeidaEnd) -> Result<Entry, BuildError> {
        let config = handle.config();
        let (mut entry, stack) = delivering(handle);
        match (from, config.route.pattern) {
            (WeidaEnd::Bind { path }, Pattern::Pull) => {
                self.pull(handle, path, &stack, &entry.reads)?;
            }
            (WeidaEnd::Bind { path }, Pattern::Reply) => {
                self.reply(handle, path, &stack, &entry.reads)?;
            }
            (WeidaEnd::Dial { address, filter }, Pattern::Subscribe) => {
                let url: Arc<str> = address.to_string().into();
                let feed = Feed::new(Arc::clone(handle), filter.clone(), stack);
                entry.feed = Some((url, Arc::new(feed)));
            }
            _ => return Err(mismatch(config)),
        }
        Ok(entry)
    }

    fn publishers(
        &mut self,
        handle: &RouteHandle,
        path: &str,
    ) -> Result<Arc<[Arc<Publisher>]>, BuildError> {
        let endpoints = &mut self.table.endpoints;
        endpoints
            .publishers(path, self.sides, |side| {
                let grants = side.grants.clone();
                // Routes that share the path share its subscribers: counted at the first of them.
                let stats = Arc::clone(&handle.parts().stats);
                let publisher = side.listener.publisher(path)?;
                // Recorded either way: a decline is never a wire answer [weida S17-13], [weida S17-14].
                Ok(publisher.with_admission(move |request| {
                    if grants.may_subscribe(request) {
                        Admission::Record
                    } else {
                        stats.refused(RefusedCause::NotAuthorized);
                        Admission::DeclineCopies
                    }
                }))
            })
            .map_err(|source| {
                failed(
                    handle,
                    "cannot bind a publisher to the route's path",
                    source,
                )
            })
    }

    fn pull(
        &mut self,
        handle: &Arc<RouteHandle>,
        path: &str,
        stack: &RouteService,
        reads: &CancellationToken,
    ) -> Result<(), BuildError> {
        let pullers = self.table.endpoints.pullers(path, self.sides);
        let pullers = pullers
            .map_err(|source| failed(handle, "cannot bind a puller to the route's path", source))?;
        for (side, puller) in self.sides.iter().zip(pullers) {
            let pump = PullPump {
                route: Arc::clone(handle),
                puller,
                max_bytes: handle.max_message_bytes().min(side.max_message_bytes),
                grants: side.grants.clone(),
                stack: stack.clone(),
            };
            let reads = reads.clone();
            self.tasks.push(Box::new(move |sources, _| {
                let stop = sources.token().clone();
                sources.spawn(unless(reads, stop, |stop| pump.run(stop)));
            }));
        }
        Ok(())
    }

    fn reply(
        &mut self,
        handle: &Arc<RouteHandle>,
        path: &str,
        stack: &RouteService,
        reads: &CancellationToken,
    ) -> Result<(), BuildError> {
        let repliers = self.table.endpoints.repliers(path, self.sides);
        let repliers = repliers.map_err(|source| {
            failed(handle, "cannot bind a replier to the route's path", source)
        })?;
        for (side, replier) in self.sides.iter().zip(repliers) {
            let pump = ReplyPump {
                route: Arc::clone(handle),
                replier,
                max_bytes: handle.max_message_bytes().min(side.max_message_bytes),
                grants: side.grants.clone(),
                stack: stack.clone(),
            };
            let reads = reads.clone();
            self.tasks.push(Box::new(move |sources, _| {
                let stop = sources.token().clone();
                sources.spawn(unless(reads, stop, |stop| pump.run(stop)));
            }));
        }
        Ok(())
    }

    /// Answers who asks at this path what they may subscribe to.
    fn companion(&mut self, name: &str, side: &WeidaSide, path: &str) -> Result<(), BuildError> {
        let replier = side.listener.replier(path).map_err(|source| BuildError {
            route: RouteId::new(name),
            what: "cannot bind a replier to the companion path",
            source: Some(source),
        })?;
        let companion = Companion {
            replier,
            grants: side.grants.clone(),
            published: Arc::clone(&self.ground.published),
        };
        let gone = side.gone.clone();
        self.tasks.push(Box::new(move |sources, _| {
            let stop = sources.token().clone();
            sources.spawn(unless(gone, stop, |stop| companion.run(stop)));
        }));
        Ok(())
    }

    /// Reads one publisher for all routes that subscribe there. Its connection, and what is asked of it, go on when the routes change.
    fn subscribe(&mut self, url: Arc<str>, feeds: Vec<Arc<Feed>>) {
        let before = self.before.and_then(|it| it.feedings.get(&url)).cloned();
        if let Some(before) = before.as_ref().filter(|it| it.is_for(&feeds)) {
            self.table.feedings.insert(url, Arc::clone(before));
            return;
        }
        // What a route is fed from says nothing about whether its destination is there: it has a presence of its own.
        let routes = feeds.iter().map(|feed| {
            let stats = Arc::clone(&feed.route.parts().stats);
            (Arc::clone(feed.route.source()), stats)
        });
        let asked = feeds.iter().map(|feed| {
            let config = feed.route.config();
            let to = config.to.foreign();
            let says = to.is_some_and(ForeignEnd::asks_for_topics);
            (config.route.id.clone(), feed.filter.clone(), says)
        });
        let feeding = match before {
            Some(before) => {
                let next = before.with(feeds.clone());
                let (routes, asked): (Vec<_>, Vec<_>) = (routes.collect(), asked.collect());
                let (watchers, demand) = (next.watchers.clone(), Arc::clone(&next.demand));
                self.tasks.push(Box::new(move |_, _| {
                    watchers.renew(routes);
                    demand.renew(asked);
                }));
                next
            }
            None => {
                let subscriber = self.ground.runtime.subscriber(self.ground.tls.clone());
                let feeding = Feeding {
                    subscriber: Arc::new(subscriber),
                    demand: Arc::new(Demand::new(asked)),
                    watchers: Watchers::new(routes),
                    feeds: feeds.clone(),
                    reads: CancellationToken::new(),
                    gone: CancellationToken::new(),
                };
                self.follow(&url, &feeding);
                feeding
            }
        };
        let pump = SubscribePump {
            subscriber: Arc::clone(&feeding.subscriber),
            feeds,
        };
        let reads = feeding.reads.clone();
        self.tasks.push(Box::new(move |sources, _| {
            let stop = sources.token().clone();
            sources.spawn(unless(reads, stop, |stop| pump.run(stop)));
        }));
        self.table.feedings.insert(url, Arc::new(feeding));
    }

    /// Keeps a publisher dialled, and asks it for what is wanted.
    fn follow(&mut self, url: &Arc<str>, feeding: &Feeding) {
        let (wanted, demand) = (Arc::clone(&feeding.subscriber), Arc::clone(&feeding.demand));
        let (url, watchers) = (Arc::clone(url), feeding.watchers.clone());
        let gone = feeding.gone.clone();
        self.tasks.push(Box::new(move |_, dials| {
            let stop = dials.token().clone();
            dials.spawn(unless(gone, stop, async move |stop: CancellationToken| {
                // Before any connection: remembered, and sent with every connect [weida PS-5].
                let mut held = demand.begin(&wanted).await;
                let followed = async {
                    tokio::select! {
                        biased;
                        () = stop.cancelled() => {}
                        () = demand.follow(&wanted, &mut held) => {}
                    }
                };
                let dialled = keep_dialled(Arc::clone(&wanted), url, watchers, stop.clone());
                tokio::join!(dialled, followed);
            }));
        }));
    }

    /// Keeps a destination dialled.
    fn dial(
        &mut self,
        handle: &RouteHandle,
        dials: impl dial::Dials,
        endpoint: Endpoint,
        url: &Arc<str>,
    ) -> Arc<Dialled> {
        let dialled = Dialled {
            url: Arc::clone(url),
            endpoint,
            gone: CancellationToken::new(),
        };
        let (url, watchers, gone) = (Arc::clone(url), watchers(handle), dialled.gone.clone());
        self.tasks.push(Box::new(move |_, scope| {
            let stop = scope.token().clone();
            scope.spawn(unless(gone, stop, |stop| {
                keep_dialled(dials, url, watchers, stop)
            }));
        }));
        Arc::new(dialled)
    }
}

fn watchers(handle: &RouteHandle) -> Watchers {
    let parts = handle.parts();
    Watchers::new([(Arc::clone(&parts.presence), Arc::clone(&parts.stats))])
}

/// Who tells the operator that the destination refuses.
fn watch(handle: &RouteHandle, url: &Arc<str>) -> RefusalWatch {
    let parts = handle.parts();
    RefusalWatch {
        route: handle.id().clone(),
        url: Arc::clone(url),
        stats: Arc::clone(&parts.stats),
        started: parts.started,
    }
}

/// The pace that all routes of a tenant share.
fn paces(config: &Config) -> HashMap<Arc<str>, Arc<Pace>> {
    let now = Instant::now();
    let tenants = config.tenants.iter().filter_map(|tenant| {
        let per_second = tenant.messages_per_second?;
        // Some at least: one that is busy leaves a place to others.
        let burst = (per_second / 10).max(3);
        let pace = Pace::new(RouteRate { per_second, burst }, now);
        Some((Arc::clone(&tenant.name), Arc::new(pace)))
    });
    tenants.collect()
}

/// A route between two foreign ends: what one adapter calls ends in the queue of the other one.
fn across(handle: &RouteHandle) -> Entry {
    let (mut entry, stack) = delivering(handle);
    entry.service = Some(stack);
    entry
}

/// The stack of a route to a foreign destination, with its adapter's queue at the foot.
fn delivering(handle: &RouteHandle) -> (Entry, RouteService) {
    let (sender, queue) = deliveries(handle.config().in_flight.max(1));
    let mut entry = Entry {
        deliveries: Mutex::new(Some(queue)),
        ..Entry::default()
    };
    let route = handle.config().outward();
    let reply_within = (route.pattern == Pattern::Reply)
        .then_some(route.timeout)
        .flatten();
    let foot = Relay::new(DeliverFoot {
        sender,
        reply_within,
    });
    entry.stand_on(&foot);
    let foot = MapResponse::new(foot, refusing::watch(handle));
    let stack = policy::waiting(handle.parts(), handle.terms(), foot);
    (entry, stack)
}

fn mismatch(config: &RouteConfig) -> BuildError {
    BuildError {
        route: config.route.id.clone(),
        what: "the pattern does not match the kind of weida address",
        source: None,
    }
}

fn failed(handle: &RouteHandle, what: &'static str, source: weida::Error) -> BuildError {
    BuildError {
        route: handle.id().clone(),
        what,
        source: Some(source),
    }
}
