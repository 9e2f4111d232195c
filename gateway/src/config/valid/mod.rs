//! Checked configuration: what the rest of the gateway is built on. `[gateway.md 2]`
//!
//! Every value here is typed, has its default filled in and passed every cross check; references between tables are by
//! name and are known to resolve. Secrets print as `[hidden]`.

mod access;
mod amqp;
mod broker;
mod flow;
mod listen;
mod nats;
mod route;
mod store;
mod telemetry;
mod tenant;
mod zmq;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use weida_core::Fingerprint;

use crate::config::{Loaded, Role};

pub use access::{Allow, Credential, Glob, Grant, Rate, Who};
pub use amqp::{
    AddressEnd, AmqpBroker, AmqpListen, ExchangeEnd, NodeEnd, NodeReply, QueueEnd, ReplyVia,
    StreamOffset, Topology,
};
pub use broker::{Broker, BrokerKind};
pub use flow::{Breaker, Dedup, Flow, Ordering, RouteRate};
pub use listen::{
    AuthMethod, Bind, ClientAuth, KeepAliveZero, LabelPolicy, LegacyRefusal, Listen, ListenKind,
    MqttListen, Qos0Refusal, QueueFull, Reassign, ServerTls, SessionExpiry, ShareStrategy,
    WebSocket, WeidaListen, WillOnShutdown,
};
pub use nats::{
    AckMode, Answers, ConsumerName, DefaultConsumer, NatsBroker, NatsEnd, NatsPlace, Origin,
    Provision, Start, StreamOrigin, StreamTarget, SubjectOrigin, Target,
};
pub(crate) use route::NODES;
pub use route::{
    BrokerEnd, Buffer, Condition, DEAD_SUFFIX, DeadLetter, DeadLetterBounds, DeadLetterTo, End,
    ForeignEnd, Location, MqttEnd, OnFull, Overflow, ReplyMode, Retry, RouteConfig, Transform,
    Unroutable, WeidaEnd,
};
pub use store::{Engine, StoreSettings, SyncMode};
pub use telemetry::{Otlp, OtlpProtocol, Telemetry};
pub use tenant::Tenant;
pub use zmq::{
    CurveKey, CurveSecret, FrameLayout, OnError, SocketOptions, SocketPattern, TopicEncoding,
    ZmqAuth, ZmqEnd, ZmqListen, ZmqSocket,
};

/// One complete, checked configuration.
#[derive(Debug, Clone)]
pub struct Config {
    /// The process itself.
    pub gateway: Gateway,
    /// Who this process is on the weida side.
    pub identity: Identity,
    /// Listeners in file order; names are unique.
    pub listen: Vec<Listen>,
    /// Brokers that are dialled, in file order; names are unique.
    pub brokers: Vec<Broker>,
    /// Routes in file order; names are unique.
    pub routes: Vec<RouteConfig>,
    /// Tenants with limits of their own.
    pub tenants: Vec<Tenant>,
    /// Password files.
    pub credentials: Vec<Credential>,
    /// Grants in file order: the first whose `who` and `listen` match decides alone; none = denied.
    pub grants: Vec<Grant>,
    /// What outlives the process.
    pub store: StoreSettings,
    /// Bounds of the process.
    pub limits: Limits,
    /// Health, metrics.
    pub admin: Admin,
    /// Logs.
    pub telemetry: Telemetry,
    /// The audit log.
    pub audit: AuditSettings,
    /// Where all of it was written.
    pub loaded: Arc<Loaded>,
}

impl Config {
    /// The listener of that name.
    #[must_use]
    pub fn listener(&self, name: &str) -> Option<&Listen> {
        self.listen.iter().find(|listen| &*listen.name == name)
    }

    /// MQTT listeners in file order, with their names.
    pub fn mqtt_listeners(&self) -> impl Iterator<Item = (&Arc<str>, &MqttListen)> {
        self.listen.iter().filter_map(|listen| match &listen.kind {
            ListenKind::Mqtt(mqtt) => Some((&listen.name, &**mqtt)),
            ListenKind::Weida(_) | ListenKind::Zmq(_) | ListenKind::Amqp(_) => None,
        })
    }

    /// weida bindings in file order, with their names.
    pub fn weida_listeners(&self) -> impl Iterator<Item = (&Arc<str>, &WeidaListen)> {
        self.listen.iter().filter_map(|listen| match &listen.kind {
            ListenKind::Weida(weida) => Some((&listen.name, weida)),
            ListenKind::Mqtt(_) | ListenKind::Zmq(_) | ListenKind::Amqp(_) => None,
        })
    }

    /// ZeroMQ listeners in file order, with their names.
    pub fn zmq_listeners(&self) -> impl Iterator<Item = (&Arc<str>, &ZmqListen)> {
        self.listen.iter().filter_map(|listen| match &listen.kind {
            ListenKind::Zmq(zmq) => Some((&listen.name, &**zmq)),
            ListenKind::Weida(_) | ListenKind::Mqtt(_) | ListenKind::Amqp(_) => None,
        })
    }

    /// AMQP 1.0 listeners in file order, with their names.
    pub fn amqp_listeners(&self) -> impl Iterator<Item = (&Arc<str>, &AmqpListen)> {
        self.listen.iter().filter_map(|listen| match &listen.kind {
            ListenKind::Amqp(amqp) => Some((&listen.name, &**amqp)),
            ListenKind::Weida(_) | ListenKind::Mqtt(_) | ListenKind::Zmq(_) => None,
        })
    }
}

/// `[gateway]`: the process itself.
#[derive(Debug, Clone)]
pub struct Gateway {
    /// Label in logs and metrics; never an identity. Default `weida-gateway`.
    pub name: Arc<str>,
    /// Runtime threads; 0 = one per core.
    pub worker_threads: usize,
    /// Folder of the identity and the store.
    pub data_dir: PathBuf,
    /// Bound of the whole drain. Default 8 s. `[gateway.md 7.3]`
    pub drain_timeout: Duration,
    /// How long to go on serving, unready, before the drain stops accepting; part of `drain_timeout`. Default 0.
    pub drain_delay: Duration,
    /// A broker that is not reached at the start ends the process. Default false.
    pub strict_start: bool,
    /// Ready only while every broker is connected. Default false.
    pub strict_readiness: bool,
}

/// `[identity]`: the only thing weida peers see.
#[derive(Debug, Clone)]
pub struct Identity {
    /// PEM file holding the private key (and, without `cert_file`, the self-signed certificate).
    pub key_file: PathBuf,
    /// PEM file holding a CA-issued chain.
    pub cert_file: Option<PathBuf>,
    /// Whom we accept when dialled and when dialling. Empty: inbound any proved key (grants decide), outbound only what
    /// the dialled address names.
    pub trust: Vec<TrustEntry>,
}

/// One entry of `identity.trust`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TrustEntry {
    /// `sha256:...`: this public key.
    Pin(Fingerprint),
    /// `ca:PATH`: certificate authorities of a PEM file.
    Anchors(PathBuf),
}

/// `[limits]`: bounds of the process. `[gateway.md 10]`
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// Largest payload. Default 1 MiB.
    pub max_message_bytes: usize,
    /// Sessions of all listeners together. Default what the open-file limit allows, at most 20 000.
    pub max_sessions: usize,
    /// Connections of one IP address; loopback is exempt. Default 256.
    pub max_connections_per_ip: usize,
    /// Accepted connections per second. Default 1000.
    pub new_connections_per_second: u32,
    /// Filters of one session. Default 128.
    pub max_filters_per_session: usize,
    /// Filters of all sessions. Default 100 000.
    pub max_filters_total: usize,
    /// Topics with a retained message. Default 10 000.
    pub max_retained: usize,
    /// Bytes of those messages. Default 64 MiB.
    pub max_retained_bytes: usize,
    /// Bytes held for all MQTT clients together. Default 256 MiB.
    pub max_held_bytes: usize,
    /// Bytes of `meta`. Default and most 256 KiB.
    pub max_meta_bytes: usize,
    /// Bytes of the weida topic that a foreign name becomes. Default and most 256.
    pub max_topic_bytes: usize,
    /// When memory is short; none where the machine does not tell how much it has.
    pub memory: Option<MemoryLimits>,
    /// What one MQTT client may cost others.
    pub clients: ClientLimits,
}

/// `memory_high` and `memory_max`, in bytes of this process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MemoryLimits {
    /// From here on new sessions are refused and routes hold half. Default 75 % of the machine.
    pub high: u64,
    /// From here on nothing is read that has to be kept. Default 90 %.
    pub max: u64,
}

/// The keys of `[limits]` that keep one MQTT client from taking the place of others. `[mqtt 8.1]`
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClientLimits {
    /// Accepted connections of one address in a second; loopback is exempt. Default 20.
    pub new_connections_per_second_per_ip: u32,
    /// Connections of one listener on their way to CONNACK. Default 1024.
    pub max_handshakes: usize,
    /// Sessions of one principal; anonymous clients are exempt. Default 1000.
    pub max_sessions_per_principal: usize,
    /// Filters of one SUBSCRIBE. Default 64.
    pub max_filters_per_packet: usize,
    /// Wrong logins of one address in a minute. Default 10.
    pub login_failures_per_ip: u32,
    /// Wrong logins of one user from one address in a minute. Default 5.
    pub login_failures_per_user: u32,
    /// How long the ban lasts that follows. Default 60 s.
    pub login_ban: Duration,
    /// Password checks that wait for a core. Default 256.
    pub login_queue: usize,
    /// Takeovers of one client id in a minute. Default 5.
    pub takeovers_per_minute: u32,
    /// How long the ban lasts that follows. Default 30 s.
    pub takeover_ban: Duration,
    /// Publishes whose routes have not answered when their clients have left. Default 65 536.
    pub max_finishing: usize,
    /// Their bytes in front of full routes. Default 64 MiB.
    pub max_finishing_bytes: usize,
}

impl Default for ClientLimits {
    fn default() -> Self {
        let usual = weida_mqtt::config::Limits::default();
        Self {
            new_connections_per_second_per_ip: usual.new_connections_per_second_per_ip,
            max_handshakes: usual.max_handshakes,
            max_sessions_per_principal: usual.max_sessions_per_principal,
            max_filters_per_packet: usual.max_filters_per_packet,
            login_failures_per_ip: usual.login_failures_per_ip,
            login_failures_per_user: usual.login_failures_per_user,
            login_ban: usual.login_ban,
            login_queue: usual.auth_queue,
            takeovers_per_minute: usual.takeovers_per_minute,
            takeover_ban: usual.takeover_ban,
            max_finishing: usual.max_finishing,
            max_finishing_bytes: usual.max_finishing_bytes,
        }
    }
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            max_message_bytes: 1024 * 1024,
            max_sessions: 20_000,
            max_connections_per_ip: 256,
            new_connections_per_second: 1000,
            max_filters_per_session: 128,
            max_filters_total: 100_000,
            max_retained: 10_000,
            max_retained_bytes: 64 * 1024 * 1024,
            max_held_bytes: 256 * 1024 * 1024,
            max_meta_bytes: 256 * 1024,
            max_topic_bytes: 256,
            memory: None,
            clients: ClientLimits::default(),
        }
    }
}

/// `[admin]`: `/livez`, `/readyz`, `/metrics`.
#[derive(Debug, Clone)]
pub struct Admin {
    /// Address; port 0 lets the system choose. Default `127.0.0.1:7480`.
    pub bind: SocketAddr,
    /// SHA-256 of the bearer token; set whenever `bind` is not loopback or `metrics_auth` is true.
    pub token: Option<Secret>,
    /// Whether `/metrics`, `/livez` and `/readyz` want the token too.
    pub metrics_auth: bool,
    /// Whether there is a page for people at `/`. Default true.
    pub dashboard: bool,
    /// The same pages for processes of this machine.
    pub socket: Option<AdminSocket>,
    /// Serve the address over TLS. Default no.
    pub tls: Option<ServerTls>,
    /// What somebody may with a client certificate. Default everything.
    pub client_role: Role,
}

impl Admin {
    /// Whether client certificates are asked for.
    #[must_use]
    pub fn knows_certificates(&self) -> bool {
        let tls = self.tls.as_ref();
        tls.is_some_and(|it| it.client_auth != ClientAuth::None)
    }
}

/// Where processes of this machine find the admin pages.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AdminSocket {
    /// The file.
    pub path: PathBuf,
    /// The configuration names it, so it must be there.
    pub required: bool,
}

/// `telemetry.audit`: who changed what.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AuditSettings {
    /// Where lines go.
    pub to: AuditTo,
    /// A file of this size is followed by a new one. Default 64 MiB.
    pub rotate_bytes: u64,
    /// Files kept beside the newest. Default 8.
    pub keep: usize,
}

/// Where audit lines go.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AuditTo {
    /// Into a file, each with the digest of the one before it.
    File(PathBuf),
    /// Into the log, with code `AUD001`.
    Stderr,
}

/// A value that never prints and is wiped when dropped.
#[derive(Clone)]
pub struct Secret(zeroize::Zeroizing<String>);

impl Secret {
    /// Takes the text over.
    #[must_use]
    pub fn new(text: String) -> Self {
        Self(zeroize::Zeroizing::new(text))
    }

    /// The text itself; never log it.
    #[must_use]
    pub fn reveal(&self) -> &str {
        &self.0
    }

    /// The SHA-256 that it is, written as `sha256:` and 64 hexadecimal digits, when it is one. Digits alone are a secret like any other:
    /// that is what random generators print.
    #[must_use]
    pub fn digest(&self) -> Option<[u8; 32]> {
        let text = self.reveal().strip_prefix("sha256:")?;
        let mut digest = [0; 32];
        if text.len() != 64 || !text.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            return None;
        }
        for (byte, at) in digest.iter_mut().zip((0..64).step_by(2)) {
            *byte = u8::from_str_radix(&text[at..at + 2], 16).ok()?;
        }
        Some(digest)
    }
}

impl std::fmt::Debug for Secret {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("[hidden]")
    }
}
