//! What the adapter is told: plain values, already typed, checked together by [`Config::check`].
//!
//! Lives here: every key of the MQTT listener and of the MQTT half of a route, with its default
//! and its reason. Does not live here: TOML, files of the gateway, anything of a socket. The
//! gateway maps its configuration text into these structs; [`crate::MqttAdapter::new`] refuses
//! what cannot be honoured, all of it at once.

mod bind;
mod check;
mod grant;

use std::path::PathBuf;
use std::time::Duration;

use weida_bridge::Route;

pub use crate::codec::TopicFilter;
pub use bind::Bind;
pub use check::{ConfigError, Refused};
pub(crate) use grant::Values;
pub use grant::{Glob, Grant, GrantFilter, PublishRate, Who};

/// Everything one MQTT adapter serves: its listeners, its routes, its logins and its grants.
#[derive(Debug, Clone)]
pub struct Config {
    /// Bound addresses, each with its own rules. At least one.
    pub listeners: Vec<ListenerConfig>,
    /// Routes that start at these listeners.
    pub ingress: Vec<IngressRoute>,
    /// Routes to the sessions of a listener group.
    pub egress: Vec<EgressRoute>,
    /// Who may do what, in file order; the first that matches decides alone. Empty denies all.
    pub grants: Vec<Grant>,
    /// Password files, read when the adapter is made.
    pub credentials: Vec<CredentialFile>,
    /// Bounds shared by all listeners.
    pub limits: Limits,
    /// First eight bytes of the gateway's fingerprint: the mark in `weida-via` and the name below
    /// `$reply/`. [gateway 8.2]
    pub gateway_id: [u8; 8],
    /// How long `run` may finish connections after its stop was cancelled.
    pub drain_timeout: Duration,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            listeners: Vec::new(),
            ingress: Vec::new(),
            egress: Vec::new(),
            grants: Vec::new(),
            credentials: Vec::new(),
            limits: Limits::default(),
            gateway_id: [0; 8],
            drain_timeout: Duration::from_secs(8),
        }
    }
}

/// One bound address with its rules. [mqtt 13.1]
///
/// Start from [`ListenerConfig::new`] and change fields: every default is the specification's.
#[derive(Debug, Clone)]
pub struct ListenerConfig {
    /// Name in logs, metrics, grants and routes.
    pub name: Box<str>,
    /// Where it is reached.
    pub bind: Bind,
    /// TLS, or `None` for plain TCP.
    pub tls: Option<TlsConfig>,
    /// MQTT over WebSocket and nothing else; `None` for MQTT directly on the transport. [mqtt 3.1]
    pub websocket: Option<WebSocket>,
    /// Accepted proofs of who a client is, in the order they are tried. [mqtt 9.1]
    pub auth: Vec<AuthMethod>,
    /// Tenant label, also `{tenant}` of grants and templates.
    pub tenant: Option<Box<str>>,
    /// Listener group: listeners of one group and one tenant share sessions and local traffic.
    pub group: Box<str>,
    /// Switches the exchange between this listener's clients off; only routes carry messages.
    pub routes_only: bool,
    /// Connections and sessions of this listener. Default 10 000.
    pub max_sessions: usize,
    /// Largest payload of one PUBLISH. Default 1 MiB; a packet may be 64 KiB larger.
    pub max_message_bytes: usize,
    /// Largest keep-alive a client may ask for; told as Server Keep Alive. Default 1200 s.
    pub keep_alive_max: Duration,
    /// What keep-alive 0 means. Default: replaced by `keep_alive_max`.
    pub keep_alive_zero: KeepAliveZero,
    /// Longest silence of a 3.1.1 client whose keep-alive 0 cannot be replaced. Default 1 h.
    pub idle_max: Duration,
    /// From accept to a complete CONNECT, TLS and WebSocket included. Default 5 s.
    pub handshake_timeout: Duration,
    /// What a 3.1.1 publisher gets where 3.1.1 has no negative answer. Default close.
    pub legacy_refusal: LegacyRefusal,
    /// Whether one ClientID belongs to one principal. Default yes.
    pub label_policy: LabelPolicy,
    /// Accepts passwords without TLS off loopback.
    pub allow_plaintext_password: bool,
    /// Reads a PROXY v2 header from these addresses before anything else; others are not asked
    /// for one. Empty switches it off.
    pub proxy_from: Vec<std::net::IpAddr>,
    /// Also refuses control characters and noncharacters in strings. [MQTT5 5.4.9]
    pub strict_utf8: bool,
    /// Checks the payload when the publisher says that it is UTF-8. Default off.
    pub validate_payload_utf8: bool,
    /// Outbound queue of one session.
    pub queue: QueueLimits,
    /// Principals whose full queue may hold publishers up, with [`QueueFull::Block`].
    pub queue_block_for: Vec<Who>,
    /// Longest life of a session without its client. Default zero: it ends with its connection.
    pub session_expiry_max: SessionExpiry,
    /// The same for 3.1.1 clients without Clean Session, which cannot ask. Default `session_expiry_max`.
    pub v3_session_expiry: Option<SessionExpiry>,
    /// Lets sessions of anonymous clients outlive their connections, although all of them are one principal.
    pub anonymous_sessions: bool,
    /// Whether sessions that outlive their connections outlive the process too, when the adapter has a store. Default yes.
    pub durable_sessions: bool,
    /// Whether a repeated QoS 2 message is known as one though the session ended with its connection, or with the process. It
    /// costs a write to the store for each message; without a store it has no effect. Default no.
    pub qos2_transient_dedup: bool,
    /// What a stop of the process does with the wills of sessions that outlive it. Default keep.
    pub will_on_shutdown: WillOnShutdown,
    /// Receive Maximum announced, and enforced exactly. Default 64.
    pub receive_maximum: u16,
    /// Unacknowledged publishes toward one client, at most its own Receive Maximum. Default 64, and 20 toward
    /// one of 3.1.1, which cannot say what it takes.
    pub max_inflight_out: Option<u16>,
    /// Topic aliases in each direction. Default 16.
    pub topic_alias_max: u16,
    /// Longest topic or filter in bytes. Default 1024.
    pub max_topic_bytes: usize,
    /// Most levels of a topic or filter. Default 32, never above 128.
    pub max_levels: usize,
    /// Longest ClientID in bytes. Default 128.
    pub max_client_id_bytes: usize,
    /// Highest QoS of a publish or subscription. Default 2.
    pub max_qos: u8,
    /// Publishes figures of the listener group below `$SYS/gateway/`. Default no; one listener of the group is enough.
    pub sys_topics: bool,
    /// Tells a client that asks for it where others can answer it, and opens those topics. Default no.
    pub response_information: bool,
    /// Who gets the messages of a shared subscription. Default least-inflight.
    pub share_strategy: ShareStrategy,
    /// When others get what a member of a shared subscription has not acknowledged. Default when its session ends.
    pub reassign: Reassign,
    /// Whether clients may publish retained messages and are sent them. Default yes.
    pub retain: bool,
    /// Retained messages whose publisher may not retain them any more are gone after a restart. Default on.
    pub check_retain_source: bool,
    /// No progress on a socket with data pending for this long closes it. Default 30 s.
    pub write_stall: Duration,
    /// What a QoS 0 publish that is not granted leads to. Default: dropped and counted.
    pub qos0_refusal: Qos0Refusal,
    /// How long a QoS 0 publish may stop its own connection when a route is full. Default 1 s.
    pub qos0_block: Duration,
    /// How long a verified password is remembered. Default 10 min; zero switches it off.
    pub auth_cache: Duration,
}

impl ListenerConfig {
    /// A plain TCP listener with the specification's defaults and no way to log in yet.
    pub fn new(name: &str, bind: Bind) -> Self {
        Self {
            name: name.into(),
            bind,
            tls: None,
            websocket: None,
            auth: Vec::new(),
            tenant: None,
            group: "default".into(),
            routes_only: false,
            max_sessions: 10_000,
            max_message_bytes: 1 << 20,
            keep_alive_max: Duration::from_secs(1200),
            keep_alive_zero: KeepAliveZero::Replace,
            idle_max: Duration::from_secs(3600),
            handshake_timeout: Duration::from_secs(5),
            legacy_refusal: LegacyRefusal::Close,
            label_policy: LabelPolicy::OnePrincipal,
            allow_plaintext_password: false,
            proxy_from: Vec::new(),
            strict_utf8: true,
            validate_payload_utf8: false,
            queue: QueueLimits::default(),
            queue_block_for: Vec::new(),
            session_expiry_max: SessionExpiry::After(Duration::ZERO),
            v3_session_expiry: None,
            anonymous_sessions: false,
            durable_sessions: true,
            qos2_transient_dedup: false,
            will_on_shutdown: WillOnShutdown::Keep,
            receive_maximum: 64,
            max_inflight_out: None,
            topic_alias_max: 16,
            max_topic_bytes: 1024,
            max_levels: 32,
            max_client_id_bytes: 128,
            max_qos: 2,
            sys_topics: false,
            response_information: false,
            share_strategy: ShareStrategy::LeastInflight,
            reassign: Reassign::OnSessionEnd,
            retain: true,
            check_retain_source: true,
            write_stall: Duration::from_secs(30),
            qos0_refusal: Qos0Refusal::Drop,
            qos0_block: Duration::from_secs(1),
            auth_cache: Duration::from_secs(600),
        }
    }

    /// Largest whole packet accepted: payload plus 64 KiB for topic and properties. [mqtt 8.1]
    pub fn max_packet_bytes(&self) -> usize {
        self.max_message_bytes.saturating_add(64 << 10)
    }
}

/// Who may upgrade an HTTP request to MQTT. [mqtt 3.1]
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WebSocket {
    /// Paths that are served, compared as they are written. Default `/mqtt`.
    pub paths: Vec<Box<str>>,
    /// Pages that may connect, as browsers spell an origin: `https://ui.example`; `*` is every page. Default none: only
    /// pages of the listener's own host and port, by HTTPS or with an address for a name, and whatever is no browser.
    pub origins: Vec<Box<str>>,
}

impl Default for WebSocket {
    fn default() -> Self {
        Self {
            paths: vec!["/mqtt".into()],
            origins: Vec::new(),
        }
    }
}

/// Certificate files of a TLS listener.
#[derive(Debug, Clone)]
pub struct TlsConfig {
    /// Certificate chain, PEM.
    pub cert_file: PathBuf,
    /// Private key, PEM.
    pub key_file: PathBuf,
    /// Anchors that client certificates are verified against, PEM.
    pub client_ca_file: Option<PathBuf>,
    /// Revoked client certificates, PEM.
    pub client_crl_file: Option<PathBuf>,
    /// Whether clients show a certificate.
    pub client_auth: ClientAuth,
}

/// Whether a TLS client shows a certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum ClientAuth {
    /// Never asked.
    #[default]
    None,
    /// Asked, not needed.
    Optional,
    /// The handshake fails without one.
    Required,
}

/// One accepted proof of who a client is. [mqtt 9.1]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AuthMethod {
    /// The kernel's word for the process behind a Unix socket.
    UnixPeer,
    /// The TLS client certificate.
    ClientCert,
    /// User name and password.
    Password,
    /// A password proved by SCRAM-SHA-256, 5.0 only. Needs the feature `scram`. [mqtt 9.3]
    Scram,
    /// Nobody in particular; only when spelled out, never a fallback of a failed login.
    Anonymous,
}

/// A password file and the tenant its users belong to.
#[derive(Debug, Clone)]
pub struct CredentialFile {
    /// `name:$argon2id$...` per line; mode without any right for others.
    pub path: PathBuf,
    /// Listeners of this tenant read it; `None` serves every listener without a tenant.
    pub tenant: Option<Box<str>>,
}

/// Bounds of one session's outbound side. [mqtt 8.1]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct QueueLimits {
    /// QoS 1 messages waiting or in flight. Default 1000.
    pub messages: usize,
    /// Bytes of those messages. Default 8 MiB.
    pub bytes: usize,
    /// What happens one past it. Default drop-newest.
    pub full: QueueFull,
    /// Keeps QoS 0 copies for clients that are away, within the same bounds. Default no.
    pub qos0_offline: bool,
    /// Messages at each end of a long queue that are held in memory; the store has the rest. Default 64.
    pub cache: usize,
    /// Bytes of QoS 0 copies and encoded packets that wait for the socket. Default 256 KiB.
    pub write_buffer_bytes: usize,
}

impl Default for QueueLimits {
    fn default() -> Self {
        Self {
            messages: 1000,
            bytes: 8 << 20,
            full: QueueFull::DropNewest,
            qos0_offline: false,
            cache: 64,
            write_buffer_bytes: 256 << 10,
        }
    }
}

/// How long a session lives without its client. [mqtt 4.8]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SessionExpiry {
    /// So long; zero ends it with its connection.
    After(Duration),
    /// Until its client ends it.
    Never,
}

impl SessionExpiry {
    /// Whether the session ends with its connection.
    pub fn is_zero(self) -> bool {
        self == Self::After(Duration::ZERO)
    }
}

/// What a stop of the process does with wills. [mqtt 7]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WillOnShutdown {
    /// They wait with their sessions, and go out after the next start when the client does not return.
    Keep,
    /// They go out.
    Publish,
}

/// What a full session queue does with a QoS 1 message. [mqtt 8.2]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum QueueFull {
    /// The new message is dropped and counted.
    DropNewest,
    /// The oldest message that was not sent yet is dropped and counted.
    DropOldest,
    /// As [`DropOldest`](Self::DropOldest); QoS 0 copies go first when their client is away, or all sessions together hold too
    /// much.
    DropOldestQos0First,
    /// The session ends, so the client hears that it missed something.
    EndSession,
    /// The publisher waits up to ten seconds for its acknowledgement; only for sessions of
    /// [`ListenerConfig::queue_block_for`], as the newest is dropped for others.
    Block,
}

impl QueueFull {
    /// The policy as configuration and metrics spell it.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::DropNewest => "drop-newest",
            Self::DropOldest => "drop-oldest",
            Self::DropOldestQos0First => "drop-oldest-qos0-first",
            Self::EndSession => "end-session",
            Self::Block => "block",
        }
    }
}

/// Which member of a shared subscription gets a message. [mqtt 5.5]
///
/// Only members whose client is connected and has a free place in its window are asked; the next one in turn otherwise.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum ShareStrategy {
    /// The one with the fewest unfinished messages.
    #[default]
    LeastInflight,
    /// Each in turn.
    RoundRobin,
    /// Any.
    Random,
    /// Always the same, until it cannot.
    Sticky,
    /// One topic always goes to the same one.
    HashTopic,
    /// One publisher always writes to the same one.
    HashClient,
}

/// When a QoS 1 message that a member of a shared subscription was sent and has not acknowledged goes to another one.
/// [mqtt 5.5]
///
/// One of QoS 2 stays with its client. [MQTT-4.8.2-4]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Reassign {
    /// When the session ends: until then its client may return and finish it.
    #[default]
    OnSessionEnd,
    /// As soon as the connection ends: sooner, and twice when the client had it already.
    OnDisconnect,
}

/// What keep-alive 0 means. [mqtt 8.3]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KeepAliveZero {
    /// No MQTT timeout.
    Allow,
    /// Replaced by `keep_alive_max` and told to the client (5.0 only).
    Replace,
}

/// What a 3.1.1 publisher gets where 3.1.1 has no negative answer. [gateway 2.5]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LegacyRefusal {
    /// The connection is closed.
    Close,
    /// The publish is acknowledged, dropped and counted.
    Swallow,
}

/// Whether one ClientID belongs to one principal. [mqtt 4.1]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LabelPolicy {
    /// The first principal owns the id while its session lives; others are refused.
    OnePrincipal,
    /// Equal ids of different principals are different sessions.
    Any,
}

/// What a QoS 0 publish without a grant leads to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Qos0Refusal {
    /// Dropped and counted.
    Drop,
    /// DISCONNECT 0x87.
    Disconnect,
}

/// A route that starts at a listener.
#[derive(Debug, Clone)]
pub struct IngressRoute {
    /// The half every adapter shares.
    pub route: Route,
    /// Only what this listener accepted enters the route.
    pub listener: Box<str>,
    /// Which topics.
    pub filter: TopicFilter,
    /// A publish above it enters as this QoS. Default 2.
    pub qos_cap: u8,
}

impl IngressRoute {
    /// A route with the specification's defaults.
    pub fn new(route: Route, listener: &str, filter: TopicFilter) -> Self {
        Self {
            route,
            listener: listener.into(),
            filter,
            qos_cap: 2,
        }
    }
}

/// A route to the sessions of the group that a listener belongs to.
#[derive(Debug, Clone)]
pub struct EgressRoute {
    /// The half every adapter shares; its `topic` template makes the MQTT topic.
    pub route: Route,
    /// Any listener of the group that receives.
    pub listener: Box<str>,
    /// QoS of the publish. Default 1.
    pub qos: u8,
    /// Every message is retained, whatever the route's own policy says.
    pub retain: bool,
    /// How the answer of a reply route is found.
    pub reply: ReplyMode,
}

impl EgressRoute {
    /// A route with the specification's defaults.
    pub fn new(route: Route, listener: &str) -> Self {
        Self {
            route,
            listener: listener.into(),
            qos: 1,
            retain: false,
            reply: ReplyMode::ResponseTopic,
        }
    }
}

/// How a reply route finds the MQTT answer. [reconciled R6]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReplyMode {
    /// Response Topic `$reply/<gateway>/<random>` plus Correlation Data; the first answer wins.
    ResponseTopic,
    /// One way: the requester gets an empty reply with the level reached.
    None,
}

/// Bounds shared by all listeners of the adapter. [mqtt 8.1]
#[derive(Debug, Clone)]
pub struct Limits {
    /// Sessions over all listeners. Default 20 000.
    pub max_sessions: usize,
    /// Connections of one address. Default 256.
    pub max_connections_per_ip: usize,
    /// Sessions of one principal, `anonymous` excepted. Default 1000.
    pub max_sessions_per_principal: usize,
    /// New connections per second over all addresses, burst twice as many. Default 1000.
    pub new_connections_per_second: u32,
    /// New connections per second of one address, burst twice as many. Default 20.
    pub new_connections_per_second_per_ip: u32,
    /// Per-address limits and bans do not apply to loopback. Default false.
    pub per_ip_exempt_loopback: bool,
    /// Filters of one session. Default 128.
    pub max_filters_per_session: usize,
    /// Filters of one SUBSCRIBE. Default 64.
    pub max_filters_per_packet: usize,
    /// Filters over all sessions. Default 100 000.
    pub max_filters_total: usize,
    /// Topics with a retained message, over all listener groups. Default 10 000.
    pub max_retained: usize,
    /// Bytes of those messages. Default 64 MiB.
    pub max_retained_bytes: usize,
    /// Bytes held for all clients together: copies in their queues, messages in front of full routes, packets being read.
    /// Beyond it queues are full, and a client that makes it grow further is not read or, with a packet over 64 KiB half
    /// read, told 0x97. Default 256 MiB.
    pub max_held_bytes: usize,
    /// Failed logins per minute of one address. Default 10.
    pub login_failures_per_ip: u32,
    /// Failed logins per minute of one user from one address. Default 5.
    pub login_failures_per_user: u32,
    /// How long a ban for failed logins lasts. Default 60 s.
    pub login_ban: Duration,
    /// Takeovers of one key within 60 s before the newest address is banned. Default 5.
    pub takeovers_per_minute: u32,
    /// How long that ban lasts. Default 30 s.
    pub takeover_ban: Duration,
    /// Password checks that wait for a core. Default 256.
    pub auth_queue: usize,
    /// Publishes whose route outcome is awaited after their client left. Default 65 536.
    pub max_finishing: usize,
    /// Their bytes in front of full routes; what finds no place is dropped and counted there. Default 64 MiB.
    pub max_finishing_bytes: usize,
    /// Connections of one listener that have not sent their CONNECT; while more of them wait, the oldest is closed after a second. Default 1024.
    pub max_handshakes: usize,
    /// Bytes of the user properties of one message. Default 256 KiB.
    pub max_meta_bytes: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            max_sessions: 20_000,
            max_connections_per_ip: 256,
            max_sessions_per_principal: 1000,
            new_connections_per_second: 1000,
            new_connections_per_second_per_ip: 20,
            per_ip_exempt_loopback: false,
            max_filters_per_session: 128,
            max_filters_per_packet: 64,
            max_filters_total: 100_000,
            max_retained: 10_000,
            max_retained_bytes: 64 << 20,
            max_held_bytes: 256 << 20,
            login_failures_per_ip: 10,
            login_failures_per_user: 5,
            login_ban: Duration::from_secs(60),
            takeovers_per_minute: 5,
            takeover_ban: Duration::from_secs(30),
            auth_queue: 256,
            max_finishing: 65_536,
            max_finishing_bytes: 64 << 20,
            max_handshakes: 1024,
            max_meta_bytes: weida_bridge::limits::MAX_META_BYTES,
        }
    }
}
