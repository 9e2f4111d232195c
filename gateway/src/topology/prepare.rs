//! The first phase of a reload, which builds the next configuration beside the active one.

use std::collections::HashSet;
use std::fmt;
use std::sync::Arc;

use tokio::runtime::Handle;
use weida_bridge::RouteId;
use weida_bridge::adapter::{
    AnySpec, ComponentContext, ComponentError, PreparedReload, Reload, RoleKind, Task,
};
use weida_bridge::config::{Diagnostic, Diagnostics, Location};
use weida_bridge::metrics::MetricsScope;
use weida_bridge::status::BrokerStatus;

use super::component::{RunningComponent, TaskLifetime, log_failure_to_open};
use super::logins::PreparedLogins;
use super::routes::{RouteRegistry, RouteSet};
use super::sockets::{ListenerSockets, check_unix_paths};
use super::{Generation, has_same_name};
use crate::config::{CANNOT_APPLY_CODE, Config};

/// Prepares the successor of one configuration.
pub struct ReloadPlanner {
    pub(super) routes: Arc<RouteRegistry>,
    pub(super) active: Arc<Generation>,
    pub(super) metrics: MetricsScope,
}

/// A configuration that is ready to be committed. Dropping it changes nothing.
pub struct PreparedTopology {
    pub(super) config: Arc<Config>,
    pub(super) routes: Arc<RouteSet>,
    pub(super) components: Vec<RunningComponent>,
    /// The changes of the components that keep running.
    pub(super) updates: Vec<Box<dyn PreparedReload>>,
    /// The tasks of the other components, with their positions in `components`.
    pub(super) tasks: Vec<(usize, Task)>,
    pub(super) logins: PreparedLogins,
    pub(super) sockets: Arc<ListenerSockets>,
}

/// The reason why a valid configuration cannot run.
#[derive(Debug)]
pub struct PrepareError {
    /// The component that failed, unless a password file did.
    component: Option<Box<AnySpec>>,
    error: ComponentError,
}

/// The action that a reload takes for one component of the next configuration.
#[derive(Clone, Copy)]
enum Action<'a> {
    /// It is built, as the successor of this component if there is one.
    Build(Option<&'a RunningComponent>),
    /// It follows the change in place.
    Update(&'a RunningComponent),
    /// It has failed to open, and stays out of service.
    Skip(&'a RunningComponent),
}

impl ReloadPlanner {
    /// Returns whether the active routes and components are those of `config`.
    pub(crate) fn is_active(&self, config: &Config) -> bool {
        self.active.config.as_ref().is_some_and(|active| {
            active.routes == config.routes && active.components == config.components
        })
    }

    /// Returns whether a component has failed to open.
    pub(crate) fn has_failed_components(&self) -> bool {
        let mut components = self.active.components.iter();
        components.any(|component| component.lifetime.failed_to_open())
    }

    /// Builds everything that `config` needs, and tries again to build the components that have
    /// failed to open. This blocks, and must run on a blocking thread of the runtime.
    ///
    /// # Errors
    /// Fails if a component rejects its change, or cannot get a file or an address.
    pub fn prepare(&self, config: &Arc<Config>) -> Result<PreparedTopology, PrepareError> {
        let failed = self.active.components.iter();
        let failed = failed.filter(|component| component.lifetime.failed_to_open());
        let mut retried: Vec<_> = failed.map(|component| &component.spec).collect();
        loop {
            let prepared = self
                .check_retries(config, &retried)
                .and_then(|()| Handle::current().block_on(Box::pin(self.build(config, &retried))));
            let error = match prepared {
                Ok(prepared) => return Ok(prepared),
                Err(error) => error,
            };
            // A component that was already out of service must not block other changes.
            let is_cause = |spec: &&AnySpec| error.component.as_deref() == Some(*spec);
            let Some(index) = retried.iter().position(is_cause) else {
                return Err(error);
            };
            log_failure_to_open(retried.swap_remove(index).name(), &error.error);
        }
    }

    /// Fails early for a retry that cannot succeed, before it renews any route.
    fn check_retries(&self, config: &Config, retried: &[&AnySpec]) -> Result<(), PrepareError> {
        let mut unchanged = config
            .components
            .iter()
            .filter(|spec| retried.contains(spec));
        unchanged.try_for_each(|spec| {
            check_unix_paths(spec, config, None).map_err(|error| PrepareError::new(spec, error))
        })
    }

    /// Chooses the action for each component, and returns the routes that get new handles.
    ///
    /// A new component needs new handles for all of its routes. That can restart the components at
    /// their other ends, and so on.
    fn plan(&self, config: &Config, retried: &[&AnySpec]) -> (Vec<Action<'_>>, HashSet<RouteId>) {
        let mut renewed = self.routes.active().changed(config);
        let first_action = |spec: &AnySpec| {
            let mut running = self.active.components.iter();
            match running.find(|old| old.spec.is_same_component(spec)) {
                Some(old) if !old.lifetime.failed_to_open() => Action::Update(old),
                Some(old) if old.spec == *spec && !retried.contains(&spec) => Action::Skip(old),
                old => Action::Build(old),
            }
        };
        let mut actions: Vec<_> = config.components.iter().map(first_action).collect();
        loop {
            let known = renewed.len();
            for (spec, action) in config.components.iter().zip(&mut actions) {
                match *action {
                    Action::Update(old) => {
                        let reload = old.handle.plan_reload(&old.spec, spec, &mut renewed);
                        if reload == Reload::Restart {
                            *action = Action::Build(Some(old));
                        }
                    }
                    // It gets new handles when it is retried.
                    Action::Skip(_) | Action::Build(_) => {}
                }
                if matches!(action, Action::Build(_)) {
                    renewed.extend(spec.routes());
                }
            }
            if renewed.len() == known {
                return (actions, renewed);
            }
        }
    }

    async fn build(
        &self,
        config: &Arc<Config>,
        retried: &[&AnySpec],
    ) -> Result<PreparedTopology, PrepareError> {
        let (actions, mut renewed) = self.plan(config, retried);
        let logins = self.active.logins.prepare(config);
        let mut prepared = PreparedTopology {
            config: Arc::clone(config),
            routes: self.routes.prepare(config, &renewed),
            components: Vec::new(),
            updates: Vec::new(),
            tasks: Vec::new(),
            logins: logins.map_err(|error| PrepareError {
                component: None,
                error,
            })?,
            sockets: Arc::new(ListenerSockets::after(&self.active.sockets)),
        };
        for (spec, action) in config.components.iter().zip(actions) {
            let added = self.add(&mut prepared, spec, action, &mut renewed).await;
            added.map_err(|error| PrepareError::new(spec, error))?;
        }
        Ok(prepared)
    }

    async fn add(
        &self,
        prepared: &mut PreparedTopology,
        spec: &AnySpec,
        action: Action<'_>,
        renewed: &mut HashSet<RouteId>,
    ) -> Result<(), ComponentError> {
        let (metrics, status) = match action {
            Action::Build(Some(old)) | Action::Update(old) | Action::Skip(old) => {
                (old.metrics.clone(), old.status.clone())
            }
            // A broker that changes its protocol keeps its status and series.
            Action::Build(None) => {
                let mut active = self.active.components.iter();
                active
                    .find(|old| has_same_name(&old.spec, spec))
                    .map_or_else(
                        || self.new_metrics(spec),
                        |old| (old.metrics.clone(), old.status.clone()),
                    )
            }
        };
        let is_startup = self.active.config.is_none();
        let cx = ComponentContext {
            routes: self.routes.view(&prepared.routes, is_startup),
            process: Arc::clone(self.routes.process()),
            sockets: Arc::<ListenerSockets>::clone(&prepared.sockets),
            logins: prepared.logins.for_component(spec, &prepared.config),
            metrics: metrics.clone(),
            status: status.clone(),
        };
        let (handle, lifetime) = match action {
            Action::Skip(old) => (Arc::clone(&old.handle), old.lifetime.clone()),
            Action::Update(old) => {
                let update = old.handle.prepare_reload(&old.spec, spec, renewed, cx);
                prepared.updates.extend(update.await?);
                (Arc::clone(&old.handle), old.lifetime.clone())
            }
            Action::Build(old) => {
                // At startup, opening the socket reports the same error.
                if let Some(active) = &self.active.config {
                    let is_open = old.is_some_and(|old| !old.lifetime.failed_to_open());
                    check_unix_paths(spec, &prepared.config, is_open.then_some(active))?;
                }
                let (handle, task) = spec.build(cx).await?;
                prepared.tasks.push((prepared.components.len(), task));
                (handle, TaskLifetime::default())
            }
        };
        prepared.components.push(RunningComponent {
            spec: spec.clone(),
            handle,
            metrics,
            status,
            lifetime,
        });
        Ok(())
    }

    fn new_metrics(&self, spec: &AnySpec) -> (MetricsScope, BrokerStatus) {
        let metrics = self.metrics.child();
        let status = match spec.adapter.role {
            RoleKind::Broker => BrokerStatus::new(&metrics.with_label("broker", spec.name())),
            RoleKind::Listener => BrokerStatus::default(),
        };
        (metrics, status)
    }
}

impl PreparedTopology {
    /// Returns whether committing would start a component.
    pub(crate) const fn starts_components(&self) -> bool {
        !self.tasks.is_empty()
    }

    /// Opens the components before the commit. This is for startup, where none has a predecessor.
    ///
    /// # Errors
    /// Returns the error of the first component that cannot open.
    pub async fn open(&mut self) -> Result<(), PrepareError> {
        for (index, task) in std::mem::take(&mut self.tasks) {
            let opened = task.open().await;
            let spec = &self.components[index].spec;
            let task = opened.map_err(|error| PrepareError::new(spec, error))?;
            self.tasks.push((index, task));
        }
        Ok(())
    }
}

impl PrepareError {
    fn new(component: &AnySpec, error: ComponentError) -> Self {
        Self {
            component: Some(Box::new(component.clone())),
            error,
        }
    }

    /// Returns the error as a diagnostic about `config`.
    pub(crate) fn diagnostics(&self, config: &Config) -> Vec<Diagnostic> {
        let error = &self.error;
        let code = if error.needs_restart {
            "E090"
        } else {
            CANNOT_APPLY_CODE
        };
        let help = "fix this and reload again; the previous configuration remains active";
        let help = error.help.as_deref().unwrap_or(help);
        let mut out = Diagnostics::default();
        out.error(
            code,
            self.location(config).unwrap_or_default(),
            &error.message,
            help,
        );
        let mut diagnostics = out.entries().to_vec();
        for diagnostic in diagnostics.iter_mut().filter(|entry| entry.path.is_empty()) {
            diagnostic.path = error.key.clone().unwrap_or_default();
        }
        diagnostics
    }

    fn location(&self, config: &Config) -> Option<Location> {
        let Some(key) = &self.error.key else {
            let name = self.component.as_ref()?.instances.first()?;
            return Some(config.instance(name)?.section.location());
        };
        let mut parts = key.splitn(3, '.');
        let section = match (parts.next()?, parts.next()?) {
            ("listener" | "broker", name) => &config.instance(name)?.section,
            ("route", name) => {
                let mut routes = config.routes.iter();
                &routes
                    .find(|route| route.route.id.as_str() == name)?
                    .section
            }
            _ => return None,
        };
        Some(
            parts
                .next()
                .map_or_else(|| section.location(), |key| section.key(key)),
        )
    }
}

impl fmt::Display for PrepareError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.component.as_ref().filter(|spec| !spec.adapter.shared) {
            Some(spec) => write!(f, "{}: {}", spec.name(), self.error),
            None => self.error.fmt(f),
        }
    }
}

impl fmt::Debug for ReloadPlanner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Planner").finish_non_exhaustive()
    }
}

impl fmt::Debug for PreparedTopology {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Prepared")
            .field("components", &self.components.len())
            .field("tasks", &self.tasks.len())
            .finish_non_exhaustive()
    }
}
