//! Capabilities that an adapter declares for its brokers, listeners and route ends.
//!
//! The gateway derives a route's guarantee and defaults from this data alone.

use std::path::PathBuf;
use std::time::Duration;

use crate::auth::PrincipalKind;
use crate::config::Bind;
use crate::engine::Unroutable;
use crate::{Level, NamedLoss, ReservedNames, TopicSyntax};

/// Whether an end has a capability.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Support {
    /// The capability is supported.
    Yes,
    /// The capability is not supported. Diagnostics show the reason, such as
    /// `QoS 0 has no acknowledgements`.
    No(&'static str),
}

impl Support {
    /// Returns whether the end has the capability.
    #[must_use]
    pub const fn is_yes(self) -> bool {
        matches!(self, Self::Yes)
    }

    /// Returns why the end lacks the capability.
    #[must_use]
    pub const fn reason(self) -> Option<&'static str> {
        match self {
            Self::Yes => None,
            Self::No(reason) => Some(reason),
        }
    }
}

/// The message exchange pattern of a route end. A route carries requests if one end requires them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Exchange {
    /// Only messages without a reply.
    OneWay,
    /// Only requests.
    Request,
    /// Either pattern, as required by the other end.
    Either,
}

/// A node of the route graph: one route can read there what another wrote.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum GraphNode {
    /// The broker of this name.
    Broker(String),
    /// An endpoint inside this gateway. Its name starts with the protocol.
    Local(String),
    /// An endpoint that no other route is known to use.
    Unknown,
}

impl GraphNode {
    /// Returns whether both are the same known node.
    #[must_use]
    pub fn is(&self, other: &Self) -> bool {
        *self != Self::Unknown && self == other
    }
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

/// Whether a source's broker has dead-lettering of its own.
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
    /// Reject the message to its sender and continue.
    Refuse,
    /// Remove the oldest dead letter.
    DropOldest,
    /// Remove the oldest dead letters of the topic that uses the most space.
    EvictLargestTopic,
}

/// Whether an end can stream large bodies. See `docs/decisions/0045-streamed-bodies.md`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Streaming {
    /// The end needs whole messages.
    No,
    /// The end streams if the other end requests it.
    Supported,
    /// The end requests streaming for bodies above this many bytes.
    Above(usize),
}

/// The description of a route's source.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SourceCaps {
    /// The syntax of its topics.
    pub syntax: &'static TopicSyntax,
    /// Its topic filters, whose wildcards a template can use. Empty if it has none.
    pub filters: Vec<String>,
    /// The prefixes that it subscribes to, for a protocol without wildcards. Empty means all.
    pub prefixes: Vec<String>,
    /// Whether the sender waits for an acknowledgement.
    pub acks: Support,
    /// Whether an unacknowledged message is redelivered after a reconnect.
    pub redelivers: Support,
    /// Whether a message can stay at the source while the route is full.
    pub backpressure: bool,
    /// Whether it keeps each message until a consumer has acknowledged it.
    pub is_queue: bool,
    /// Whether that queue only backs a subscription, so that it keeps no messages without a
    /// consumer.
    pub is_temporary: bool,
    /// Whether its messages are fan-out copies that must be forwarded immediately, so that `ack_on`
    /// is always `sent`.
    pub fan_out: bool,
    /// Whether a message that stops the route can stay at the source, given that it
    /// [`acks`](Self::acks).
    pub can_hold: bool,
    /// The handling of a message that a full route rejects.
    pub rejections: Rejections,
    /// Whether its broker has dead-lettering of its own.
    pub native_dead_letters: NativeDeadLetters,
    /// The default for a full dead-letter queue.
    pub dead_letter_overflow: DeadLetterOverflow,
    /// Whether messages carry the sender's login, for `{user}`.
    pub has_logins: bool,
    /// The case in which messages arrive out of order, such as `across the members of a group`.
    pub unordered: Option<&'static str>,
    /// The default size of the route's buffer, in messages and bytes.
    pub buffer: (usize, usize),
    /// The exchange that it is bound to, where topics are only unique within one.
    pub namespace: Option<Box<str>>,
    /// The header that names the exchange to which a message was published.
    pub namespace_header: Option<&'static str>,
    /// The node that it reads from.
    pub node: GraphNode,
    /// The address to show for an end that names no table.
    pub address: Option<String>,
    /// The route's status until the adapter reports a connection state. `None` if it never does.
    pub until_connected: Option<&'static str>,
    /// Whether peers may take arbitrarily long, so that one-way messages have no default timeout.
    pub slow_peers: bool,
    /// Whether it can stream large bodies.
    pub streaming: Streaming,
    /// The ways in which this end can lose messages, for display.
    pub losses: Vec<NamedLoss>,
}

impl SourceCaps {
    /// Describes a source that waits for acknowledgements, redelivers and applies backpressure.
    #[must_use]
    pub const fn new(syntax: &'static TopicSyntax) -> Self {
        Self {
            syntax,
            filters: Vec::new(),
            prefixes: Vec::new(),
            acks: Support::Yes,
            redelivers: Support::Yes,
            backpressure: true,
            is_queue: false,
            is_temporary: false,
            fan_out: false,
            can_hold: true,
            rejections: Rejections::Reported,
            native_dead_letters: NativeDeadLetters::No,
            dead_letter_overflow: DeadLetterOverflow::Refuse,
            has_logins: false,
            unordered: None,
            buffer: (4096, 16 << 20),
            namespace: None,
            namespace_header: None,
            node: GraphNode::Unknown,
            address: None,
            until_connected: None,
            slow_peers: false,
            streaming: Streaming::No,
            losses: Vec::new(),
        }
    }
}

/// The description of a route's destination.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SinkCaps {
    /// The syntax of its topics.
    pub syntax: &'static TopicSyntax,
    /// The template for a message's name. `None` keeps the source's topic.
    pub template: Option<String>,
    /// The key of the `to` table that holds the template.
    pub template_key: &'static str,
    /// Whether all messages go to one destination, regardless of their topic.
    pub fixed_destination: bool,
    /// The destination names that messages must not be mapped to.
    pub reserved: ReservedNames,
    /// The longest topic in bytes, if the route must enforce one.
    pub max_topic_bytes: Option<usize>,
    /// Whether it confirms every message.
    pub reliable: Support,
    /// The level of that confirmation.
    pub confirms: Level,
    /// The highest `ack_on`, and why there is none above it.
    pub max_ack: (Level, &'static str),
    /// Whether levels above [`confirms`](Self::confirms) come from the gateway's store.
    pub acks_from_store: bool,
    /// Whether levels above `receipt` are reports from the peer's application.
    pub peer_reports: bool,
    /// Whether a request gets only a confirmation, and no reply.
    pub ack_only: bool,
    /// Whether a request can be acknowledged before its reply arrives.
    pub acks_before_reply: bool,
    /// Whether it copies messages to its current subscribers, so that `ack_on` is always `sent`.
    pub fan_out: bool,
    /// Whether it completes every message at once, so that nothing queues or is retried.
    pub immediate: bool,
    /// Whether messages for it can wait on disk.
    pub spool: Support,
    /// The default for a message without a subscriber. [`Unroutable::DeadLetter`] applies only to
    /// an at-least-once route.
    pub unroutable: Unroutable,
    /// The default of `attempt_timeout`.
    pub attempt_timeout: Duration,
    /// Whether that default also ends one attempt of an idempotent request.
    pub limits_attempts: bool,
    /// Whether it reports its subscribers' topic filters to the route.
    pub reports_interest: bool,
    /// Whether loop detection recognises a message that re-enters the gateway from it.
    pub loop_marks: Support,
    /// Whether a cycle of routes through this broker is an error, instead of being cut at run time.
    pub rejects_cycles: bool,
    /// The exchange that it publishes to, where topics are only unique within one.
    pub namespace: Option<Box<str>>,
    /// The node that it writes to.
    pub node: GraphNode,
    /// The address to show for an end that names no table.
    pub address: Option<String>,
    /// The route's status until the adapter reports a connection state. `None` if it never does.
    pub until_connected: Option<&'static str>,
    /// Whether peers may take arbitrarily long, so that one-way messages have no default timeout.
    pub slow_peers: bool,
    /// Whether it can stream large bodies.
    pub streaming: Streaming,
    /// The ways in which this end can lose messages, for display.
    pub losses: Vec<NamedLoss>,
}

impl SinkCaps {
    /// Describes a sink that confirms the receipt of every message.
    #[must_use]
    pub const fn new(syntax: &'static TopicSyntax) -> Self {
        Self {
            syntax,
            template: None,
            template_key: "topic",
            fixed_destination: false,
            reserved: ReservedNames::NONE,
            max_topic_bytes: None,
            reliable: Support::Yes,
            confirms: Level::Receipt,
            max_ack: (Level::Receipt, "the destination only confirms receipt"),
            acks_from_store: false,
            peer_reports: false,
            ack_only: false,
            acks_before_reply: false,
            fan_out: false,
            immediate: false,
            spool: Support::Yes,
            unroutable: Unroutable::Retry,
            attempt_timeout: Duration::from_secs(2),
            limits_attempts: false,
            reports_interest: false,
            loop_marks: Support::Yes,
            rejects_cycles: false,
            namespace: None,
            node: GraphNode::Unknown,
            address: None,
            until_connected: None,
            slow_peers: false,
            streaming: Streaming::No,
            losses: Vec::new(),
        }
    }

    /// Describes a sink that confirms nothing, for the given reason.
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

/// The filters with which a source receives what a sink sends.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Subscriptions {
    /// The filters, in the source's syntax. An empty one matches everything.
    pub filters: Vec<String>,
    /// Whether the broker may have bindings that the configuration does not show.
    pub may_read_more: bool,
}

impl Subscriptions {
    /// Returns the filters of `source` itself.
    #[must_use]
    pub fn of(source: &SourceCaps) -> Self {
        let mut filters = source.filters.clone();
        if filters.is_empty() {
            filters.push(String::new());
        }
        Self {
            filters,
            may_read_more: false,
        }
    }
}

/// The description of one `[[broker]]` or `[[listener]]` table.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct InstanceCaps {
    /// The addresses that it binds.
    pub addresses: Vec<Bind>,
    /// Whether those are UDP addresses.
    pub is_udp: bool,
    /// Files besides those of `tls` whose changes the gateway watches.
    pub files: Vec<PathBuf>,
    /// The kinds of principals that can log in.
    pub principals: Vec<PrincipalKind>,
    /// The default of `max_sessions`. `None` if the listener has no such limit.
    pub default_max_sessions: Option<usize>,
}
