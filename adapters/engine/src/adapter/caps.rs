//! Capabilities that an adapter declares for its brokers and listeners, and for each route's source
//! and sink (the two *ends* of a route).
//!
//! The gateway uses only this data to validate a route's configuration and to derive its delivery
//! guarantee and defaults. Configuration keys such as `ack_on` and `overflow` are explained in
//! `docs/guides/delivery.md`.

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use crate::access::auth::PrincipalKind;
use crate::config::Bind;
use crate::engine::Unroutable;
use crate::message::envelope::Deletions;
use crate::{Envelope, Level, LossDescription, NameRejected, ReservedNames, Route, TopicSyntax};

/// Whether a source or sink has a capability.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Support {
    /// The capability is supported.
    Yes,
    /// The capability is not supported. Diagnostics show the reason, such as
    /// `QoS 0 has no acknowledgements`.
    No(&'static str),
}

impl Support {
    /// Returns whether the capability is supported.
    #[must_use]
    pub const fn is_yes(self) -> bool {
        matches!(self, Self::Yes)
    }

    /// Returns why the capability is not supported, or `None` if it is.
    #[must_use]
    pub const fn reason(self) -> Option<&'static str> {
        match self {
            Self::Yes => None,
            Self::No(reason) => Some(reason),
        }
    }
}

/// The message exchange pattern of a source or sink. A route carries requests if its source or its
/// sink requires them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Exchange {
    /// Only messages without a reply.
    OneWay,
    /// Only requests.
    Request,
    /// Either pattern. The other end of the route decides.
    Either,
    /// One-way messages over a socket that both sends and receives. A route between two such ends
    /// gets a second route for the opposite direction.
    Duplex {
        /// Whether the end uses requests instead, if the other end supports them.
        requests: bool,
    },
}

/// A broker or endpoint in the graph that loop detection builds from all routes.
///
/// If one route's sink and another route's source have the same node, the second route may receive
/// the messages that the first one sends.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum GraphNode {
    /// The broker of this name.
    Broker(String),
    /// An endpoint inside this gateway. Its name starts with the protocol.
    Local(String),
    /// An endpoint that no other route is known to use.
    Unknown,
}

impl GraphNode {
    /// Returns whether `self` and `other` are the same node. `Unknown` matches no node, not even
    /// itself.
    #[must_use]
    pub fn is_same_node(&self, other: &Self) -> bool {
        *self != Self::Unknown && self == other
    }
}

/// The kind of a path of this gateway's own runtime, at which routes meet without a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OwnPath {
    /// Each reader gets every message, and the writer waits until all of them have released it.
    Published,
    /// The messages wait in a queue or in durable subscriptions.
    Queue,
}

/// The name of the place at a broker to which a sink writes a message, or from which a source has
/// read it.
///
/// A message that is read at another place than it was written to is derived from it, and is no
/// echo. So a source and a sink must give the same name to an unchanged message, or use different
/// variants. `Topic` and `TopicHeader` count as one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Place {
    /// The configuration does not show the place.
    Unknown,
    /// The message's topic, in its exchange if the protocol has exchanges.
    Topic,
    /// The topic in this header, for a source that can give a message another one.
    TopicHeader(&'static str),
    /// The queue or bucket of this name.
    Node(Box<str>),
}

/// How a source handles a message that the route rejects because it is full.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Rejections {
    /// The rejection is reported to the sender.
    Reported,
    /// The message is lost, so `overflow = "reject"` needs an at-most-once route.
    Lost,
    /// The protocol cannot reject a message.
    Unsupported,
}

/// Whether a source's broker has built-in dead-lettering, such as a RabbitMQ dead-letter exchange.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NativeDeadLetters {
    /// The broker has no dead-lettering.
    No,
    /// The broker discards rejected messages unless configured otherwise, which the gateway cannot
    /// verify.
    Unverified,
    /// The broker keeps or reports rejected messages.
    Yes,
}

/// The policy for a full dead-letter queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DeadLetterOverflow {
    /// Block the route until an operator frees space.
    Block,
    /// Reject the undeliverable message at the source, and continue with the next one.
    Refuse,
    /// Remove the oldest dead letter.
    DropOldest,
    /// Remove the oldest dead letters of the topic that uses the most space.
    EvictLargestTopic,
}

/// The capabilities and defaults of a route's source.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SourceCaps {
    /// The syntax of the source's topics.
    pub syntax: &'static TopicSyntax,
    /// The source's topic filters. Templates can refer to the text that their wildcards match.
    /// Empty if the source has no filters.
    pub filters: Vec<String>,
    /// The topic prefixes that the source subscribes to, for a protocol without wildcards. Empty
    /// means all topics.
    pub prefixes: Vec<String>,
    /// Whether the topics are the paths of requests, whose trailing `/` an HTTP destination keeps.
    pub topics_are_paths: bool,
    /// If the source drops [credentials](crate::HeaderNames::is_credential), the headers that it
    /// keeps nevertheless.
    pub kept_credentials: Option<Vec<String>>,
    /// A header that the source verifies, and then treats as a credential.
    pub signature_header: Option<String>,
    /// What a sender gets during an outage, if the source returns the messages that are not spooled.
    pub outage_note: Option<&'static str>,
    /// The period of the timer, if all messages of the source are its ticks.
    pub tick_period: Option<Duration>,
    /// Whether the sender waits for an acknowledgement.
    pub acks: Support,
    /// Whether messages must be acknowledged in the order of their arrival. The route then spools a
    /// message that later ones have passed, so that the source keeps sending.
    pub acks_in_order: bool,
    /// Whether the sender soon discards messages, or stops sending on all its topics, if it gets no
    /// acknowledgements. A route from such a source spools by default.
    pub needs_prompt_acks: bool,
    /// The name of the header that carries a message's loop marks, for logs.
    pub loop_header: &'static str,
    /// Whether an unacknowledged message is redelivered after a reconnect.
    pub redelivers: Support,
    /// Whether the source can pause receiving while the route is full, without losing messages.
    pub backpressure: bool,
    /// Whether it pauses only briefly for messages without an acknowledgement, and then drops those
    /// of the route that is full.
    pub pauses_briefly: bool,
    /// Whether the source is a queue, which keeps each message until a consumer has acknowledged
    /// it.
    pub is_queue: bool,
    /// Whether the queue exists only for the gateway's subscription, so that it collects no
    /// messages while the gateway is disconnected.
    pub is_temporary: bool,
    /// Tells the operator about a subscription that the broker keeps after the route is removed.
    /// `check` prints it, unless the route holds none because it accepts loss or carries requests.
    pub subscription_note: Option<&'static str>,
    /// Whether the source is a pub/sub subscription whose publisher does not wait for subscribers.
    /// If so, `ack_on` is always `sent`.
    pub fan_out: bool,
    /// Whether the source can keep an undeliverable message unacknowledged for as long as that
    /// message blocks the route. Applies only if [`acks`](Self::acks) is supported.
    pub can_retain_undeliverable: bool,
    /// The handling of a message that a full route rejects.
    pub rejections: Rejections,
    /// Whether the source's broker has built-in dead-lettering.
    pub native_dead_letters: NativeDeadLetters,
    /// The default policy for a full dead-letter queue.
    pub dead_letter_overflow: DeadLetterOverflow,
    /// Whether messages carry the sender's user name, which the `{user}` template placeholder
    /// needs.
    pub has_user_names: bool,
    /// Whether messages come from weida peers, which the `{peer}` placeholder needs.
    pub has_peer_names: bool,
    /// The unit in which messages keep their order, unless the route sets `ordering_key`.
    pub ordering_unit: &'static str,
    /// Describes when messages can arrive out of order, such as `across the members of a group`.
    /// `None` if they always arrive in order.
    pub out_of_order_reason: Option<&'static str>,
    /// The default size of the route's buffer, in messages and bytes.
    pub buffer: (usize, usize),
    /// How the source bounds what it reads ahead of the route.
    pub read_ahead: ReadAhead,
    /// The unit that the source has to read whole even if it exceeds the route's share of the
    /// memory, such as `Kafka batch`.
    pub reads_whole: Option<&'static str>,
    /// The AMQP exchange that the source is bound to. The same topic in another exchange is a
    /// different topic. `None` for protocols without exchanges.
    pub namespace: Option<Box<str>>,
    /// The header that names the exchange to which a message was published.
    pub namespace_header: Option<&'static str>,
    /// The default of the route's `reply_prefix`. Empty if the protocol has no convention.
    pub reply_prefixes: Vec<String>,
    /// The broker or endpoint that the source reads from.
    pub node: GraphNode,
    /// Set if the source reads what other routes write to that node.
    pub own_path: Option<OwnPath>,
    /// The address to display for a source that is configured by address, without a `[[broker]]` or
    /// `[[listener]]` table.
    pub address: Option<String>,
    /// The status text, such as `not connected`, that the route shows until the adapter first
    /// reports a connection state. `None` if the adapter reports no connection state.
    pub initial_status: Option<&'static str>,
    /// Whether the remote peers may legitimately take arbitrarily long. If so, one-way messages
    /// have no default timeout, and requests have a longer one.
    pub unbounded_peer_latency: bool,
    /// Where the source reads, if its [`node`](Self::node) is a broker.
    pub place: Place,
    /// Whether the broker divides the messages among all readers that name this source.
    pub readers_compete: bool,
    /// The ways in which the source can lose messages. They are only displayed to the operator.
    pub losses: Vec<LossDescription>,
}

impl SourceCaps {
    /// Returns the defaults: a source that has acknowledgements, redelivery and backpressure.
    #[must_use]
    pub const fn new(syntax: &'static TopicSyntax) -> Self {
        Self {
            syntax,
            filters: Vec::new(),
            prefixes: Vec::new(),
            topics_are_paths: false,
            kept_credentials: None,
            signature_header: None,
            outage_note: None,
            tick_period: None,
            acks: Support::Yes,
            acks_in_order: false,
            needs_prompt_acks: false,
            loop_header: "weida-via",
            redelivers: Support::Yes,
            backpressure: true,
            pauses_briefly: false,
            is_queue: false,
            is_temporary: false,
            subscription_note: None,
            fan_out: false,
            can_retain_undeliverable: true,
            rejections: Rejections::Reported,
            native_dead_letters: NativeDeadLetters::No,
            dead_letter_overflow: DeadLetterOverflow::Refuse,
            has_user_names: false,
            has_peer_names: false,
            ordering_unit: "topic",
            out_of_order_reason: None,
            buffer: (4096, 16 << 20),
            read_ahead: ReadAhead::Bytes,
            reads_whole: None,
            namespace: None,
            namespace_header: None,
            reply_prefixes: Vec::new(),
            node: GraphNode::Unknown,
            own_path: None,
            address: None,
            initial_status: None,
            unbounded_peer_latency: false,
            place: Place::Topic,
            readers_compete: false,
            losses: Vec::new(),
        }
    }
}

/// A template of a sink for text that is not a name, in the syntax
/// [`TEXT`](crate::message::names::TEXT).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TextTemplate {
    /// The key of the `to` table that holds the template.
    pub key: &'static str,
    /// The template.
    pub text: String,
    /// Whether the result tells which series a message belongs to, as a tag does. `report` tracks
    /// each series separately.
    pub names_series: bool,
}

/// Converts payloads to the format of a destination.
pub trait PayloadEncoder: Send + Sync + fmt::Debug {
    /// Returns what the sink sends for a message, or `None` if the message has nothing to send.
    ///
    /// # Errors
    /// Fails if the format cannot hold the message.
    fn encode(&self, route: &Route, envelope: &Envelope) -> Result<Option<Bytes>, NameRejected>;
}

/// All encoders compare equal, because the sink's configuration determines its encoder.
impl PartialEq for dyn PayloadEncoder {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for dyn PayloadEncoder {}

/// What a destination gets for one message, as `tap` and `routes test` show it. It has neither the
/// login nor the headers that the gateway adds for itself.
#[derive(Debug, Clone)]
pub struct Preview {
    /// The topic, subject, routing key or path.
    pub name: String,
    /// The request that carries the message, such as a method and a URL. It is shown instead of the
    /// name, and has `***` for what may be a secret.
    pub request: Option<String>,
    /// The content type.
    pub content_type: Option<String>,
    /// The names and values of the headers.
    pub headers: Vec<(String, String)>,
    /// The payload, after the sink's [`PayloadEncoder`].
    pub payload: Bytes,
}

/// Describes how a sink changes messages, apart from its [`PayloadEncoder`].
pub trait SinkPreview: Send + Sync + fmt::Debug {
    /// Changes `preview`, which holds the message as the route passes it to the sink.
    ///
    /// # Errors
    /// Fails if the sink would reject the message.
    fn apply(
        &self,
        route: &Route,
        envelope: &Envelope,
        preview: &mut Preview,
    ) -> Result<(), NameRejected>;
}

/// All previews compare equal, because the sink's configuration determines its preview.
impl PartialEq for dyn SinkPreview {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for dyn SinkPreview {}

/// The capabilities and defaults of a route's sink, which is called the destination in diagnostics.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SinkCaps {
    /// The syntax of the sink's topics.
    pub syntax: &'static TopicSyntax,
    /// The template for the outgoing topic, subject or routing key. `None` keeps the source's
    /// topic.
    pub template: Option<String>,
    /// The key of the `to` table that holds the template.
    pub template_key: &'static str,
    /// The name that the sink sends to, if that is not the topic. `{subject}` stands for the topic.
    pub node_template: Option<String>,
    /// The other templates that the sink renders, with [`Route::render_text`]. The gateway
    /// validates them, and computes their expressions before the payload is transformed.
    pub text_templates: Vec<TextTemplate>,
    /// The conversion that the sink applies to payloads. A [`Preview`] has its result. The route
    /// pins each message's arrival time, so that every attempt gives the same result.
    pub payload_encoder: Option<Arc<dyn PayloadEncoder>>,
    /// The sink's other changes to a message, for its [`Preview`].
    pub preview: Option<Arc<dyn SinkPreview>>,
    /// The expression that reads outcomes from a response: the key `outcome` of the `to` table, or
    /// its default.
    pub outcome_expression: Option<String>,
    /// The names and expressions in the key `columns` of the `to` table. The gateway compiles them
    /// into [`Route::column_evaluator`].
    pub columns: Vec<(String, String)>,
    /// What a deletion means to the destination.
    pub deletions: Deletions,
    /// Whether all messages go to one destination, regardless of their topic.
    pub fixed_destination: bool,
    /// The destination names that messages must not be mapped to.
    pub reserved: ReservedNames,
    /// Whether the destination confirms every message.
    pub reliable: Support,
    /// The level at which the destination confirms a message.
    pub confirms: Level,
    /// The highest `ack_on` level that the sink supports, and the reason that diagnostics give for
    /// rejecting a higher one.
    pub max_ack: (Level, &'static str),
    /// Whether the sink provides the levels above [`confirms`](Self::confirms) by writing the
    /// message to the gateway's store.
    pub acks_from_store: bool,
    /// Whether the route keeps the messages that have arrived without an acknowledgement, although
    /// the file does not ask for that.
    pub keeps_received: bool,
    /// Whether the levels above `receipt` depend on the remote application reporting its progress.
    pub peer_reports: bool,
    /// Whether a request gets only a confirmation, and no reply.
    pub ack_only: bool,
    /// Whether a request can be acknowledged to the source before its reply arrives.
    pub acks_before_reply: bool,
    /// Whether the sink can report the reply to a one-way message, and bounds the wait for it. See
    /// [`Completer::forwards_replies`](crate::Completer::forwards_replies).
    pub replies_to_messages: bool,
    /// Whether the sink copies each message to its current subscribers without waiting for them. If
    /// so, `ack_on` is always `sent`.
    pub fan_out: bool,
    /// Whether the sink accepts or drops every message immediately, so that the route never queues
    /// or retries one.
    pub completes_immediately: bool,
    /// Whether the route can spool messages for this sink to disk.
    pub spool: Support,
    /// The default policy for a message without a subscriber. [`Unroutable::DeadLetter`] applies
    /// only to an at-least-once route.
    pub unroutable: Unroutable,
    /// The default of the route's `attempt_timeout` key.
    pub attempt_timeout: Duration,
    /// Whether the default `attempt_timeout` also limits each attempt of an idempotent request.
    /// Otherwise such attempts are limited only if the route sets `attempt_timeout` explicitly.
    pub times_out_request_attempts: bool,
    /// Whether the sink keeps each key's order without an explicit `ordering`.
    pub keeps_order: bool,
    /// Whether the sink reports its subscribers' topic filters to the route.
    pub reports_interest: bool,
    /// Whether the destination receives the [identity headers](crate::message::identity) of each
    /// message.
    pub names_senders: Support,
    /// Whether a cycle of routes through this broker is a configuration error. Otherwise looping
    /// messages are dropped at run time.
    pub rejects_cycles: bool,
    /// The AMQP exchange that the sink publishes to. The same topic in another exchange is a
    /// different topic. `None` for protocols without exchanges.
    pub namespace: Option<Box<str>>,
    /// The broker or endpoint that the sink writes to.
    pub node: GraphNode,
    /// Set if other routes can read that node without a connection.
    pub own_path: Option<OwnPath>,
    /// Whether the node is a [published](OwnPath::Published) path that routes read. The gateway sets
    /// this, not the adapter.
    pub has_readers: bool,
    /// Whether the ACL may let a peer subscribe to that path. The gateway sets this too.
    pub has_peers: bool,
    /// Where the sink writes, if its [`node`](Self::node) is a broker.
    pub place: Place,
    /// The address to display for a sink that is configured by address, without a `[[broker]]` or
    /// `[[listener]]` table.
    pub address: Option<String>,
    /// The status text, such as `not connected`, that the route shows until the adapter first
    /// reports a connection state. `None` if the adapter reports no connection state.
    pub initial_status: Option<&'static str>,
    /// Whether the remote peers may legitimately take arbitrarily long. If so, one-way messages
    /// have no default timeout, and requests have a longer one.
    pub unbounded_peer_latency: bool,
    /// Set if the destination's applications expect an at-most-once message to be delivered soon or
    /// forgotten. The exceptions are messages with one of these headers, which it retains.
    pub forgets_unless: Option<&'static [&'static str]>,
    /// See [`RouteSettings::refuses_in_order`](crate::engine::RouteSettings::refuses_in_order).
    pub refuses_in_order: bool,
    /// Whether one topic has partitions, so that it can take some keys while others wait.
    pub is_partitioned: bool,
    /// The ways in which the sink can lose messages. They are only displayed to the operator.
    pub losses: Vec<LossDescription>,
}

impl SinkCaps {
    /// Returns the defaults: a sink whose destination confirms the receipt of every message.
    #[must_use]
    pub const fn new(syntax: &'static TopicSyntax) -> Self {
        Self {
            syntax,
            template: None,
            template_key: "topic",
            node_template: None,
            text_templates: Vec::new(),
            payload_encoder: None,
            preview: None,
            outcome_expression: None,
            columns: Vec::new(),
            deletions: Deletions::EmptyMessage,
            fixed_destination: false,
            reserved: ReservedNames::NONE,
            reliable: Support::Yes,
            confirms: Level::Receipt,
            max_ack: (Level::Receipt, "the destination only confirms receipt"),
            acks_from_store: false,
            keeps_received: false,
            peer_reports: false,
            ack_only: false,
            acks_before_reply: false,
            replies_to_messages: false,
            fan_out: false,
            completes_immediately: false,
            spool: Support::Yes,
            unroutable: Unroutable::Retry,
            attempt_timeout: Duration::from_secs(2),
            times_out_request_attempts: false,
            keeps_order: true,
            reports_interest: false,
            names_senders: Support::Yes,
            rejects_cycles: false,
            namespace: None,
            node: GraphNode::Unknown,
            own_path: None,
            has_readers: false,
            has_peers: false,
            place: Place::Topic,
            address: None,
            initial_status: None,
            unbounded_peer_latency: false,
            forgets_unless: None,
            refuses_in_order: false,
            is_partitioned: false,
            losses: Vec::new(),
        }
    }

    /// Returns whether `source` reads the [own path](OwnPath) to which this sink writes.
    #[must_use]
    pub fn is_read_by(&self, source: &SourceCaps) -> bool {
        self.own_path.is_some()
            && self.own_path == source.own_path
            && self.node.is_same_node(&source.node)
    }

    /// Returns the defaults for a sink without confirmations. Diagnostics show `reason`.
    #[must_use]
    pub fn unconfirmed(syntax: &'static TopicSyntax, reason: &'static str) -> Self {
        Self {
            reliable: Support::No(reason),
            confirms: Level::Sent,
            max_ack: (Level::Sent, reason),
            ..Self::new(syntax)
        }
    }
}

/// The topic filters that decide which of a sink's messages a source at the same broker receives.
/// Loop detection uses them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Subscriptions {
    /// The filters, in the source's topic syntax. An empty string matches every topic.
    pub filters: Vec<String>,
    /// Whether the broker may have bindings that the configuration does not show, so that the
    /// source may also receive topics that `filters` does not match.
    pub may_have_other_bindings: bool,
}

impl Subscriptions {
    /// Returns the configured filters of `source`, or a match-all filter if it has none.
    #[must_use]
    pub fn of(source: &SourceCaps) -> Self {
        let mut filters = source.filters.clone();
        if filters.is_empty() {
            filters.push(String::new());
        }
        Self {
            filters,
            may_have_other_bindings: false,
        }
    }
}

/// The properties of one configured `[[broker]]` or `[[listener]]`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct InstanceCaps {
    /// The addresses that a listener binds.
    pub addresses: Vec<Bind>,
    /// Whether `addresses` are UDP addresses.
    pub is_udp: bool,
    /// The files that the gateway watches for changes, in addition to the TLS files.
    pub files: Vec<PathBuf>,
    /// The kinds of principals that can log in.
    pub principals: Vec<PrincipalKind>,
    /// The default of `max_sessions`. `None` if the listener has no such limit.
    pub default_max_sessions: Option<usize>,
    /// The default of a listener's `max_message_bytes` unless the file sets one in `[limits]`.
    pub default_max_message_bytes: Option<usize>,
}

/// What a source reads ahead of its route. Every source stops at
/// [`window_bytes`](crate::engine::RouteSettings::window_bytes), which the memory budget may lower.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReadAhead {
    /// As much as the route's buffer. The source does not read messages above the size limit.
    Bytes,
    /// Like `Bytes`, but the source reads messages up to
    /// [`max_read_bytes`](crate::engine::RouteSettings::max_read_bytes). It cannot leave a larger
    /// one at the broker, nor stop reading, because routes share its connection.
    BytesWithinShare,
    /// Like `Bytes`, but the source reads messages up to
    /// [`max_read_bytes`](crate::engine::RouteSettings::max_read_bytes), and skips larger ones.
    BytesOfAnySize,
    /// Like `BytesOfAnySize`, but the source asks its broker for this many messages.
    Messages(usize),
    /// Like `Messages`, with the route's `max_in_flight`. Only the broker limits the size of one.
    MaxInFlight,
}
