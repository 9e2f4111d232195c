//! The specification of a component of any adapter, which builds and reloads that component.

use std::any::Any;
use std::collections::HashSet;
use std::fmt;
use std::sync::Arc;

use super::AnyAdapter;
use crate::adapter::{
    Adapter, Component, ComponentContext, ComponentError, ComponentSpec, PreparedReload,
    ProbeResult, Reload, ReloadPlan, Reloadable, Task,
};
use crate::dyn_eq::DynEq;
use crate::engine::End;
use crate::{BoxFuture, RouteId};
#[cfg(feature = "cluster")]
use crate::{adapter::OpenedLog, cluster::LogSpec};

type Built = Result<(Arc<dyn Component>, Task), ComponentError>;
type Prepared = Result<Option<Box<dyn PreparedReload>>, ComponentError>;

/// A [`ComponentSpec`] of any adapter. Clones are cheap.
#[derive(Debug, Clone)]
pub struct AnySpec {
    /// The adapter that builds the component.
    pub adapter: AnyAdapter,
    /// The names of the component's brokers or listeners.
    pub instances: Vec<Arc<str>>,
    pub(super) typed: Arc<dyn DynSpec>,
}

impl AnySpec {
    /// Returns the name of the broker or listener, or the protocol if the adapter is shared.
    #[must_use]
    pub fn name(&self) -> &str {
        match &self.instances[..] {
            [name] if !self.adapter.shared => name,
            _ => self.adapter.protocol,
        }
    }

    /// Returns whether both configure the same component, possibly in different ways.
    #[must_use]
    pub fn is_same_component(&self, other: &Self) -> bool {
        self.adapter == other.adapter && self.name() == other.name()
    }

    /// Returns the typed specification if it belongs to adapter `A`.
    #[must_use]
    pub fn downcast<A: Adapter>(&self) -> Option<&ComponentSpec<A>> {
        (&*self.typed as &dyn Any).downcast_ref()
    }

    /// See [`ComponentSpec::routes`].
    #[must_use]
    pub fn routes(&self) -> Vec<RouteId> {
        self.typed.route_ids()
    }

    /// Returns a copy with only those sources and sinks for which `keep` returns true.
    #[must_use]
    pub fn with_ends(&self, keep: impl Fn(&RouteId, End) -> bool) -> Self {
        Self {
            typed: self.typed.with_ends(&keep),
            ..self.clone()
        }
    }

    /// See [`Adapter::max_memory`].
    #[must_use]
    pub fn max_memory(&self) -> u64 {
        self.typed.max_memory()
    }

    /// See [`Adapter::probe`].
    pub async fn probe(&self) -> Vec<ProbeResult> {
        self.typed.probe().await
    }

    /// See [`Adapter::open_log`].
    #[must_use]
    #[cfg(feature = "cluster")]
    pub fn open_log(&self, log: &LogSpec) -> Option<OpenedLog> {
        self.typed.open_log(log)
    }

    /// See [`Adapter::build`].
    ///
    /// # Errors
    /// Returns the adapter's error.
    pub async fn build(&self, cx: ComponentContext) -> Built {
        self.typed.build(cx).await
    }

    /// See [`Reloadable::plan_reload`]. `component` runs with this specification. One that the
    /// adapter has not built, such as a placeholder, restarts.
    ///
    /// # Panics
    /// Panics if `next` belongs to another adapter.
    pub fn plan_reload(
        &self,
        component: &dyn Component,
        next: &Self,
        recreated_routes: &mut HashSet<RouteId>,
    ) -> Reload {
        self.typed.plan_reload(component, next, recreated_routes)
    }

    /// See [`Reloadable::prepare_reload`], and [`plan_reload`](Self::plan_reload) for the arguments.
    ///
    /// # Errors
    /// Returns the component's error.
    pub async fn prepare_reload(
        &self,
        component: &dyn Component,
        next: &Self,
        recreated_routes: &mut HashSet<RouteId>,
        cx: ComponentContext,
    ) -> Prepared {
        let typed = &self.typed;
        typed
            .prepare_reload(component, next, recreated_routes, cx)
            .await
    }
}

impl PartialEq for AnySpec {
    fn eq(&self, other: &Self) -> bool {
        DynEq::dyn_eq(&*self.typed, &*other.typed)
    }
}

pub(super) trait DynSpec: DynEq + fmt::Debug + Send + Sync {
    fn route_ids(&self) -> Vec<RouteId>;
    fn with_ends(&self, keep: &dyn Fn(&RouteId, End) -> bool) -> Arc<dyn DynSpec>;
    fn max_memory(&self) -> u64;
    fn probe(&self) -> BoxFuture<'_, Vec<ProbeResult>>;
    #[cfg(feature = "cluster")]
    fn open_log(&self, log: &LogSpec) -> Option<OpenedLog>;
    fn build(&self, cx: ComponentContext) -> BoxFuture<'_, Built>;
    fn plan_reload(
        &self,
        component: &dyn Any,
        next: &AnySpec,
        recreated_routes: &mut HashSet<RouteId>,
    ) -> Reload;
    fn prepare_reload<'a>(
        &'a self,
        component: &'a dyn Component,
        next: &'a AnySpec,
        recreated_routes: &'a mut HashSet<RouteId>,
        cx: ComponentContext,
    ) -> BoxFuture<'a, Prepared>;
}

impl<A: Adapter> DynSpec for ComponentSpec<A> {
    fn route_ids(&self) -> Vec<RouteId> {
        self.routes().cloned().collect()
    }

    fn with_ends(&self, keep: &dyn Fn(&RouteId, End) -> bool) -> Arc<dyn DynSpec> {
        let mut spec = self.clone();
        spec.sources
            .retain(|source| keep(&source.spec.route.id, End::Source));
        spec.sinks
            .retain(|sink| keep(&sink.spec.route.id, End::Sink));
        Arc::new(spec)
    }

    fn max_memory(&self) -> u64 {
        A::max_memory(self)
    }

    fn probe(&self) -> BoxFuture<'_, Vec<ProbeResult>> {
        Box::pin(A::probe(self))
    }

    #[cfg(feature = "cluster")]
    fn open_log(&self, log: &LogSpec) -> Option<OpenedLog> {
        A::open_log(self, log)
    }

    fn build(&self, cx: ComponentContext) -> BoxFuture<'_, Built> {
        Box::pin(async move {
            let (component, task) = A::build(self, cx).await?;
            Ok((Arc::new(component) as Arc<dyn Component>, task))
        })
    }

    fn plan_reload(
        &self,
        component: &dyn Any,
        next: &AnySpec,
        recreated_routes: &mut HashSet<RouteId>,
    ) -> Reload {
        let Some(component) = component.downcast_ref::<A::Component>() else {
            return Reload::Restart;
        };
        component.plan_reload(&mut reload_plan(self, next, recreated_routes))
    }

    fn prepare_reload<'a>(
        &'a self,
        component: &'a dyn Component,
        next: &'a AnySpec,
        recreated_routes: &'a mut HashSet<RouteId>,
        cx: ComponentContext,
    ) -> BoxFuture<'a, Prepared> {
        let component = (component as &dyn Any).downcast_ref::<A::Component>();
        Box::pin(async move {
            let Some(component) = component else {
                return Ok(None);
            };
            let plan = reload_plan(self, next, recreated_routes);
            component.prepare_reload(&plan, cx).await
        })
    }
}

fn reload_plan<'a, A: Adapter>(
    current: &'a ComponentSpec<A>,
    next: &'a AnySpec,
    recreated_routes: &'a mut HashSet<RouteId>,
) -> ReloadPlan<'a, A> {
    ReloadPlan {
        current,
        next: next.downcast().expect("a component keeps its adapter"),
        recreated_routes,
    }
}
