//! The capabilities of a route's source.

use super::{GraphNode, Origin, OwnPath, Place};
use crate::{LossDescription, TopicSyntax};

/// The capabilities and defaults of a route's source. Apart from `origin` and `texts`, the fields are
/// facts of this hop, which end at the route's destination.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SourceCaps {
    /// The facts that travel with the messages.
    pub origin: Origin,
    /// The topics that the source reads.
    pub topics: SourceTopics,
    /// What happens to a message that the route rejects.
    pub rejections: Rejections,
    /// How the source bounds what it reads ahead of the route.
    pub read_ahead: ReadAhead,
    /// The default of the route's `reply_prefix`. Empty if the protocol has no convention.
    pub reply_prefixes: Vec<String>,
    /// The broker or endpoint that the source reads from.
    pub node: GraphNode,
    /// Set if the source reads what other routes write to that node.
    pub own_path: Option<OwnPath>,
    /// Where the source reads, if its [`node`](Self::node) is a broker.
    pub place: Place,
    /// The address of a source that has no `[[broker]]` or `[[listener]]` table.
    pub address: Option<String>,
    /// Whether the broker divides the messages among all readers that name this source.
    pub readers_compete: bool,
    /// The texts for display.
    pub texts: SourceTexts,
}

/// The topics that a source reads. The replies to its messages have them too.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SourceTopics {
    /// The syntax of the source's topics.
    pub syntax: &'static TopicSyntax,
    /// The source's topic filters. Templates can refer to the text that their wildcards match.
    /// Empty if the source has no filters.
    pub filters: Vec<String>,
    /// The topic prefixes that the source subscribes to, for a protocol without wildcards. Empty
    /// means all topics.
    pub prefixes: Vec<String>,
}

/// The texts that describe a source to operators.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SourceTexts {
    /// The status text, such as `not connected`, that the route shows until the adapter first
    /// reports a connection state. `None` if the adapter reports no connection state.
    pub initial_status: Option<&'static str>,
    /// The name of the header that carries a message's loop marks, for logs.
    pub loop_header: &'static str,
    /// What a sender gets during an outage, if the source returns the messages that are not spooled.
    pub outage_note: Option<&'static str>,
    /// Tells the operator about a subscription that the broker keeps after the route is removed.
    /// `check` prints it, unless the route holds none because it accepts loss or carries requests.
    pub subscription_note: Option<&'static str>,
    /// The unit that the source has to read whole even if it exceeds the route's share of the
    /// memory, such as `Kafka batch`.
    pub reads_whole: Option<&'static str>,
    /// The ways in which the source can lose messages.
    pub losses: Vec<LossDescription>,
}

impl SourceCaps {
    /// Returns the defaults: a source that has acknowledgements, redelivery and backpressure.
    #[must_use]
    pub const fn new(syntax: &'static TopicSyntax) -> Self {
        Self {
            origin: Origin::DEFAULT,
            topics: SourceTopics::new(syntax, Vec::new()),
            rejections: Rejections::Reported,
            read_ahead: ReadAhead::Bytes,
            reply_prefixes: Vec::new(),
            node: GraphNode::Unknown,
            own_path: None,
            place: Place::Topic,
            address: None,
            readers_compete: false,
            texts: SourceTexts {
                initial_status: None,
                loop_header: "weida-via",
                outage_note: None,
                subscription_note: None,
                reads_whole: None,
                losses: Vec::new(),
            },
        }
    }
}

impl SourceTopics {
    /// Returns the topics that match one of `filters`, or all topics if there is none.
    #[must_use]
    pub const fn new(syntax: &'static TopicSyntax, filters: Vec<String>) -> Self {
        Self {
            syntax,
            filters,
            prefixes: Vec::new(),
        }
    }
}

/// What a source does with a message that its route rejects.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Rejections {
    /// It reports the rejection to the sender.
    Reported,
    /// Its broker has built-in dead-lettering, and keeps or reports the message.
    DeadLettered,
    /// Like `DeadLettered`, but the broker discards the message unless it is configured otherwise,
    /// which the gateway cannot verify.
    MaybeDeadLettered,
    /// The message is lost, so `overflow = "reject"` needs an at-most-once route.
    Lost,
    /// The protocol cannot reject a message.
    Unsupported,
}

impl Rejections {
    /// Returns whether the source's broker has built-in dead-lettering.
    #[must_use]
    pub const fn has_dead_lettering(self) -> bool {
        matches!(self, Self::DeadLettered | Self::MaybeDeadLettered)
    }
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
