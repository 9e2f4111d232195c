//! Type-erased wrappers around [`Adapter`] and its associated types, so that the gateway can keep
//! all protocols in one list.
//!
//! A *route end* is the `from` or `to` table of a route. An *instance* is a `[[broker]]` or
//! `[[listener]]` table.

use std::any::{Any, TypeId};
use std::collections::{HashMap, HashSet};
use std::fmt;
use std::marker::PhantomData;
use std::sync::Arc;

use super::{
    Adapter, ClientSession, Component, ComponentContext, ComponentError, ComponentSpec, EndContext,
    EndScope, Exchange, GatewaySettings, Incident, Instance, InstanceCaps, PreparedReload,
    ProbeResult, Reload, ReloadPlan, Role, RoleKind, RouteEndSpec, RouteSpec, SinkCaps, SourceCaps,
    Subscriptions, Task,
};
use crate::access::acl::{AclRule, StoredPublish};
use crate::config::{Bind, BrokerConfig, Config, Diagnostics, ListenerConfig, Reader, Section};
use crate::engine::End;
use crate::{BoxFuture, RouteId};
#[cfg(feature = "cluster")]
use {super::OpenedLog, crate::cluster::LogSpec};

/// The constants of an [`Adapter`].
#[derive(Debug, Clone, Copy)]
pub struct AdapterInfo {
    /// [`Adapter::PROTOCOL`].
    pub protocol: &'static str,
    /// [`Adapter::TITLE`].
    pub title: &'static str,
    /// The kind of table that configures the adapter.
    pub role: RoleKind,
    /// [`Adapter::SCHEMES`].
    pub schemes: &'static [&'static str],
    /// [`Adapter::SYSTEM`].
    pub system: &'static str,
    /// [`Adapter::QUIET_CRATES`].
    pub quiet_crates: &'static [&'static str],
    /// [`Adapter::SHARED`].
    pub shared: bool,
    /// [`Adapter::END_KEY`].
    pub end_key: Option<&'static str>,
    /// [`Adapter::ACL_KEYS`].
    pub acl_keys: &'static [&'static str],
    /// [`Adapter::SETUP`].
    pub setup: Option<&'static super::setup::BrokerSetup>,
    /// [`Adapter::NOT_PROBED`].
    pub not_probed: Option<&'static str>,
    /// [`Adapter::WATCHED`].
    pub watched: &'static [super::WatchedCounter],
    /// [`Adapter::check_acl_pattern`].
    pub check_acl_pattern: fn(&str) -> Result<(), ComponentError>,
    /// [`Adapter::may_replay`].
    pub may_replay: fn(Option<&AnyEnd>, StoredPublish<'_>) -> bool,
    /// Generates the schema of [`Adapter::Options`].
    pub options_schema: fn() -> serde_json::Value,
    /// Generates the schema of [`Adapter::Source`].
    pub source_schema: fn() -> serde_json::Value,
    /// Generates the schema of [`Adapter::Sink`].
    pub sink_schema: fn() -> serde_json::Value,
}

/// An entry of the gateway's registry. It dereferences to its [`AdapterInfo`].
#[derive(Clone)]
pub struct AnyAdapter(Arc<(AdapterInfo, TypeId, Box<dyn DynAdapter>)>);

impl AnyAdapter {
    /// Erases the type of an adapter.
    #[must_use]
    pub fn new<A: Adapter>() -> Self {
        let info = AdapterInfo {
            protocol: A::PROTOCOL,
            title: A::TITLE,
            role: A::Role::KIND,
            schemes: A::SCHEMES,
            system: A::SYSTEM,
            quiet_crates: A::QUIET_CRATES,
            shared: A::SHARED,
            end_key: A::END_KEY,
            acl_keys: A::ACL_KEYS,
            watched: A::WATCHED,
            setup: A::SETUP,
            not_probed: A::NOT_PROBED,
            check_acl_pattern: A::check_acl_pattern,
            may_replay: |end, publish| A::may_replay(end.and_then(AnyEnd::config), publish),
            options_schema: crate::config::ordered_schema::<A::Options>,
            source_schema: crate::config::ordered_schema::<A::Source>,
            sink_schema: crate::config::ordered_schema::<A::Sink>,
        };
        Self(Arc::new((
            info,
            TypeId::of::<A>(),
            Box::new(PhantomData::<A>),
        )))
    }

    /// Reads and checks the keys of a broker or listener. The caller finishes `reader`.
    pub fn read_instance(
        &self,
        name: Arc<str>,
        section: &Section,
        reader: &mut Reader,
        settings: &GatewaySettings,
        out: &mut Diagnostics,
    ) -> Option<AnyInstance> {
        let (typed, caps) =
            self.0
                .2
                .read_instance(Arc::clone(&name), section, reader, settings, out)?;
        Some(AnyInstance {
            adapter: self.clone(),
            name,
            caps,
            section: section.clone(),
            typed,
        })
    }

    /// Reads the keys of a route's `from` or `to` table, which refers to the broker or listener
    /// named `instance`. The caller finishes `reader`.
    pub fn read_end(
        &self,
        end: End,
        instance: Arc<str>,
        section: &Section,
        reader: &mut Reader,
        out: &mut Diagnostics,
    ) -> Option<AnyEnd> {
        Some(AnyEnd {
            adapter: self.clone(),
            instance,
            section: section.clone(),
            end,
            config: self.0.2.read_end(end, reader, out)?,
        })
    }

    /// Assembles and validates this adapter's components. Tables and ends of other adapters are
    /// skipped.
    pub fn specs(
        &self,
        instances: &[AnyInstance],
        ends: &[RouteEnd<'_>],
        acl: &[AclRule],
        settings: &Arc<GatewaySettings>,
        out: &mut Diagnostics,
    ) -> Vec<AnySpec> {
        let adapter_instances = instances
            .iter()
            .filter(|instance| instance.adapter == *self);
        let adapter_instances: Vec<&AnyInstance> = adapter_instances.collect();
        let ends: Vec<_> = ends.iter().filter(|end| end.end.adapter == *self).collect();
        let groups = if !self.shared {
            adapter_instances.chunks(1).collect()
        } else if adapter_instances.is_empty() && ends.is_empty() {
            Vec::new()
        } else {
            vec![&adapter_instances[..]]
        };
        let typed = self.0.2.specs(&groups, &ends, acl, settings, out);
        let specs = groups.iter().zip(typed).map(|(group, typed)| AnySpec {
            adapter: self.clone(),
            instances: group
                .iter()
                .map(|instance| Arc::clone(&instance.name))
                .collect(),
            typed,
        });
        specs.collect()
    }
}

impl std::ops::Deref for AnyAdapter {
    type Target = AdapterInfo;

    fn deref(&self) -> &AdapterInfo {
        &self.0.0
    }
}

impl PartialEq for AnyAdapter {
    fn eq(&self, other: &Self) -> bool {
        self.0.1 == other.0.1
    }
}

impl fmt::Debug for AnyAdapter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.protocol, self.role.as_str())
    }
}

/// An [`Instance`] of any adapter.
#[derive(Debug)]
pub struct AnyInstance {
    /// The adapter that the table configures.
    pub adapter: AnyAdapter,
    /// The name of the broker or listener.
    pub name: Arc<str>,
    /// The capabilities that the adapter declared for this broker or listener.
    pub caps: InstanceCaps,
    /// The table as written.
    pub section: Section,
    typed: Box<dyn DynInstance>,
}

impl AnyInstance {
    /// Returns the common keys if this is a broker.
    #[must_use]
    pub fn broker(&self) -> Option<&BrokerConfig> {
        self.typed.common().downcast_ref()
    }

    /// Returns the common keys if this is a listener.
    #[must_use]
    pub fn listener(&self) -> Option<&ListenerConfig> {
        self.typed.common().downcast_ref()
    }

    /// Returns the common keys if this is a listener, to fill in derived limits.
    pub fn listener_mut(&mut self) -> Option<&mut ListenerConfig> {
        self.typed.common_mut().downcast_mut()
    }

    fn downcast<A: Adapter>(&self) -> Option<&Instance<A>> {
        (&*self.typed as &dyn Any).downcast_ref()
    }
}

/// The `from` or `to` table of a route, for any adapter.
#[derive(Debug, Clone)]
pub struct AnyEnd {
    /// The adapter that serves this end.
    pub adapter: AnyAdapter,
    /// The name of the broker or listener. Empty for an end that uses [`Adapter::END_KEY`].
    pub instance: Arc<str>,
    /// The table as written.
    pub section: Section,
    end: End,
    config: Arc<dyn DynConfig>,
}

impl AnyEnd {
    /// Returns the adapter's own configuration, if it has type `T`.
    #[must_use]
    pub fn config<T: Config>(&self) -> Option<&T> {
        (&*self.config as &dyn Any).downcast_ref()
    }

    /// See [`Adapter::source_exchange`] and [`Adapter::sink_exchange`].
    #[must_use]
    pub fn exchange(&self, instances: &[AnyInstance], scope: EndScope<'_>) -> Exchange {
        self.adapter.0.2.exchange(self, instances, scope)
    }

    /// See [`Adapter::source_caps`]. This must be a source.
    pub fn source_caps(
        &mut self,
        instances: &[AnyInstance],
        scope: EndScope<'_>,
        out: &mut Diagnostics,
    ) -> SourceCaps {
        self.adapter
            .clone()
            .0
            .2
            .source_caps(self, instances, scope, out)
    }

    /// See [`Adapter::sink_caps`]. This must be a sink.
    pub fn sink_caps(
        &mut self,
        instances: &[AnyInstance],
        scope: EndScope<'_>,
        out: &mut Diagnostics,
    ) -> SinkCaps {
        self.adapter
            .clone()
            .0
            .2
            .sink_caps(self, instances, scope, out)
    }

    /// See [`Adapter::subscriptions`]. This must be the source that `caps` describes.
    #[must_use]
    pub fn subscriptions(&self, caps: &SourceCaps, sink: &Self) -> Option<Subscriptions> {
        if self.adapter == sink.adapter {
            self.adapter.0.2.subscriptions(self, caps, sink)
        } else {
            Some(Subscriptions::of(caps))
        }
    }

    /// See [`Adapter::receive_same_messages`]. Both must be sources.
    #[must_use]
    pub fn receives_same_messages(&self, other: &Self) -> bool {
        self.adapter == other.adapter
            && self.instance == other.instance
            && self.adapter.0.2.receive_same_messages(self, other)
    }

    fn typed<T: Config>(&self) -> &T {
        self.config().expect("the adapter read this end")
    }

    fn context<'a, A: Adapter>(
        &'a self,
        instances: &'a [AnyInstance],
        scope: EndScope<'a>,
    ) -> EndContext<'a, A> {
        let is_named =
            |instance: &&AnyInstance| self.instance.is_empty() || instance.name == self.instance;
        EndContext {
            instances: instances
                .iter()
                .filter(is_named)
                .filter_map(AnyInstance::downcast)
                .collect(),
            section: &self.section,
            scope,
        }
    }
}

impl PartialEq for AnyEnd {
    fn eq(&self, other: &Self) -> bool {
        self.adapter == other.adapter
            && self.instance == other.instance
            && self.config.equals(&*other.config)
    }
}

/// A route end together with its route.
#[derive(Debug, Clone, Copy)]
pub struct RouteEnd<'a> {
    /// The end.
    pub end: &'a AnyEnd,
    /// The route.
    pub spec: &'a Arc<RouteSpec>,
    /// The `[[route]]` table as written, for diagnostics.
    pub route_section: &'a Section,
}

impl RouteEnd<'_> {
    fn typed<T: Config>(&self) -> RouteEndSpec<T> {
        RouteEndSpec {
            instance: Arc::clone(&self.end.instance),
            config: self.end.typed::<T>().clone(),
            section: self.end.section.clone(),
            route_section: self.route_section.clone(),
            spec: Arc::clone(self.spec),
        }
    }
}

/// A [`ComponentSpec`] of any adapter. Clones are cheap.
#[derive(Debug, Clone)]
pub struct AnySpec {
    /// The adapter that builds the component.
    pub adapter: AnyAdapter,
    /// The names of the component's brokers or listeners.
    pub instances: Vec<Arc<str>>,
    typed: Arc<dyn DynSpec>,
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
    pub async fn build(
        &self,
        cx: ComponentContext,
    ) -> Result<(Arc<dyn AnyComponent>, Task), ComponentError> {
        self.typed.build(cx).await
    }
}

impl PartialEq for AnySpec {
    fn eq(&self, other: &Self) -> bool {
        self.typed.equals(other)
    }
}

/// A [`Component`] of any adapter. The specifications passed to it must belong to that adapter.
pub trait AnyComponent: Send + Sync {
    /// See [`Component::plan_reload`].
    fn plan_reload(
        &self,
        current: &AnySpec,
        next: &AnySpec,
        recreated_routes: &mut HashSet<RouteId>,
    ) -> Reload;

    /// See [`Component::prepare_reload`].
    fn prepare_reload<'a>(
        &'a self,
        current: &'a AnySpec,
        next: &'a AnySpec,
        recreated_routes: &'a mut HashSet<RouteId>,
        cx: ComponentContext,
    ) -> BoxFuture<'a, Result<Option<Box<dyn PreparedReload>>, ComponentError>>;

    /// See [`Component::removed`].
    fn removed(&self, routes_moved: bool, next_routes: &[RouteId]);

    /// See [`Component::local_addresses`].
    fn local_addresses(&self) -> Vec<(Arc<str>, Bind)>;

    /// See [`Component::sessions`].
    fn sessions(&self) -> Vec<ClientSession>;

    /// See [`Component::subscriptions`].
    fn subscriptions(&self, number: u64) -> Vec<String>;

    /// See [`Component::end_session`].
    fn end_session(&self, number: u64, purge: bool) -> bool;

    /// See [`Component::is_persisting`].
    fn is_persisting(&self) -> bool;

    /// See [`Component::incidents`].
    fn incidents(&self) -> Vec<Incident>;

    /// See [`Component::messages_served`].
    fn messages_served(&self, listener: &str) -> Option<u64>;

    /// See [`Component::before_drain`].
    fn before_drain(&self) -> BoxFuture<'_, ()>;

    /// See [`Component::refresh_metrics`].
    fn refresh_metrics(&self);
}

struct Erased<A: Adapter>(A::Component);

fn typed_reload_plan<'a, A: Adapter>(
    current: &'a AnySpec,
    next: &'a AnySpec,
    recreated_routes: &'a mut HashSet<RouteId>,
) -> ReloadPlan<'a, A> {
    let typed = |spec: &'a AnySpec| spec.downcast().expect("a component keeps its adapter");
    ReloadPlan {
        current: typed(current),
        next: typed(next),
        recreated_routes,
    }
}

impl<A: Adapter> AnyComponent for Erased<A> {
    fn plan_reload(
        &self,
        current: &AnySpec,
        next: &AnySpec,
        recreated_routes: &mut HashSet<RouteId>,
    ) -> Reload {
        self.0
            .plan_reload(&mut typed_reload_plan(current, next, recreated_routes))
    }

    fn prepare_reload<'a>(
        &'a self,
        current: &'a AnySpec,
        next: &'a AnySpec,
        recreated_routes: &'a mut HashSet<RouteId>,
        cx: ComponentContext,
    ) -> BoxFuture<'a, Result<Option<Box<dyn PreparedReload>>, ComponentError>> {
        Box::pin(async move {
            self.0
                .prepare_reload(&typed_reload_plan(current, next, recreated_routes), cx)
                .await
        })
    }

    fn removed(&self, routes_moved: bool, next_routes: &[RouteId]) {
        self.0.removed(routes_moved, next_routes);
    }

    fn local_addresses(&self) -> Vec<(Arc<str>, Bind)> {
        self.0.local_addresses()
    }

    fn sessions(&self) -> Vec<ClientSession> {
        self.0.sessions()
    }

    fn subscriptions(&self, number: u64) -> Vec<String> {
        self.0.subscriptions(number)
    }

    fn end_session(&self, number: u64, purge: bool) -> bool {
        self.0.end_session(number, purge)
    }

    fn is_persisting(&self) -> bool {
        self.0.is_persisting()
    }

    fn incidents(&self) -> Vec<Incident> {
        self.0.incidents()
    }

    fn messages_served(&self, listener: &str) -> Option<u64> {
        self.0.messages_served(listener)
    }

    fn before_drain(&self) -> BoxFuture<'_, ()> {
        self.0.before_drain()
    }

    fn refresh_metrics(&self) {
        self.0.refresh_metrics();
    }
}

trait DynConfig: Any + fmt::Debug + Send + Sync {
    fn equals(&self, other: &dyn Any) -> bool;
}

impl<T: Config> DynConfig for T {
    fn equals(&self, other: &dyn Any) -> bool {
        other.downcast_ref() == Some(self)
    }
}

trait DynInstance: Any + fmt::Debug + Send + Sync {
    fn common(&self) -> &dyn Any;
    fn common_mut(&mut self) -> &mut dyn Any;
}

impl<A: Adapter> DynInstance for Instance<A> {
    fn common(&self) -> &dyn Any {
        &self.common
    }

    fn common_mut(&mut self) -> &mut dyn Any {
        &mut self.common
    }
}

type Built = Result<(Arc<dyn AnyComponent>, Task), ComponentError>;

trait DynSpec: Any + fmt::Debug + Send + Sync {
    fn equals(&self, other: &AnySpec) -> bool;
    fn route_ids(&self) -> Vec<RouteId>;
    fn with_ends(&self, keep: &dyn Fn(&RouteId, End) -> bool) -> Arc<dyn DynSpec>;
    fn max_memory(&self) -> u64;
    fn probe(&self) -> BoxFuture<'_, Vec<ProbeResult>>;
    #[cfg(feature = "cluster")]
    fn open_log(&self, log: &LogSpec) -> Option<OpenedLog>;
    fn build(&self, cx: ComponentContext) -> BoxFuture<'_, Built>;
}

impl<A: Adapter> DynSpec for ComponentSpec<A> {
    fn equals(&self, other: &AnySpec) -> bool {
        other.downcast() == Some(self)
    }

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
            Ok((
                Arc::new(Erased::<A>(component)) as Arc<dyn AnyComponent>,
                task,
            ))
        })
    }
}

trait DynAdapter: Send + Sync {
    fn read_instance(
        &self,
        name: Arc<str>,
        section: &Section,
        reader: &mut Reader,
        settings: &GatewaySettings,
        out: &mut Diagnostics,
    ) -> Option<(Box<dyn DynInstance>, InstanceCaps)>;

    fn read_end(
        &self,
        end: End,
        reader: &mut Reader,
        out: &mut Diagnostics,
    ) -> Option<Arc<dyn DynConfig>>;

    fn exchange(&self, end: &AnyEnd, instances: &[AnyInstance], scope: EndScope<'_>) -> Exchange;

    fn source_caps(
        &self,
        end: &mut AnyEnd,
        instances: &[AnyInstance],
        scope: EndScope<'_>,
        out: &mut Diagnostics,
    ) -> SourceCaps;

    fn sink_caps(
        &self,
        end: &mut AnyEnd,
        instances: &[AnyInstance],
        scope: EndScope<'_>,
        out: &mut Diagnostics,
    ) -> SinkCaps;

    fn subscriptions(
        &self,
        source: &AnyEnd,
        caps: &SourceCaps,
        sink: &AnyEnd,
    ) -> Option<Subscriptions>;

    fn receive_same_messages(&self, one: &AnyEnd, other: &AnyEnd) -> bool;

    fn specs(
        &self,
        groups: &[&[&AnyInstance]],
        ends: &[&RouteEnd<'_>],
        acl: &[AclRule],
        settings: &Arc<GatewaySettings>,
        out: &mut Diagnostics,
    ) -> Vec<Arc<dyn DynSpec>>;
}

impl<A: Adapter> DynAdapter for PhantomData<A> {
    fn read_instance(
        &self,
        name: Arc<str>,
        section: &Section,
        reader: &mut Reader,
        settings: &GatewaySettings,
        out: &mut Diagnostics,
    ) -> Option<(Box<dyn DynInstance>, InstanceCaps)> {
        let common = reader.read(out);
        let options = reader.read(out);
        let mut instance = Instance::<A> {
            name,
            common: common?,
            options: options?,
            section: section.clone(),
        };
        let caps = A::check_instance(&mut instance, settings, out);
        Some((Box::new(instance), caps))
    }

    fn read_end(
        &self,
        end: End,
        reader: &mut Reader,
        out: &mut Diagnostics,
    ) -> Option<Arc<dyn DynConfig>> {
        Some(match end {
            End::Source => Arc::new(reader.read::<A::Source>(out)?),
            End::Sink => Arc::new(reader.read::<A::Sink>(out)?),
        })
    }

    fn exchange(&self, end: &AnyEnd, instances: &[AnyInstance], scope: EndScope<'_>) -> Exchange {
        let cx = end.context(instances, scope);
        match end.end {
            End::Source => A::source_exchange(end.typed(), &cx),
            End::Sink => A::sink_exchange(end.typed(), &cx),
        }
    }

    fn source_caps(
        &self,
        end: &mut AnyEnd,
        instances: &[AnyInstance],
        scope: EndScope<'_>,
        out: &mut Diagnostics,
    ) -> SourceCaps {
        let mut source = end.typed::<A::Source>().clone();
        let caps = A::source_caps(&mut source, &end.context(instances, scope), out);
        end.config = Arc::new(source);
        caps
    }

    fn sink_caps(
        &self,
        end: &mut AnyEnd,
        instances: &[AnyInstance],
        scope: EndScope<'_>,
        out: &mut Diagnostics,
    ) -> SinkCaps {
        let mut sink = end.typed::<A::Sink>().clone();
        let caps = A::sink_caps(&mut sink, &end.context(instances, scope), out);
        end.config = Arc::new(sink);
        caps
    }

    fn subscriptions(
        &self,
        source: &AnyEnd,
        caps: &SourceCaps,
        sink: &AnyEnd,
    ) -> Option<Subscriptions> {
        A::subscriptions(source.typed(), caps, sink.typed())
    }

    fn receive_same_messages(&self, one: &AnyEnd, other: &AnyEnd) -> bool {
        A::receive_same_messages(one.typed(), other.typed())
    }

    fn specs(
        &self,
        groups: &[&[&AnyInstance]],
        ends: &[&RouteEnd<'_>],
        acl: &[AclRule],
        settings: &Arc<GatewaySettings>,
        out: &mut Diagnostics,
    ) -> Vec<Arc<dyn DynSpec>> {
        let mut ends_by_instance = HashMap::<&str, Vec<&RouteEnd<'_>>>::new();
        for route in ends {
            let of_instance = ends_by_instance.entry(&route.end.instance).or_default();
            of_instance.push(route);
        }
        let spec = |group: &&[&AnyInstance]| {
            let ends = if A::SHARED {
                ends
            } else {
                let of_instance = ends_by_instance.get(&*group[0].name);
                of_instance.map(Vec::as_slice).unwrap_or_default()
            };
            let ends_of = |end| ends.iter().filter(move |route| route.end.end == end);
            let acl = if A::Role::KIND == RoleKind::Listener {
                acl
            } else {
                &[]
            };
            let applies = |rule: &&AclRule| {
                let mut listeners = group
                    .iter()
                    .filter(|instance| instance.listener().is_some());
                listeners.any(|listener| {
                    let mut kinds = rule.principals.iter().map(|principal| principal.kind());
                    rule.applies_to(&listener.name)
                        && kinds.any(|kind| listener.caps.principals.contains(&kind))
                })
            };
            ComponentSpec::<A> {
                instances: group
                    .iter()
                    .filter_map(|instance| instance.downcast().cloned())
                    .collect(),
                sources: ends_of(End::Source).map(|end| end.typed()).collect(),
                sinks: ends_of(End::Sink).map(|end| end.typed()).collect(),
                acl: acl.iter().filter(applies).cloned().collect(),
                settings: Arc::clone(settings),
            }
        };
        let mut specs: Vec<_> = groups.iter().map(spec).collect();
        A::validate(&mut specs, out);
        let erase = |spec| Arc::new(spec) as Arc<dyn DynSpec>;
        specs.into_iter().map(erase).collect()
    }
}
