//! Keys of the process: `[gateway]`, `[identity]`, `[store]`, `[limits]`, `[admin]`, `[telemetry]`.

use super::{DAY, GIB, HOUR, KIB, Key, Kind, MAX_MESSAGE, MIB, Word, YEAR, has, now, soon};

pub(super) const GATEWAY: &[Key] = &[
    now(
        "name",
        Kind::Str,
        "`\"weida-gateway\"`",
        "Label in logs and metrics; not an identity.",
    ),
    now(
        "worker_threads",
        Kind::Int(0, 1024),
        "`0`",
        "Threads of the runtime; 0 = one per core.",
    ),
    now(
        "data_dir",
        Kind::Str,
        "required",
        "Folder of the identity and the store; relative paths start at the file's folder.",
    ),
    now(
        "drain_timeout",
        Kind::Duration(1, HOUR),
        "`\"8s\"`",
        "Bound of the whole drain.",
    ),
    now(
        "drain_delay",
        Kind::Duration(0, HOUR),
        "`\"0s\"`",
        "How long a drain goes on serving, unready; part of `drain_timeout`.",
    ),
    now(
        "allow_inline_secrets",
        Kind::Bool,
        "`false`",
        "Accept secrets written into the file, with a warning.",
    ),
    now(
        "strict_start",
        Kind::Bool,
        "`false`",
        "Not ready before every broker was connected; exit code 1 when one was not within 10 s.",
    ),
    now(
        "readiness",
        Kind::Choice(&[has("started"), has("strict")]),
        "`\"started\"`",
        "With `strict` the gateway is ready only while every broker is connected.",
    ),
];

pub(super) const IDENTITY: &[Key] = &[
    now(
        "key_file",
        Kind::Str,
        "`<data_dir>/identity.key`",
        "PEM file with the private key and its certificate, as `identity init` makes it; created with mode 0600 when absent. With `cert_file`, the key alone.",
    ),
    now(
        "cert_file",
        Kind::Str,
        "none",
        "PEM chain of a CA-issued identity.",
    ),
    now(
        "trust",
        Kind::StrList,
        "`[]`",
        "`sha256:HEX` pins and `ca:FILE` anchors. Empty: any proved key may connect (grants decide), and dialled \
         addresses must name their key.",
    ),
];

pub(super) const STORE: &[Key] = &[
    now(
        "engine",
        Kind::Choice(&[
            has("redb"),
            has("memory"),
            Word {
                word: "fjall",
                later: cfg!(not(feature = "store-fjall")),
            },
            soon("jetstream"),
        ]),
        "`\"redb\"`",
        "`redb` is one file; `memory` keeps nothing beyond the process; `fjall`, a folder for disks that must take more messages per second, needs a build with the feature `store-fjall`.",
    ),
    now(
        "path",
        Kind::Str,
        "`\"store.redb\"`",
        "The file or folder; relative paths start at `data_dir`.",
    ),
    now(
        "sync",
        Kind::Choice(&[has("group"), has("each"), has("off")]),
        "`\"group\"`",
        "What an acknowledgement waits for: one sync of the disk for all that wait, one for each write, or none, and then a power cut may cost the whole store.",
    ),
    now(
        "group_max_delay",
        Kind::Duration(0, 1000),
        "`\"4ms\"`",
        "How old the first write of a group may get before the group is closed.",
    ),
    now(
        "max_bytes",
        Kind::Size(MIB, 1024 * GIB),
        "`\"2GiB\"`",
        "Bytes of everything kept. Beyond it publishers wait until something is delivered.",
    ),
    now(
        "min_free_disk",
        Kind::Size(0, 1024 * GIB),
        "`\"512MiB\"`",
        "Free disk below which the store grows no more.",
    ),
    now(
        "replay_window",
        Kind::Duration(0, YEAR),
        "`\"0s\"`",
        "How long routes keep what they delivered, for `routes replay`; a fan-out keeps nothing.",
    ),
];

pub(super) const LIMITS: &[Key] = &[
    now(
        "max_message_bytes",
        Kind::Size(KIB, MAX_MESSAGE),
        "`\"1MiB\"`",
        "Largest payload.",
    ),
    now(
        "max_sessions",
        Kind::Int(1, 1_000_000),
        "what open files allow, at most `20000`",
        "Sessions of all listeners.",
    ),
    now(
        "max_connections_per_ip",
        Kind::Int(1, 1_000_000),
        "`256`",
        "Connections of one address; loopback is exempt.",
    ),
    now(
        "new_connections_per_second",
        Kind::Int(1, 1_000_000),
        "`1000`",
        "Accepted connections.",
    ),
    now(
        "max_filters_per_session",
        Kind::Int(1, 100_000),
        "`128`",
        "Filters of one session.",
    ),
    now(
        "max_filters_total",
        Kind::Int(1, 10_000_000),
        "`100000`",
        "Filters of all sessions.",
    ),
    now(
        "max_held_bytes",
        Kind::Size(MIB, 1024 * GIB),
        "`\"256MiB\"`",
        "Bytes held for all MQTT clients together: copies in their queues, messages in front of full routes, packets being read. Beyond it queues are full (`queue_full`) and a client that adds to it is not read or, with a large packet half read, closed with 0x97.",
    ),
    super::obsolete(
        "max_meta_entries",
        Kind::Int(0, 32),
        "headers are limited by `max_meta_bytes` only",
    ),
    now(
        "max_meta_bytes",
        Kind::Size(0, 256 * KIB),
        "`\"256KiB\"`",
        "Largest total size of the user properties of a PUBLISH from a client of an MQTT listener.",
    ),
    now(
        "max_topic_bytes",
        Kind::Int(1, 256),
        "`256`",
        "Longest topic that a route sends to a weida peer. Below 256, longer topics are rejected even if the peer is a gateway.",
    ),
    now(
        "max_retained",
        Kind::Int(0, 100_000_000),
        "`10000`",
        "Topics with a retained message.",
    ),
    now(
        "max_retained_bytes",
        Kind::Size(0, 1024 * GIB),
        "`\"64MiB\"`",
        "Bytes of retained messages.",
    ),
    now(
        "new_connections_per_second_per_ip",
        Kind::Int(1, 1_000_000),
        "`20`",
        "MQTT: accepted connections of one address; loopback is exempt.",
    ),
    now(
        "max_handshakes",
        Kind::Int(1, 65_536),
        "`1024`",
        "MQTT: connections of one listener on their way to CONNACK; while more of them wait, the oldest is closed after a second.",
    ),
    now(
        "max_sessions_per_principal",
        Kind::Int(1, 1_000_000),
        "`1000`",
        "MQTT: sessions of whoever logged in as the same; anonymous clients are exempt.",
    ),
    now(
        "max_filters_per_packet",
        Kind::Int(1, 100_000),
        "`64`",
        "MQTT: filters of one SUBSCRIBE.",
    ),
    now(
        "login_failures_per_ip",
        Kind::Int(1, 1_000_000),
        "`10`",
        "MQTT: wrong logins in a minute after which an address is banned.",
    ),
    now(
        "login_failures_per_user",
        Kind::Int(1, 1_000_000),
        "`5`",
        "MQTT: the same for one user name from one address.",
    ),
    now(
        "login_ban",
        Kind::Duration(1000, DAY),
        "`\"60s\"`",
        "MQTT: how long such a ban lasts.",
    ),
    now(
        "login_queue",
        Kind::Int(1, 65_536),
        "`256`",
        "MQTT: password checks that wait for a core; beyond it clients are told that the server is busy.",
    ),
    now(
        "takeovers_per_minute",
        Kind::Int(1, 1_000_000),
        "`5`",
        "MQTT: how often a client id may change hands before the newest address is kept from it.",
    ),
    now(
        "takeover_ban",
        Kind::Duration(1000, DAY),
        "`\"30s\"`",
        "MQTT: for how long.",
    ),
    now(
        "max_finishing",
        Kind::Int(0, 10_000_000),
        "`65536`",
        "MQTT: publishes whose routes have not answered when their clients have left.",
    ),
    now(
        "max_finishing_bytes",
        Kind::Size(MIB, 1024 * GIB),
        "`\"64MiB\"`",
        "MQTT: their payloads in front of full routes; beyond it they are dropped and counted there.",
    ),
    now(
        "memory_high",
        Kind::Str,
        "`\"75%\"`",
        "Memory of this process, as a size or a share of the machine or its control group, from which on new sessions are refused and routes hold half as much.",
    ),
    now(
        "memory_max",
        Kind::Str,
        "`\"90%\"`",
        "The same from which on nothing is read that would have to be kept, until it is below `memory_high`.",
    ),
];

pub(super) const ADMIN: &[Key] = &[
    now(
        "bind",
        Kind::Str,
        "`\"127.0.0.1:7480\"`",
        "`HOST:PORT`; beyond loopback it needs a token, or `client_ca_file`.",
    ),
    now(
        "token_file",
        Kind::Str,
        "none",
        "File holding the bearer token, or `sha256:` and its digest, or lines of `ROLE:SHA-256` with the roles `view`, `operate` and `admin`; not world-readable.",
    ),
    now(
        "token_env",
        Kind::Str,
        "none",
        "Environment variable holding it.",
    ),
    now(
        "token",
        Kind::Str,
        "none",
        "The token itself; needs `gateway.allow_inline_secrets`.",
    ),
    now(
        "metrics_auth",
        Kind::Bool,
        "`false`",
        "Whether `/metrics`, `/livez`, `/readyz` want the token too.",
    ),
    now(
        "socket",
        Kind::Str,
        "`<data_dir>/admin.sock`",
        "The same pages on a Unix socket, for its owner and group. Whoever runs the gateway may do everything there, without a token.",
    ),
    now(
        "dashboard",
        Kind::Bool,
        "`true`",
        "The page for people, at `/`: the picture of what moves, drops, refusals, sessions, dead letters. What it shows is asked for with the token.",
    ),
    now(
        "cert_file",
        Kind::Str,
        "none",
        "Serve the address over TLS: PEM chain, leaf first.",
    ),
    now(
        "key_file",
        Kind::Str,
        "none",
        "PEM private key of that chain; not world-readable.",
    ),
    now(
        "client_ca_file",
        Kind::Str,
        "none",
        "PEM authorities of client certificates. Whoever shows one of theirs needs no token; whoever shows none needs one, also to look.",
    ),
    now(
        "client_crl_file",
        Kind::Str,
        "none",
        "PEM revocation lists of those authorities; each authority needs one.",
    ),
    now(
        "client_role",
        Kind::Choice(&[has("view"), has("operate"), has("admin")]),
        "`\"admin\"`",
        "What somebody may with a client certificate.",
    ),
];

pub(super) const TELEMETRY: &[Key] = &[
    now("log", Kind::Table(LOG), "", "Log output, always on stderr."),
    now(
        "audit",
        Kind::Table(AUDIT),
        "",
        "Who changed what, and who was refused: one JSON object a line, each with the SHA-256 of the line before it.",
    ),
    now(
        "otlp",
        Kind::Table(OTLP),
        "",
        "A collector for the spans of sampled messages. Traces are handed on without one too.",
    ),
];

const LOG: &[Key] = &[
    now(
        "format",
        Kind::Choice(&[has("text"), has("json")]),
        "`\"text\"`",
        "Shape of a line.",
    ),
    now(
        "level",
        Kind::Str,
        "`\"info\"`",
        "`error`, `warn`, `info`, `debug`, `trace`, or a filter per target.",
    ),
    now(
        "rate_limit_per_site",
        Kind::Str,
        "`\"10/s\"`",
        "Lines that one place of the program may log in the long run; ten seconds' worth at once.",
    ),
];

const AUDIT: &[Key] = &[
    now(
        "file",
        Kind::Str,
        "`\"audit.jsonl\"`",
        "The file; relative paths start at `data_dir`. `stderr` writes into the log.",
    ),
    now(
        "rotate_bytes",
        Kind::Size(KIB, 1024 * GIB),
        "`\"64MiB\"`",
        "A file of this size is followed by a new one.",
    ),
    now(
        "keep",
        Kind::Int(0, 1000),
        "`8`",
        "Older files that are kept.",
    ),
];

const OTLP: &[Key] = &[
    now(
        "endpoint",
        Kind::Str,
        "`\"\"`",
        "`http://HOST:PORT` or `https://HOST:PORT`. Empty: no span is recorded.",
    ),
    now(
        "protocol",
        Kind::Choice(&[has("grpc"), has("http/protobuf")]),
        "`\"grpc\"`",
        "Collectors usually have the first at port 4317, the second at 4318.",
    ),
    now(
        "sample_ratio",
        Kind::Float(0.0, 1.0),
        "`0.0`",
        "Share of the messages without a trace that begin one here.",
    ),
    now(
        "ca_file",
        Kind::Str,
        "those of the system",
        "Authorities that vouch for the collector, PEM.",
    ),
];
