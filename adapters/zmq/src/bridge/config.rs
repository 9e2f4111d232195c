//! What the adapter is told. Whoever reads the configuration file has checked it against the other side. [zmq 17.5]

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use weida_bridge::{BoxFuture, Pattern, Route};

use super::frames::FrameLayout;
use super::grants::Grant;
use super::names::TopicEncoding;
use crate::endpoint::{Endpoint, Role};
use crate::error::Error;
use crate::options::SocketOptions;
use crate::zmtp::SocketType;
use crate::zmtp::curve::{CurveKey, CurveSecret};

/// Whether a socket of the bridge can connect to that endpoint: TCP or a Unix socket.
///
/// # Errors
///
/// [`Error::InvalidEndpoint`], or [`Error::ProtocolNotSupported`] for anything else.
pub fn check_endpoint(endpoint: &str) -> Result<(), Error> {
    match Endpoint::parse(endpoint, Role::Connect)? {
        Endpoint::Tcp(_) | Endpoint::Ipc(_) => Ok(()),
        // Nobody else is in the context of a socket.
        Endpoint::Inproc(_) => Err(Error::ProtocolNotSupported {
            scheme: "inproc".to_owned(),
        }),
    }
}

/// Everything one adapter needs.
#[derive(Debug, Clone, Default)]
pub struct Config {
    /// Sockets, each with its own name.
    pub sockets: Vec<SocketConfig>,
    /// Routes from their peers to weida.
    pub ingress: Vec<IngressRoute>,
    /// Routes from weida to their peers.
    pub egress: Vec<EgressRoute>,
    /// Who may do what at listeners; the first that matches decides alone.
    pub grants: Vec<Grant>,
    /// Bounds of all sockets together.
    pub limits: Limits,
    /// How long a stop may take.
    pub drain_timeout: Duration,
}

/// Bounds of all sockets together.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// Connections of one address to one listener; loopback is exempt. Default 256.
    pub max_connections_per_ip: usize,
    /// Subscriptions of one peer. Default 128.
    pub max_filters_per_session: usize,
    /// Subscriptions of all peers of one socket. Default 100 000.
    pub max_filters_total: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            max_connections_per_ip: 256,
            max_filters_per_session: 128,
            max_filters_total: 100_000,
        }
    }
}

/// One socket.
#[derive(Debug, Clone)]
pub struct SocketConfig {
    /// Its name in routes, logs and metrics.
    pub name: Arc<str>,
    /// What it is.
    pub pattern: SocketPattern,
    /// Whether its peers have to prove who they are, or we to them.
    pub side: Side,
    /// Endpoints that it accepts peers at.
    pub bind: Vec<String>,
    /// Endpoints that it connects to, all at once.
    pub connect: Vec<String>,
    /// Everything else; the security of a listener comes from its [`Auth`].
    pub options: SocketOptions,
    /// Largest payload of one message.
    pub max_message_bytes: usize,
}

impl SocketConfig {
    /// A socket that is neither bound nor connected yet, with default options.
    #[must_use]
    pub fn new(name: &str, pattern: SocketPattern, side: Side) -> Self {
        Self {
            name: name.into(),
            pattern,
            side,
            bind: Vec::new(),
            connect: Vec::new(),
            options: SocketOptions::default(),
            max_message_bytes: 1024 * 1024,
        }
    }
}

/// Who has to prove something to whom.
#[derive(Debug, Clone)]
pub enum Side {
    /// Peers to us: grants decide what they may do.
    Listener(Auth),
    /// We to them, with the security of the options; the operator chose them, so no grant is asked.
    Broker,
}

/// How the peers of a listener are told apart.
#[derive(Clone)]
pub enum Auth {
    /// Not at all: everybody is `anonymous`.
    Anonymous,
    /// By user and password, in clear text.
    Plain(Arc<dyn Logins>),
    /// By the key that they prove.
    Curve {
        /// Our long-term secret.
        secret: CurveSecret,
        /// Keys that may connect; `None` leaves it to the grants.
        allowed: Option<BTreeSet<CurveKey>>,
    },
}

impl fmt::Debug for Auth {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Anonymous => "Anonymous",
            Self::Plain(_) => "Plain",
            Self::Curve { .. } => "Curve",
        })
    }
}

/// Judges users and passwords. The gateway has one for all its listeners.
pub trait Logins: Send + Sync + fmt::Debug + 'static {
    /// Whether the password is that user's. Dropping the future is harmless.
    fn verify<'a>(&'a self, user: &'a str, password: &'a [u8]) -> BoxFuture<'a, bool>;
}

/// What a socket is, as the configuration spells it.
///
/// XSUB and XPUB are served as SUB and PUB are: the bridge handles subscriptions itself. REP is a ROUTER that takes one request
/// of a connection at a time, REQ a DEALER with one request at a time; whoever accepts the one accepts the other.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum SocketPattern {
    /// Publishes to SUB and XSUB.
    Pub,
    /// The same.
    XPub,
    /// Subscribes at PUB and XPUB.
    Sub,
    /// The same.
    XSub,
    /// Hands messages to PULL peers in turn.
    Push,
    /// Takes messages of PUSH peers in turn.
    Pull,
    /// Answers REQ and DEALER peers.
    Router,
    /// The same, one request of a connection at a time.
    Rep,
    /// Asks REP and ROUTER peers in turn.
    Dealer,
    /// The same, one request at a time.
    Req,
}

impl SocketPattern {
    /// Every pattern, in the order of the documentation.
    pub const ALL: [Self; 10] = [
        Self::Pub,
        Self::Sub,
        Self::XPub,
        Self::XSub,
        Self::Push,
        Self::Pull,
        Self::Req,
        Self::Rep,
        Self::Dealer,
        Self::Router,
    ];

    /// The word of the configuration.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Pub => "pub",
            Self::XPub => "xpub",
            Self::Sub => "sub",
            Self::XSub => "xsub",
            Self::Push => "push",
            Self::Pull => "pull",
            Self::Router => "router",
            Self::Rep => "rep",
            Self::Dealer => "dealer",
            Self::Req => "req",
        }
    }

    /// Reads the word of the configuration.
    #[must_use]
    pub fn parse(word: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|it| it.as_str() == word)
    }

    /// The one weida pattern that it can be joined with: a side that drops with one that drops, a side that waits with one
    /// that waits. [zmq 17.2] [weida BR-8]
    #[must_use]
    pub const fn joins(self) -> Pattern {
        match self {
            Self::Sub | Self::XSub => Pattern::Publish,
            Self::Pub | Self::XPub => Pattern::Subscribe,
            Self::Pull => Pattern::Push,
            Self::Push => Pattern::Pull,
            Self::Router | Self::Rep => Pattern::Request,
            Self::Dealer | Self::Req => Pattern::Reply,
        }
    }

    /// Whether the first frame of its messages is a topic.
    #[must_use]
    pub const fn has_topics(self) -> bool {
        matches!(self, Self::Pub | Self::XPub | Self::Sub | Self::XSub)
    }

    /// Whether a message of its peers can go to one route only.
    #[must_use]
    pub const fn has_one_taker(self) -> bool {
        matches!(self, Self::Pull | Self::Router | Self::Rep)
    }

    /// Whether only one request is under way at a time.
    pub(super) const fn is_lock_step(self) -> bool {
        matches!(self, Self::Rep | Self::Req)
    }

    /// What it is on the wire.
    pub(super) const fn socket_type(self) -> SocketType {
        match self {
            Self::Pub | Self::XPub => SocketType::XPub,
            Self::Sub | Self::XSub => SocketType::Sub,
            Self::Push => SocketType::Push,
            Self::Pull => SocketType::Pull,
            Self::Router | Self::Rep => SocketType::Router,
            Self::Dealer | Self::Req => SocketType::Dealer,
        }
    }
}

/// One route from the peers of a socket to weida.
#[derive(Debug, Clone)]
pub struct IngressRoute {
    /// The half that all adapters share.
    pub route: Route,
    /// Name of the socket.
    pub socket: Arc<str>,
    /// SUB: what is subscribed. One empty prefix is everything.
    pub prefixes: Vec<Vec<u8>>,
    /// SUB: subscribe only while a weida subscriber is there. Default no.
    pub on_demand: bool,
    /// What the frames of a message are.
    pub frames: FrameLayout,
    /// How topics that are no text cross.
    pub topic_encoding: TopicEncoding,
    /// ROUTER: what a request without an answer gets. Default silent.
    pub on_error: OnError,
    /// ROUTER: requests of one DEALER peer at a time; beyond that it is not read. Default 256.
    pub max_pending_per_peer: usize,
    /// ROUTER: requests of all peers at a time; beyond that none is read. Default 4096.
    pub max_pending: usize,
}

impl IngressRoute {
    /// A route with every default: everything that the socket brings.
    #[must_use]
    pub fn new(route: Route, socket: &str, frames: FrameLayout) -> Self {
        Self {
            route,
            socket: socket.into(),
            prefixes: vec![Vec::new()],
            on_demand: false,
            frames,
            topic_encoding: TopicEncoding::Refuse,
            on_error: OnError::Silent,
            max_pending_per_peer: 256,
            max_pending: 4096,
        }
    }
}

/// What a ROUTER's peer hears of a request that got no answer. [zmq 17.3 L9]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum OnError {
    /// Nothing, as ZeroMQ has no word for it; counted.
    #[default]
    Silent,
    /// The frames `ERR`, a code, and a sentence.
    Frames,
}

/// One route from weida to the peers of a socket.
#[derive(Debug, Clone)]
pub struct EgressRoute {
    /// The half that all adapters share.
    pub route: Route,
    /// Name of the socket.
    pub socket: Arc<str>,
    /// Which frames a message becomes.
    pub frames: FrameLayout,
    /// How topics that are no text crossed.
    pub topic_encoding: TopicEncoding,
    /// PUB: refuse prefixes that do not end at the border of a segment. Default no: they are matched again here.
    pub strict_prefixes: bool,
    /// PUB: whether a message waits while all its subscribers are at their high-water mark.
    /// Default: it is dropped.
    pub waits_for_room: bool,
    /// DEALER: requests of this route that wait for an answer. Default 4096.
    pub max_pending: usize,
}

impl EgressRoute {
    /// A route with every default.
    #[must_use]
    pub fn new(route: Route, socket: &str, frames: FrameLayout) -> Self {
        Self {
            route,
            socket: socket.into(),
            frames,
            topic_encoding: TopicEncoding::Refuse,
            strict_prefixes: false,
            waits_for_room: false,
            max_pending: 4096,
        }
    }
}
