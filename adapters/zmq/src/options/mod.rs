//! Options of a socket and their defaults. [zmq 11]

mod live;
mod named;
mod table;
pub(crate) mod validate;

pub use live::LiveOption;
pub use named::{OptionInfo, OptionValue, Support};
pub use table::OPTIONS;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use bytes::Bytes;
use zeroize::Zeroizing;

use crate::zmtp::Metadata;
use crate::zmtp::curve::{CurveKey, CurveSecret};

/// Security mechanism of a socket. [zmq 3]
#[derive(Clone, Default)]
#[non_exhaustive]
pub enum Security {
    /// None. A handler is asked only when `zap_domain` is set.
    #[default]
    Null,
    /// Presents a user and a password, in clear text.
    PlainClient {
        /// At most 255 octets.
        user: Bytes,
        /// At most 255 octets.
        password: Zeroizing<Vec<u8>>,
    },
    /// Judges users and passwords.
    PlainServer(PlainAuth),
    /// Encrypts and proves our key to a server whose key is known.
    CurveClient {
        /// Our long-term secret.
        secret: CurveSecret,
        /// The server's long-term key.
        server: CurveKey,
    },
    /// Encrypts and judges the keys of clients.
    CurveServer {
        /// Our long-term secret.
        secret: CurveSecret,
        /// Which clients are admitted.
        auth: CurveAuth,
    },
}

impl Security {
    /// Name of the mechanism.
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

/// Who may use PLAIN.
#[derive(Clone, Default)]
#[non_exhaustive]
pub enum PlainAuth {
    /// Whom the context's handler admits.
    #[default]
    Zap,
    /// These users with these passwords; compared in constant time.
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

/// Which CURVE clients are admitted. Encryption without authentication must be asked for by name.
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub enum CurveAuth {
    /// Whom the context's handler admits.
    #[default]
    Zap,
    /// These keys.
    Keys(BTreeSet<CurveKey>),
    /// Everybody.
    Any,
}

/// What a ROUTER does with a second peer of a routing id in use. [zmq 8]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub enum DuplicatePolicy {
    /// The newcomer is closed without ERROR and may try again.
    #[default]
    CloseNew,
    /// The newcomer is told and, if it is libzmq, never tries again.
    RejectNew,
    /// The newcomer takes the id over; the incumbent is closed.
    Handover,
    /// As `Handover` when both proved the same CURVE key or have the same user id, else `CloseNew`.
    HandoverIfSameKey,
}

/// How a publisher counts repeated subscriptions of one peer. [zmq 6.2]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub enum SubscriptionModel {
    /// A set, as libzmq: one CANCEL ends any number of SUBSCRIBE.
    #[default]
    Set,
    /// A count, as the standard's text.
    Counted,
}

/// What SUB and XSUB do when the application is slow. [zmq 9]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub enum SubOverflow {
    /// Stop reading the connection.
    #[default]
    Backpressure,
    /// Read on, throw the newest away and count it.
    DropNewest,
}

/// TCP keepalive; `None` leaves the system's value.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Keepalive {
    /// On or off.
    pub enabled: Option<bool>,
    /// Silence before the first probe.
    pub idle: Option<Duration>,
    /// Time between probes.
    pub interval: Option<Duration>,
    /// Unanswered probes before the connection is dead.
    pub count: Option<u32>,
}

/// Everything that can be set before a socket is made.
///
/// ```
/// let mut options = weida_zmq::SocketOptions::default();
/// options.send_hwm = 5;
/// assert_eq!(options.recv_hwm, 1000);
/// ```
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct SocketOptions {
    /// Routing id to announce (REQ, DEALER, ROUTER): 1 to 255 octets, the first not 0.
    pub routing_id: Option<Bytes>,
    /// Messages queued to send, per peer; 0 leaves only `queue_bytes`. Default 1000.
    pub send_hwm: usize,
    /// Messages received and not taken, per peer; 0 leaves only `queue_bytes`. Default 1000.
    pub recv_hwm: usize,
    /// Octets queued per peer and direction; each frame counts 64 more. Default 64 MiB.
    pub queue_bytes: usize,
    /// Longest wait of a send; `None` waits for ever.
    pub send_timeout: Option<Duration>,
    /// Longest wait of a receive; `None` waits for ever.
    pub recv_timeout: Option<Duration>,
    /// How long a dropped socket goes on sending what is queued. Default 1 s.
    pub linger: Duration,
    /// First delay before connecting again; `None` never does. Default 100 ms.
    pub reconnect_ivl: Option<Duration>,
    /// Largest delay; zero keeps the first one. Default zero.
    pub reconnect_ivl_max: Duration,
    /// Do not try again after a refused connection.
    pub reconnect_stop_conn_refused: bool,
    /// Do not try again after a failed handshake.
    pub reconnect_stop_handshake_failed: bool,
    /// Do not try again after an established connection ended; `None` does so for PAIR and CHANNEL alone, whose one peer is one
    /// conversation. Default `None`.
    pub reconnect_stop_after_disconnect: Option<bool>,
    /// Longest wait for a TCP connection. Default 30 s.
    pub connect_timeout: Duration,
    /// Longest whole handshake, not restarted by progress. Default 30 s.
    pub handshake_ivl: Duration,
    /// Time between PINGs; zero is off. Default zero.
    pub heartbeat_ivl: Duration,
    /// Silence after a PING that ends the connection; `None` is `heartbeat_ivl`.
    pub heartbeat_timeout: Option<Duration>,
    /// Silence of ours after which the peer may end the connection; sent in 1/10 s, at most 6 553.5 s.
    pub heartbeat_ttl: Duration,
    /// Queue only to finished connections.
    pub immediate: bool,
    /// Keep only the newest message per peer (PUB, SUB, PUSH, PULL, DEALER).
    pub conflate: bool,
    /// Octets of all frames of one received message. Default 64 MiB.
    pub max_message_bytes: u64,
    /// Frames of one received message. Default 1024.
    pub max_frames: usize,
    /// Connected peers. Default 4096.
    pub max_peers: usize,
    /// Handshakes at a time per listener. Default 256.
    pub max_handshakes: usize,
    /// Handshakes at a time per listener from one IP address. Default 32.
    pub max_handshakes_per_address: usize,
    /// Connections that one endpoint accepts in a second; more wait in the backlog. Default 0: no bound.
    pub max_accepts_per_second: u32,
    /// Subscriptions of one peer. Default 10 000.
    pub max_subscriptions: usize,
    /// Octets of one subscription. Default 4096.
    pub max_prefix_bytes: usize,
    /// Refuse peers that do not state their type.
    pub require_socket_type: bool,
    /// Application properties to announce; names must start with `X-`.
    pub metadata: Metadata,
    /// Security mechanism.
    pub security: Security,
    /// Domain for the authentication handler; empty asks nobody under NULL.
    pub zap_domain: String,
    /// A handler is used only with a domain.
    pub zap_enforce_domain: bool,
    /// ROUTER: unroutable messages are an error, full peers make senders wait.
    pub router_mandatory: bool,
    /// ROUTER: second peer of a routing id.
    pub router_duplicate: DuplicatePolicy,
    /// REQ, DEALER, ROUTER: an empty message on every new connection.
    pub probe_router: bool,
    /// DEALER, ROUTER and the drafts that talk both ways: first message to every peer.
    pub hello_msg: Option<Bytes>,
    /// The same types: received as if from the peer when the connection of a peer that had connected to us ends.
    pub disconnect_msg: Option<Bytes>,
    /// The same types: received when a connection that we had made ends; it is made again.
    pub hiccup_msg: Option<Bytes>,
    /// REQ: a new send gives the pending request up; needs `req_correlate`.
    pub req_relaxed: bool,
    /// REQ: number the requests.
    pub req_correlate: bool,
    /// REQ: a receive fails with [`Error::PeerLost`](crate::Error::PeerLost) when the asked peer goes away.
    pub req_fail_on_disconnect: bool,
    /// XPUB: an event for every SUBSCRIBE.
    pub xpub_verbose: bool,
    /// XPUB: an event for every SUBSCRIBE and CANCEL.
    pub xpub_verboser: bool,
    /// XPUB: nothing is applied but by `apply`.
    pub xpub_manual: bool,
    /// XPUB: as manual; the first message after `apply` goes to that peer only.
    pub xpub_manual_last_value: bool,
    /// XPUB: first message to every peer.
    pub xpub_welcome_msg: Option<Bytes>,
    /// PUB, XPUB: wait instead of dropping when a matching peer is full.
    pub xpub_nodrop: bool,
    /// PUB, XPUB, SUB: the peers that do not match.
    pub invert_matching: bool,
    /// PUB, XPUB: only the first frame of a message is looked at for `00`/`01`, and not every one.
    pub only_first_subscribe: bool,
    /// XSUB: pass every CANCEL on.
    pub xsub_verbose_unsubscribe: bool,
    /// PUB, XPUB: repeated subscriptions.
    pub subscription_model: SubscriptionModel,
    /// SUB, XSUB: slow application.
    pub sub_overflow: SubOverflow,
    /// XPUB: a refused source is answered in the handshake for this long; `None` is off.
    pub refuse_hold_down: Option<Duration>,
    /// XPUB: hold down by IP address when neither key nor user is known; can hit innocent neighbours.
    pub refuse_hold_down_by_ip: bool,
    /// Listen backlog. Default 100.
    pub backlog: i32,
    /// Bind `*` to IPv6 and IPv4. Default true.
    pub ipv6: bool,
    /// Kernel send buffer in octets; `None` leaves the system's.
    pub send_buffer_bytes: Option<usize>,
    /// Kernel receive buffer in octets; `None` leaves the system's.
    pub recv_buffer_bytes: Option<usize>,
    /// IPv4 type of service.
    pub tos: Option<u32>,
    /// Priority of the packets, 0 to 6 without privilege; Linux.
    pub priority: Option<u32>,
    /// Network interface to listen on and to connect through; Linux, may need privilege.
    pub bind_to_device: Option<String>,
    /// Largest read from a connection in octets. Default 128 KiB.
    pub read_bytes: usize,
    /// Octets of small frames gathered before a write. Default 64 KiB.
    pub write_bytes: usize,
    /// TCP keepalive.
    pub keepalive: Keepalive,
    /// `TCP_USER_TIMEOUT`; Linux.
    pub tcp_maxrt: Option<Duration>,
    /// Mode of a Unix socket file. Default `0o600`.
    pub ipc_mode: u32,
    /// Existing connections end with `unbind`.
    pub unbind_closes_peers: bool,
}

impl Default for SocketOptions {
    fn default() -> Self {
        Self {
            routing_id: None,
            send_hwm: 1000,
            recv_hwm: 1000,
            queue_bytes: 64 * 1024 * 1024,
            send_timeout: None,
            recv_timeout: None,
            linger: Duration::from_secs(1),
            reconnect_ivl: Some(Duration::from_millis(100)),
            reconnect_ivl_max: Duration::ZERO,
            reconnect_stop_conn_refused: false,
            reconnect_stop_handshake_failed: false,
            reconnect_stop_after_disconnect: None,
            connect_timeout: Duration::from_secs(30),
            handshake_ivl: Duration::from_secs(30),
            heartbeat_ivl: Duration::ZERO,
            heartbeat_timeout: None,
            heartbeat_ttl: Duration::ZERO,
            immediate: false,
            conflate: false,
            max_message_bytes: 64 * 1024 * 1024,
            max_frames: 1024,
            max_peers: 4096,
            max_handshakes: 256,
            max_handshakes_per_address: 32,
            max_accepts_per_second: 0,
            max_subscriptions: 10_000,
            max_prefix_bytes: 4096,
            require_socket_type: false,
            metadata: Metadata::new(),
            security: Security::Null,
            zap_domain: String::new(),
            zap_enforce_domain: false,
            router_mandatory: false,
            router_duplicate: DuplicatePolicy::CloseNew,
            probe_router: false,
            hello_msg: None,
            disconnect_msg: None,
            hiccup_msg: None,
            req_relaxed: false,
            req_correlate: false,
            req_fail_on_disconnect: false,
            xpub_verbose: false,
            xpub_verboser: false,
            xpub_manual: false,
            xpub_manual_last_value: false,
            xpub_welcome_msg: None,
            xpub_nodrop: false,
            invert_matching: false,
            only_first_subscribe: false,
            xsub_verbose_unsubscribe: false,
            subscription_model: SubscriptionModel::Set,
            sub_overflow: SubOverflow::Backpressure,
            refuse_hold_down: None,
            refuse_hold_down_by_ip: false,
            backlog: 100,
            ipv6: true,
            send_buffer_bytes: None,
            recv_buffer_bytes: None,
            tos: None,
            priority: None,
            bind_to_device: None,
            read_bytes: 128 * 1024,
            write_bytes: 64 * 1024,
            keepalive: Keepalive::default(),
            tcp_maxrt: None,
            ipc_mode: 0o600,
            unbind_closes_peers: false,
        }
    }
}
