//! The ZeroMQ socket types that a listener or broker can use, and their properties.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::zmtp::SocketType;

/// The type of the gateway's own socket.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum SocketPattern {
    /// Publishes to SUB and XSUB peers.
    Pub,
    /// Subscribes to PUB and XPUB peers.
    Sub,
    /// The same as `pub`.
    XPub,
    /// The same as `sub`.
    XSub,
    /// Sends each message to one PULL peer, round-robin.
    Push,
    /// Receives from PUSH peers.
    Pull,
    /// The same as `dealer`, with one request at a time.
    Req,
    /// The same as `router`, with one request per connection at a time.
    Rep,
    /// Sends to REP, ROUTER and DEALER peers, round-robin, and receives from them.
    Dealer,
    /// Receives from REQ and DEALER peers, and sends to them by routing ID.
    Router,
    /// Sends to and receives from one PAIR peer.
    Pair,
}

impl SocketPattern {
    /// Returns the value of the `pattern` key.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Pub => "pub",
            Self::Sub => "sub",
            Self::XPub => "xpub",
            Self::XSub => "xsub",
            Self::Push => "push",
            Self::Pull => "pull",
            Self::Req => "req",
            Self::Rep => "rep",
            Self::Dealer => "dealer",
            Self::Router => "router",
            Self::Pair => "pair",
        }
    }

    /// Returns whether the socket can be both a source and a destination of one-way messages.
    pub(crate) const fn is_duplex(self) -> bool {
        matches!(self, Self::Router | Self::Dealer | Self::Pair)
    }

    /// Returns whether the socket's usual role is that of a route source, not a destination.
    pub(crate) const fn is_source(self) -> bool {
        matches!(
            self,
            Self::Sub | Self::XSub | Self::Pull | Self::Router | Self::Rep
        )
    }

    /// Returns whether the first frame of each message is a topic.
    pub(crate) const fn has_topics(self) -> bool {
        matches!(self, Self::Pub | Self::XPub | Self::Sub | Self::XSub)
    }

    /// Returns whether the socket carries requests and replies.
    pub(crate) const fn has_requests(self) -> bool {
        matches!(self, Self::Req | Self::Rep | Self::Dealer | Self::Router)
    }

    /// Returns whether only one request is pending at a time.
    pub(crate) const fn is_lock_step(self) -> bool {
        matches!(self, Self::Rep | Self::Req)
    }

    /// Returns the weida pattern that handles a slow consumer in the same way, for a socket with
    /// routes in only one direction.
    pub(crate) const fn weida_pattern(self, is_source: bool) -> &'static str {
        match self {
            Self::Pair if is_source => "push",
            Self::Pair => "pull",
            Self::Sub | Self::XSub => "publish",
            Self::Pub | Self::XPub => "subscribe",
            Self::Pull => "push",
            Self::Push => "pull",
            Self::Router | Self::Rep => "request",
            Self::Dealer | Self::Req => "reply",
        }
    }

    /// Returns the socket type on the wire.
    pub(crate) const fn socket_type(self) -> SocketType {
        match self {
            Self::Pub | Self::XPub => SocketType::XPub,
            Self::Sub | Self::XSub => SocketType::Sub,
            Self::Push => SocketType::Push,
            Self::Pull => SocketType::Pull,
            Self::Pair => SocketType::Pair,
            Self::Router | Self::Rep => SocketType::Router,
            Self::Dealer | Self::Req => SocketType::Dealer,
        }
    }
}
