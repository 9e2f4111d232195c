//! The settings of a running ZeroMQ socket and its routes, with all defaults applied.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use weida_engine::Route;
use weida_engine::access::acl::AclRule;
use weida_engine::config::{AuthMethod, Bind, Limits};

use super::OnError;
use crate::bridge::framing::cbor::MAX_FRAMES;
use crate::bridge::{FrameLayout, SocketPattern, TopicEncoding, TopicSeparator};
use crate::options::{CurveAuth, DuplicatePolicy, PlainAuth, Security};
use crate::{CurveKey, CurveSecret, SocketOptions};

/// A little longer than TCP keepalive needs on an idle connection.
const DEAD_PEER_TIMEOUT: Duration = Duration::from_secs(30);

/// Allowance for a topic and a reply envelope in addition to the payload. The socket truncates a
/// message that exceeds `max_message_bytes` by more than this.
pub(crate) const OVERHEAD_BYTES: usize = 64 * 1024;

/// The settings with which a socket starts. A reload can change only its ACL rules, allowed keys
/// and connection limits without closing it.
#[derive(Debug, Clone)]
pub struct SocketSettings {
    /// The name of the listener or broker.
    pub name: Arc<str>,
    /// The socket type.
    pub pattern: SocketPattern,
    /// Whether the socket is a listener or a broker.
    pub side: Side,
    /// The endpoints to bind, and their addresses.
    pub bind: Vec<(String, Bind)>,
    /// The endpoints to connect to, all at once.
    pub connect: Vec<String>,
    /// The socket options. A listener's `security` comes from its [`ListenerAuth`] instead.
    pub options: SocketOptions,
    /// Maximum payload size.
    pub max_message_bytes: usize,
    /// PUB and ROUTER: the bytes that all peers together may queue beyond `queue_bytes`.
    pub burst_bytes: usize,
    /// The ACL rules of a listener.
    pub acl: Vec<AclRule>,
    /// The limits of the process.
    pub limits: Limits,
    /// How long a shutdown may wait for messages in flight.
    pub drain_timeout: Duration,
}

/// The role of a socket.
#[derive(Debug, Clone)]
pub enum Side {
    /// Peers authenticate to the gateway, and the ACL rules apply to them.
    Listener(ListenerAuth),
    /// The gateway authenticates to the peers, and trusts them.
    Broker,
}

/// The authentication method of a listener.
#[derive(Debug, Clone)]
pub enum ListenerAuth {
    /// Every peer is `anonymous`.
    Anonymous,
    /// Peers authenticate with a user name and a password or token, which these methods check.
    Plain(Vec<AuthMethod>),
    /// Peers authenticate with a CURVE key.
    Curve {
        /// The listener's long-term secret key.
        secret: CurveSecret,
        /// The keys that may connect. With `None`, only the ACL rules restrict access.
        allowed: Option<BTreeSet<CurveKey>>,
    },
}

impl SocketSettings {
    /// Returns [`options`](Self::options) with the values that the adapter depends on.
    pub(crate) fn effective_options(&self) -> SocketOptions {
        use SocketPattern::{Dealer, Pair, Pub, Pull, Push, Rep, Req, Router, Sub, XPub, XSub};
        // A drain unbinds first, and then finishes the requests of the connected peers.
        let mut options = self.options.clone().unbind_closes_peers(false);
        options.max_message_bytes = (self.max_message_bytes + OVERHEAD_BYTES) as u64;
        options.max_frames = MAX_FRAMES;
        if options.heartbeat_ivl.is_zero() {
            options.dead_peer_timeout = Some(DEAD_PEER_TIMEOUT);
        }
        if let Side::Listener(auth) = &self.side {
            options.security = match auth {
                ListenerAuth::Anonymous => Security::Null,
                ListenerAuth::Plain(_) => Security::PlainServer(PlainAuth::Zap),
                ListenerAuth::Curve { secret, .. } => Security::CurveServer {
                    secret: secret.clone(),
                    auth: CurveAuth::Zap,
                },
            };
            // With a domain, the ZAP handler is also called for the NULL mechanism.
            "weida".clone_into(&mut options.zap_domain);
        }
        match self.pattern {
            // A subscription must pass the ACL before it delivers anything.
            Pub | XPub => options.xpub_manual = true,
            // Messages must not queue for a disconnected peer while other peers are idle.
            Push | Dealer | Req | Pair => {
                options.immediate = true;
                options.limits_unsent = true;
            }
            // Only a peer with the same key or login may take over a routing ID.
            Router | Rep => options.router_duplicate = DuplicatePolicy::HandoverIfSameKey,
            Sub | XSub | Pull => {}
        }
        options
    }
}

/// The routes of a socket.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct SocketRoutes {
    /// The routes that the socket feeds.
    pub sources: Vec<SourceRoute>,
    /// The routes whose destination is the socket.
    pub sinks: Vec<SinkRoute>,
}

/// A route whose source is a socket.
#[derive(Debug, Clone, PartialEq)]
pub struct SourceRoute {
    /// The settings that all adapters share.
    pub route: Route,
    /// SUB: the subscriptions. An empty prefix matches everything.
    pub prefixes: Vec<Vec<u8>>,
    /// SUB: whether to subscribe only while the destination has subscribers.
    pub on_demand: bool,
    /// The frames of a message.
    pub frames: FrameLayout,
    /// How topic frames are converted to text.
    pub topic_encoding: TopicEncoding,
    /// The character between the segments of a topic frame.
    pub topic_separator: TopicSeparator,
    /// Whether a ZeroMQ socket may be the final destination, so that messages carry the headers
    /// that restore their frames.
    pub keeps_frames: bool,
    /// Whether all messages share one ordering key.
    pub keeps_total_order: bool,
    /// SUB: whether messages are marked as published, because a weida push would otherwise make
    /// them wait for a subscriber at the next gateway.
    pub marks_feed: bool,
    /// ROUTER: the reply that a requester receives when its request fails.
    pub on_error: OnError,
    /// ROUTER: maximum number of pending requests per peer.
    pub max_pending_per_peer: usize,
    /// ROUTER: maximum number of pending requests across all peers.
    pub max_pending: usize,
}

impl SocketRoutes {
    /// Returns whether a socket with these routes receives like PULL and sends like PUSH. It then
    /// has no state that depends on them, such as subscriptions or open requests.
    pub(crate) fn is_pipeline(&self, pattern: SocketPattern) -> bool {
        let is_one_way = self.sources.iter().any(|end| !end.route.is_request)
            || self.sinks.iter().any(|end| !end.route.is_request);
        matches!(pattern, SocketPattern::Pull | SocketPattern::Push)
            || pattern.is_duplex() && is_one_way
    }
}

/// A route whose destination is a socket.
#[derive(Debug, Clone, PartialEq)]
pub struct SinkRoute {
    /// The settings that all adapters share.
    pub route: Route,
    /// The frames of a message.
    pub frames: FrameLayout,
    /// How topics are converted to topic frames.
    pub topic_encoding: TopicEncoding,
    /// The character between the segments of a topic frame.
    pub topic_separator: TopicSeparator,
    /// PUB: whether a message waits while all its subscribers are at their high-water mark.
    /// Otherwise it is dropped.
    pub blocks_when_full: bool,
    /// PUB: whether `on_unroutable` and `blocks_when_full` also apply to messages that are marked
    /// as published. Otherwise those never wait for a subscriber.
    pub feeds_wait: bool,
    /// DEALER: maximum number of pending requests.
    pub max_pending: usize,
}
