//! Keys that only AMQP has: the sub-table `amqp` of a `[[listen]]` and a `[[broker]]`, and what a route may declare. `[amqp 12, 18]`

use super::{AMQP10, AMQP091, DAY, HOUR, KIB, Key, Kind, MIB, has, later_but, now, of};

pub(super) const LISTEN_AMQP: &[Key] = &[
    now(
        "container_id",
        Kind::Str,
        "`gateway.name`",
        "What we call ourselves.",
    ),
    super::obsolete(
        "max_hold",
        Kind::Duration(1000, DAY),
        "a waiting message is no longer returned to its source on a timer",
    ),
    now(
        "idle_timeout",
        Kind::Duration(1000, HOUR),
        "`\"30s\"`",
        "Silence after which a client is given up; it is asked for half of that.",
    ),
    now(
        "max_frame_size",
        Kind::Size(KIB, 16 * MIB),
        "`\"64KiB\"`",
        "Largest frame either way.",
    ),
    now(
        "max_connections_per_principal",
        Kind::Int(1, 1_000_000),
        "`64`",
        "Connections of one login or certificate.",
    ),
    now(
        "durable_terminus",
        Kind::Choice(&[has("refuse"), has("store")]),
        "`\"refuse\"`",
        "What a client gets that wants its link to outlive the connection. `store`: what it has not settled waits for it in the store, also beyond a restart.",
    ),
    now(
        "strict_terminus",
        Kind::Bool,
        "`false`",
        "Refuse links that ask for durable state where there is none, instead of answering that.",
    ),
    now(
        "require_filters",
        Kind::Bool,
        "`false`",
        "Refuse links with filters that are not applied, instead of leaving those out of the answer.",
    ),
    now(
        "disclose",
        Kind::Bool,
        "`false`",
        "Tell \"not allowed\" from \"not there\".",
    ),
    now(
        "anonymous_relay",
        Kind::Bool,
        "`false`",
        "Take links without an address, whose messages each say in `to` where they go. Otherwise such a link brings answers to requests only.",
    ),
    later_but("address_style", Kind::Str, &["plain"]),
];

pub(super) const BROKER_AMQP: &[Key] = &[
    now(
        "mechanism",
        Kind::Choice(&[
            has("PLAIN"),
            has("AMQPLAIN"),
            has("EXTERNAL"),
            has("ANONYMOUS"),
        ]),
        "`\"PLAIN\"`; with `amqp10` and no `username` `\"ANONYMOUS\"`",
        "How we log in; never another way. `EXTERNAL`: by the certificate of `tls`. `AMQPLAIN` is of 0-9-1, `ANONYMOUS` of 1.0.",
    ),
    of(
        AMQP10,
        "container_id",
        Kind::Str,
        "`gateway.name`-ID",
        "The container ID. By default it ends in the ID of this gateway's key, because two gateways with one container ID take over each other's links.",
    ),
    of(
        AMQP10,
        "idle_timeout",
        Kind::Duration(1000, HOUR),
        "`\"30s\"`",
        "Silence after which the broker is given up; it is asked for half of that.",
    ),
    of(
        AMQP10,
        "max_frame_size",
        Kind::Size(KIB, 16 * MIB),
        "`\"64KiB\"`",
        "Largest frame either way.",
    ),
    of(
        AMQP10,
        "attach_timeout",
        Kind::Duration(100, HOUR),
        "`\"10s\"`",
        "Longest wait for the broker's answer to a link.",
    ),
    of(
        AMQP091,
        "heartbeat",
        Kind::Duration(1000, HOUR),
        "`\"10s\"`",
        "Two of them without a word from the broker end the connection.",
    ),
    of(
        AMQP091,
        "connection_name",
        Kind::Str,
        "`gateway.name`",
        "What the broker's own tools call us.",
    ),
    of(
        AMQP091,
        "frame_max",
        Kind::Size(4 * KIB, 16 * MIB),
        "`\"128KiB\"`",
        "Largest frame.",
    ),
    of(
        AMQP091,
        "channel_max",
        Kind::Int(2, 65_535),
        "`64`",
        "Channels of one connection; each route has one.",
    ),
    super::obsolete(
        "consumer_timeout",
        Kind::Duration(1000, 7 * DAY),
        "a route that cannot deliver stops consuming",
    ),
    of(
        AMQP091,
        "set_user_id",
        Kind::Bool,
        "`false`",
        "Write our login into the `user-id` of messages.",
    ),
    of(
        AMQP091,
        "allow_cc",
        Kind::Bool,
        "`false`",
        "Let `CC` and `BCC` headers of weida peers through, which add routing keys.",
    ),
];

/// What a route makes at its broker: a queue that it reads.
pub(super) const DECLARE_QUEUE: &[Key] = &[
    now(
        "type",
        Kind::Choice(&[has("classic"), has("quorum"), has("stream")]),
        "`\"classic\"`",
        "What the queue is made of.",
    ),
    DURABLE,
    AUTO_DELETE,
    now(
        "exclusive",
        Kind::Bool,
        "`false`",
        "The queue belongs to our connection and goes with it.",
    ),
    now(
        "dead_letter_exchange",
        Kind::Str,
        "none",
        "Where messages go that are given up.",
    ),
    now(
        "dead_letter_routing_key",
        Kind::Str,
        "their own",
        "Under which routing key they go there.",
    ),
    ARGUMENTS,
];

/// An exchange that a route writes to, or the queue when it writes to the default exchange.
pub(super) const DECLARE_EXCHANGE: &[Key] = &[
    now(
        "type",
        Kind::Str,
        "`\"topic\"`; `\"classic\"` for the queue of the default exchange",
        "`direct`, `topic`, `fanout`, `headers`, or what a plugin brings; of a queue `classic`, `quorum` or `stream`.",
    ),
    DURABLE,
    AUTO_DELETE,
    now(
        "internal",
        Kind::Bool,
        "`false`",
        "Clients can't publish to the exchange.",
    ),
    now(
        "alternate_exchange",
        Kind::Str,
        "none",
        "Where messages go that nothing is bound for.",
    ),
    ARGUMENTS,
];

pub(super) const BIND_QUEUE: &[Key] = &[
    now(
        "exchange",
        Kind::Str,
        "required",
        "The exchange that feeds the queue; it has to be there.",
    ),
    KEY,
];

pub(super) const BIND_EXCHANGE: &[Key] = &[
    now(
        "queue",
        Kind::Str,
        "required",
        "A durable queue that the exchange feeds; it is made when it isn't there.",
    ),
    KEY,
];

const KEY: Key = now(
    "key",
    Kind::Any,
    "`\"#\"`",
    "Binding key, or several in an array.",
);

const DURABLE: Key = now(
    "durable",
    Kind::Bool,
    "`true`",
    "It outlives a restart of the broker.",
);

const AUTO_DELETE: Key = now(
    "auto_delete",
    Kind::Bool,
    "`false`",
    "It goes with whoever uses it last.",
);

const ARGUMENTS: Key = now(
    "arguments",
    Kind::Any,
    "none",
    "Further arguments: a table of texts, whole numbers, `true` and `false`.",
);
