//! Configuration checks that are specific to MQTT listeners.

use weida_engine::access::acl::AclRule;
use weida_engine::adapter::{ComponentSpec, EndContext, GatewaySettings, Instance};
use weida_engine::config::{Diagnostics, Section, format_size};
use weida_engine::report;

use crate::adapter::MqttListener;
use crate::config::{
    AuthMethod, DurableSessions, ListenerMqtt, ListenerSourceConfig, MAX_PAYLOAD_BYTES, QueueFull,
    SessionExpiry, SinkConfig, TopicFilter, WebSocket, filter,
};

/// Checks one listener, and derives its session settings.
pub(super) fn listener(
    listener: &mut Instance<MqttListener>,
    settings: &GatewaySettings,
    out: &mut Diagnostics,
) {
    let common = &listener.common;
    let mqtt = &listener.options.mqtt;
    let section = &listener.section;
    if let Some(size) = common.max_message_bytes
        && size.get() > MAX_PAYLOAD_BYTES
    {
        report!(out, error "E007" at section.value("max_message_bytes"),
            "`max_message_bytes` is more than an MQTT packet can hold";
            help: "set `max_message_bytes = \"255MiB\"` or less");
    }
    if common.auth.contains(&AuthMethod::Scram) && !cfg!(feature = "scram") {
        report!(out, error "E004" at section.value("auth"), "this build does not support SCRAM";
            help: "use \"password\" instead, or build the gateway with `--features scram`");
    }
    let blocks = mqtt.queue_full == QueueFull::Block;
    if blocks && mqtt.queue_block_for.is_empty() {
        report!(out, error "E009" at section.value("mqtt.queue_full"),
            "with `queue_full = \"block\"`, any slow client could stop all publishers";
            help: "list the clients that may block them, as in \
                   `queue_block_for = [\"user:historian\"]`");
    } else if !blocks && !mqtt.queue_block_for.is_empty() {
        report!(out, warning "W015" at section.key("mqtt.queue_block_for"),
            "`queue_block_for` has no effect without `queue_full = \"block\"`";
            help: "add `queue_full = \"block\"`, or remove `queue_block_for`");
    }
    // A session outlives its login, and knows only the principal.
    if (mqtt.queue_block_for.iter()).any(|pattern| pattern.parts().0.starts_with("claim:")) {
        report!(out, error "E050" at section.value("mqtt.queue_block_for"),
            "`queue_block_for` cannot select clients by a claim";
            help: "name the users, as in \"user:historian\" or \"user:historian-*\"");
    }
    if let Some(rules) = &mqtt.websocket {
        websocket(rules, &section.section("mqtt.websocket"), out);
    }
    sessions(listener, settings, out);
}

fn websocket(rules: &WebSocket, section: &Section, out: &mut Diagnostics) {
    const PATHS_HELP: &str = "write the path of the clients' URL, as in `paths = [\"/mqtt\"]`";
    if rules.paths.is_empty() {
        let message = "`paths` is empty, so no client could connect";
        out.error("E020", section.value("paths"), message, PATHS_HELP);
    }
    for (index, path) in rules.paths.iter().enumerate() {
        if !path.starts_with('/') || path.contains(['?', '#', ' ']) {
            let message = format!("{path:?} is not a URL path");
            out.error("E020", section.item("paths", index), message, PATHS_HELP);
        }
    }
    for (index, origin) in rules.origins.iter().enumerate() {
        let hostname = origin
            .split_once("://")
            .map_or("", |(_, hostname)| hostname);
        if &**origin != "*" && (hostname.is_empty() || hostname.contains('/')) {
            report!(out, error "E020" at section.item("origins", index),
                "{origin:?} is not an origin, so no browser would match it";
                help: "write the scheme and host without a path, as in \"https://ui.example\"");
        }
    }
}

/// Lowers the default session expiry to what the listener can provide, and rejects a configured
/// one that it cannot provide.
fn sessions(
    listener: &mut Instance<MqttListener>,
    settings: &GatewaySettings,
    out: &mut Diagnostics,
) {
    let options = &mut listener.options;
    let section = &listener.section;
    // Each problem is a reason why sessions cannot outlast their connections, and its help.
    let durability = options.mqtt.durable_sessions;
    let store_problem = if durability != DurableSessions::Process && !settings.store_is_durable {
        let help = "add `mqtt.durable_sessions = \"process\"` to this listener, or set \
                    `engine = \"log\"` in `[store]`";
        Some(("the store is in memory", help))
    } else if durability == DurableSessions::Store && !settings.store_syncs {
        Some((
            "the store does not sync, so a power failure could lose them",
            "add `mqtt.durable_sessions = \"best-effort\"` to this listener, or set \
             `sync = \"group\"` in `[store]`",
        ))
    } else {
        None
    };
    let is_anonymous = listener.common.auth.contains(&AuthMethod::Anonymous);
    let has_no_login = listener.common.auth == [AuthMethod::Anonymous];
    let anonymous_problem =
        (has_no_login && options.anonymous_sessions == Some(false)).then_some((
            "all clients are anonymous, and `anonymous_sessions` is false",
            "remove `session_expiry_max` or `anonymous_sessions` from this listener",
        ));
    let problem = store_problem.or(anonymous_problem);
    if let Some((reason, help)) = problem
        && let Some(expiry) = options.session_expiry_max
        && expiry != SessionExpiry::ZERO
    {
        let message =
            format!("`session_expiry_max` lets sessions outlast their connections, but {reason}");
        out.error("E055", section.value("session_expiry_max"), message, help);
    }
    if options.anonymous_sessions == Some(true) && !is_anonymous {
        report!(out, warning "W015" at section.key("anonymous_sessions"),
            "`anonymous_sessions` has no effect without \"anonymous\" in `auth`";
            help: "remove `anonymous_sessions`");
    }
    let default = problem.map_or(SessionExpiry::Never, |_| SessionExpiry::ZERO);
    options.session_expiry_max.get_or_insert(default);
    if store_problem.is_some() {
        options.mqtt.durable_sessions = DurableSessions::Process;
    }
}

/// Rejects a filter that only matches topics which the listener rejects.
pub(super) fn filter_limits(
    source: &ListenerSourceConfig,
    cx: &EndContext<'_, MqttListener>,
    out: &mut Diagnostics,
) {
    let name = &cx.instance().name;
    let mqtt = &cx.instance().options.mqtt;
    for (index, text) in source.topic.iter().enumerate() {
        let Ok(shortest) = TopicFilter::parse(text.trim_end_matches("/#")) else {
            continue;
        };
        let bytes = shortest.as_str().replace('+', "").len();
        for (key, needed, limit) in [
            ("max_topic_bytes", bytes, mqtt.max_topic_bytes.get()),
            ("max_levels", shortest.levels(), mqtt.max_levels.get()),
        ] {
            if needed > limit {
                report!(out, error "E041" at cx.section.item("topic", index),
                    "no topic can match {text:?}, because `mqtt.{key}` of listener `{name}` is \
                     {limit}";
                    help: "set `mqtt.{key}` of that listener to at least {needed}");
            }
        }
    }
}

/// Checks a `to` table against the features of its listener.
pub(super) fn sink_features(
    sink: &SinkConfig,
    cx: &EndContext<'_, MqttListener>,
    out: &mut Diagnostics,
) {
    let name = &cx.instance().name;
    let mqtt = &cx.instance().options.mqtt;
    if sink.retain && !mqtt.retain {
        report!(out, error "E031" at cx.section.value("retain"),
            "`retain` is set, but listener `{name}` has no retained messages";
            help: "remove `retain` here, or remove `mqtt.retain = false` from the listener");
    }
    let qos = sink.qos.get();
    let max = mqtt.max_qos.get();
    if qos > max {
        let location = cx.section.value("qos");
        let message = format!("the route has QoS {qos}, but listener `{name}` sends at most {max}");
        let help = format!("set `qos = {max}` in `to`, or raise `mqtt.max_qos` of the listener");
        if cx.section.has("qos") {
            out.error("E041", location, message, help);
        } else {
            out.warning("W015", location, message, help);
        }
    }
}

/// Checks that the listeners of a group agree, because a session can move between them.
pub(super) fn groups(spec: &ComponentSpec<MqttListener>, out: &mut Diagnostics) {
    for (index, second) in spec.instances.iter().enumerate() {
        let first = spec.instances[..index]
            .iter()
            .find(|first| first.options.mqtt.group == second.options.mqtt.group);
        let Some(first) = first else { continue };
        let one = &first.name;
        let other = &second.name;
        let group = &first.options.mqtt.group;
        let pair = format!("listeners `{one}` and `{other}` are both in group `{group}`");
        let separate = format!("add `mqtt.group = \"{other}\"` to listener `{other}`");
        let a = &first.options.mqtt;
        let b = &second.options.mqtt;
        let scope_differs = first.options.client_id_scope != second.options.client_id_scope;
        let is_stored = |mqtt: &ListenerMqtt| mqtt.durable_sessions != DurableSessions::Process;
        for (key, differs) in [
            ("client_id_scope", scope_differs),
            ("mqtt.routes_only", a.routes_only != b.routes_only),
            ("mqtt.share_strategy", a.share_strategy != b.share_strategy),
            ("mqtt.durable_sessions", is_stored(a) != is_stored(b)),
        ] {
            if differs {
                report!(out, error "E029" at second.section.key(key),
                    "{pair}, but their `{key}` differs";
                    help: "give both the same `{key}`, or {separate}");
            }
        }
        let mut rules = spec.acl.iter();
        if rules.any(|rule| rule.applies_to(one) != rule.applies_to(other)) {
            report!(out, error "E029" at second.section.location(),
                "{pair}, but different ACL rules apply to them";
                help: "{separate}, or remove `listener` from those `[[acl]]` tables if they suit \
                       every listener");
        }
    }
}

/// Warns of ACL patterns with the wildcards of another protocol.
pub(super) fn acl(rules: &[AclRule], out: &mut Diagnostics) {
    for rule in rules {
        for (key, patterns) in [
            ("publish", &rule.publish[..]),
            ("subscribe", &rule.subscribe),
            ("deny_publish", &rule.deny_publish),
            ("deny_subscribe", &rule.deny_subscribe),
            ("retain", rule.retain.as_deref().unwrap_or_default()),
            ("will", rule.will.as_deref().unwrap_or_default()),
        ] {
            for (index, pattern) in patterns.iter().enumerate() {
                if TopicFilter::parse(pattern).is_ok() {
                    let location = rule.section.item(key, index);
                    filter::warn_of_non_mqtt_wildcards(pattern, patterns, &location, out);
                }
            }
        }
    }
}

/// Warns of a listener whose largest message does not fit into the memory for all clients.
pub(super) fn message_sizes(spec: &ComponentSpec<MqttListener>, out: &mut Diagnostics) {
    let limit = spec.settings.limits.max_held_bytes.as_u64();
    for listener in &spec.instances {
        let size = listener.common.max_message_bytes;
        if let Some(size) = size.map(|size| size.as_u64()).filter(|size| *size > limit) {
            let name = &listener.name;
            let size = format_size(size);
            let limit = format_size(limit);
            report!(out, warning "W015" at listener.section.key("max_message_bytes"),
                "listener `{name}` accepts messages of {size}, but `limits.max_held_bytes` is \
                 {limit}";
                help: "set `max_held_bytes` in `[limits]` to more than \"{size}\"");
        }
    }
}
