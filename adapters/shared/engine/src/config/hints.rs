//! Help for wrong keys that new users often try.

const USE_TOPIC: &str = "rename it to `topic`";
const USE_LOG_LEVEL: &str = "remove it, and set `level` in a table `[telemetry.log]`";
const USE_DECLARE: &str =
    "write `declare = {}`, or replace it with `topology = \"off\"` to declare nothing";
const EXPLAIN_WINDOW: &str = "remove it; `report.every` forwards one summary of each period, \
    `max_in_flight` limits the unacknowledged messages, and `dedup.window` is how long message IDs \
    are remembered";

const AMQP: &[&str] = &["amqp091", "amqp10"];

/// The names that other tools use for a broker's `url`, separated by spaces.
pub const URL_GUESSES: &str = "address addresses server servers uris endpoint connection_string";

/// The first hint that matches applies.
#[rustfmt::skip]
const HINTS: &[Hint] = &[
    // Common guesses
    hint("broker", URL_GUESSES, "rename it to `url`, and start the value with a scheme"),
    hint("", "log_level", USE_LOG_LEVEL),
    hint("gateway", "log_level", USE_LOG_LEVEL),
    hint("admin", "port", "replace it with `bind = \"127.0.0.1:PORT\"`"),
    hint("route", "disabled", "replace it with `enabled = false`"),
    hint("broker", "user remote_username login", "rename it to `username`"),
    hint("broker", "type", "remove it; the scheme of `url` selects the protocol"),
    hint("listener", "address", "rename it to `bind`"),
    hint("listener", "type", "rename it to `protocol`"),
    hint("route", "source input inputs", "rename it to `from`"),
    hint("route", "sink destination output", "rename it to `to`"),
    hint("route", "guarantee", "rename it to `delivery`"),
    hint("route", "confirm_timeout publish_timeout", "rename it to `attempt_timeout`"),
    hint("route", "where filter condition",
        "replace it with `when`, an expression as in `when = 'json.temp > 30'`"),
    hint("route", "ordered", "replace it with `ordering = \"total\"`"),
    hint("route", "ordering", "write `ordering = \"per-key\"`, \"total\" or \"none\""),
    hint("route", "window", EXPLAIN_WINDOW),
    hint("route.report", "window", "rename it to `every`, for one summary of each period"),
    hint("route", "spool spill", "replace it with `overflow = \"spill\"`"),
    hint("route", "rate_limit", "write the rate as in `rate_limit = { per_second = 10 }`"),
    hint("route", "report",
        "write `report = { on_change = 'payload' }` or `report = { min_interval = \"10s\" }`"),
    hint("broker", "timeout", "rename it to `http.request_timeout`").only(&["http"]),
    hint("broker", "timeout", "rename it to `connect_timeout`"),
    hint("route", "dead_letter",
        "write `dead_letter = { to = \"store\" }`; `to` may also be \"discard\", or a \
            table like the route's `to`"),
    hint("route.dead_letter", "broker queue exchange topic subject",
        "name the destination like that of a route: `dead_letter = { to = { broker = \
            \"NAME\", ... } }`"),

    // Keys of Mosquitto bridges, RabbitMQ shovels, Vector and client libraries
    hint("broker", "pass passwd remote_password",
        "replace it with `password_env`, the name of an environment variable that holds \
            the password"),
    hint("broker", "ca_file cafile bridge_cafile cacertfile", "rename it to `tls.ca_file`"),
    hint("broker", "certfile bridge_certfile", "rename it to `tls.cert_file`"),
    hint("broker", "keyfile bridge_keyfile", "rename it to `tls.key_file`"),
    hint("broker.tls", "crt_file", "rename it to `cert_file`"),
    hint("broker", "tls ssl use_tls",
        "remove it; for TLS, write `mqtts://` as the scheme of `url`").only(&["mqtt"]),
    hint("broker", "tls ssl use_tls",
        "remove it; for TLS, write `amqps://` as the scheme of `url`").only(AMQP),
    hint("broker", "tls ssl use_tls",
        "remove it; for TLS, write `tls://` as the scheme of `url`").only(&["nats"]),
    hint("broker", "tls ssl use_tls",
        "remove it; ZeroMQ encrypts with `curve`, not with TLS").only(&["zmq"]),
    hint("broker", "tls ssl use_tls",
        "remove it; for TLS, write `https://` as the scheme of `url`").only(&["http"]),
    hint("broker", "tls ssl use_tls",
        "remove it; for TLS, write `kafkas://` as the scheme of `url`").only(&["kafka"]),
    hint("broker", "restart_timeout reconnect_delay reconnect-delay",
        "rename it to `reconnect.min`, and write a unit, as in \"5s\""),
    hint("broker", "keepalive keepalive_interval",
        "rename it to `mqtt.keep_alive`, and write a unit, as in \"60s\"").only(&["mqtt"]),
    hint("broker", "cleansession clean_session",
        "rename it to `mqtt.clean_start`").only(&["mqtt"]),
    hint("broker.mqtt", "cleansession clean_session",
        "rename it to `clean_start`").only(&["mqtt"]),
    hint("broker", "clientid remote_clientid",
        "rename it to `mqtt.client_id`").only(&["mqtt"]),
    hint("broker", "protocol_version bridge_protocol_version",
        "replace it with `mqtt.version = \"5\"` or `mqtt.version = \"3.1.1\"`")
        .only(&["mqtt"]),
    hint("broker", "vhost virtual_host",
        "remove it, and append `/` and the virtual host to `url`").only(AMQP),
    hint("route", "ack_mode ack-mode acknowledgements",
        "replace it with `delivery = \"at-least-once\"` or `delivery = \"at-most-once\"`"),
    hint("route.buffer", "type",
        "remove it; for a buffer on disk, add `overflow = \"spill\"` to the `[[route]]` \
            table"),
    hint("route.buffer", "when_full",
        "rename it to `overflow`, and move it to the `[[route]]` table itself"),
    hint("route.buffer", "max_events", "rename it to `messages`"),
    hint("route.buffer", "max_size",
        "rename it to `bytes`, and write a unit, as in \"64MiB\""),
    hint("route.from", "topics filter filters prefix subject subjects routing_key",
        USE_TOPIC).only(&["mqtt", "zmq"]),
    hint("route.from", "topics filter filters prefix subject subjects routing_key",
        "rename it to `topic` if `weida` is a URL; otherwise remove it").only(&["weida"]),
    hint("route.from", "group_id consumer_group", "rename it to `group`").only(&["kafka"]),
    hint("route.from", "topics filter filters subject routing_key routing_keys binding_key",
        "rename it to `topic`, and name the exchange to bind to in `exchange`")
        .only(&["amqp091"]),
    hint("route.from", "topic topics filter filters subject routing_key",
        "remove it, and name the source in `address` or `queue`").only(&["amqp10"]),
    hint("route.from", "topic topics filter filters filter_subject subjects routing_key",
        "rename it to `subject`").only(&["nats"]),
    hint("route.to", "topic routing_key", "rename it to `subject`").only(&["nats"]),
    hint("route.to", "topic subject routing_key url",
        "replace it with `path`, as in `path = \"/in/{topic}\"`").only(&["http"]),
    hint("route.to", "subject routing_key",
        "rename it to `topic` beside an `exchange`, or remove it beside a `queue`")
        .only(&["amqp091"]),
    hint("route.to", "subject routing_key", USE_TOPIC)
        .only(&["mqtt", "amqp10", "kafka", "zmq", "weida"]),
    hint("route.from", "prefetch_count prefetch-count",
        "rename it to `prefetch`").only(&["amqp091"]),
    hint("route.from", "prefetch prefetch_count prefetch-count",
        "rename it to `credit`").only(&["amqp10"]),
    hint("route.from", "queue_type",
        "rename it to `type`, inside `declare = { ... }`").only(&["amqp091"]),
    hint("route.to", "exchange_type queue_type",
        "rename it to `type`, inside `declare = { ... }`").only(&["amqp091"]),
    hint("route.from", "declare", USE_DECLARE).only(&["amqp091"]),
    hint("route.to", "declare", USE_DECLARE).only(&["amqp091"]),
    hint("route.from", "jetstream",
        "replace it with `stream`, the name of the stream").only(&["nats"]),
    hint("route.from", "durable durable_name",
        "replace it with `consumer`, the name of the durable consumer").only(&["nats"]),
    hint("route.from", "queue_group",
        "rename it to `queue`, or remove it beside a `stream`").only(&["nats"]),
    hint("route.to", "jetstream",
        "replace it with `expect_stream`, the name of the stream").only(&["nats"]),
    hint("route.to", "stream", "rename it to `expect_stream`").only(&["nats"]),
];

/// The help for keys that are unknown or have the wrong type.
struct Hint {
    /// The table, such as `broker` or `route.from`. Empty for the top level.
    table: &'static str,
    /// The protocols that the hint applies to. Empty for all.
    protocols: &'static [&'static str],
    /// The keys, separated by spaces.
    keys: &'static str,
    /// The help. Its first name in backticks is the key that the user meant.
    help: &'static str,
}

const fn hint(table: &'static str, keys: &'static str, help: &'static str) -> Hint {
    Hint {
        table,
        protocols: &[],
        keys,
        help,
    }
}

impl Hint {
    /// Restricts the hint to some protocols.
    const fn only(self, protocols: &'static [&'static str]) -> Self {
        Self { protocols, ..self }
    }

    fn applies(&self, table: &str, protocol: Option<&str>) -> bool {
        let is_listed = protocol.is_some_and(|protocol| self.protocols.contains(&protocol));
        self.table == table && (self.protocols.is_empty() || is_listed)
    }
}

/// Returns the keys of `table` whose help depends on the protocol.
#[must_use]
pub fn protocol_specific_keys(table: &str) -> Vec<&'static str> {
    HINTS
        .iter()
        .filter(|hint| hint.table == table && !hint.protocols.is_empty())
        .flat_map(|hint| hint.keys.split(' '))
        .collect()
}

/// Returns the help for a key that is a common mistake.
pub(super) fn help_for(table: &str, key: &str, protocol: Option<&str>) -> Option<&'static str> {
    let table = table.replace("route.dead_letter.to", "route.to");
    HINTS
        .iter()
        .filter(|hint| hint.applies(&table, protocol))
        .find(|hint| hint.keys.split(' ').any(|guess| guess == key))
        .map(|hint| hint.help)
}
