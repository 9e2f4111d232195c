//! Keys of NATS: what `[[broker]]` has for it, and what the ends of routes say. `[nats 15]`

use super::{DAY, HOUR, Key, Kind, YEAR, has, later_but, now, obsolete, soon};

pub(super) const BROKER_NATS: &[Key] = &[
    now(
        "jetstream",
        Kind::Bool,
        "`true`",
        "Whether routes may use streams and buckets there.",
    ),
    // Our own messages come back with the mark of this gateway and go nowhere.
    later_but("echo", Kind::Bool, &["false"]),
    now(
        "inbox_prefix",
        Kind::Str,
        "`\"_INBOX\"`",
        "What answers to us are addressed to; the server has to let us subscribe below it, and publish there.",
    ),
    now(
        "discover",
        Kind::Bool,
        "`true`",
        "Learn the other servers of a cluster; `false` behind address translation.",
    ),
    now(
        "randomize",
        Kind::Bool,
        "`true`",
        "Begin with any address of `url` instead of the first.",
    ),
    now(
        "tls_first",
        Kind::Bool,
        "`false`",
        "TLS before the server says anything; it has to be set up for that.",
    ),
    now(
        "ping_interval",
        Kind::Duration(100, HOUR),
        "`\"20s\"`",
        "Interval of pings; two without an answer end the connection.",
    ),
    now(
        "answer_timeout",
        Kind::Duration(100, HOUR),
        "`\"5s\"`",
        "How long the server may take for an answer of its own.",
    ),
    now(
        "jetstream_domain",
        Kind::Str,
        "none",
        "Domain of the JetStream that is meant.",
    ),
    now(
        "expect_cluster",
        Kind::Str,
        "none",
        "Name of the cluster; another one is reported in the log.",
    ),
    now(
        "sync_always",
        Kind::Bool,
        "`false`",
        "States that the servers sync every write (`sync_interval: always`): a stream then reaches `stored`.",
    ),
];

pub(super) const FROM: &[Key] = &[
    now(
        "subject",
        Kind::Str,
        "",
        "NATS: what is subscribed; at-most-once.",
    ),
    now(
        "queue",
        Kind::Str,
        "none",
        "NATS `subject`: share its messages with other subscribers of this group.",
    ),
    now(
        "allow_system",
        Kind::Bool,
        "`false`",
        "NATS `subject`: read subjects of the server itself too.",
    ),
    now("stream", Kind::Str, "", "NATS: a JetStream stream."),
    now(
        "consumer",
        Kind::Str,
        "one for this route and gateway",
        "NATS `stream`: its durable pull consumer. Gateways that name the same one share its messages.",
    ),
    now(
        "filter_subject",
        Kind::Any,
        "everything",
        "NATS `stream`: what the consumer picks; an array needs servers from 2.10 on.",
    ),
    now(
        "provision",
        Kind::Choice(&[has("passive"), has("ensure"), has("update")]),
        "`\"passive\"` with `consumer`, else `\"ensure\"`",
        "NATS `stream`: with `passive` the consumer must exist and match the route. `ensure` creates or updates it; `update` is the same.",
    ),
    now(
        "stream_subjects",
        Kind::StrList,
        "none",
        "NATS `stream`: subjects of a stream that is made when it is missing; not with `passive`.",
    ),
    now(
        "start",
        Kind::Choice(&[has("first"), has("new")]),
        "`\"first\"`",
        "NATS `stream`: where a consumer begins that is made.",
    ),
    now(
        "ack_mode",
        Kind::Choice(&[has("double"), has("single")]),
        "`\"double\"`",
        "NATS `stream`: whether the server has to answer for an acknowledgement; one that is lost brings its message again.",
    ),
    now(
        "ack_wait",
        Kind::Duration(2000, DAY),
        "as the consumer has it",
        "NATS `stream`: after this the server sends a message again that nobody works on.",
    ),
    now(
        "batch",
        Kind::Int(1, 2048),
        "`64`",
        "NATS `stream`: most messages asked for at once.",
    ),
    now(
        "max_deliver",
        Kind::Int(-1, 1_000_000),
        "as the consumer has it",
        "NATS `stream`: how often the server sends a message; `-1` for ever, else at least 5.",
    ),
    now(
        "backoff",
        Kind::StrList,
        "as the consumer has it",
        "NATS `stream`: waits before the server sends a message again: `[\"1s\", \"5s\"]`.",
    ),
    obsolete(
        "hold",
        Kind::Choice(&[has("progress"), soon("nak")]),
        "a waiting message is always kept with progress acknowledgements",
    ),
    obsolete(
        "max_hold",
        Kind::Duration(1000, YEAR),
        "a waiting message is no longer returned to its source on a timer",
    ),
    now(
        "bucket",
        Kind::Str,
        "",
        "NATS: a bucket of keys and values; with `watch`.",
    ),
    now(
        "watch",
        Kind::Str,
        "`\">\"`",
        "NATS `bucket`: which keys; the values there are come first, then every change.",
    ),
];

pub(super) const TO: &[Key] = &[
    now(
        "subject",
        Kind::Str,
        "`\"{topic}\"`",
        "NATS: template of the subject, or of the key in a `bucket`.",
    ),
    now(
        "expect_stream",
        Kind::Str,
        "",
        "NATS: the stream that takes the messages and acknowledges them.",
    ),
    now(
        "dedup",
        Kind::Bool,
        "`true`",
        "NATS `expect_stream`: give every message an id, by which the stream knows a repetition.",
    ),
    obsolete(
        "duplicate_window",
        Kind::Duration(1000, YEAR),
        "an unconfirmed message is now always resent, also after the stream's duplicate window",
    ),
    obsolete(
        "retry_beyond_window",
        Kind::Bool,
        "an unconfirmed message is now always resent, also after the stream's duplicate window",
    ),
    now(
        "bucket",
        Kind::Str,
        "",
        "NATS: a bucket of keys and values; with `kv`.",
    ),
    now(
        "kv",
        Kind::Choice(&[has("put"), has("get")]),
        "`\"put\"`",
        "NATS `bucket`: write the value of a key, or answer with it.",
    ),
    now(
        "max_replies",
        Kind::Int(1, 4096),
        "`16`",
        "NATS `reply = \"many\"`: no more answers than that.",
    ),
    now(
        "window",
        Kind::Duration(1, HOUR),
        "`\"1s\"`",
        "NATS `reply = \"many\"`: no later ones than that.",
    ),
    now(
        "allow_nats_headers",
        Kind::StrList,
        "`[]`",
        "NATS: headers that a server obeys (`Nats-...`) and that senders may set. With `Nats-Msg-Id`, a stream deduplicates by the sender's `message-id`.",
    ),
];
