//! Keys of `[[listen]]`.

use super::amqp::LISTEN_AMQP;
use super::zmq::{LISTEN_CURVE, LISTEN_OPTIONS, PATTERN_DOC, PATTERNS};
use super::{
    AMQP10, CLIENTS, GIB, HOUR, KIB, Key, Kind, MQTT, SESSIONS, TLS_LISTENERS, WEIDA, Word, YEAR,
    ZMQ, has, later, later_but, now, of, soon,
};

/// Words of `listen.protocol`.
const PROTOCOLS: &[Word] = &[
    has("weida"),
    has("mqtt"),
    has("zmq"),
    has("amqp10"),
    soon("amqp091"),
    soon("nats"),
];

pub(super) const LISTEN: &[Key] = &[
    now(
        "name",
        Kind::Str,
        "required",
        "Unique name: letters, digits, `-`, `_`, `.`.",
    ),
    now(
        "protocol",
        Kind::Choice(PROTOCOLS),
        "required",
        "`weida`, `mqtt`, `amqp10` or `zmq`.",
    ),
    now(
        "bind",
        Kind::Any,
        "required",
        "`HOST:PORT`; HOST is an IP address or `localhost`, port 0 lets the system choose. ZeroMQ: `tcp://HOST:PORT` or `ipc://PATH`, or an array of them.",
    ),
    of(
        WEIDA,
        "require_client_identity",
        Kind::Bool,
        "`true`",
        "False asks no peer for a key: all of them are `anonymous`, and no `peer:` of a grant is there.",
    ),
    of(
        WEIDA,
        "companion",
        Kind::Str,
        "none",
        "A path where peers may ask what they may subscribe to, which nothing else tells them: `{\"path\": \"/events\", \"filter\": \"#\"}` is answered `{\"granted\": true}` or `false`.",
    ),
    Key {
        only: WEIDA,
        ..later_but("shards", Kind::Int(1, 1024), &["1"])
    },
    of(
        TLS_LISTENERS,
        "tls",
        Kind::Table(SERVER_TLS),
        "none",
        "Serve TLS.",
    ),
    of(
        CLIENTS,
        "auth",
        Kind::Choices(&[
            has("client-cert"),
            has("password"),
            has("unix-peer"),
            has("anonymous"),
            Word {
                word: "scram",
                later: cfg!(not(feature = "scram")),
            },
            soon("token"),
        ]),
        "required",
        "Methods in the order they are tried. `anonymous` must be spelled out. ZeroMQ: only `[\"anonymous\"]`, where neither `curve` nor `plain` is.",
    ),
    of(
        CLIENTS,
        "allow_plaintext_password",
        Kind::Bool,
        "`false`",
        "Accept passwords on plain TCP beyond loopback.",
    ),
    of(
        CLIENTS,
        "max_sessions",
        Kind::Int(1, 1_000_000),
        "`10000` (mqtt); what an eighth of the memory can bear, at most `1024` (amqp10) or `4096` (zmq)",
        "Sessions or peers of this listener.",
    ),
    of(
        CLIENTS,
        "handshake_timeout",
        Kind::Duration(100, HOUR),
        "`\"5s\"` (mqtt), `\"10s\"` (amqp10), `\"30s\"` (zmq)",
        "Accept until CONNECT, `open` or the handshake is complete, TLS and WebSocket included.",
    ),
    of(
        MQTT,
        "keep_alive_max",
        Kind::Duration(1000, 65_535_000),
        "`\"1200s\"`",
        "Longest keep-alive a client gets.",
    ),
    of(
        MQTT,
        "legacy_refusal",
        Kind::Choice(&[has("close"), has("swallow")]),
        "`\"close\"`",
        "What a refused 3.1.1 publish gets: `swallow` acknowledges, drops and counts.",
    ),
    of(
        MQTT,
        "label_policy",
        Kind::Choice(&[has("one-principal"), has("any")]),
        "`\"one-principal\"`",
        "`any`: equal client ids of different principals are separate sessions.",
    ),
    now(
        "max_message_bytes",
        Kind::Size(KIB, GIB),
        "`limits.max_message_bytes`",
        "Largest payload; MQTT has room for 255MiB.",
    ),
    of(
        MQTT,
        "mqtt",
        Kind::Table(LISTEN_MQTT),
        "",
        "Keys only MQTT has.",
    ),
    of(
        MQTT,
        "session_expiry_max",
        Kind::Expiry(YEAR),
        "`\"1h\"`; `\"0s\"` where nothing keeps sessions, or `anonymous` is allowed without `anonymous_sessions`",
        "Longest life of a session without its client; 5.0 clients may ask for less.",
    ),
    of(
        SESSIONS,
        "anonymous_sessions",
        Kind::Bool,
        "`false`",
        "Sessions and links of anonymous clients may outlive their connections, although whoever knows the client id or container-id gets them.",
    ),
    of(
        MQTT,
        "proxy_protocol",
        Kind::Addresses,
        "`false`",
        "Balancers whose PROXY v2 header is read and believed; whoever else connects is not asked for one.",
    ),
    of(
        CLIENTS,
        "tenant",
        Kind::Str,
        "none",
        "Whose it is: sessions, logins and local messages of two tenants never meet, and `{tenant}` in grants is this.",
    ),
    of(
        AMQP10,
        "amqp",
        Kind::Table(LISTEN_AMQP),
        "",
        "Keys only AMQP has.",
    ),
    later("nats", Kind::Table(&[])),
    of(ZMQ, "pattern", PATTERNS, "required", PATTERN_DOC),
    of(
        ZMQ,
        "curve",
        Kind::Table(LISTEN_CURVE),
        "none",
        "Encrypt, and tell peers apart by the keys that they prove.",
    ),
    of(
        ZMQ,
        "plain",
        Kind::Bool,
        "`false`",
        "Ask peers for user and password of `[[credential]]`, in clear text.",
    ),
    of(
        ZMQ,
        "zmq",
        Kind::Table(LISTEN_OPTIONS),
        "",
        "Keys only ZeroMQ has.",
    ),
];

const SERVER_TLS: &[Key] = &[
    now("cert_file", Kind::Str, "required", "PEM chain, leaf first."),
    now(
        "key_file",
        Kind::Str,
        "required",
        "PEM private key; not world-readable.",
    ),
    now(
        "client_ca_file",
        Kind::Str,
        "none",
        "PEM authorities of client certificates.",
    ),
    now(
        "client_auth",
        Kind::Choice(&[has("none"), has("optional"), has("required")]),
        "`\"optional\"` with `client_ca_file`, else `\"none\"`",
        "Whether clients present a certificate.",
    ),
    now(
        "client_crl_file",
        Kind::Str,
        "none",
        "PEM revocation lists of those authorities, read at the start; each authority needs one.",
    ),
];

const WEBSOCKET: &[Key] = &[
    now(
        "paths",
        Kind::StrList,
        "`[\"/mqtt\"]`",
        "Paths that are served, compared as written.",
    ),
    now(
        "origins",
        Kind::StrList,
        "`[]`",
        "Pages that browsers may connect from: `https://ui.example`; `*` is every page. What is no browser \
         needs no entry, nor does a page of the listener's own host and port that came over HTTPS, or whose host is an address or `localhost`.",
    ),
];

const LISTEN_MQTT: &[Key] = &[
    now(
        "websocket",
        Kind::Table(WEBSOCKET),
        "none",
        "Serve MQTT over WebSocket, and nothing else, on this address; `{}` takes the defaults.",
    ),
    now(
        "group",
        Kind::Str,
        "`\"default\"`",
        "Listeners of one group share sessions and client-to-client traffic, so all do that name none.",
    ),
    now(
        "routes_only",
        Kind::Bool,
        "`false`",
        "True switches client-to-client exchange off.",
    ),
    now(
        "queue_messages",
        Kind::Int(1, 1_000_000),
        "`1000`",
        "Outbound queue of one session.",
    ),
    now(
        "queue_bytes",
        Kind::Size(KIB, GIB),
        "`\"8MiB\"`",
        "The same in bytes.",
    ),
    now(
        "queue_full",
        Kind::Choice(&[
            has("drop-newest"),
            has("drop-oldest"),
            has("drop-oldest-qos0-first"),
            has("end-session"),
            has("block"),
        ]),
        "`\"drop-newest\"`",
        "What happens to a message for a full queue. `block`: its publisher waits for PUBACK, at most 10 s.",
    ),
    now(
        "queue_block_for",
        Kind::StrList,
        "`[]`",
        "Who may hold publishers up with `block`, as in `grant.who`; for others the newest message is dropped.",
    ),
    now(
        "queue_qos0",
        Kind::Bool,
        "`false`",
        "Keeps QoS 0 messages for clients that are away.",
    ),
    now(
        "durable_sessions",
        Kind::Choice(&[has("store"), has("best-effort"), has("process")]),
        "`\"store\"`",
        "What sessions outlive: with `store` the process and a power cut; with `best-effort` the process, and a store that does not sync is enough; with `process` a restart of the gateway ends them.",
    ),
    now(
        "v3_session_expiry",
        Kind::Expiry(YEAR),
        "`session_expiry_max`",
        "The same for 3.1.1 clients without Clean Session, which cannot ask.",
    ),
    now(
        "will_on_shutdown",
        Kind::Choice(&[has("keep"), has("publish")]),
        "`\"keep\"`",
        "What a stop of the gateway does with wills of sessions that outlive it: they go out when their clients do not return after the next start, or at once.",
    ),
    now(
        "receive_maximum",
        Kind::Int(1, 65_535),
        "`64`",
        "Receive Maximum announced.",
    ),
    now(
        "max_inflight_out",
        Kind::Int(1, 65_534),
        "`64`; `20` (3.1.1)",
        "Unacknowledged publishes sent to one client.",
    ),
    now(
        "topic_alias_max",
        Kind::Int(0, 65_535),
        "`16`",
        "Topic aliases each way.",
    ),
    now(
        "max_topic_bytes",
        Kind::Int(1, 65_535),
        "`1024`",
        "Longest MQTT topic.",
    ),
    now(
        "max_levels",
        Kind::Int(1, 128),
        "`32`",
        "Most topic levels.",
    ),
    now(
        "max_client_id_bytes",
        Kind::Int(23, 65_535),
        "`128`",
        "Longest client id.",
    ),
    now(
        "keep_alive_zero",
        Kind::Choice(&[has("replace"), has("allow")]),
        "`\"replace\"`",
        "What keep-alive 0 of a client means.",
    ),
    now(
        "idle_max",
        Kind::Duration(1000, YEAR),
        "`\"1h\"`",
        "Longest silence of a 3.1.1 client with keep-alive 0.",
    ),
    now(
        "write_stall",
        Kind::Duration(100, HOUR),
        "`\"30s\"`",
        "No progress on a socket with data pending: closed.",
    ),
    now(
        "auth_cache",
        Kind::Duration(0, 24 * HOUR),
        "`\"10m\"`",
        "How long a verified password is remembered.",
    ),
    now(
        "max_qos",
        Kind::Int(0, 2),
        "`2`",
        "Highest QoS served; announced as Maximum QoS.",
    ),
    now(
        "sys_topics",
        Kind::Bool,
        "`false`",
        "Publishes figures of the listener group below `$SYS/gateway/`.",
    ),
    now(
        "response_information",
        Kind::Bool,
        "`false`",
        "Gives each client topics of its own below `$reply/`, where others with a grant can answer it.",
    ),
    now(
        "share_strategy",
        Kind::Choice(&[
            has("least-inflight"),
            has("round-robin"),
            has("random"),
            has("sticky"),
            has("hash-topic"),
            has("hash-client"),
        ]),
        "`\"least-inflight\"`",
        "Which member of a shared subscription gets a message.",
    ),
    now(
        "retain",
        Kind::Bool,
        "`true`",
        "Whether clients may publish retained messages and are sent them.",
    ),
    now(
        "check_retain_source",
        Kind::Bool,
        "`true`",
        "Whether a retained message goes when its publisher is not granted it any more. Looked at when the gateway starts.",
    ),
    now(
        "strict_utf8",
        Kind::Bool,
        "`true`",
        "Refuses control characters and noncharacters in texts, which some clients close over.",
    ),
    now(
        "validate_payload_utf8",
        Kind::Bool,
        "`false`",
        "Refuses (0x99) a payload that its publisher calls text and that is none.",
    ),
    now(
        "qos0_refusal",
        Kind::Choice(&[has("drop"), has("disconnect")]),
        "`\"drop\"`",
        "What a QoS 0 publish without a grant leads to.",
    ),
    now(
        "qos0_block",
        Kind::Duration(0, HOUR),
        "`\"1s\"`",
        "How long QoS 0 publishes wait for a full route before they are dropped.",
    ),
    now(
        "sessions",
        Kind::Choice(&[has("kept"), has("never")]),
        "`\"kept\"`",
        "With `never` every session ends with its connection, whatever its client asks for; it is told so.",
    ),
    now(
        "reassign",
        Kind::Choice(&[has("on-session-end"), has("on-disconnect")]),
        "`\"on-session-end\"`",
        "When others get what a member of a shared subscription was sent at QoS 1 and has not acknowledged.",
    ),
    now(
        "write_buffer",
        Kind::Size(4 * KIB, GIB),
        "`\"256KiB\"`",
        "QoS 0 messages that wait for one client's socket. Beyond it the oldest are dropped.",
    ),
    now(
        "qos2_transient_dedup",
        Kind::Choice(&[has("memory"), has("durable")]),
        "`\"memory\"`",
        "With `durable` a QoS 2 message that its client repeats is known as a repeat though the session ended with its connection, or with the gateway; each message costs a sync.",
    ),
    now(
        "queue_cache",
        Kind::Int(1, 1_000_000),
        "`64`",
        "Messages at each end of a long queue that are held in memory; the store has the rest.",
    ),
];
