//! Reloads: the routes of a new configuration are built beside the running ones, then swapped in.
//!
//! | The route is | What happens |
//! | --- | --- |
//! | unchanged | nothing |
//! | changed | its engine gets new settings and ends, and keeps its messages |
//! | removed | it has `drain_timeout` to deliver its messages, and is then closed |
//! | renamed | the same, and the route with the new name starts after that |
//!
//! Endpoints stay bound, so weida peers notice nothing.

use std::collections::{HashMap, HashSet};
use std::fmt;
use std::future::Future;
use std::pin::pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};
use weida_bridge::engine::Ends;
use weida_bridge::roster::Roster;
use weida_bridge::{
    Fabric, FabricError, Pressure, Refusal, RouteId, Scope, SinkHandle, SourceHandle, TurnedAway,
};
use weida_core::Filter;

use super::{BuildError, Builder, Entry, GatewayFabric, Table, Task, WeidaSide};
use crate::config::Config;
use crate::config::valid::{End, ForeignEnd, RouteConfig, WeidaEnd};
use crate::route::RouteHandle;

/// How long a removed route may take to spool the messages that it could not deliver.
const LAST_WRITES: Duration = Duration::from_secs(1);

/// Routes that can take the place of those in force. Dropped, it changes nothing.
pub struct Draft {
    fabric: Arc<GatewayFabric>,
    table: Arc<Table>,
    view: Arc<ConfiguredFabric>,
    tasks: Mutex<Vec<Task>>,
}

impl GatewayFabric {
    /// The routes of another configuration that can't be those of now: what is written about them is other, or what they stand on.
    #[must_use]
    pub fn others(&self, config: &Config) -> HashSet<RouteId> {
        let before = self.table.load();
        let names = config.weida_listeners().map(|(name, _)| name);
        // What is bound at a path is bound at each listener.
        let is_moved = !names.eq(before.sides.iter().map(|it| &it.name));
        let is_moved =
            |route: &RouteConfig| is_moved && matches!(route.weida(), Some(WeidaEnd::Bind { .. }));
        let is_other = |route: &&RouteConfig| {
            let known = before.route(&route.route.id);
            is_moved(route) || known.is_none_or(|(handle, _)| handle.config() != *route)
        };
        let others = config.routes.iter().filter(is_other);
        others.map(|it| it.route.id.clone()).collect()
    }

    /// Builds the routes of another configuration. All but the [`others`](Self::others), and those that are touched by a change
    /// elsewhere, are those of now.
    ///
    /// # Errors
    /// A path that the runtime does not take.
    pub fn prepare(
        self: &Arc<Self>,
        config: &Config,
        others: &HashSet<RouteId>,
    ) -> Result<Draft, BuildError> {
        let before = self.table.load_full();
        let sides = before.sides_of(config, |name, listen| {
            self.ground.side(config, name, listen)
        });
        let mut builder = Builder::new(&self.ground, &sides, Some(&before));
        for route in &config.routes {
            let old = before.route(&route.route.id);
            match old {
                Some((handle, entry)) if !others.contains(&route.route.id) => {
                    builder.keep(handle, entry);
                }
                Some(_) | None => builder.add(self.ground.handle(route))?,
            }
        }
        for ((name, listen), side) in config.weida_listeners().zip(&sides) {
            let is_new = before.sides.iter().all(|it| it.name != *name);
            if let Some(path) = listen.companion.as_ref().filter(|_| is_new) {
                builder.companion(name, side, path)?;
            }
        }
        let (table, tasks) = builder.finish();
        Ok(Draft {
            fabric: Arc::clone(self),
            view: ConfiguredFabric::new(self, &table),
            table: Arc::new(table),
            tasks: Mutex::new(tasks),
        })
    }
}

impl GatewayFabric {
    /// The routes in force, for an adapter that serves these and is replaced when they are.
    #[must_use]
    pub fn seam(self: &Arc<Self>) -> Arc<dyn Fabric> {
        ConfiguredFabric::new(self, &self.table.load())
    }
}

impl Draft {
    /// What adapters see of these routes before they are in force.
    #[must_use]
    pub fn fabric(&self) -> &dyn Fabric {
        &*self.view
    }

    /// The same for an adapter that comes with these routes and stays.
    #[must_use]
    pub fn seam(&self) -> Arc<dyn Fabric> {
        Arc::<ConfiguredFabric>::clone(&self.view)
    }

    /// The weida listeners, in file order.
    #[must_use]
    pub fn sides(&self) -> &[WeidaSide] {
        &self.table.sides
    }

    /// Whether the route goes on as it is.
    #[must_use]
    pub fn keeps(&self, id: &RouteId) -> bool {
        let before = self.fabric.table.load();
        let (before, after) = (before.route(id), self.table.route(id));
        before.is_some_and(|(_, old)| after.is_some_and(|(_, new)| Arc::ptr_eq(old, new)))
    }

    /// Puts the routes into force; says which ones have no successor.
    pub fn commit(self, config: &Config, sources: &mut Scope, dials: &mut Scope) -> Retired {
        let Self {
            fabric,
            table,
            tasks,
            ..
        } = self;
        for side in &table.sides {
            side.grants.renew(&config.grants);
        }
        let before = fabric.table.swap(Arc::clone(&table));
        let mut tasks = tasks.into_inner().unwrap_or_else(PoisonError::into_inner);
        tasks.extend(fabric.ground.activate(config, &table, Some(&before)));
        let mut retired = Retired::default();
        let mut retire = |handle: &Arc<RouteHandle>, old: &Arc<Entry>, is_gone| {
            let over = CancellationToken::new();
            let guard = over.clone().drop_guard();
            let work = retire(handle, old, config.gateway.drain_timeout);
            let successors = table.all().filter(|(new, _)| new.replaces(handle));
            let successors: Vec<_> = successors.map(|(new, _)| new.ends().clone()).collect();
            dials.spawn(async move {
                work.await;
                successors.iter().for_each(Ends::resume);
                drop(guard);
            });
            let handle = Arc::clone(handle);
            retired.0.push(Leaving {
                handle,
                is_gone,
                over,
            });
        };
        for (handle, old) in before.all() {
            match table.route(handle.id()) {
                Some((_, new)) if Arc::ptr_eq(old, new) => {}
                Some((next, new)) => {
                    old.reads.cancel();
                    if !Arc::ptr_eq(handle.shared(), next.shared()) {
                        retire(handle, old, false);
                    } else if !old.shares_connection(new) {
                        old.hang_up();
                    }
                }
                None => {
                    old.reads.cancel();
                    retire(handle, old, true);
                }
            }
        }
        before.leave_feedings(&table);
        for side in &before.sides {
            if table.sides.iter().all(|it| it.name != side.name) {
                side.gone.cancel();
            }
        }
        for task in tasks {
            task(sources, dials);
        }
        retired
    }
}

/// Routes that another configuration has not, or has as quite another one.
#[derive(Debug, Default)]
pub struct Retired(Vec<Leaving>);

#[derive(Debug)]
struct Leaving {
    handle: Arc<RouteHandle>,
    /// There is none of its name.
    is_gone: bool,
    /// Cancelled when it has nothing left on its way.
    over: CancellationToken,
}

impl Retired {
    /// Those that delivered to a broker or socket.
    fn toward<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a Leaving> {
        let there = self.0.iter();
        there.filter(move |it| is_at(&it.handle.config().to, name))
    }

    /// Whether everything that was under way to a broker is delivered elsewhere now: no route there ended.
    #[must_use]
    pub fn moved_from(&self, name: &str) -> bool {
        self.toward(name).next().is_none()
    }

    /// Stops what serves a broker or socket once the routes there have nothing left for it, or no time.
    pub fn then_stop(&self, name: &str, stop: &CancellationToken, adapters: &mut Scope) {
        let waits: Vec<_> = self.toward(name).map(|it| it.over.clone()).collect();
        if waits.is_empty() {
            stop.cancel();
            return;
        }
        // Meanwhile nothing more is read there.
        let gone = self.0.iter().filter(|it| it.is_gone);
        for it in gone.filter(|it| is_at(&it.handle.config().from, name)) {
            it.handle.ends().suspend();
        }
        let stop = stop.clone();
        adapters.spawn(async move {
            let all = async {
                for over in &waits {
                    over.cancelled().await;
                }
            };
            tokio::select! {
                () = all => stop.cancel(),
                // The process ends, or its successor waits no longer.
                () = stop.cancelled() => {}
            }
        });
    }
}

/// Whether an end of a route is the broker or socket of that name.
fn is_at(end: &End, name: &str) -> bool {
    end.foreign().and_then(ForeignEnd::opened) == Some(name)
}

/// Gives a removed route time to deliver its messages, and then closes it.
fn retire(
    handle: &Arc<RouteHandle>,
    entry: &Arc<Entry>,
    drain: Duration,
) -> impl Future<Output = ()> + Send + 'static {
    let (handle, entry) = (Arc::clone(handle), Arc::clone(entry));
    async move {
        let (engine, ends) = (handle.engine(), handle.ends());
        if timeout(drain, engine.finished()).await.is_ok() {
            info!(code = "RTE011", route = %handle.id(), "removed route has no messages left");
        } else if ends.is_active() {
            engine.drain();
            let _: Result<(), _> = timeout(LAST_WRITES, engine.finished()).await;
            let cut = engine.unfinished();
            warn!(code = "RTE010", route = %handle.id(), cut, "removed route did not drain in time, abandoning its remaining messages");
        }
        ends.close();
        let messages = engine.counters().spooled;
        let dead_letters = handle.letters().map_or(0, |letters| letters.held().0);
        if ends.is_active() && (messages > 0 || dead_letters > 0) {
            warn!(
                code = "RTE008",
                route = %handle.id(),
                messages,
                dead_letters,
                "store contains messages for a route that is not configured"
            );
        }
        entry.hang_up();
    }
}

/// Runs `work` until the process stops, or this part of it is `gone`.
pub(super) async fn unless<F>(
    gone: CancellationToken,
    stop: CancellationToken,
    work: impl FnOnce(CancellationToken) -> F,
) where
    F: Future<Output = ()>,
{
    let either = stop.child_token();
    let mut work = pin!(work(either.clone()));
    tokio::select! {
        () = &mut work => return,
        () = gone.cancelled() => either.cancel(),
    }
    work.await;
}

/// The fabric for adapters that are built for one configuration. It hands out that configuration's
/// ends, whichever is active.
#[derive(Debug)]
struct ConfiguredFabric {
    fabric: Arc<GatewayFabric>,
    ends: HashMap<RouteId, Ends>,
}

impl ConfiguredFabric {
    fn new(fabric: &Arc<GatewayFabric>, table: &Table) -> Arc<Self> {
        let routes = table.all();
        let ends = routes.map(|(handle, _)| (handle.id().clone(), handle.ends().clone()));
        Arc::new(Self {
            fabric: Arc::clone(fabric),
            ends: ends.collect(),
        })
    }

    fn ends(&self, route: &RouteId) -> Result<&Ends, FabricError> {
        self.ends.get(route).ok_or(FabricError::UnknownRoute)
    }
}

impl Fabric for ConfiguredFabric {
    fn source(&self, route: &RouteId) -> Result<SourceHandle, FabricError> {
        Ok(self.ends(route)?.source())
    }

    fn sink(&self, route: &RouteId) -> Result<SinkHandle, FabricError> {
        self.ends(route)?.sink().ok_or(FabricError::SinkTaken)
    }

    fn turned_away(&self, refused: &TurnedAway) {
        self.fabric.turned_away(refused);
    }

    fn roster(&self) -> Roster {
        self.fabric.roster()
    }

    fn pressure(&self) -> Pressure {
        self.fabric.pressure()
    }

    fn is_wanted(&self, route: &RouteId) -> bool {
        self.fabric.is_wanted(route)
    }

    fn want(&self, route: &RouteId, filters: &[Filter]) -> Result<(), Refusal> {
        self.fabric.want(route, filters)
    }
}

impl fmt::Debug for Draft {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Draft")
            .field("routes", &self.table.len())
            .finish_non_exhaustive()
    }
}
