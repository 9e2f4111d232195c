//! The tables and keys that all protocols share.

use std::fmt;
use std::net::{AddrParseError, SocketAddr};
use std::path::PathBuf;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use super::units::SECOND;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use smart_default::SmartDefault;
use weida_core::Fingerprint;

use super::{
    Alpn, Count, DAY, Diagnostics, FilePath, GIB, HOUR, KIB, MIB, OneOrMany, Secret, Section, Size,
    Time,
};
use crate::{Reconnect, report};

/// The keys that all brokers have.
#[derive(Debug, Clone, Default, PartialEq, Deserialize, JsonSchema)]
pub struct BrokerConfig {
    /// The broker's address, such as `"mqtt://localhost"`, or a list of addresses for failover.
    pub url: OneOrMany<String>,
    /// The user name for the login.
    pub username: Option<String>,
    /// The password for the login.
    pub password: Option<Secret>,
    /// Certificates for an address that uses TLS. They are read again for every connection.
    pub tls: Option<ClientTlsConfig>,
    /// Allows sending the password to another machine without TLS.
    #[serde(default)]
    pub allow_plaintext_password: bool,
    /// An HTTP proxy to connect through, as `"http://HOST:PORT"` or `"http://USER@HOST:PORT"`. For
    /// an HTTP server, the default comes from `HTTPS_PROXY`, `HTTP_PROXY` and `NO_PROXY`.
    pub proxy: Option<String>,
    /// The password of the user in `proxy`.
    pub proxy_password: Option<Secret>,
    /// How long one attempt to connect may take, including TLS. The default is 10 s.
    pub connect_timeout: Option<Time<1, HOUR>>,
    /// The delays between attempts to connect.
    #[serde(default)]
    pub reconnect: ReconnectConfig,
}

/// The TLS settings of a broker connection.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ClientTlsConfig {
    /// A PEM file with the authorities to trust, or with the broker's own self-signed certificate.
    /// The default is the system's authorities.
    pub ca_file: Option<FilePath>,
    /// The SHA-256 of the broker's public key or certificate, as `"sha256//BASE64"` or in
    /// hexadecimal, or a list of them. Only a broker that matches is trusted, whatever the issuer,
    /// names and dates of its certificate.
    pub pin: OneOrMany<String>,
    /// A PEM file with the client certificate and its chain.
    pub cert_file: Option<FilePath>,
    /// A PEM file with the key of the client certificate.
    pub key_file: Option<FilePath>,
    /// The name that the broker's certificate must have. The default is the host of `url`.
    pub server_name: Option<String>,
    /// The ALPN name to offer, such as `"x-amzn-mqtt-ca"`, or `true` for the protocol's own name.
    /// Some cloud brokers require one on port 443.
    pub alpn: Alpn,
}

/// The delays between attempts to connect. They double, with random jitter.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize, JsonSchema, SmartDefault)]
#[serde(default)]
pub struct ReconnectConfig {
    /// The first delay.
    #[default(Time::new(200))]
    pub min: Time<1, HOUR>,
    /// The longest delay.
    #[default(Time::new(30_000))]
    pub max: Time<1, HOUR>,
}

impl From<ReconnectConfig> for Reconnect {
    fn from(config: ReconnectConfig) -> Self {
        Self {
            min: config.min.get(),
            max: config.max.get(),
            ..Self::default()
        }
    }
}

/// The keys that all listeners have.
#[derive(Debug, Clone, Default, PartialEq, Deserialize, JsonSchema)]
pub struct ListenerConfig {
    /// The address to listen on, such as `"127.0.0.1:1883"`. Port 0 lets the system choose.
    pub bind: OneOrMany<String>,
    /// The authentication methods, in the order in which they are tried.
    #[serde(default)]
    pub auth: Vec<AuthMethod>,
    /// The listener's certificate. Without it, the listener does not use TLS.
    pub tls: Option<ServerTlsConfig>,
    /// Accepts passwords from other machines without TLS.
    #[serde(default)]
    pub allow_plaintext_password: bool,
    /// The most sessions. The default is 10,000, or `limits.max_sessions` if that is lower.
    pub max_sessions: Option<Count<1, 1_000_000>>,
    /// The largest payload. The default is the largest of `limits.max_message_bytes` and the limits
    /// of the listener's routes. For MQTT it is at least 16 MiB unless `[limits]` sets the key.
    pub max_message_bytes: Option<Size<KIB, GIB>>,
    /// How long a client may take to log in, including TLS. The default depends on the protocol.
    pub handshake_timeout: Option<Time<100, HOUR>>,
}

/// A way for a client to authenticate.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum AuthMethod {
    /// A user name and password from a `[[credential]]` file.
    Password,
    /// A JSON Web Token in the password field, checked as a `[[credential]]` with `jwt` says.
    Jwt,
    /// A user name and password, checked by the server of a `[[credential]]` with `http`.
    Http,
    /// A certificate issued by an authority in `tls.client_ca_file`.
    ClientCert,
    /// SCRAM-SHA-256, with a user from a `[[credential]]` file.
    Scram,
    /// The user ID of the process behind a Unix socket.
    UnixPeer,
    /// No authentication.
    Anonymous,
}

impl AuthMethod {
    /// Returns whether the client sends a secret in the password field.
    #[must_use]
    pub const fn uses_password(&self) -> bool {
        matches!(self, Self::Password | Self::Jwt | Self::Http)
    }
}

/// The TLS settings of a listener. The files are read again when they change.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, JsonSchema)]
pub struct ServerTlsConfig {
    /// A PEM file with the certificate and its chain.
    pub cert_file: FilePath,
    /// A PEM file with the key of the certificate.
    pub key_file: FilePath,
    /// A PEM file with the authorities that issue client certificates.
    pub client_ca_file: Option<FilePath>,
    /// A PEM file with lists of revoked client certificates.
    pub client_crl_file: Option<FilePath>,
    /// Whether clients must present a certificate. The default is `optional` with `client_ca_file`.
    pub client_auth: Option<ClientAuth>,
}

impl ServerTlsConfig {
    /// Returns `client_auth`, or its default.
    #[must_use]
    pub const fn client_auth(&self) -> ClientAuth {
        match (self.client_auth, &self.client_ca_file) {
            (Some(configured), _) => configured,
            (None, Some(_)) => ClientAuth::Optional,
            (None, None) => ClientAuth::None,
        }
    }
}

/// Whether a listener asks for client certificates.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum ClientAuth {
    /// The listener does not ask for a certificate.
    #[default]
    None,
    /// The listener verifies a certificate if the client presents one.
    Optional,
    /// The listener rejects clients without a valid certificate.
    Required,
}

/// `[limits]`: bounds of the whole process.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, JsonSchema, SmartDefault)]
#[serde(default)]
pub struct Limits {
    /// The largest payload of routes and listeners that set no limit of their own. Without this key,
    /// a route from MQTT takes up to 16 MiB if its share of memory allows.
    #[default(Size::new(MIB))]
    pub max_message_bytes: Size<KIB, { 255 * MIB }>,
    /// The most sessions of all listeners. The default is lower if the open-file limit requires it.
    #[default(Count::new(20_000))]
    pub max_sessions: Count<1, 1_000_000>,
    /// The most connections from one address at one listener, except from loopback. The default is
    /// three quarters of the listener's sessions.
    pub max_connections_per_ip: Option<Count<1, 1_000_000>>,
    /// The most clients that log in per second at one listener. Further connections wait. By
    /// default, only `max_handshakes` limits them.
    pub new_connections_per_second: Option<Count<1, 1_000_000>>,
    /// The most subscriptions of one session.
    #[default(Count::new(10_000))]
    pub max_filters_per_session: Count<1, 100_000>,
    /// The most subscriptions of all sessions.
    #[default(Count::new(1_000_000))]
    pub max_filters_total: Count<1, 10_000_000>,
    /// MQTT: the most topics with a retained message. The default is 100,000, or one for each
    /// 4 KiB of `memory_high` if that is less, and at least 8,192.
    #[default(Count::new(100_000))]
    #[schemars(transform = without_default)]
    pub max_retained: Count<0, 100_000_000>,
    /// MQTT: the total size of retained messages. The default is an eighth of `memory_high`,
    /// between 4 and 64 MiB.
    #[default(Size::new(64 * MIB))]
    #[schemars(transform = without_default)]
    pub max_retained_bytes: Size<0, { 1024 * GIB }>,
    /// The total size of the queues and buffers of MQTT clients. Large MQTT packets and HTTP bodies
    /// that are being received may take as much again. The default is a third of `memory_high`,
    /// and at least 24 MiB.
    #[default(Size::new(256 * MIB))]
    #[schemars(transform = without_default)]
    pub max_held_bytes: Size<MIB, { 1024 * GIB }>,
    /// MQTT: the total size of the user properties of one PUBLISH.
    #[default(Size::new(256 * KIB))]
    pub max_meta_bytes: Size<0, { 256 * KIB }>,
    /// The most connections accepted per second from one address, except loopback. By default, 200
    /// may fail to log in or get no permission. If `new_connections_per_second` is set, an address
    /// gets three quarters of it.
    pub new_connections_per_second_per_ip: Option<Count<1, 1_000_000>>,
    /// The most connections of one listener that are logging in. Further clients wait.
    #[default(Count::new(1024))]
    pub max_handshakes: Count<1, 65_536>,
    /// The most sessions of one principal, except `anonymous` and weida peers, at one listener or
    /// at all MQTT listeners together. The default is three quarters of the listener's sessions.
    pub max_sessions_per_principal: Option<Count<1, 1_000_000>>,
    /// The number of different wrong passwords per minute after which one user name is locked out
    /// at one address.
    #[default(Count::new(5))]
    pub login_failures_per_user: Count<1, 1_000_000>,
    /// How long such a lockout lasts.
    #[default(Time::new(60_000))]
    pub login_ban: Time<1000, DAY>,
    /// MQTT: takeovers of one client ID per minute above which each further one waits for 1 s.
    /// Not a key: only tests change it.
    #[default(Count::new(60))]
    #[serde(skip)]
    pub takeovers_per_minute: Count<1, 1_000_000>,
    /// The bytes of memory for all logins, until the free memory is measured. Not a key: it follows
    /// `memory_high`.
    #[default(1 << 30)]
    #[serde(skip)]
    pub session_memory: usize,
}

/// Hides the default of a key that the gateway derives from its memory. The struct's own default
/// applies only if that is unknown.
fn without_default(schema: &mut schemars::Schema) {
    schema.remove("default");
}

/// The gateway's key, and the weida peers that it trusts.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct IdentitySettings {
    /// A PEM file with the private key, and without `cert_file` also a self-signed certificate.
    pub key_file: PathBuf,
    /// A PEM file with a certificate chain from an authority.
    pub cert_file: Option<PathBuf>,
    /// The trusted peers. If empty, listeners accept any key, and URLs must name their peer's key.
    pub trust: Vec<TrustEntry>,
}

/// The connections between this gateway and others.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, JsonSchema, SmartDefault)]
#[serde(default)]
pub struct LinkSettings {
    /// How often an idle link to a hub sends a packet. The hub counts the site as offline after
    /// three of these. Many NAT routers forget a connection after 30 s.
    #[default(Time::new(25 * SECOND))]
    pub keep_alive: Time<SECOND, MAX_KEEP_ALIVE>,
    /// Uses TCP where UDP does not work, and serves TCP at the port of each weida listener.
    #[default(true)]
    pub tcp_fallback: bool,
    /// An HTTP proxy for those TCP connections, as `"http://HOST:PORT"` or
    /// `"http://USER@HOST:PORT"`.
    pub proxy: Option<String>,
    /// The password of the user in `proxy`.
    pub proxy_password: Option<Secret>,
}

const MAX_KEEP_ALIVE: u64 = 1800 * SECOND;

impl LinkSettings {
    /// The longest `keep_alive`.
    pub const MAX_KEEP_ALIVE: Duration = Duration::from_millis(MAX_KEEP_ALIVE);
}

/// A `[[peer]]` table: the operator's name for a key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NamedPeer {
    /// The name. It has no separator or wildcard of any protocol.
    pub name: Arc<str>,
    /// The key, which remains the peer's identity.
    pub key: Fingerprint,
    /// A second key with the same name and groups, during a rotation.
    pub second_key: Option<Fingerprint>,
    /// The groups that ACL rules can name.
    pub groups: Vec<String>,
}

impl NamedPeer {
    /// Returns its one or two keys.
    pub fn keys(&self) -> impl Iterator<Item = Fingerprint> + use<> {
        std::iter::once(self.key).chain(self.second_key)
    }
}

/// One entry of `identity.trust`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TrustEntry {
    /// `sha256:HEX`: the peer with this public key.
    Pin(Fingerprint),
    /// `ca:PATH`: peers with a certificate from an authority in this PEM file.
    Anchors(PathBuf),
}

/// The address of a listener: `127.0.0.1:1883` or `unix:/run/gateway.sock`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Bind {
    /// An IP address and port.
    Ip(SocketAddr),
    /// The path of a Unix socket.
    Unix(PathBuf),
}

impl Bind {
    /// Returns the IP address and port.
    #[must_use]
    pub const fn ip(&self) -> Option<SocketAddr> {
        match self {
            Self::Ip(address) => Some(*address),
            Self::Unix(_) => None,
        }
    }

    /// Returns whether only this machine can reach the address.
    #[must_use]
    pub const fn is_local(&self) -> bool {
        match self {
            Self::Ip(address) => address.ip().is_loopback(),
            Self::Unix(_) => true,
        }
    }

    /// Parses the `bind` key of `section`, which must hold exactly one address, and reports any
    /// error.
    ///
    /// Host names other than `localhost` are rejected, so that the exposed interfaces never depend
    /// on DNS.
    pub fn check(
        addresses: &[String],
        allow_unix: bool,
        section: &Section,
        out: &mut Diagnostics,
    ) -> Option<Self> {
        let location = section.value("bind");
        let [text] = addresses else {
            report!(out, error "E005" at location, "`bind` must be exactly one address";
                help: "write one address, and add a `[[listener]]` for each other one");
            return None;
        };
        match text.parse() {
            Ok(Self::Unix(_)) if !allow_unix => {
                report!(out, error "E020" at location, "Unix sockets are not supported here";
                    help: "use `127.0.0.1:PORT`, which only this machine can reach");
            }
            Ok(Self::Unix(path)) => {
                let resolved = section.resolve_path(&path);
                let max = weida_core::MAX_SOCKET_PATH_BYTES;
                if !path.as_os_str().is_empty() && resolved.as_os_str().len() <= max {
                    return Some(Self::Unix(resolved));
                }
                report!(out, error "E020" at location,
                    "the path in {text:?} must have 1 to {max} bytes";
                    help: "use a short path: `unix:/run/weida/clients.sock`");
            }
            Ok(address) => return Some(address),
            Err(_) => {
                let is_port = |port: &&str| port.parse::<u16>().is_ok();
                let port = text.rsplit(':').next().filter(is_port).unwrap_or("PORT");
                report!(out, error "E020" at location, "{text:?} is not an IP address with a port";
                    help: "write `bind = \"127.0.0.1:{port}\"` for this machine only, or \
                           `\"0.0.0.0:{port}\"` for all interfaces");
            }
        }
        None
    }
}

impl fmt::Display for Bind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Ip(address) => address.fmt(f),
            Self::Unix(path) => write!(f, "unix:{}", path.display()),
        }
    }
}

impl FromStr for Bind {
    type Err = AddrParseError;

    fn from_str(text: &str) -> Result<Self, AddrParseError> {
        match (text.strip_prefix("unix:"), text.strip_prefix("localhost:")) {
            (Some(path), _) => Ok(Self::Unix(path.into())),
            (None, Some(port)) => format!("127.0.0.1:{port}").parse().map(Self::Ip),
            (None, None) => text.parse().map(Self::Ip),
        }
    }
}
