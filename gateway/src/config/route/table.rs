//! The keys of `[[route]]`, apart from those of its ends.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt;

use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::de::value::StrDeserializer;
use serde::de::{self, IgnoredAny, MapAccess, Visitor};
use serde::{Deserialize, Deserializer};
use smart_default::SmartDefault;
use weida_bridge::config::{Count, GIB, HOUR, KIB, MIB, Size, Time, YEAR};
use weida_bridge::engine::{Ordering, Overflow, Unroutable};
use weida_bridge::{AckOn, DeliveryClass, RetainPolicy, TopicMapping};

/// The optional keys of a route.
#[derive(Debug, Clone, PartialEq, Deserialize, JsonSchema, SmartDefault)]
#[serde(default)]
pub struct RouteOptions {
    /// Whether the route runs. A disabled route subscribes to nothing. Its spool, its dead letters
    /// and a source queue or stream keep their messages, but a broker stops collecting messages for
    /// a subscription. To keep those too, use `weida-gateway routes pause`.
    #[default(true)]
    pub enabled: bool,
    /// The delivery guarantee. The default is the strongest that both ends allow, and `check`
    /// prints it.
    pub delivery: Option<DeliveryClass>,
    /// The policy for a new message when the buffer is full. The default is `block`, or
    /// `drop-newest` for a source that cannot wait.
    pub overflow: Option<Overflow>,
    /// The largest payload. The default is `limits.max_message_bytes`.
    pub max_message_bytes: Option<Size<1, GIB>>,
    /// The size of the route's buffer in memory.
    pub buffer: Buffer,
    /// Where undeliverable messages go.
    pub dead_letter: DeadLetterOptions,
    /// Conditions that a message must meet. Other messages count as filtered.
    #[serde(rename = "where")]
    pub conditions: Vec<Condition>,
    /// Changes to a message's headers.
    pub headers: HeaderChanges,
    /// The policy for a message without a subscriber, queue or endpoint at the destination. By
    /// default it is retried, except from a publish/subscribe source: then it counts as filtered,
    /// or becomes a dead letter if no binding of an exchange matches.
    pub on_unroutable: Option<Unroutable>,
    /// Which messages keep their order even if the destination does not preserve it.
    pub ordering: Ordering,
    /// A template for the key by which messages keep their order, such as `"{1}"` or
    /// `"{meta.NAME}"`. The default is the topic.
    pub ordering_key: Option<String>,
    /// How fast messages leave the route.
    pub rate_limit: Option<RateLimit>,
    /// Skips messages whose ID was delivered recently. IDs count per sender and topic.
    pub dedup: Option<Dedup>,
    /// How long a message may stay in the gateway. The default is 10 s for requests and with
    /// `delivery = "at-most-once"`. Other messages do not expire.
    pub timeout: Option<Time<1, YEAR>>,
    /// The confirmation that the destination must give before the source is acknowledged. The
    /// default is `receipt`, `accepted` toward a weida peer, and `sent` if nothing is confirmed.
    pub ack_on: Option<AckOn>,
    /// The most messages at the destination at once.
    #[default(Count::new(256))]
    pub max_in_flight: Count<1, 65_536>,
    /// The handling of retained messages.
    pub retain: RetainPolicy,
    /// Adds the sender's client ID and principal as headers.
    pub add_client_headers: bool,
    /// How topics with `/` map to the other end's names.
    pub topic_mapping: TopicMapping,
    /// Whether a request may be sent again if it may have been executed.
    pub idempotent: bool,
    /// The most requests that wait for a reply.
    #[default(Count::new(4096))]
    pub max_pending_replies: Count<1, 1_000_000>,
    /// How long one attempt of an idempotent request may take, and how long the destination may
    /// be silent before the status reports it. The default is 2 s, or 30 s for a broker that
    /// syncs before it confirms.
    pub attempt_timeout: Option<Time<1, HOUR>>,
    /// The delays between retries.
    pub retry: Retry,
    /// Pauses delivery to a destination that keeps failing.
    pub circuit_breaker: Option<CircuitBreaker>,
    /// The most routes that a message may have passed before this one, in any gateway.
    #[default(Count::new(8))]
    pub max_hops: Count<1, 16>,
    /// Accepts that this route is part of a cycle.
    pub allow_cycle: bool,
    /// The tenant whose limits apply. The default is the tenant of the route's listener.
    pub tenant: Option<String>,
    /// Accepts that the route connects two tenants.
    pub cross_tenant: bool,
}

/// The size of a route's buffer.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Buffer {
    /// The most messages. The default is 4096, and more for a source that cannot wait.
    pub messages: Option<Count<1, 1_000_000>>,
    /// Their total size. The default is 16 MiB, and more for a source that cannot wait.
    pub bytes: Option<Size<KIB, { 64 * GIB }>>,
}

/// One entry of `where`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Condition {
    /// The content type that the message must have.
    pub content_type: Option<String>,
    /// The largest payload.
    pub max_payload: Option<Size<0, GIB>>,
}

/// Changes to a message's headers.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(default)]
pub struct HeaderChanges {
    /// Headers to add or replace.
    pub set: BTreeMap<String, String>,
    /// Names of headers to remove. A trailing `*` is a wildcard.
    pub remove: Vec<String>,
    /// Replaces the content type.
    pub content_type: Option<String>,
}

/// The delays between retries. They double each time.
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
    /// Messages per second. 0 means no limit.
    #[default(Count::new(0))]
    pub per_second: Count<0, 100_000_000>,
    /// Messages that may leave at once after a pause. The default is a tenth of `per_second`.
    pub burst: Option<Count<0, 100_000_000>>,
}

/// A route's circuit breaker. Messages wait while it is open, and their `timeout` does not run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize, JsonSchema, SmartDefault)]
#[serde(default)]
pub struct CircuitBreaker {
    /// Consecutive failures that open it.
    #[default(Count::new(20))]
    pub failures: Count<1, 1_000_000>,
    /// How long it stays open.
    #[default(Time::new(5000))]
    pub open_for: Time<1, HOUR>,
    /// Successful attempts that close it.
    #[default(Count::new(3))]
    pub probes: Count<1, 65_536>,
}

/// A route's deduplication.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, JsonSchema, SmartDefault)]
#[serde(default)]
pub struct Dedup {
    /// The header that holds the ID. A message without it passes.
    #[default("message-id".to_owned())]
    pub header: String,
    /// How long an ID is remembered.
    #[default(Time::new(300_000))]
    pub window: Time<1, YEAR>,
    /// The most IDs that are remembered.
    #[default(Count::new(100_000))]
    pub entries: Count<1, 10_000_000>,
}

/// The handling of a route's undeliverable messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize, JsonSchema, SmartDefault)]
#[serde(default)]
pub struct DeadLetterOptions {
    /// Where they go. A table like a route's `to` sends them there over a route named `NAME.dead`.
    /// The default is `store`, or `discard` if the source does not wait for acknowledgements.
    pub to: Option<DeadLetterDestination>,
    /// The most dead letters in the store.
    #[default(Count::new(10_000))]
    pub max_messages: Count<1, 1_000_000>,
    /// Their total size.
    #[default(Size::new(64 * MIB))]
    pub max_bytes: Size<KIB, { 64 * GIB }>,
    /// The policy at either limit. By default a queue waits, a client has its message rejected, and
    /// a broker subscription evicts from the topic that uses the most space.
    pub on_full: Option<DeadLetterFullPolicy>,
    /// The most connection losses that one message may be in flight for. Waiting does not count.
    #[default(Count::new(16))]
    pub max_attempts: Count<1, 1_000_000>,
    /// With `to = "broker"`, states that the source queue has a dead-letter exchange.
    pub assume_dlx: bool,
}

/// The values of `dead_letter.on_full`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum DeadLetterFullPolicy {
    /// The route waits until an operator makes room.
    Block,
    /// The oldest dead letter is removed.
    DropOldest,
}

/// Where a route's undeliverable messages go.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum DeadLetterTo {
    /// To the store, until an operator replays or discards them.
    Store,
    /// Nowhere. The route stops, and the message stays at its source.
    Stop,
    /// Back to the source's broker, which dead-letters them itself.
    Broker,
    /// Nowhere. They are counted as dropped.
    Discard,
    /// To another destination, and to the store if that rejects them.
    #[serde(skip)]
    Route,
}

/// The value of `dead_letter.to`: a word, or a table that is read as a route end.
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

/// The keys that name the broker or listener of a route end.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(default)]
pub struct EndTarget {
    /// The name of a `[[broker]]`.
    pub broker: Option<String>,
    /// The name of a `[[listener]]`.
    pub listener: Option<String>,
    /// The name of either, for protocols in which both are just sockets.
    pub socket: Option<String>,
}
