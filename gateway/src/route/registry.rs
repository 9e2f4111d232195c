//! The registry of all routes, which applies each reload to them.
//!
//! | In the next configuration, a route is | Action |
//! | --- | --- |
//! | unchanged | Nothing. |
//! | rebuilt, because it or one of its components changed | Its engine gets new settings and new source and sink handles, and keeps its messages. |
//! | removed | It has `drain_timeout` to deliver its messages, and is then closed. It is forgotten once it has nothing in the store. |
//! | renamed | The old route drains like a removed one. The route with the new name then takes over its stored messages, and starts. |
//! | renamed, and forwarded to shard 0 | It keeps its engine, like a rebuilt route. |
//! | moved between this shard and shard 0 | The old route drains first. Its stored messages are then forwarded to shard 0. |

mod pauses;
mod release;
mod renames;
mod stable_names;

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use arc_swap::ArcSwap;
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};
use weida_bridge::adapter::{AnyEnd, AnySpec, FanOut, Process, QueueStorage, RouteStats, Upstream};
use weida_bridge::engine::{Rate, RateLimiter, RouteEnds};
use weida_bridge::{
    BoxFuture, Refusal, Rejection, RouteId, RouteTable, RouteTableError, SinkHandle, SourceHandle,
    TaskScope,
};
use weida_core::Filter;

#[cfg(feature = "cluster")]
pub(crate) use self::renames::RouteIdentity;
use self::stable_names::{ActiveNames, LostNames, StableNames};
use super::{Orphan, OrphanError, RouteHandle, RouteShared};
use crate::config::{Config, DEAD_LETTER_SUFFIX, DeadLetterTo, RouteConfig};
use crate::storage::{Persistence, QueueStore, route_name};
use crate::telemetry::traces::Tracer;

/// How long a removed route may take to spool the messages that it could not deliver.
const SPOOL_TIMEOUT: Duration = Duration::from_secs(1);

/// How long the old engine of a route that has moved stays open at least, so that the clients of a
/// listener have switched to the new one before it closes.
const SWITCH_TIME: Duration = Duration::from_millis(250);

/// How often a removed forwarded route checks whether shard 0 still has the route.
const FORWARD_CHECK: Duration = Duration::from_secs(1);

/// The receiver of the client operations that components reject.
pub(crate) trait RejectionSink: Send + Sync {
    fn record_rejection(&self, rejection: &Rejection);
}

/// Connects the routes of one of several shards to those of shard 0.
pub(crate) trait Forwarder: Send + Sync {
    /// Returns the index of this shard.
    fn shard(&self) -> usize;

    /// Starts the task that sends the messages of a forwarding engine to shard 0.
    /// `stop_components` is cancelled when a shutdown stops the listeners.
    fn start(
        self: Arc<Self>,
        registry: &RouteRegistry,
        route: &RouteHandle,
        stop_components: &CancellationToken,
        tasks: &mut TaskScope,
    );

    /// Pairs the routes of the shards again. Call this after each activation.
    fn update(self: Arc<Self>, registry: &RouteRegistry, tasks: &mut TaskScope);

    /// Makes this configuration of a forwarded route the destination of moved spools.
    fn accept_moves(&self, route: &Arc<RouteHandle>);

    /// If `route` is forwarded, starts forwarding the messages that this shard still has for it.
    fn forward_stored(
        &self,
        registry: &RouteRegistry,
        route: &Arc<RouteHandle>,
        tasks: &mut TaskScope,
    );

    /// Makes each route that has moved from shard 0 to every shard wait for the messages that it
    /// has forwarded. Call this before `next`, which has the routes of `config`, is activated.
    fn hold_moved<'a>(
        self: Arc<Self>,
        registry: &'a RouteRegistry,
        config: &'a Config,
        next: &'a RouteSet,
        tasks: &'a mut TaskScope,
    ) -> BoxFuture<'a, ()>;
}

/// The [shared value](Process::shared) that is set if the process is one of several shards.
pub(crate) type ForwarderSlot = OnceLock<Arc<dyn Forwarder>>;

/// The active routes, and the removed ones that are still in use.
#[derive(Debug)]
pub(crate) struct RouteRegistry {
    process: Arc<Process>,
    rejections: Weak<dyn RejectionSink>,
    persistence: Option<Arc<Persistence>>,
    tracer: Arc<Tracer>,
    /// The rate limiter that the routes of each tenant share.
    tenant_rate_limiters: HashMap<Arc<str>, Arc<RateLimiter>>,
    /// The state of each route, until it is [released](Self::release_unused).
    known: Mutex<HashMap<EngineKey, KnownRoute>>,
    active: ArcSwap<RouteSet>,
    /// The removed routes, while they are draining.
    removed: Mutex<Vec<Weak<RouteHandle>>>,
    pauses: tokio::sync::Mutex<pauses::Pauses>,
    stable_names: Mutex<ActiveNames>,
    /// Closes all routes, including the removed ones.
    pub(crate) close: CancellationToken,
}

/// The settings of a route whose change requires another engine.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct EngineKey {
    spool_name: RouteId,
    is_request: bool,
    is_forwarded: bool,
}

impl EngineKey {
    fn of(config: &RouteConfig, spool_name: RouteId) -> Self {
        Self {
            spool_name,
            is_request: config.route.is_request,
            is_forwarded: config.is_forwarded,
        }
    }

    /// Returns the key of the engine that owns a spool.
    pub(crate) const fn with_spool(spool_name: RouteId) -> Self {
        Self {
            spool_name,
            is_request: false,
            is_forwarded: false,
        }
    }
}

#[derive(Debug)]
struct KnownRoute {
    route: Arc<RouteShared>,
    is_started: bool,
}

/// The routes of one configuration.
#[derive(Debug, Default)]
pub(crate) struct RouteSet {
    routes: Vec<Arc<RouteHandle>>,
    by_id: HashMap<RouteId, usize>,
    /// By spool name, and by whether the route is forwarded.
    by_engine: HashMap<(RouteId, bool), usize>,
    /// Includes the disabled routes. Empty without a store.
    spool_names: HashMap<RouteId, RouteId>,
    stable_names: StableNames,
    lost_names: LostNames,
}

impl RouteSet {
    /// Returns the routes in file order.
    pub(crate) fn all(&self) -> &[Arc<RouteHandle>] {
        &self.routes
    }

    /// Returns the routes that run on this shard, in file order.
    pub(crate) fn local(&self) -> Vec<Arc<RouteHandle>> {
        let routes = self.routes.iter();
        let local = routes.filter(|route| !route.config().is_forwarded);
        local.cloned().collect()
    }

    pub(crate) fn get(&self, id: &RouteId) -> Option<&Arc<RouteHandle>> {
        self.routes.get(*self.by_id.get(id)?)
    }

    /// Returns the name under which this shard stores the messages of a route.
    pub(crate) fn spool_name(&self, id: &RouteId) -> RouteId {
        self.spool_names.get(id).unwrap_or(id).clone()
    }

    /// Returns the routes of `config` that are new or different.
    pub(crate) fn changed(&self, config: &Config) -> HashSet<RouteId> {
        let is_changed = |route: &&RouteConfig| {
            let old = self.get(&route.route.id);
            old.is_none_or(|old| old.config() != *route)
        };
        let changed = config.routes.iter().filter(is_changed);
        changed.map(|route| route.route.id.clone()).collect()
    }
}

impl RouteRegistry {
    pub(crate) fn new(
        config: &Config,
        process: Arc<Process>,
        rejections: Weak<dyn RejectionSink>,
        persistence: Option<Arc<Persistence>>,
        tracer: Arc<Tracer>,
    ) -> Arc<Self> {
        let tenant_rate_limiters = config.tenants.iter().filter_map(|tenant| {
            let per_second = tenant.messages_per_second?.as_u32();
            let burst = (per_second / 10).max(3);
            let limiter = (per_second > 0).then(|| RateLimiter::new(Rate { per_second, burst }))?;
            Some((Arc::clone(&tenant.name), Arc::new(limiter)))
        });
        Arc::new(Self {
            process,
            rejections,
            persistence,
            tracer,
            tenant_rate_limiters: tenant_rate_limiters.collect(),
            known: Mutex::default(),
            active: ArcSwap::default(),
            removed: Mutex::default(),
            pauses: tokio::sync::Mutex::default(),
            stable_names: Mutex::default(),
            close: CancellationToken::new(),
        })
    }

    pub(crate) const fn process(&self) -> &Arc<Process> {
        &self.process
    }

    /// Returns `None` unless this is one of several shards.
    pub(crate) fn forwarder(&self) -> Option<Arc<dyn Forwarder>> {
        self.process.shared::<ForwarderSlot>().get().cloned()
    }

    /// Returns the active routes, followed by the removed ones that have not finished draining.
    pub(crate) fn running(&self) -> Vec<Arc<RouteHandle>> {
        let mut routes = self.active().all().to_vec();
        let removed = self.removed.lock();
        let removed = removed.iter().filter_map(Weak::upgrade);
        routes.extend(removed.filter(|route| route.ends().is_active()));
        routes
    }

    /// Returns the active and draining routes whose messages this shard forwards to shard 0.
    #[cfg(feature = "cluster")]
    pub(crate) fn forwarded(&self) -> Vec<Arc<RouteHandle>> {
        let mut routes = self.running();
        routes.retain(|route| route.config().is_forwarded);
        routes
    }

    /// Returns the active route `name`, if this shard forwards its messages to shard 0.
    pub(crate) fn forwarded_route(&self, name: &str) -> Option<Arc<RouteHandle>> {
        let route = self.active().get(&RouteId::new(name)).cloned();
        route.filter(|route| route.config().is_forwarded)
    }

    pub(crate) fn active(&self) -> Arc<RouteSet> {
        self.active.load_full()
    }

    /// Returns the removed routes that are still delivering their messages.
    pub(crate) fn draining(&self) -> Vec<Arc<RouteHandle>> {
        let removed = self.removed.lock();
        let routes = removed.iter().filter_map(Weak::upgrade);
        routes
            .filter(|route| route.ends().is_active() && route.engine().unfinished() > 0)
            .collect()
    }

    /// Returns the routes' data, unless this is the front end of a cluster.
    pub(crate) fn persistence(&self) -> Option<&Persistence> {
        self.persistence.as_deref()
    }

    /// Returns the name and the number of stored messages of each route that is not active but has
    /// spooled messages or dead letters.
    pub(crate) fn orphaned_spools(&self) -> Vec<(String, u64)> {
        let table = self.active.load();
        let persistence = self.persistence.as_deref();
        let mut spools = persistence.map_or_else(Vec::new, Persistence::unopened_spools);
        for (EngineKey { spool_name, .. }, known) in self.known.lock().iter() {
            let active = table.get(&route_name(spool_name.as_str()).into());
            let active = active.map(|route| route.shared());
            if active.is_none_or(|active| !Arc::ptr_eq(active, &known.route)) {
                let messages = known.route.stored_messages();
                spools.extend((messages > 0).then(|| (spool_name.to_string(), messages)));
            }
        }
        spools.sort_unstable();
        spools
    }

    /// Returns the routes of `config`, with new handles for those in `rebuilt_routes`.
    pub(crate) fn prepare(
        &self,
        config: &Config,
        rebuilt_routes: &HashSet<RouteId>,
    ) -> Arc<RouteSet> {
        let active = self.active.load();
        let (stable_names, lost_names) = self.next_stable_names(config);
        let mut table = RouteSet {
            spool_names: self.spool_names(config),
            stable_names,
            lost_names,
            ..RouteSet::default()
        };
        let mut engine_names = self.engine_names(config, &table);
        for route in &config.routes {
            let id = &route.route.id;
            let unchanged = active.get(id).filter(|_| !rebuilt_routes.contains(id));
            table.by_id.insert(id.clone(), table.routes.len());
            let spool_name = engine_names.remove(id);
            let spool_name = spool_name.unwrap_or_else(|| table.spool_name(id));
            let new_handle = || self.new_handle(route, spool_name);
            let handle = unchanged.cloned().unwrap_or_else(new_handle);
            let engine = (handle.spool_name().clone(), route.is_forwarded);
            table.by_engine.insert(engine, table.routes.len());
            table.routes.push(handle);
        }
        Arc::new(table)
    }

    /// Returns exclusive access to one of the [`orphaned_spools`](Self::orphaned_spools).
    pub(crate) fn orphan(&self, name: &str) -> Result<Orphan, OrphanError> {
        let spools = self.orphaned_spools();
        match spools.iter().any(|(route, _)| route == name) {
            true => self.shared(EngineKey::with_spool(name.into())).orphan(),
            false => Err(OrphanError::NotFound),
        }
    }

    pub(crate) fn shared(&self, key: EngineKey) -> Arc<RouteShared> {
        let persistence = self.persistence.as_deref().filter(|_| !key.is_forwarded);
        let mut known = self.known.lock();
        let known = known.entry(key).or_insert_with_key(|key| KnownRoute {
            route: RouteShared::new(&key.spool_name, key.is_request, persistence),
            is_started: false,
        });
        Arc::clone(&known.route)
    }

    fn new_handle(&self, config: &RouteConfig, spool_name: RouteId) -> Arc<RouteHandle> {
        let shared = self.shared(EngineKey::of(config, spool_name));
        let tenant = config.route.tenant.as_ref();
        let rate = tenant
            .and_then(|tenant| self.tenant_rate_limiters.get(tenant))
            .cloned();
        RouteHandle::new(config.clone(), shared, rate)
    }

    /// Wraps `table` in the interface through which components access routes.
    pub(crate) fn component_routes(self: &Arc<Self>, table: &Arc<RouteSet>) -> Arc<dyn RouteTable> {
        Arc::new(ComponentRoutes {
            registry: Arc::clone(self),
            table: Arc::clone(table),
        })
    }

    /// Makes `table` the active set of routes, and starts draining the routes that are not in it.
    /// `stop_components` is cancelled when a shutdown stops the listeners.
    pub(crate) fn activate(
        &self,
        config: &Config,
        table: Arc<RouteSet>,
        tasks: &mut TaskScope,
        stop_components: &CancellationToken,
    ) -> DrainingRoutes {
        let forwarder = self.forwarder();
        let before = self.active.swap(Arc::clone(&table));
        // A route that moves to or from shard 0, or gets another spool, counts as removed and added.
        let counterpart = |routes: &RouteSet, route: &RouteHandle| {
            let engine = (route.spool_name().clone(), route.config().is_forwarded);
            routes.routes.get(*routes.by_engine.get(&engine)?).cloned()
        };
        let is_removed = |old: &&Arc<RouteHandle>| counterpart(&table, old).is_none();
        for route in table.all() {
            match forwarder.as_ref().filter(|_| route.config().is_forwarded) {
                Some(forwarder) => forwarder.accept_moves(route),
                None => self.update_dependent_state(route, config, &table),
            }
        }
        self.start_moves(&table, tasks);
        for route in table.all() {
            route.shared().set_stopped(false);
            let old = counterpart(&before, route);
            let old = old.as_ref();
            let mut removed = before.all().iter().filter(is_removed);
            if old.is_none() && removed.any(|old| route.replaces(old)) {
                route.ends().activate_suspended();
            } else if old.is_none_or(|old| !Arc::ptr_eq(old, route)) {
                route.ends().activate();
            }
            self.start_tasks(route, stop_components, tasks);
            if let Some(forwarder) = forwarder.as_ref().filter(|_| old.is_none()) {
                forwarder.forward_stored(self, route, tasks);
            }
        }

        let mut draining = Vec::new();
        for old in before.all() {
            // A route that changes between requests and one-way messages gets a new engine, so its
            // old engine drains like a removed route.
            let next = counterpart(&table, old);
            let has_moved = (table.get(old.id()))
                .is_some_and(|new| new.config().is_forwarded != old.config().is_forwarded);
            if next
                .as_ref()
                .is_some_and(|next| Arc::ptr_eq(old.shared(), next.shared()))
            {
                continue;
            }
            let successors = table.all().iter().filter(|new| new.replaces(old));
            let successors: Vec<_> = successors.map(|new| new.ends().clone()).collect();
            let (route, drain_timeout) = (Arc::clone(old), config.gateway.drain_timeout.get());
            let mut removed = self.removed.lock();
            removed.retain(|route| route.strong_count() > 0);
            removed.push(Arc::downgrade(old));
            let mut disabled = config.disabled_routes.iter();
            let is_disabled = disabled.any(|config| config.route.id == *old.id());
            let is_renamed = self.successor(old.spool_name().as_str()).is_some();
            let drained = CancellationToken::new();
            let guard = drained.clone().drop_guard();
            tasks.spawn(async move {
                if has_moved {
                    sleep(SWITCH_TIME).await;
                }
                drain_removed_route(&route, drain_timeout).await;
                if route.ends().is_active() {
                    route.shared().set_stopped(true);
                    if !has_moved && !is_renamed {
                        warn_orphan(&route, is_disabled);
                    }
                }
                successors.iter().for_each(RouteEnds::resume);
                drop(guard);
            });
            draining.push(DrainingRoute {
                route: Arc::clone(old),
                is_removed: next.is_none(),
                drained,
            });
        }
        if let Some(forwarder) = forwarder {
            forwarder.update(self, tasks);
        }
        DrainingRoutes(draining)
    }

    /// Starts the tasks of a route's engine, unless they are running.
    fn start_tasks(
        &self,
        route: &RouteHandle,
        stop_components: &CancellationToken,
        tasks: &mut TaskScope,
    ) {
        let (config, shared) = (route.config(), Arc::clone(route.shared()));
        let mut known = self.known.lock();
        let known = known.get_mut(&EngineKey::of(config, route.spool_name().clone()));
        if known.is_none_or(|known| std::mem::replace(&mut known.is_started, true)) {
            return;
        }
        if !config.is_forwarded {
            tasks.spawn(shared.run(self.close.clone(), tasks.token().clone()));
        } else if let Some(forwarder) = self.forwarder() {
            forwarder.start(self, route, stop_components, tasks);
        }
    }

    /// Updates the parts of a route that depend on the other routes and on its tenant.
    fn update_dependent_state(&self, route: &RouteHandle, config: &Config, table: &RouteSet) {
        let id = route.id();
        if let Some(persistence) = &self.persistence {
            persistence.set_tenant(route.spool_name(), route.config().route.tenant.as_ref());
        }
        let forwards = route.config().dead_letter_to == DeadLetterTo::Route;
        let dead_letter_route = table.get(&RouteId::new(&format!("{id}{DEAD_LETTER_SUFFIX}")));
        let dead_letter_route = dead_letter_route
            .filter(|_| forwards)
            .map(|dead_letter_route| &**dead_letter_route);
        route.update_dependent_state(
            &config.routes,
            (&config.acl, &self.process.security),
            self.process.gateway_id,
            &self.tracer,
            dead_letter_route,
        );
    }
}

/// Gives a removed route time to deliver its messages, and then closes it.
async fn drain_removed_route(route: &RouteHandle, drain_timeout: Duration) {
    let (engine, ends) = (route.engine(), route.ends());
    engine.release_held();
    let has_drained = async {
        // Shard 0 may have removed the route too, and then never accepts the messages.
        while timeout(FORWARD_CHECK, engine.finished()).await.is_err() {
            if route.config().is_forwarded && !engine.is_connected() {
                return false;
            }
        }
        true
    };
    if timeout(drain_timeout, has_drained).await == Ok(true) {
        info!(code = "RTE011", route = %route.id(), "removed route has no messages left");
    } else if ends.is_active() {
        engine.drain();
        let _: Result<(), _> = timeout(SPOOL_TIMEOUT, engine.finished()).await;
        warn!(
            code = "RTE010",
            route = %route.id(),
            cut = engine.unfinished(),
            "removed route did not drain in time, abandoning its remaining messages"
        );
    }
    ends.close();
}

/// Logs the stored messages of a removed route, if it has any.
fn warn_orphan(route: &RouteHandle, is_disabled: bool) {
    let messages = route.engine().counters().spooled;
    let dead_letters = route.dead_letters().map_or(0, |queue| queue.size().0);
    Persistence::warn_orphans(
        route.spool_name().as_str(),
        is_disabled,
        messages,
        dead_letters,
    );
}

/// The routes that are draining because a reload removed them or replaced their engine.
#[derive(Debug)]
pub(crate) struct DrainingRoutes(Vec<DrainingRoute>);

#[derive(Debug)]
struct DrainingRoute {
    route: Arc<RouteHandle>,
    /// Whether the route was removed, as opposed to having its engine replaced.
    is_removed: bool,
    drained: CancellationToken,
}

impl DrainingRoutes {
    fn routes_to<'a>(&'a self, component: &'a AnySpec) -> impl Iterator<Item = &'a DrainingRoute> {
        let routes = self.0.iter();
        routes.filter(|draining| serves(component, &draining.route.config().to))
    }

    /// Returns whether any of the draining routes delivers to `component`.
    pub(crate) fn any_delivers_to(&self, component: &AnySpec) -> bool {
        self.routes_to(component).next().is_some()
    }

    /// Cancels `stop` when the routes that deliver to `component` have drained.
    pub(crate) fn stop_after(
        &self,
        component: &AnySpec,
        stop: &CancellationToken,
        tasks: &mut TaskScope,
    ) {
        let routes = self.routes_to(component);
        let drained: Vec<_> = routes.map(|route| route.drained.clone()).collect();
        if drained.is_empty() {
            return stop.cancel();
        }
        // While the component keeps running, it must not push more messages into the removed
        // routes.
        for draining in self.0.iter().filter(|draining| draining.is_removed) {
            let source = draining.route.config().from.as_ref();
            if source.is_some_and(|source| serves(component, source)) {
                draining.route.ends().suspend();
            }
        }
        let stop = stop.clone();
        tasks.spawn(async move {
            for route in drained {
                stop.run_until_cancelled(route.cancelled()).await;
            }
            stop.cancel();
        });
    }
}

/// Returns whether `component` serves `end`, the source or destination of a route.
pub(crate) fn serves(component: &AnySpec, end: &AnyEnd) -> bool {
    let adapter = &component.adapter;
    *adapter == end.adapter && (adapter.shared || *component.name() == *end.instance)
}

/// The routes of one configuration, as components access them. The configuration may not be active
/// yet.
#[derive(Debug)]
struct ComponentRoutes {
    registry: Arc<RouteRegistry>,
    table: Arc<RouteSet>,
}

impl ComponentRoutes {
    fn route(&self, id: &RouteId) -> Result<&Arc<RouteHandle>, RouteTableError> {
        self.table.get(id).ok_or(RouteTableError::UnknownRoute)
    }
}

impl RouteTable for ComponentRoutes {
    fn source(&self, route: &RouteId) -> Result<SourceHandle, RouteTableError> {
        Ok(self.route(route)?.ends().source())
    }

    fn sink(&self, route: &RouteId) -> Result<SinkHandle, RouteTableError> {
        self.route(route)?
            .ends()
            .sink()
            .ok_or(RouteTableError::SinkTaken)
    }

    fn record_rejection(&self, rejection: &Rejection) {
        if let Some(rejections) = self.registry.rejections.upgrade() {
            rejections.record_rejection(rejection);
        }
    }

    fn has_demand(&self, route: &RouteId) -> bool {
        let active = self.registry.active.load();
        active
            .get(route)
            .is_none_or(|route| route.has_subscribers())
    }

    fn subscribe_on_demand(&self, route: &RouteId, filters: &[Filter]) -> Result<(), Refusal> {
        let active = self.registry.active.load();
        active
            .get(route)
            .map_or(Ok(()), |route| route.set_demand(filters))
    }

    fn stable_name(&self, route: &RouteId) -> RouteId {
        self.table.stable_names.get(route)
    }

    fn stats(&self, route: &RouteId) -> Arc<RouteStats> {
        let route = self.table.get(route);
        route.map_or_else(Arc::default, |route| Arc::clone(route.stats()))
    }

    fn set_fan_out(&self, route: &RouteId, fan_out: Weak<dyn FanOut>) {
        if let Some(route) = self.table.get(route) {
            route.set_fan_out(fan_out);
        }
    }

    fn set_upstream(&self, route: &RouteId, upstream: Weak<dyn Upstream>) {
        if let Some(route) = self.table.get(route) {
            route.set_upstream(upstream);
        }
    }

    fn can_store_queues(&self) -> bool {
        self.registry.persistence.is_some()
    }

    fn open_queue(&self, name: &RouteId) -> Option<Box<dyn QueueStorage>> {
        let persistence = self.registry.persistence.as_ref()?;
        let key = EngineKey::with_spool(name.clone());
        if let Some(orphan) = self.registry.known.lock().remove(&key) {
            orphan.route.set_stopped(false);
            orphan.route.released.cancel();
        }
        Some(Box::new(QueueStore::open(persistence, name)))
    }
}
