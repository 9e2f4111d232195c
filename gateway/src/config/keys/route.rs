//! Keys of `[[route]]`.

use super::amqp::{BIND_EXCHANGE, BIND_QUEUE, DECLARE_EXCHANGE, DECLARE_QUEUE};
use super::{GIB, HOUR, KIB, Key, Kind, Word, YEAR, gone, has, joined, nats, now, obsolete, soon};

pub(super) const ROUTE: &[Key] = &[
    now(
        "name",
        Kind::Str,
        "required",
        "Unique name: letters, digits, `-`, `_`, `.`.",
    ),
    now("from", Kind::Table(FROM), "required", "The source."),
    now("to", Kind::Table(TO), "required", "The destination."),
    now(
        "delivery",
        Kind::Choice(&[has("at-least-once"), has("at-most-once")]),
        "the strongest that both ends allow",
        "Delivery guarantee; `check` prints it for each route. An explicit `at-least-once` that the ends cannot keep is an error.",
    ),
    now(
        "ack_on",
        Kind::Choice(&[
            has("sent"),
            has("receipt"),
            has("accepted"),
            has("stored"),
            has("processed"),
            has("reply"),
        ]),
        "`accepted` toward a weida peer, otherwise `receipt`; `sent` if the destination does not acknowledge or the route sets `delivery = \"at-most-once\"`",
        "Confirmation that the destination must give before the source is acknowledged.",
    ),
    now(
        "where",
        Kind::Tables(CONDITION),
        "`[]`",
        "All must hold, else the message is `filtered`.",
    ),
    now("set", Kind::Table(SET), "none", "Changes of metadata."),
    now(
        "overflow",
        Kind::Choice(&[
            has("block"),
            has("reject"),
            has("drop-newest"),
            has("drop-oldest"),
            has("spill"),
        ]),
        "`\"block\"`; `\"drop-newest\"` from a NATS subject or a ZeroMQ `sub` socket",
        "What happens to a message when the buffer is full. `spill` writes it to the spool and acknowledges it. From a queue or a stream, `reject` acts as `block`. Copies that a slow weida subscriber misses are counted.",
    ),
    now(
        "labels",
        Kind::Bool,
        "`false`",
        "True adds unproved labels (client id, principal) to the metadata.",
    ),
    now(
        "retain",
        Kind::Choice(&[has("as-published"), has("strip"), has("never-forward")]),
        "`\"as-published\"`",
        "What happens to a retained message.",
    ),
    now(
        "max_message_bytes",
        Kind::Size(1, GIB),
        "`limits.max_message_bytes`",
        "Largest payload of this route.",
    ),
    now(
        "timeout",
        Kind::Duration(1, YEAR),
        "`\"10s\"` for requests and with `delivery = \"at-most-once\"`, otherwise none; ZeroMQ: `\"30s\"` for requests, otherwise none",
        "Whole life of a message in the gateway.",
    ),
    now(
        "attempt_timeout",
        Kind::Duration(1, HOUR),
        "`\"2s\"`; `\"30s\"` for the confirmation of an AMQP broker",
        "Time limit for one attempt of an idempotent request; the default applies only toward a weida peer. One-way messages are never resent on a timer; after this time without a response, the route's status reports a silent destination.",
    ),
    now(
        "in_flight",
        Kind::Int(1, 65_536),
        "`256`",
        "Messages at the destination at once.",
    ),
    now(
        "buffer",
        Kind::Table(BUFFER),
        "",
        "Bounds of the route's queue.",
    ),
    now("retry", Kind::Table(RETRY), "", "Backoff between retries."),
    now(
        "dead_letter",
        Kind::Table(DEAD_LETTER),
        "",
        "What ends a message that can't be delivered.",
    ),
    now(
        "on_unroutable",
        Kind::Choice(&[
            has("retry"),
            has("dead-letter"),
            has("drop"),
            has("hold"),
            has("dead"),
        ]),
        "depends on the source",
        "What happens to a message that has no subscriber, queue or endpoint at the destination. The default is `retry`. From a publish/subscribe source (MQTT, a NATS subject, ZeroMQ `sub`, weida `subscribe`, or a bound `exclusive` or `auto_delete` queue), such a message is instead counted as `filtered` toward subscribers, and dead-lettered on an at-least-once route to a named AMQP exchange. `hold` and `dead` are aliases of `retry` and `dead-letter`.",
    ),
    now(
        "idempotent",
        Kind::Bool,
        "`false`",
        "Whether a request may be tried again.",
    ),
    now(
        "max_pending_replies",
        Kind::Int(1, 1_000_000),
        "`4096`",
        "Requests waiting for their reply.",
    ),
    now(
        "max_hops",
        Kind::Int(1, 16),
        "`8`",
        "Routes that a message may have passed before this one, in any gateway. A message that exceeds this is dead-lettered.",
    ),
    now(
        "allow_cycle",
        Kind::Bool,
        "`false`",
        "Accept a cycle in the route graph.",
    ),
    now(
        "ordering",
        Kind::Choice(&[has("none"), has("per-key"), has("total")]),
        "`\"none\"`",
        "Messages with the same `key` always keep their order if the destination preserves it. Where it does not, `per-key` sends one message per key at a time. `total` uses one key for all messages.",
    ),
    now(
        "key",
        Kind::Str,
        "the topic at the source",
        "Template of the ordering key: `{1}`, `{user}`, `{meta.NAME}`.",
    ),
    now(
        "names",
        Kind::Choice(&[has("weida"), has("nats-server")]),
        "`\"weida\"`",
        "How MQTT topics are spelled on the other side: by the bijection, or as nats-server's own MQTT listener does.",
    ),
    now(
        "rate",
        Kind::Table(RATE),
        "none",
        "How fast messages leave. Whoever waits for the route waits for this too; a fan-out drops what is faster (`rate_limited`).",
    ),
    now(
        "breaker",
        Kind::Table(BREAKER),
        "none",
        "Leaves a destination alone that fails again and again: messages wait, and their `timeout` stands still.",
    ),
    now(
        "dedup",
        Kind::Table(DEDUP),
        "none",
        "Leaves out a message whose id was delivered a moment ago; ids count per sender and topic. A sender is a key, a login or a whole broker. While the first one is on its way up to 1024 copies (4 MiB) wait for its end, and further ones are refused (`queue_full`).",
    ),
    now(
        "tenant",
        Kind::Str,
        "that of its listener",
        "Whose it is: counted against the limits of `[[tenant]]`.",
    ),
    now(
        "cross_tenant",
        Kind::Bool,
        "`false`",
        "Accept that the route joins two tenants.",
    ),
    gone("guarantee", "the key is `delivery`"),
    gone("best_effort", "write `delivery = \"at-most-once\"`"),
    gone("complete_at", "the key is `ack_on`"),
    gone("loop_guard", "the key is `allow_cycle`"),
    gone("max_in_flight", "the key is `in_flight`"),
    gone("confirm_timeout", "the key is `attempt_timeout`"),
    gone("publish_timeout", "the key is `attempt_timeout`"),
    gone("max_pending_requests", "the key is `max_pending_replies`"),
    gone("ordered", "the key is `ordering`"),
];

const RATE: &[Key] = &[
    now(
        "per_second",
        Kind::Int(0, 100_000_000),
        "`0`",
        "Messages in a second; 0 = no limit.",
    ),
    now(
        "burst",
        Kind::Int(0, 100_000_000),
        "a tenth of `per_second`",
        "Messages that may go at once after a pause.",
    ),
];

const BREAKER: &[Key] = &[
    now(
        "failures",
        Kind::Int(1, 1_000_000),
        "`20`",
        "Attempts in a row without an answer, or with \"not now\", that open it.",
    ),
    now(
        "open_for",
        Kind::Duration(1, HOUR),
        "`\"5s\"`",
        "How long nothing is tried then.",
    ),
    now(
        "probes",
        Kind::Int(1, 65_536),
        "`3`",
        "Attempts that are let through then; when all are answered it closes.",
    ),
];

const DEDUP: &[Key] = &[
    now(
        "window",
        Kind::Duration(1, YEAR),
        "`\"5m\"`",
        "How long a delivered id is remembered.",
    ),
    now(
        "entries",
        Kind::Int(1, 10_000_000),
        "`100000`",
        "Most ids remembered; the oldest goes first.",
    ),
    now(
        "header",
        Kind::Str,
        "`\"message-id\"`",
        "The header that has the id; a message without it passes.",
    ),
];

/// At least what the sections in front of a body may have together.
const STREAM_ABOVE: Key = now(
    "stream_above",
    Kind::Size(512 * KIB, GIB),
    "`\"1MiB\"`",
    "AMQP 1.0 listener: a larger message of a `push` or `pull` route passes while it is still coming, where nothing needs it whole.",
);

const FROM: &[Key] = &joined::<{ COMMON_FROM.len() + nats::FROM.len() }>(COMMON_FROM, nats::FROM);

const COMMON_FROM: &[Key] = &[
    now(
        "listen",
        Kind::Str,
        "",
        "Name of an MQTT listener, with `filter`, `qos`; or of an AMQP 1.0 listener, with `address`, `credit`, `body`.",
    ),
    now(
        "broker",
        Kind::Str,
        "",
        "Name of a broker. MQTT: with `filter`, `qos`, `shared`; AMQP 0-9-1: with `queue`; AMQP 1.0: with `address`; NATS: with `subject`, `stream` or `bucket`.",
    ),
    now(
        "filter",
        Kind::Str,
        "`\"#\"` (weida subscribe); required (MQTT)",
        "MQTT or weida filter.",
    ),
    now(
        "qos",
        Kind::Int(0, 2),
        "`2`; `1` at a broker",
        "Highest QoS taken from the clients of a listener: a publish above it enters the route as this one; QoS of the subscription at a broker.",
    ),
    now(
        "shared",
        Kind::Str,
        "none",
        "Broker only: share the subscription with other readers of this group.",
    ),
    now(
        "weida",
        Kind::Str,
        "",
        "`/path` (bound here) or `weida://...` (dialled); with `pattern`.",
    ),
    now(
        "pattern",
        Kind::Choice(&[has("subscribe"), has("pull"), has("reply"), soon("queue")]),
        "",
        "`pull` and `reply` take a path, `subscribe` a URL.",
    ),
    now(
        "socket",
        Kind::Str,
        "",
        "Name of a ZeroMQ `[[listen]]` or `[[broker]]`; with `prefix`, `demand`, `frames`, `topic_encoding`, `on_error`, `max_pending_per_peer`.",
    ),
    now("topology", TOPOLOGY, TOPOLOGY_DEFAULT, TOPOLOGY_DOC),
    now(
        "declare",
        Kind::Table(DECLARE_QUEUE),
        "none",
        "AMQP 0-9-1: what the queue is when we make it.",
    ),
    now(
        "bind",
        Kind::Table(BIND_QUEUE),
        "none",
        "AMQP 0-9-1: the exchange that feeds the queue.",
    ),
    now(
        "prefetch",
        Kind::Int(1, 65_535),
        "`128`",
        "AMQP 0-9-1: messages that the broker may deliver before the first is settled.",
    ),
    now(
        "stream_offset",
        Kind::Any,
        "none",
        "AMQP 0-9-1: where reading a stream begins: `first`, `last`, `next`, or a number.",
    ),
    now("address", Kind::Str, "required (AMQP 1.0)", ADDRESS_DOC),
    STREAM_ABOVE,
    now(
        "credit",
        Kind::Int(1, 65_535),
        "`128`",
        "AMQP 1.0: messages that a client may send on one link, or a broker to us, before the first is settled.",
    ),
    now(
        "body",
        Kind::Choice(&[has("message"), has("text")]),
        "`\"message\"`",
        "AMQP 1.0: with `text` a body that is one string or binary value is taken as it reads, not as it is encoded.",
    ),
    now(
        "settle",
        Kind::Choice(&[has("first"), has("second")]),
        "`\"first\"`",
        "AMQP 1.0 broker: with `second` it settles a message after it heard the outcome, as some ask for.",
    ),
    now(
        "prefix",
        Kind::StrList,
        "`[\"\"]`",
        "ZeroMQ `sub`: what is subscribed.",
    ),
    now(
        "demand",
        Kind::Bool,
        "`false`",
        "ZeroMQ `sub`: subscribe only while a weida subscriber is at the path, and 5 s longer.",
    ),
    now(
        "frames",
        Kind::Any,
        "`\"topic-payload\"` (`sub`), `\"single\"` (others)",
        "ZeroMQ: `single`, `topic-payload`, or `cbor`, which carries any frames as one array.",
    ),
    now(
        "topic_encoding",
        Kind::Choice(&[has("refuse"), has("hex"), has("base64url")]),
        "`\"refuse\"`",
        "ZeroMQ: how topic frames cross that are no text; it holds for every topic of the route.",
    ),
    now(
        "on_error",
        Kind::Choice(&[has("silent"), has("frames")]),
        "`\"silent\"`",
        "ZeroMQ `router`: what a request without an answer gets; `frames` is `ERR`, a code, a sentence.",
    ),
    now(
        "max_pending_per_peer",
        Kind::Int(1, 65_536),
        "`256`",
        "ZeroMQ `router`: requests of one peer at a time; beyond that it is not read.",
    ),
];

pub(crate) const TO: &[Key] = &joined::<{ COMMON_TO.len() + nats::TO.len() }>(COMMON_TO, nats::TO);

const COMMON_TO: &[Key] = &[
    now(
        "listen",
        Kind::Str,
        "",
        "Name of an MQTT listener, with `topic`, `qos`, `reply`; or of an AMQP 1.0 listener, with `address`, `topic`.",
    ),
    now(
        "broker",
        Kind::Str,
        "",
        "Name of a broker. MQTT: with `topic`, `qos`, `retain`; AMQP 0-9-1: with `exchange`; NATS: with `subject`, `expect_stream` or `bucket`.",
    ),
    now(
        "topic",
        Kind::Str,
        "`\"{topic}\"`",
        "Template of the name at the destination.",
    ),
    now(
        "qos",
        Kind::Int(0, 2),
        "`1`",
        "QoS of the copies; each client gets its own at the QoS of its subscription at most.",
    ),
    now(
        "reply",
        Kind::Choice(&[
            has("response-topic"),
            has("none"),
            has("direct"),
            has("exclusive"),
            has("dynamic"),
            has("first"),
            has("many"),
        ]),
        "`\"response-topic\"` (MQTT), `\"direct\"` (AMQP 0-9-1), `\"dynamic\"` (AMQP 1.0), `\"first\"` (NATS)",
        "How the answer to a weida request is found. AMQP 0-9-1: `direct` is RabbitMQ's direct reply-to, `exclusive` a queue of our connection. AMQP 1.0: `dynamic` is an address that the broker makes for us. NATS: the first one, or `many` as one CBOR array. `none`: there is no answer.",
    ),
    now(
        "reply_queue",
        Kind::Str,
        "none",
        "AMQP 0-9-1: answers come to this queue, which nobody else reads; instead of `reply`.",
    ),
    now(
        "weida",
        Kind::Str,
        "",
        "`/path` (bound here) or `weida://...` (dialled); with `pattern`.",
    ),
    now(
        "pattern",
        Kind::Choice(&[has("publish"), has("push"), has("request"), soon("queue")]),
        "",
        "`publish` takes a path, `push` and `request` a URL.",
    ),
    now(
        "retain",
        Kind::Bool,
        "`false`",
        "MQTT: every message is retained, whatever `route.retain` says.",
    ),
    now(
        "socket",
        Kind::Str,
        "",
        "Name of a ZeroMQ `[[listen]]` or `[[broker]]`; with `frames`, `topic_encoding`, `prefix_match`.",
    ),
    now(
        "exchange",
        Kind::Str,
        "required (AMQP 0-9-1)",
        "AMQP 0-9-1: where messages are published; `\"\"` is the default exchange, whose routing keys are names of queues. With `routing_key`, `persistent`, `mandatory`, `topology`, `declare`, `bind`, `sink_durability`, `reply`.",
    ),
    now(
        "routing_key",
        Kind::Str,
        "`\"{topic}\"`",
        "AMQP 0-9-1: template of the routing key.",
    ),
    now(
        "persistent",
        Kind::Bool,
        "`true`",
        "AMQP 0-9-1: the broker writes messages down.",
    ),
    now(
        "mandatory",
        Kind::Bool,
        "`true`",
        "AMQP 0-9-1: a message that no queue takes is a failure.",
    ),
    now("topology", TOPOLOGY, TOPOLOGY_DEFAULT, TOPOLOGY_DOC),
    now(
        "declare",
        Kind::Table(DECLARE_EXCHANGE),
        "none",
        "AMQP 0-9-1: what the exchange is when we make it; of the default exchange, what the queue is that `routing_key` names.",
    ),
    now(
        "bind",
        Kind::Table(BIND_EXCHANGE),
        "none",
        "AMQP 0-9-1: a queue that the exchange feeds.",
    ),
    now(
        "sink_durability",
        Kind::Choice(&[has("accepted"), has("stored")]),
        "`\"stored\"` of a durable queue that we declare, else `\"accepted\"`",
        "AMQP: what a confirmation of the broker is worth.",
    ),
    now("address", Kind::Str, "required (AMQP 1.0)", ADDRESS_DOC),
    STREAM_ABOVE,
    now(
        "durable",
        Kind::Bool,
        "`true`",
        "AMQP 1.0 broker: messages ask to survive a power loss.",
    ),
    now(
        "settled",
        Kind::Bool,
        "`false`",
        "AMQP 1.0 broker: ask for no outcome; the route may lose messages then.",
    ),
    now(
        "frames",
        Kind::Any,
        "`\"topic-payload\"` (`pub`), `\"single\"` (others)",
        "ZeroMQ: `single`, `topic-payload`, or `cbor`, which carries any frames as one array; or an array of frames, one of them `{payload}`, others `{topic}`, `{content_type}`, `{peer}`, `{meta.NAME}` or text.",
    ),
    now(
        "topic_encoding",
        Kind::Choice(&[has("refuse"), has("hex"), has("base64url")]),
        "`\"refuse\"`",
        "ZeroMQ: how topic frames cross that are no text; it holds for every topic of the route.",
    ),
    now(
        "prefix_match",
        Kind::Choice(&[has("refilter"), has("strict")]),
        "`\"refilter\"`",
        "ZeroMQ `pub`: a subscription that ends within a segment is matched again here, or refused.",
    ),
];

const CONDITION: &[Key] = &[
    now(
        "content_type",
        Kind::Str,
        "",
        "The content type is exactly this one.",
    ),
    now(
        "max_payload",
        Kind::Size(0, GIB),
        "",
        "The payload is at most this long.",
    ),
];

const SET: &[Key] = &[
    now(
        "content_type",
        Kind::Str,
        "none",
        "Replaces the content type.",
    ),
    now(
        "meta",
        Kind::Any,
        "none",
        "Entries to add: a table of texts.",
    ),
    now(
        "drop_meta",
        Kind::StrList,
        "`[]`",
        "Names to remove; a trailing `*` is a prefix match.",
    ),
];

const BUFFER: &[Key] = &[
    now(
        "messages",
        Kind::Int(1, 1_000_000),
        "`4096`",
        "Messages waiting.",
    ),
    now(
        "bytes",
        Kind::Size(KIB, 64 * GIB),
        "`\"16MiB\"`",
        "Bytes waiting.",
    ),
];

const NO_BUDGET: &str = "an unavailable destination is retried for as long as it takes";

const RETRY: &[Key] = &[
    obsolete("budget_ratio", Kind::Float(0.0, 10.0), NO_BUDGET),
    obsolete("min_per_second", Kind::Int(0, 100_000), NO_BUDGET),
    obsolete("window", Kind::Duration(1000, 60_000), NO_BUDGET),
    now(
        "backoff_min",
        Kind::Duration(1, HOUR),
        "`\"50ms\"`",
        "First wait.",
    ),
    now(
        "backoff_max",
        Kind::Duration(1, HOUR),
        "`\"5s\"`",
        "Longest wait.",
    ),
];

const DEAD_LETTER: &[Key] = &[
    now(
        "to",
        Kind::Any,
        "`\"store\"`; `\"discard\"` if the source does not wait for acknowledgements (except a ZeroMQ `pull` socket) or the route sets `delivery = \"at-most-once\"`",
        "`store`: it is kept until `routes dead` replays or discards it; `discard`: the source is told, the loss is counted; `stop`: the route stands still, and the message stays at its source; `broker`: a NATS consumer delivers it no more, and its server reports that. A table as `to` of a route sends it there, over a route called `NAME.dead`: an MQTT property or header says the reason, the attempts and the route.",
    ),
    now(
        "max_attempts",
        Kind::Int(1, 1_000_000),
        "`16`",
        "Lost connections in a row, with the message in flight, after which it is a poison message; the route usually identifies one after four. Waiting for a destination does not count.",
    ),
    now(
        "max_messages",
        Kind::Int(1, 1_000_000),
        "`10000`",
        "Dead letters kept.",
    ),
    now(
        "max_bytes",
        Kind::Size(KIB, 64 * GIB),
        "`\"64MiB\"`",
        "Their payload bytes.",
    ),
    now(
        "on_full",
        Kind::Choice(&[has("block"), has("drop-oldest")]),
        "depends on the source",
        "What happens when the dead-letter queue is full: the route waits, or the oldest dead letter is removed. By default a queue or a stream waits, a client of a listener or a weida pusher that ordered a report has the message refused, and from an MQTT broker the oldest dead letters of the topic that uses the most space are evicted.",
    ),
    now(
        "asserted",
        Kind::Bool,
        "`false`",
        "AMQP 0-9-1, `to = \"broker\"`: the queue has a dead letter exchange, although we did not declare it.",
    ),
];

/// Words of `dead_letter.to`; a table in its place has [`TO`]'s keys.
pub(crate) const DEAD_LETTER_TO: &[Word] =
    &[has("store"), has("stop"), has("discard"), has("broker")];

const TOPOLOGY: Kind = Kind::Choice(&[has("passive"), has("declare"), has("off")]);
const TOPOLOGY_DEFAULT: &str = "`\"declare\"` with `declare` or `bind`, else `\"passive\"`";
const TOPOLOGY_DOC: &str = "AMQP 0-9-1: what is done at each connect: `passive` looks whether queue or exchange are there, `declare` makes them, `off` does nothing. Nothing is ever changed or deleted.";
const ADDRESS_DOC: &str = "AMQP 1.0: what clients of the listener attach to, a leading `/` may be there or not; or a node as the broker spells it, in a `to` with `{subject}` where each message says it.";
