//! Socket options and their defaults.

mod builder;
mod live;
mod named;
mod table;
pub(crate) mod validate;

pub use live::LiveOption;
pub use named::OptionValue;
pub use table::{OPTIONS, OptionInfo, OptionSupport};

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use smart_default::SmartDefault;
use zeroize::Zeroizing;

use crate::zmtp::Metadata;
use crate::zmtp::curve::{CurveKey, CurveSecret};

/// The security mechanism of a socket.
#[derive(Clone, Default)]
#[non_exhaustive]
pub enum Security {
    /// NULL: no encryption. The ZAP handler is called only if `zap_domain` is set.
    #[default]
    Null,
    /// PLAIN client: sends a user name and password in clear text.
    PlainClient {
        /// The user name, at most 255 bytes.
        user: Bytes,
        /// The password, at most 255 bytes.
        password: Zeroizing<Vec<u8>>,
    },
    /// PLAIN server: validates user names and passwords.
    PlainServer(PlainAuth),
    /// CURVE client: encrypts the connection to a server with a known public key.
    CurveClient {
        /// The client's long-term secret key.
        secret: CurveSecret,
        /// The server's long-term public key.
        server: CurveKey,
    },
    /// CURVE server: encrypts connections and authenticates clients by their keys.
    CurveServer {
        /// The server's long-term secret key.
        secret: CurveSecret,
        /// The clients to accept.
        auth: CurveAuth,
    },
}

impl Security {
    /// Returns the settings of a PLAIN client.
    #[must_use]
    pub fn plain_client(user: impl AsRef<[u8]>, password: impl AsRef<[u8]>) -> Self {
        Self::PlainClient {
            user: Bytes::copy_from_slice(user.as_ref()),
            password: password.as_ref().to_vec().into(),
        }
    }

    /// Returns the settings of a PLAIN server that accepts these pairs of user name and password.
    #[must_use]
    pub fn plain_server(
        users: impl IntoIterator<Item = (impl AsRef<[u8]>, impl AsRef<[u8]>)>,
    ) -> Self {
        let users = users
            .into_iter()
            .map(|(user, password)| (user.as_ref().to_vec(), password.as_ref().to_vec().into()));
        Self::PlainServer(PlainAuth::Users(users.collect()))
    }

    /// Returns the name of the mechanism.
    #[must_use]
    pub const fn mechanism(&self) -> &'static str {
        match self {
            Self::Null => "NULL",
            Self::PlainClient { .. } | Self::PlainServer(_) => "PLAIN",
            Self::CurveClient { .. } | Self::CurveServer { .. } => "CURVE",
        }
    }

    pub(crate) const fn needs_handler(&self) -> bool {
        matches!(
            self,
            Self::PlainServer(PlainAuth::Zap)
                | Self::CurveServer {
                    auth: CurveAuth::Zap,
                    ..
                }
        )
    }
}

impl fmt::Debug for Security {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.mechanism())
    }
}

/// A function that updates a copy of [`SocketOptions::security`] for one handshake.
#[derive(Clone)]
pub struct RenewSecurity(pub(crate) Arc<dyn Fn(&mut Security) + Send + Sync>);

impl RenewSecurity {
    /// Wraps `renew`, which runs on the connection's task.
    pub fn new(renew: impl Fn(&mut Security) + Send + Sync + 'static) -> Self {
        Self(Arc::new(renew))
    }
}

impl fmt::Debug for RenewSecurity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("RenewSecurity")
    }
}

/// The way a PLAIN server validates logins.
#[derive(Clone, Default)]
#[non_exhaustive]
pub enum PlainAuth {
    /// Call the context's ZAP handler.
    #[default]
    Zap,
    /// Accept these users and passwords. Passwords are compared in constant time.
    Users(BTreeMap<Vec<u8>, Zeroizing<Vec<u8>>>),
}

impl fmt::Debug for PlainAuth {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Zap => f.write_str("Zap"),
            Self::Users(users) => write!(f, "Users({})", users.len()),
        }
    }
}

/// The way a CURVE server authenticates clients.
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub enum CurveAuth {
    /// Call the context's ZAP handler.
    #[default]
    Zap,
    /// Accept these public keys.
    Keys(BTreeSet<CurveKey>),
    /// Accept any client. This provides encryption without authentication.
    Any,
}

/// The way a ROUTER handles a new peer whose routing ID is already in use.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub enum DuplicatePolicy {
    /// Close the new connection without ERROR, so that the peer may retry.
    #[default]
    CloseNew,
    /// Send ERROR to the new peer. A libzmq peer then stops reconnecting.
    RejectNew,
    /// Assign the ID to the new peer (`ZMQ_ROUTER_HANDOVER`). The old connection stays open and its
    /// messages are dropped, so that a live peer does not reconnect and take the ID back. It is
    /// closed when the ID becomes free.
    Handover,
    /// Like `Handover` if both peers have the same CURVE key or user ID, otherwise like `CloseNew`.
    HandoverIfSameKey,
}

/// The way a publisher counts repeated subscriptions of one peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub enum SubscriptionModel {
    /// One CANCEL undoes any number of SUBSCRIBE commands, as in libzmq.
    #[default]
    Set,
    /// Each SUBSCRIBE needs its own CANCEL, as 29/PUBSUB specifies.
    Counted,
}

/// The behavior of SUB and XSUB sockets when a receive queue is full.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub enum SubOverflow {
    /// Stop reading the connection.
    #[default]
    Backpressure,
    /// Keep reading, and drop and count new messages.
    DropNewest,
}

/// TCP keepalive settings. `None` keeps the system default.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Keepalive {
    /// Whether keepalive is enabled.
    pub enabled: Option<bool>,
    /// Idle time before the first probe.
    pub idle: Option<Duration>,
    /// Time between probes.
    pub interval: Option<Duration>,
    /// Number of unacknowledged probes after which the connection is closed.
    pub count: Option<u32>,
}

/// The options of a socket. Most correspond to a libzmq option of a similar name.
///
/// Each field has a builder method of the same name. Options are validated when you create the
/// socket.
///
/// ```
/// use std::time::Duration;
/// use weida_zmq::{Context, DealerSocket, SocketOptions};
///
/// let options = SocketOptions::new()
///     .routing_id("worker-1")
///     .send_hwm(5)
///     .recv_timeout(Duration::from_secs(2));
/// assert_eq!(options.send_hwm, 5);
/// let dealer = DealerSocket::with_options(&Context::new(), options)?;
/// # Ok::<(), weida_zmq::Error>(())
/// ```
#[derive(Debug, Clone, SmartDefault)]
#[non_exhaustive]
pub struct SocketOptions {
    /// The routing ID to announce: 1 to 255 bytes, not starting with a zero byte. Only REQ, DEALER
    /// and ROUTER announce it.
    pub routing_id: Option<Bytes>,
    /// Send high-water mark in messages per peer. With 0, only `queue_bytes` applies. Default 1000.
    #[default(1000)]
    pub send_hwm: usize,
    /// Receive high-water mark in messages per peer. With 0, only `queue_bytes` applies.
    /// Default 1000.
    #[default(1000)]
    pub recv_hwm: usize,
    /// Maximum bytes queued per peer and direction, counting 64 extra bytes per frame. Default 64
    /// MiB.
    #[default(64 * 1024 * 1024)]
    pub queue_bytes: usize,
    /// Timeout for sending. `None` waits indefinitely.
    pub send_timeout: Option<Duration>,
    /// Timeout for receiving. `None` waits indefinitely.
    pub recv_timeout: Option<Duration>,
    /// How long a socket keeps sending queued messages after it is closed or dropped, or its
    /// runtime shuts down. [`Duration::MAX`] waits indefinitely. Default 1 s.
    #[default(Duration::from_secs(1))]
    pub linger: Duration,
    /// Initial delay before reconnecting. `None` disables reconnecting. Default 100 ms.
    #[default(Some(Duration::from_millis(100)))]
    pub reconnect_ivl: Option<Duration>,
    /// Maximum reconnect delay. Zero, the default, disables exponential backoff.
    pub reconnect_ivl_max: Duration,
    /// Stop reconnecting after a refused connection.
    pub reconnect_stop_conn_refused: bool,
    /// Stop reconnecting after a failed handshake.
    pub reconnect_stop_handshake_failed: bool,
    /// Stop reconnecting after an established connection has closed.
    pub reconnect_stop_after_disconnect: bool,
    /// Timeout for establishing a connection. Default 30 s.
    #[default(Duration::from_secs(30))]
    pub connect_timeout: Duration,
    /// Timeout for the whole handshake. Default 30 s.
    #[default(Duration::from_secs(30))]
    pub handshake_ivl: Duration,
    /// Interval between PING commands. Zero, the default, disables heartbeats.
    pub heartbeat_ivl: Duration,
    /// How long to wait for traffic after a PING before closing the connection. `None` uses
    /// `heartbeat_ivl`.
    pub heartbeat_timeout: Option<Duration>,
    /// The TTL sent in each PING: how long the peer should wait for traffic before closing the
    /// connection. The resolution is 0.1 s and the maximum 6553.5 s.
    pub heartbeat_ttl: Duration,
    /// Queue messages only for established connections.
    pub immediate: bool,
    /// Keep only the newest message per peer (PUB, SUB, PUSH, PULL, DEALER).
    pub conflate: bool,
    /// Maximum total size of a received message. Default 64 MiB.
    #[default(64 * 1024 * 1024)]
    pub max_message_bytes: u64,
    /// Maximum number of frames in a received message. Default 1024.
    #[default(1024)]
    pub max_frames: usize,
    /// Maximum number of connected peers. Default 4096.
    #[default(4096)]
    pub max_peers: usize,
    /// Maximum number of concurrent handshakes per listener. Default 256.
    #[default(256)]
    pub max_handshakes: usize,
    /// Maximum number of concurrent handshakes per listener from one IP address. Default 32.
    #[default(32)]
    pub max_handshakes_per_address: usize,
    /// Maximum rate at which an endpoint accepts connections. Others wait in the backlog. The
    /// default, 0, is unlimited.
    pub max_accepts_per_second: u32,
    /// Maximum number of subscriptions per peer. Default 10 000.
    #[default(10_000)]
    pub max_subscriptions: usize,
    /// Maximum length of a subscription prefix. Default 4096.
    #[default(4096)]
    pub max_prefix_bytes: usize,
    /// Reject peers that do not announce their socket type.
    pub require_socket_type: bool,
    /// Application properties to announce; names must start with `X-`.
    pub metadata: Metadata,
    /// Security mechanism.
    pub security: Security,
    /// Renews a client's credentials before each handshake.
    pub renew_security: Option<RenewSecurity>,
    /// The ZAP domain. If it is empty, the NULL mechanism does not call the ZAP handler.
    pub zap_domain: String,
    /// Require a non-empty `zap_domain` when a ZAP handler is used.
    pub zap_enforce_domain: bool,
    /// ROUTER: fail on unroutable messages and wait for full peers, instead of dropping messages.
    pub router_mandatory: bool,
    /// ROUTER: the policy for duplicate routing IDs.
    pub router_duplicate: DuplicatePolicy,
    /// REQ, DEALER, ROUTER: send an empty message on every new connection.
    pub probe_router: bool,
    /// DEALER, ROUTER, CLIENT, SERVER, PEER, CHANNEL: a message to send first on every new
    /// connection.
    pub hello_msg: Option<Bytes>,
    /// A message that the application receives when an accepted connection closes. Applies to the
    /// same socket types as `hello_msg`.
    pub disconnect_msg: Option<Bytes>,
    /// A message that the application receives when an outgoing connection is interrupted. Applies
    /// to the same socket types as `hello_msg`.
    pub hiccup_msg: Option<Bytes>,
    /// REQ: allow a new request to abandon the pending one. Also set `req_correlate`, or a late
    /// reply may be taken for the reply to the new request.
    pub req_relaxed: bool,
    /// REQ: add a request ID to each request, and drop replies with a different ID.
    pub req_correlate: bool,
    /// REQ: fail a receive with [`Error::PeerLost`](crate::Error::PeerLost) if the peer disconnects
    /// before it replies.
    pub req_fail_on_disconnect: bool,
    /// XPUB: report every SUBSCRIBE, not only the first for each prefix.
    pub xpub_verbose: bool,
    /// XPUB: report every SUBSCRIBE and CANCEL.
    pub xpub_verboser: bool,
    /// XPUB: subscriptions take effect only when the application applies them.
    pub xpub_manual: bool,
    /// XPUB: like `xpub_manual`, but the first message after applying a subscription goes only to
    /// that peer.
    pub xpub_manual_last_value: bool,
    /// XPUB: a message to send first on every new connection.
    pub xpub_welcome_msg: Option<Bytes>,
    /// PUB, XPUB: wait instead of dropping when a matching peer is full.
    pub xpub_nodrop: bool,
    /// PUB, XPUB, SUB: deliver the messages that match no subscription.
    pub invert_matching: bool,
    /// PUB, XPUB: treat only the first frame of a message as a possible subscription or
    /// cancellation.
    pub only_first_subscribe: bool,
    /// XSUB: forward every CANCEL, not only the last for each prefix.
    pub xsub_verbose_unsubscribe: bool,
    /// PUB, XPUB: the way repeated subscriptions are counted.
    pub subscription_model: SubscriptionModel,
    /// SUB, XSUB: the behavior when a receive queue is full.
    pub sub_overflow: SubOverflow,
    /// XPUB: for this long after a refusal, reject the same key or user during the handshake.
    /// `None` disables this.
    pub refuse_hold_down: Option<Duration>,
    /// XPUB: apply `refuse_hold_down` by IP address to anonymous peers. This also affects other
    /// peers with the same address.
    pub refuse_hold_down_by_ip: bool,
    /// Listen backlog. Default 100.
    #[default(100)]
    pub backlog: i32,
    /// Bind `*` to IPv6 and IPv4. Default true.
    #[default(true)]
    pub ipv6: bool,
    /// Kernel send buffer size in bytes. `None` keeps the system default.
    pub send_buffer_bytes: Option<usize>,
    /// Kernel receive buffer size in bytes. `None` keeps the system default.
    pub recv_buffer_bytes: Option<usize>,
    /// IPv4 type of service.
    pub tos: Option<u32>,
    /// Packet priority (`SO_PRIORITY`). Values above 6 need privileges. Linux only.
    pub priority: Option<u32>,
    /// Network interface to listen on and connect through. Linux only, and may need privileges.
    pub bind_to_device: Option<String>,
    /// Maximum size of one read in bytes. Default 128 KiB.
    #[default(128 * 1024)]
    pub read_bytes: usize,
    /// Number of bytes to buffer before writing. Default 64 KiB.
    #[default(64 * 1024)]
    pub write_bytes: usize,
    /// TCP keepalive.
    pub keepalive: Keepalive,
    /// How long sent data may stay unacknowledged before the connection is closed
    /// (`TCP_USER_TIMEOUT`). Linux only.
    pub tcp_maxrt: Option<Duration>,
    /// Mode of a Unix socket file. Default `0o600`.
    #[default(0o600)]
    pub ipc_mode: u32,
    /// Close existing connections on `unbind`. Default true.
    #[default(true)]
    pub unbind_closes_peers: bool,
    /// Whether the kernel takes only a few unsent bytes, so that writes show the line's progress.
    pub(crate) limits_unsent: bool,
    /// How long the TCP peer of a connect endpoint may acknowledge nothing that is sent to it.
    pub(crate) dead_peer_timeout: Option<Duration>,
}
