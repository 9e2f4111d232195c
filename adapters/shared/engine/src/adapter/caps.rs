//! Capabilities that an adapter declares for its brokers and listeners, and for each route's source
//! and sink (the two *ends* of a route).
//!
//! The gateway uses only this data to validate a route's configuration and to derive its delivery
//! guarantee and defaults. Configuration keys such as `ack_on` and `overflow` are explained in
//! `docs/guides/delivery.md`.
//!
//! | Part | Source | Sink |
//! | --- | --- | --- |
//! | what a path or a reply passes on or replaces, as a whole | [`Origin`] | [`Handover`] |
//! | facts of this hop | the fields of [`SourceCaps`] | the fields of [`SinkCaps`] |
//! | texts for display | [`SourceTexts`] | [`SinkTexts`] |

mod format;
mod origin;
mod sink;
mod source;

use std::path::PathBuf;

pub use self::format::{PayloadEncoder, Preview, SinkPreview, TextTemplate, ValueKeys};
pub use self::origin::{Acks, Flow, HttpRequests, Origin, Senders};
pub use self::sink::{Handover, Receiver, Replies, SinkCaps, SinkOrder, SinkTexts, Spread};
pub use self::source::{ReadAhead, Rejections, SourceCaps, SourceTexts, SourceTopics};
use crate::access::auth::PrincipalKind;
use crate::config::Bind;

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
/// variants. `Topic`, `Exchange` and `TopicHeader` count as one.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Place {
    /// The configuration does not show the place.
    Unknown,
    /// The message's topic.
    Topic,
    /// The message's topic in an AMQP exchange. The same topic in another exchange is another place.
    Exchange {
        /// The exchange that the sink publishes to, or that the source is bound to.
        name: Box<str>,
        /// The header that names the exchange to which a message was published.
        header: &'static str,
    },
    /// The topic in this header, for a source that can give a message another one.
    TopicHeader(&'static str),
    /// The queue or bucket of this name.
    Node(Box<str>),
}

impl Place {
    /// Returns the name of the exchange, if the protocol has exchanges.
    #[must_use]
    pub fn exchange(&self) -> Option<&str> {
        match self {
            Self::Exchange { name, .. } => Some(name),
            Self::Unknown | Self::Topic | Self::TopicHeader(_) | Self::Node(_) => None,
        }
    }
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
        let mut filters = source.topics.filters.clone();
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
