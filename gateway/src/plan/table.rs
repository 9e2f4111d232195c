//! The keys of a `[[route]]` table, except `from` and `to`.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt;

use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::de::value::StrDeserializer;
use serde::de::{self, IgnoredAny, MapAccess, Visitor};
use serde::{Deserialize, Deserializer};
use smart_default::SmartDefault;
use weida_engine::adapter::HeaderChanges;
use weida_engine::config::{
    Count, FilePath, GIB, HOUR, KIB, OneOrMany, PerSecond, Size, Time, YEAR,
};
use weida_engine::engine::{Ordering, Overflow, Unroutable};
use weida_engine::{AckOn, DeliveryClass, RetainPolicy, TopicMapping};

/// The optional keys of a route.
#[derive(Debug, Clone, PartialEq, Deserialize, JsonSchema, SmartDefault)]
#[serde(default)]
pub struct RouteOptions {
    /// The owner of the route's state: its spool, dead letters and positions, and its default names
    /// at a broker. The default is `name`. When you rename a route, set this to its old name.
    pub id: Option<String>,
    /// Whether the route runs. A disabled route keeps its stored messages, but ends its
    /// subscriptions. To keep those too, use `weida-gateway routes pause`.
    #[default(true)]
    pub enabled: bool,
    /// The delivery guarantee. The default is the strongest that both the source and the
    /// destination support, and `check` prints it.
    pub delivery: Option<DeliveryClass>,
    /// The policy for a new message when the buffer is full. By default, it waits at a source that can
    /// keep it, and otherwise goes to the spool. Only live data is dropped.
    pub overflow: Option<Overflow>,
    /// Maximum payload size. The default is `limits.max_message_bytes`. Without that key, a one-way
    /// route from a broker or listener with QoS levels takes what its share of memory allows, from 1 MiB
    /// to 16 MiB.
    pub max_message_bytes: Option<Size<1, GIB>>,
    /// The size of the route's buffer in memory.
    pub buffer: Buffer,
    /// Where undeliverable messages go.
    pub dead_letter: DeadLetterOptions,
    /// Where the destination's replies go.
    pub reply: ReplyOptions,
    /// A CEL expression, such as `json.temp > 30`. The route forwards a message only if it is true.
    /// Other messages are acknowledged and count as filtered.
    pub when: Option<String>,
    /// Forwards only the messages that no other route with the same source takes, by its topic
    /// filter and its `when`.
    pub otherwise: bool,
    /// A CEL expression, such as `json.readings`, whose elements each become a message. The names,
    /// headers and `transform` then read that element as the payload.
    pub split: Option<String>,
    /// A CEL expression whose value replaces the payload. A string is written as text, bytes as
    /// they are, and other values as JSON. Set `headers.content_type` to `application/cbor` for
    /// CBOR.
    pub transform: Option<String>,
    /// Forwards a topic only when it has changed, at most once per interval, or as a summary of each
    /// period.
    pub report: Option<Report>,
    /// Reads or writes payloads as Protocol Buffers.
    pub protobuf: Option<Protobuf>,
    /// Tables and other values that the route's expressions read as `lookup.NAME`.
    pub lookup: BTreeMap<String, serde_json::Value>,
    /// Changes to a message's headers.
    pub headers: HeaderChanges,
    /// The policy for a message that has no subscriber, queue or endpoint at the destination. By
    /// default the message is retried. If the source is publish/subscribe, the message instead
    /// counts as filtered, or is dead-lettered if it matches no binding of an exchange. At a path
    /// that only routes can read, it is dead-lettered if it came from a queue, and otherwise filtered.
    pub on_unroutable: Option<Unroutable>,
    /// Stricter ordering than the default. Messages of one topic or `ordering_key` stay in order
    /// without this key. Set it for a destination that can reorder the messages in flight, such as
    /// a replicated stream when its leader changes, or to order all topics together.
    pub ordering: Ordering,
    /// A template for the ordering key, such as `"{1}"` or `"{json.id}"`. Messages with the same
    /// key stay in order. The default is the message group if the source has one, or the topic
    /// together with the sending `[[peer]]`.
    pub ordering_key: Option<String>,
    /// Limits the rate at which the route delivers messages.
    pub rate_limit: Option<RateLimit>,
    /// Filters messages whose ID was delivered recently. IDs are tracked per sender and topic.
    pub dedup: Option<Dedup>,
    /// How long a message may stay in the gateway. The default is 10 s for requests and with
    /// `delivery = "at-most-once"`. With a socket such as REP or DEALER at either end, it is 30 s, and
    /// only for requests. At a destination with QoS levels, QoS 0 and other live data expires after a
    /// minute unless it is retained.
    /// At-least-once messages wait without a limit. An explicit value counts all time from the
    /// message's arrival: outages, pauses, restarts, queues and the next gateway. Where a stream's
    /// server states when it stored a message, it counts from then.
    pub timeout: Option<Time<1, YEAR>>,
    /// The confirmation that the destination must give before the source is acknowledged. The
    /// default is `receipt`. For a weida peer it is `accepted`, and for a destination without
    /// confirmations it is `sent`.
    pub ack_on: Option<AckOn>,
    /// Maximum number of messages that are sent to the destination and not yet acknowledged. For
    /// requests, a value above 4096 counts as 4096. With `to.batch.format = "influx"`, the default
    /// is 8192.
    #[default(Count::new(256))]
    pub max_in_flight: Count<1, 65_536>,
    /// The handling of retained messages.
    pub retain: RetainPolicy,
    /// Adds the sender's client ID and principal as headers, such as `weida-principal`. The
    /// destination must have headers. The default is `true` for a route from a listener to weida,
    /// and otherwise `false`.
    pub add_client_headers: Option<bool>,
    /// How topics are converted when only one of the source and the destination separates levels
    /// with `/`.
    pub topic_mapping: TopicMapping,
    /// Whether a request may be retried even though the destination may already have executed it.
    pub idempotent: bool,
    /// The reply addresses that requesters may choose, by how they start. The default is the
    /// protocol's standard inboxes, if any, or else any address. Names that routes write to are always
    /// excluded, unless a prefix sets a part of them aside.
    pub reply_prefix: OneOrMany<String>,
    /// The timeout of one attempt of an idempotent request. Also the time after which the route's
    /// status reports a destination that does not respond. The default is 2 s, or 30 s with
    /// `reply.to` and for a broker that syncs to disk before it confirms.
    pub attempt_timeout: Option<Time<1, HOUR>>,
    /// The delays between retries.
    pub retry: Retry,
    /// Maximum number of routes, in any gateway, that a message may have passed through before this
    /// one.
    #[default(Count::new(8))]
    pub max_hops: Count<1, 16>,
    /// Allows this route to be part of a cycle.
    pub allow_cycle: bool,
}

/// The handling of the destination's replies to one-way messages.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ReplyOptions {
    /// A table like a route's `to`. The body of each successful reply goes there as a message, over a
    /// route named `NAME.reply`. By default, replies are discarded.
    pub to: Option<BTreeMap<String, serde_json::Value>>,
    /// A CEL expression for the payload that goes to `reply.to`. It reads the reply as `json`, and the
    /// message that was answered as `request.json`: `request.json.merge(json)`.
    pub transform: Option<String>,
}

/// The key of a route's `from` table that makes its source a timer.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Timer {
    /// The period of a timer, which sends an empty message at each multiple of it since the Unix
    /// epoch. The table can have no other key.
    pub every: Option<Time<100, YEAR>>,
}

/// The messages that a route forwards for a topic: its changes, or summaries.
#[derive(Debug, Clone, PartialEq, Deserialize, JsonSchema, SmartDefault)]
#[serde(default)]
pub struct Report {
    /// A CEL expression, such as `json.temp` or `payload`. A message is forwarded only if the value
    /// differs from the last one that was forwarded for its topic. The others count as filtered. The
    /// variable `last` is the result for the topic's previous message, or `null`.
    pub on_change: Option<String>,
    /// A number in the value of `on_change`, also inside a list or map, has changed only if it
    /// differs by more than this from the last one that was forwarded.
    pub deadband: Option<f64>,
    /// The least time between two messages of a topic. At its end, the newest one is forwarded.
    pub min_interval: Option<Time<1, YEAR>>,
    /// An unchanged message is forwarded if none of its topic has been for this long. The gateway
    /// never repeats a message.
    pub max_interval: Option<Time<1, YEAR>>,
    /// The length of a period. For each topic and period, the route forwards one summary of the JSON
    /// readings instead of them, over a route named `NAME.summary`. It excludes all other keys
    /// but `max_topics`.
    pub every: Option<Time<1000, YEAR>>,
    /// Maximum number of remembered topics. The next message of a forgotten one is forwarded. With
    /// `every`, a reading of a further topic gets a summary of its own.
    #[default(Count::new(100_000))]
    pub max_topics: Count<1, 10_000_000>,
}

/// The message types of a route's Protocol Buffers.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, JsonSchema)]
pub struct Protobuf {
    /// A descriptor set, as `protoc --include_imports --descriptor_set_out=FILE` writes it.
    pub descriptor_file: FilePath,
    /// The full name of the payload's message type. Expressions read the payload as `protobuf`.
    pub read: Option<String>,
    /// The full name of the message type as which the result of `transform` is written.
    pub write: Option<String>,
}

/// The size of a route's buffer.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Buffer {
    /// Maximum number of queued messages. The default is 4096, or more for a source without
    /// backpressure.
    pub messages: Option<Count<1, 1_000_000>>,
    /// Maximum total size of the queued messages. The default is 16 MiB, more for a source without
    /// backpressure, and less if `limits.memory_high` requires it.
    pub bytes: Option<Size<KIB, { 64 * GIB }>>,
}

/// The delays between retries. They double each time. Without this table, a timer that calls a
/// service waits a second after an error, and then four times as long each time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize, JsonSchema, SmartDefault)]
#[serde(default)]
pub struct Retry {
    /// The first delay.
    #[default(Time::new(50))]
    pub backoff_min: Time<1, HOUR>,
    /// The longest delay.
    #[default(Time::new(5000))]
    pub backoff_max: Time<1, HOUR>,
}

/// A route's rate limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize, JsonSchema, SmartDefault)]
#[serde(default)]
pub struct RateLimit {
    /// Messages per second, such as `200` or `0.5`. 0 means no limit.
    #[default(PerSecond::new(0.0))]
    pub per_second: PerSecond<true>,
    /// Maximum number of messages that may be sent at once after an idle period. The default is a
    /// tenth of `per_second`, and at least 1.
    pub burst: Option<Count<0, 100_000_000>>,
}

/// A route's deduplication.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, JsonSchema, SmartDefault)]
#[serde(default)]
pub struct Dedup {
    /// The header that holds the ID. A message without this header is never skipped.
    #[default("message-id".to_owned())]
    pub header: String,
    /// How long an ID is remembered.
    #[default(Time::new(300_000))]
    pub window: Time<1, YEAR>,
    /// Maximum number of remembered IDs.
    #[default(Count::new(100_000))]
    pub entries: Count<1, 10_000_000>,
}

/// The handling of a route's undeliverable messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize, JsonSchema, SmartDefault)]
#[serde(default)]
pub struct DeadLetterOptions {
    /// Where dead letters go. A table like a route's `to` sends them there, over a route named
    /// `NAME.dead`. The default is `store`, or `discard` for live data and with
    /// `delivery = "at-most-once"`.
    pub to: Option<DeadLetterDestination>,
    /// Maximum number of stored dead letters. By default only the room for them limits them. For a
    /// store in memory, the default is 10000.
    pub max_messages: Option<Count<1, 1_000_000>>,
    /// Maximum total size of the stored dead letters. By default, those of all routes may take half
    /// of the store. For a store in memory, the default is 64 MiB.
    pub max_bytes: Option<Size<KIB, { 64 * GIB }>>,
    /// The policy when `max_messages` or `max_bytes` is reached. The default depends on the source.
    /// With a queue, the route waits. With a client, its message is rejected. With a broker
    /// subscription or a spooled message at QoS 1 or 2, a dead letter of the topic that uses the most
    /// space is evicted.
    pub on_full: Option<DeadLetterFullPolicy>,
    /// Maximum number of attempts for a request, or for a message that the consumers of a weida
    /// queue requeue. Unless the value is below the default, that message must also have failed for
    /// ten minutes in which others succeeded. A lower value also limits how often a message may end
    /// the connection to its destination.
    #[default(Count::new(16))]
    pub max_attempts: Count<1, 1_000_000>,
    /// With `to = "broker"`, states that the source queue has a dead-letter exchange.
    pub assume_dlx: bool,
}

/// The values of `dead_letter.on_full`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum DeadLetterFullPolicy {
    /// The route waits until an operator replays or discards dead letters.
    Block,
    /// The oldest dead letter is removed.
    DropOldest,
}

/// Where a route's undeliverable messages go.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum DeadLetterTo {
    /// They are kept in the store until an operator replays or discards them.
    Store,
    /// The route stops, and the message stays at its source.
    Stop,
    /// They are returned to the source's broker, which dead-letters them itself.
    Broker,
    /// They are discarded and counted as dropped.
    Discard,
    /// They are sent to another destination, and kept in the store if that destination rejects
    /// them.
    #[serde(skip)]
    Route,
}

/// The value of `dead_letter.to`: a keyword, or a table with the same keys as a route's `to`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DeadLetterDestination(pub DeadLetterTo);

impl<'de> Deserialize<'de> for DeadLetterDestination {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct WordOrTable;

        impl<'de> Visitor<'de> for WordOrTable {
            type Value = DeadLetterTo;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a string or a table")
            }

            fn visit_str<E: de::Error>(self, word: &str) -> Result<DeadLetterTo, E> {
                DeadLetterTo::deserialize(StrDeserializer::new(word))
            }

            fn visit_map<M: MapAccess<'de>>(self, mut table: M) -> Result<DeadLetterTo, M::Error> {
                while table.next_entry::<IgnoredAny, IgnoredAny>()?.is_some() {}
                Ok(DeadLetterTo::Route)
            }
        }

        deserializer.deserialize_any(WordOrTable).map(Self)
    }
}

impl JsonSchema for DeadLetterDestination {
    fn schema_name() -> Cow<'static, str> {
        "DeadLetterDestination".into()
    }

    fn json_schema(generator: &mut SchemaGenerator) -> Schema {
        json_schema!({ "anyOf": [DeadLetterTo::json_schema(generator), { "type": "object" }] })
    }
}

/// The keys of a route's `from` or `to` table that name its broker or listener.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(default)]
pub struct EndTarget {
    /// The name of a `[[broker]]`.
    pub broker: Option<String>,
    /// The name of a `[[listener]]`.
    pub listener: Option<String>,
    /// The name of a `[[broker]]` or a `[[listener]]` that is just a socket.
    pub socket: Option<String>,
}
