//! The configuration keys of weida listeners, sources and destinations, and their validation.

use std::collections::HashSet;
use std::time::Duration;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use smart_default::SmartDefault;
use weida_broker::{MAX_SUBSCRIPTION_NAME_BYTES, is_subscription_name};
use weida_core::{DEFAULT_PORT, EndpointAddr, Filter, validate_endpoint_path};
use weida_engine::adapter::{ComponentSpec, EndContext, GraphNode, OwnPath};
use weida_engine::config::{
    Count, Diagnostics, GIB, KIB, ListenerConfig, OneOrMany, SECOND, Section, Size, Time, YEAR,
};
use weida_engine::{Adapter, RouteId, report};

use crate::link;
use crate::peer_path::{OWN_NAME, PeerPath};

/// The source of the events about sites.
pub(crate) const SITE_EVENTS: &str = "$sites";

const FILTER_SYNTAX: &str =
    "separate segments with `.`, and use `*` for one whole segment or a final `#` for the rest";

/// An adapter with the keys of this module. It lets the lower layers read a `ComponentSpec`.
pub(crate) trait WeidaConfig:
    Adapter<Role = ListenerConfig, Options = ListenerOptions, Source = SourceConfig, Sink = SinkConfig>
{
}

/// The keys of a weida listener.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, JsonSchema, SmartDefault)]
#[serde(default)]
pub(crate) struct ListenerOptions {
    /// Requires peers to authenticate with a key. Otherwise all peers are `anonymous`, even those
    /// with a key.
    #[default(true)]
    pub(crate) require_client_identity: bool,
    /// A path at which a peer can query whether it may subscribe. The request
    /// `{"path": "/events", "filter": "#"}` gets `{"granted": true}` or `false`.
    pub(crate) acl_query_path: Option<String>,
}

/// The keys of a weida source.
#[derive(Debug, Clone, PartialEq, Deserialize, JsonSchema)]
pub(crate) struct SourceConfig {
    /// A path of this gateway, such as `"/orders"`, or the URL of a publisher, queue or hub. A
    /// hub replaces `{peer}` in the path with its name for this gateway.
    /// `"$sites"` gives a message whenever the state of a site or hub changes.
    pub(crate) weida: String,
    /// The filter to subscribe with, or a list of them. `*` matches one segment, and a final `#`
    /// the rest. The default is `"#"`. A request on another topic is rejected, and so is such a
    /// message from a hub. At a path that only routes can read, a peer's message that none of them
    /// matches is accepted and dead-lettered.
    pub(crate) topic: Option<OneOrMany<String>>,
    /// How the gateway receives. The default is `pull` for the only route at a path, if it has no
    /// `topic` and there is a weida listener. Otherwise it is `subscribe`.
    pub(crate) pattern: Option<SourcePattern>,
    /// The name of a durable subscription to register at the path or URL. It belongs to this
    /// gateway's key, and collects the messages that match `topic` while the route takes none.
    /// Implies `pattern = "queue"`.
    pub(crate) subscription: Option<String>,
}

/// How the route receives.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum SourcePattern {
    /// The route gets what routes and permitted peers write to the path, or subscribes to the
    /// publisher at the URL.
    Subscribe,
    /// Peers push messages to the gateway's path.
    Pull,
    /// Peers send requests to the gateway's path, and get the destination's replies. With a URL,
    /// the gateway connects to that hub and takes its requests.
    Reply,
    /// The route consumes the queue at the path or URL, and acknowledges each message when it has
    /// delivered it.
    Queue,
}

/// The keys of a weida destination.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, JsonSchema)]
pub(crate) struct SinkConfig {
    /// A path of this gateway, such as `"/events"`, or the URL of a peer:
    /// `"weida://sha256:HEX@HOST:PORT/path"`. The path of a queue or of requests may have one
    /// placeholder for the name of a `[[peer]]`, as in `"/down/{1}"`.
    pub(crate) weida: String,
    /// The template for the topic. The default keeps the source's topic.
    pub(crate) topic: Option<String>,
    /// How the gateway sends. The default is `publish` for a path and `push` for a URL.
    pub(crate) pattern: Option<SinkPattern>,
    /// Compresses the messages to another gateway. The default is `true`. Turn it off if secrets
    /// share the route with text that an attacker can choose.
    pub(crate) compress: Option<bool>,
    /// How long a push to another gateway may wait for more messages, to save bytes on a metered
    /// line. The default is 0.
    pub(crate) max_delay: Option<Time<0, { 600 * SECOND }>>,
    /// The number of messages at which a queue, or one durable subscription, is full. The default
    /// is 100,000.
    pub(crate) max_messages: Option<Count<1, 10_000_000>>,
    /// The size at which a queue, or one durable subscription, is full. The default is 256 MiB.
    pub(crate) max_bytes: Option<Size<KIB, { 1024 * GIB }>>,
    /// Maximum number of durable subscriptions. The default is 10,000.
    pub(crate) max_subscriptions: Option<Count<1, 100_000>>,
    /// How long a durable subscription may have no consumer before it is deleted with its messages.
    /// By default it is kept until its room is needed, and for at least 7 days.
    pub(crate) subscription_expiry: Option<Time<SECOND, YEAR>>,
}

/// How the gateway sends to weida peers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum SinkPattern {
    /// The gateway publishes to the routes and peers that subscribe to its path.
    Publish,
    /// The gateway pushes to the puller at the URL.
    Push,
    /// The gateway sends requests to the replier at the URL, and returns the replies to the source.
    /// With a path, they go to the site that has connected to reply there.
    Request,
    /// The gateway stores the messages in a queue at its path, and gives each to one consumer.
    Queue,
    /// Like `publish`, and the path also has durable subscriptions. The gateway stores each message
    /// until all that match have acknowledged it. One writer with this pattern is enough.
    Subscriptions,
}

fn is_url(address: &str) -> bool {
    !address.starts_with('/') && address.contains("://")
}

impl SourceConfig {
    pub(crate) fn pattern(&self) -> SourcePattern {
        match self.pattern {
            Some(pattern) => pattern,
            None if self.weida == SITE_EVENTS => SourcePattern::Pull,
            None if self.subscription.is_some() => SourcePattern::Queue,
            None if is_url(&self.weida) => SourcePattern::Subscribe,
            None => SourcePattern::Pull,
        }
    }

    /// Returns the kind of the path, if the source reads what other routes write there.
    pub(crate) fn own_path(&self) -> Option<OwnPath> {
        match self.pattern() {
            _ if is_url(&self.weida) => None,
            SourcePattern::Subscribe => Some(OwnPath::Published),
            SourcePattern::Queue => Some(OwnPath::Queue),
            SourcePattern::Pull | SourcePattern::Reply => None,
        }
    }

    /// Returns the pattern of the routes whose messages the source gets at its own path.
    pub(crate) fn writer_pattern(&self) -> Option<SinkPattern> {
        Some(match self.own_path()? {
            OwnPath::Published => SinkPattern::Publish,
            OwnPath::Queue if self.subscription.is_some() => SinkPattern::Subscriptions,
            OwnPath::Queue => SinkPattern::Queue,
        })
    }

    /// Returns the path that the source binds, if it binds one.
    pub(crate) fn path(&self) -> Option<&str> {
        let binds = match self.pattern() {
            SourcePattern::Pull => self.weida != SITE_EVENTS,
            SourcePattern::Reply => !is_url(&self.weida),
            SourcePattern::Subscribe | SourcePattern::Queue => false,
        };
        binds.then_some(&self.weida)
    }

    /// Returns the valid filters, or `#` if there are none.
    pub(crate) fn filters(&self) -> Vec<Filter> {
        let written = self.topic.iter().flatten();
        let mut filters = Vec::from_iter(written.filter_map(|text| Filter::new(text.clone()).ok()));
        if filters.is_empty() {
            filters.extend(Filter::new("#"));
        }
        filters
    }

    pub(crate) fn check_queue_keys(&self, section: &Section, out: &mut Diagnostics) {
        let is_queue = self.pattern() == SourcePattern::Queue;
        if is_queue && self.filters().len() > 1 {
            report!(out, error "E035" at section.value("topic"),
                "a queue is consumed with one filter";
                help: "combine the filters with wildcards");
        }
        match &self.subscription {
            Some(_) if !is_queue => report!(out, error "E031" at section.key("subscription"),
                "`subscription` needs `pattern = \"queue\"`";
                help: "remove `subscription` or `pattern`"),
            Some(name) if !is_subscription_name(name) => {
                report!(out, error "E011" at section.value("subscription"),
                    "{name:?} is not a valid name";
                    help: "use 1 to {MAX_SUBSCRIPTION_NAME_BYTES} bytes, and no control character");
            }
            Some(_) | None => {}
        }
    }

    pub(crate) fn check_topic(&self, section: &Section, out: &mut Diagnostics) {
        let Some(topics) = &self.topic else { return };
        if self.pattern() == SourcePattern::Pull {
            return report!(out, error "E031" at section.key("topic"),
                "`topic` has no effect: peers choose what they send to a path";
                help: "remove `topic`; or, to read what routes publish there, add `pattern = \
                       \"subscribe\"`");
        }
        if topics.is_empty() {
            report!(out, error "E035" at section.value("topic"), "`topic` is empty";
                help: "remove `topic` to subscribe to everything");
        }
        for (index, text) in topics.iter().enumerate() {
            let help = translate_wildcards(text).map(|filter| format!("write {filter:?}"));
            if let Err(error) = Filter::new(text.clone()) {
                report!(out, error "E035" at section.item("topic", index),
                    "{text:?} is not a weida filter: {error}";
                    help: "{}", help.as_deref().unwrap_or(FILTER_SYNTAX));
            } else if let Some(help) = help {
                report!(out, warning "W022" at section.item("topic", index),
                    "{text:?} looks like another protocol's filter; weida's wildcards are `*` and \
                     `#`";
                    help: "{help}");
            } else if self.own_path().is_some() && text.contains('/') && !text.contains('.') {
                report!(out, warning "W022" at section.item("topic", index),
                    "{text:?} looks like an MQTT topic; at a path, `.` separates the levels";
                    help: "write {:?}", text.replace('/', "."));
            }
        }
    }
}

/// Converts an MQTT or NATS filter with wildcards to weida syntax. Returns `None` if `text` needs
/// no conversion or the result is invalid.
fn translate_wildcards(text: &str) -> Option<String> {
    let is_mqtt = text.split('/').any(|level| matches!(level, "+" | "#"));
    let separator = if is_mqtt { '/' } else { '.' };
    let levels = text.split(separator).map(|level| match level {
        "+" => "*",
        ">" => "#",
        other => other,
    });
    let translated = levels.collect::<Vec<_>>().join(".");
    (translated != text && Filter::new(translated.clone()).is_ok()).then_some(translated)
}

impl SinkConfig {
    pub(crate) fn pattern(&self) -> SinkPattern {
        self.pattern.unwrap_or_else(|| {
            if is_url(&self.weida) {
                SinkPattern::Push
            } else {
                SinkPattern::Publish
            }
        })
    }

    /// Returns the path that the sink binds, if it binds one.
    pub(crate) fn path(&self) -> Option<&str> {
        let binds = match self.pattern() {
            SinkPattern::Publish | SinkPattern::Queue | SinkPattern::Subscriptions => true,
            SinkPattern::Request => !is_url(&self.weida),
            SinkPattern::Push => false,
        };
        binds.then_some(&self.weida)
    }

    /// Returns the kind of the path, if other routes can read it.
    pub(crate) fn own_path(&self) -> Option<OwnPath> {
        match self.pattern() {
            SinkPattern::Publish | SinkPattern::Subscriptions => Some(OwnPath::Published),
            SinkPattern::Queue => Some(OwnPath::Queue),
            SinkPattern::Push | SinkPattern::Request => None,
        }
    }

    pub(crate) fn compresses(&self) -> bool {
        self.compress != Some(false)
    }

    pub(crate) fn max_delay(&self) -> Duration {
        self.max_delay.map_or(Duration::ZERO, |delay| delay.get())
    }

    /// Validates `weida`, and returns its node in the route graph.
    pub(crate) fn check_address(
        &mut self,
        cx: &EndContext<'_, impl Adapter>,
        out: &mut Diagnostics,
    ) -> GraphNode {
        let binds = self.path().is_some();
        let is_per_peer =
            binds && matches!(self.pattern(), SinkPattern::Queue | SinkPattern::Request);
        let (true, Some(path)) = (is_per_peer, PeerPath::parse(&self.weida)) else {
            return check_address(&mut self.weida, binds, cx, out);
        };
        if let Some(source) = cx.scope.source {
            let no_filter = source.topics.filters.is_empty().then_some("");
            let mut filters = source
                .topics
                .filters
                .iter()
                .map(String::as_str)
                .chain(no_filter);
            if let Some(error) = filters.find_map(|filter| {
                path.selector
                    .check_source(source.topics.syntax, filter)
                    .err()
            }) {
                report!(out, error "E036" at cx.section.value("weida"), "{error}";
                    help: "give the source's filter a single-level wildcard for the peer's name");
            }
        }
        check_address(&mut path.of("NAME"), binds, cx, out);
        GraphNode::Unknown
    }

    /// Returns whether the gateway stores the messages for consumers.
    pub(crate) fn is_queue(&self) -> bool {
        matches!(
            self.pattern(),
            SinkPattern::Queue | SinkPattern::Subscriptions
        )
    }

    pub(crate) fn check_queue_keys(&self, section: &Section, out: &mut Diagnostics) {
        if self.pattern() != SinkPattern::Push {
            section.reject(&["max_delay"], "this pattern", out);
        }
        let keys = [
            "max_subscriptions",
            "subscription_expiry",
            "max_messages",
            "max_bytes",
        ];
        let unused = match self.pattern() {
            SinkPattern::Subscriptions => &[],
            SinkPattern::Queue => &keys[..2],
            SinkPattern::Publish | SinkPattern::Push | SinkPattern::Request => &keys[..],
        };
        for key in unused.iter().filter(|key| section.has(key)) {
            let pattern = if keys[..2].contains(key) {
                "subscriptions"
            } else {
                "queue"
            };
            report!(out, error "E031" at section.key(key), "`{key}` has no effect with this pattern";
                help: "remove it, or serve a path with `pattern = \"{pattern}\"`");
        }
    }
}

/// Returns the routes that have a queue's path as both their source and their destination. The
/// messages that peers send to that queue then pass through the route.
pub(crate) fn inlets(spec: &ComponentSpec<impl WeidaConfig>) -> HashSet<&RouteId> {
    let queues = spec.sinks.iter().filter(|sink| sink.config.is_queue());
    let queues: HashSet<_> = queues
        .map(|sink| (&sink.spec.route.id, &sink.config.weida))
        .collect();
    let inlets = spec.sources.iter().filter(|source| {
        source.config.pattern() == SourcePattern::Pull
            && queues.contains(&(&source.spec.route.id, &source.config.weida))
    });
    inlets.map(|source| &source.spec.route.id).collect()
}

/// Validates the `weida` key of a source or destination: a path if `binds` is set, and otherwise a
/// URL, which is normalized in place. Returns its node in the route graph.
pub(crate) fn check_address(
    address: &mut String,
    binds: bool,
    cx: &EndContext<'_, impl Adapter>,
    out: &mut Diagnostics,
) -> GraphNode {
    let pattern = cx.section.text("pattern").unwrap_or_default();
    let location = cx.section.value("weida");
    let has_own_name = EndpointAddr::parse(address).is_ok_and(|url| url.path.contains(OWN_NAME));
    let allowed_braces = if has_own_name { 2 } else { 0 };
    if address.matches(['{', '}']).count() > allowed_braces {
        report!(out, error "E036" at location, "a weida path cannot be a template";
            help: "write a fixed path, and put the template in the destination's `topic`; only \
                   a queue or requests can have a path per peer, such as \"/down/{{1}}\"");
    } else if address == link::PATH {
        report!(out, error "E032" at location, "{address} is reserved for links between gateways";
            help: "choose another path");
    } else if binds && is_url(address) {
        report!(out, error "E032" at location,
            "pattern \"{pattern}\" serves a path of this gateway, not a URL";
            help: "write a path such as `weida = \"/events\"`, or remove `pattern`");
    } else if !binds && address.starts_with('/') {
        report!(out, error "E032" at location,
            "pattern \"{pattern}\" connects to a peer and needs its URL";
            help: "write `weida = \"weida://sha256:HEX@HOST:PORT{address}\"`, or remove `pattern`");
    } else if !binds {
        return check_url(address, cx, out);
    } else if let Err(error) = validate_endpoint_path(address) {
        report!(out, error "E032" at location, "{address:?} is not a weida path: {error}";
            help: "write a path that starts with `/`, such as `weida = \"/events\"`");
    } else {
        return local_node(address);
    }
    GraphNode::Unknown
}

fn local_node(path: &str) -> GraphNode {
    GraphNode::Local(format!("weida {path}"))
}

/// Returns the node of an end at `node`. A queue is a node of its own, because the route that
/// receives from peers at its path feeds it, and does not read it.
pub(crate) fn end_node(node: GraphNode, is_queue: bool) -> GraphNode {
    match node {
        GraphNode::Local(name) if is_queue => GraphNode::Local(name + " queue"),
        node => node,
    }
}

fn check_url(
    url: &mut String,
    cx: &EndContext<'_, impl Adapter>,
    out: &mut Diagnostics,
) -> GraphNode {
    const HELP: &str = "write `weida = \"weida://sha256:HEX@HOST:PORT/path\"`";
    let location = cx.section.value("weida");
    let is_trust_empty = cx.scope.settings.identity.trust.is_empty();
    match (url.split_once("://"), EndpointAddr::parse(url)) {
        (Some((scheme, _)), _) if scheme != weida_core::SCHEME => {
            let is_local = matches!(scheme.trim_start_matches("weida+"), "unix" | "inproc");
            let code = if is_local { "E004" } else { "E032" };
            let message = format!("unsupported URL scheme `{scheme}://` for a weida peer");
            out.error(code, location, message, HELP);
        }
        (_, Err(error)) => {
            let mut message = error.to_string();
            if !message.contains(&*url) {
                message = format!("{url:?} is not a weida URL: {message}");
            }
            out.error("E032", location, message, HELP);
        }
        (_, Ok(address)) if address.peer.is_none() && is_trust_empty => {
            report!(out, error "E081" at location,
                "{url:?} can never be reached: it names no key, and `identity.trust` is empty";
                help: "put the peer's fingerprint in the URL, as in `{}`, or add it to \
                       `identity.trust`", url.replacen("://", "://sha256:HEX@", 1));
        }
        (_, Ok(address)) => {
            *url = address.to_string();
            let port = address.port.unwrap_or(DEFAULT_PORT);
            let local_listener = cx.scope.own_listener("weida", &address.host, port);
            return local_listener.map_or(GraphNode::Unknown, |_| local_node(&address.path));
        }
    }
    GraphNode::Unknown
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wildcards_of_other_protocols_are_translated() {
        for (text, expected) in [
            ("plant/+/temp", Some("plant.*.temp")),
            ("plant/#", Some("plant.#")),
            ("plant.>", Some("plant.#")),
            ("plant.*.#", None),
            ("a/b", None),
            ("#", None),
        ] {
            assert_eq!(translate_wildcards(text).as_deref(), expected, "{text}");
        }
    }
}
