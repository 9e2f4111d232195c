//! Checked AMQP brokers and listeners, and the ends of routes that use them; the choices are the adapter's own types. `[amqp 12, 18]`

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use weida_amqp::amqp10::client::SUBJECT;
use weida_amqp::amqp091::Broker;

use super::{AuthMethod, ServerTls};

pub use weida_amqp::amqp10::client::ReplyVia as NodeReply;
pub use weida_amqp::amqp091::{ReplyVia, StreamOffset, Topology};

/// An existing AMQP 0-9-1 broker.
#[derive(Debug, Clone)]
pub struct AmqpBroker {
    /// Addresses, login and everything else of the connections.
    pub client: Broker,
    /// Writes our login into every message. Default no.
    pub set_user_id: bool,
    /// Lets headers of weida peers add routing keys. Default no.
    pub allow_cc: bool,
}

/// An AMQP 1.0 listener.
#[derive(Debug, Clone)]
pub struct AmqpListen {
    /// TCP address; port 0 lets the system choose.
    pub bind: SocketAddr,
    /// Serve TLS instead of plain TCP.
    pub tls: Option<ServerTls>,
    /// Methods in the order they are offered; never empty, and none that only MQTT has.
    pub auth: Vec<AuthMethod>,
    /// What we call ourselves. Default `gateway.name`.
    pub container_id: Box<str>,
    /// Connections. Default what an eighth of the memory can bear, at most 1024.
    pub max_sessions: usize,
    /// Connections of one login or certificate. Default 64.
    pub max_connections_per_principal: usize,
    /// From accept to open, TLS and login included. Default 10 s.
    pub handshake_timeout: Duration,
    /// Silence after which a client is given up. Default 30 s.
    pub idle_timeout: Duration,
    /// Largest payload. Default `limits.max_message_bytes`.
    pub max_message_bytes: usize,
    /// Largest frame. Default 64 KiB.
    pub max_frame_bytes: u32,
    /// Keeps links that ask for it beyond their connections. Default no.
    pub durable_terminus: bool,
    /// Also those of anonymous clients, whoever they are. Default no.
    pub anonymous_sessions: bool,
    /// Refuses links that ask for durable state where there is none. Default no.
    pub strict_terminus: bool,
    /// Takes links whose messages say themselves where they go. Default no.
    pub anonymous_relay: bool,
    /// Refuses links with filters that are not applied. Default no.
    pub require_filters: bool,
    /// Tells "not allowed" from "not there". Default no.
    pub disclose: bool,
}

/// A queue of an AMQP 0-9-1 broker as source.
#[derive(Debug, Clone, PartialEq)]
pub struct QueueEnd {
    /// Name of the broker.
    pub broker: Arc<str>,
    /// What is read.
    pub queue: Box<str>,
    /// What has to be there first, and who makes it.
    pub topology: Arc<Topology>,
    /// The binding key, where the route says one: its wildcards are what a template reads.
    pub filter: Option<String>,
    /// Deliveries that may be unsettled. Default 128.
    pub prefetch: u16,
    /// Where reading a stream begins.
    pub stream_offset: Option<StreamOffset>,
}

impl QueueEnd {
    /// Returns whether the route declares a queue that the broker deletes when the gateway
    /// disconnects. Such a queue is a subscription to its exchange.
    #[must_use]
    pub fn is_temporary(&self) -> bool {
        let Topology::Declare(declared) = &*self.topology else {
            return false;
        };
        let mut queues = declared.queues.iter();
        !declared.bindings.is_empty() && queues.any(|queue| queue.exclusive || queue.auto_delete)
    }

    /// Whether it is a queue that we declare with a dead letter exchange.
    #[must_use]
    pub fn has_dead_letters(&self) -> bool {
        let Topology::Declare(declared) = &*self.topology else {
            return false;
        };
        let mut queues = declared.queues.iter();
        queues.any(|it| it.name == self.queue && it.dead_letter_exchange.is_some())
    }
}

/// An exchange of an AMQP 0-9-1 broker as destination.
#[derive(Debug, Clone, PartialEq)]
pub struct ExchangeEnd {
    /// Name of the broker.
    pub broker: Arc<str>,
    /// Where messages are published; empty is the default exchange, whose routing keys are names of queues.
    pub exchange: Box<str>,
    /// What has to be there first, and who makes it.
    pub topology: Arc<Topology>,
    /// The broker writes messages down. Default yes.
    pub persistent: bool,
    /// A message that no queue takes is a failure. Default yes.
    pub mandatory: bool,
    /// Whether a confirmed message is on stable storage: the operator says so, or the queue is one that we declare.
    pub stores: bool,
    /// How a weida requester gets its answer. Default direct.
    pub reply: ReplyVia,
}

/// An address at an AMQP 1.0 broker, as source or destination.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeEnd {
    /// Name of the broker.
    pub broker: Arc<str>,
    /// The node, as this broker spells it.
    pub address: Box<str>,
    /// Source: messages that may be unsettled. Default 128.
    pub credit: u16,
    /// Source: the broker settles after it heard the outcome. Default no.
    pub settles_second: bool,
    /// Source: a body that is one text is taken as it reads. Default no.
    pub text_body: bool,
    /// Destination: messages ask to survive a power loss. Default yes.
    pub durable: bool,
    /// Destination: no outcome is asked for. Default no.
    pub settled: bool,
    /// Destination: what the broker accepted is on stable storage, as the operator says.
    pub stores: bool,
    /// Destination: how a weida requester gets its answer. Default a node made for it.
    pub reply: NodeReply,
}

/// An address of an AMQP 1.0 listener.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AddressEnd {
    /// Name of the listener.
    pub listen: Arc<str>,
    /// What clients attach to.
    pub address: Box<str>,
    /// Source: messages that a client may have unsettled on one link. Default 128.
    pub credit: u32,
    /// Source: a body that is one text is taken as it reads. Default no.
    pub text_body: bool,
    /// Destination: every client gets each message, instead of one of them.
    pub fans_out: bool,
    /// Larger messages need not be held whole. Default 1 MiB; `None` toward a listener that writes messages down for its clients.
    pub stream_above: Option<usize>,
}

impl NodeEnd {
    /// Returns whether all messages go to the same queues. RabbitMQ 3 takes the subject as the
    /// routing key at an `/exchange/` address.
    pub(super) fn ignores_subject(&self) -> bool {
        !self.address.contains(SUBJECT) && !self.address.starts_with("/exchange/")
    }
}
