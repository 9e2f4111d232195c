//! Turns the `[[route]]` tables into plans.
//!
//! A route has two ends: its source (`from`) and its destination (`to`). The adapter of each end
//! reports what that end supports (`SourceCaps`, `SinkCaps`), and the route's delivery guarantee
//! and defaults are derived from those capabilities.
//!
//! | Step | Result | Needs |
//! | --- | --- | --- |
//! | `read` | a draft of each route, which together form the `graph` | the tables |
//! | `resolve` | each route's guarantee, names and expressions | the routes that feed it |
//! | `planner` | each route's [`RouteConfig`] | all routes |

mod bridges;
pub(crate) mod budget;
mod calls;
mod cycles;
mod dead_letters;
mod duplex;
mod ends;
mod expressions;
pub(crate) mod graph;
mod guarantee;
mod labels;
mod otherwise;
mod outer_guarantees;
mod paths;
mod peer_writers;
mod planner;
mod read;
mod readers;
mod replies;
mod report;
mod resolve;
mod settings;
mod summaries;
mod table;
mod templates;
mod timer;

use std::collections::{BTreeSet, HashMap};
use std::ops::Deref;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use weida_engine::access::acl::{AclRule, PathAccess};
use weida_engine::adapter::{
    AnyAdapter, AnyEnd, AnyInstance, DeadLetterOverflow, EndScope, Flow, GatewaySettings,
    ListenerAddresses, OwnPath, RouteEnd, RouteSpec, SinkCaps, SourceCaps,
};
use weida_engine::config::{Diagnostics, Location, Section};
use weida_engine::report;
use weida_engine::{Pattern, RouteId, Template};
use weida_expr::{Pipeline, ReplyTransform};

pub(crate) use self::ends::NamedTables;
pub(crate) use self::expressions::descriptor_copy;
use self::graph::{Edge, Graph, Vertex};
pub(crate) use self::outer_guarantees::{OuterGuarantees, ReaderClass};
use self::planner::Planner;
use self::resolve::Resolved;
pub use self::summaries::SummaryPlan;
pub(crate) use self::summaries::totals_id;
pub use self::table::{
    Buffer, DeadLetterDestination, DeadLetterFullPolicy, DeadLetterOptions, DeadLetterTo, Dedup,
    EndTarget, Protobuf, RateLimit, ReplyOptions, Report, Retry, RouteOptions, Timer,
};

/// Suffix that is appended to a route's name to name the route that carries its dead letters.
pub const DEAD_LETTER_SUFFIX: &str = ".dead";
/// Suffix that is appended to a route's name to name the route that carries its replies.
pub const REPLY_SUFFIX: &str = ".reply";
/// Suffix that is appended to a route's name to name the route that carries its summaries.
pub const SUMMARY_SUFFIX: &str = ".summary";
/// Suffix that is appended to a route's ID to name the stored totals of its open periods.
pub const TOTALS_SUFFIX: &str = ".totals";

/// The parts of the configuration that routes can refer to.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RouteScope<'a> {
    /// The whole document.
    pub(crate) root: &'a Section,
    pub(crate) adapters: &'a [AnyAdapter],
    /// The brokers and listeners whose tables were read successfully.
    pub(crate) instances: &'a [AnyInstance],
    pub(crate) named_tables: &'a NamedTables<'a>,
    /// The adapters of which no table is missing from `instances`.
    pub(crate) complete_adapters: &'a [AnyAdapter],
    pub(crate) listeners: &'a [ListenerAddresses],
    pub(crate) settings: &'a GatewaySettings,
    pub(crate) acl: &'a [AclRule],
    /// What that ACL lets weida peers do.
    pub(crate) peers: &'a PathAccess,
    pub(crate) data_dir: &'a Path,
}

impl<'a> RouteScope<'a> {
    /// Returns the brokers or listeners among which are those that serve `end`.
    fn instances_of(self, end: &AnyEnd) -> &'a [AnyInstance] {
        if end.instance.is_empty() {
            // Listeners come first.
            let is_listener = |instance: &AnyInstance| instance.listener().is_some();
            return &self.instances[..self.instances.partition_point(is_listener)];
        }
        let mut named = self.named_tables.instances(&end.instance);
        let instance = named.find(|instance| instance.adapter == end.adapter);
        instance.map(std::slice::from_ref).unwrap_or_default()
    }

    /// Returns the context for validating a route's source or destination. It starts as a one-way
    /// route with an unknown source.
    const fn of_end(self, route: &'a str) -> EndScope<'a> {
        EndScope {
            route,
            is_request: false,
            source: None,
            listeners: self.listeners,
            settings: self.settings,
        }
    }
}

/// Returns the addresses of the listeners among `instances`.
pub(crate) fn listener_addresses(instances: &[AnyInstance]) -> Vec<ListenerAddresses> {
    let listeners = instances
        .iter()
        .filter(|instance| instance.listener().is_some());
    let addresses = listeners.map(|listener| ListenerAddresses {
        name: Arc::clone(&listener.name),
        protocol: listener.adapter.protocol,
        addresses: listener.caps.addresses.clone(),
    });
    addresses.collect()
}

/// Returns what `acl` lets peers do at the weida listeners among `instances`.
pub(crate) fn path_access(
    instances: &[AnyInstance],
    acl: &[AclRule],
    settings: &GatewaySettings,
) -> PathAccess {
    let listeners = instances
        .iter()
        .filter(|instance| instance.adapter.end_key.is_some())
        .map(|listener| (&*listener.name, &listener.caps.principals[..]));
    PathAccess::new(listeners, acl, &settings.peers)
}

/// Reads and checks all routes, and returns the enabled and the disabled ones in file order.
/// Routes that the gateway adds, for peers, an opposite direction or dead letters, come last.
pub(crate) fn load(
    scope: RouteScope<'_>,
    out: &mut Diagnostics,
) -> (Vec<RouteConfig>, Vec<RouteConfig>) {
    let resolved = resolve::all(&read::drafts(scope, out), scope, out).into_iter();
    let (mut enabled, mut disabled): (Vec<_>, Vec<_>) =
        resolved.partition(|route| route.draft.options.enabled);
    let budget = budget::Budget::new(&enabled, scope.settings.memory_high);
    for route in enabled.iter_mut().chain(&mut disabled) {
        budget.raise_size_limit(route);
    }
    // These do not run, but their stored messages must not pass to another route.
    let (reserved, disabled): (Vec<_>, Vec<_>) =
        (disabled.into_iter()).partition(|route| Edge::to(route) == Some(Edge::DeadLetters));
    check_unique_ids(reserved.iter().chain(&enabled).chain(&disabled), out);
    let alternatives = otherwise::alternatives(&enabled);
    otherwise::check(&enabled, &alternatives, out);
    // The options end here, so running code cannot read them.
    let graph = Graph::new(&enabled);
    let mut planner = Planner::new(scope, budget, &enabled, &graph, &alternatives);
    let routes = Vec::from_iter(enabled.iter().map(|route| planner.plan(route)));
    let disabled = Vec::from_iter(disabled.iter().map(|route| planner.plan(route)));
    cycles::check(&routes, &enabled, out);
    (routes, disabled)
}

/// Reports each route that has the ID of an earlier one.
fn check_unique_ids<'a>(routes: impl Iterator<Item = &'a Resolved>, out: &mut Diagnostics) {
    let mut owners = HashMap::new();
    for Resolved { draft: route, .. } in routes {
        let totals = route.summary_period().map(|_| totals_id(&route.id));
        for id in [route.id.clone()].into_iter().chain(totals) {
            let owner = *owners.entry(id.clone()).or_insert(&route.name);
            if *owner != route.name {
                let key = if route.section.has("id") {
                    "id"
                } else {
                    "name"
                };
                report!(out, error "E010" at route.section.value(key),
                    "routes `{owner}` and `{}` both have the ID `{id}`", route.name;
                    help: "set another `id` on the route that should start with no state; \
                           the default is the route's name");
            }
        }
    }
}

/// The plan of a route: its options, resolved with the defaults and the memory budget. It does not
/// change after loading.
///
/// It dereferences to [`RouteSpec`], the part that adapters use.
#[derive(Debug, Clone, PartialEq)]
pub struct RouteConfig {
    /// The part of the configuration that adapters use.
    pub spec: Arc<RouteSpec>,
    /// The source, or `None` if the route has an `own_source`.
    pub from: Option<AnyEnd>,
    /// The source, if it is a part of the gateway.
    pub own_source: Option<OwnSource>,
    /// What the sink uses in place of `spec`, if it replies only to requests and the route has
    /// `reply.to`.
    pub request_spec: Option<Arc<RouteSpec>>,
    /// Whether no call starts while `max_in_flight` replies are undelivered.
    pub waits_for_replies: bool,
    /// The destination. With a `summary`, only the route of the summaries sends to it.
    pub to: AnyEnd,
    /// The settings of `report.every`, if the route's messages go into totals.
    pub summary: Option<SummaryPlan>,
    /// The reason the source and destination cannot provide at-least-once, if any.
    pub delivery_limit: Option<&'static str>,
    /// The units in which the messages of its sources keep their order, unless it sets `ordering_key`.
    pub ordering_units: BTreeSet<&'static str>,
    /// The most routes that a message may have passed before this one.
    pub max_hops: usize,
    /// The file from which the types of Protobuf payloads were read.
    pub descriptor_file: Option<PathBuf>,
    /// The route that carries this route's dead letters to a destination, if any.
    pub dead_letter_route: Option<RouteId>,
    /// Whether the route confines senders by `{peer}`, which a reply address would get around.
    pub removes_reply_address: bool,
    /// The limits of the dead-letter queue.
    pub dead_letter_bounds: DeadLetterBounds,
    /// The destination's templates that tell which series a message belongs to, such as tags.
    pub series: Vec<Template>,
    /// The placeholders of the destination's query. Empty if the route has an ordering key.
    pub query_values: Vec<Template>,
    /// The route's expressions, if it has any.
    pub pipeline: Option<Arc<Pipeline>>,
    /// The expression that computes the payload of each reply.
    pub reply_transform: Option<Arc<ReplyTransform>>,
    /// With `otherwise`, the other routes that read the same source.
    pub alternatives: Arc<[Self]>,
    /// The names of the source at its broker, such as a queue or a list of topics.
    pub source_names: Vec<String>,
    /// The destination for operators, such as `broker plant, queue readings`.
    pub destination_label: String,
    /// The destination's weida path or URL.
    pub weida_address: Option<String>,

    /// The `[[route]]` table as written, which only the loader may read.
    pub(crate) section: Section,
}

/// A source that no adapter serves.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum OwnSource {
    /// A timer with this period.
    Timer(Duration),
    /// The replies that the destination of this route gives.
    Replies(RouteId),
    /// The summaries of this route's readings.
    Summaries(RouteId),
    /// The dead letters of this route.
    DeadLetters(RouteId),
}

impl OwnSource {
    /// Returns whether the messages come from another route.
    const fn is_route(&self) -> bool {
        match self {
            Self::Timer(_) => false,
            Self::Replies(_) | Self::Summaries(_) | Self::DeadLetters(_) => true,
        }
    }
}

/// The limits of one route's dead-letter queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DeadLetterBounds {
    /// Maximum number of dead letters.
    pub max_messages: usize,
    /// Maximum total payload size, in bytes.
    pub max_bytes: u64,
    /// Whether `max_messages` is a default, which a store on disk replaces by the room that it has.
    pub has_default_messages: bool,
    /// Whether `max_bytes` is such a default. The room in the store then replaces it.
    pub has_default_bytes: bool,
    /// The policy when either limit is reached.
    pub on_full: DeadLetterOverflow,
    /// Replaces `on_full` for a message from the spool, which can no longer be refused.
    pub on_full_if_spooled: Option<DeadLetterOverflow>,
    /// Whether the dead letters of full durable subscriptions are evicted at their own limits.
    pub evicts_overflow: bool,
}

impl DeadLetterBounds {
    const MAX_MESSAGES: usize = 10_000;
    const MAX_BYTES: u64 = 64 << 20;

    fn new(options: &DeadLetterOptions, on_full: DeadLetterOverflow) -> Self {
        Self {
            max_messages: (options.max_messages).map_or(Self::MAX_MESSAGES, |max| max.get()),
            max_bytes: (options.max_bytes).map_or(Self::MAX_BYTES, |max| max.as_u64()),
            has_default_messages: options.max_messages.is_none(),
            has_default_bytes: options.max_bytes.is_none(),
            on_full_if_spooled: None,
            evicts_overflow: options.on_full != Some(DeadLetterFullPolicy::Block),
            on_full: match options.on_full {
                Some(DeadLetterFullPolicy::Block) => DeadLetterOverflow::Block,
                Some(DeadLetterFullPolicy::DropOldest) => DeadLetterOverflow::DropOldest,
                None => on_full,
            },
        }
    }
}

impl Default for DeadLetterBounds {
    fn default() -> Self {
        Self::new(&DeadLetterOptions::default(), DeadLetterOverflow::Block)
    }
}

impl Deref for RouteConfig {
    type Target = RouteSpec;

    fn deref(&self) -> &RouteSpec {
        &self.spec
    }
}

impl Vertex for RouteConfig {
    fn id(&self) -> &RouteId {
        &self.route.id
    }

    fn source(&self) -> &SourceCaps {
        &self.source
    }

    fn sink(&self) -> &SinkCaps {
        &self.sink
    }

    fn own_source(&self) -> Option<&OwnSource> {
        self.own_source.as_ref()
    }
}

impl RouteConfig {
    /// Returns the route's source and destination. A route without [`from`](Self::from) has only a
    /// destination, and one with a [`summary`](Self::summary) only a source.
    pub fn ends(&self) -> impl Iterator<Item = RouteEnd<'_>> {
        let sink = (&self.to, self.request_spec.as_ref().unwrap_or(&self.spec));
        let source = self.from.iter().map(|from| (from, &self.spec));
        let sink = self.summary.is_none().then_some(sink);
        source.chain(sink).map(|(end, spec)| RouteEnd {
            end,
            spec,
            route_section: &self.section,
        })
    }

    /// Returns the name of the route whose dead letters this route carries, if any.
    pub(crate) fn dead_letter_origin(&self) -> Option<&str> {
        self.dead_letters_of.as_ref()?;
        self.route.name.as_str().strip_suffix(DEAD_LETTER_SUFFIX)
    }

    /// Returns the period of the route's timer, if that is its source.
    pub(crate) const fn period(&self) -> Option<Duration> {
        match self.own_source {
            Some(OwnSource::Timer(period)) => Some(period),
            _ => None,
        }
    }

    /// Returns the ID of the route whose replies this route carries, if any.
    pub(crate) const fn replies_of(&self) -> Option<&RouteId> {
        match &self.own_source {
            Some(OwnSource::Replies(origin)) => Some(origin),
            _ => None,
        }
    }

    /// Returns the name of the route whose replies this route carries, if any.
    pub(crate) fn reply_origin(&self) -> Option<&str> {
        self.replies_of()?;
        self.route.name.as_str().strip_suffix(REPLY_SUFFIX)
    }

    /// Returns the ID of the route whose summaries this route carries, if any.
    pub(crate) const fn summaries_of(&self) -> Option<&RouteId> {
        match &self.own_source {
            Some(OwnSource::Summaries(origin)) => Some(origin),
            _ => None,
        }
    }

    /// Returns the name of the route whose summaries this route carries, if any.
    pub(crate) fn summary_origin(&self) -> Option<&str> {
        self.summaries_of()?;
        self.route.name.as_str().strip_suffix(SUMMARY_SUFFIX)
    }

    /// Returns whether the route carries the replies, summaries or dead letters of another one.
    pub(crate) fn is_carrier(&self) -> bool {
        self.own_source.as_ref().is_some_and(OwnSource::is_route)
    }

    /// Returns where the route or one of its keys is written.
    pub(crate) fn location(&self, key: Option<&str>) -> Location {
        key.map_or_else(|| self.section.location(), |key| self.section.key(key))
    }

    /// Returns the route's table as JSON, with current key names.
    #[must_use]
    pub fn definition(&self) -> serde_json::Value {
        let name = self.route.name.as_str();
        let derived =
            |key: &str, origin: &str| serde_json::json!({ "name": name, "from": { key: origin } });
        let mut definition = if let Some(origin) = self.dead_letter_origin() {
            derived("dead_letters_of", origin)
        } else if let Some(origin) = self.reply_origin() {
            derived("replies_of", origin)
        } else if let Some(origin) = self.summary_origin() {
            derived("summaries_of", origin)
        } else {
            self.section.to_written_json()
        };
        if let Some(from) = &self.from {
            definition["from"] = from.section.to_written_json();
        }
        definition["to"] = self.to.section.to_written_json();
        definition
    }

    /// Returns whether the source subscribes to `topic`.
    #[must_use]
    pub fn subscribes_to(&self, topic: &str) -> bool {
        let source = &self.source;
        let matches = |filter: &String| source.topics.syntax.subscription_matches(filter, topic);
        let has_prefix = |prefix: &String| topic.starts_with(prefix);
        (source.topics.filters.is_empty() || source.topics.filters.iter().any(matches))
            && (source.topics.prefixes.is_empty() || source.topics.prefixes.iter().any(has_prefix))
    }

    /// Splits the topic of a test message from its query, which is empty unless the route reads
    /// URLs and sees their queries.
    pub(crate) fn split_query<'a>(&self, target: &'a str) -> (&'a str, &'a str) {
        match target
            .split_once('?')
            .zip(self.source.origin.senders.http.as_ref())
        {
            Some(((path, _), http)) if http.signature_header.is_some() => (path, ""),
            Some((parts, _)) => parts,
            None => (target, ""),
        }
    }

    /// Returns whether the source is a weida peer or path.
    #[must_use]
    pub fn is_from_peer(&self) -> bool {
        self.from.iter().any(|from| from.adapter.end_key.is_some())
    }

    /// Returns whether the route subscribes to a path at which other routes publish.
    #[must_use]
    pub fn is_reader(&self) -> bool {
        self.source.own_path == Some(OwnPath::Published)
    }

    /// Returns whether the destination is a weida peer or path.
    #[must_use]
    pub fn is_to_peer(&self) -> bool {
        self.to.adapter.end_key.is_some() && self.summary.is_none()
    }

    /// Returns the route's direction relative to weida peers, for the admin API.
    #[must_use]
    pub fn direction(&self) -> &'static str {
        match (self.is_from_peer(), self.is_to_peer()) {
            (true, _) => "egress",
            (false, true) => "ingress",
            (false, false) => "across",
        }
    }

    /// Returns the messaging pattern of the route's weida source or destination. For a route
    /// without one, returns the weida pattern that behaves like its destination.
    #[must_use]
    pub fn pattern(&self) -> Pattern {
        match (self.is_from_peer(), self.route.is_request) {
            (true, true) => Pattern::Reply,
            (true, false) if self.source.origin.flow == Flow::FanOut || self.is_reader() => {
                Pattern::Subscribe
            }
            (true, false) => Pattern::Pull,
            (false, true) => Pattern::Request,
            (false, false) if self.sink.handover.is_instant() || self.sink.has_readers() => {
                Pattern::Publish
            }
            (false, false) => Pattern::Push,
        }
    }

    /// Returns whether the route has a condition for forwarding a message.
    #[must_use]
    pub fn filters(&self) -> bool {
        self.pipeline.as_deref().is_some_and(Pipeline::filters)
    }

    /// Returns whether the route computes a new payload.
    #[must_use]
    pub fn transforms(&self) -> bool {
        self.pipeline.as_deref().is_some_and(Pipeline::transforms)
    }
}
