//! Keys of `[[broker]]`.

use super::amqp::BROKER_AMQP;
use super::nats::BROKER_NATS;
use super::zmq::{BROKER_CURVE, BROKER_OPTIONS, PATTERN_DOC, PATTERNS};
use super::{
    AMQP, HOUR, Key, Kind, MQTT, NATS, SERVERS, YEAR, ZMQ, has, later_but, now, obsolete, of,
};

pub(super) const BROKER: &[Key] = &[
    now(
        "name",
        Kind::Str,
        "required",
        "Unique name: letters, digits, `-`, `_`, `.`.",
    ),
    now(
        "protocol",
        Kind::Choice(&[
            has("mqtt"),
            has("zmq"),
            has("amqp091"),
            has("amqp10"),
            has("nats"),
        ]),
        "required",
        "`mqtt`, `amqp091`, `amqp10`, `nats` or `zmq`.",
    ),
    now(
        "url",
        Kind::Any,
        "required",
        "`mqtt://HOST:PORT` or `mqtts://HOST:PORT`; an array is tried in turn. AMQP: the same with `amqp://HOST[:PORT][/VHOST]` or `amqps://...`. NATS: the same with `nats://HOST:PORT` or `tls://HOST:PORT`. ZeroMQ: `tcp://HOST:PORT` or `ipc://PATH`; an array is connected to all at once.",
    ),
    now("username", Kind::Str, "none", "Login at the broker."),
    now(
        "password_file",
        Kind::Str,
        "none",
        "File holding its password; not world-readable.",
    ),
    now(
        "password_env",
        Kind::Str,
        "none",
        "Environment variable holding it.",
    ),
    now(
        "password",
        Kind::Str,
        "none",
        "The password itself; needs `gateway.allow_inline_secrets`.",
    ),
    now(
        "allow_plaintext_password",
        Kind::Bool,
        "`false`",
        "Send the password over plain TCP beyond loopback.",
    ),
    of(
        SERVERS,
        "tls",
        Kind::Table(BROKER_TLS),
        "",
        "Files for `mqtts`, `amqps` and `tls` addresses; read again at every dial.",
    ),
    now(
        "connect_timeout",
        Kind::Duration(1, HOUR),
        "`\"10s\"`",
        "From the first packet to an open socket, TLS included.",
    ),
    now(
        "reconnect",
        Kind::Table(RECONNECT),
        "",
        "Waits between two attempts; the first one after a good connection comes at once.",
    ),
    of(
        MQTT,
        "stall_timeout",
        Kind::Duration(100, HOUR),
        "`\"20s\"`",
        "How long the broker may acknowledge nothing before the route reports it. The gateway reconnects only if the broker has skipped a message or a subscription, or if pings are off.",
    ),
    now(
        "required",
        Kind::Bool,
        "`false`",
        "The gateway is not ready before it was connected once.",
    ),
    of(
        MQTT,
        "mqtt",
        Kind::Table(BROKER_MQTT),
        "",
        "Keys only MQTT has.",
    ),
    later_but("resolve_all", Kind::Bool, &["true"]),
    of(
        NATS,
        "creds_file",
        Kind::Str,
        "none",
        "Credentials file: a user's token and the seed that goes with it; not world-readable.",
    ),
    of(
        NATS,
        "nkey_seed_file",
        Kind::Str,
        "none",
        "File holding the seed of our nkey; not world-readable.",
    ),
    of(
        NATS,
        "nkey_seed_env",
        Kind::Str,
        "none",
        "Environment variable holding it.",
    ),
    of(
        NATS,
        "nkey_seed",
        Kind::Str,
        "none",
        "The seed itself; needs `gateway.allow_inline_secrets`.",
    ),
    of(
        NATS,
        "token_file",
        Kind::Str,
        "none",
        "File holding a token; not world-readable.",
    ),
    of(
        NATS,
        "token_env",
        Kind::Str,
        "none",
        "Environment variable holding it.",
    ),
    of(
        NATS,
        "token",
        Kind::Str,
        "none",
        "The token itself; needs `gateway.allow_inline_secrets`.",
    ),
    of(ZMQ, "pattern", PATTERNS, "required", PATTERN_DOC),
    of(
        ZMQ,
        "curve",
        Kind::Table(BROKER_CURVE),
        "none",
        "Encrypt, prove our key, and accept only the key that is named.",
    ),
    of(
        ZMQ,
        "plain",
        Kind::Bool,
        "`false`",
        "Send `username` and password, in clear text.",
    ),
    of(
        AMQP,
        "amqp",
        Kind::Table(BROKER_AMQP),
        "",
        "Keys only AMQP has.",
    ),
    of(
        NATS,
        "nats",
        Kind::Table(BROKER_NATS),
        "",
        "Keys only NATS has.",
    ),
    of(
        ZMQ,
        "zmq",
        Kind::Table(BROKER_OPTIONS),
        "",
        "Keys only ZeroMQ has.",
    ),
];

const BROKER_TLS: &[Key] = &[
    now(
        "ca_file",
        Kind::Str,
        "the system's",
        "PEM authorities that may vouch for the broker.",
    ),
    now("cert_file", Kind::Str, "none", "PEM chain that we show."),
    now(
        "key_file",
        Kind::Str,
        "none",
        "PEM key of that chain; not world-readable.",
    ),
    now(
        "server_name",
        Kind::Str,
        "the host of `url`",
        "Name that the broker's certificate must have.",
    ),
    now(
        "alpn",
        Kind::Bool,
        "`false`",
        "MQTT: offer the ALPN name `mqtt`.",
    ),
];

const RECONNECT: &[Key] = &[
    now("min", Kind::Duration(1, HOUR), "`\"200ms\"`", "First wait."),
    now("max", Kind::Duration(1, HOUR), "`\"30s\"`", "Longest wait."),
    now(
        "jitter",
        Kind::Float(0.0, 1.0),
        "`0.5`",
        "Largest share that chance takes off a wait.",
    ),
];

const BROKER_MQTT: &[Key] = &[
    now(
        "version",
        Kind::Choice(&[has("auto"), has("5"), has("3.1.1")]),
        "`\"auto\"`",
        "`auto`: 5.0, and 3.1.1 when the broker does not speak it.",
    ),
    now(
        "client_id",
        Kind::Str,
        "`weida-` and the first 16 digits of the gateway's fingerprint",
        "The client ID, which names the session at the broker. If it is not set and the store holds a session with this broker, that session's ID is kept.",
    ),
    now(
        "clean_start",
        Kind::Bool,
        "`false`",
        "Give the session up at every connect; not with at-least-once routes from the broker.",
    ),
    now(
        "session_expiry",
        Kind::Duration(1000, YEAR),
        "`\"1h\"`",
        "How long the broker keeps messages for us while we are away (5.0).",
    ),
    now(
        "receive_maximum",
        Kind::Int(1, 65_535),
        "`256`",
        "Messages that the broker may send before the first is acknowledged.",
    ),
    now(
        "keep_alive",
        Kind::Duration(0, 65_535_000),
        "`\"30s\"`",
        "Interval of pings; `\"0s\"` for none.",
    ),
    now(
        "no_local",
        Kind::Bool,
        "`false`",
        "Ask the broker not to send the gateway's own messages back (5.0). This saves traffic, but no route can then read what another route wrote.",
    ),
    now(
        "retain_as_published",
        Kind::Bool,
        "`true`",
        "Ask it to keep the RETAIN flag of live messages (5.0).",
    ),
    now(
        "retain_sync",
        Kind::Bool,
        "`false`",
        "Compare its retained messages after an outage, and clear on the other side what is gone.",
    ),
    now(
        "connections",
        Kind::Int(1, 64),
        "`1`",
        "Connections that share the routes; client ids then end in `-1`, `-2` ...",
    ),
    now(
        "qos_cap",
        Kind::Choice(&[has("refuse"), has("lower")]),
        "`\"refuse\"`",
        "A route above the broker's Maximum QoS does not run, or runs at that QoS.",
    ),
    obsolete(
        "echo_window",
        Kind::Bool,
        "the gateway always recognizes its own messages on MQTT 3.1.1",
    ),
    now(
        "availability",
        Kind::Str,
        "none",
        "Topic of a retained `online` and `offline`.",
    ),
    now(
        "follow_redirect",
        Kind::Bool,
        "`false`",
        "Go to the server that the broker names (5.0).",
    ),
];
