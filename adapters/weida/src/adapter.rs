//! The `Adapter` implementation for weida: the capabilities of weida sources and sinks, and the
//! checks across listeners and routes.

mod component;
mod paths;
mod probe;

use std::collections::{BTreeMap, BTreeSet};

use weida_core::validate_endpoint_path;
use weida_engine::access::auth::PrincipalKind;
use weida_engine::adapter::{
    Acks, ComponentError, ComponentSpec, DeadLetterOverflow, Deletions, EndContext, Exchange, Flow,
    GatewaySettings, Handover, Instance, InstanceCaps, OwnPath, ProbeResult, RETURN_SUFFIX,
    Receiver, Rejections, Replies, SinkCaps, SourceCaps, Spread, Support, Task, WatchedCounter,
};
use weida_engine::config::{Bind, Diagnostics, ListenerConfig, Section};
use weida_engine::engine::{DeadLetterTarget, Unroutable};
use weida_engine::{AckOn, Adapter, ComponentContext, Level, RouteId, WEIDA, report};

pub use self::component::Inspector;
use self::component::WeidaComponent;
use crate::config::{
    ListenerOptions, SITE_EVENTS, SinkConfig, SinkPattern, SourceConfig, SourcePattern,
    WeidaConfig, check_address, end_node, inlets,
};
use crate::link::frame::MAX_FILTERS;
use crate::link::remote::NOT_CONNECTED;
use crate::peer_path;
use crate::peer_path::PeerPath;

/// The adapter for the gateway's weida listeners, sources and sinks.
#[derive(Debug)]
pub(crate) struct WeidaAdapter;

pub(crate) type Spec = ComponentSpec<WeidaAdapter>;

impl WeidaConfig for WeidaAdapter {}

impl Adapter for WeidaAdapter {
    const PROTOCOL: &'static str = "weida";
    const TITLE: &'static str = "weida";
    const SHARED: bool = true;
    const END_KEY: Option<&'static str> = Some("weida");
    const WATCHED: &'static [WatchedCounter] = crate::metrics::WATCHED;

    type Role = ListenerConfig;
    type Options = ListenerOptions;
    type Source = SourceConfig;
    type Sink = SinkConfig;
    type Component = WeidaComponent;

    fn check_instance(
        instance: &mut Instance<Self>,
        _settings: &GatewaySettings,
        out: &mut Diagnostics,
    ) -> InstanceCaps {
        let section = &instance.section;
        let unsupported_keys = [
            "auth",
            "tls",
            "allow_plaintext_password",
            "max_sessions",
            "handshake_timeout",
        ];
        section.reject(&unsupported_keys, "a weida listener", out);
        if let Some(path) = &instance.options.acl_query_path
            && let Err(error) = validate_endpoint_path(path)
        {
            report!(out, error "E032" at section.value("acl_query_path"),
                "{path:?} is not a weida path: {error}";
                help: "write a path that starts with `/`: `acl_query_path = \"/may-i\"`");
        }
        let principal = if instance.options.require_client_identity {
            PrincipalKind::Peer
        } else {
            PrincipalKind::Anonymous
        };
        InstanceCaps {
            addresses: Vec::from_iter(Bind::check(&instance.common.bind, false, section, out)),
            is_udp: true,
            principals: vec![principal],
            ..InstanceCaps::default()
        }
    }

    fn check_acl_pattern(pattern: &str) -> Result<(), ComponentError> {
        if pattern == "*" || validate_endpoint_path(pattern).is_ok() {
            return Ok(());
        }
        let error = ComponentError::new(format!("{pattern:?} is not a weida path"));
        Err(error.with_help("write a whole path such as \"/events\", or \"*\" for all paths"))
    }

    fn source_exchange(source: &SourceConfig, _cx: &EndContext<'_, Self>) -> Exchange {
        match source.pattern() {
            SourcePattern::Reply => Exchange::Request,
            SourcePattern::Subscribe | SourcePattern::Pull | SourcePattern::Queue => {
                Exchange::OneWay
            }
        }
    }

    fn sink_exchange(sink: &SinkConfig, _cx: &EndContext<'_, Self>) -> Exchange {
        match sink.pattern() {
            SinkPattern::Request => Exchange::Request,
            SinkPattern::Publish
            | SinkPattern::Push
            | SinkPattern::Queue
            | SinkPattern::Subscriptions => Exchange::OneWay,
        }
    }

    fn source_caps(
        source: &mut SourceConfig,
        cx: &EndContext<'_, Self>,
        out: &mut Diagnostics,
    ) -> SourceCaps {
        let pattern = source.pattern();
        let own_path = source.own_path();
        let binds = source.path().is_some() || own_path.is_some();
        source.pattern = Some(pattern);
        source.check_topic(cx.section, out);
        source.check_queue_keys(cx.section, out);
        if source.weida == SITE_EVENTS {
            cx.section.reject(&["pattern"], "`$sites`", out);
            let mut caps = SourceCaps::new(&WEIDA);
            caps.address = Some(source.weida.clone());
            caps.topics.filters = vec!["#".to_owned()];
            caps.origin.can_retain_undeliverable = false;
            return caps;
        }
        let filters = source.filters();
        let is_queue = source.writer_pattern() == Some(SinkPattern::Queue);
        let mut caps = SourceCaps {
            node: end_node(check_address(&mut source.weida, binds, cx, out), is_queue),
            own_path,

            address: Some(source.weida.clone()),
            ..SourceCaps::new(&WEIDA)
        };
        caps.topics.filters =
            Vec::from_iter(filters.iter().map(|filter| filter.as_str().to_owned()));
        caps.origin.senders.has_peer_names = true;
        caps.texts.loop_header = "extension 65";
        if !binds {
            caps.texts.initial_status = Some(NOT_CONNECTED);
        }
        match pattern {
            // The gateway replaces the origin with that of the path's writers.
            SourcePattern::Subscribe if own_path == Some(OwnPath::Published) => {
                caps.rejections = Rejections::Unsupported;
                caps.origin.dead_letter_overflow = DeadLetterOverflow::Block;
            }
            SourcePattern::Subscribe => {
                caps.rejections = Rejections::Unsupported;
                caps.origin.acks =
                    Acks::None("a weida publisher does not wait for acknowledgements");
                caps.origin.flow = Flow::FanOut;
                caps.origin.can_retain_undeliverable = false;
            }
            // A pusher that does not request a delivery report gets its transport receipt (QUIC's
            // acknowledgement of the stream) before the route sees the message. It then discards
            // the message, so a rejection loses it.
            SourcePattern::Pull => {
                caps.rejections = Rejections::Lost;
                caps.origin.flow = Flow::Queue;
                caps.origin.can_retain_undeliverable = false;
            }
            SourcePattern::Reply => {}
            SourcePattern::Queue => {
                caps.origin.flow = Flow::Queue;
                caps.origin.dead_letter_overflow = DeadLetterOverflow::Block;
            }
        }
        caps
    }

    fn sink_caps(
        sink: &mut SinkConfig,
        cx: &EndContext<'_, Self>,
        out: &mut Diagnostics,
    ) -> SinkCaps {
        let pattern = sink.pattern();
        let binds = sink.path().is_some();
        sink.pattern = Some(pattern);
        sink.check_queue_keys(cx.section, out);
        let mut caps = SinkCaps::new(&WEIDA);
        match pattern {
            SinkPattern::Publish => {
                caps.handover = Handover {
                    receiver: Receiver::InstantSubscribers,
                    spool: Support::No("weida subscribers get a message at once or never"),
                    ..Handover::unconfirmed("weida subscribers do not acknowledge")
                };
                caps.unroutable = Unroutable::Filter;
            }
            SinkPattern::Push => {
                caps.handover = Handover {
                    receiver: Receiver::Peer,
                    confirms: Level::Accepted,
                    ..Handover::at(Level::Processed, "`processed` is the highest level")
                };
                caps.spread = Spread::Fixed;
                caps.attempt_timeout += sink.max_delay();
            }
            SinkPattern::Queue | SinkPattern::Subscriptions => {
                let reason = "a queue confirms a message when it is on disk";
                caps.handover = Handover::at(Level::Stored, reason);
                caps.handover.receiver = Receiver::Store;
                if PeerPath::parse(&sink.weida).is_some() {
                    // In memory, the messages for one site's full queue would hold up the other sites.
                    caps.handover.receiver = Receiver::SiteQueues;
                } else if pattern == SinkPattern::Queue {
                    caps.spread = Spread::Fixed;
                }
                caps.unroutable = Unroutable::Filter;
            }
            SinkPattern::Request => {
                caps.handover.max_ack.1 = "a weida replier confirms only the receipt, or replies";
                caps.replies = Replies::AfterReceipt;
            }
        }
        if !binds {
            caps.texts.initial_status = Some(NOT_CONNECTED);
        }
        SinkCaps {
            node: end_node(sink.check_address(cx, out), pattern == SinkPattern::Queue),
            own_path: sink.own_path(),
            address: Some(sink.weida.clone()),
            template: sink.topic.clone(),
            deletions: Deletions::Applied,

            ..caps
        }
    }

    fn validate(specs: &mut [Spec], out: &mut Diagnostics) {
        for spec in specs {
            check_shared_paths(spec, out);
            paths::check(spec, out);
            check_filter_count(spec, out);
            check_queues(spec, out);
            check_delays(spec, out);
            check_groups(spec, out);
            check_acl(spec, out);
            check_return_acl(spec, out);
        }
    }

    fn same_settings(current: &GatewaySettings, next: &GatewaySettings) -> bool {
        current == next
    }

    async fn build(
        spec: &Spec,
        cx: ComponentContext,
    ) -> Result<(WeidaComponent, Task), ComponentError> {
        WeidaComponent::build(spec, &cx)
    }

    async fn probe(spec: &Spec) -> Vec<ProbeResult> {
        let results = Box::pin(probe::probe(spec)).await;
        results.unwrap_or_else(|error| {
            vec![ProbeResult {
                route: None,
                result: Err(error),
            }]
        })
    }
}

/// A route's source or destination that binds a path on the weida listeners.
struct BoundEnd<'a> {
    route: &'a RouteId,
    path: String,
    /// Whether sites connect to reply there. `pattern` is then `None`.
    sends_requests: bool,
    /// The source's pattern, `Queue` for a queue or its subscriptions, or `None` for a publisher.
    pattern: Option<SourcePattern>,
    /// Whether the route is the one that writes what peers push to a published path.
    is_peer_writer: bool,
    section: &'a Section,
}

fn bound_ends(spec: &Spec) -> Vec<BoundEnd<'_>> {
    let sinks = spec
        .sinks
        .iter()
        .filter(|sink| sink.config.path().is_some())
        .flat_map(|sink| {
            let paths = peer_path::expand(&sink.config.weida, &spec.settings.peers);
            paths.into_iter().map(|(path, _)| BoundEnd {
                route: &sink.spec.route.name,
                path,
                sends_requests: sink.config.pattern() == SinkPattern::Request,
                pattern: sink.config.is_queue().then_some(SourcePattern::Queue),
                is_peer_writer: sink.spec.is_peer_writer(),
                section: &sink.section,
            })
        });
    let inlets = inlets(spec);
    let sources = spec.sources.iter().filter_map(|source| {
        let path = source.config.path()?;
        if inlets.contains(&source.spec.route.id) {
            return None;
        }
        Some(BoundEnd {
            route: &source.spec.route.name,
            path: path.to_owned(),
            sends_requests: false,
            pattern: source.config.pattern,
            is_peer_writer: source.spec.is_peer_writer(),
            section: &source.section,
        })
    });
    sinks.chain(sources).collect()
}

/// Checks the routes that share a queue, which `check_shared_paths` allows.
fn check_queues(spec: &Spec, out: &mut Diagnostics) {
    let inlets = inlets(spec);
    let mut first_writers = BTreeMap::new();
    let mut first_inlets = BTreeMap::new();
    for sink in spec.sinks.iter().filter(|sink| sink.config.is_queue()) {
        let path = &sink.config.weida;
        let first = *first_writers.entry(path).or_insert(sink);
        let route = &sink.spec.route;
        let inlet =
            (inlets.contains(&route.id)).then(|| *first_inlets.entry(path).or_insert(route));
        let message = if first.config.pattern() != sink.config.pattern() {
            format!(
                "route `{}` binds {path} with another pattern",
                first.spec.route.name
            )
        } else if let Some(other) = inlet.filter(|inlet| inlet.id != route.id) {
            format!(
                "route `{}` already receives what peers send to {path}",
                other.name
            )
        } else {
            continue;
        };
        let help = "choose another path for this route";
        out.error("E034", sink.section.value("weida"), message, help);
    }
    let mut consumed = BTreeMap::new();
    for source in &spec.sources {
        let config = &source.config;
        let route = &source.spec.route.name;
        // Unlike a gateway's streams at a hub, its own consumers do not replace each other.
        let is_own_queue = config.writer_pattern() == Some(SinkPattern::Queue);
        let filters = is_own_queue.then(|| config.filters());
        if config.pattern() == SourcePattern::Queue
            && let Some(first) =
                consumed.insert((&config.weida, &config.subscription, filters), route)
        {
            report!(out, error "E034" at source.section.value("weida"),
                "route `{first}` already consumes this queue, and each message goes to one consumer";
                help: "give each route its own queue, or its own `subscription`");
        }
    }
}

/// Checks that routes share a path only if all of them publish at it, or fill a queue there.
fn check_shared_paths(spec: &Spec, out: &mut Diagnostics) {
    let mut ends = bound_ends(spec);
    // That route exists only beside another one, which has any error.
    ends.retain(|end| !end.is_peer_writer);
    let mut first_ends = BTreeMap::<&str, &BoundEnd<'_>>::new();
    for end in &ends {
        let path = end.path.as_str();
        let mut listeners = spec.instances.iter();
        let query_listener =
            listeners.find(|listener| listener.options.acl_query_path.as_deref() == Some(path));
        let first = first_ends.get(path).copied();
        first_ends.entry(path).or_insert(end);
        let message = match (
            query_listener,
            first.map(|first| (first.route, first.pattern)),
        ) {
            (Some(listener), _) => format!("{path} is the `acl_query_path` of `{}`", listener.name),
            (None, Some((route, pattern))) if pattern != end.pattern => {
                format!("route `{route}` binds {path} with another pattern")
            }
            (None, Some((route, Some(SourcePattern::Pull | SourcePattern::Reply)))) => {
                format!("route `{route}` already receives what peers send to {path}")
            }
            (None, Some((route, _)))
                if end.sends_requests || first.is_some_and(|first| first.sends_requests) =>
            {
                format!("route `{route}` already uses {path}")
            }
            (None, _) => continue,
        };
        let reader_keys = match end.pattern {
            Some(SourcePattern::Pull) => paths::reader_keys(spec, path),
            _ => None,
        };
        let help = reader_keys.map_or_else(
            || "choose another path for this route".to_owned(),
            |keys| format!("to read what routes write there, set `{keys}` in `from`"),
        );
        out.error("E034", end.section.value("weida"), message, help);
    }
}

/// Checks that the routes that share the connection to one publisher do not exceed its filter
/// limit.
fn check_filter_count(spec: &Spec, out: &mut Diagnostics) {
    let mut by_url = BTreeMap::<&str, BTreeSet<_>>::new();
    for source in &spec.sources {
        if source.config.pattern() != SourcePattern::Subscribe || source.config.own_path().is_some()
        {
            continue;
        }
        let url = &source.config.weida;
        let filters = by_url.entry(url).or_default();
        let was_within_limit = filters.len() <= MAX_FILTERS;
        filters.extend(source.config.filters());
        if was_within_limit && filters.len() > MAX_FILTERS {
            report!(out, error "E043" at source.section.value("topic"),
                "the routes from `{url}` have more than {MAX_FILTERS} different filters, so the \
                 publisher would close their connection";
                help: "combine filters with wildcards, or publish some topics at a second path");
        }
    }
}

/// Warns about the path of a derived opposite direction that no ACL rule allows. The file does not
/// name that path, so it is easy to miss.
fn check_return_acl(spec: &Spec, out: &mut Diagnostics) {
    for end in bound_ends(spec) {
        let path = end.path.as_str();
        let key = end.pattern.map_or("subscribe", |_| "publish");
        let mut allowed = spec.acl.iter().flat_map(|rule| match end.pattern {
            Some(_) => &rule.publish,
            None => &rule.subscribe,
        });
        if path.ends_with(RETURN_SUFFIX) && !allowed.any(|entry| entry == "*" || entry == path) {
            report!(out, warning "W012" at end.section.value("weida"),
                "no ACL rule allows {path}, which carries the opposite direction of this route";
                help: "add {path:?} to `{key}` in the `[[acl]]` rule for the other gateway");
        }
    }
}

fn check_acl(spec: &Spec, out: &mut Diagnostics) {
    let mut usable = BTreeSet::new();
    for end in bound_ends(spec) {
        if end.pattern.is_some() {
            usable.insert(("publish", end.path.clone()));
        }
        if matches!(end.pattern, None | Some(SourcePattern::Queue)) {
            usable.insert(("subscribe", end.path));
        }
    }
    for rule in &spec.acl {
        // Skip a rule that applies to all listeners: its entries may be topics of another protocol.
        if rule.listener.is_none() {
            continue;
        }
        for (key, paths, verb) in [
            ("publish", &rule.publish, "receives"),
            ("subscribe", &rule.subscribe, "publishes"),
        ] {
            for (index, path) in paths.iter().enumerate() {
                if path.starts_with('/')
                    && !path.contains("{peer}")
                    && !usable.contains(&(key, path.clone()))
                {
                    let is_pulled = spec.sources.iter().any(|end| {
                        end.config.weida == *path && end.config.pattern() == SourcePattern::Pull
                    });
                    let help = if is_pulled {
                        "remove this entry; or, to let peers read what other peers push there, \
                         set `pattern = \"subscribe\"` in the `from` of the path's route"
                    } else {
                        "write the whole path of a route, or remove this entry"
                    };
                    report!(out, warning "W010" at rule.section.item(key, index),
                        "no route {verb} at {path}"; help: "{help}");
                }
            }
        }
    }
}

/// Warns about a `max_delay` for which the source would have to wait.
fn check_delays(spec: &Spec, out: &mut Diagnostics) {
    for sink in &spec.sinks {
        let settings = &sink.spec.settings;
        let spools = settings.spool.takes_late();
        if !sink.config.max_delay().is_zero() && !spools {
            let can_spill = sink.spec.route.ack_on != AckOn::Processed
                && settings.dead_letter != DeadLetterTarget::Source;
            let help = if can_spill {
                "add `overflow = \"spill\"` to the route"
            } else {
                "remove `max_delay`"
            };
            report!(out, warning "W015" at sink.section.key("max_delay"),
                "the source waits this long for its acknowledgements, and may fall behind";
                help: "{help}");
        }
    }
}

/// Warns about groups without a member.
fn check_groups(spec: &Spec, out: &mut Diagnostics) {
    let groups: BTreeSet<_> = spec
        .settings
        .peers
        .iter()
        .flat_map(|peer| &peer.groups)
        .map(|group| format!("group:{group}"))
        .collect();
    for rule in &spec.acl {
        for (index, principal) in rule.principals.iter().enumerate() {
            if let Some(group) = principal.parts().0.strip_prefix("group:")
                && !groups.contains(principal.parts().0)
                && !groups.iter().any(|group| principal.matches(group))
                // A new hub has its rule for the sites before it has invited the first.
                && (group != "sites" || !spec.settings.peers.is_empty())
            {
                report!(out, warning "W010" at rule.section.item("principals", index),
                    "no peer is in the group `{group}`";
                    help: "add a `[[peer]]` with `groups = [{group:?}]`");
            }
        }
    }
}
