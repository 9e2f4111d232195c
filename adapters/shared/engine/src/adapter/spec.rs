//! The validated configuration that an adapter receives: its brokers or listeners, and the routes
//! that use them.
//!
//! A *route end* is the `from` or `to` table of a route. A *table* is a TOML table of the
//! configuration.

use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use schemars::JsonSchema;
use serde::Deserialize;

use super::{Acks, Adapter, SinkCaps, SourceCaps};
use crate::access::acl::AclRule;
use crate::config::{
    Bind, BrokerConfig, Config, Diagnostics, IdentitySettings, Limits, LinkSettings,
    ListenerConfig, NamedPeer, Section,
};
use crate::engine::{RouteSettings, Unroutable, UnroutableBasis};
use crate::{AckOn, DeliveryClass, Level, MaxWait, Route, RouteId, Template, report};

/// The suffix that is appended to a route's name, and to its peer's path, for the opposite
/// direction.
pub const RETURN_SUFFIX: &str = ".return";

/// The start of the name of the route that writes what peers push to a published path. No name in a
/// file can contain `@`.
pub const PEER_WRITER_PREFIX: &str = "peers@";

/// The kind of table that configures an adapter.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum RoleKind {
    /// `[[listener]]`.
    Listener,
    /// `[[broker]]`.
    Broker,
}

impl RoleKind {
    /// Returns the name of the table.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Listener => "listener",
            Self::Broker => "broker",
        }
    }
}

/// The keys that all tables of one kind have.
pub trait Role: Config {
    /// The kind of table.
    const KIND: RoleKind;
}

impl Role for BrokerConfig {
    const KIND: RoleKind = RoleKind::Broker;
}

impl Role for ListenerConfig {
    const KIND: RoleKind = RoleKind::Listener;
}

/// The settings of the whole process that adapters depend on.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct GatewaySettings {
    /// `gateway.name`.
    pub name: Arc<str>,
    /// How long a task may take to return after its token is cancelled.
    pub drain_timeout: Duration,
    /// `cluster.lease`, if the gateway is in a cluster.
    pub cluster_lease: Option<Duration>,
    /// `[limits]`.
    pub limits: Limits,
    /// The memory of the machine or its control group, in bytes.
    pub machine_memory: Option<u64>,
    /// `limits.memory_high` in bytes.
    pub memory_high: Option<u64>,
    /// Whether the store outlives the process.
    pub store_is_durable: bool,
    /// Whether the store syncs its writes to disk.
    pub store_syncs: bool,
    /// `[identity]`.
    pub identity: IdentitySettings,
    /// `[link]`.
    pub link: LinkSettings,
    /// `[[peer]]`.
    pub peers: Vec<NamedPeer>,
    /// The places of the gateway's own files.
    pub folders: Folders,
}

/// The places of the gateway's own files, for an adapter that writes to a disk.
///
/// All values compare equal, so that no component restarts because of them. Only the store's limit
/// can change in a reload, and [`Store::space`](crate::Store::space) has the current one.
#[derive(Debug, Clone, Default)]
pub struct Folders {
    /// `gateway.data_dir`.
    pub data: PathBuf,
    /// The store, unless it is in memory.
    pub store: Option<StoreFolder>,
}

impl PartialEq for Folders {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

/// The folder of the store, and what the store needs of its disk.
#[derive(Debug, Clone)]
pub struct StoreFolder {
    /// The folder, which may not exist yet.
    pub path: PathBuf,
    /// `store.max_bytes`.
    pub max_bytes: u64,
    /// `store.min_free_disk`.
    pub min_free_bytes: u64,
}

/// One `[[broker]]` or `[[listener]]` table.
pub struct Instance<A: Adapter> {
    /// The name of the broker or listener.
    pub name: Arc<str>,
    /// The keys that all brokers, or all listeners, have.
    pub common: A::Role,
    /// The protocol's own keys.
    pub options: A::Options,
    /// The table as written, for diagnostics.
    pub section: Section,
}

/// The configuration of one component, with its routes and ACL rules.
pub struct ComponentSpec<A: Adapter> {
    /// The component's brokers or listeners: exactly one, unless the adapter is
    /// [shared](Adapter::SHARED).
    pub instances: Vec<Instance<A>>,
    /// The routes that have this component as their source, in file order.
    pub sources: Vec<RouteEndSpec<A::Source>>,
    /// The routes that have this component as their sink, in file order.
    pub sinks: Vec<RouteEndSpec<A::Sink>>,
    /// The ACL rules that apply to the component's listeners and can match their principals, in
    /// file order.
    pub acl: Vec<AclRule>,
    /// The settings of the process.
    pub settings: Arc<GatewaySettings>,
}

impl<A: Adapter> ComponentSpec<A> {
    /// Returns the component's broker or listener.
    ///
    /// # Panics
    /// Panics for a shared adapter without any broker or listener.
    #[must_use]
    pub fn instance(&self) -> &Instance<A> {
        &self.instances[0]
    }

    /// Returns the names of the routes that have an end at this component.
    pub fn routes(&self) -> impl Iterator<Item = &RouteId> {
        let sources = self.sources.iter().map(|source| &source.spec.route.id);
        sources.chain(self.sinks.iter().map(|sink| &sink.spec.route.id))
    }

    /// Returns whether both are equal, apart from their routes.
    #[must_use]
    pub fn same_apart_from_routes(&self, other: &Self) -> bool {
        self.instances == other.instances
            && self.acl == other.acl
            && A::same_settings(&self.settings, &other.settings)
    }
}

/// One end of a route at a component.
#[derive(Debug, Clone, PartialEq)]
pub struct RouteEndSpec<T> {
    /// The name of the broker or listener. Empty for an end that uses [`Adapter::END_KEY`].
    pub instance: Arc<str>,
    /// The protocol's keys in `from` or `to`.
    pub config: T,
    /// The `from` or `to` table as written, for diagnostics.
    pub section: Section,
    /// The `[[route]]` table as written, for diagnostics.
    pub route_section: Section,
    /// The route.
    pub spec: Arc<RouteSpec>,
}

impl<T> RouteEndSpec<T> {
    /// Reports an `on_unroutable` that keeps messages, at a destination that does not say whether a
    /// message has a receiver. `setting` is the key and value that cause this.
    pub fn reject_on_unroutable(&self, setting: &str, out: &mut Diagnostics) {
        // The route of dead letters has this setting without a key.
        if self.route_section.has("on_unroutable")
            && self.spec.settings.on_unroutable != Unroutable::Drop
        {
            report!(out, error "E041" at self.route_section.key("on_unroutable"),
                "`on_unroutable` cannot be obeyed: with `{setting}`, the broker does not report a \
                 message without a receiver";
                help: "remove `on_unroutable`, or remove `{setting}`");
        }
    }
}

/// Changes to a message's headers.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(default)]
pub struct HeaderChanges {
    /// Headers to add or replace.
    pub set: BTreeMap<String, String>,
    /// Headers to add or replace, each with a CEL expression for its value. If the value is `null`,
    /// the message gets no such header.
    pub compute: BTreeMap<String, String>,
    /// Names of headers and message fields, such as `reply-to`, to remove. A trailing `*` is a
    /// wildcard.
    pub remove: Vec<String>,
    /// Replaces the content type.
    pub content_type: Option<String>,
}

/// Whether a route may lose messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LossPolicy {
    /// The route does nothing to prevent a loss.
    Accept,
    /// The route prevents losses as far as its ends can.
    Avoid,
    /// The route stops if an end turns out not to keep messages.
    Forbid,
}

/// The part of a route's plan that adapters and the engine use. All defaults and the memory budget
/// have been applied.
#[derive(Debug, Clone, PartialEq)]
pub struct RouteSpec {
    /// The settings that both ends need for each message.
    pub route: Route,
    /// The capabilities of the route's source.
    pub source: SourceCaps,
    /// The capabilities of the route's sink.
    pub sink: SinkCaps,
    /// The settings of the route's engine.
    pub settings: RouteSettings,
    /// Whether the route may lose messages.
    pub loss: LossPolicy,
    /// Whether `check` reports a destination that cannot take messages of `max_message_bytes`.
    pub checks_message_size: bool,
    /// Whether a sink with its own flow control may exceed `max_in_flight`.
    pub allows_own_window: bool,
    /// Whether a reader of a path may spool, so that it does not hold up the other readers.
    pub spools_for_other_readers: bool,
    /// For a writer of a path whose readers may keep, [by default](crate::Keeps::WhileRoom), the
    /// messages that it does not: the maximum wait of its source.
    pub max_wait_at_readers: Option<MaxWait>,
    /// The template of the ordering key.
    pub ordering_key: Option<Template>,
    /// The changes to each message's headers.
    pub headers: HeaderChanges,
    /// The maximum number of requests that wait for a reply.
    pub max_pending_replies: usize,
    /// Whether another route connects the same two brokers or endpoints in the opposite direction.
    pub is_two_way: bool,
    /// The routes whose messages this route may read at its broker, and would only return through
    /// paths to where they came from.
    pub reverses: Vec<RouteId>,
    /// Set if this route carries dead letters: the ID of the route that they come from.
    pub dead_letters_of: Option<RouteId>,
}

impl RouteSpec {
    /// Returns whether the gateway has added the route to write what peers push to a published path.
    #[must_use]
    pub fn is_peer_writer(&self) -> bool {
        self.route.name.as_str().starts_with(PEER_WRITER_PREFIX)
    }

    /// Creates a route with the engine's default settings, for tests of adapters.
    #[must_use]
    pub fn new(route: Route, source: SourceCaps, sink: SinkCaps) -> Self {
        Self {
            route,
            source,
            sink,
            settings: RouteSettings::default(),
            loss: LossPolicy::Avoid,
            checks_message_size: false,
            allows_own_window: true,
            spools_for_other_readers: false,
            max_wait_at_readers: None,
            ordering_key: None,
            headers: HeaderChanges::default(),
            max_pending_replies: 256,
            is_two_way: false,
            reverses: Vec::new(),
            dead_letters_of: None,
        }
    }

    /// Returns whether the route does nothing to prevent a loss.
    #[must_use]
    pub fn accepts_loss(&self) -> bool {
        self.loss == LossPolicy::Accept
    }

    /// Returns whether a message without a subscriber is unroutable even at a destination that would
    /// otherwise count it as delivered.
    #[must_use]
    pub fn checks_subscribers(&self) -> bool {
        self.settings.unroutable_basis == UnroutableBasis::Configured
    }

    /// Returns whether the route carries the dead letters of another route.
    #[must_use]
    pub const fn carries_dead_letters(&self) -> bool {
        self.dead_letters_of.is_some()
    }

    /// Returns the route settings as a source that reads from a broker should apply them.
    ///
    /// If the route is at-most-once only because of its destination, the source still uses
    /// at-least-once delivery, so that the broker keeps each message until the route has sent it.
    #[must_use]
    pub fn source_route(&self) -> Route {
        let mut route = self.route.clone();
        if !self.source.origin.acks.is_yes() {
            route.request_delivery = DeliveryClass::AtMostOnce;
        }
        let redelivers = self.source.origin.acks == Acks::Redelivers;
        let keeps_messages = redelivers && !self.accepts_loss();
        // A route may keep what has arrived without an acknowledgement. That is not the source's task.
        route.plan = if keeps_messages {
            DeliveryClass::AtLeastOnce.into()
        } else {
            DeliveryClass::AtMostOnce.into()
        };
        if keeps_messages && !route.is_request && route.ack_on == AckOn::Sent {
            route.ack_on = AckOn::Receipt;
        }
        route
    }

    /// Returns the route settings as the sink should apply them.
    ///
    /// If writing to the spool satisfies `ack_on`, the level is replaced with the one at which the
    /// destination confirms. That confirmation deletes the message from the spool.
    #[must_use]
    pub fn sink_route(&self) -> Route {
        let mut route = self.route.clone();
        if self.settings.spool.when == crate::engine::Spooling::Always {
            route.ack_on = match self.sink.handover.confirms {
                Level::Sent | Level::Receipt => AckOn::Receipt,
                Level::Accepted => AckOn::Accepted,
                Level::Stored | Level::Processed => AckOn::Stored,
            };
        }
        route
    }
}

/// The addresses of one listener of this gateway.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ListenerAddresses {
    /// The listener's name.
    pub name: Arc<str>,
    /// The listener's protocol.
    pub protocol: &'static str,
    /// The addresses that it binds.
    pub addresses: Vec<Bind>,
}

/// Information about a route that is available while one of its ends is checked.
#[derive(Debug, Clone, Copy)]
pub struct EndScope<'a> {
    /// The route's ID.
    pub route: &'a str,
    /// Whether the route carries requests. False until the [`Exchange`](super::Exchange) of both
    /// ends is known.
    pub is_request: bool,
    /// The route's source, while its destination is checked.
    pub source: Option<&'a SourceCaps>,
    /// All listeners of the gateway.
    pub listeners: &'a [ListenerAddresses],
    /// The settings of the process.
    pub settings: &'a GatewaySettings,
}

impl EndScope<'_> {
    /// Returns the name of this gateway's listener that would accept a connection to `host` and
    /// `port`, if any.
    #[must_use]
    pub fn own_listener(&self, protocol: &str, host: &str, port: u16) -> Option<&str> {
        let ip: Option<IpAddr> = host.trim_matches(['[', ']']).parse().ok();
        let is_local = host == "localhost" || ip.is_some_and(|ip| ip.is_loopback());
        let is_reached = |bind: &Bind| {
            bind.ip().is_some_and(|bound| {
                let accepts_local = bound.ip().is_loopback() || bound.ip().is_unspecified();
                bound.port() == port && (Some(bound.ip()) == ip || is_local && accepts_local)
            })
        };
        let mut listeners = self.listeners.iter();
        let found = listeners.find(|listener| {
            listener.protocol == protocol && listener.addresses.iter().any(is_reached)
        });
        found.map(|listener| &*listener.name)
    }
}

/// The context in which a route end is checked.
pub struct EndContext<'a, A: Adapter> {
    /// The broker or listener that the end refers to, or all those of the adapter if the end uses
    /// [`Adapter::END_KEY`].
    pub instances: Vec<&'a Instance<A>>,
    /// The `from` or `to` table as written, for diagnostics.
    pub section: &'a Section,
    /// Information about the route.
    pub scope: EndScope<'a>,
}

impl<'a, A: Adapter> EndContext<'a, A> {
    /// Returns the broker or listener that the end refers to.
    ///
    /// # Panics
    /// Panics for an end that uses [`Adapter::END_KEY`] if the adapter has no broker or listener.
    #[must_use]
    pub fn instance(&self) -> &'a Instance<A> {
        self.instances[0]
    }
}

// Derived implementations would require these traits of `A` itself.

impl<A: Adapter> Clone for Instance<A> {
    fn clone(&self) -> Self {
        Self {
            name: Arc::clone(&self.name),
            common: self.common.clone(),
            options: self.options.clone(),
            section: self.section.clone(),
        }
    }
}

impl<A: Adapter> PartialEq for Instance<A> {
    fn eq(&self, other: &Self) -> bool {
        // Secrets compare by value. Their file paths must match too, because adapters read the file
        // again for each connection.
        let same_file = |key| self.section.text(key) == other.section.text(key);
        let keys = self.section.keys().chain(other.section.keys());
        self.name == other.name
            && self.common == other.common
            && self.options == other.options
            && keys.filter(|key| key.ends_with("_file")).all(same_file)
    }
}

impl<A: Adapter> Clone for ComponentSpec<A> {
    fn clone(&self) -> Self {
        Self {
            instances: self.instances.clone(),
            sources: self.sources.clone(),
            sinks: self.sinks.clone(),
            acl: self.acl.clone(),
            settings: Arc::clone(&self.settings),
        }
    }
}

impl<A: Adapter> PartialEq for ComponentSpec<A> {
    fn eq(&self, other: &Self) -> bool {
        self.same_apart_from_routes(other)
            && self.sources == other.sources
            && self.sinks == other.sinks
    }
}

impl<A: Adapter> fmt::Debug for Instance<A> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut fields = f.debug_tuple("Instance");
        fields
            .field(&self.name)
            .field(&self.common)
            .field(&self.options)
            .finish()
    }
}

impl<A: Adapter> fmt::Debug for ComponentSpec<A> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("ComponentSpec")
            .field(&self.instances)
            .finish_non_exhaustive()
    }
}

impl<A: Adapter> fmt::Debug for EndContext<'_, A> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("EndContext")
            .field(&self.scope.route)
            .finish_non_exhaustive()
    }
}
