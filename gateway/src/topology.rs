//! Owns the running routes and components, and applies configurations to them.
//!
//! A component is a running listener or broker connection. Startup is treated as a reload from an
//! empty configuration. Both have two phases:
//!
//! ```text
//! ReloadPlanner::prepare    compare, build, bind      may fail, and changes nothing
//! Topology::commit          swap, stop, start         cannot fail, and waits for no peer
//! ```
//!
//! | In the next configuration, a component | Action |
//! | --- | --- |
//! | is new | It is built, and starts after the routes are active. |
//! | can apply the change in place | It keeps running, and applies the change during the commit. |
//! | needs a restart | It stops, and then its replacement starts. TCP sockets stay bound. |
//! | is removed | It stops once the removed routes have delivered their messages to it. |
//!
//! `docs/internals/design.md#startup-and-reload` explains the design.

mod component;
pub mod drain;
mod prepare;
mod sockets;

use std::collections::{BTreeMap, HashMap};
use std::fmt;
use std::future::{Future, pending};
use std::sync::Arc;

use futures_util::future::join_all;
use tokio::task::JoinError;
use tokio_util::sync::CancellationToken;
use weida_engine::TaskScope;
use weida_engine::adapter::{
    AnyAdapter, AnySpec, DrainPhases, InheritedSocket, Process, Reloads, RoleKind,
};
use weida_login::Credentials;

use self::component::{RunningComponent, TaskLifetime};
pub use self::prepare::{PrepareError, PreparedTopology, ReloadPlanner};
use self::sockets::ListenerSockets;
use crate::config::{Config, RouteConfig};
use crate::monitor::GatewayState;
use crate::route::registry::{DrainingRoutes, RouteRegistry, serves};
use crate::route::saved_values;
use crate::storage::Persistence;
use crate::telemetry::traces::Tracer;

/// The part of `limits.memory_high` for the values of expressions, and that for password checks.
const WORKING_MEMORY_DIVISOR: u64 = 4;

/// The process-wide resources that a topology needs.
#[derive(Debug)]
pub struct TopologyContext {
    /// The state that all components share.
    pub process: Arc<Process>,
    /// The state that the admin API reads. Each commit updates its routes and components.
    pub state: Arc<GatewayState>,
    /// The routes' data in the store. Without it, routes keep no spool and no dead letters.
    pub persistence: Option<Arc<Persistence>>,
    /// Records the spans of routes.
    pub tracer: Arc<Tracer>,
    /// The sockets inherited from the service manager, by listener name.
    pub inherited: BTreeMap<String, InheritedSocket>,
    /// Cancelled when a component's task exits without having been stopped.
    pub failed: CancellationToken,
}

/// The components and sockets of one configuration.
#[derive(Default)]
struct Generation {
    components: Vec<RunningComponent>,
    sockets: Arc<ListenerSockets>,
    /// `None` before the first commit.
    config: Option<Arc<Config>>,
}

/// The owner of all routes and components.
pub struct Topology {
    state: Arc<GatewayState>,
    pub(crate) routes: Arc<RouteRegistry>,
    active: Arc<Generation>,
    /// The components that have been signalled to stop and whose tasks may still be running.
    stopping: Vec<(AnySpec, TaskLifetime)>,
    /// The tasks of the components, except those that [stop last](stops_last).
    components: TaskScope,
    /// The tasks that run until the routes are closed: the routes themselves, and the components
    /// that stop last.
    background: TaskScope,
    failed: CancellationToken,
}

/// Returns whether an adapter serves the gateway's own weida endpoint. In a shutdown, its sources
/// stop before all other components and its sinks after them. See [`DrainPhases`].
fn stops_last(adapter: &AnyAdapter) -> bool {
    adapter.end_key.is_some()
}

/// Returns whether two components have the same role and name, even if their protocols differ.
fn has_same_name(one: &AnySpec, other: &AnySpec) -> bool {
    one.adapter.role == other.adapter.role && one.name() == other.name()
}

/// The components of one configuration by their names, which a listener and a broker can share.
struct ComponentsByName<'a>(HashMap<&'a str, Vec<&'a RunningComponent>>);

impl<'a> ComponentsByName<'a> {
    fn new(components: &'a [RunningComponent]) -> Self {
        let mut by_name = HashMap::<_, Vec<_>>::new();
        for component in components {
            by_name
                .entry(component.spec.name())
                .or_default()
                .push(component);
        }
        Self(by_name)
    }

    /// Returns the component that `spec` configures, possibly in another way.
    fn find(&self, spec: &AnySpec) -> Option<&'a RunningComponent> {
        let mut named = self.0.get(spec.name())?.iter().copied();
        named.find(|component| component.spec.is_same_component(spec))
    }
}

/// Keeps the keys of token issuers up to date, and disconnects clients whose login is no longer
/// valid.
async fn revoke_logins(process: Arc<Process>, stop: CancellationToken) {
    let credentials = process.shared::<Credentials>();
    tokio::select! {
        () = stop.cancelled() => {}
        never = credentials.run(&process.security) => match never {},
        never = Arc::clone(&process.security).run() => match never {},
    }
}

impl Topology {
    /// Creates a topology without routes and components. Reads only those settings of `config` that
    /// a reload cannot change.
    #[must_use]
    pub fn new(config: &Config, cx: TopologyContext) -> Self {
        let state = cx.state;
        state.set_client_registry(cx.process.client_registry.clone());
        state.set_pressure(cx.process.pressure.clone());
        state.set_peers(cx.process.shared());
        state.set_queues(cx.process.shared());
        let rejections = Arc::<GatewayState>::downgrade(&state);
        let routes = RouteRegistry::new(cx.process, rejections, cx.persistence, cx.tracer);
        state.set_registry(&routes);
        let credentials = routes.process().shared::<Credentials>();
        routes.process().security.set_authenticator(credentials);
        let scope = || {
            TaskScope::new(
                &CancellationToken::new(),
                config.gateway.drain_timeout.get(),
            )
        };
        Self {
            state,
            routes,
            active: Arc::new(Generation {
                sockets: Arc::new(ListenerSockets::inherit(cx.inherited)),
                ..Generation::default()
            }),
            stopping: Vec::new(),
            components: scope(),
            background: scope(),
            failed: cx.failed,
        }
    }

    /// Returns a planner that prepares the next configuration. The planner and its result are valid
    /// only until the next commit.
    #[must_use]
    pub fn planner(&self) -> ReloadPlanner {
        ReloadPlanner {
            routes: Arc::clone(&self.routes),
            active: Arc::clone(&self.active),
            metrics: self.state.metrics().clone(),
        }
    }

    /// Makes a prepared configuration the active one.
    ///
    /// # Cancel safety
    /// Dropping the future leaves the configuration half applied.
    pub async fn commit(&mut self, prepared: PreparedTopology) {
        let PreparedTopology {
            config,
            routes,
            mut components,
            mut updates,
            tasks,
            credentials,
            sockets,
            unchanged: _,
        } = prepared;
        if let Some(persistence) = self.routes.persistence() {
            persistence.store().set_max_bytes(config.store.max_bytes);
        }
        let working_bytes = config
            .memory
            .map_or(u64::MAX, |memory| memory.high / WORKING_MEMORY_DIVISOR);
        weida_expr::set_memory_limit(working_bytes);
        let logins = self.routes.process().shared::<Credentials>();
        logins.set_memory_limit(working_bytes);
        if self.active.config.is_none() {
            self.restore_pauses().await;
            saved_values::restore(&config, routes.all()).await;
        }
        self.routes.carry_pauses(&routes).await;
        if self.active.config.is_none() {
            self.routes.resume_moves(&routes).await;
        }
        join_all(updates.iter_mut().map(|update| update.before_routes())).await;

        // There is no await from here until the replaced components are signalled to stop, so that
        // they do not serve the new routes under their old ACLs.
        let process = Arc::clone(self.routes.process());
        process.shared::<Credentials>().commit(credentials);
        process.security.set_limits(&config.settings.limits);
        let draining = self.routes.activate(&config, routes, &mut self.background);
        self.stop_replaced(&config, &components, &draining);
        sockets.commit(&self.active.sockets, self.active.config.as_deref(), &config);

        join_all(updates.into_iter().map(|update| update.commit())).await;
        for (index, task) in tasks {
            let component = &mut components[index];
            let mut stopping = self.stopping.iter();
            let predecessor = stopping.rfind(|(old, _)| has_same_name(old, &component.spec));
            let predecessor = predecessor.map(|(.., lifetime)| lifetime.clone());
            let scope = if stops_last(&component.spec.adapter) {
                &mut self.background
            } else {
                &mut self.components
            };
            component.start(task, predecessor, scope, self.failed.clone());
        }

        match self.active.config {
            Some(_) => process.security.recheck(),
            None => self.spawn_until_drain(|stop| revoke_logins(process, stop)),
        }

        for route in self.routes.active().all() {
            route.stats().record_intervention();
        }
        self.state.set_routes(self.routes.active().all().to_vec());
        self.state.configure(&config);
        self.state
            .set_components(components.iter().map(RunningComponent::entry).collect());
        self.active = Arc::new(Generation {
            components,
            sockets,
            config: Some(config),
        });
    }

    /// Reads the pauses of the last run, and keeps their row up to date from now on.
    async fn restore_pauses(&mut self) {
        let routes = Arc::clone(&self.routes);
        routes.pauses().load().await;
        self.spawn_until_drain(|stop| async move {
            let saving = routes.pauses().save_changes();
            stop.run_until_cancelled(saving).await;
        });
    }

    /// Stops the active components that are not among `next`.
    fn stop_replaced(
        &mut self,
        config: &Config,
        next: &[RunningComponent],
        draining: &DrainingRoutes,
    ) {
        let active = self.active.config.as_ref();
        let acl_changed = active.is_some_and(|active| active.acl != config.acl);
        self.stopping.retain(|(.., lifetime)| !lifetime.has_ended());
        let successors = ComponentsByName::new(next);
        let next_routes = Vec::from_iter(config.routes.iter().map(|route| route.route.id.clone()));
        for old in &self.active.components {
            match successors.find(&old.spec) {
                Some(new) if Arc::ptr_eq(&new.handle, &old.handle) => continue,
                Some(_) => {}
                None => {
                    let routes_moved = !draining.any_delivers_to(&old.spec);
                    old.handle.removed(routes_moved, &next_routes);
                }
            }
            let feeds_active_route = |route: &RouteConfig| {
                route
                    .from
                    .as_ref()
                    .is_some_and(|from| serves(&old.spec, from))
            };
            if acl_changed
                && old.spec.adapter.role == RoleKind::Listener
                && config.routes.iter().any(feeds_active_route)
            {
                // Its clients must not keep publishing under the old ACL while routes drain.
                old.lifetime.stop.cancel();
            } else {
                draining.stop_after(&old.spec, &old.lifetime.stop, &mut self.components);
            }
            self.stopping.push((old.spec.clone(), old.lifetime.clone()));
        }
    }

    /// Spawns a task and passes it a token that is cancelled when a shutdown stops the sources.
    pub(crate) fn spawn_until_drain<F>(&mut self, task: impl FnOnce(CancellationToken) -> F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let phases = self.routes.process().shared::<DrainPhases>();
        self.background.spawn(task(phases.sources_token()));
    }

    /// Fetches the keys of token issuers again in the background.
    pub(crate) fn refresh_token_keys(&self) {
        self.routes.process().shared::<Credentials>().refresh_keys();
    }

    /// Tells the components that an operator has run a reload.
    pub(crate) fn record_reload(&self) {
        self.routes.process().shared::<Reloads>().record();
    }

    /// Returns the names of the inherited sockets that no listener has taken.
    pub(crate) fn unused_sockets(&self) -> Vec<String> {
        self.active.sockets.unused()
    }

    /// Waits until a task panics.
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    pub(crate) async fn wait_for_panic(&mut self) -> JoinError {
        loop {
            let ended = tokio::select! {
                Some(ended) = self.components.join_next() => ended,
                Some(ended) = self.background.join_next() => ended,
                else => pending().await,
            };
            if let Some(error) = ended.err().filter(JoinError::is_panic) {
                return error;
            }
        }
    }
}

impl fmt::Debug for Topology {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Topology")
            .field("components", &self.active.components.len())
            .finish_non_exhaustive()
    }
}
