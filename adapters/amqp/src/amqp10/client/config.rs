//! What the connector is told: brokers and the routes on them, with every default and its reason. [amqp 18]

use std::time::Duration;

use weida_bridge::{MetaNames, Reconnect, Route};

use crate::amqp091::{BrokerAddr, BrokerTls, Secret};

/// Everything one connector dials.
#[derive(Debug, Clone, Default)]
pub struct ConnectorConfig {
    /// The brokers; names are unique.
    pub brokers: Vec<Broker>,
    /// Routes from a node to weida.
    pub sources: Vec<NodeSource>,
    /// Routes from weida to a node.
    pub sinks: Vec<NodeSink>,
    /// How long `run` may finish what is on its way after its stop was cancelled.
    pub drain_timeout: Duration,
}

/// One existing broker. Start from [`Broker::new`] and change fields.
#[derive(Debug, Clone)]
pub struct Broker {
    /// Name in logs, metrics and routes.
    pub name: Box<str>,
    /// Where it is; several are tried in turn. A virtual host other than `/` is asked for as RabbitMQ reads it: `vhost:NAME`.
    pub addrs: Vec<BrokerAddr>,
    /// How we log in. Default [`Mechanism::Anonymous`]; never negotiated down.
    pub mechanism: Mechanism,
    /// Login, for [`Mechanism::Plain`].
    pub user_name: Box<str>,
    /// Its secret.
    pub password: Secret,
    /// Sends the password without TLS off loopback. Default false.
    pub allow_plaintext_password: bool,
    /// Files for `amqps` addresses; read at every dial, so a new certificate counts from the next one on.
    pub tls: BrokerTls,
    /// From the first packet to an open connection, TLS included. Default 10 s.
    pub connect_timeout: Duration,
    /// Waits between two attempts.
    pub reconnect: Reconnect,
    /// What we call ourselves. Links that outlive connections belong to it, so two gateways have two. Default `weida-gateway`.
    pub container_id: Box<str>,
    /// Whether `container_id` is a default, which the gateway makes unique to its installation.
    pub container_id_is_default: bool,
    /// Silence after which the broker is given up; it is asked for half of that. Default 30 s.
    pub idle_timeout: Duration,
    /// Largest frame either way. Default 64 KiB.
    pub max_frame_bytes: u32,
    /// Longest wait for the answer to a link. Default 10 s.
    pub attach_timeout: Duration,
}

impl Broker {
    /// A broker with the specification's defaults, where nobody logs in.
    #[must_use]
    pub fn new(name: &str, addr: BrokerAddr) -> Self {
        Self {
            name: name.into(),
            addrs: vec![addr],
            mechanism: Mechanism::Anonymous,
            user_name: "".into(),
            password: Secret::value(""),
            allow_plaintext_password: false,
            tls: BrokerTls::default(),
            connect_timeout: Duration::from_secs(10),
            reconnect: Reconnect::default(),
            container_id: "weida-gateway".into(),
            container_id_is_default: true,
            idle_timeout: Duration::from_secs(30),
            max_frame_bytes: 64 << 10,
            attach_timeout: Duration::from_secs(10),
        }
    }
}

/// How we log in at a broker. [amqp 11]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mechanism {
    /// As nobody in particular.
    Anonymous,
    /// Login and password.
    Plain,
    /// Our TLS client certificate.
    External,
}

impl Mechanism {
    /// Its name on the wire.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Anonymous => "ANONYMOUS",
            Self::Plain => "PLAIN",
            Self::External => "EXTERNAL",
        }
    }
}

/// A route from a node of a broker to weida.
#[derive(Debug, Clone)]
pub struct NodeSource {
    /// The half every adapter shares.
    pub route: Route,
    /// Name of the broker.
    pub broker: Box<str>,
    /// The node, as this broker spells it: `/queues/orders` (RabbitMQ 4), `/queue/orders` (RabbitMQ 3), `orders` (others).
    pub address: Box<str>,
    /// Messages that may be unsettled: the route's whole window. Default 128.
    pub credit: u16,
    /// Leaves it to the broker to settle after it heard an outcome. Default false.
    pub settles_second: bool,
    /// Whether a message that is too large to buffer (128 MiB) stops the route and stays at the
    /// broker. By default it is rejected, and its dead letter has no payload.
    pub stops_at_oversize: bool,
    /// The topic of a message without a subject. Default empty.
    pub default_topic: Box<str>,
    /// A body that is one string or binary value is taken as it reads, not as it is encoded. Default false.
    pub text_body: bool,
    /// Application properties that stay behind. With any, those beyond the bound stay behind too instead of ending the message.
    pub drop_meta: MetaNames,
}

impl NodeSource {
    /// A route with the specification's defaults.
    #[must_use]
    pub fn new(route: Route, broker: &str, address: &str) -> Self {
        Self {
            route,
            broker: broker.into(),
            address: address.into(),
            credit: 128,
            settles_second: false,
            stops_at_oversize: false,
            default_topic: Box::default(),
            text_body: false,
            drop_meta: MetaNames::default(),
        }
    }
}

/// A route from weida to a node of a broker.
#[derive(Debug, Clone)]
pub struct NodeSink {
    /// The half every adapter shares; its `topic` template makes the subject.
    pub route: Route,
    /// Name of the broker.
    pub broker: Box<str>,
    /// The node, as this broker spells it: `/queues/orders` (RabbitMQ 4), `/exchange/events` (RabbitMQ 3), `events` (others). With
    /// [`SUBJECT`] in it every message names an address of its own, as exchanges of RabbitMQ 4 want it: `/exchanges/events/{subject}`.
    pub address: Box<str>,
    /// Messages ask to survive a power loss. Default true.
    pub durable: bool,
    /// What the operator says of the node: durable messages that it accepted are on stable storage. Default false.
    pub stored: bool,
    /// Reply routes: how the answer is found.
    pub reply: ReplyVia,
}

impl NodeSink {
    /// A route with the specification's defaults.
    #[must_use]
    pub fn new(route: Route, broker: &str, address: &str) -> Self {
        Self {
            route,
            broker: broker.into(),
            address: address.into(),
            durable: true,
            stored: false,
            reply: ReplyVia::Dynamic,
        }
    }
}

/// Stands in an address for the subject of a message, which is percent-encoded there.
pub const SUBJECT: &str = "{subject}";

/// How the answer of a responder at a broker comes back. [amqp 7]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReplyVia {
    /// A node that the broker makes for this connection, gone with it.
    Dynamic,
    /// None: the requester hears an empty reply as soon as the broker has the request.
    None,
}
