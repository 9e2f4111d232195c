//! Checked `[[route]]` tables: the common half is [`weida_bridge::Route`]. `[gateway.md 2.2, 2.3, 9]`

use std::sync::Arc;
use std::time::Duration;

use weida_amqp::AMQP;
use weida_bridge::engine::{DeadLetterTarget, RequestSettings, RouteSettings};
pub use weida_bridge::engine::{Overflow, Unroutable};
use weida_bridge::names::{Space, WEIDA};
use weida_bridge::{AckOn, DeliveryClass, Level, MetaNames, Pattern, Route};
use weida_core::{EndpointAddr, EndpointPath, Filter};
use weida_mqtt::MQTT;
pub use weida_mqtt::config::ReplyMode;
use weida_nats::NATS;
use weida_zmq::bridge::ZEROMQ;

use super::{
    AddressEnd, ExchangeEnd, Flow, NatsEnd, NodeEnd, NodeReply, Ordering, QueueEnd, ReplyVia,
    ZmqEnd,
};

/// One route with everything its service stack needs.
#[derive(Debug, Clone, PartialEq)]
pub struct RouteConfig {
    /// The settings that the adapters of both ends receive.
    pub route: Route,
    /// The pattern of the weida end. Without one, the pattern that corresponds to the source.
    pub pattern: Pattern,
    /// Why the ends cannot keep at-least-once; `None` if they can.
    pub delivery_limit: Option<&'static str>,
    /// Whether the file sets `delivery = "at-most-once"`.
    pub accepts_loss: bool,
    /// Where its messages come from.
    pub from: End,
    /// Whether the source is queue-like, so that its messages wait for a slow consumer.
    pub source_is_queue: bool,
    /// Where they go.
    pub to: End,
    /// Where the source reads, for loop detection.
    pub source_location: Location,
    /// Where the destination is, for loop detection.
    pub sink_location: Location,
    /// All must hold, else the message is `filtered`.
    pub conditions: Vec<Condition>,
    /// Changes of metadata.
    pub transform: Transform,
    /// What happens to a message that finds the stack full. Default block.
    pub overflow: Overflow,
    /// How long the destination may be silent before the status says so. Default 2 s.
    pub attempt_timeout: Duration,
    /// Whether `attempt_timeout` also ends one attempt of an idempotent request.
    pub limits_request_attempts: bool,
    /// Messages at the destination at once. Default 256.
    pub in_flight: usize,
    /// The queue in front of it.
    pub buffer: Buffer,
    /// Tries beyond the first.
    pub retry: Retry,
    /// Requests waiting for their reply. Default 4096.
    pub max_pending_replies: usize,
    /// Whether a request may be tried again. Default false.
    pub idempotent: bool,
    /// Routes that a message may have passed before this one. Default 8, at most 16.
    pub max_hops: u8,
    /// What ends a message that can't be delivered.
    pub dead_letter: DeadLetter,
    /// What happens to a message that has no subscriber at the destination.
    pub on_unroutable: Unroutable,
    /// Whether the file sets `on_unroutable`.
    pub sets_on_unroutable: bool,
    /// In which order, how fast and how often its messages go.
    pub flow: Flow,
    /// Longest topic toward a weida peer, in bytes: `limits.max_topic_bytes`.
    pub max_topic_bytes: usize,
}

impl RouteConfig {
    /// Whether its source is settled by our own store, whatever the destination can say of a message.
    #[must_use]
    pub fn is_settled_by_store(&self) -> bool {
        let by_us = match self.route.ack_on {
            AckOn::Stored => true,
            // Weida peers say that themselves.
            AckOn::Accepted => self.to.foreign().is_some(),
            _ => false,
        };
        self.overflow == Overflow::Spill && by_us
    }

    /// Returns the route for the adapter of a source that redelivers.
    ///
    /// If only the destination makes the route at-most-once, the source still keeps each message
    /// until the route has sent it.
    #[must_use]
    pub fn source_route(&self) -> Route {
        let mut route = self.route.clone();
        let redelivers = self
            .from
            .foreign()
            .is_some_and(|end| end.forgets().is_none());
        if redelivers && !self.accepts_loss && !route.is_request {
            route.delivery = DeliveryClass::AtLeastOnce;
            if route.ack_on == AckOn::Sent {
                route.ack_on = AckOn::Receipt;
            }
        }
        route
    }

    /// Returns the route for the destination's adapter.
    ///
    /// If the spool provides `ack_on`, the destination is asked for its best level instead,
    /// because its confirmation deletes the message from the spool.
    #[must_use]
    pub fn sink_route(&self) -> Route {
        let mut route = self.route.clone();
        if self.is_settled_by_store() {
            route.ack_on = match self
                .to
                .foreign()
                .map_or(Level::Accepted, |end| end.gives().0)
            {
                Level::Sent | Level::Receipt => AckOn::Receipt,
                Level::Accepted => AckOn::Accepted,
                Level::Stored | Level::Processed => AckOn::Stored,
            };
        }
        route
    }

    /// Returns the engine's settings, except those that depend on the store and on other routes.
    #[must_use]
    pub fn settings(&self) -> RouteSettings {
        let route = &self.route;
        let at_most_once = route.delivery == DeliveryClass::AtMostOnce;
        let idempotent = self.idempotent && !at_most_once;
        let request_timeout = route.timeout.filter(|_| route.is_request);
        RouteSettings {
            requests: request_timeout.map(|timeout| RequestSettings {
                timeout,
                idempotent,
                attempt_timeout: (idempotent && self.limits_request_attempts)
                    .then_some(self.attempt_timeout),
            }),
            at_most_once,
            keeps_until_sent: self.source_is_queue && !self.accepts_loss
                || self.source_route().delivery == DeliveryClass::AtLeastOnce,
            buffer_messages: self.buffer.messages,
            buffer_bytes: self.buffer.bytes,
            max_in_flight: match route.is_request {
                true => self.in_flight.min(self.max_pending_replies),
                false => self.in_flight,
            },
            overflow: match (self.overflow, self.from.foreign()) {
                // The broker would discard a rejected message, so it stays in its queue instead.
                (Overflow::Reject, Some(from))
                    if from.takes_dead_letters() && !route.is_request =>
                {
                    Overflow::Block
                }
                (overflow, _) => overflow,
            },
            store_first: self.is_settled_by_store(),
            fixed_destination: route.topic.is_static()
                || matches!(self.to.foreign(), Some(ForeignEnd::Node(end)) if end.ignores_subject())
                || (self.to.weida().is_some() && self.pattern == Pattern::Push),
            ordering: self.flow.ordering,
            timeout: route.timeout.filter(|_| !route.is_request),
            silent_after: self.attempt_timeout,
            backoff: (self.retry.backoff_min, self.retry.backoff_max),
            on_unroutable: self.on_unroutable,
            dead_letter: match self.dead_letter.to {
                DeadLetterTo::Store | DeadLetterTo::Route => DeadLetterTarget::Store,
                DeadLetterTo::Stop => DeadLetterTarget::Stop,
                DeadLetterTo::Broker => DeadLetterTarget::Source,
                DeadLetterTo::Discard => DeadLetterTarget::Discard,
            },
            refuse_when_dead_letters_full: self.dead_letter.bounds.on_full == OnFull::Refuse,
            max_attempts: self.dead_letter.max_attempts,
            rate: self.flow.rate,
            breaker: self.flow.breaker,
            dedup: self.flow.dedup.clone(),
            streaming: self.streaming(),
            ..RouteSettings::default()
        }
    }

    /// Returns the size above which bodies are streamed and how many at once, unless an end or a
    /// setting needs whole messages. See `docs/decisions/0045-streamed-bodies.md`.
    fn streaming(&self) -> Option<(usize, usize)> {
        /// An unread body occupies one of the sixteen stream windows of its weida connection.
        const MAX_BODIES: usize = 8;

        let ((End::Foreign(ForeignEnd::Address(end)), End::Weida(_))
        | (End::Weida(_), End::Foreign(ForeignEnd::Address(end)))) = (&self.from, &self.to)
        else {
            return None;
        };
        let stores = self.overflow == Overflow::Spill
            || !matches!(
                self.dead_letter.to,
                DeadLetterTo::Store | DeadLetterTo::Discard
            );
        // Other messages would wait for the slow sender of a body.
        let flow = &self.flow;
        let serializes =
            flow.ordering != Ordering::None || flow.dedup.is_some() || flow.breaker.is_some();
        let mut conditions = self.conditions.iter();
        let measures = conditions.any(|it| matches!(it, Condition::MaxPayloadBytes(_)));
        let above = end.stream_above?;
        let streams = matches!(self.pattern, Pattern::Push | Pattern::Pull)
            && above < self.route.max_message_bytes
            && !(stores || serializes || measures);
        // Half of the window stays free for whole messages.
        streams.then_some((above, MAX_BODIES.min(self.in_flight / 2)))
    }

    /// The weida end, whichever it is; none of a route with two foreign ends.
    #[must_use]
    pub const fn weida(&self) -> Option<&WeidaEnd> {
        match (&self.from, &self.to) {
            (End::Weida(weida), _) | (_, End::Weida(weida)) => Some(weida),
            (End::Foreign(_), End::Foreign(_)) => None,
        }
    }

    /// The word for its direction in pages and logs.
    #[must_use]
    pub const fn direction(&self) -> &'static str {
        match (&self.from, &self.to) {
            (End::Weida(_), _) => "egress",
            (_, End::Weida(_)) => "ingress",
            (End::Foreign(_), End::Foreign(_)) => "across",
        }
    }

    /// Payload bytes that may wait in memory: in front of the destination, and as many on their way to the disk.
    #[must_use]
    pub const fn waiting_bytes(&self) -> u64 {
        let bytes = self.buffer.bytes as u64;
        match self.overflow {
            Overflow::Spill => bytes.saturating_mul(2),
            _ => bytes,
        }
    }
}

/// A place where one route can read what another route wrote.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Location {
    /// The clients of an MQTT listener group.
    Group(String),
    /// A broker.
    Broker(String),
    /// The peers of a ZeroMQ socket.
    Socket(String),
    /// A weida path bound on this gateway.
    Path(String),
    /// A place that no other route of this gateway is known to use.
    Elsewhere,
}

impl Location {
    /// Returns whether both are the same known place.
    #[must_use]
    pub fn is(&self, other: &Self) -> bool {
        *self != Self::Elsewhere && self == other
    }
}

/// One end of a route.
#[derive(Debug, Clone, PartialEq)]
pub enum End {
    /// Weida peers.
    Weida(WeidaEnd),
    /// Whoever an adapter speaks to.
    Foreign(ForeignEnd),
}

impl End {
    /// The weida end that it is.
    #[must_use]
    pub const fn weida(&self) -> Option<&WeidaEnd> {
        match self {
            Self::Weida(end) => Some(end),
            Self::Foreign(_) => None,
        }
    }

    /// The foreign end that it is.
    #[must_use]
    pub const fn foreign(&self) -> Option<&ForeignEnd> {
        match self {
            Self::Foreign(end) => Some(end),
            Self::Weida(_) => None,
        }
    }
}

/// The weida end of a route: a path binds, a URL dials. `[reconciled R3]`
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum WeidaEnd {
    /// Bound on every weida listener of this gateway.
    Bind {
        /// Where weida peers find it.
        path: EndpointPath,
    },
    /// Dialled by this gateway.
    Dial {
        /// Validated address with its path.
        address: EndpointAddr,
        /// What a `subscribe` route asks for; `#` when the file says nothing. Unused by push and request.
        filter: Filter,
    },
}

/// A foreign end of a route.
///
/// Beside the adapter that an end belongs to nobody asks which protocol it speaks: its methods say what differs, and an end of
/// another protocol answers them too.
#[derive(Debug, Clone, PartialEq)]
pub enum ForeignEnd {
    /// The clients of an MQTT listener.
    Mqtt(MqttEnd),
    /// An existing MQTT broker.
    Broker(BrokerEnd),
    /// A ZeroMQ socket, whoever connects to whom.
    Zmq(ZmqEnd),
    /// An existing NATS server.
    Nats(NatsEnd),
    /// As a source: the dead letters of the route of that name. No adapter brings them.
    Letters(Arc<str>),
    /// A queue of an AMQP 0-9-1 broker.
    Queue(QueueEnd),
    /// An exchange of an AMQP 0-9-1 broker.
    Exchange(ExchangeEnd),
    /// An address of an AMQP 1.0 listener.
    Address(AddressEnd),
    /// An address at an AMQP 1.0 broker.
    Node(NodeEnd),
}

/// What serves AMQP 1.0 brokers, beside the listeners that speak it too and may have the same names.
pub(crate) const NODES: &str = "amqp10 broker";

/// What the route is called that carries the dead letters of another one, behind the name of that.
pub const DEAD_SUFFIX: &str = ".dead";

impl ForeignEnd {
    /// How names are spelled there.
    #[must_use]
    pub const fn space(&self) -> &'static Space {
        match self {
            Self::Mqtt(_) | Self::Broker(_) => &MQTT,
            Self::Zmq(_) => &ZEROMQ,
            Self::Nats(_) => &NATS,
            Self::Letters(_) => &WEIDA,
            Self::Queue(_) | Self::Exchange(_) | Self::Address(_) | Self::Node(_) => &AMQP,
        }
    }

    /// The filter of a source whose wildcards a template can read, in the spelling of its space and without the name of a share.
    #[must_use]
    pub fn filter(&self) -> Option<&str> {
        match self {
            Self::Mqtt(end) => end.filter.as_deref(),
            Self::Broker(end) => end.filter.as_deref(),
            Self::Letters(_) => None,
            Self::Nats(end) => end.filter(),
            Self::Queue(end) => end.filter.as_deref(),
            Self::Zmq(_) | Self::Exchange(_) | Self::Address(_) | Self::Node(_) => None,
        }
    }

    /// The side of weida that this end would meet there, as the source or as the destination of a route; none for a protocol whose
    /// messages go with any of them, requests too.
    #[must_use]
    pub const fn joins(&self) -> Option<Pattern> {
        match self {
            Self::Mqtt(_)
            | Self::Letters(_)
            | Self::Broker(_)
            | Self::Queue(_)
            | Self::Exchange(_)
            | Self::Address(_)
            | Self::Node(_) => None,
            Self::Zmq(end) => Some(end.pattern.joins()),
            Self::Nats(end) => end.joins(),
        }
    }

    /// Why a source never waits for what becomes of its messages; none when it does.
    #[must_use]
    pub const fn forgets(&self) -> Option<&'static str> {
        match self {
            Self::Mqtt(end) if end.qos == 0 => {
                Some("a QoS 0 publisher doesn't wait for an acknowledgement")
            }
            Self::Broker(end) if end.qos == 0 => {
                Some("a broker doesn't wait for the acknowledgement of QoS 0")
            }
            Self::Queue(end) if end.stream_offset.is_some() => {
                Some("a stream takes no message back")
            }
            Self::Mqtt(_)
            | Self::Letters(_)
            | Self::Broker(_)
            | Self::Queue(_)
            | Self::Exchange(_)
            | Self::Address(_)
            | Self::Node(_) => None,
            Self::Zmq(_) => Some("ZeroMQ acknowledges nothing"),
            Self::Nats(end) => end.forgets(),
        }
    }

    /// Whether a source can be told that nobody will ever take a message, and has ways of its own for such.
    #[must_use]
    pub const fn takes_dead_letters(&self) -> bool {
        match self {
            Self::Mqtt(_)
            | Self::Letters(_)
            | Self::Broker(_)
            | Self::Zmq(_)
            | Self::Exchange(_)
            | Self::Address(_) => false,
            Self::Nats(end) => end.takes_dead_letters(),
            Self::Queue(end) => end.stream_offset.is_none(),
            Self::Node(_) => true,
        }
    }

    /// Whether what finds the route full can be left with the source. One that reads for others too, or that is cut off when it stops
    /// reading, names what it drops. `[reconciled R7]`
    #[must_use]
    pub const fn can_wait(&self) -> bool {
        match self {
            Self::Mqtt(_)
            | Self::Letters(_)
            | Self::Broker(_)
            | Self::Queue(_)
            | Self::Exchange(_)
            | Self::Address(_)
            | Self::Node(_) => true,
            Self::Zmq(end) => !end.pattern.has_topics(),
            Self::Nats(end) => end.can_wait(),
        }
    }

    /// Why a destination may lose what it was given; none when it answers for every message.
    #[must_use]
    pub const fn loses(&self) -> Option<&'static str> {
        match self {
            Self::Mqtt(MqttEnd { qos: 0, .. }) | Self::Broker(BrokerEnd { qos: 0, .. }) => {
                Some("a QoS 0 copy is not acknowledged by anybody")
            }
            Self::Node(NodeEnd { settled: true, .. }) => {
                Some("a message that is sent settled has no outcome")
            }
            Self::Mqtt(_)
            | Self::Letters(_)
            | Self::Broker(_)
            | Self::Queue(_)
            | Self::Exchange(_)
            | Self::Address(_)
            | Self::Node(_) => None,
            Self::Zmq(_) => Some("ZeroMQ acknowledges nothing"),
            Self::Nats(end) => end.loses(),
        }
    }

    /// The highest level that a destination reports of a one-way message, and why there is none above it. `[reconciled 4]`
    #[must_use]
    pub const fn gives(&self) -> (Level, &'static str) {
        match self {
            Self::Mqtt(MqttEnd { qos: 0, .. }) | Self::Broker(BrokerEnd { qos: 0, .. }) => {
                (Level::Sent, "a QoS 0 copy is not acknowledged by anybody")
            }
            Self::Mqtt(_) => (
                Level::Receipt,
                "an MQTT client acknowledges the packet, nothing more",
            ),
            Self::Broker(_) => (
                Level::Receipt,
                "an MQTT broker acknowledges the packet, nothing more",
            ),
            Self::Zmq(_) => (Level::Sent, "ZeroMQ acknowledges nothing"),
            Self::Nats(end) => end.gives(),
            Self::Letters(_) => (Level::Sent, "it is a source"),
            Self::Exchange(end) if end.stores => (
                Level::Stored,
                "a broker says that it has a message, nothing more",
            ),
            Self::Exchange(_) => (
                Level::Accepted,
                "nobody can see what is behind the exchange; `sink_durability = \"stored\"` says it",
            ),
            Self::Node(NodeEnd { settled: true, .. }) => {
                (Level::Sent, "a message that is sent settled has no outcome")
            }
            Self::Node(end) if end.stores => (
                Level::Stored,
                "a broker says that it accepted a message, nothing more",
            ),
            Self::Node(_) => (
                Level::Accepted,
                "nobody can see what the broker keeps; `sink_durability = \"stored\"` says it",
            ),
            Self::Queue(_) | Self::Address(_) => (
                Level::Accepted,
                "an AMQP client says that it accepted a message, nothing more",
            ),
        }
    }

    /// QoS of what is read or written at an MQTT end; 0 elsewhere.
    #[must_use]
    pub const fn qos(&self) -> u8 {
        match self {
            Self::Mqtt(end) => end.qos,
            Self::Broker(end) => end.qos,
            Self::Zmq(_) | Self::Nats(_) => 0,
            Self::Letters(_) => 1,
            Self::Queue(_) | Self::Exchange(_) | Self::Address(_) | Self::Node(_) => 0,
        }
    }

    /// How a weida requester gets its answer; set for pattern reply of MQTT, and where an exchange gives none.
    #[must_use]
    pub const fn reply(&self) -> Option<ReplyMode> {
        match self {
            Self::Mqtt(end) => end.reply,
            Self::Broker(end) => end.reply,
            Self::Zmq(_)
            | Self::Letters(_)
            | Self::Nats(_)
            | Self::Queue(_)
            | Self::Exchange(_)
            | Self::Address(_)
            | Self::Node(_) => None,
        }
    }

    /// Whether a requester hears only how far its message went.
    #[must_use]
    pub fn only_tells(&self) -> bool {
        match self {
            Self::Mqtt(_) | Self::Broker(_) => self.reply() == Some(ReplyMode::None),
            Self::Exchange(end) => matches!(end.reply, ReplyVia::None),
            Self::Node(end) => end.reply == NodeReply::None,
            Self::Zmq(_) | Self::Letters(_) | Self::Queue(_) | Self::Address(_) => false,
            Self::Nats(end) => end.only_tells(),
        }
    }

    /// Why the other side counts as away until its adapter reports it; none for an end whose adapter never does.
    #[must_use]
    pub const fn until_reported(&self) -> Option<&'static str> {
        match self {
            Self::Mqtt(_) | Self::Letters(_) | Self::Address(_) => None,
            Self::Broker(_)
            | Self::Nats(_)
            | Self::Queue(_)
            | Self::Exchange(_)
            | Self::Node(_) => Some("the broker was not reached yet"),
            Self::Zmq(_) => Some("the socket is not open yet"),
        }
    }

    /// The broker, socket or listener that comes and goes with reloads and serves this end.
    #[must_use]
    pub fn opened(&self) -> Option<&str> {
        match self {
            Self::Broker(end) => Some(&end.broker),
            Self::Zmq(end) => Some(&end.socket),
            Self::Nats(end) => Some(&end.broker),
            Self::Queue(end) => Some(&end.broker),
            Self::Exchange(end) => Some(&end.broker),
            Self::Node(end) => Some(&end.broker),
            Self::Address(end) => Some(&end.listen),
            Self::Mqtt(_) | Self::Letters(_) => None,
        }
    }

    /// Protocol and name of whoever serves this end, where that has an adapter of its own which a reload replaces.
    #[must_use]
    pub fn served_at(&self) -> Option<(&'static str, Arc<str>)> {
        match self {
            Self::Zmq(end) => Some(("zmq", Arc::clone(&end.socket))),
            Self::Nats(end) => Some(("nats", Arc::clone(&end.broker))),
            Self::Queue(end) => Some(("amqp091", Arc::clone(&end.broker))),
            Self::Exchange(end) => Some(("amqp091", Arc::clone(&end.broker))),
            Self::Node(end) => Some((NODES, Arc::clone(&end.broker))),
            Self::Address(end) => Some(("amqp10", Arc::clone(&end.listen))),
            Self::Mqtt(_) | Self::Broker(_) | Self::Letters(_) => None,
        }
    }

    /// Whether messages for it wait while it is away. A fan-out has whoever is there.
    #[must_use]
    pub const fn is_waited_for(&self) -> bool {
        match self {
            Self::Mqtt(_) | Self::Letters(_) => false,
            Self::Broker(_)
            | Self::Nats(_)
            | Self::Queue(_)
            | Self::Exchange(_)
            | Self::Node(_) => true,
            Self::Zmq(end) => !end.pattern.has_topics(),
            Self::Address(end) => !end.fans_out,
        }
    }

    /// Whether the adapter says what of a weida publisher is wanted there.
    #[must_use]
    pub const fn asks_for_topics(&self) -> bool {
        match self {
            Self::Mqtt(_)
            | Self::Letters(_)
            | Self::Broker(_)
            | Self::Nats(_)
            | Self::Queue(_)
            | Self::Exchange(_)
            | Self::Address(_)
            | Self::Node(_) => false,
            Self::Zmq(end) => end.pattern.has_topics(),
        }
    }

    /// Room in front of a route from there that names none.
    #[must_use]
    pub fn usual_buffer(&self) -> Buffer {
        match self {
            // Nothing can be left there, so there is more room for a moment of many messages. [nats 9]
            Self::Nats(end) if !end.can_wait() => Buffer {
                messages: 8192,
                bytes: 64 << 20,
            },
            Self::Mqtt(_)
            | Self::Letters(_)
            | Self::Broker(_)
            | Self::Zmq(_)
            | Self::Nats(_)
            | Self::Queue(_)
            | Self::Exchange(_)
            | Self::Address(_)
            | Self::Node(_) => Buffer::default(),
        }
    }
}

/// A broker as source or destination.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BrokerEnd {
    /// Name of an MQTT broker.
    pub broker: Arc<str>,
    /// MQTT topic filter; set when the broker is the source.
    pub filter: Option<String>,
    /// Group that shares the subscription.
    pub shared: Option<String>,
    /// Source: QoS of the subscription. Destination: QoS of the publishes. Default 1.
    pub qos: u8,
    /// Every message is retained. Default false.
    pub retain: bool,
    /// How a weida requester gets its answer; set for pattern reply only.
    pub reply: Option<ReplyMode>,
}

/// MQTT as source or destination.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MqttEnd {
    /// Name of an MQTT listener.
    pub listen: Arc<str>,
    /// MQTT topic filter; set when MQTT is the source (the topic of a destination is `route.topic`).
    pub filter: Option<String>,
    /// Source: cap, default 1 (2 is not in this version). Destination: QoS of the copies, default 1.
    pub qos: u8,
    /// Destination: every message is retained. Default no.
    pub retain: bool,
    /// How a weida requester gets its answer; set for pattern reply only.
    pub reply: Option<ReplyMode>,
}

/// One entry of `where`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Condition {
    /// The content type is exactly this one.
    ContentType(String),
    /// The payload has at most this many bytes.
    MaxPayloadBytes(usize),
}

/// `set`: changes of metadata, in the order drop, then add.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Transform {
    /// Replaces the content type.
    pub content_type: Option<String>,
    /// Entries added; an entry of the same name is replaced.
    pub meta: Vec<(Box<str>, Box<str>)>,
    /// Names removed; a trailing `*` removes every name with that beginning.
    pub drop_meta: MetaNames,
}

/// `buffer`: bounds of the route's queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Buffer {
    /// Default 4096.
    pub messages: usize,
    /// Default 16 MiB; bytes, not counts, protect memory.
    pub bytes: usize,
}

/// `retry`: the backoff between retries.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Retry {
    /// First wait. Default 50 ms.
    pub backoff_min: Duration,
    /// Longest wait. Default 5 s.
    pub backoff_max: Duration,
}

/// `dead_letter`: what ends a message that can't be delivered.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DeadLetter {
    /// Where it goes.
    pub to: DeadLetterTo,
    /// Lost connections in a row that make a message a poison message. Default 16.
    pub max_attempts: u32,
    /// How much is kept.
    pub bounds: DeadLetterBounds,
}

/// How many dead letters one route keeps.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DeadLetterBounds {
    /// Default 10 000.
    pub max_messages: usize,
    /// Payload bytes. Default 64 MiB.
    pub max_bytes: u64,
    /// What happens to one more.
    pub on_full: OnFull,
}

/// What happens to a dead letter for which there is no room.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OnFull {
    /// Its route waits until an operator made room.
    Block,
    /// The message is refused to its sender, and the route continues.
    Refuse,
    /// The oldest one is removed and counted.
    DropOldest,
    /// The oldest dead letters of the topic that uses the most space are removed and counted.
    EvictLargestTopic,
}

/// Where a message ends that can't be delivered.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DeadLetterTo {
    /// The store, until an operator replays or discards it.
    Store,
    /// Nowhere: the route stands still, and the message stays at its source.
    Stop,
    /// Its source, which is told that nobody takes it.
    Broker,
    /// Nowhere: the source is told, the loss is counted.
    Discard,
    /// Another destination, over the route of the same name with [`DEAD_SUFFIX`]; the store where that one does not take it either.
    Route,
}

impl Default for Buffer {
    fn default() -> Self {
        Self {
            messages: 4096,
            bytes: 16 * 1024 * 1024,
        }
    }
}

impl Default for Retry {
    fn default() -> Self {
        Self {
            backoff_min: Duration::from_millis(50),
            backoff_max: Duration::from_secs(5),
        }
    }
}

impl Default for DeadLetter {
    fn default() -> Self {
        Self {
            to: DeadLetterTo::Discard,
            max_attempts: 16,
            bounds: DeadLetterBounds::default(),
        }
    }
}

impl Default for DeadLetterBounds {
    fn default() -> Self {
        Self {
            max_messages: 10_000,
            max_bytes: 64 << 20,
            on_full: OnFull::Block,
        }
    }
}
