//! Keys and values of earlier versions, and keys that newcomers often guess.
//!
//! [`upgrade`] rewrites a table before it is parsed, so that no other code knows an old name.

use std::sync::Arc;

use super::tree::{Entry, Table, Value};
use super::{Diagnostics, Section};

const NO_RETRY_BUDGET: &str = "retries are limited by backoff and the circuit breaker";
const USE_LOG_LEVEL: &str = "remove it, and set `level` in a table `[telemetry.log]`";
const FIXED: &str = "this limit is now fixed";
const FIXED_KEEPALIVE: &str = "TCP keepalive is always on, with three probes 5 s apart";
const SYSTEM_DEFAULT: &str = "sockets use the setting of the operating system";

/// The rows apply in order. Each names a table and a dotted key path within that table.
#[rustfmt::skip]
const ROWS: &[Row] = &[
    // Top-level tables
    renamed("", "listen", "listener"),
    renamed("", "grant", "acl"),
    renamed("acl", "who", "principals"),
    renamed("acl", "listen", "listener"),
    renamed("acl", "rate.hard", "rate.on_exceed"),
    value("acl", "rate.on_exceed", "true", "disconnect"),
    value("acl", "rate.on_exceed", "false", "throttle"),
    obsolete("broker", "resolve_all", "every IP address of a host is tried"),
    obsolete("limits", "max_meta_entries", "headers are limited by their total size only"),
    obsolete("limits", "login_queue", FIXED),
    obsolete("limits", "max_finishing", FIXED),
    obsolete("limits", "max_finishing_bytes", FIXED),
    obsolete("broker", "reconnect.jitter", "delays always have random jitter"),

    // Routes
    renamed("route", "in_flight", "max_in_flight"),
    renamed("route", "names", "topic_mapping"),
    value("route", "topic_mapping", "weida", "reversible"),
    renamed("route", "set.content_type", "headers.content_type"),
    renamed("route", "key", "ordering_key"),
    renamed("route", "labels", "add_client_headers"),
    renamed("route", "set.meta", "headers.set"),
    renamed("route", "set.drop_meta", "headers.remove"),
    renamed("route", "breaker", "circuit_breaker"),
    renamed("route", "rate", "rate_limit"),
    renamed("route", "dead_letter.asserted", "dead_letter.assume_dlx"),
    value("route", "on_unroutable", "dead", "dead-letter"),
    value("route", "on_unroutable", "hold", "retry"),
    obsolete("route", "retry.budget_ratio", NO_RETRY_BUDGET),
    obsolete("route", "retry.min_per_second", NO_RETRY_BUDGET),
    obsolete("route", "retry.window", NO_RETRY_BUDGET),
    renamed("route.from", "listen", "listener"),
    renamed("route.to", "listen", "listener"),

    // MQTT
    renamed("route.from", "filter", "topic").only(&["mqtt"]),
    renamed("listener", "label_policy", "client_id_scope").only(&["mqtt"]),
    value("listener", "client_id_scope", "one-principal", "global").only(&["mqtt"]),
    value("listener", "client_id_scope", "any", "principal").only(&["mqtt"]),
    renamed("listener", "legacy_refusal", "v3_deny_action").only(&["mqtt"]),
    value("listener", "v3_deny_action", "swallow", "drop").only(&["mqtt"]),
    obsolete("listener", "mqtt.queue_cache", "64 messages at each end of a queue stay in memory").only(&["mqtt"]),
    obsolete("listener", "mqtt.auth_cache", "a verified password is remembered for 10 minutes").only(&["mqtt"]),
    obsolete("broker", "mqtt.echo_window", "the gateway always recognizes its own messages on MQTT 3.1.1").only(&["mqtt"]),

    // AMQP
    renamed("listener", "amqp.disclose", "amqp.reveal_auth_errors"),
    renamed("route.from", "bind.exchange", "exchange").only(&["amqp091"]),
    renamed("route.from", "bind.key", "topic").only(&["amqp091"]),
    renamed("route.to", "routing_key", "topic").only(&["amqp091"]),
    value("route.to", "reply", "first", "direct").only(&["amqp091"]),
    value("route.to", "reply", "many", "direct").only(&["amqp091"]),
    obsolete("listener", "amqp.max_hold", "a waiting message is not returned on a timer"),
    obsolete("listener", "amqp.address_style", "addresses are always plain names"),
    obsolete("broker", "amqp.consumer_timeout", "a route that cannot deliver stops consuming"),
    obsolete("route.to", "declare.internal", "an internal exchange accepts no messages"),

    // NATS
    renamed("route.from", "topic", "subject").only(&["nats"]),
    renamed("route.from", "filter_subject", "subject").only(&["nats"]),
    renamed("route.to", "topic", "subject").only(&["nats"]),
    value("route.from", "provision", "update", "ensure").only(&["nats"]),
    obsolete("broker", "nats.echo", "loop detection discards the gateway's own messages").only(&["nats"]),
    obsolete("broker", "nats.jetstream", "`check --connect` verifies streams and buckets").only(&["nats"]),
    obsolete("broker", "nats.randomize", "the addresses of `url` are tried in order").only(&["nats"]),
    obsolete("broker", "nats.expect_cluster", "TLS verifies the identity of a server").only(&["nats"]),
    obsolete("route.from", "ack_mode", "the server always confirms an acknowledgement").only(&["nats"]),
    obsolete("route.from", "hold", "a waiting message is kept with progress acknowledgements").only(&["nats"]),
    obsolete("route.from", "max_hold", "a waiting message is not returned on a timer"),
    obsolete("route.to", "duplicate_window", "an unconfirmed message is always resent").only(&["nats"]),
    obsolete("route.to", "retry_beyond_window", "an unconfirmed message is always resent").only(&["nats"]),

    // ZeroMQ
    renamed("route.from", "prefix", "topic").only(&["zmq"]),
    renamed("route.from", "demand", "subscribe_on_demand").only(&["zmq"]),
    obsolete("listener", "zmq.tcp_keepalive", FIXED_KEEPALIVE).only(&["zmq"]),
    obsolete("listener", "zmq.tcp_keepalive_intvl", FIXED_KEEPALIVE).only(&["zmq"]),
    obsolete("listener", "zmq.tcp_keepalive_cnt", FIXED_KEEPALIVE).only(&["zmq"]),
    obsolete("listener", "zmq.tcp_maxrt", SYSTEM_DEFAULT).only(&["zmq"]),
    obsolete("listener", "zmq.tos", SYSTEM_DEFAULT).only(&["zmq"]),
    obsolete("listener", "zmq.heartbeat_ttl", "peers use their own heartbeat timeout").only(&["zmq"]),
    obsolete("broker", "zmq.tcp_keepalive", FIXED_KEEPALIVE).only(&["zmq"]),
    obsolete("broker", "zmq.tcp_keepalive_intvl", FIXED_KEEPALIVE).only(&["zmq"]),
    obsolete("broker", "zmq.tcp_keepalive_cnt", FIXED_KEEPALIVE).only(&["zmq"]),
    obsolete("broker", "zmq.tcp_maxrt", SYSTEM_DEFAULT).only(&["zmq"]),
    obsolete("broker", "zmq.tos", SYSTEM_DEFAULT).only(&["zmq"]),
    obsolete("broker", "zmq.heartbeat_ttl", "peers use their own heartbeat timeout").only(&["zmq"]),

    // weida
    renamed("listener", "companion", "acl_query_path").only(&["weida"]),
    obsolete("listener", "shards", "a listener has one socket").only(&["weida"]),
    renamed("route.from", "filter", "topic").only(&["weida"]),

    // Common guesses
    mistake("broker", "address", "rename it to `url`, and start the value with a scheme"),
    mistake("", "log_level", USE_LOG_LEVEL),
    mistake("gateway", "log_level", USE_LOG_LEVEL),
    mistake("admin", "port", "replace it with `bind = \"127.0.0.1:PORT\"`"),
    mistake("broker", "vhost", "remove it, and append `/` and the virtual host to `url`"),
    mistake("route", "disabled", "replace it with `enabled = false`"),
    mistake("broker", "user", "rename it to `username`"),
    mistake("broker", "type", "remove it; the scheme of `url` selects the protocol"),
    mistake("listener", "address", "rename it to `bind`"),
    mistake("listener", "type", "rename it to `protocol`"),
    mistake("route", "source", "rename it to `from`"),
    mistake("route", "sink", "rename it to `to`"),
    mistake("route", "destination", "rename it to `to`"),
    mistake("route", "guarantee", "rename it to `delivery`"),
    mistake("route", "best_effort", "replace it with `delivery = \"at-most-once\"`"),
    mistake("route", "complete_at", "rename it to `ack_on`"),
    mistake("route", "loop_guard", "rename it to `allow_cycle`"),
    mistake("route", "confirm_timeout", "rename it to `attempt_timeout`"),
    mistake("route", "publish_timeout", "rename it to `attempt_timeout`"),
    mistake("route", "max_pending_requests", "rename it to `max_pending_replies`"),
    mistake("route", "ordered", "replace it with `ordering = \"total\"`"),
];

/// One difference between an earlier version of the configuration and this one.
#[derive(Debug, Clone, Copy)]
pub struct Row {
    /// The table, such as `broker` or `route.from`. Empty for the top level.
    pub table: &'static str,
    /// The protocols that the row applies to. Empty for all.
    pub protocols: &'static [&'static str],
    /// The dotted path of the key within the table.
    pub key: &'static str,
    /// What happens to the key.
    pub change: Change,
}

/// What [`upgrade`] does with a key.
#[derive(Debug, Clone, Copy)]
pub enum Change {
    /// Moves the key to this path.
    Renamed(&'static str),
    /// Replaces the first value with the second. `true` and `false` stand for booleans.
    Value(&'static str, &'static str),
    /// Removes the key with warning W020, which gives this reason.
    Obsolete(&'static str),
    /// Nothing. The key was never valid, and its error E003 has this help.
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

const fn renamed(table: &'static str, old: &'static str, new: &'static str) -> Row {
    row(table, old, Change::Renamed(new))
}

const fn value(
    table: &'static str,
    key: &'static str,
    old: &'static str,
    new: &'static str,
) -> Row {
    row(table, key, Change::Value(old, new))
}

const fn obsolete(table: &'static str, key: &'static str, reason: &'static str) -> Row {
    row(table, key, Change::Obsolete(reason))
}

const fn mistake(table: &'static str, key: &'static str, help: &'static str) -> Row {
    row(table, key, Change::Mistake(help))
}

impl Row {
    /// Restricts the row to some protocols.
    #[must_use]
    pub const fn only(self, protocols: &'static [&'static str]) -> Self {
        Self { protocols, ..self }
    }
}

/// Returns every row, for the reference.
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
    protocol: Option<&str>,
    out: &mut Diagnostics,
) -> Section {
    let mut section = section.clone();
    for row in ROWS.iter().filter(|row| row.table == table) {
        let applies = row.protocols.is_empty()
            || protocol.is_some_and(|protocol| row.protocols.contains(&protocol));
        if !applies || section.table.find(row.key).is_none() {
            continue;
        }
        match row.change {
            Change::Renamed(new) => rename(&mut section, row.key, new, out),
            Change::Value(old, new) => {
                replace(Arc::make_mut(&mut section.table), row.key, old, new)
            }
            Change::Obsolete(reason) => {
                let message = format!("`{}` is obsolete and has no effect: {reason}", row.key);
                out.warning("W020", section.key(row.key), message, "remove it");
                Arc::make_mut(&mut section.table).remove(row.key);
            }
            Change::Mistake(_) => {}
        }
    }
    section
}

/// Returns the current name of a top-level table.
pub(super) fn top_level_name(key: &str) -> &str {
    let renamed = ROWS.iter().find_map(|row| match row.change {
        Change::Renamed(new) if row.table.is_empty() && row.key == key => Some(new),
        _ => None,
    });
    renamed.unwrap_or(key)
}

/// Returns the help for an unknown key that is a common guess.
pub(super) fn help_for(table: &str, key: &str) -> Option<&'static str> {
    ROWS.iter().find_map(|row| match row.change {
        Change::Mistake(help) if row.table == table && row.key == key => Some(help),
        _ => None,
    })
}

fn rename(section: &mut Section, old: &str, new: &str, out: &mut Diagnostics) {
    let location = section.key(old);
    let table = Arc::make_mut(&mut section.table);
    let Some(mut entry) = table.remove(old) else {
        return;
    };
    let (old_parent, old_key) = old.rsplit_once('.').unwrap_or(("", old));
    let (new_parent, new_key) = new.rsplit_once('.').unwrap_or(("", new));
    entry.key = new_key.to_owned();
    entry.written = (old_parent == new_parent).then(|| old_key.to_owned());
    let parent = table.make_table(new_parent, &entry.origin);
    if !parent.is_some_and(|parent| combine(parent, entry)) {
        let message = format!("`{old}` is the old name of `{new}`, and both are set");
        out.error("E010", location, message, format!("remove `{old}`"));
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
            let present = Arc::make_mut(present);
            added
                .entries
                .iter()
                .all(|entry| combine(present, entry.clone()))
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

fn replace(table: &mut Table, key: &str, old: &str, new: &str) {
    if let Some(entry) = table.find_mut(key)
        && entry.node.value.scalar().is_some_and(|text| text == old)
    {
        entry.node.value = new
            .parse()
            .map_or_else(|_| Value::Text(new.to_owned()), Value::Bool);
    }
}
