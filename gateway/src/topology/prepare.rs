//! The first phase of a reload, which builds the next configuration while the active one keeps
//! running.
//!
//! A route is *rebuilt* if it gets new source and sink handles. Its engine and its messages are
//! kept.

use std::collections::HashSet;
use std::fmt;
use std::sync::Arc;

use tokio::runtime::Handle;
use weida_engine::RouteId;
use weida_engine::adapter::status::BrokerStatus;
use weida_engine::adapter::{
    AnySpec, Component, ComponentContext, ComponentError, PreparedReload, Reload, RoleKind, Task,
};
use weida_engine::config::{Diagnostic, Diagnostics, Location};
use weida_engine::metrics::MetricsScope;
use weida_login::{Credentials, PreparedCredentials};

use super::component::{RunningComponent, TaskLifetime, Unbuilt, log_failure_to_open};
use super::sockets::{ListenerSockets, check_unix_paths};
use super::{ComponentsByName, Generation, has_same_name};
use crate::config::{CANNOT_APPLY_CODE, Config, UnchangedTables};
use crate::route::registry::{RouteRegistry, RouteSet};
use crate::storage::addresses::BrokerAddresses;

/// Prepares the configuration that replaces the active one.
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
    /// The prepared changes of the components that keep running.
    pub(super) updates: Vec<Box<dyn PreparedReload>>,
    /// The tasks of the components that must be started, each with its index in `components`.
    pub(super) tasks: Vec<(usize, Task)>,
    pub(super) credentials: PreparedCredentials,
    pub(super) sockets: Arc<ListenerSockets>,
    /// At startup, the tables that have run before. If their component fails, it is left out.
    pub(super) unchanged: UnchangedTables,
}

/// The reason why a valid configuration cannot run.
#[derive(Debug)]
pub struct PrepareError {
    /// The component that failed. `None` if reading a password file failed.
    component: Option<Box<AnySpec>>,
    error: ComponentError,
}

/// The action that a reload takes for one component of the next configuration.
#[derive(Clone, Copy)]
enum Action<'a> {
    /// Build a new component. Holds the component that it replaces, if any.
    Build(Option<&'a RunningComponent>),
    /// Keep this component running, and apply the change in place.
    Update(&'a RunningComponent),
    /// Leave this component out of service. It failed to open, and its retry has failed too.
    Skip(&'a RunningComponent),
}

impl ReloadPlanner {
    /// Returns whether a component has failed to open.
    pub(crate) fn has_failed_components(&self) -> bool {
        let mut components = self.active.components.iter();
        components.any(|component| component.lifetime.failed_to_open())
    }

    /// Builds everything that `config` needs, and retries the components that failed to open
    /// earlier. This blocks, and must run on a blocking thread of the runtime.
    ///
    /// # Errors
    /// Fails if a component rejects its change, or cannot read a file or bind an address.
    pub fn prepare(&self, config: &Arc<Config>) -> Result<PreparedTopology, PrepareError> {
        let failed = self.active.components.iter();
        let failed = failed.filter(|component| component.lifetime.failed_to_open());
        let mut retried: Vec<_> = failed.map(|component| &component.spec).collect();
        retried.retain(|spec| config.missing_secret(spec).is_none());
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

    /// Fails if the retry of a failed component cannot succeed. Checking this first avoids
    /// rebuilding its routes for nothing.
    fn check_retries(&self, config: &Config, retried: &[&AnySpec]) -> Result<(), PrepareError> {
        let mut unchanged = config
            .components
            .iter()
            .filter(|spec| retried.contains(spec));
        unchanged.try_for_each(|spec| {
            check_unix_paths(spec, config, None).map_err(|error| PrepareError::new(spec, error))
        })
    }

    /// Chooses the action for each component, and returns the actions with the routes to rebuild.
    ///
    /// A new component needs new handles for all of its routes. That can force the component at the
    /// other end of such a route to restart, so this repeats until the set of routes stops growing.
    fn plan(&self, config: &Config, retried: &[&AnySpec]) -> (Vec<Action<'_>>, HashSet<RouteId>) {
        let mut rebuilt_routes = self.routes.active().changed(config);
        let running = ComponentsByName::new(&self.active.components);
        let initial_action = |spec: &AnySpec| match running.find(spec) {
            Some(old) if !old.lifetime.failed_to_open() => Action::Update(old),
            Some(old) if old.spec == *spec && !retried.contains(&spec) => Action::Skip(old),
            old => Action::Build(old),
        };
        let mut actions: Vec<_> = config.components.iter().map(initial_action).collect();
        loop {
            let previous_count = rebuilt_routes.len();
            for (spec, action) in config.components.iter().zip(&mut actions) {
                match *action {
                    Action::Update(old) => {
                        let reload = old
                            .spec
                            .plan_reload(&*old.handle, spec, &mut rebuilt_routes);
                        if reload == Reload::Restart {
                            *action = Action::Build(Some(old));
                        }
                    }
                    // A skipped component gets new handles when it is retried.
                    Action::Skip(_) | Action::Build(_) => {}
                }
                if matches!(action, Action::Build(_)) {
                    rebuilt_routes.extend(spec.routes());
                }
            }
            if rebuilt_routes.len() == previous_count {
                return (actions, rebuilt_routes);
            }
        }
    }

    async fn build(
        &self,
        config: &Arc<Config>,
        retried: &[&AnySpec],
    ) -> Result<PreparedTopology, PrepareError> {
        let (actions, mut rebuilt_routes) = self.plan(config, retried);
        let credentials = self.routes.process().shared::<Credentials>();
        let is_startup = self.active.config.is_none();
        let unchanged = if is_startup {
            config.unchanged_tables()
        } else {
            UnchangedTables::default()
        };
        let credentials = if is_startup && !config.unavailable.is_empty() {
            credentials.prepare_lenient(&config.credentials)
        } else {
            credentials.prepare(&config.credentials)
        };
        let mut prepared = PreparedTopology {
            unchanged,
            config: Arc::clone(config),
            routes: self.routes.prepare(config, &rebuilt_routes),
            components: Vec::new(),
            updates: Vec::new(),
            tasks: Vec::new(),
            credentials: credentials.map_err(PrepareError::without_component)?,
            sockets: Arc::new(ListenerSockets::successor_of(&self.active.sockets)),
        };
        for (spec, action) in config.components.iter().zip(actions) {
            let added = self
                .add_component(&mut prepared, spec, action, &mut rebuilt_routes)
                .await;
            added.map_err(|error| PrepareError::new(spec, error))?;
        }
        Ok(prepared)
    }

    async fn add_component(
        &self,
        prepared: &mut PreparedTopology,
        spec: &AnySpec,
        action: Action<'_>,
        rebuilt_routes: &mut HashSet<RouteId>,
    ) -> Result<(), ComponentError> {
        let (metrics, status) = match action {
            Action::Build(Some(old)) | Action::Update(old) | Action::Skip(old) => {
                (old.metrics.clone(), old.status.clone())
            }
            // A broker whose protocol changes keeps its status and metrics.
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
        let cx = ComponentContext {
            routes: self.routes.component_routes(&prepared.routes),
            process: Arc::clone(self.routes.process()),
            sockets: Arc::<ListenerSockets>::clone(&prepared.sockets),
            metrics: metrics.clone(),
            status: status.clone(),
            is_startup: self.active.config.is_none(),
        };
        let (handle, lifetime) = match action {
            Action::Skip(old) => (Arc::clone(&old.handle), old.lifetime.clone()),
            Action::Update(old) => {
                let update = old
                    .spec
                    .prepare_reload(&*old.handle, spec, rebuilt_routes, cx);
                prepared.updates.extend(update.await?);
                (Arc::clone(&old.handle), old.lifetime.clone())
            }
            Action::Build(old) => {
                // Skip this check at startup, where opening the socket reports the same error.
                if let Some(active) = &self.active.config {
                    let is_open = old.is_some_and(|old| !old.lifetime.failed_to_open());
                    check_unix_paths(spec, &prepared.config, is_open.then_some(active))?;
                }
                let lifetime = TaskLifetime::default();
                let missing_secret = prepared.config.missing_secret(spec);
                let secret_error = missing_secret.map(|lack| ComponentError::new(&lack.message));
                let lacks_secret = secret_error.is_some();
                let built = match secret_error {
                    Some(error) => Err(error),
                    None => spec.build(cx).await,
                };
                let handle: Arc<dyn Component> = match built {
                    Ok((handle, task)) => {
                        prepared.tasks.push((prepared.components.len(), task));
                        handle
                    }
                    Err(error) if lacks_secret || prepared.may_start_without(spec, &error) => {
                        lifetime.fail_to_open(spec.name(), &error);
                        Arc::new(Unbuilt::new(&status, &error))
                    }
                    Err(error) => return Err(error),
                };
                (handle, lifetime)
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
    fn may_start_without(&self, component: &AnySpec, error: &ComponentError) -> bool {
        self.unchanged.contains_component(component) && !error.stops_start
    }

    /// Returns whether committing would start a component.
    pub(crate) const fn starts_components(&self) -> bool {
        !self.tasks.is_empty()
    }

    /// Lets each broker start at the address that it used in the last run.
    pub(crate) fn restore_addresses(&self, addresses: &BrokerAddresses) {
        for component in &self.components {
            if component.spec.adapter.role == RoleKind::Broker
                && let Some(address) = addresses.get(component.spec.name())
            {
                component.status.restore_preferred_address(address.clone());
            }
        }
    }

    /// Opens the components before the commit. Only for startup, where no component has to wait for
    /// one that it replaces.
    ///
    /// # Errors
    /// Returns the error of the first component that cannot open, unless it has run before.
    pub async fn open(&mut self) -> Result<(), PrepareError> {
        for (index, task) in std::mem::take(&mut self.tasks) {
            let RunningComponent { spec, lifetime, .. } = &self.components[index];
            match task.open().await {
                Ok(task) => self.tasks.push((index, task)),
                Err(error) if self.may_start_without(spec, &error) => {
                    lifetime.fail_to_open(spec.name(), &error);
                }
                Err(error) => return Err(PrepareError::new(spec, error)),
            }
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

    fn without_component(error: impl Into<ComponentError>) -> Self {
        Self {
            component: None,
            error: error.into(),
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
                let route = routes.find(|route| route.route.name.as_str() == name)?;
                return Some(route.location(parts.next()));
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
