//! Type-erased wrappers around [`Adapter`] and its associated types, so that the gateway can keep
//! all protocols in one list.
//!
//! A *route end* is the `from` or `to` table of a route. An *instance* is a `[[broker]]` or
//! `[[listener]]` table.

mod spec;

use std::any::{Any, TypeId};
use std::collections::HashMap;
use std::fmt;
use std::marker::PhantomData;
use std::sync::Arc;

pub use self::spec::AnySpec;
use self::spec::DynSpec;
use super::{
    Adapter, ComponentError, ComponentSpec, EndContext, EndScope, Exchange, GatewaySettings,
    Instance, InstanceCaps, Role, RoleKind, RouteEndSpec, RouteSpec, SinkCaps, SourceCaps,
    Subscriptions,
};
use crate::access::acl::{AclRule, StoredPublish};
use crate::config::{BrokerConfig, Config, Diagnostics, ListenerConfig, Reader, Section};
use crate::dyn_eq::DynEq;
use crate::engine::End;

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
pub struct AnyAdapter {
    info: Arc<AdapterInfo>,
    type_id: TypeId,
    typed: &'static dyn DynAdapter,
}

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
        Self {
            info: Arc::new(info),
            type_id: TypeId::of::<A>(),
            typed: &PhantomData::<A>,
        }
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
            self.typed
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
            config: self.typed.read_end(end, reader, out)?,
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
        let typed = self.typed.specs(&groups, &ends, acl, settings, out);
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
        &self.info
    }
}

impl PartialEq for AnyAdapter {
    fn eq(&self, other: &Self) -> bool {
        self.type_id == other.type_id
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
        self.adapter.typed.exchange(self, instances, scope)
    }

    /// See [`Adapter::source_caps`]. This must be a source.
    pub fn source_caps(
        &mut self,
        instances: &[AnyInstance],
        scope: EndScope<'_>,
        out: &mut Diagnostics,
    ) -> SourceCaps {
        self.adapter.typed.source_caps(self, instances, scope, out)
    }

    /// See [`Adapter::sink_caps`]. This must be a sink.
    pub fn sink_caps(
        &mut self,
        instances: &[AnyInstance],
        scope: EndScope<'_>,
        out: &mut Diagnostics,
    ) -> SinkCaps {
        self.adapter.typed.sink_caps(self, instances, scope, out)
    }

    /// See [`Adapter::subscriptions`]. This must be the source that `caps` describes.
    #[must_use]
    pub fn subscriptions(&self, caps: &SourceCaps, sink: &Self) -> Option<Subscriptions> {
        if self.adapter == sink.adapter {
            self.adapter.typed.subscriptions(self, caps, sink)
        } else {
            Some(Subscriptions::of(caps))
        }
    }

    /// See [`Adapter::receive_same_messages`]. Both must be sources.
    #[must_use]
    pub fn receives_same_messages(&self, other: &Self) -> bool {
        self.adapter == other.adapter
            && self.instance == other.instance
            && self.adapter.typed.receive_same_messages(self, other)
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
            && DynEq::dyn_eq(&*self.config, &*other.config)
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

trait DynConfig: DynEq + fmt::Debug + Send + Sync {}

impl<T: Config> DynConfig for T {}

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
