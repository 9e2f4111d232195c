//! The capabilities of a route's sink.

use std::sync::Arc;
use std::time::Duration;

use super::{
    GraphNode, OwnPath, PayloadEncoder, Place, SinkPreview, SourceCaps, Support, TextTemplate,
    ValueKeys,
};
use crate::engine::Unroutable;
use crate::message::envelope::Deletions;
use crate::{Level, LossDescription, ReservedNames, TopicSyntax};

/// The capabilities and defaults of a route's sink, which is called the destination in diagnostics.
/// Apart from `handover` and `texts`, the fields are facts of this hop.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SinkCaps {
    /// Who takes the responsibility for a message, and how that is confirmed.
    pub handover: Handover,
    /// The syntax of the sink's topics.
    pub syntax: &'static TopicSyntax,
    /// The template for the outgoing topic, subject or routing key. `None` keeps the source's
    /// topic.
    pub template: Option<String>,
    /// The key of the `to` table that holds the template.
    pub template_key: &'static str,
    /// The name that the sink sends to, if that is not the topic. `{subject}` stands for the topic.
    pub node_template: Option<String>,
    /// The other templates that the sink renders, with [`render_text`](crate::Route::render_text). The
    /// gateway validates them, and computes their expressions before the payload is transformed.
    pub text_templates: Vec<TextTemplate>,
    /// The conversion that the sink applies to payloads. A [`Preview`](super::Preview) has its result.
    /// The route pins each message's arrival time, so that every attempt gives the same result.
    pub payload_encoder: Option<Arc<dyn PayloadEncoder>>,
    /// The sink's other changes to a message, for its [`Preview`](super::Preview).
    pub preview: Option<Arc<dyn SinkPreview>>,
    /// The expression that reads outcomes from a response: the key `outcome` of the `to` table, or
    /// its default.
    pub outcome_expression: Option<String>,
    /// The names and expressions in the key `columns` of the `to` table. The gateway compiles them
    /// into [`Route::column_evaluator`](crate::Route::column_evaluator).
    pub columns: Vec<(String, String)>,
    /// What a deletion means to the destination.
    pub deletions: Deletions,
    /// Set if the destination may keep one value for each key.
    pub value_keys: Option<Arc<dyn ValueKeys>>,
    /// How the messages spread over the destination.
    pub spread: Spread,
    /// The destination names that messages must not be mapped to.
    pub reserved: ReservedNames,
    /// What the destination replies to.
    pub replies: Replies,
    /// The default policy for a message without a subscriber. [`Unroutable::DeadLetter`] applies
    /// only to an at-least-once route.
    pub unroutable: Unroutable,
    /// The default of the route's `attempt_timeout` key.
    pub attempt_timeout: Duration,
    /// The default of the route's `max_in_flight` key, if the usual one does not suit the sink.
    pub max_in_flight: Option<usize>,
    /// How the sink keeps the order of a key.
    pub order: SinkOrder,
    /// Whether the destination receives the [identity headers](crate::message::identity) of each
    /// message.
    pub names_senders: Support,
    /// Whether a cycle of routes through this broker is a configuration error. Otherwise looping
    /// messages are dropped at run time.
    pub rejects_cycles: bool,
    /// The broker or endpoint that the sink writes to.
    pub node: GraphNode,
    /// Set if other routes can read that node without a connection.
    pub own_path: Option<OwnPath>,
    /// Where the sink writes, if its [`node`](Self::node) is a broker.
    pub place: Place,
    /// The address of a sink that has no `[[broker]]` or `[[listener]]` table.
    pub address: Option<String>,
    /// Whether the remote peers may legitimately take arbitrarily long. If so, one-way messages
    /// have no default timeout, and requests have a longer one.
    pub unbounded_peer_latency: bool,
    /// Set if the destination's applications expect an at-most-once message to be delivered soon or
    /// forgotten. The exceptions are messages with one of these headers, which it retains.
    pub forgets_unless: Option<&'static [&'static str]>,
    /// Whether a message that has arrived without an acknowledgement stays live data, although the
    /// destination could confirm it. Its applications do not expect such a message late or twice.
    pub expects_live_data: bool,
    /// The texts for display.
    pub texts: SinkTexts,
}

/// Who takes the responsibility for a message, and how that is confirmed.
///
/// The gateway replaces it as a whole if the message continues on another route: at a path that
/// routes read, and with `reply.to`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Handover {
    /// Who takes the message.
    pub receiver: Receiver,
    /// Whether every message is confirmed.
    pub reliable: Support,
    /// The level at which a message is confirmed.
    pub confirms: Level,
    /// The highest `ack_on` level that the sink supports, and the reason that diagnostics give for
    /// rejecting a higher one.
    pub max_ack: (Level, &'static str),
    /// Whether the route can spool messages for this sink to disk.
    pub spool: Support,
}

/// Who takes a message from a sink.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Receiver {
    /// A broker, a server or a client.
    Destination,
    /// A weida peer. The levels above `receipt` depend on the reports of its application.
    Peer,
    /// The gateway's store, which provides the levels above [`confirms`](Handover::confirms).
    Store,
    /// Like `Store`, with a queue for each site. The route [keeps all](crate::Keeps::All) messages,
    /// although the file does not ask for that.
    SiteQueues,
    /// The current subscribers, for which the sink does not wait. `ack_on` is always `sent`.
    Subscribers,
    /// Like `Subscribers`, and the sink takes or drops each message at once, so that the route never
    /// queues or retries one.
    InstantSubscribers,
    /// Like `Subscribers`, and the sink reports their topic filters to the route.
    KnownSubscribers,
    /// The routes that read a [published](OwnPath::Published) path. The gateway sets this.
    Readers {
        /// Whether the ACL may let a peer subscribe to the path too.
        has_peers: bool,
    },
}

/// How the messages of a sink spread over its destination.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Spread {
    /// The topic decides where a message goes.
    ByTopic,
    /// All messages go to one place, regardless of their topic.
    Fixed,
    /// Even one topic has partitions, so that it can take some keys while others wait.
    Partitioned,
}

/// What a destination replies to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Replies {
    /// Nothing: a request gets only a confirmation.
    Never,
    /// Requests.
    ToRequests,
    /// Requests, whose receipt it confirms first. The source can be acknowledged then, and the default
    /// `attempt_timeout` limits each attempt of an idempotent request.
    AfterReceipt,
    /// Also one-way messages, and the sink bounds the wait for that. See
    /// [`Completer::forwards_replies`](crate::Completer::forwards_replies).
    ToMessages,
}

/// How a sink keeps the order of a key without an explicit `ordering`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SinkOrder {
    /// It sends in order, but a message may be accepted after an earlier one was refused.
    Pipelined,
    /// It never delivers a message after it has refused an earlier one of its key.
    Strict,
    /// It keeps no order.
    Unordered,
}

/// The texts that describe a sink to operators.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SinkTexts {
    /// The status text, such as `not connected`, that the route shows until the adapter first
    /// reports a connection state. `None` if the adapter reports no connection state.
    pub initial_status: Option<&'static str>,
    /// The ways in which the sink can lose messages.
    pub losses: Vec<LossDescription>,
}

impl SinkCaps {
    /// Returns the defaults: a sink whose destination confirms the receipt of every message.
    #[must_use]
    pub const fn new(syntax: &'static TopicSyntax) -> Self {
        Self {
            handover: Handover::at(Level::Receipt, "the destination only confirms receipt"),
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
            value_keys: None,
            spread: Spread::ByTopic,
            reserved: ReservedNames::NONE,
            replies: Replies::ToRequests,
            unroutable: Unroutable::Retry,
            attempt_timeout: Duration::from_secs(2),
            max_in_flight: None,
            order: SinkOrder::Pipelined,
            names_senders: Support::Yes,
            rejects_cycles: false,
            node: GraphNode::Unknown,
            own_path: None,
            place: Place::Topic,
            address: None,
            unbounded_peer_latency: false,
            forgets_unless: None,
            expects_live_data: false,
            texts: SinkTexts {
                initial_status: None,
                losses: Vec::new(),
            },
        }
    }

    /// Returns whether `source` reads the [own path](OwnPath) to which this sink writes.
    #[must_use]
    pub fn is_read_by(&self, source: &SourceCaps) -> bool {
        self.own_path.is_some() && source.own_path.is_some() && self.node.is_same_node(&source.node)
    }

    /// Returns whether the destination is a [published](OwnPath::Published) path that routes read.
    #[must_use]
    pub const fn has_readers(&self) -> bool {
        matches!(self.handover.receiver, Receiver::Readers { .. })
    }
}

impl SinkTexts {
    /// Returns texts with this [`initial_status`](Self::initial_status), and without losses.
    #[must_use]
    pub const fn until_connected(status: &'static str) -> Self {
        Self {
            initial_status: Some(status),
            losses: Vec::new(),
        }
    }
}

impl Handover {
    /// Describes a destination that confirms every message at `level`. Diagnostics show `reason` for
    /// a higher one.
    #[must_use]
    pub const fn at(level: Level, reason: &'static str) -> Self {
        Self {
            receiver: Receiver::Destination,
            reliable: Support::Yes,
            confirms: level,
            max_ack: (level, reason),
            spool: Support::Yes,
        }
    }

    /// Describes a destination without confirmations. Diagnostics show `reason`.
    #[must_use]
    pub const fn unconfirmed(reason: &'static str) -> Self {
        Self {
            reliable: Support::No(reason),
            ..Self::at(Level::Sent, reason)
        }
    }

    /// Returns whether the sink copies each message to subscribers without waiting for them.
    #[must_use]
    pub const fn is_fan_out(&self) -> bool {
        matches!(
            self.receiver,
            Receiver::Subscribers | Receiver::InstantSubscribers | Receiver::KnownSubscribers
        )
    }

    /// Returns whether the sink writes messages to the gateway's store.
    #[must_use]
    pub const fn is_to_store(&self) -> bool {
        matches!(self.receiver, Receiver::Store | Receiver::SiteQueues)
    }

    /// Returns whether the levels above `receipt` depend on a peer's reports.
    #[must_use]
    pub const fn is_to_peer(&self) -> bool {
        matches!(self.receiver, Receiver::Peer)
    }

    /// Returns whether the sink takes or drops each message at once.
    #[must_use]
    pub const fn is_instant(&self) -> bool {
        matches!(self.receiver, Receiver::InstantSubscribers)
    }
}
