//! The checks that are specific to MQTT listeners.

use std::time::Duration;

use weida_bridge::adapter::{ComponentSpec, EndContext, GatewaySettings, Instance};
use weida_bridge::auth::AclRule;
use weida_bridge::config::{Diagnostics, Section, format_size};

use super::MqttListener;
use crate::config::{
    AuthMethod, DurableSessions, ListenerSourceConfig, MAX_PAYLOAD_BYTES, QueueFull, SessionExpiry,
    SessionRetention, SinkConfig, TopicFilter, TransientDedup, WebSocket, filter,
};

const DEFAULT_SESSION_EXPIRY: SessionExpiry = SessionExpiry::After(Duration::from_secs(3600));
const USE_DISK: &str = "set `engine = \"redb\"` in `[store]`";

/// Checks one listener, and derives its session settings.
pub(super) fn listener(
    listener: &mut Instance<MqttListener>,
    settings: &GatewaySettings,
    out: &mut Diagnostics,
) {
    let (common, mqtt, section) = (&listener.common, &listener.options.mqtt, &listener.section);
    if common
        .max_message_bytes
        .is_some_and(|size| size.get() > MAX_PAYLOAD_BYTES)
    {
        let message = "`max_message_bytes` is more than an MQTT packet can hold";
        let help = "set `max_message_bytes = \"255MiB\"` or less";
        out.error("E007", section.value("max_message_bytes"), message, help);
    }
    if common.auth.contains(&AuthMethod::Scram) && !cfg!(feature = "scram") {
        let help = "use \"password\" instead, or build the gateway with `--features scram`";
        out.error(
            "E004",
            section.value("auth"),
            "this build does not support SCRAM",
            help,
        );
    }
    match (
        mqtt.queue_full == QueueFull::Block,
        mqtt.queue_block_for.is_empty(),
    ) {
        (true, true) => out.error(
            "E009",
            section.value("mqtt.queue_full"),
            "with `queue_full = \"block\"`, any slow client could stop all publishers",
            "list the clients that may block them, as in `queue_block_for = [\"user:historian\"]`",
        ),
        (false, false) => out.warning(
            "W015",
            section.key("mqtt.queue_block_for"),
            "`queue_block_for` has no effect without `queue_full = \"block\"`",
            "add `queue_full = \"block\"`, or remove `queue_block_for`",
        ),
        (true, false) | (false, true) => {}
    }
    if let Some(rules) = &mqtt.websocket {
        websocket(rules, &section.section("mqtt.websocket"), out);
    }
    sessions(listener, settings, out);
}

fn websocket(rules: &WebSocket, section: &Section, out: &mut Diagnostics) {
    const PATHS: &str = "write the path of the clients' URL, as in `paths = [\"/mqtt\"]`";
    if rules.paths.is_empty() {
        let message = "`paths` is empty, so no client could connect";
        out.error("E020", section.value("paths"), message, PATHS);
    }
    for (index, path) in rules.paths.iter().enumerate() {
        if !path.starts_with('/') || path.contains(['?', '#', ' ']) {
            let message = format!("{path:?} is not a URL path");
            out.error("E020", section.item("paths", index), message, PATHS);
        }
    }
    for (index, origin) in rules.origins.iter().enumerate() {
        let host = origin.split_once("://").map_or("", |(_, host)| host);
        if &**origin != "*" && (host.is_empty() || host.contains('/')) {
            let message = format!("{origin:?} is not an origin, so no browser would match it");
            let help = "write the scheme and host without a path, as in \"https://ui.example\"";
            out.error("E020", section.item("origins", index), message, help);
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
    let (options, section) = (&mut listener.options, &listener.section);
    if options.mqtt.qos2_transient_dedup == TransientDedup::Durable && !settings.store_is_durable {
        let message = "`qos2_transient_dedup = \"durable\"` needs a store on disk";
        out.error(
            "E055",
            section.value("mqtt.qos2_transient_dedup"),
            message,
            USE_DISK,
        );
    }
    let store_problem = match options.mqtt.durable_sessions {
        DurableSessions::Store | DurableSessions::BestEffort if !settings.store_is_durable => {
            Some((
                "the store is in memory",
                "add `mqtt.durable_sessions = \"process\"` to this listener, or set \
                 `engine = \"redb\"` in `[store]`",
            ))
        }
        DurableSessions::Store if !settings.store_syncs => Some((
            "the store does not sync, so a power failure could lose them",
            "add `mqtt.durable_sessions = \"best-effort\"` to this listener, or set \
             `sync = \"group\"` in `[store]`",
        )),
        DurableSessions::Store | DurableSessions::BestEffort | DurableSessions::Process => None,
    };
    let is_anonymous = listener.common.auth.contains(&AuthMethod::Anonymous);
    let anonymous_problem = (is_anonymous && !options.anonymous_sessions).then_some((
        "any anonymous client could take over a session by using its client ID",
        "add `anonymous_sessions = true` to this listener, or remove \"anonymous\" from `auth`",
    ));
    let never_problem = (options.mqtt.sessions == SessionRetention::Never)
        .then_some(("`mqtt.sessions` is \"never\"", "remove one of the two keys"));
    let problem = never_problem.or(store_problem).or(anonymous_problem);
    for (key, expiry) in [
        ("session_expiry_max", options.session_expiry_max),
        ("mqtt.v3_session_expiry", options.mqtt.v3_session_expiry),
    ] {
        if let Some((reason, help)) = problem
            && expiry.is_some_and(|expiry| expiry != SessionExpiry::ZERO)
        {
            let message = format!("`{key}` lets sessions outlast their connections, but {reason}");
            out.error("E055", section.value(key), message, help);
        }
    }
    if options.anonymous_sessions && !is_anonymous {
        let message = "`anonymous_sessions` has no effect without \"anonymous\" in `auth`";
        let help = "remove `anonymous_sessions`";
        out.warning("W015", section.key("anonymous_sessions"), message, help);
    }
    let default = problem.map_or(DEFAULT_SESSION_EXPIRY, |_| SessionExpiry::ZERO);
    options.session_expiry_max.get_or_insert(default);
    if never_problem.or(store_problem).is_some() {
        options.mqtt.durable_sessions = DurableSessions::Process;
    }
}

/// Warns of a filter that only matches topics which the listener rejects.
pub(super) fn filters_fit(
    source: &ListenerSourceConfig,
    cx: &EndContext<'_, MqttListener>,
    out: &mut Diagnostics,
) {
    let (name, mqtt) = (&cx.instance().name, &cx.instance().options.mqtt);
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
                let message = format!(
                    "no topic can match {text:?}, because `mqtt.{key}` of listener `{name}` is \
                     {limit}"
                );
                let help = format!("set `mqtt.{key}` of that listener to at least {needed}");
                out.warning("W015", cx.section.item("topic", index), message, help);
            }
        }
    }
}

/// Checks a `to` table against the features of its listener.
pub(super) fn sink_fits(
    sink: &SinkConfig,
    cx: &EndContext<'_, MqttListener>,
    out: &mut Diagnostics,
) {
    let (name, mqtt) = (&cx.instance().name, &cx.instance().options.mqtt);
    if sink.retain && !mqtt.retain {
        let message = format!("`retain` is set, but listener `{name}` has no retained messages");
        let help = "remove `retain` here, or remove `mqtt.retain = false` from the listener";
        out.error("E031", cx.section.value("retain"), message, help);
    }
    let (qos, max) = (sink.qos.get(), mqtt.max_qos.get());
    if qos > max {
        let message = format!("the route has QoS {qos}, but listener `{name}` sends at most {max}");
        let help = format!("set `qos = {max}` in `to`, or raise `mqtt.max_qos` of the listener");
        out.warning("W015", cx.section.value("qos"), message, help);
    }
}

/// Checks that the listeners of a group agree, because a session can move between them.
pub(super) fn groups(spec: &ComponentSpec<MqttListener>, out: &mut Diagnostics) {
    for (index, second) in spec.instances.iter().enumerate() {
        let first = spec.instances[..index].iter().find(|first| {
            first.options.mqtt.group == second.options.mqtt.group
                && first.common.tenant == second.common.tenant
        });
        let Some(first) = first else { continue };
        let (one, other) = (&first.options.mqtt, &second.options.mqtt);
        let is_stored = |durability| durability != DurableSessions::Process;
        let pair = format!(
            "listeners `{}` and `{}` are both in group `{}`",
            first.name, second.name, one.group
        );
        let separate = format!("add `mqtt.group = \"{}\"` to listener `{0}`", second.name);
        for (key, differs) in [
            (
                "client_id_scope",
                first.options.client_id_scope != second.options.client_id_scope,
            ),
            ("mqtt.routes_only", one.routes_only != other.routes_only),
            (
                "mqtt.share_strategy",
                one.share_strategy != other.share_strategy,
            ),
            ("mqtt.reassign", one.reassign != other.reassign),
            (
                "mqtt.durable_sessions",
                is_stored(one.durable_sessions) != is_stored(other.durable_sessions),
            ),
        ] {
            if differs {
                let message = format!("{pair}, but their `{key}` differs");
                let help = format!("give both the same `{key}`, or {separate}");
                out.error("E029", second.section.key(key), message, help);
            }
        }
        let mut rules = spec.acl.iter();
        if rules.any(|rule| rule.applies_to(&first.name) != rule.applies_to(&second.name)) {
            let message = format!("{pair}, but different ACL rules apply to them");
            let help = format!("remove `listener` from those `[[acl]]` tables, or {separate}");
            out.error("E029", second.section.location(), message, help);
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
                    filter::warn_of_foreign_wildcards(pattern, patterns, &location, out);
                }
            }
        }
    }
}

/// Warns of a listener whose largest message does not fit into the memory for all clients.
pub(super) fn message_sizes(spec: &ComponentSpec<MqttListener>, out: &mut Diagnostics) {
    let held = spec.settings.limits.max_held_bytes.as_u64();
    for listener in &spec.instances {
        let size = listener.common.max_message_bytes;
        if let Some(size) = size.map(|size| size.as_u64()).filter(|size| *size > held) {
            let (name, size, held) = (&listener.name, format_size(size), format_size(held));
            let message = format!(
                "listener `{name}` accepts messages of {size}, but `limits.max_held_bytes` is {held}"
            );
            let help = format!("set `max_held_bytes` in `[limits]` to more than \"{size}\"");
            out.warning(
                "W015",
                listener.section.key("max_message_bytes"),
                message,
                help,
            );
        }
    }
}
