//! Keys of ZeroMQ sockets: what `[[listen]]` and `[[broker]]` share, and the options of the library by their names. `[zmq 11, 17.5]`

use super::{GIB, HOUR, KIB, Key, Kind, has, now};

/// What a socket is. PAIR and STREAM are no end of anything: they are refused like any other word.
pub(super) const PATTERNS: Kind = Kind::Choice(&[
    has("pub"),
    has("sub"),
    has("xpub"),
    has("xsub"),
    has("push"),
    has("pull"),
    has("req"),
    has("rep"),
    has("dealer"),
    has("router"),
]);

pub(super) const PATTERN_DOC: &str = "What the socket here is. `sub` goes with `publish`, `pub` with `subscribe`, `pull` with `push`, `push` with `pull`, `router` with \
     `request`, `dealer` with `reply`; `xsub`, `xpub`, `rep` and `req` are the same, `rep` and `req` with one request at a time.";

const SECRET_KEY: [Key; 3] = [
    now(
        "secret_key_file",
        Kind::Str,
        "required",
        "File holding our secret key, 40 characters of Z85; not world-readable.",
    ),
    now(
        "secret_key_env",
        Kind::Str,
        "none",
        "Environment variable holding it.",
    ),
    now(
        "secret_key",
        Kind::Str,
        "none",
        "The key itself; needs `gateway.allow_inline_secrets`.",
    ),
];

pub(super) const LISTEN_CURVE: &[Key] = &[
    SECRET_KEY[0],
    SECRET_KEY[1],
    SECRET_KEY[2],
    now(
        "allowed_keys_file",
        Kind::Str,
        "none",
        "File with the public keys that may connect, one a line in Z85; lines that begin with `# ` are comments. Without it any key may connect, and grants decide.",
    ),
];

pub(super) const BROKER_CURVE: &[Key] = &[
    SECRET_KEY[0],
    SECRET_KEY[1],
    SECRET_KEY[2],
    now(
        "server_key",
        Kind::Str,
        "required",
        "The other side's public key in Z85.",
    ),
];

const LINGER: Key = now(
    "linger",
    Kind::Duration(0, HOUR),
    "`\"1s\"`",
    "How long a stop goes on sending what is queued; at most 1 s of a drain.",
);
const OPTIONS: [Key; 17] = [
    now(
        "sndhwm",
        Kind::Int(1, 10_000_000),
        "`1000`",
        "Messages queued to send, per peer.",
    ),
    now(
        "rcvhwm",
        Kind::Int(1, 10_000_000),
        "`1000`",
        "Messages received and not taken, per peer.",
    ),
    now(
        "queue_bytes",
        Kind::Size(KIB, GIB),
        "`\"1MiB\"`",
        "Bytes queued, per peer and direction.",
    ),
    LINGER,
    now(
        "heartbeat_ivl",
        Kind::Duration(0, HOUR),
        "`\"10s\"`; `\"0s\"` for `pub`, `xpub` and `push`",
        "Time between pings; `\"0s\"` for none. A libzmq peer answers none while its receive queue is full.",
    ),
    now(
        "heartbeat_timeout",
        Kind::Duration(1, HOUR),
        "`heartbeat_ivl`",
        "Silence after a ping that ends the connection.",
    ),
    now(
        "heartbeat_ttl",
        Kind::Duration(0, 6_553_500),
        "`\"0s\"`",
        "Silence of ours after which the peer may end the connection.",
    ),
    now("backlog", Kind::Int(1, 65_535), "`100`", "Listen backlog."),
    now(
        "ipv6",
        Kind::Bool,
        "`true`",
        "Whether `*` binds IPv6 beside IPv4.",
    ),
    now(
        "sndbuf",
        Kind::Size(KIB, GIB),
        "the system's",
        "Kernel send buffer.",
    ),
    now(
        "rcvbuf",
        Kind::Size(KIB, GIB),
        "the system's",
        "Kernel receive buffer.",
    ),
    now(
        "tos",
        Kind::Int(0, 255),
        "the system's",
        "IPv4 type of service.",
    ),
    now("tcp_keepalive", Kind::Bool, "`true`", "TCP keepalive."),
    now(
        "tcp_keepalive_idle",
        Kind::Duration(1000, HOUR),
        "`\"10s\"`",
        "Silence before its first probe.",
    ),
    now(
        "tcp_keepalive_intvl",
        Kind::Duration(1000, HOUR),
        "`\"5s\"`",
        "Time between its probes.",
    ),
    now(
        "tcp_keepalive_cnt",
        Kind::Int(1, 127),
        "`3`",
        "Unanswered probes that end the connection.",
    ),
    now(
        "tcp_maxrt",
        Kind::Duration(1, HOUR),
        "the system's",
        "Longest time without an acknowledgement of TCP.",
    ),
];

/// The options that every socket has, and two of its own side.
const fn with(own: [Key; 3]) -> [Key; 20] {
    let mut all = [LINGER; 20];
    let mut at = 0;
    while at < OPTIONS.len() {
        all[at] = OPTIONS[at];
        at += 1;
    }
    let mut own_at = 0;
    while own_at < own.len() {
        all[at + own_at] = own[own_at];
        own_at += 1;
    }
    all
}

pub(super) const LISTEN_OPTIONS: &[Key] = &with([
    now(
        "connect",
        Kind::StrList,
        "`[]`",
        "Endpoints that the socket connects to as well; grants hold for who is there.",
    ),
    now(
        "allow_insecure",
        Kind::Bool,
        "`false`",
        "Accept anonymous peers from other machines, without encryption.",
    ),
    now(
        "refuse_hold_down",
        Kind::Duration(1, HOUR),
        "off",
        "`xpub`: how long somebody who was refused is answered in the handshake, which ends the tries of libzmq. By key or login only.",
    ),
]);

pub(super) const BROKER_OPTIONS: &[Key] = &with([
    now(
        "routing_id",
        Kind::Str,
        "none",
        "`dealer`, `req`: what we call ourselves at a ROUTER.",
    ),
    now(
        "probe_router",
        Kind::Bool,
        "`false`",
        "`dealer`, `req`: an empty message on every new connection.",
    ),
    now(
        "bind",
        Kind::StrList,
        "`[]`",
        "Endpoints that the socket accepts peers at as well, as trusted as those it connects to.",
    ),
]);
