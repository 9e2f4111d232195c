//! The `[[broker]]`, `from` and `to` configuration tables for AMQP 0-9-1.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use smart_default::SmartDefault;
use weida_engine::config::{Count, HOUR, KIB, MIB, OneOrMany, SECOND, Size, Time};

use crate::Durability;
use crate::arguments::{Argument, StreamOffset};

/// The value of [`SinkConfig::exchange`] that selects each message's original exchange.
pub(super) const ORIGINAL_EXCHANGE: &str = "{exchange}";

/// An AMQP 0-9-1 broker.
pub type Broker = crate::Broker<AmqpOptions>;

/// The keys that an AMQP 0-9-1 broker adds to `[[broker]]`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(default)]
pub struct BrokerOptions {
    /// Settings of the AMQP 0-9-1 connections.
    pub amqp: AmqpOptions,
}

/// Settings of the AMQP 0-9-1 connections.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, JsonSchema, SmartDefault)]
#[serde(default)]
pub struct AmqpOptions {
    /// The SASL mechanism. Without `username`, the gateway logs in as `guest`.
    pub mechanism: Mechanism,
    /// The heartbeat interval. The connection is closed after two intervals of silence.
    #[default(Time::new(10 * SECOND))]
    pub heartbeat: Time<SECOND, HOUR>,
    /// The name that the broker shows for the connections, which is `gateway.name`.
    #[serde(skip)]
    pub connection_name: Option<String>,
    /// Writes `username` into the `user-id` property of each message.
    pub set_user_id: bool,
    /// Forwards `CC` and `BCC` headers, which let a sender add routing keys.
    pub allow_cc: bool,
    /// Forwards the `user-id` of messages that a route with `add_client_headers` has read. RabbitMQ
    /// accepts another user's name only from a login with the tag `impersonator`.
    pub allow_user_id: bool,
    /// The largest frame. The headers of a message must fit into one.
    #[default(Size::new(128 * KIB))]
    pub frame_max: Size<{ 4 * KIB }, { 16 * MIB }>,
    /// The maximum number of channels per connection. The default is enough for the broker's
    /// routes.
    pub channel_max: Option<Count<2, 65_535>>,
}

/// A SASL mechanism of AMQP 0-9-1.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "UPPERCASE")]
pub enum Mechanism {
    /// A user name and password.
    #[default]
    Plain,
    /// A user name and password, in RabbitMQ's older encoding.
    AmqPlain,
    /// The client certificate in `tls`.
    External,
}

/// `from` at an AMQP 0-9-1 broker.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, JsonSchema, SmartDefault)]
#[serde(default)]
pub struct SourceConfig {
    /// The queue to consume. It is declared as durable if it does not exist. With `exchange`, the
    /// default is `weida-GATEWAY-ID`, from the gateway's ID and the route's `id`.
    pub queue: Option<String>,
    /// Whether `queue` is that default.
    #[serde(skip)]
    pub has_default_queue: bool,
    /// An existing exchange to bind the queue to, such as `"amq.topic"`.
    pub exchange: Option<String>,
    /// The binding keys for `exchange`: `*` matches one word and `#` any number. The default is
    /// `"#"`.
    pub topic: OneOrMany<String>,
    /// The arguments of the bindings, such as `{ x-match = "all", region = "eu" }` for a headers
    /// exchange.
    pub bind_arguments: BTreeMap<String, Argument>,
    /// The arguments of the consumer, such as `x-priority` or `x-stream-filter`.
    pub arguments: BTreeMap<String, Argument>,
    /// The maximum number of unacknowledged deliveries.
    #[default(Count::new(128))]
    pub prefetch: Count<1, 65_535>,
    /// The properties to declare the queue with.
    pub declare: Option<Queue>,
    /// How the gateway prepares the queue when it connects. The default is `declare` with a
    /// `declare` table, `passive` with only `start`, and otherwise `if-missing`.
    pub topology: Option<TopologyMode>,
    /// Where to start in a stream queue. A number is an offset. The route then continues at its
    /// stored position, until this key changes to `"first"` or an offset.
    pub start: Option<StreamOffset>,
}

/// `to` at an AMQP 0-9-1 broker.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, JsonSchema, SmartDefault)]
#[serde(default)]
pub struct SinkConfig {
    /// The queue to publish to, instead of `exchange`. It is declared as durable if it does not
    /// exist. The header `x-weida-topic` carries each message's topic.
    pub queue: Option<String>,
    /// The exchange to publish to. `""` is the default exchange, whose routing keys name queues.
    /// `"{exchange}"` is the exchange to which each message was originally published.
    pub exchange: Option<String>,
    /// The template for the routing key. The default is `"{topic}"`.
    pub topic: Option<String>,
    /// The properties to declare the exchange or the queue with.
    pub declare: Option<Exchange>,
    /// A queue to bind to the exchange. It is declared as durable if it does not exist.
    pub bind: Option<QueueBinding>,
    /// How the gateway prepares the destination when it connects. The default is `declare` with a
    /// `declare` table, `if-missing` with `queue` or `bind`, and otherwise `passive`.
    pub topology: Option<TopologyMode>,
    /// Whether the broker writes messages to disk. A message that a 0-9-1 publisher did not make
    /// persistent stays transient.
    #[default(true)]
    pub persistent: bool,
    /// Whether a message that reaches no queue is a failure. Otherwise the broker discards it.
    #[default(true)]
    pub mandatory: bool,
    /// The guarantee of a publisher confirm. The default is `stored` for a durable queue with
    /// `topology = "declare"`, and otherwise `accepted`.
    pub sink_durability: Option<Durability>,
    /// Makes the route carry requests, and selects how replies return. The default is `direct`.
    pub reply: Option<ReplyMode>,
}

/// How a route prepares its queue or exchange. Nothing is ever changed or deleted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum TopologyMode {
    /// Declares the queue or exchange unless it exists, and uses an existing one as it is.
    IfMissing,
    /// Declares the queue or exchange, which fails if it exists with other properties.
    Declare,
    /// Only checks that the queue or exchange exists.
    Passive,
    /// Does nothing.
    Off,
}

/// How the reply to a request returns.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum ReplyMode {
    /// Through RabbitMQ's direct reply-to.
    Direct,
    /// Through an exclusive queue of the connection.
    Exclusive,
    /// The requester gets an empty reply once the broker has confirmed the request.
    None,
}

/// The properties of a queue.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, JsonSchema, SmartDefault)]
#[serde(default)]
pub struct Queue {
    /// The name. If it is empty, the broker chooses one for each connection.
    #[serde(skip)]
    pub name: Box<str>,
    /// Whether an existing queue is used as it is, even with `topology = "declare"`.
    #[serde(skip)]
    pub uses_existing: bool,
    /// The queue type. The default is that of the virtual host, which is usually `classic`.
    #[serde(rename = "type")]
    pub kind: Option<QueueKind>,
    /// Whether the queue survives a restart of the broker.
    #[default(true)]
    pub durable: bool,
    /// Whether the queue belongs to the gateway's connection and is deleted with it.
    pub exclusive: bool,
    /// Whether the queue is deleted with its last consumer.
    pub auto_delete: bool,
    /// The exchange for rejected and expired messages.
    pub dead_letter_exchange: Option<String>,
    /// The routing key for dead-lettered messages. By default they keep their original key.
    pub dead_letter_routing_key: Option<String>,
    /// Further arguments, such as `x-max-length`.
    pub arguments: BTreeMap<String, Argument>,
}

/// The type of a RabbitMQ queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum QueueKind {
    /// A queue on one node.
    Classic,
    /// A replicated queue.
    Quorum,
    /// A log that consumers read without removing messages.
    Stream,
}

/// The properties of an exchange, or of the queue that a route publishes to.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, JsonSchema, SmartDefault)]
#[serde(default)]
pub struct Exchange {
    /// The name.
    #[serde(skip)]
    pub name: Box<str>,
    /// For an exchange `topic` (the default), `direct`, `fanout`, `headers` or a plugin's type. For
    /// a queue `classic`, `quorum` or `stream`; the default is that of the virtual host.
    #[serde(rename = "type")]
    pub kind: Option<String>,
    /// Whether the exchange or queue survives a restart of the broker.
    #[default(true)]
    pub durable: bool,
    /// Further arguments, such as `alternate-exchange`.
    pub arguments: BTreeMap<String, Argument>,
}

/// A queue that is bound to the destination exchange.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, JsonSchema)]
pub struct QueueBinding {
    /// The queue's name.
    pub queue: String,
    /// The binding keys. The default is `"#"`.
    #[serde(default)]
    pub key: OneOrMany<String>,
    /// The arguments of the bindings, such as `{ x-match = "all", region = "eu" }` for a headers
    /// exchange.
    #[serde(default)]
    pub arguments: BTreeMap<String, Argument>,
}
