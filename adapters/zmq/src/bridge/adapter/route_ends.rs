//! Validates the route sources (`from`) and sinks (`to`) that use a ZeroMQ socket, and reports
//! their capabilities to the gateway.

use weida_engine::adapter::{
    Acks, ComponentSpec, EndContext, Exchange, Flow, GraphNode, Handover, Receiver, Rejections,
    RoleKind, SinkCaps, SinkTexts, SourceCaps, Support,
};
use weida_engine::config::{Bind, Diagnostics, Location, Section};
use weida_engine::engine::Unroutable;
use weida_engine::{LossDescription, WEIDA, report};

use crate::bridge::adapter::{SocketRole, ZmqAdapter, burst_bytes};
use crate::bridge::config::check::{describe_socket, tcp_target};
use crate::bridge::config::{OnError, Sink, Source};
use crate::bridge::framing::topic::SYNTAXES;
use crate::bridge::{FrameLayout, FrameList, SocketPattern};

const NO_ACKS: &str = "ZeroMQ has no acknowledgements";
const NOT_OPEN: &str = "the socket is not open yet";
const REPLIES_ONLY: &str = "only replies within `timeout` return (to pass all messages to and from \
                            a `router` at another gateway, remove `pattern` from both routes)";

/// A route from a SUB socket cannot slow its publishers down. By default, it buffers one message
/// for this many bytes of its buffer.
const SUB_BUFFER_BYTES_PER_MESSAGE: usize = 1024;

pub(super) fn exchange<R: SocketRole>(
    frames: Option<&[String]>,
    is_source: bool,
    cx: &EndContext<'_, ZmqAdapter<R>>,
) -> Exchange {
    let pattern = cx.instance().options.pattern;
    let has_usual_role = pattern.is_source() == is_source;
    let requests = has_usual_role && pattern.has_requests();
    // These keys describe a request's body or its failure, not a message with a routing ID.
    let configures_requests = frames.is_some_and(|frames| frames != ["cbor"])
        || cx.section.has("on_error")
        || cx.section.has("max_pending_per_peer");
    if pattern.is_duplex() && !(requests && configures_requests) {
        Exchange::Duplex { requests }
    } else if requests {
        Exchange::Request
    } else if has_usual_role {
        Exchange::OneWay
    } else {
        // A wrong direction is reported separately, as E048.
        Exchange::Either
    }
}

pub(super) fn source_caps<R: SocketRole>(
    source: &mut Source,
    cx: &EndContext<'_, ZmqAdapter<R>>,
    out: &mut Diagnostics,
) -> SourceCaps {
    let options = &cx.instance().options;
    let section = cx.section;
    let pattern = options.pattern;
    source.layout = check_common_keys(source.frames.as_deref(), true, cx, out);
    for (key, applies) in [
        ("topic", pattern.has_topics()),
        ("subscribe_on_demand", pattern.has_topics()),
        ("on_error", pattern.has_requests() && pattern.is_source()),
        ("max_pending_per_peer", pattern == SocketPattern::Router),
    ] {
        if !applies {
            section.reject(&[key], &describe_socket(options), out);
        }
    }
    for (index, prefix) in source.topic.iter().enumerate() {
        if let Some(literal) = before_wildcard(prefix) {
            report!(out, warning "W022" at section.item("topic", index),
                "ZeroMQ has no wildcards, so {prefix:?} is matched literally";
                help: "write {literal:?} to receive every topic that starts with it");
        }
    }
    let mut losses = vec![no_acks_loss()];
    if cx.scope.is_request && source.on_error == OnError::Silent {
        let detail = "a requester receives no reply when its request fails";
        losses.push(LossDescription::new("no-error-reply", detail));
    }
    let mut caps = SourceCaps::new(source.topic_separator.syntax());
    caps.origin.acks = Acks::None(NO_ACKS);
    if pattern.has_topics() {
        let bytes = burst_bytes(cx.scope.settings);
        caps.origin.flow = Flow::Unpaced;
        caps.origin.buffer = (bytes / SUB_BUFFER_BYTES_PER_MESSAGE, bytes);
    } else {
        caps.origin.flow = Flow::Queue;
        caps.origin.keeps_no_backlog = true;
    }
    caps.origin.senders.has_user_names = options.plain && R::KIND == RoleKind::Listener;
    caps.origin.unbounded_peer_latency = true;
    caps.texts.initial_status = Some(NOT_OPEN);
    caps.texts.losses = losses;
    caps.topics.prefixes = source.topic.to_vec();
    SourceCaps {
        rejections: if pattern.has_topics() {
            Rejections::Lost
        } else if cx.scope.is_request {
            Rejections::Reported
        } else {
            Rejections::Unsupported
        },
        node: graph_node(true, cx),
        ..caps
    }
}

pub(super) fn sink_caps<R: SocketRole>(
    sink: &mut Sink,
    cx: &EndContext<'_, ZmqAdapter<R>>,
    out: &mut Diagnostics,
) -> SinkCaps {
    let options = &cx.instance().options;
    let section = cx.section;
    let is_publisher = options.pattern.has_topics();
    sink.layout = check_common_keys(sink.frames.as_deref(), false, cx, out);
    let source = cx.scope.source;
    let is_from_sub = source
        .is_some_and(|caps| !caps.origin.flow.is_queue() && SYNTAXES.contains(caps.topics.syntax));
    let writes_topic = sink.layout == FrameLayout::Auto && (is_publisher || is_from_sub);
    if !writes_topic && !sink.layout.has_topic() {
        section.reject(&["topic"], "a socket whose `frames` lack the topic", out);
    }
    let mut losses = vec![no_acks_loss()];
    let is_from_weida =
        source.is_some_and(|caps| caps.address.is_some() && *caps.topics.syntax == WEIDA);
    let is_transparent = options.pattern.is_duplex() && sink.layout.is_transparent();
    if cx.scope.is_request && is_from_weida && is_transparent {
        losses.push(LossDescription::new("replies-only", REPLIES_ONLY));
    }
    let mut handover = Handover::unconfirmed(NO_ACKS);
    if is_publisher {
        handover.receiver = Receiver::KnownSubscribers;
        handover.spool = Support::No("ZeroMQ subscribers get a message at once or never");
    }
    SinkCaps {
        handover,
        template: sink.topic.clone(),
        unroutable: if is_publisher {
            Unroutable::Filter
        } else {
            Unroutable::Retry
        },

        names_senders: match &sink.layout {
            FrameLayout::List(frames) if frames.names_client() => Support::Yes,
            _ => {
                Support::No("ZeroMQ has no headers, and `frames` has no `{meta.gateway.principal}`")
            }
        },
        node: graph_node(false, cx),
        unbounded_peer_latency: true,
        texts: SinkTexts {
            initial_status: Some(NOT_OPEN),
            losses,
        },
        ..SinkCaps::new(sink.topic_separator.syntax())
    }
}

fn no_acks_loss() -> LossDescription {
    let detail = "ZeroMQ has no acknowledgements, so a sent message may not arrive";
    LossDescription::new("no-acks", detail)
}

/// Checks the keys that sources and sinks share, and returns the frame layout.
fn check_common_keys<R: SocketRole>(
    frames: Option<&[String]>,
    is_source: bool,
    cx: &EndContext<'_, ZmqAdapter<R>>,
    out: &mut Diagnostics,
) -> FrameLayout {
    let instance = cx.instance();
    let section = cx.section;
    let name = &instance.name;
    let pattern = instance.options.pattern;
    let socket = describe_socket(&instance.options);
    if pattern.is_source() != is_source && !pattern.is_duplex() {
        let (problem, other_end, patterns) = if is_source {
            ("only sends", "to", "`sub`, `pull` or `router`")
        } else {
            ("only receives", "from", "`pub`, `push` or `dealer`")
        };
        report!(out, error "E048" at name_location(section),
            "`{name}` is {socket}, which {problem}";
            help: "use it in `{other_end}`, or change its `pattern` to {patterns}");
    }
    let layout = frames.and_then(|frames| parse_frames(frames, is_source, section, out));
    let layout = layout.unwrap_or_default();
    if !pattern.has_topics() && !layout.has_topic() {
        let subject = format!("{socket} without a topic frame");
        section.reject(&["topic_encoding", "topic_separator"], &subject, out);
    }
    layout
}

fn parse_frames(
    frames: &[String],
    is_source: bool,
    section: &Section,
    out: &mut Diagnostics,
) -> Option<FrameLayout> {
    let location = section.value("frames");
    match section.text("frames") {
        Some("single") => return Some(FrameLayout::Single),
        Some("topic-payload") => return Some(FrameLayout::TopicPayload),
        Some("cbor") => return Some(FrameLayout::Cbor),
        Some(other) if !other.contains('{') => {
            report!(out, error "E008" at location, "{other:?} is not a frame layout";
                help: "set `frames` to \"single\", \"topic-payload\" or \"cbor\", or remove it");
            return None;
        }
        Some(_) | None => {}
    }
    let list = FrameList::parse(frames.iter().map(String::as_str));
    let list = list.and_then(|list| {
        if is_source {
            list.check_readable().map(|()| list)
        } else {
            Ok(list)
        }
    });
    if let Err(error) = &list {
        report!(out, error "E036" at location, "{error}";
            help: "write a list such as `frames = [\"{{topic}}\", \"{{payload}}\"]`");
    }
    list.ok().map(FrameLayout::List)
}

/// Returns the text in front of the first wildcard of another protocol, if `prefix` has one.
fn before_wildcard(prefix: &str) -> Option<&str> {
    let is_boundary = |next: Option<char>| next.is_none_or(|next| matches!(next, '.' | '/'));
    let mut wildcards = prefix.match_indices(['#', '*', '+', '>']);
    wildcards.find_map(|(index, wildcard)| {
        let before = &prefix[..index];
        let after = &prefix[index + 1..];
        let starts_segment = wildcard == "*" || is_boundary(before.chars().next_back());
        (starts_segment && is_boundary(after.chars().next())).then_some(before)
    })
}

/// Returns the socket's node in the route graph. A broker that connects to one of the gateway's own
/// listeners shares that listener's node. A duplex socket has one node per direction, because it
/// does not receive what it sends.
fn graph_node<R: SocketRole>(is_source: bool, cx: &EndContext<'_, ZmqAdapter<R>>) -> GraphNode {
    let instance = cx.instance();
    let find_local_listener = |endpoint: &String| match tcp_target(endpoint) {
        Some((host, port)) => cx.scope.own_listener("zmq", host, port),
        None => {
            let path = Bind::Unix(endpoint.strip_prefix("ipc://")?.into());
            let mut listeners = cx.scope.listeners.iter();
            let found = listeners.find(|listener| listener.addresses.contains(&path))?;
            Some(&*found.name)
        }
    };
    let mut endpoints = instance.options.connect_endpoints.iter();
    let listener = match R::KIND {
        RoleKind::Broker => endpoints.find_map(find_local_listener),
        RoleKind::Listener => None,
    };
    let name = listener.unwrap_or(&instance.name);
    let pattern = instance.options.pattern;
    let is_two_way = pattern.has_requests() || pattern.is_duplex();
    let is_from_listener = (R::KIND == RoleKind::Listener) != is_source;
    GraphNode::Local(if is_two_way && is_from_listener {
        format!("zmq/{name}/out")
    } else {
        format!("zmq/{name}")
    })
}

/// Checks the routes of one socket together.
pub(super) fn check_routes<R: SocketRole>(
    spec: &ComponentSpec<ZmqAdapter<R>>,
    out: &mut Diagnostics,
) {
    let instance = spec.instance();
    let name = &instance.name;
    let pattern = instance.options.pattern;
    let socket = describe_socket(&instance.options);
    if let [first, others @ ..] = &spec.sources[..]
        && !pattern.has_topics()
    {
        for other in others {
            report!(out, error "E034" at other.route_section.location(),
                "`{name}` is {socket}, and route `{}` already reads it", first.spec.route.name;
                help: "add another socket for this route; only `sub` can feed several routes");
        }
    }
    let sources = spec.sources.iter();
    let sinks = spec.sinks.iter();
    let sources = sources.map(|end| {
        (
            &end.section,
            &end.spec,
            end.route_section.section("to"),
            true,
        )
    });
    let sinks = sinks.map(|end| {
        (
            &end.section,
            &end.spec,
            end.route_section.section("from"),
            false,
        )
    });
    let mut ends = sources.chain(sinks);
    if pattern.is_duplex() && !spec.sources.is_empty() && !spec.sinks.is_empty() {
        if let Some((section, ..)) = ends.find(|(_, route, ..)| route.route.is_request) {
            report!(out, error "E048" at name_location(section),
                "`{name}` has routes in both directions, so this route cannot carry requests";
                help: "add another socket for this route, or use one-way messages in both");
        }
        return;
    }
    for (section, route, other, is_source) in ends {
        let other_end = if is_source { "to" } else { "from" };
        let expected = pattern.weida_pattern(is_source);
        if pattern.is_duplex() && pattern.has_requests() && !route.route.is_request {
            report!(out, error "E048" at name_location(section),
                "`{name}` is {socket}, and no route carries its messages in the other direction";
                help: "add a route with `{name}` in `{other_end}`, or connect a `router` source or \
                       a `dealer` destination to an end that uses requests");
        } else if let Some(found) = other.text("pattern")
            && found != expected
            // Like a broker, a weida queue or a path between routes goes with every one-way socket.
            && !matches!(found, "queue" | "subscriptions")
            && route.source.own_path.is_none()
            && !route.sink.has_readers()
        {
            report!(out, error "E048" at name_location(section),
                "`{name}` is {socket}, which needs the weida pattern {expected:?}, not {found:?}";
                help: "pair a `sub` socket with `publish`, `pub` with `subscribe`, `pull` with \
                       `push`, and `push` with `pull`");
        }
    }
}

/// Returns the location of the socket's name in a route's `from` or `to` table.
fn name_location(section: &Section) -> Location {
    let mut keys = ["listener", "broker"].into_iter();
    section.value(keys.find(|key| section.has(key)).unwrap_or("socket"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wildcards_of_other_protocols_are_recognised() {
        for (prefix, literal) in [("a/#", "a/"), ("a.>", "a."), ("a/+/b", "a/"), ("ab*", "ab")] {
            assert_eq!(before_wildcard(prefix), Some(literal), "{prefix}");
        }
        for prefix in ["", "ticks.", "c++", "c#", "a->b", "+49"] {
            assert_eq!(before_wildcard(prefix), None, "{prefix}");
        }
    }
}
