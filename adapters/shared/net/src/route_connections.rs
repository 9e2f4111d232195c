//! The component of a broker whose routes have their own connections.
//!
//! The route ends that share a connection form a [`RouteGroup`], which has one task. While the
//! broker's table is unchanged, a reload replaces only the tasks of the groups that it changes.

mod supervisor;

use std::collections::{BTreeSet, HashMap, HashSet};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;
use tracing::{error_span, field};
use weida_engine::adapter::{
    Adapter, Component, ComponentContext, ComponentError, ComponentSpec, Incident, PreparedReload,
    Reload, ReloadPlan, Reloadable, RouteEndSpec, Task,
};
use weida_engine::{BoxFuture, RouteId};

pub use self::supervisor::RouteGroup;
use self::supervisor::{GroupTask, Supervisor, Update};
use crate::ServerPool;

/// The most reloads that wait while the component itself waits for the one that it replaces.
const MAX_QUEUED_UPDATES: usize = 16;

/// The state that all connections to one broker share, and the factory of their tasks.
pub trait BrokerClient<A: Adapter>: Send + Sync + 'static {
    /// Takes the handles of one group from `cx`, and returns its task, which may end before it is
    /// stopped. `spec` has only the ends of that group.
    ///
    /// A broker without routes has one empty group, which reports whether it can be reached.
    ///
    /// # Errors
    /// An error rejects the configuration.
    fn attach(
        &self,
        spec: &ComponentSpec<A>,
        cx: &ComponentContext,
    ) -> Result<Task, ComponentError>;

    /// Divides the route ends into groups. By default, each end is alone.
    fn groups(&self, spec: &ComponentSpec<A>) -> Vec<RouteGroup> {
        let sources = spec
            .sources
            .iter()
            .map(|end| RouteGroup::source(&end.spec.route.id));
        let sinks = spec
            .sinks
            .iter()
            .map(|end| RouteGroup::sink(&end.spec.route.id));
        sources.chain(sinks).collect()
    }

    /// Returns the pool that the groups share. A reload that changes them ends its backoff.
    fn pool(&self) -> Option<&ServerPool>;

    /// See [`Component::incidents`].
    fn incidents(&self) -> Vec<Incident> {
        Vec::new()
    }

    /// See [`Component::refresh_metrics`].
    fn refresh_metrics(&self) {}
}

/// The routes that the latest reload has removed. It is a [shared value](ComponentContext::shared).
#[derive(Debug, Default)]
pub struct RemovedRoutes(Mutex<HashMap<RouteId, CancellationToken>>);

impl RemovedRoutes {
    /// Replaces the routes. The token of each is cancelled when it no longer needs its sink.
    pub fn set(&self, routes: HashMap<RouteId, CancellationToken>) {
        *self.0.lock() = routes;
    }
}

/// The handle to the running connections of one broker.
pub struct RouteConnections<A: Adapter> {
    client: Box<dyn BrokerClient<A>>,
    updates: mpsc::Sender<Update>,
}

impl<A: Adapter> RouteConnections<A> {
    /// Builds the component. The task of a group is dropped `close_timeout` after it was stopped.
    ///
    /// # Errors
    /// Returns the error of [`BrokerClient::attach`].
    pub fn build(
        client: impl BrokerClient<A>,
        spec: &ComponentSpec<A>,
        cx: &ComponentContext,
        close_timeout: Duration,
    ) -> Result<(Self, Task), ComponentError> {
        let (updates, receiver) = mpsc::channel(MAX_QUEUED_UPDATES);
        let client = Box::new(client);
        let component = Self { client, updates };
        let first = component.update(spec, HashSet::new(), cx)?;
        let task = Task::new(move |shutdown| {
            Supervisor::new(&shutdown, close_timeout).run(first, receiver)
        });
        Ok((component, task))
    }

    fn groups(&self, spec: &ComponentSpec<A>) -> Vec<RouteGroup> {
        let mut groups = self.client.groups(spec);
        if groups.is_empty() {
            groups.push(RouteGroup::default());
        }
        groups
    }

    /// Returns the groups that a reload leaves running.
    fn kept_groups(&self, plan: &ReloadPlan<'_, A>) -> HashSet<RouteGroup> {
        let current: HashSet<_> = self.groups(plan.current).into_iter().collect();
        let is_recreated = |route: &RouteId| plan.recreated_routes.contains(route);
        let next = self.groups(plan.next);
        let same = next.iter().filter(|group| current.contains(*group));
        same.filter(|group| !group.routes().any(is_recreated))
            .cloned()
            .collect()
    }

    /// Builds the tasks of all groups that are not `kept`.
    fn update(
        &self,
        spec: &ComponentSpec<A>,
        kept: HashSet<RouteGroup>,
        cx: &ComponentContext,
    ) -> Result<Update, ComponentError> {
        let mut added = Vec::new();
        let mut part = spec.clone();
        let sources = positions(&spec.sources);
        let sinks = positions(&spec.sinks);
        for group in self.groups(spec) {
            if kept.contains(&group) {
                continue;
            }
            part.sources = select_ends(&spec.sources, &sources, &group.sources);
            part.sinks = select_ends(&spec.sinks, &sinks, &group.sinks);
            let route = match (&part.sources[..], &part.sinks[..]) {
                ([source], []) => Some(source.spec.route.name.clone()),
                ([], [sink]) => Some(sink.spec.route.name.clone()),
                _ => None,
            };
            let broker = &spec.instance().name;
            let span =
                error_span!(parent: None, "broker", %broker, route = route.map(field::display));
            let task = self.client.attach(&part, cx)?;
            added.push(GroupTask { group, task, span });
        }
        Ok(Update {
            kept,
            added,
            draining: HashMap::new(),
        })
    }
}

fn positions<T>(ends: &[RouteEndSpec<T>]) -> HashMap<&RouteId, usize> {
    ends.iter().map(|end| &end.spec.route.id).zip(0..).collect()
}

/// Returns the `ends` of these `routes`, in the order of `ends`.
fn select_ends<T: Clone>(
    ends: &[RouteEndSpec<T>],
    positions: &HashMap<&RouteId, usize>,
    routes: &[RouteId],
) -> Vec<RouteEndSpec<T>> {
    let selected = BTreeSet::from_iter(routes.iter().filter_map(|route| positions.get(route)));
    selected.into_iter().map(|at| ends[*at].clone()).collect()
}

/// Returns the routes whose end is new or different.
fn changed_ends<T: PartialEq>(
    current: &[RouteEndSpec<T>],
    next: &[RouteEndSpec<T>],
) -> Vec<RouteId> {
    let current: HashMap<_, _> = current
        .iter()
        .map(|end| (&end.spec.route.id, end))
        .collect();
    let changed = next
        .iter()
        .filter(|end| current.get(&end.spec.route.id) != Some(end));
    changed.map(|end| end.spec.route.id.clone()).collect()
}

impl<A: Adapter> Reloadable<A> for RouteConnections<A> {
    fn plan_reload(&self, plan: &mut ReloadPlan<'_, A>) -> Reload {
        if !plan.current.same_apart_from_routes(plan.next) {
            return Reload::Restart;
        }
        // `Adapter::validate` can change an end because of another route.
        let sources = changed_ends(&plan.current.sources, &plan.next.sources);
        let sinks = changed_ends(&plan.current.sinks, &plan.next.sinks);
        plan.recreated_routes
            .extend(sources.into_iter().chain(sinks));
        let kept = self.kept_groups(plan);
        for group in self.groups(plan.next) {
            if !kept.contains(&group) {
                plan.recreated_routes.extend(group.routes().cloned());
            }
        }
        Reload::InPlace
    }

    async fn prepare_reload(
        &self,
        plan: &ReloadPlan<'_, A>,
        cx: ComponentContext,
    ) -> Result<Option<Box<dyn PreparedReload>>, ComponentError> {
        if plan.is_unchanged() {
            return Ok(None);
        }
        Ok(Some(Box::new(PreparedUpdate {
            update: self.update(plan.next, self.kept_groups(plan), &cx)?,
            updates: self.updates.clone(),
            removed: cx.shared(),
            pool: self.client.pool().cloned(),
        })))
    }
}

impl<A: Adapter> Component for RouteConnections<A> {
    fn incidents(&self) -> Vec<Incident> {
        self.client.incidents()
    }

    fn refresh_metrics(&self) {
        self.client.refresh_metrics();
    }
}

impl<A: Adapter> fmt::Debug for RouteConnections<A> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RouteConnections").finish_non_exhaustive()
    }
}

struct PreparedUpdate {
    update: Update,
    updates: mpsc::Sender<Update>,
    removed: Arc<RemovedRoutes>,
    pool: Option<ServerPool>,
}

impl PreparedReload for PreparedUpdate {
    fn commit(mut self: Box<Self>) -> BoxFuture<'static, ()> {
        self.update.draining = self.removed.0.lock().clone();
        if let Some(pool) = &self.pool {
            pool.retry_now();
        }
        let Self {
            update, updates, ..
        } = *self;
        // Sending fails only after the component has stopped.
        Box::pin(async move { drop(updates.send(update).await) })
    }
}
