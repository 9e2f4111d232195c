//! Keys and values of earlier configuration versions, and wrong keys that new users often try.
//!
//! [`upgrade`] rewrites a table before it is parsed, so that no other code handles an old name.

use std::sync::Arc;

use self::Change::{Mistake, Obsolete, Renamed};
use super::tree::{Entry, Table, Value, split};
use super::{Diagnostics, Section};
use crate::report;

const NO_RETRY_BUDGET: &str = "retries are limited by backoff and the circuit breaker";
const USE_TOPIC: &str = "rename it to `topic`";
const USE_LOG_LEVEL: &str = "remove it, and set `level` in a table `[telemetry.log]`";
const USE_DECLARE: &str = "write `declare = {}`, or `topology = \"off\"` to declare nothing";
const FIXED: &str = "this limit is now fixed";
const FIXED_KEEPALIVE: &str = "TCP keepalive is always on, with three probes 5 s apart";
const FIXED_FRAMES: &str = "a message of any size is split into frames of up to 64 KiB";
const FIXED_LINGER: &str = "a closing socket keeps sending for 1 s";
const DUAL_STACK: &str = "`*` binds IPv4 and IPv6, and `0.0.0.0` binds only IPv4";
const REFUSAL_DELAY: &str = "a peer that is refused repeatedly is delayed";
const SYSTEM_DEFAULT: &str = "sockets use the setting of the operating system";

const AMQP: &[&str] = &["amqp091", "amqp10"];

/// The names that other tools use for a broker's `url`, separated by spaces.
pub const URL_GUESSES: &str = "address addresses server servers uris endpoint connection_string";

/// The rewrite rules, applied in order. Each names a table and a dotted key path within that table.
#[rustfmt::skip]
const ROWS: &[Row] = &[
    // Top-level tables
    row("", "listen", Renamed("listener")),
    row("", "grant", Renamed("acl")),
    row("", "store.engine", Change::Value("redb", "log")),
    row("", "store.group_max_delay", Obsolete("a write waits up to 4 ms to share a sync")),
    row("acl", "who", Renamed("principals")),
    row("acl", "listen", Renamed("listener")),
    row("acl", "rate.hard", Renamed("rate.on_exceed")),
    row("acl", "rate.on_exceed", Change::Value("true", "disconnect")),
    row("acl", "rate.on_exceed", Change::Value("false", "throttle")),
    row("broker", "resolve_all", Obsolete("every IP address of a host is tried")),
    row("limits", "max_meta_entries", Obsolete("headers are limited by their total size only")),
    row("limits", "takeover_ban", Obsolete("frequent takeovers are delayed, not refused")),
    row("limits", "login_failures_per_ip", Obsolete("logins are throttled by user and address")),
    row("limits", "login_queue", Obsolete(FIXED)),
    row("limits", "max_finishing", Obsolete(FIXED)),
    row("limits", "max_finishing_bytes", Obsolete(FIXED)),
    row("limits", "max_topic_bytes", Obsolete("`mqtt.max_topic_bytes` limits an MQTT listener")),
    row("limits", "max_filters_per_packet", Obsolete("a SUBSCRIBE may have 10,000 filters")),
    row("limits", "takeovers_per_minute", Obsolete("takeovers above 60 per minute are delayed")),
    row("broker", "reconnect.jitter", Obsolete("delays always have random jitter")),

    // Routes
    row("route", "in_flight", Renamed("max_in_flight")),
    row("route", "names", Renamed("topic_mapping")),
    row("route", "topic_mapping", Change::Value("weida", "reversible")),
    row("route", "set.content_type", Renamed("headers.content_type")),
    row("route", "key", Renamed("ordering_key")),
    row("route", "labels", Renamed("add_client_headers")),
    row("route", "set.meta", Renamed("headers.set")),
    row("route", "set.drop_meta", Renamed("headers.remove")),
    row("route", "breaker", Renamed("circuit_breaker")),
    row("route", "rate", Renamed("rate_limit")),
    row("route", "dead_letter.asserted", Renamed("dead_letter.assume_dlx")),
    row("route", "on_unroutable", Change::Value("dead", "dead-letter")),
    row("route", "on_unroutable", Change::Value("hold", "retry")),
    row("route", "retry.budget_ratio", Obsolete(NO_RETRY_BUDGET)),
    row("route", "retry.min_per_second", Obsolete(NO_RETRY_BUDGET)),
    row("route", "retry.window", Obsolete(NO_RETRY_BUDGET)),
    row("route", "circuit_breaker.probes", Obsolete("three successful attempts close it")),
    row("route.from", "listen", Renamed("listener")),
    row("route.to", "listen", Renamed("listener")),

    // MQTT
    row("route.from", "filter", Renamed("topic")).only(&["mqtt"]),
    row("listener", "label_policy", Renamed("client_id_scope")).only(&["mqtt"]),
    row("listener", "client_id_scope", Change::Value("one-principal", "global")).only(&["mqtt"]),
    row("listener", "client_id_scope", Change::Value("any", "principal")).only(&["mqtt"]),
    row("listener", "legacy_refusal", Renamed("v3_deny_action")).only(&["mqtt"]),
    row("listener", "v3_deny_action", Change::Value("swallow", "drop")).only(&["mqtt"]),
    row("listener", "mqtt.queue_cache",
        Obsolete("64 messages at each end of a queue stay in memory")).only(&["mqtt"]),
    row("listener", "mqtt.auth_cache",
        Obsolete("a verified password is remembered for 10 minutes")).only(&["mqtt"]),
    row("listener", "mqtt.sessions",
        Obsolete("`session_expiry_max = \"0s\"` ends every session with its connection"))
        .only(&["mqtt"]),
    row("listener", "mqtt.qos0_block",
        Obsolete("a QoS 0 message waits 1 s for a full route")).only(&["mqtt"]),
    row("listener", "mqtt.qos0_refusal",
        Obsolete("a denied QoS 0 message is dropped and counted")).only(&["mqtt"]),
    row("listener", "mqtt.qos2_transient_dedup",
        Obsolete("only a persistent session detects QoS 2 duplicates across connections"))
        .only(&["mqtt"]),
    row("listener", "mqtt.strict_utf8",
        Obsolete("control characters in strings are always rejected")).only(&["mqtt"]),
    row("listener", "mqtt.validate_payload_utf8",
        Obsolete("payloads are forwarded without validation")).only(&["mqtt"]),
    row("broker", "mqtt.retain_as_published",
        Obsolete("`retain = \"strip\"` in a route clears the RETAIN flag")).only(&["mqtt"]),
    row("broker", "mqtt.echo_window",
        Obsolete("the gateway always recognizes its own messages on MQTT 3.1.1")).only(&["mqtt"]),

    // AMQP
    row("listener", "amqp.disclose", Renamed("amqp.reveal_auth_errors")),
    row("route.from", "bind.exchange", Renamed("exchange")).only(&["amqp091"]),
    row("route.from", "bind.key", Renamed("topic")).only(&["amqp091"]),
    row("route.to", "routing_key", Renamed("topic")).only(&["amqp091"]),
    row("route.to", "declare.alternate_exchange",
        Renamed("declare.arguments.alternate-exchange")).only(&["amqp091"]),
    row("route.to", "reply", Change::Value("first", "direct")).only(&["amqp091"]),
    row("route.to", "reply", Change::Value("many", "direct")).only(&["amqp091"]),
    row("listener", "amqp.max_hold", Obsolete("a queued message is not returned on a timer")),
    row("listener", "amqp.address_style", Obsolete("addresses are always plain names")),
    row("listener", "amqp.strict_terminus",
        Obsolete("the attach response states the durability that a link gets")),
    row("listener", "amqp.require_filters",
        Obsolete("the attach response states the filters that apply")),
    row("listener", "amqp.max_frame_size", Obsolete(FIXED_FRAMES)),
    row("broker", "amqp.max_frame_size", Obsolete(FIXED_FRAMES)).only(&["amqp10"]),
    row("broker", "amqp.connection_name", Obsolete("connections are named after `gateway.name`")),
    row("route.from", "settle", Obsolete("the gateway always settles first")).only(&["amqp10"]),
    row("broker", "amqp.consumer_timeout", Obsolete("a route that cannot deliver stops consuming")),
    row("route.to", "declare.internal", Obsolete("an internal exchange accepts no messages")),

    // NATS
    row("route.from", "topic", Renamed("subject")).only(&["nats"]),
    row("route.from", "filter_subject", Renamed("subject")).only(&["nats"]),
    row("route.to", "topic", Renamed("subject")).only(&["nats"]),
    row("route.from", "provision", Change::Value("update", "ensure")).only(&["nats"]),
    row("broker", "nats.echo",
        Obsolete("loop detection discards the gateway's own messages")).only(&["nats"]),
    row("broker", "nats.jetstream",
        Obsolete("`check --connect` verifies streams and buckets")).only(&["nats"]),
    row("broker", "nats.randomize",
        Obsolete("the addresses of `url` are tried in order")).only(&["nats"]),
    row("broker", "nats.expect_cluster",
        Obsolete("TLS verifies the identity of a server")).only(&["nats"]),
    row("route.from", "ack_mode",
        Obsolete("the server always confirms an acknowledgement")).only(&["nats"]),
    row("route.from", "hold",
        Obsolete("a queued message is kept with progress acknowledgements")).only(&["nats"]),
    row("route.from", "max_hold", Obsolete("a queued message is not returned on a timer")),
    row("route.to", "duplicate_window",
        Obsolete("an unconfirmed message is always resent")).only(&["nats"]),
    row("route.to", "retry_beyond_window",
        Obsolete("an unconfirmed message is always resent")).only(&["nats"]),

    // ZeroMQ
    row("route.from", "prefix", Renamed("topic")).only(&["zmq"]),
    row("route.from", "demand", Renamed("subscribe_on_demand")).only(&["zmq"]),
    row("route.to", "prefix_match",
        Obsolete("a subscription's prefix may end inside a segment")).only(&["zmq"]),
    row("listener", "zmq.tcp_keepalive", Obsolete(FIXED_KEEPALIVE)).only(&["zmq"]),
    row("listener", "zmq.tcp_keepalive_intvl", Obsolete(FIXED_KEEPALIVE)).only(&["zmq"]),
    row("listener", "zmq.tcp_keepalive_cnt", Obsolete(FIXED_KEEPALIVE)).only(&["zmq"]),
    row("listener", "zmq.tcp_maxrt", Obsolete(SYSTEM_DEFAULT)).only(&["zmq"]),
    row("listener", "zmq.tos", Obsolete(SYSTEM_DEFAULT)).only(&["zmq"]),
    row("listener", "zmq.tcp_keepalive_idle", Obsolete(FIXED_KEEPALIVE)).only(&["zmq"]),
    row("listener", "zmq.sndbuf", Obsolete(SYSTEM_DEFAULT)).only(&["zmq"]),
    row("listener", "zmq.rcvbuf", Obsolete(SYSTEM_DEFAULT)).only(&["zmq"]),
    row("listener", "zmq.backlog", Obsolete(FIXED)).only(&["zmq"]),
    row("listener", "zmq.linger", Obsolete(FIXED_LINGER)).only(&["zmq"]),
    row("listener", "zmq.ipv6", Obsolete(DUAL_STACK)).only(&["zmq"]),
    row("listener", "zmq.refuse_hold_down", Obsolete(REFUSAL_DELAY)).only(&["zmq"]),
    row("listener", "zmq.heartbeat_ttl",
        Obsolete("peers use their own heartbeat timeout")).only(&["zmq"]),
    row("broker", "zmq.tcp_keepalive", Obsolete(FIXED_KEEPALIVE)).only(&["zmq"]),
    row("broker", "zmq.tcp_keepalive_intvl", Obsolete(FIXED_KEEPALIVE)).only(&["zmq"]),
    row("broker", "zmq.tcp_keepalive_cnt", Obsolete(FIXED_KEEPALIVE)).only(&["zmq"]),
    row("broker", "zmq.tcp_maxrt", Obsolete(SYSTEM_DEFAULT)).only(&["zmq"]),
    row("broker", "zmq.tos", Obsolete(SYSTEM_DEFAULT)).only(&["zmq"]),
    row("broker", "zmq.tcp_keepalive_idle", Obsolete(FIXED_KEEPALIVE)).only(&["zmq"]),
    row("broker", "zmq.sndbuf", Obsolete(SYSTEM_DEFAULT)).only(&["zmq"]),
    row("broker", "zmq.rcvbuf", Obsolete(SYSTEM_DEFAULT)).only(&["zmq"]),
    row("broker", "zmq.backlog", Obsolete(FIXED)).only(&["zmq"]),
    row("broker", "zmq.linger", Obsolete(FIXED_LINGER)).only(&["zmq"]),
    row("broker", "zmq.ipv6", Obsolete(DUAL_STACK)).only(&["zmq"]),
    row("broker", "zmq.refuse_hold_down", Obsolete(REFUSAL_DELAY)).only(&["zmq"]),
    row("broker", "zmq.heartbeat_ttl",
        Obsolete("peers use their own heartbeat timeout")).only(&["zmq"]),

    // weida
    row("listener", "companion", Renamed("acl_query_path")).only(&["weida"]),
    row("listener", "shards", Obsolete("a listener has one socket")).only(&["weida"]),
    row("route.from", "filter", Renamed("topic")).only(&["weida"]),

    // Common guesses
    row("broker", URL_GUESSES, Mistake("rename it to `url`, and start the value with a scheme")),
    row("", "log_level", Mistake(USE_LOG_LEVEL)),
    row("gateway", "log_level", Mistake(USE_LOG_LEVEL)),
    row("admin", "port", Mistake("replace it with `bind = \"127.0.0.1:PORT\"`")),
    row("route", "disabled", Mistake("replace it with `enabled = false`")),
    row("broker", "user remote_username login", Mistake("rename it to `username`")),
    row("broker", "type", Mistake("remove it; the scheme of `url` selects the protocol")),
    row("listener", "address", Mistake("rename it to `bind`")),
    row("listener", "type", Mistake("rename it to `protocol`")),
    row("route", "source input inputs", Mistake("rename it to `from`")),
    row("route", "sink destination output", Mistake("rename it to `to`")),
    row("route", "guarantee", Mistake("rename it to `delivery`")),
    row("route", "best_effort", Mistake("replace it with `delivery = \"at-most-once\"`")),
    row("route", "complete_at", Mistake("rename it to `ack_on`")),
    row("route", "loop_guard", Mistake("rename it to `allow_cycle`")),
    row("route", "confirm_timeout publish_timeout", Mistake("rename it to `attempt_timeout`")),
    row("route", "max_pending_requests", Mistake("rename it to `max_pending_replies`")),
    row("route", "ordered", Mistake("replace it with `ordering = \"total\"`")),
    row("route", "dead_letter",
        Mistake("write `dead_letter = { to = \"store\" }`; `to` may also be \"discard\", or a \
            table like the route's `to`")),
    row("route.dead_letter", "broker queue exchange topic subject",
        Mistake("name the destination like that of a route: `dead_letter = { to = { broker = \
            \"NAME\", ... } }`")),

    // Keys of Mosquitto bridges, RabbitMQ shovels, Vector and client libraries
    row("broker", "pass passwd remote_password",
        Mistake("replace it with `password_env`, the name of an environment variable that holds \
            the password")),
    row("broker", "ca_file cafile bridge_cafile cacertfile", Mistake("rename it to `tls.ca_file`")),
    row("broker", "certfile bridge_certfile", Mistake("rename it to `tls.cert_file`")),
    row("broker", "keyfile bridge_keyfile", Mistake("rename it to `tls.key_file`")),
    row("broker.tls", "crt_file", Mistake("rename it to `cert_file`")),
    row("broker", "tls ssl use_tls",
        Mistake("remove it; for TLS, write `mqtts://` as the scheme of `url`")).only(&["mqtt"]),
    row("broker", "tls ssl use_tls",
        Mistake("remove it; for TLS, write `amqps://` as the scheme of `url`")).only(AMQP),
    row("broker", "tls ssl use_tls",
        Mistake("remove it; for TLS, write `tls://` as the scheme of `url`")).only(&["nats"]),
    row("broker", "tls ssl use_tls",
        Mistake("remove it; ZeroMQ encrypts with `curve`, not with TLS")).only(&["zmq"]),
    row("broker", "restart_timeout reconnect_delay reconnect-delay",
        Mistake("rename it to `reconnect.min`, and write a unit, as in \"5s\"")),
    row("broker", "keepalive keepalive_interval",
        Mistake("rename it to `mqtt.keep_alive`, and write a unit, as in \"60s\"")).only(&["mqtt"]),
    row("broker", "cleansession clean_session",
        Mistake("rename it to `mqtt.clean_start`")).only(&["mqtt"]),
    row("broker.mqtt", "cleansession clean_session",
        Mistake("rename it to `clean_start`")).only(&["mqtt"]),
    row("broker", "clientid remote_clientid",
        Mistake("rename it to `mqtt.client_id`")).only(&["mqtt"]),
    row("broker", "protocol_version bridge_protocol_version",
        Mistake("replace it with `mqtt.version = \"5\"` or `mqtt.version = \"3.1.1\"`"))
        .only(&["mqtt"]),
    row("broker", "vhost virtual_host",
        Mistake("remove it, and append `/` and the virtual host to `url`")).only(AMQP),
    row("route", "ack_mode ack-mode acknowledgements",
        Mistake("replace it with `delivery = \"at-least-once\"` or `delivery = \"at-most-once\"`")),
    row("route.buffer", "type",
        Mistake("remove it; for a buffer on disk, add `overflow = \"spill\"` to the `[[route]]` \
            table")),
    row("route.buffer", "when_full",
        Mistake("rename it to `overflow`, and move it to the `[[route]]` table itself")),
    row("route.buffer", "max_events", Mistake("rename it to `messages`")),
    row("route.buffer", "max_size",
        Mistake("rename it to `bytes`, and write a unit, as in \"64MiB\"")),
    row("route.from", "topics filters subject subjects routing_key",
        Mistake(USE_TOPIC)).only(&["mqtt", "zmq", "weida"]),
    row("route.from", "topics filter filters subject routing_key routing_keys binding_key",
        Mistake("rename it to `topic`, and name the exchange to bind to in `exchange`"))
        .only(&["amqp091"]),
    row("route.from", "topic topics filter filters subject routing_key",
        Mistake("remove it, and name the source in `address` or `queue`")).only(&["amqp10"]),
    row("route.from", "topics filter filters subjects routing_key",
        Mistake("rename it to `subject`")).only(&["nats"]),
    row("route.to", "routing_key", Mistake("rename it to `subject`")).only(&["nats"]),
    row("route.to", "subject routing_key", Mistake(USE_TOPIC)),
    row("route.from", "prefetch_count prefetch-count",
        Mistake("rename it to `prefetch`")).only(&["amqp091"]),
    row("route.from", "prefetch prefetch_count prefetch-count",
        Mistake("rename it to `credit`")).only(&["amqp10"]),
    row("route.from", "queue_type",
        Mistake("rename it to `type`, inside `declare = { ... }`")).only(&["amqp091"]),
    row("route.to", "exchange_type queue_type",
        Mistake("rename it to `type`, inside `declare = { ... }`")).only(&["amqp091"]),
    row("route.from", "declare", Mistake(USE_DECLARE)).only(&["amqp091"]),
    row("route.to", "declare", Mistake(USE_DECLARE)).only(&["amqp091"]),
    row("route.from", "jetstream",
        Mistake("replace it with `stream`, the name of the stream")).only(&["nats"]),
    row("route.from", "durable durable_name",
        Mistake("replace it with `consumer`, the name of the durable consumer")).only(&["nats"]),
    row("route.from", "queue_group", Mistake("rename it to `queue`")).only(&["nats"]),
    row("route.to", "jetstream",
        Mistake("replace it with `expect_stream`, the name of the stream")).only(&["nats"]),
    row("route.to", "stream", Mistake("rename it to `expect_stream`")).only(&["nats"]),
];

/// One difference between an earlier version of the configuration and this one.
#[derive(Debug, Clone, Copy)]
pub struct Row {
    /// The table, such as `broker` or `route.from`. Empty for the top level.
    pub table: &'static str,
    /// The protocols that the row applies to. Empty for all.
    pub protocols: &'static [&'static str],
    /// The dotted path of the key within the table. A [`Mistake`] may list several, with spaces.
    pub key: &'static str,
    /// The change to the key.
    pub change: Change,
}

/// The action that [`upgrade`] applies to a key.
#[derive(Debug, Clone, Copy)]
pub enum Change {
    /// Moves the key to this path.
    Renamed(&'static str),
    /// Replaces the first value with the second. The first may be a boolean.
    Value(&'static str, &'static str),
    /// Removes the key with warning W020, which gives this reason.
    Obsolete(&'static str),
    /// Leaves the key unchanged. If it is unknown or has the wrong type, its error has this help.
    Mistake(&'static str),
}

const fn row(table: &'static str, key: &'static str, change: Change) -> Row {
    Row {
        table,
        protocols: &[],
        key,
        change,
    }
}

impl Row {
    /// Restricts the row to some protocols.
    const fn only(self, protocols: &'static [&'static str]) -> Self {
        Self { protocols, ..self }
    }

    fn applies(&self, table: &str, protocol: Option<&str>) -> bool {
        let is_listed = protocol.is_some_and(|protocol| self.protocols.contains(&protocol));
        self.table == table && (self.protocols.is_empty() || is_listed)
    }
}

/// Returns every row, for generating the configuration reference.
#[must_use]
pub fn rows() -> &'static [Row] {
    ROWS
}

/// Rewrites the old keys and values of `section`, which is a `table` of `protocol`.
///
/// A table may be upgraded twice: first without a protocol, and again once it is known.
#[must_use]
pub fn upgrade(
    section: &Section,
    table: &str,
    protocol: Option<&'static str>,
    out: &mut Diagnostics,
) -> Section {
    let mut section = section.clone();
    section.protocol = protocol;
    for row in ROWS.iter().filter(|row| row.applies(table, protocol)) {
        if section.table.find(row.key).is_none() {
            continue;
        }
        match row.change {
            Renamed(new) => rename(&mut section, row.key, new, out),
            Change::Value(old, new) => replace(&mut section, row.key, old, new),
            Obsolete(reason) => {
                let message = format!("`{}` is obsolete and has no effect: {reason}", row.key);
                out.warning("W020", section.key(row.key), message, "remove it");
                let (table, (parent, _)) = (Arc::make_mut(&mut section.table), split(row.key));
                // The table alone turns the circuit breaker on, so it stays even if it is empty.
                if let (Some(entry), "circuit_breaker") = (table.remove(row.key), parent) {
                    table.make_table(parent, &entry.origin);
                }
            }
            Mistake(_) => {}
        }
    }
    section
}

/// Returns the current name of a top-level table.
pub(super) fn top_level_name(key: &str) -> &str {
    let renamed = ROWS.iter().find_map(|row| match row.change {
        Renamed(new) if row.table.is_empty() && row.key == key => Some(new),
        _ => None,
    });
    renamed.unwrap_or(key)
}

/// Returns the help for a key that is a common mistake.
pub(super) fn help_for(table: &str, key: &str, protocol: Option<&str>) -> Option<&'static str> {
    let table = table.replace("route.dead_letter.to", "route.to");
    let mut rows = ROWS.iter().filter(|row| row.applies(&table, protocol));
    rows.find_map(|row| match row.change {
        Mistake(help) if row.key.split(' ').any(|guess| guess == key) => Some(help),
        _ => None,
    })
}

fn rename(section: &mut Section, old: &str, new: &str, out: &mut Diagnostics) {
    let location = section.key(old);
    let table = Arc::make_mut(&mut section.table);
    let Some(mut entry) = table.remove(old) else {
        return;
    };
    let ((old_parent, old_key), (new_parent, new_key)) = (split(old), split(new));
    entry.key = new_key.to_owned();
    entry.written = (old_parent == new_parent).then(|| old_key.to_owned());
    let parent = table.make_table(new_parent, &entry.origin);
    if !parent.is_some_and(|parent| combine(parent, entry)) {
        report!(out, error "E010" at location,
            "`{old}` is the old name of `{new}`, and both are set"; help: "remove `{old}`");
    }
}

/// Adds `entry` to a table that may have the same key. Returns false if the two conflict.
fn combine(table: &mut Table, entry: Entry) -> bool {
    let Some(present) = table.find_mut(&entry.key) else {
        table.entries.push(entry);
        return true;
    };
    match (&mut present.node.value, &entry.node.value) {
        (Value::Table(present), Value::Table(added)) => {
            let mut entries = added.entries.iter().cloned();
            entries.all(|entry| combine(Arc::make_mut(present), entry))
        }
        (Value::Array(present), Value::Array(added))
            if added.iter().all(|item| item.table().is_some()) =>
        {
            present.extend(added.iter().cloned());
            present.sort_by_key(|item| item.origin.order());
            true
        }
        // An environment override wins under either name.
        _ if entry.node.origin.is_env() => {
            *present = entry;
            true
        }
        _ => present.node.origin.is_env(),
    }
}

fn replace(section: &mut Section, key: &str, old: &str, new: &str) {
    if let Some(entry) = Arc::make_mut(&mut section.table).find_mut(key)
        && entry.node.value.scalar().is_some_and(|text| text == old)
    {
        entry.node.value = Value::Text(new.to_owned());
    }
}
