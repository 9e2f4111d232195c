//! The registry of all routes, which applies each reload to them.
//!
//! Routes are compared by ID, so a rename is a change like any other.
//!
//! | In the next configuration, a route is | Action |
//! | --- | --- |
//! | unchanged | Nothing. |
//! | rebuilt, because it or one of its components changed | Its engine gets new settings and new source and sink handles, and keeps its messages. |
//! | removed | It has `drain_timeout` to deliver its messages, and is then closed. It is forgotten once it has nothing in the store. |
//! | removed, and peers now push into a reader of its path | It first passes all its messages to that route, which waits for them. |

mod orphans;
mod pauses;
mod release;

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use arc_swap::ArcSwap;
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};
use weida_core::Filter;
use weida_engine::adapter::{
    Acks, AnyEnd, AnySpec, FanOut, Process, QueueStorage, Retirement, RouteStats, Upstream,
};
use weida_engine::{
    Pattern, Refusal, Rejection, RouteId, RouteTable, RouteTableError, SinkHandle, SourceHandle,
    TaskScope, WeakList,
};
use weida_net::RemovedRoutes;

use super::rules::Neighbors;
use super::summary::EndPeriods;
use super::{RouteHandle, RouteShared};
use crate::config::Config;
use crate::plan::{REPLY_SUFFIX, RouteConfig, SUMMARY_SUFFIX, totals_id};
use crate::storage::{Persistence, QueueStore, TotalsStore};
use crate::telemetry::traces::Tracer;

/// How long a removed route may take to spool the messages that it could not deliver.
const SPOOL_TIMEOUT: Duration = Duration::from_secs(2);
/// The time without input after which the sources of a removed route count as empty.
const QUIET_TIME: Duration = Duration::from_millis(50);

/// The receiver of the client operations that components reject.
pub(crate) trait RejectionSink: Send + Sync {
    fn record_rejection(&self, rejection: &Rejection);
}

/// The active routes, and the removed ones that are still in use.
#[derive(Debug)]
pub(crate) struct RouteRegistry {
    process: Arc<Process>,
    rejections: Weak<dyn RejectionSink>,
    persistence: Option<Arc<Persistence>>,
    tracer: Arc<Tracer>,
    /// The state of each route, until it is [released](Self::release_unused).
    known: Mutex<HashMap<RouteId, KnownRoute>>,
    active: ArcSwap<RouteSet>,
    /// The removed routes, while they are draining.
    removed: WeakList<RouteHandle>,
    pauses: pauses::Pauses,
    /// Closes all routes, including the removed ones.
    pub(crate) close: CancellationToken,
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
    /// The IDs of all routes, including the disabled ones.
    configured: HashSet<RouteId>,
}

impl RouteSet {
    /// Returns the routes in file order.
    pub(crate) fn all(&self) -> &[Arc<RouteHandle>] {
        &self.routes
    }

    pub(crate) fn get(&self, id: &RouteId) -> Option<&Arc<RouteHandle>> {
        self.routes.get(*self.by_id.get(id)?)
    }

    /// Returns the route that receives the pushes which `removed` wrote to the readers of its path.
    fn successor_of(&self, removed: &RouteConfig) -> Option<Arc<RouteShared>> {
        if !removed.is_peer_writer() || !removed.sink.has_readers() {
            return None;
        }
        let successor = self.routes.iter().find(|route| {
            let config = route.config();
            let path = &removed.sink.address;
            let receives = config.pattern() == Pattern::Pull && config.source.own_path.is_none();
            // A route that writes to the path is not among its readers.
            receives && config.source.address == *path && config.sink.address != *path
        });
        successor.map(|route| Arc::clone(route.shared()))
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
        process: Arc<Process>,
        rejections: Weak<dyn RejectionSink>,
        persistence: Option<Arc<Persistence>>,
        tracer: Arc<Tracer>,
    ) -> Arc<Self> {
        Arc::new(Self {
            pauses: pauses::Pauses::new(Arc::clone(&process)),
            process,
            rejections,
            persistence,
            tracer,
            known: Mutex::default(),
            active: ArcSwap::default(),
            removed: WeakList::default(),
            close: CancellationToken::new(),
        })
    }

    pub(crate) const fn process(&self) -> &Arc<Process> {
        &self.process
    }

    pub(crate) fn active(&self) -> Arc<RouteSet> {
        self.active.load_full()
    }

    /// Returns the removed routes that are still delivering their messages.
    pub(crate) fn draining(&self) -> Vec<Arc<RouteHandle>> {
        let routes = self.removed.to_vec().into_iter();
        // The engines do not know of the summaries that the open periods have yet to become.
        let may_have_messages = |route: &RouteHandle| {
            let config = route.config();
            let has_summaries = config.summary.is_some() || config.summaries_of().is_some();
            route.engine().unfinished() > 0 || has_summaries && !route.shared().is_stopped()
        };
        routes
            .filter(|route| route.ends().is_active() && may_have_messages(route))
            .collect()
    }

    /// Returns the routes' data, unless the process has no store.
    pub(crate) fn persistence(&self) -> Option<&Persistence> {
        self.persistence.as_deref()
    }

    /// Returns the routes of `config`, with new handles for those in `rebuilt_routes`.
    pub(crate) fn prepare(
        &self,
        config: &Config,
        rebuilt_routes: &HashSet<RouteId>,
    ) -> Arc<RouteSet> {
        let active = self.active.load();
        let configured = config.routes.iter().chain(&config.disabled_routes);
        let mut table = RouteSet {
            configured: configured.map(|config| config.route.id.clone()).collect(),
            ..RouteSet::default()
        };
        for route in &config.routes {
            let id = &route.route.id;
            table.by_id.insert(id.clone(), table.routes.len());
            let handle = match active.get(id) {
                Some(unchanged) if !rebuilt_routes.contains(id) => Arc::clone(unchanged),
                _ => self.new_handle(route),
            };
            table.routes.push(handle);
        }
        Arc::new(table)
    }

    fn shared(&self, id: RouteId) -> Arc<RouteShared> {
        let persistence = self.persistence.as_deref();
        let mut known = self.known.lock();
        let known = known.entry(id).or_insert_with_key(|id| KnownRoute {
            route: RouteShared::new(id, persistence),
            is_started: false,
        });
        Arc::clone(&known.route)
    }

    fn new_handle(&self, config: &RouteConfig) -> Arc<RouteHandle> {
        let shared = self.shared(config.route.id.clone());
        RouteHandle::new(config.clone(), shared)
    }

    /// Wraps `table` in the interface through which components access routes.
    pub(crate) fn component_routes(self: &Arc<Self>, table: &Arc<RouteSet>) -> Arc<dyn RouteTable> {
        Arc::new(ComponentRoutes {
            registry: Arc::clone(self),
            table: Arc::clone(table),
        })
    }

    /// Makes `table` the active set of routes, and starts draining the routes that are not in it.
    pub(crate) fn activate(
        &self,
        config: &Config,
        table: Arc<RouteSet>,
        tasks: &mut TaskScope,
    ) -> DrainingRoutes {
        let before = self.active.swap(Arc::clone(&table));
        self.update_dependent_state(config, &table);
        for route in table.all() {
            route.shared().set_stopped(false);
            if self.process.shared::<Retirement>().has_begun() {
                route.engine().retire();
            }
            let old = before.get(route.id());
            if old.is_none_or(|old| !Arc::ptr_eq(old, route)) {
                route.ends().activate();
            }
            let reply_route = table.get(&RouteId::new(&format!("{}{REPLY_SUFFIX}", route.id())));
            route.connect_own_ends(reply_route.map(|handle| &**handle));
            self.start_tasks(route, tasks);
        }
        // A route of summaries is active by now, and takes those of an earlier process at once.
        for route in table.all() {
            let summary_route =
                table.get(&RouteId::new(&format!("{}{SUMMARY_SUFFIX}", route.id())));
            route.connect_summaries(summary_route.map(Arc::as_ref), self.open_totals(route));
        }

        let mut draining = Vec::<DrainingRoute>::new();
        let mut tokens = HashMap::<RouteId, CancellationToken>::new();
        for old in before.all() {
            if table.get(old.id()).is_some() {
                continue;
            }
            old.stop_timer();
            self.removed.push(old);
            let is_disabled = table.configured.contains(old.id());
            let delivery_time = delivery_time(old.config(), config);
            let route = Arc::clone(old);
            let caller = old.config().replies_of().and_then(|id| before.get(id));
            let caller =
                caller.map(|caller| (caller.engine().clone(), tokens.get(caller.id()).cloned()));
            let readings = old.config().summaries_of().and_then(|id| before.get(id));
            let readings =
                readings.map(|readings| (Arc::clone(readings), tokens.get(readings.id()).cloned()));
            let successor = table.successor_of(old.config());
            let drained = CancellationToken::new();
            tokens.insert(old.id().clone(), drained.clone());
            let guard = drained.clone().drop_guard();
            tasks.spawn(async move {
                // The calls that are still open need this route for their replies.
                match caller {
                    Some((_, Some(drained))) => drained.cancelled().await,
                    Some((caller, None)) => {
                        let _: Result<(), _> = timeout(delivery_time, caller.finished()).await;
                    }
                    None => {}
                }
                // So do the open periods for their summaries.
                match readings {
                    Some((_, Some(drained))) => drained.cancelled().await,
                    Some((readings, None)) => end_periods(&readings, delivery_time).await,
                    None => {}
                }
                if let Some(successor) = successor {
                    hand_over(&route, &successor).await;
                }
                drain_removed_route(&route, delivery_time).await;
                end_periods(&route, delivery_time).await;
                if route.ends().is_active() {
                    route.shared().set_stopped(true);
                    warn_orphan(&route, is_disabled);
                }
                drop(guard);
            });
            draining.push(DrainingRoute {
                route: Arc::clone(old),
                drained,
            });
        }
        self.process.shared::<RemovedRoutes>().set(tokens);
        DrainingRoutes(draining)
    }

    /// Returns the stored totals of a route, if it has `report.every` and the store is on disk.
    fn open_totals(&self, route: &RouteHandle) -> Option<TotalsStore> {
        route.config().summary.as_ref()?;
        let id = totals_id(route.id());
        self.forget_orphan(&id);
        TotalsStore::open(self.persistence.as_ref()?, &id)
    }

    /// Ends the access of commands to the spool `id`, which gets an owner that is no route.
    fn forget_orphan(&self, id: &RouteId) {
        if let Some(orphan) = self.known.lock().remove(id) {
            orphan.route.set_stopped(false);
            orphan.route.released.cancel();
        }
    }

    /// Starts the tasks of a route's engine, unless they are running.
    fn start_tasks(&self, route: &RouteHandle, tasks: &mut TaskScope) {
        let mut known = self.known.lock();
        if let Some(known) = known.get_mut(route.id())
            && !known.is_started
        {
            known.is_started = true;
            let shared = Arc::clone(route.shared());
            tasks.spawn(shared.run(self.close.clone(), tasks.token().clone()));
        }
    }

    /// Updates the parts of each route that depend on the other routes.
    fn update_dependent_state(&self, config: &Config, table: &RouteSet) {
        let neighbors = Neighbors::new(&config.routes, self.process.gateway_id);
        let deny_rules = config
            .acl
            .iter()
            .filter(|rule| !rule.deny_publish.is_empty());
        let deny_rules = deny_rules.cloned().collect();
        for route in table.all() {
            let dead_letter_id = route.config().dead_letter_route.as_ref();
            let dead_letter_route = dead_letter_id.and_then(|id| table.get(id).map(Arc::as_ref));
            route.update_dependent_state(
                &neighbors,
                &deny_rules,
                &config.loaded.input.adapters,
                &self.tracer,
                dead_letter_route,
            );
        }
    }
}

/// Returns how long a route that `next` removes may deliver before it spools the rest.
fn delivery_time(route: &RouteConfig, next: &Config) -> Duration {
    let is_served = |from: &AnyEnd| next.components.iter().any(|spec| serves(spec, from));
    if route.source.origin.flow.is_queue()
        && route.source.origin.acks != Acks::Redelivers
        && route.from.as_ref().is_some_and(|from| !is_served(from))
    {
        // Only the source's socket has its queue, which must reach the spool before that closes.
        next.settings.drain_timeout / 4
    } else {
        next.gateway.drain_timeout.get()
    }
}

/// Waits until a removed route is empty, or can no longer deliver to its `successor`.
///
/// There is no time limit. The successor takes no pushes meanwhile, and one that is full would have kept
/// the same messages waiting.
async fn hand_over(route: &RouteHandle, successor: &RouteShared) {
    let engine = route.engine();
    let can_deliver = || {
        let is_running = route.ends().is_active() && !engine.is_closed() && !engine.is_paused();
        is_running && !successor.is_stopped()
    };
    while can_deliver() {
        let received = engine.counters().received;
        sleep(QUIET_TIME).await;
        let counters = engine.counters();
        if counters.received == received && counters.queued == 0 && engine.unfinished() == 0 {
            return;
        }
    }
}

/// Gives a removed route time to deliver its messages, and then closes it.
async fn drain_removed_route(route: &RouteHandle, delivery_time: Duration) {
    let engine = route.engine();
    let ends = route.ends();
    engine.flush();
    if !engine.sends_nothing() {
        let _: Result<(), _> = timeout(delivery_time, engine.finished()).await;
    }
    if ends.is_active() {
        // This also spools what a paused or full route has left in the backlogs of its sources.
        ends.suspend();
        engine.drain();
        let _: Result<(), _> = timeout(SPOOL_TIMEOUT, input_spooled(route)).await;
    }
    if engine.unfinished() == 0 {
        info!(code = "RTE011", route = %route.name(), "removed route has no messages left");
    } else if ends.is_active() {
        warn!(
            code = "RTE010",
            route = %route.name(),
            cut = engine.unfinished(),
            "removed route did not drain in time, abandoning its remaining messages"
        );
    }
    ends.close();
}

/// Sends the summaries of a route that gets no more readings, and stores those that are left.
async fn end_periods(route: &RouteHandle, delivery_time: Duration) {
    let _: Result<(), _> = timeout(delivery_time, route.end_periods(EndPeriods::Send)).await;
    let _: Result<(), _> = timeout(SPOOL_TIMEOUT, route.end_periods(EndPeriods::Store)).await;
}

/// Waits until a draining route has spooled its messages, and its sources have no further batch.
async fn input_spooled(route: &RouteHandle) {
    let engine = route.engine();
    loop {
        let received = engine.counters().received;
        engine.finished().await;
        sleep(QUIET_TIME).await;
        if engine.counters().received == received {
            return;
        }
    }
}

/// Logs the stored messages of a removed route, if it has any.
fn warn_orphan(route: &RouteHandle, is_disabled: bool) {
    let messages = route.engine().counters().spooled;
    let dead_letters = route.dead_letters().map_or(0, |queue| queue.size().0);
    Persistence::warn_orphans(route.id().as_str(), is_disabled, messages, dead_letters);
}

/// The routes that are draining because a reload removed them.
#[derive(Debug)]
pub(crate) struct DrainingRoutes(Vec<DrainingRoute>);

#[derive(Debug)]
struct DrainingRoute {
    route: Arc<RouteHandle>,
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
        for draining in &self.0 {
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
        self.registry.forget_orphan(name);
        Some(Box::new(QueueStore::open(persistence, name)))
    }
}
