//! Loads the `[[route]]` tables.
//!
//! A route has two ends: its source (`from`) and its destination (`to`). The adapter of each end
//! reports what that end supports (`SourceCaps`, `SinkCaps`), and the route's delivery guarantee
//! and defaults are derived from those capabilities.

mod cycles;
mod derive;
mod duplex;
mod ends;
mod expressions;
mod guarantee;
mod otherwise;
mod replies;
mod table;

use std::collections::HashMap;
use std::ops::Deref;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use weida_engine::adapter::{
    AnyAdapter, AnyEnd, AnyInstance, DeadLetterOverflow, GatewaySettings, NativeDeadLetters,
    RouteEnd, RouteSpec,
};
use weida_engine::config::{Diagnostics, Section};
use weida_engine::engine::{
    DedupSettings, Overflow, Rate, ReportSettings, RequestSettings, RouteSettings,
};
use weida_engine::report;
use weida_engine::{DeliveryClass, Pattern, RouteId, Template};
use weida_expr::Pipeline;

pub(super) use self::expressions::descriptor_copy;
pub use self::table::{
    Buffer, DeadLetterDestination, DeadLetterFullPolicy, DeadLetterOptions, DeadLetterTo, Dedup,
    EndTarget, HeaderChanges, Protobuf, RateLimit, Report, Retry, RouteOptions,
};

/// Suffix that is appended to a route's name to name the route that carries its dead letters.
pub const DEAD_LETTER_SUFFIX: &str = ".dead";

/// The parts of the configuration that routes can refer to.
#[derive(Debug, Clone, Copy)]
pub(super) struct RouteScope<'a> {
    /// The whole document.
    pub(super) root: &'a Section,
    pub(super) adapters: &'a [AnyAdapter],
    /// The brokers and listeners whose tables were read successfully.
    pub(super) instances: &'a [AnyInstance],
    pub(super) settings: &'a GatewaySettings,
    pub(super) data_dir: &'a Path,
}

/// Reads and checks all routes, and returns the enabled and the disabled ones in file order.
/// Routes that the gateway adds, for an opposite direction or for dead letters, come last.
pub(super) fn load(
    scope: RouteScope<'_>,
    out: &mut Diagnostics,
) -> (Vec<RouteConfig>, Vec<RouteConfig>) {
    let mut loader = derive::RouteLoader::new(scope);
    let sections = scope.root.sections("route");
    let routes = sections.iter().filter_map(|table| loader.route(table, out));
    let (mut routes, disabled): (Vec<_>, Vec<_>) = routes.partition(|route| route.options.enabled);
    let return_routes = routes
        .iter()
        .filter_map(|route| loader.return_route(route, out));
    routes.extend(return_routes.collect::<Vec<_>>());
    let dead_letter_routes = routes
        .iter()
        .filter_map(|route| loader.dead_letter_route(route, out));
    routes.extend(dead_letter_routes.collect::<Vec<_>>());
    // These do not run, but their stored messages must not pass to another route.
    let reserved: Vec<_> = disabled
        .iter()
        .filter_map(|route| loader.dead_letter_route(route, out))
        .collect();
    check_unique_ids(reserved.iter().chain(&routes).chain(&disabled), out);
    otherwise::link(&mut routes, out);
    cycles::mark_two_way(&mut routes);
    replies::confine(&mut routes);
    cycles::check(&routes, out);
    (routes, disabled)
}

/// Reports each route that has the ID of an earlier one.
fn check_unique_ids<'a>(routes: impl Iterator<Item = &'a RouteConfig>, out: &mut Diagnostics) {
    let mut owners = HashMap::new();
    for config in routes {
        let route = &config.route;
        let owner = *owners.entry(&route.id).or_insert(&route.name);
        if *owner != route.name {
            let key = if config.section.has("id") {
                "id"
            } else {
                "name"
            };
            report!(out, error "E010" at config.section.value(key),
                "routes `{owner}` and `{}` both have the ID `{}`", route.name, route.id;
                help: "set another `id` on the route that should start with no state; \
                       the default is the route's name");
        }
    }
}

/// A validated route. It dereferences to [`RouteSpec`], the part that adapters use.
#[derive(Debug, Clone, PartialEq)]
pub struct RouteConfig {
    /// The part of the configuration that adapters use.
    pub spec: Arc<RouteSpec>,
    /// The source, or `None` if the route carries dead letters.
    pub from: Option<AnyEnd>,
    /// Set if this route carries dead letters: the ID of the route that they come from.
    pub dead_letters_of: Option<RouteId>,
    /// The destination.
    pub to: AnyEnd,
    /// The route's keys as written, plus the defaults that do not depend on the source or
    /// destination.
    pub options: RouteOptions,
    /// The reason the source and destination cannot provide at-least-once, if any.
    pub delivery_limit: Option<&'static str>,
    /// See [`RouteSettings::keeps_received`].
    pub keeps_received: bool,
    /// See [`RouteSettings::window_bytes`].
    pub window_bytes: usize,
    /// See [`RouteSettings::max_read_bytes`].
    pub max_read_bytes: usize,
    /// The destination of undeliverable messages.
    pub dead_letter_to: DeadLetterTo,
    /// The limits of the dead-letter queue.
    pub dead_letter_bounds: DeadLetterBounds,
    /// The template of the ordering key.
    pub ordering_key: Option<Template>,
    /// The destination's templates that tell which series a message belongs to, such as tags.
    pub series: Vec<Template>,
    /// The placeholders of the destination's query. Empty if the route has an ordering key.
    pub query_values: Vec<Template>,
    /// The route's expressions, if it has any.
    pub pipeline: Option<Arc<Pipeline>>,
    /// With `otherwise`, the other routes that read the same source.
    pub alternatives: Vec<Self>,
}

/// The limits of one route's dead-letter queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DeadLetterBounds {
    /// Maximum number of dead letters.
    pub max_messages: usize,
    /// Maximum total payload size, in bytes.
    pub max_bytes: u64,
    /// The policy when either limit is reached.
    pub on_full: DeadLetterOverflow,
    /// Whether the dead letters of full durable subscriptions are evicted at their own limits.
    pub evicts_overflow: bool,
}

impl DeadLetterBounds {
    fn new(options: &DeadLetterOptions, on_full: DeadLetterOverflow) -> Self {
        Self {
            max_messages: options.max_messages.get(),
            max_bytes: options.max_bytes.as_u64(),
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

impl RouteConfig {
    /// Returns the route's source and destination. A route that carries dead letters has only a
    /// destination.
    pub fn ends(&self) -> impl Iterator<Item = RouteEnd<'_>> {
        let ends = self.from.iter().chain([&self.to]);
        ends.map(|end| RouteEnd {
            end,
            spec: &self.spec,
        })
    }

    /// Returns the name of the route whose dead letters this route carries, if any.
    pub(crate) fn dead_letter_origin(&self) -> Option<&str> {
        self.dead_letters_of.as_ref()?;
        self.route.name.as_str().strip_suffix(DEAD_LETTER_SUFFIX)
    }

    /// Returns the route's table as JSON, with current key names.
    #[must_use]
    pub fn definition(&self) -> serde_json::Value {
        let mut definition = match self.dead_letter_origin() {
            Some(origin) => serde_json::json!({
                "name": self.route.name.as_str(),
                "from": { "dead_letters_of": origin },
            }),
            None => self.section.to_json(),
        };
        if let Some(from) = &self.from {
            definition["from"] = from.section.to_json();
        }
        definition["to"] = self.to.section.to_json();
        definition
    }

    /// Returns whether the source subscribes to `topic`.
    #[must_use]
    pub fn subscribes_to(&self, topic: &str) -> bool {
        let source = &self.source;
        let matches = |filter: &String| source.syntax.subscription_matches(filter, topic);
        let has_prefix = |prefix: &String| topic.starts_with(prefix);
        (source.filters.is_empty() || source.filters.iter().any(matches))
            && (source.prefixes.is_empty() || source.prefixes.iter().any(has_prefix))
    }

    /// Returns whether the source is a weida peer.
    #[must_use]
    pub fn is_from_peer(&self) -> bool {
        self.from.iter().any(|from| from.adapter.end_key.is_some())
    }

    /// Returns whether the destination is a weida peer.
    #[must_use]
    pub fn is_to_peer(&self) -> bool {
        self.to.adapter.end_key.is_some()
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
            (true, false) if self.source.fan_out => Pattern::Subscribe,
            (true, false) => Pattern::Pull,
            (false, true) => Pattern::Request,
            (false, false) if self.sink.completes_immediately => Pattern::Publish,
            (false, false) => Pattern::Push,
        }
    }

    /// Returns the engine's settings, except those that depend on the store and on other routes.
    #[must_use]
    pub fn settings(&self) -> RouteSettings {
        let route = &self.route;
        let options = &self.options;
        let at_most_once = route.delivery == DeliveryClass::AtMostOnce;
        let idempotent = self.idempotent && !at_most_once;
        let attempt_timeout = options.attempt_timeout.map(|timeout| timeout.get());
        let has_attempt_timeout = attempt_timeout.is_some()
            || self.sink.times_out_request_attempts && !self.source.unbounded_peer_latency;
        let attempt_timeout = attempt_timeout.unwrap_or(self.sink.attempt_timeout);
        let source_keeps_unacked =
            self.source.is_queue || self.source.acks.is_yes() && !route.is_request;
        // On a route that rejects, a source broker with its own dead-lettering would remove the
        // rejected message from its queue. Apply backpressure instead, which leaves the message in
        // the queue.
        let must_block = self.overflow == Overflow::Reject
            && self.source.native_dead_letters != NativeDeadLetters::No
            && !route.is_request;
        let (request_timeout, message_timeout) = if route.is_request {
            (route.timeout, None)
        } else {
            (None, route.timeout)
        };
        let retry = options.retry;
        RouteSettings {
            requests: request_timeout.map(|timeout| RequestSettings {
                timeout,
                idempotent,
                attempt_timeout: (idempotent && has_attempt_timeout).then_some(attempt_timeout),
            }),
            at_most_once,
            keeps_received: self.keeps_received,
            source_is_queue: self.source.is_queue,
            keeps_until_sent: !at_most_once
                || self.keeps_received
                || source_keeps_unacked && !self.accepts_loss,
            buffer_messages: self.buffer.0,
            buffer_bytes: self.buffer.1,
            window_bytes: self.window_bytes,
            max_message_bytes: route.max_message_bytes,
            max_read_bytes: self.max_read_bytes,
            max_in_flight: if route.is_request {
                self.max_in_flight.min(self.max_pending_replies)
            } else {
                self.max_in_flight
            },
            overflow: if must_block {
                Overflow::Block
            } else {
                self.overflow
            },
            store_first: self.is_acked_by_store(),
            fixed_destination: route.topic.is_static() || self.sink.fixed_destination,
            acks_in_order: self.source.acks_in_order,
            ordering: self.ordering,
            timeout: message_timeout,
            unresponsive_after: attempt_timeout,
            backoff: (retry.backoff_min.get(), retry.backoff_max.get()),
            on_unroutable: self.on_unroutable,
            dead_letter: self.dead_letter,
            refuse_when_dead_letters_full: self.dead_letter_bounds.on_full
                == DeadLetterOverflow::Refuse,
            max_attempts: options.dead_letter.max_attempts.as_u32(),
            rate: options.rate_limit.and_then(|rate| {
                let per_second = rate.per_second.get();
                let burst = match rate.burst.map_or(0, |burst| burst.as_u32()) {
                    0 => (per_second / 10.0).max(1.0) as u32,
                    burst => burst,
                };
                Rate::new(per_second, burst)
            }),
            dedup: options.dedup.as_ref().map(|dedup| DedupSettings {
                window: dedup.window.get(),
                entries: dedup.entries.get(),
                header: dedup.header.as_str().into(),
            }),
            report: options.report.as_ref().map(|report| ReportSettings {
                interval: report
                    .min_interval
                    .map_or(Duration::ZERO, |time| time.get()),
                max_topics: report.max_topics.get(),
            }),
            ..RouteSettings::default()
        }
    }
}
