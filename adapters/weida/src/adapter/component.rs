//! The component that runs the weida runtime and applies reloads to it.

use std::collections::HashSet;
use std::future::ready;
use std::panic::resume_unwind;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior, interval, timeout_at};
use tokio_util::sync::CancellationToken;
use tracing::{error, info, warn};
use weida::Trust;
use weida_engine::access::acl::AclRule;
use weida_engine::adapter::{
    BindRetry, ComponentError, Incident, Links, Peers, PreparedReload, Process, Reload, ReloadPlan,
    Reloadable, Task,
};
use weida_engine::config::{Bind, Limits, NamedPeer};
use weida_engine::metrics::MetricsScope;
use weida_engine::{BoxFuture, Component, ComponentContext, RouteId, RouteTable};

use super::{Spec, WeidaAdapter, paths};
use crate::listener::{Listener, max_message_bytes};
use crate::metrics::{RuntimeMetrics, peer_connections};
use crate::routes::{ActiveRoutes, RouteChanges};
use crate::runtime::{RuntimeContext, trust};
use crate::sites::Sites;

/// How long the task of a removed component may take to finish its last transfers.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(5);

/// Interval between checks for connections whose key is no longer trusted, or whose certificate has
/// expired, and between samples of the sites.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The handle to the weida runtime.
pub(crate) struct WeidaComponent(Arc<ComponentState>);

struct ComponentState {
    context: RuntimeContext,
    active: Mutex<ActiveConfig>,
    /// The tasks that the last reload created, until the component's main task spawns them.
    queued: Mutex<Vec<BoxFuture<'static, ()>>>,
    has_queued: Notify,
    metrics: RuntimeMetrics,
    /// The TCP ports. They stay open until the runtime has closed its connections.
    ports: Mutex<JoinSet<()>>,
    sites: Arc<Sites>,
    process: Arc<Process>,
    site_metrics: MetricsScope,
}

#[derive(Default)]
struct ActiveConfig {
    listeners: Vec<Listener>,
    routes: ActiveRoutes,
}

impl WeidaComponent {
    pub(crate) fn build(
        spec: &Spec,
        cx: &ComponentContext,
    ) -> Result<(Self, Task), ComponentError> {
        let shared = Arc::new(ComponentState {
            context: RuntimeContext::new(&spec.settings, cx)?,
            active: Mutex::default(),
            queued: Mutex::default(),
            has_queued: Notify::new(),
            metrics: RuntimeMetrics::new(&cx.metrics),
            ports: Mutex::default(),
            sites: cx.shared(),
            process: Arc::clone(&cx.process),
            site_metrics: cx.metrics.clone(),
        });
        // Apply the first configuration right away. No peer can observe it yet, because the
        // listeners open only when the task starts.
        let mut update =
            PreparedUpdate::prepare(&shared, spec, &spec.routes().cloned().collect(), cx)?;
        update.apply();
        shared.queue_tasks(update.tasks);

        *cx.shared::<Inspector>().0.lock() = Arc::downgrade(&shared);
        let component = Self(Arc::clone(&shared));
        let peers = cx.shared::<Peers>();
        let cx = cx.clone();
        let task = Task::after(async move {
            shared.open_listeners(&cx).await?;
            let weak = Arc::downgrade(&shared);
            peers.set(move || {
                let shared = weak.upgrade();
                shared.map_or_else(Vec::new, |shared| {
                    let link_filters = shared.active.lock().routes.link_filters();
                    peer_connections(&shared.context.runtime, &link_filters)
                })
            });
            Ok(Task::new(|shutdown| shared.run(shutdown)))
        });
        Ok((component, task))
    }
}

impl ComponentState {
    fn listeners(&self) -> Vec<Listener> {
        self.active.lock().listeners.clone()
    }

    async fn open_listeners(self: &Arc<Self>, cx: &ComponentContext) -> Result<(), ComponentError> {
        for listener in self.listeners() {
            if let Err(error) = self.open(&listener).await {
                let retry = cx.retry_bind(listener.name(), &error.to_reason());
                let opening = Arc::clone(self).open_later(listener, retry.ok_or(error)?);
                self.queued.lock().push(Box::pin(opening));
            }
        }
        Ok(())
    }

    /// Opens a listener once its address is available.
    async fn open_later(self: Arc<Self>, listener: Listener, retry: BindRetry) {
        tokio::select! {
            () = retry.run(|| self.open(&listener)) => {}
            () = listener.closed().cancelled() => {}
            () = self.context.stop_sources.cancelled() => {}
        }
    }

    async fn open(&self, listener: &Listener) -> Result<(), ComponentError> {
        if let Some(port) = listener.open(&self.context).await? {
            let mut ports = self.ports.lock();
            while ports.try_join_next().is_some() {}
            ports.spawn(port);
        }
        Ok(())
    }

    fn sample_links(&self) {
        let routes = &self.active.lock().routes;
        routes.divide_room();
        let messages = routes.site_messages();
        let security = &self.process.security;
        self.process.shared::<Peers>().set_links(Links {
            sites: self.sites.sample(&messages, security, &self.site_metrics),
            hubs: routes.hubs(),
            denied: self.sites.denials(),
            unknown: self.sites.unknown_keys(),
        });
        self.sites.set_hubs(routes.reachable_hubs());
    }

    fn disconnect_untrusted(&self) {
        let connections = self.context.runtime.disconnect_untrusted();
        if connections > 0 {
            info!(
                code = "WEI009",
                connections, "closed connections of peers that are no longer trusted"
            );
        }
    }

    fn queue_tasks(&self, tasks: Vec<BoxFuture<'static, ()>>) {
        self.active.lock().routes.commit();
        self.queued.lock().extend(tasks);
        self.has_queued.notify_one();
    }

    async fn run(self: Arc<Self>, shutdown: CancellationToken) -> Result<(), ComponentError> {
        let mut tasks = JoinSet::new();
        if let Some(store) = self.process.store.clone() {
            let sites = Arc::clone(&self.sites);
            let stop = self.context.stop_sources.clone();
            tasks.spawn(async move { sites.keep_in(&*store, &stop).await });
        }
        let mut checks = interval(CHECK_INTERVAL);
        checks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            for task in std::mem::take(&mut *self.queued.lock()) {
                tasks.spawn(task);
            }
            if shutdown.is_cancelled() {
                break;
            }
            tokio::select! {
                () = shutdown.cancelled() => {}
                () = self.has_queued.notified() => {}
                _ = checks.tick() => {
                    self.disconnect_untrusted();
                    self.sample_links();
                }
                Some(ended) = tasks.join_next() => {
                    if let Some(panic) = ended.err().and_then(|error| error.try_into_panic().ok()) {
                        resume_unwind(panic);
                    }
                }
            }
        }
        let context = &self.context;
        context.stop_sources.cancel();
        context.stop_sinks.cancel();
        self.active.lock().routes.release();
        let deadline = context.phases.deadline();
        let deadline = deadline.unwrap_or_else(|| Instant::now() + REMOVAL_TIMEOUT);
        let finished = async { while tasks.join_next().await.is_some() {} };
        let _: Result<(), _> = timeout_at(deadline, finished).await;
        let remaining = deadline.saturating_duration_since(Instant::now());
        let _: weida::Drained = context.runtime.clone().drain(remaining).await;
        self.ports.lock().abort_all();
        self.process.shared::<Peers>().set_links(Links::default());
        Ok(())
    }
}

impl Reloadable<WeidaAdapter> for WeidaComponent {
    fn plan_reload(&self, plan: &mut ReloadPlan<'_, WeidaAdapter>) -> Reload {
        // A path is bound on every listener, with that listener's size limit. So a route that binds
        // a path must be rebuilt if the listeners or their limits change.
        let listeners = |spec: &Spec, route_limit: Option<usize>| {
            let listeners = spec.instances.iter().map(|listener| {
                let limit = route_limit.map(|limit| limit.min(max_message_bytes(listener)));
                (Arc::clone(&listener.name), limit)
            });
            listeners.collect::<Vec<_>>()
        };
        let sources = plan
            .next
            .sources
            .iter()
            .filter(|source| source.config.path().is_some());
        let sources = sources.map(|source| (&source.spec.route, true));
        let sinks = plan
            .next
            .sinks
            .iter()
            .filter(|sink| sink.config.path().is_some());
        for (route, is_source) in sources.chain(sinks.map(|sink| (&sink.spec.route, false))) {
            let limit = is_source.then_some(route.max_message_bytes);
            if listeners(plan.current, limit) != listeners(plan.next, limit) {
                plan.recreated_routes.insert(route.id.clone());
            }
        }
        Reload::InPlace
    }

    async fn prepare_reload(
        &self,
        plan: &ReloadPlan<'_, WeidaAdapter>,
        cx: ComponentContext,
    ) -> Result<Option<Box<dyn PreparedReload>>, ComponentError> {
        check_restart_only_keys(plan.current, plan.next)?;
        let mut update = PreparedUpdate::prepare(&self.0, plan.next, plan.recreated_routes, &cx)?;
        update.closed_to_wildcards = paths::closed_to_wildcards(plan.current, plan.next);
        Ok(Some(Box::new(update)))
    }
}

impl Component for WeidaComponent {
    fn removed(&self, _routes_moved: bool, _next_routes: &[RouteId]) {
        self.0.context.stop_sources.cancel();
        let listeners = std::mem::take(&mut self.0.active.lock().listeners);
        self.0.queue_tasks(
            listeners
                .iter()
                .filter_map(|listener| listener.retire(&[]))
                .collect(),
        );
    }

    fn local_addresses(&self) -> Vec<(Arc<str>, Bind)> {
        self.0
            .listeners()
            .iter()
            .map(Listener::local_address)
            .collect()
    }

    fn incidents(&self) -> Vec<Incident> {
        let mut incidents = self.0.active.lock().routes.incidents(&self.0.sites);
        incidents.extend(self.0.sites.incidents());
        incidents
    }

    fn refresh_metrics(&self) {
        self.0.metrics.refresh(&self.0.context.runtime);
        self.0.active.lock().routes.refresh_metrics();
        self.0
            .listeners()
            .iter()
            .for_each(Listener::refresh_metrics);
    }
}

/// Gives tests access to the running listeners. Tests get this value from `Process::shared`.
#[derive(Debug, Default)]
pub struct Inspector(Mutex<Weak<ComponentState>>);

impl Inspector {
    /// Returns the paths and the socket of each open listener.
    #[must_use]
    pub fn listeners(&self) -> Vec<(weida::Listener, Arc<weida::Binding>)> {
        let shared = self.0.lock().upgrade();
        let listeners = shared.map_or_else(Vec::new, |shared| shared.listeners());
        listeners.iter().filter_map(Listener::inspect).collect()
    }
}

/// Rejects changes to the listener settings that require a restart, such as how peers are
/// authenticated.
fn check_restart_only_keys(current: &Spec, next: &Spec) -> Result<(), ComponentError> {
    let trusts_all = |spec: &Spec| spec.settings.identity.trust.is_empty();
    for new in &next.instances {
        let Some(old) = current.instances.iter().find(|old| old.name == new.name) else {
            continue;
        };
        let key = if old.options.require_client_identity != new.options.require_client_identity {
            format!("listener.{}.require_client_identity", new.name)
        } else if old.options.acl_query_path != new.options.acl_query_path {
            format!("listener.{}.acl_query_path", new.name)
        } else if trusts_all(current) != trusts_all(next) {
            let reason = "a running weida listener cannot start or stop accepting every key";
            return Err(ComponentError::needs_restart("identity.trust", reason));
        } else {
            continue;
        };
        return Err(ComponentError::needs_restart(
            key,
            "this key cannot change while the listener is running",
        ));
    }
    Ok(())
}

/// The next configuration of the component. Until it is applied, peers cannot observe it: no path
/// is registered yet, and its new sockets do not respond.
struct PreparedUpdate {
    shared: Arc<ComponentState>,
    listeners: Vec<Listener>,
    acl: Vec<AclRule>,
    peers: Vec<NamedPeer>,
    limits: Limits,
    trust: Trust,
    routes: RouteChanges,
    route_table: Arc<dyn RouteTable>,
    tasks: Vec<BoxFuture<'static, ()>>,
    /// The paths to which peers can no longer push by a wildcard.
    closed_to_wildcards: Vec<String>,
}

impl PreparedUpdate {
    fn prepare(
        shared: &Arc<ComponentState>,
        spec: &Spec,
        rebuilt_routes: &HashSet<RouteId>,
        cx: &ComponentContext,
    ) -> Result<Self, ComponentError> {
        let running = shared.listeners();
        let trusts_all = spec.settings.identity.trust.is_empty();
        let listeners = spec.instances.iter().map(|instance| {
            let old = running.iter().find(|old| *old.name() == *instance.name);
            Listener::prepare(instance, old, &shared.context, trusts_all, cx)
        });
        let listeners = listeners.collect::<Result<Vec<_>, _>>()?;
        Ok(Self {
            shared: Arc::clone(shared),
            listeners,
            acl: spec.acl.clone(),
            peers: spec.settings.peers.clone(),
            limits: spec.settings.limits.clone(),
            trust: trust(&spec.settings.identity),
            routes: RouteChanges::prepare(spec, rebuilt_routes, cx)?,
            route_table: Arc::clone(&cx.routes),
            tasks: Vec::new(),
            closed_to_wildcards: Vec::new(),
        })
    }

    /// Applies the new trust list, ACLs and routes. The new tasks are collected in `tasks`, but not
    /// spawned yet.
    ///
    /// The ACLs are applied before the paths are bound, because binding a publisher authorizes the
    /// subscriptions that are pending at its path.
    fn apply(&mut self) {
        let context = &self.shared.context;
        let tasks = &mut self.tasks;
        context.trust.update(self.trust.clone());
        // A gateway that lists the keys of its own hub must not lock out its sites by that.
        let sites = self.peers.iter().flat_map(NamedPeer::keys);
        context
            .client_trust
            .update(sites.fold(self.trust.clone(), Trust::and_pin));
        context.reloaded.notify_waiters();
        self.shared.sites.configure(&self.peers, &self.acl);
        for listener in &self.listeners {
            let published = self.routes.publish_paths();
            let shared = self.routes.shared_paths();
            listener.acl().set_shared_paths(shared, published);
            listener.configure(&self.acl, &self.peers, published);
            listener.access().reload(&self.limits);
            tasks.extend(listener.serve_acl_queries(context));
        }
        for path in &self.closed_to_wildcards {
            warn!(
                code = "WEI015",
                path,
                "peers with only `publish = [\"*\"]` can no longer push to this path; add it to \
                 `publish` in their ACL rule"
            );
        }
        let mut active = self.shared.active.lock();
        let changes = std::mem::take(&mut self.routes);
        active
            .routes
            .apply(changes, &*self.route_table, &self.listeners, context, tasks);
        let previous = std::mem::replace(&mut active.listeners, self.listeners.clone());
        tasks.extend(
            previous
                .iter()
                .filter_map(|old| old.retire(&self.listeners)),
        );
    }
}

impl PreparedReload for PreparedUpdate {
    fn before_routes(&mut self) -> BoxFuture<'_, ()> {
        self.apply();
        Box::pin(ready(()))
    }

    fn commit(self: Box<Self>) -> BoxFuture<'static, ()> {
        let Self {
            shared,
            listeners,
            tasks,
            ..
        } = *self;
        shared.queue_tasks(tasks);
        Box::pin(async move {
            for listener in listeners {
                if let Err(error) = shared.open(&listener).await {
                    error!(
                        code = "WEI008", name = listener.name(), err = %error,
                        "failed to apply a reload"
                    );
                }
            }
        })
    }
}
