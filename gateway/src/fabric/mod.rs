//! Builds the routes of a configuration and connects their weida ends.
//!
//! | Weida end | Address | The gateway |
//! | --- | --- | --- |
//! | to: publish | path | binds one publisher per path and listener, shared by routes |
//! | to: push, request | URL | dials and stays connected |
//! | from: subscribe | URL | dials; routes with the same URL share the subscriber |
//! | from: pull, reply | path | binds on every weida listener |
//!
//! Adapters get the other ends through the [`Fabric`] trait. Each weida listener is a separate
//! namespace with its own grants.

mod companion;
mod demand;
mod dial;
mod draft;
mod endpoints;
mod errors;
mod extension;
mod inbound;
mod outbound;
mod pump;
mod streamed;
mod table;
mod turns;

use std::collections::HashMap;
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use arc_swap::ArcSwap;
use tokio_util::sync::CancellationToken;
use weida::{Admission, ClientTls, Publisher, Runtime};
use weida_bridge::engine::{Rate, RateLimiter};
use weida_bridge::metrics::RefusedCause;
use weida_bridge::roster::Roster;
use weida_bridge::{
    Fabric, FabricError, GatewayId, Pattern, Pressure, Refusal, RouteId, Scope, SinkHandle,
    SourceHandle, TurnedAway,
};
use weida_core::Filter;

use self::companion::Companion;
use self::demand::Demand;
use self::dial::{Link, keep_dialled};
use self::draft::unless;
pub use self::draft::{Draft, Retired};
use self::endpoints::Held;
pub use self::extension::CAPABILITY;
use self::outbound::{PublishSink, PushSink, RequestSink};
use self::pump::{Feed, PullPump, ReplyPump, SubscribePump};
use self::table::{Dialled, Endpoint, Entry, Feeding, Table};
use crate::config::valid::{
    Config, DEAD_SUFFIX, DeadLetterTo, End, ForeignEnd, RouteConfig, WeidaEnd, WeidaListen,
};
use crate::grants::{RefusalDesk, WeidaGrants};
use crate::kept::Kept;
use crate::route::{RouteHandle, RouteShared};
use crate::traces::Tracer;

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
    rates: HashMap<Arc<str>, Arc<RateLimiter>>,
    own: GatewayId,
    /// Every route that this process has had, by name and whether it carries requests. A route that
    /// is removed and added again continues with the same spool and counters.
    known: Mutex<HashMap<(RouteId, bool), Known>>,
    /// Paths at which something is published here, under the configuration in force.
    published: Arc<ArcSwap<Vec<String>>>,
}

struct Known {
    route: Arc<RouteShared>,
    is_started: bool,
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
            rates: tenant_rates(config),
            own,
            known: Mutex::default(),
            published: Arc::default(),
        };
        let listeners = config.weida_listeners();
        let sides: Vec<_> = listeners
            .map(|(name, listen)| ground.side(config, name, listen))
            .collect();
        let mut builder = Builder::new(&ground, &sides, None);
        for route in &config.routes {
            builder.add(ground.handle(route))?;
        }
        for ((name, listen), side) in config.weida_listeners().zip(&sides) {
            if let Some(path) = &listen.companion {
                builder.companion(name, side, path)?;
            }
        }
        let (table, mut tasks) = builder.finish();
        tasks.extend(ground.activate(config, &table, None));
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

    /// Returns the name of each removed route that has spooled messages or dead letters, and their
    /// number.
    #[must_use]
    pub fn orphaned_spools(&self) -> Vec<(String, u64)> {
        let table = self.table.load();
        let kept = self.ground.kept.as_deref();
        let mut spools = kept.map_or_else(Vec::new, Kept::unopened_spools);
        for ((id, _), known) in self.ground.known().iter() {
            let active = table.route(id).map(|(handle, _)| handle.shared());
            if active.is_none_or(|active| !Arc::ptr_eq(active, &known.route)) {
                let messages = known.route.stored_messages();
                spools.extend((messages > 0).then(|| (id.to_string(), messages)));
            }
        }
        spools
    }

    pub(crate) fn gateway_id(&self) -> GatewayId {
        self.ground.own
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

    fn known(&self) -> MutexGuard<'_, HashMap<(RouteId, bool), Known>> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Prepares a configuration of a route.
    fn handle(&self, config: &RouteConfig) -> Arc<RouteHandle> {
        let key = (config.route.id.clone(), config.route.is_request);
        let mut known = self.known();
        let known = known.entry(key).or_insert_with(|| Known {
            route: RouteShared::new(config, self.kept.as_deref()),
            is_started: false,
        });
        let tenant = config.route.tenant.as_ref();
        let rate = tenant.and_then(|tenant| self.rates.get(tenant)).cloned();
        RouteHandle::new(config.clone(), Arc::clone(&known.route), rate)
    }

    /// Activates the routes of `table` that are not in `before`, and returns the tasks of those that
    /// have never run.
    fn activate(&self, config: &Config, table: &Table, before: Option<&Table>) -> Vec<Task> {
        self.published.store(Arc::new(table.published()));
        let mut tasks = Vec::<Task>::new();
        for (handle, _) in table.all() {
            let (id, route) = (handle.id(), handle.config());
            if let Some(kept) = &self.kept {
                kept.belongs(id, route.route.tenant.as_ref());
            }
            let forwards = route.dead_letter.to == DeadLetterTo::Route;
            let carrier = table.route(&RouteId::new(&format!("{id}{DEAD_SUFFIX}")));
            let carrier = carrier.filter(|_| forwards).map(|(carrier, _)| &**carrier);
            handle.link(&config.routes, self.own, &self.tracer, carrier);
            let old = before.and_then(|before| before.route(id));
            let before = before.into_iter().flat_map(Table::all);
            let mut removed = before.filter(|(old, _)| table.route(old.id()).is_none());
            if old.is_none() && removed.any(|(old, _)| handle.replaces(old)) {
                handle.ends().activate_suspended();
            } else if old.is_none_or(|(old, _)| !Arc::ptr_eq(old, handle)) {
                handle.ends().activate();
            }
            if let Some(known) = self.known().get_mut(&(id.clone(), route.route.is_request))
                && !std::mem::replace(&mut known.is_started, true)
            {
                let (route, cut) = (Arc::clone(&known.route), self.cut.clone());
                tasks.push(Box::new(move |_, dials| {
                    dials.spawn(route.run(cut, dials.token().clone()));
                }));
            }
        }
        tasks
    }
}

impl Fabric for GatewayFabric {
    fn source(&self, route: &RouteId) -> Result<SourceHandle, FabricError> {
        let table = self.table.load();
        let (handle, _) = table.route(route).ok_or(FabricError::UnknownRoute)?;
        Ok(handle.ends().source())
    }

    fn sink(&self, route: &RouteId) -> Result<SinkHandle, FabricError> {
        let table = self.table.load();
        let (handle, _) = table.route(route).ok_or(FabricError::UnknownRoute)?;
        handle.ends().sink().ok_or(FabricError::SinkTaken)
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
        let entry = match (&config.from, &config.to) {
            (End::Foreign(_), End::Weida(to)) => self.weida_sink(&handle, to)?,
            (End::Weida(from), End::Foreign(_)) => self.weida_source(&handle, from)?,
            (End::Foreign(_), End::Foreign(_)) => Entry::default(),
            (End::Weida(_), End::Weida(_)) => return Err(mismatch(config)),
        };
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
    fn finish(mut self) -> (Table, Vec<Task>) {
        for (url, feeds) in self.table.feeds() {
            self.subscribe(url, feeds);
        }
        (self.table, self.tasks)
    }

    /// What the route had dialled under the configuration before, when it is the same address.
    fn dialled(&self, handle: &RouteHandle, url: &str) -> Option<Arc<Dialled>> {
        let (old, entry) = self.before?.route(handle.id())?;
        let is_same_route = Arc::ptr_eq(old.shared(), handle.shared());
        let dialled = entry.dialled.clone();
        dialled.filter(|dialled| is_same_route && *dialled.url == *url)
    }

    fn weida_sink(
        &mut self,
        handle: &Arc<RouteHandle>,
        to: &WeidaEnd,
    ) -> Result<Entry, BuildError> {
        let (config, route) = (handle.config(), Arc::clone(handle));
        let sink = handle.ends().sink().ok_or_else(|| mismatch(config))?;
        let url: Arc<str> = match (to, config.pattern) {
            (WeidaEnd::Bind { path }, Pattern::Publish) => {
                let publishers = self.publishers(handle, path)?;
                handle.set_publishers(Arc::clone(&publishers));
                let sink = PublishSink {
                    route,
                    publishers,
                    sink,
                };
                self.spawn_sink(|stop| sink.run(stop));
                return Ok(Entry::default());
            }
            (WeidaEnd::Dial { address, .. }, Pattern::Push | Pattern::Request) => {
                address.to_string().into()
            }
            _ => return Err(mismatch(config)),
        };
        let (runtime, tls) = (&self.ground.runtime, self.ground.tls.clone());
        let dialled = match (self.dialled(handle, &url), config.route.is_request) {
            (Some(dialled), _) => dialled,
            (None, false) => {
                let pusher = Arc::new(runtime.pusher(tls));
                self.dial(handle, Arc::clone(&pusher), Endpoint::Pusher(pusher), &url)
            }
            (None, true) => {
                let requester = Arc::new(runtime.requester(tls));
                let endpoint = Endpoint::Requester(Arc::clone(&requester));
                self.dial(handle, requester, endpoint, &url)
            }
        };
        let link = dialled.link.clone();
        match &dialled.endpoint {
            Endpoint::Pusher(pusher) => {
                let sink = PushSink {
                    route,
                    pusher: Arc::clone(pusher),
                    url,
                    link,
                    sink,
                };
                self.spawn_sink(|stop| sink.run(stop));
            }
            Endpoint::Requester(requester) => {
                let sink = RequestSink {
                    route,
                    requester: Arc::clone(requester),
                    url,
                    link,
                    sink,
                };
                self.spawn_sink(|stop| sink.run(stop));
            }
        }
        Ok(Entry {
            dialled: Some(dialled),
            ..Entry::default()
        })
    }

    fn spawn_sink<F>(&mut self, run: impl FnOnce(CancellationToken) -> F + Send + 'static)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        self.tasks.push(Box::new(|_, dials| {
            dials.spawn(run(dials.token().clone()));
        }));
    }

    fn weida_source(
        &mut self,
        handle: &Arc<RouteHandle>,
        from: &WeidaEnd,
    ) -> Result<Entry, BuildError> {
        let config = handle.config();
        let mut entry = Entry::default();
        match (from, config.pattern) {
            (WeidaEnd::Bind { path }, Pattern::Pull) => self.pull(handle, path, &entry.reads)?,
            (WeidaEnd::Bind { path }, Pattern::Reply) => self.reply(handle, path, &entry.reads)?,
            (WeidaEnd::Dial { address, filter }, Pattern::Subscribe) => {
                let url: Arc<str> = address.to_string().into();
                let feed = Feed::new(Arc::clone(handle), filter.clone(), handle.ends().source());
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
                let stats = Arc::clone(handle.stats());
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
                source: handle.ends().source(),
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
                source: handle.ends().source(),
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
        let stats = feeds.iter().map(|feed| Arc::clone(feed.route.stats()));
        let stats = Arc::new(stats.collect::<Vec<_>>());
        let asked = feeds.iter().map(|feed| {
            let config = feed.route.config();
            let to = config.to.foreign();
            let says = to.is_some_and(ForeignEnd::asks_for_topics);
            (config.route.id.clone(), feed.filter.clone(), says)
        });
        let feeding = match before {
            Some(before) => {
                let next = before.with(feeds.clone());
                let asked: Vec<_> = asked.collect();
                let (counted, demand) = (Arc::clone(&next.stats), Arc::clone(&next.demand));
                self.tasks.push(Box::new(move |_, _| {
                    counted.store(stats);
                    demand.renew(asked);
                }));
                next
            }
            None => {
                let subscriber = self.ground.runtime.subscriber(self.ground.tls.clone());
                let feeding = Feeding {
                    subscriber: Arc::new(subscriber),
                    demand: Arc::new(Demand::new(asked)),
                    link: Link::new(),
                    stats: Arc::new(ArcSwap::new(stats)),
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
            link: feeding.link.clone(),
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
        let (url, link) = (Arc::clone(url), feeding.link.clone());
        let stats = Arc::clone(&feeding.stats);
        let count = move || stats.load().iter().for_each(|stats| stats.reached());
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
                let dialled = keep_dialled(Arc::clone(&wanted), url, link, count, stop.clone());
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
            link: Link::new(),
            gone: CancellationToken::new(),
        };
        let (url, link, gone) = (Arc::clone(url), dialled.link.clone(), dialled.gone.clone());
        let stats = Arc::clone(handle.stats());
        self.tasks.push(Box::new(move |_, scope| {
            let stop = scope.token().clone();
            scope.spawn(unless(gone, stop, |stop| {
                keep_dialled(dials, url, link, move || stats.reached(), stop)
            }));
        }));
        Arc::new(dialled)
    }
}

/// Returns the rate limiter that the routes of each tenant share.
fn tenant_rates(config: &Config) -> HashMap<Arc<str>, Arc<RateLimiter>> {
    let tenants = config.tenants.iter().filter_map(|tenant| {
        let per_second = tenant.messages_per_second?;
        let burst = (per_second / 10).max(3);
        let limiter = RateLimiter::new(Rate { per_second, burst });
        Some((Arc::clone(&tenant.name), Arc::new(limiter)))
    });
    tenants.collect()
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
