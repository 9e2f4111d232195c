//! Validates the route sources (`from`) and sinks (`to`) that use a ZeroMQ socket, and reports
//! their capabilities to the gateway.

use weida_bridge::adapter::{
    ComponentSpec, EndContext, Exchange, GraphNode, Rejections, RoleKind, SinkCaps, SourceCaps,
    Support,
};
use weida_bridge::config::{Bind, Diagnostics, Location, Section};
use weida_bridge::engine::Unroutable;
use weida_bridge::{LossDescription, report};

use super::adapter::{SocketRole, ZmqAdapter};
use super::check::{TableChecker, describe_socket, tcp_target};
use super::config::{OnError, Sink, Source};
use super::{FrameLayout, SocketPattern, ZEROMQ};

const NO_ACKS: &str = "ZeroMQ has no acknowledgements";
const NOT_OPEN: &str = "the socket is not open yet";

pub(super) const fn exchange(pattern: SocketPattern, is_source: bool) -> Exchange {
    match (pattern.is_source() == is_source, pattern.has_requests()) {
        // A wrong direction is reported separately, as E048.
        (false, _) => Exchange::Either,
        (true, true) => Exchange::Request,
        (true, false) => Exchange::OneWay,
    }
}

pub(super) fn source_caps<R: SocketRole>(
    source: &mut Source,
    cx: &EndContext<'_, ZmqAdapter<R>>,
    out: &mut Diagnostics,
) -> SourceCaps {
    let (options, section) = (&cx.instance().options, cx.section);
    let pattern = options.pattern;
    source.layout = check_common_keys(source.frames.as_deref(), true, cx, out);
    for (key, applies) in [
        ("topic", pattern.has_topics()),
        ("subscribe_on_demand", pattern.has_topics()),
        ("on_error", pattern.has_requests()),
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
    if pattern.has_requests() && source.on_error == OnError::Silent {
        let detail = "a requester receives no reply when its request fails";
        losses.push(LossDescription::new("no-error-reply", detail));
    }
    SourceCaps {
        prefixes: source.topic.to_vec(),
        acks: Support::No(NO_ACKS),
        redelivers: Support::No(NO_ACKS),
        backpressure: !pattern.has_topics(),
        is_queue: !pattern.has_topics(),
        rejections: match pattern {
            SocketPattern::Pull => Rejections::Unsupported,
            _ if pattern.has_topics() => Rejections::Lost,
            _ => Rejections::Reported,
        },
        has_user_names: options.plain && R::KIND == RoleKind::Listener,
        node: graph_node(cx),
        initial_status: Some(NOT_OPEN),
        unbounded_peer_latency: true,
        losses,
        ..SourceCaps::new(&ZEROMQ)
    }
}

pub(super) fn sink_caps<R: SocketRole>(
    sink: &mut Sink,
    cx: &EndContext<'_, ZmqAdapter<R>>,
    out: &mut Diagnostics,
) -> SinkCaps {
    let (options, section) = (&cx.instance().options, cx.section);
    let is_publisher = options.pattern.has_topics();
    sink.layout = check_common_keys(sink.frames.as_deref(), false, cx, out);
    if !is_publisher {
        section.reject(&["prefix_match"], &describe_socket(options), out);
    }
    if !sink.layout.has_topic() {
        TableChecker { section, out }.warn_unused("topic", "unless `frames` includes the topic");
    }
    SinkCaps {
        template: sink.topic.clone(),
        fan_out: is_publisher,
        spool: Support::No("ZeroMQ never confirms a message, so none could leave the spool"),
        unroutable: match is_publisher {
            true => Unroutable::Filter,
            false => Unroutable::Retry,
        },
        reports_interest: is_publisher,
        node: graph_node(cx),
        initial_status: Some(NOT_OPEN),
        unbounded_peer_latency: true,
        losses: vec![no_acks_loss()],
        ..SinkCaps::unconfirmed(&ZEROMQ, NO_ACKS)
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
    let (instance, section) = (cx.instance(), cx.section);
    let (name, pattern) = (&instance.name, instance.options.pattern);
    let socket = describe_socket(&instance.options);
    if pattern.is_source() != is_source {
        let (problem, other_end, patterns) = match is_source {
            true => ("only sends", "to", "`sub`, `pull` or `router`"),
            false => ("only receives", "from", "`pub`, `push` or `dealer`"),
        };
        report!(out, error "E048" at name_location(section),
            "`{name}` is {socket}, which {problem}";
            help: "use it in `{other_end}`, or change its `pattern` to {patterns}");
    }
    let layout = frames.and_then(|frames| parse_frames(frames, is_source, section, out));
    let layout = layout.unwrap_or_else(|| match pattern.has_topics() {
        true => FrameLayout::TopicPayload,
        false => FrameLayout::Single,
    });
    if !pattern.has_topics() && !layout.has_topic() {
        let subject = format!("{socket} without a topic frame");
        section.reject(&["topic_encoding"], &subject, out);
    }
    layout
}

fn parse_frames(
    frames: &[String],
    is_source: bool,
    section: &Section,
    out: &mut Diagnostics,
) -> Option<FrameLayout> {
    const LAYOUT_HELP: &str = "set `frames` to \"single\", \"topic-payload\" or \"cbor\"";
    let location = section.value("frames");
    match section.text("frames") {
        Some("single") => return Some(FrameLayout::Single),
        Some("topic-payload") => return Some(FrameLayout::TopicPayload),
        Some("cbor") => return Some(FrameLayout::Cbor),
        Some(other) => report!(out, error "E008" at location,
            "{other:?} is not a frame layout"; help: "{LAYOUT_HELP}"),
        None if is_source => report!(out, error "E045" at location,
            "a list of frames only works in `to`"; help: "{LAYOUT_HELP}"),
        None => match FrameLayout::parts(frames.iter().map(String::as_str)) {
            Ok(layout) => return Some(layout),
            Err(error) => report!(out, error "E036" at location, "{error}";
                help: "write a list such as `frames = [\"{{topic}}\", \"{{payload}}\"]`"),
        },
    }
    None
}

/// Returns the text in front of the first wildcard of another protocol, if `prefix` has one.
fn before_wildcard(prefix: &str) -> Option<&str> {
    let is_boundary = |next: Option<char>| next.is_none_or(|next| matches!(next, '.' | '/'));
    let mut wildcards = prefix.match_indices(['#', '*', '+', '>']);
    wildcards.find_map(|(index, wildcard)| {
        let (before, after) = (&prefix[..index], &prefix[index + 1..]);
        let starts_segment = wildcard == "*" || is_boundary(before.chars().next_back());
        (starts_segment && is_boundary(after.chars().next())).then_some(before)
    })
}

/// Returns the socket's node in the route graph. A broker that connects to one of the gateway's own
/// listeners shares that listener's node.
fn graph_node<R: SocketRole>(cx: &EndContext<'_, ZmqAdapter<R>>) -> GraphNode {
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
    GraphNode::Local(format!("zmq/{}", listener.unwrap_or(&instance.name)))
}

/// Checks the routes of one socket together.
pub(super) fn check_routes<R: SocketRole>(
    spec: &ComponentSpec<ZmqAdapter<R>>,
    out: &mut Diagnostics,
) {
    let instance = spec.instance();
    let (name, pattern) = (&instance.name, instance.options.pattern);
    let socket = describe_socket(&instance.options);
    if let [first, others @ ..] = &spec.sources[..]
        && !pattern.has_topics()
    {
        for other in others {
            report!(out, error "E034" at other.spec.section.location(),
                "`{name}` is {socket}, and route `{}` already reads it", first.spec.route.id;
                help: "add another socket for this route; only `sub` can feed several routes");
        }
    }
    let (sources, sinks) = (spec.sources.iter(), spec.sinks.iter());
    let sources = sources.map(|end| (&end.section, &end.spec, "to"));
    let sinks = sinks.map(|end| (&end.section, &end.spec, "from"));
    for (section, route, other_end) in sources.chain(sinks) {
        let (other, expected) = (route.section.section(other_end), pattern.weida_pattern());
        if let Some(found) = other.text("pattern").filter(|found| *found != expected) {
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
