//! The `[[broker]]`, `from` and `to` configuration tables for AMQP 1.0.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use smart_default::SmartDefault;
use weida_engine::config::{Count, HOUR, SECOND, Time};
use weida_engine::{DeliveryClass, HeaderNames, Route};

use crate::Durability;
use crate::amqp10::config::listener::Body;
use crate::arguments::{Argument, StreamOffset};
pub use crate::broker::Mechanism;

/// The placeholder in a destination address for a message's percent-encoded subject.
pub const SUBJECT: &str = "{subject}";

/// An AMQP 1.0 broker. A virtual host is requested in RabbitMQ's form, `vhost:NAME`.
pub type Broker = crate::Broker<AmqpOptions>;

impl Broker {
    pub(crate) fn container_id(&self) -> &str {
        self.amqp.container_id.as_deref().unwrap_or("weida-gateway")
    }
}

/// The keys that an AMQP 1.0 broker adds to `[[broker]]`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(default)]
pub struct BrokerOptions {
    /// Settings of the AMQP 1.0 connections.
    pub amqp: AmqpOptions,
}

/// Settings of the AMQP 1.0 connections.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, JsonSchema, SmartDefault)]
#[serde(default)]
pub struct AmqpOptions {
    /// The SASL mechanism. The default is `PLAIN` with `username`, and otherwise `ANONYMOUS`.
    pub mechanism: Option<Mechanism>,
    /// The container ID. Gateways with the same one take over each other's links. The default is
    /// `weida-` followed by the gateway's ID. At ActiveMQ Classic, each route appends its `id`.
    pub container_id: Option<String>,
    /// How long the broker may be silent before the connection is closed.
    #[default(Time::new(30 * SECOND))]
    pub idle_timeout: Time<SECOND, HOUR>,
    /// How long the broker may take to attach a link.
    #[default(Time::new(10 * SECOND))]
    #[serde(skip)]
    pub attach_timeout: Time<100, HOUR>,
}

impl AmqpOptions {
    pub(crate) fn mechanism(&self, has_user: bool) -> Mechanism {
        self.mechanism.unwrap_or(if has_user {
            Mechanism::Plain
        } else {
            Mechanism::Anonymous
        })
    }
}

/// `from` at an AMQP 1.0 broker.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, JsonSchema, SmartDefault)]
#[serde(default)]
pub struct SourceConfig {
    /// An existing queue, instead of `address`. Its address is `/queues/NAME` at RabbitMQ 4, and
    /// the name itself at other brokers.
    pub queue: Option<String>,
    /// The address to receive from, in the broker's syntax. At a topic, an at-least-once route
    /// holds a durable subscription.
    pub address: Option<String>,
    /// The maximum number of unsettled deliveries.
    #[default(Count::new(128))]
    pub credit: Count<1, 65_535>,
    /// How a message's body becomes the payload.
    pub body: Body,
    /// Where to start in a RabbitMQ stream or an Event Hubs partition. A number is an offset (at
    /// Event Hubs, a sequence number). The route then continues at its stored position, until this
    /// key changes to `"first"` or an offset.
    pub start: Option<StreamOffset>,
    /// The link's filters by descriptor, such as `{ "rabbitmq:stream-filter" = ["eu"] }`. The
    /// route stops if the broker does not confirm one.
    pub filters: BTreeMap<String, Argument>,
    /// The link's properties, such as `{ "rabbitmq:priority" = 5 }`.
    pub link_properties: BTreeMap<String, Argument>,
}

/// `to` at an AMQP 1.0 broker.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, JsonSchema, SmartDefault)]
#[serde(default)]
pub struct SinkConfig {
    /// An existing queue, instead of `address`. Its address is `/queues/NAME` at RabbitMQ 4, and
    /// the name itself at other brokers.
    pub queue: Option<String>,
    /// The address to send to, in the broker's syntax. `{subject}` in it is replaced by each
    /// message's subject, as in `"/exchanges/events/{subject}"`.
    pub address: Option<String>,
    /// The template for the subject. The default is `"{topic}"`.
    pub topic: Option<String>,
    /// Whether messages are marked as durable. A message that its AMQP sender marked as not durable
    /// stays so, unless `sink_durability` is `stored`.
    #[default(true)]
    pub durable: bool,
    /// Sends messages settled, so that the broker confirms nothing and they may be lost.
    pub settled: bool,
    /// The guarantee of the broker's `accepted` outcome. The default is `accepted`.
    pub sink_durability: Option<Durability>,
    /// Makes the route carry requests, and selects how replies return. The default is `dynamic`.
    pub reply: Option<ReplyVia>,
    /// The properties and annotations with which senders may command the broker, such as
    /// `_AMQ_DUPL_ID`. A name that ends in `*` is a prefix.
    pub allow_headers: Vec<String>,
}

/// How the reply to a request returns.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum ReplyVia {
    /// Through an address that the broker creates for the connection.
    Dynamic,
    /// The requester gets an empty reply once the broker has accepted the request.
    None,
}

/// The settings of a route that receives from a node, which is AMQP's term for a queue or topic at
/// the broker.
#[derive(Debug, Clone)]
pub struct NodeSource {
    /// The route.
    pub route: Route,
    /// The address. With `from.queue`, each connection derives it from the broker's product.
    pub address: Box<str>,
    /// The keys of the route's `from` table.
    pub from: SourceConfig,
    /// Whether a message that is too large to buffer (128 MiB) stops the route and stays at the
    /// broker. Otherwise it is rejected, and its dead letter has no payload.
    pub stops_at_oversize: bool,
    /// Whether the route stops if the broker keeps no durable subscription at a topic. Otherwise it
    /// becomes at-most-once.
    pub requires_subscription: bool,
    /// The topic of a message without a subject.
    pub default_topic: Box<str>,
    /// The headers that the route removes, which do not count against the size limit.
    pub removed_headers: HeaderNames,
}

impl NodeSource {
    /// Creates a source with default settings.
    #[must_use]
    pub fn new(route: Route, address: &str) -> Self {
        Self {
            route,
            address: address.into(),
            from: SourceConfig::default(),
            stops_at_oversize: false,
            requires_subscription: false,
            default_topic: Box::default(),
            removed_headers: HeaderNames::default(),
        }
    }

    pub(crate) fn is_at_most_once(&self) -> bool {
        self.route.delivery() == DeliveryClass::AtMostOnce
    }

    /// Returns whether a topic should collect messages while the route is disconnected. No
    /// requester waits that long.
    pub(crate) fn wants_subscription(&self) -> bool {
        !self.is_at_most_once() && !self.route.is_request
    }
}

/// The settings of a route that sends to a node, which is AMQP's term for a queue or topic at the
/// broker.
#[derive(Debug, Clone)]
pub struct NodeSink {
    /// The route. Its template makes the subject.
    pub route: Route,
    /// The address. With `to.queue`, each connection derives it from the broker's product.
    pub address: Box<str>,
    /// The keys of the route's `to` table.
    pub to: SinkConfig,
    /// Whether the route sets `on_unroutable` to keep the messages that reach no queue.
    pub needs_subscriber: bool,
}

impl NodeSink {
    /// Creates a sink with default settings.
    #[must_use]
    pub fn new(route: Route, address: &str) -> Self {
        Self {
            route,
            address: address.into(),
            to: SinkConfig::default(),
            needs_subscriber: false,
        }
    }
}

impl SinkConfig {
    /// Returns whether an accepted durable message is on stable storage.
    pub(crate) fn is_durable(&self) -> bool {
        self.sink_durability == Some(Durability::Stored)
    }
}
