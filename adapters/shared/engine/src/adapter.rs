//! The traits that every protocol adapter implements.
//!
//! An [`Adapter`] describes one kind of `[[broker]]` or `[[listener]]` table in the configuration:
//! its keys, what it can guarantee as a route's source or sink (the two *ends* of a route), and how
//! to build it. A [`Component`] is the handle to a running broker connection or listener.
//! `docs/internals/writing-an-adapter.md` walks through a complete example.
//!
//! The gateway calls an adapter in this order:
//!
//! ```text
//! load      check_instance -> source_caps, sink_caps -> validate
//! start     build -> Task::open -> Task::run
//! reload    load again -> plan_reload -+-> prepare_reload -> PreparedReload::commit
//!                                      '-> build the successor, stop the task, run the successor
//! shutdown  cancel the task's token, and wait for the task
//! ```

mod bind_retries;
mod blocking_budget;
mod caps;
pub mod clients;
mod component;
mod context;
mod demand;
mod denials;
mod drain;
mod erased;
pub mod import;
mod incidents;
pub mod members;
#[cfg(any(test, feature = "test-util"))]
pub mod memory;
mod path_reader;
mod peers;
pub mod pressure;
mod queues;
pub mod refusal;
pub mod rejection;
mod reloads;
mod retirement;
pub mod route_table;
pub mod scope;
pub mod setup;
pub mod source_state;
mod spec;
mod stats;
pub mod status;

use std::future::{Future, ready};

pub use self::bind_retries::{BindRetries, BindRetry, MaybeBound};
pub use self::blocking_budget::{BlockingBudget, BudgetShare};
pub use self::caps::{
    Acks, DeadLetterOverflow, Exchange, Flow, GraphNode, Handover, HttpRequests, InstanceCaps,
    Origin, OwnPath, PayloadEncoder, Place, Preview, ReadAhead, Receiver, Rejections, Replies,
    Senders, SinkCaps, SinkOrder, SinkPreview, SinkTexts, SourceCaps, SourceTexts, SourceTopics,
    Spread, Subscriptions, Support, TextTemplate, ValueKeys,
};
pub use self::component::{
    ClientSession, Component, ComponentError, PreparedReload, Reload, ReloadPlan, Reloadable, Task,
};
pub use self::context::{ComponentContext, InheritedSocket, Process, SocketPool};
pub use self::demand::{FanOut, TopicDrops, Upstream};
pub use self::denials::{DeniedTopics, TopicAccess};
pub use self::drain::DrainPhases;
pub use self::erased::{AdapterInfo, AnyAdapter, AnyEnd, AnyInstance, AnySpec, RouteEnd};
pub use self::incidents::{IdConflicts, Incident, IncidentKind, SlowSubscriber};
pub use self::peers::{
    DeniedPeer, HubInfo, Links, PeerConnection, Peers, SiteAlarm, SiteHealth, SiteInfo, UnknownKey,
};
pub use self::queues::{
    QueueControl, QueueInfo, QueueKind, QueueStorage, Queues, RecordDecoder, SpooledMessage,
};
pub use self::reloads::Reloads;
pub use self::retirement::{Retirement, RetirementProgress};
pub use self::spec::{
    ComponentSpec, EndContext, EndScope, Folders, GatewaySettings, HeaderChanges, Instance,
    ListenerAddresses, LossPolicy, PEER_WRITER_PREFIX, RETURN_SUFFIX, Role, RoleKind, RouteEndSpec,
    RouteSpec, StoreFolder,
};
pub use self::stats::{DeliveryReports, LoopKind, RouteStats, TopicSampler, UnmatchedTopics};
#[cfg(feature = "cluster")]
use crate::cluster::{LogSpec, ReplicatedLog};
use crate::config::{Config, Diagnostics};
pub use crate::message::envelope::Deletions;

/// The result of [`Adapter::open_log`].
#[cfg(feature = "cluster")]
pub type OpenedLog = Result<std::sync::Arc<dyn ReplicatedLog>, ComponentError>;

/// One kind of broker connection or listener.
///
/// A protocol with both roles has two adapters. The gateway's registry is the only place that
/// names implementations.
pub trait Adapter: Sized + Send + Sync + 'static {
    /// The value of the `protocol` key.
    const PROTOCOL: &'static str;
    /// The protocol's name in diagnostics and in the reference, such as `AMQP 0-9-1`.
    const TITLE: &'static str;
    /// The URL schemes that select this adapter for a broker without a `protocol` key.
    const SCHEMES: &'static [&'static str] = &[];
    /// The value of the OpenTelemetry attribute `messaging.system`.
    const SYSTEM: &'static str = Self::PROTOCOL;
    /// The crates whose log events repeat the adapter's own, and are shown only at debug level.
    const QUIET_CRATES: &'static [&'static str] = &[];
    /// Whether a single component serves all configured brokers or listeners of this adapter.
    /// Otherwise each of them gets its own component.
    const SHARED: bool = false;
    /// A key in `route.from` or `route.to` that selects this adapter, in place of the `broker` or
    /// `listener` key. Only for a [shared](Self::SHARED) adapter.
    const END_KEY: Option<&'static str> = None;
    /// The optional keys of `[[acl]]` that this listener enforces, such as `client_id`.
    const ACL_KEYS: &'static [&'static str] = &[];
    /// The counters of this listener whose increase the gateway logs.
    const WATCHED: &'static [WatchedCounter] = &[];
    /// The description that the `init` and `bridge` commands use to offer this kind of broker.
    const SETUP: Option<&'static setup::BrokerSetup> = None;
    /// What routes need and [`probe`](Self::probe) cannot try without a side effect.
    const NOT_PROBED: Option<&'static str> = None;

    /// The keys that all brokers, or all listeners, have:
    /// [`BrokerConfig`](crate::config::BrokerConfig) or
    /// [`ListenerConfig`](crate::config::ListenerConfig).
    type Role: Role;
    /// The protocol-specific keys in the `[[broker]]` or `[[listener]]` table.
    type Options: Config;
    /// The protocol's keys in `route.from`.
    type Source: Config;
    /// The protocol's keys in `route.to`.
    type Sink: Config;
    /// The handle to a running component.
    type Component: Reloadable<Self>;

    /// Checks one `[[broker]]` or `[[listener]]` table, and may fill in derived values.
    fn check_instance(
        instance: &mut Instance<Self>,
        settings: &GatewaySettings,
        out: &mut Diagnostics,
    ) -> InstanceCaps;

    /// Checks a pattern of an ACL rule against this listener's topic syntax.
    ///
    /// # Errors
    /// Returns an error that describes the problem and the correct syntax.
    fn check_acl_pattern(_pattern: &str) -> Result<(), ComponentError> {
        Ok(())
    }

    /// Returns whether the ACL lets a route send a stored message of this listener again. A
    /// listener that checks [`may_route`](crate::access::acl::Permissions::may_route) for new messages
    /// implements this with the same comparison. Without a `source`, because the route of the message
    /// is gone, a name that would be denied at any source is denied.
    fn may_replay(
        _source: Option<&Self::Source>,
        _publish: crate::access::acl::StoredPublish<'_>,
    ) -> bool {
        true
    }

    /// Returns whether a source produces messages, requests, or either.
    fn source_exchange(_source: &Self::Source, _cx: &EndContext<'_, Self>) -> Exchange {
        Exchange::OneWay
    }

    /// Returns whether a sink accepts messages, requests, or either.
    fn sink_exchange(_sink: &Self::Sink, _cx: &EndContext<'_, Self>) -> Exchange {
        Exchange::OneWay
    }

    /// Checks a route's `from` table, may fill in derived values, and describes the source.
    fn source_caps(
        source: &mut Self::Source,
        cx: &EndContext<'_, Self>,
        out: &mut Diagnostics,
    ) -> SourceCaps;

    /// Checks a route's `to` table, may fill in derived values, and describes the sink.
    fn sink_caps(
        sink: &mut Self::Sink,
        cx: &EndContext<'_, Self>,
        out: &mut Diagnostics,
    ) -> SinkCaps;

    /// Returns the filters with which `source` receives what `sink` sends to the same
    /// [`GraphNode`], or `None` if it receives none of it. Loop detection uses this.
    fn subscriptions(
        _source: &Self::Source,
        caps: &SourceCaps,
        _sink: &Self::Sink,
    ) -> Option<Subscriptions> {
        Some(Subscriptions::of(caps))
    }

    /// Returns whether two sources at the same broker or listener each get their own copy of the
    /// same messages.
    fn receive_same_messages(_one: &Self::Source, _other: &Self::Source) -> bool {
        false
    }

    /// Checks all components of this adapter together with their routes, and may fill in derived
    /// values. A configuration that passes must not fail in [`build`](Self::build), except for
    /// reasons outside the file such as a port in use.
    fn validate(_specs: &mut [ComponentSpec<Self>], _out: &mut Diagnostics) {}

    /// Returns whether a component works the same under both settings, so that it survives a
    /// reload from one to the other.
    fn same_settings(current: &GatewaySettings, next: &GatewaySettings) -> bool {
        // Adding a site must not restart the listeners of other protocols.
        let without_peers = |settings: &GatewaySettings| GatewaySettings {
            peers: Vec::new(),
            memory_high: None,
            ..settings.clone()
        };
        without_peers(current) == without_peers(next)
    }

    /// Returns the most memory, in bytes, that clients can make the component hold, if nothing
    /// else limits them.
    fn max_memory(_spec: &ComponentSpec<Self>) -> u64 {
        0
    }

    /// Builds a component, taking its source and sink handles from `cx`.
    ///
    /// This runs on a thread that may block on files. Dropping the result must undo every effect,
    /// because a reload can still be rejected, and the component that is being replaced may still
    /// be running.
    ///
    /// # Errors
    /// Fails if a file cannot be read or an address cannot be bound.
    fn build(
        spec: &ComponentSpec<Self>,
        cx: ComponentContext,
    ) -> impl Future<Output = Result<(Self::Component, Task), ComponentError>> + Send;

    /// Connects to the broker and verifies the resources that the routes use, without writing,
    /// consuming or creating anything, and without disturbing a gateway that runs.
    ///
    /// Returns one entry for the connection, followed by one for each queue, exchange or stream.
    /// `check --connect` and `init` call this.
    fn probe(_spec: &ComponentSpec<Self>) -> impl Future<Output = Vec<ProbeResult>> + Send {
        ready(Vec::new())
    }

    /// Returns a client for the log of a cluster at this broker, without connecting. The default is
    /// `None`, for a broker that cannot hold one.
    #[cfg(feature = "cluster")]
    fn open_log(_spec: &ComponentSpec<Self>, _log: &LogSpec) -> Option<OpenedLog> {
        None
    }
}

/// The result of one step of [`Adapter::probe`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProbeResult {
    /// The route that the step belongs to, or `None` for the connection itself.
    pub route: Option<crate::RouteId>,
    /// A description of what was verified, such as ``queue `orders` exists``, or the error.
    pub result: Result<String, ComponentError>,
}

impl ProbeResult {
    /// Returns the result for a step that was left out. `step` says what, and why.
    #[must_use]
    pub fn not_tried(route: Option<&crate::RouteId>, step: impl std::fmt::Display) -> Self {
        Self {
            route: route.cloned(),
            result: Ok(format!("not tried: {step}")),
        }
    }
}

/// A counter of events that are too frequent to log one by one. The gateway logs its first increase
/// at once, and later ones at most once a minute.
#[derive(Debug, Clone, Copy)]
pub struct WatchedCounter {
    /// The counter. It must have the label `listener`.
    pub metric: crate::metrics::Metric,
    /// Further labels that select the series to add up.
    pub labels: &'static [(&'static str, &'static str)],
    /// The label of series that are left out, because they count normal operation.
    pub except: Option<(&'static str, &'static str)>,
    /// Writes the log line for a listener and an increase.
    pub log: fn(&str, u64),
}
