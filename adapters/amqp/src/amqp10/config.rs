//! What the listeners are told: plain values, already typed, checked together by [`Config::check`]. [amqp 18]

use std::collections::HashSet;
use std::fmt;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use weida_bridge::{AckOn, BoxFuture, DeliveryClass, FabricError, MetaNames, Route};

use super::termini::Termini;
use crate::error::TlsError;

/// Everything that AMQP 1.0 clients are served.
#[derive(Debug, Clone)]
pub struct Config {
    /// Bound addresses, each with its own rules. At least one.
    pub listeners: Vec<ListenerConfig>,
    /// Routes from clients to weida.
    pub ingress: Vec<IngressRoute>,
    /// Routes from weida to clients.
    pub egress: Vec<EgressRoute>,
    /// Who may do what, in file order; the first that matches decides alone. Empty denies all.
    pub grants: Vec<Grant>,
    /// How long `run` may finish what is on its way after its stop was cancelled. Default 8 s.
    pub drain_timeout: Duration,
    /// Where links are that outlive their connections; needed by listeners with `durable_terminus`.
    pub termini: Option<Arc<Termini>>,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            listeners: Vec::new(),
            ingress: Vec::new(),
            egress: Vec::new(),
            grants: Vec::new(),
            drain_timeout: Duration::from_secs(8),
            termini: None,
        }
    }
}

/// Whoever knows the passwords of clients. [amqp 11]
pub trait Logins: Send + Sync + fmt::Debug + 'static {
    /// Whether this is the user's password. One that nobody has takes as long.
    fn verify<'a>(&'a self, user: &'a str, password: &'a [u8]) -> BoxFuture<'a, bool>;

    /// Whether somebody may be this user, for warnings and nothing else; true where nobody can tell.
    fn may_know(&self, _user: &str) -> bool {
        true
    }
}

/// Bytes of messages without an outcome, beyond which nothing more is read from a client, or sent to it.
pub(crate) const HELD_BYTES: usize = 2 << 20;

/// Bytes of messages without an outcome, beyond which a client may use up its windows and no more.
pub(crate) const FULL_BYTES: usize = HELD_BYTES / 2;

/// Bytes that wait for the socket of a client, beyond which nothing more is read or sent.
pub(crate) const OUT_BYTES: usize = 256 << 10;

/// The most memory that one client of a listener with this `max_message_bytes` can take, TLS not counted.
#[must_use]
pub const fn most_held(max_message_bytes: usize) -> usize {
    // Each way what may be held and the message that exceeds it; two messages that have not come whole; what goes out; and what a link
    // finds that comes back.
    let message = max_message_bytes.saturating_add(SECTIONS_BYTES);
    message
        .saturating_mul(5)
        .saturating_add(3 * HELD_BYTES + 2 * OUT_BYTES)
}

/// Room for the sections of a message beside its payload.
pub(crate) const SECTIONS_BYTES: usize = 64 << 10;

/// One bound address with its rules. Start from [`ListenerConfig::new`] and change fields.
#[derive(Debug, Clone)]
pub struct ListenerConfig {
    /// Name in logs, metrics, grants and routes.
    pub name: Box<str>,
    /// Where it is reached; port 0 lets the system choose.
    pub bind: SocketAddr,
    /// TLS from the first byte, or `None` for plain TCP.
    pub tls: Option<TlsConfig>,
    /// Accepted proofs of who a client is, in the order they are offered.
    pub auth: Vec<AuthMethod>,
    /// Who knows the passwords; needed with [`AuthMethod::Password`].
    pub logins: Option<Arc<dyn Logins>>,
    /// Accepts passwords without TLS off loopback. Default false.
    pub allow_plaintext_password: bool,
    /// What we call ourselves. Default `weida-gateway`.
    pub container_id: Box<str>,
    /// Connections. Default 1024.
    pub max_sessions: usize,
    /// Connections of one IP address. Default 256.
    pub max_connections_per_ip: usize,
    /// Connections of one login or certificate. Default 64.
    pub max_connections_per_principal: usize,
    /// Connections that have not logged in yet. Default 64.
    pub max_handshakes: usize,
    /// Connections accepted in a second; more wait in the backlog. Default 1000.
    pub new_connections_per_second: u32,
    /// From accept to open, TLS and login included. Default 10 s.
    pub handshake_timeout: Duration,
    /// Silence after which a client is given up. Default 30 s.
    pub idle_timeout: Duration,
    /// Largest payload. Default 1 MiB; a message may be 64 KiB larger.
    pub max_message_bytes: usize,
    /// Largest frame. Default 64 KiB.
    pub max_frame_bytes: u32,
    /// Keeps what clients have not settled of links that ask for it, beyond their connections and our process. Default false.
    pub durable_terminus: bool,
    /// Links of one login or certificate that are kept. Default 64.
    pub max_termini_per_principal: usize,
    /// Anonymous clients with the same container-id are one client, and may take over each other's links. Default false.
    pub anonymous_sessions: bool,
    /// Refuses links that ask for durable state where there is none, instead of answering that. Default false.
    pub strict_terminus: bool,
    /// Takes links without an address, whose messages each say where they go; each is allowed by itself. Default false: such a link brings
    /// answers to requests, and nothing else.
    pub anonymous_relay: bool,
    /// Refuses links with filters that are not applied instead of leaving those out of the answer. Default false.
    pub require_filters: bool,
    /// Tells "not allowed" from "not there". Default false.
    pub disclose: bool,
}

impl ListenerConfig {
    /// A plain TCP listener with the specification's defaults and no way to log in yet.
    #[must_use]
    pub fn new(name: &str, bind: SocketAddr) -> Self {
        Self {
            name: name.into(),
            bind,
            tls: None,
            auth: Vec::new(),
            logins: None,
            allow_plaintext_password: false,
            container_id: "weida-gateway".into(),
            max_sessions: 1024,
            max_connections_per_ip: 256,
            max_connections_per_principal: 64,
            max_handshakes: 64,
            new_connections_per_second: 1000,
            handshake_timeout: Duration::from_secs(10),
            idle_timeout: Duration::from_secs(30),
            max_message_bytes: 1 << 20,
            max_frame_bytes: 64 << 10,
            durable_terminus: false,
            max_termini_per_principal: 64,
            anonymous_sessions: false,
            strict_terminus: false,
            anonymous_relay: false,
            require_filters: false,
            disclose: false,
        }
    }

    /// Largest message with its sections.
    pub(crate) const fn max_encoded_bytes(&self) -> usize {
        self.max_message_bytes.saturating_add(SECTIONS_BYTES)
    }
}

/// Certificate files of a TLS listener.
#[derive(Debug, Clone)]
pub struct TlsConfig {
    /// Certificate chain, PEM.
    pub cert_file: PathBuf,
    /// Private key, PEM.
    pub key_file: PathBuf,
    /// Anchors that client certificates are verified against, PEM. Without it nobody is asked for one.
    pub client_ca_file: Option<PathBuf>,
    /// Revocation lists of those anchors, PEM.
    pub client_crl_file: Option<PathBuf>,
    /// The handshake fails without a client certificate. Default false.
    pub require_client_cert: bool,
}

/// One accepted proof of who a client is. [amqp 11]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AuthMethod {
    /// The TLS client certificate: SASL EXTERNAL.
    ClientCert,
    /// Login and password: SASL PLAIN.
    Password,
    /// Nobody in particular: SASL ANONYMOUS, or no login at all.
    Anonymous,
}

/// A route from an address that clients send to.
#[derive(Debug, Clone)]
pub struct IngressRoute {
    /// The half every adapter shares.
    pub route: Route,
    /// Name of the listener.
    pub listener: Box<str>,
    /// What clients attach to; a leading `/` may be there or not.
    pub address: Box<str>,
    /// Messages that a client may have unsettled on one link. Default 128.
    pub credit: u32,
    /// The topic of a message without a subject. Default empty.
    pub default_topic: Box<str>,
    /// A body that is one string or binary value is taken as it reads, not as it is encoded. Default false.
    pub text_body: bool,
    /// Application properties that stay behind.
    pub drop_meta: MetaNames,
}

impl IngressRoute {
    /// A route with the specification's defaults.
    #[must_use]
    pub fn new(route: Route, listener: &str, address: &str) -> Self {
        Self {
            route,
            listener: listener.into(),
            address: address.into(),
            credit: 128,
            default_topic: Box::default(),
            text_body: false,
            drop_meta: MetaNames::default(),
        }
    }
}

/// A route to an address that clients read.
#[derive(Debug, Clone)]
pub struct EgressRoute {
    /// The half every adapter shares; its `topic` template makes the subject.
    pub route: Route,
    /// Name of the listener.
    pub listener: Box<str>,
    /// What clients attach to; a leading `/` may be there or not.
    pub address: Box<str>,
    /// Every receiver gets each message, instead of one of them. Default false.
    pub fans_out: bool,
    /// Its messages may wait for a client in our store, which then answers for them to their source. False where the source looks after
    /// those that nobody takes. Default true.
    pub may_keep: bool,
}

impl EgressRoute {
    /// A route with the specification's defaults.
    #[must_use]
    pub fn new(route: Route, listener: &str, address: &str) -> Self {
        Self {
            route,
            listener: listener.into(),
            address: address.into(),
            fans_out: false,
            may_keep: true,
        }
    }
}

/// One `[[grant]]`: the first whose `who` and `listen` match decides alone. [amqp 11]
#[derive(Debug, Clone, Default)]
pub struct Grant {
    /// Principals it speaks about, exact or with a `*` at the end.
    pub who: Vec<Box<str>>,
    /// Listener it holds on, or `None` for every one.
    pub listen: Option<Box<str>>,
    /// Addresses that may be sent to, exact or with a `*` at the end.
    pub publish: Vec<Box<str>>,
    /// Of those, the ones that may not.
    pub deny_publish: Vec<Box<str>>,
    /// Addresses that may be read, exact or with a `*` at the end.
    pub subscribe: Vec<Box<str>>,
    /// Of those, the ones that may not.
    pub deny_subscribe: Vec<Box<str>>,
}

/// A configuration that cannot be honoured, with every reason found.
#[derive(Debug, thiserror::Error)]
#[error("{} problem(s) in the AMQP 1.0 configuration, first: {}", refused.len(), first(refused))]
pub struct ConfigError {
    /// Every reason, in the order of the configuration. Never empty.
    pub refused: Vec<Refused>,
}

fn first(refused: &[Refused]) -> String {
    refused
        .first()
        .map_or_else(String::new, ToString::to_string)
}

/// One reason why a configuration is refused.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Refused {
    /// Names are unique.
    #[error("listener {name:?} is defined twice")]
    DuplicateListener {
        /// The name.
        name: Box<str>,
    },
    /// Names are unique in each direction; a route between two addresses has one of each.
    #[error("route {name:?} is defined twice")]
    DuplicateRoute {
        /// The name.
        name: Box<str>,
    },
    /// One address of a listener is one route in each direction.
    #[error(
        "route {route:?}: address {address:?} is already used by another route on this listener"
    )]
    DuplicateAddress {
        /// The route.
        route: Box<str>,
        /// The address.
        address: Box<str>,
    },
    /// A route names a listener that is not there.
    #[error("route {route:?}: unknown AMQP 1.0 listener {listener:?}")]
    UnknownListener {
        /// The route.
        route: Box<str>,
        /// The missing name.
        listener: Box<str>,
    },
    /// A value outside the range that the protocol or this version can honour.
    #[error("{at}: {got} is outside {min}..={max}")]
    OutOfRange {
        /// Which key.
        at: Box<str>,
        /// The value.
        got: u64,
        /// Smallest legal value.
        min: u64,
        /// Largest legal value.
        max: u64,
    },
    /// Something that a listener cannot do.
    #[error("listener {listener:?}: {why}")]
    Listener {
        /// The listener.
        listener: Box<str>,
        /// What cannot be.
        why: &'static str,
    },
    /// Something that a route cannot do.
    #[error("route {route:?}: {why}")]
    Route {
        /// The route.
        route: Box<str>,
        /// What cannot be.
        why: &'static str,
    },
    /// The fabric does not know the route as the configuration does.
    #[error("route {route:?} is not registered with the gateway")]
    Fabric {
        /// The route.
        route: Box<str>,
        /// What the fabric said.
        #[source]
        source: FabricError,
    },
    /// Certificate files that cannot be used.
    #[error("listener {listener:?}: failed to set up TLS")]
    Tls {
        /// The listener.
        listener: Box<str>,
        /// What is wrong with them.
        #[source]
        source: TlsError,
    },
}

impl Config {
    /// Checks everything that can be checked without a file or socket.
    ///
    /// # Errors
    ///
    /// [`ConfigError`] with every reason found.
    pub fn check(&self) -> Result<(), ConfigError> {
        let mut refused = Vec::new();
        let mut names = HashSet::new();
        for listener in &self.listeners {
            if !names.insert(&listener.name) {
                let name = listener.name.clone();
                refused.push(Refused::DuplicateListener { name });
            }
            listener.check(&mut refused);
        }
        let mut routes = HashSet::new();
        let mut addresses = HashSet::new();
        let ingress = self.ingress.iter();
        let ingress = ingress.map(|it| (&it.route, &it.listener, &it.address, None));
        let egress = self.egress.iter();
        let egress = egress.map(|it| (&it.route, &it.listener, &it.address, Some(it.fans_out)));
        for (route, listener, address, fans_out) in ingress.chain(egress) {
            let is_source = fans_out.is_none();
            let name = || Box::<str>::from(route.id.as_str());
            if !routes.insert((route.id.clone(), is_source)) {
                refused.push(Refused::DuplicateRoute { name: name() });
            }
            if !names.contains(listener) {
                refused.push(Refused::UnknownListener {
                    route: name(),
                    listener: listener.clone(),
                });
            }
            if !addresses.insert((listener, bare(address), is_source)) {
                refused.push(Refused::DuplicateAddress {
                    route: name(),
                    address: address.clone(),
                });
            }
            check_route(route, fans_out, address, &mut refused);
        }
        match refused.is_empty() {
            true => Ok(()),
            false => Err(ConfigError { refused }),
        }
    }
}

/// An address without the slash that some clients put in front. [amqp 4]
pub(crate) fn bare(address: &str) -> &str {
    address.strip_prefix('/').unwrap_or(address)
}

/// Checks one end of a route. `fans_out` is `None` for a source.
fn check_route(route: &Route, fans_out: Option<bool>, address: &str, refused: &mut Vec<Refused>) {
    let mut cannot = |why| {
        refused.push(Refused::Route {
            route: route.id.as_str().into(),
            why,
        });
    };
    if bare(address).is_empty() || address.contains('*') {
        cannot("the address must be a literal name without wildcards");
    }
    let lossless = route.delivery == DeliveryClass::AtLeastOnce;
    match fans_out {
        None => {}
        Some(_) if route.is_request && route.ack_on != AckOn::Reply => {
            cannot("a request route requires ack_on = \"reply\"");
        }
        Some(true) if lossless => {
            cannot(
                "a weida subscription does not redeliver messages; set delivery = \"at-most-once\"",
            );
        }
        Some(false)
            if !route.is_request
                && !matches!(route.ack_on, AckOn::Sent | AckOn::Receipt | AckOn::Accepted) =>
        {
            cannot("a client only confirms that it accepted a message; set ack_on = \"accepted\"");
        }
        Some(_) if lossless && route.ack_on == AckOn::Sent => {
            cannot("at-least-once delivery requires ack_on = \"receipt\" or higher")
        }
        Some(_) => {}
    }
}

impl ListenerConfig {
    fn check(&self, refused: &mut Vec<Refused>) {
        let mut range = |key: &str, got: u64, min: u64, max: u64| {
            if !(min..=max).contains(&got) {
                refused.push(Refused::OutOfRange {
                    at: format!("listen.{}.{key}", self.name).into(),
                    got,
                    min,
                    max,
                });
            }
        };
        range(
            "max_message_bytes",
            self.max_message_bytes as u64,
            1,
            1 << 30,
        );
        range(
            "amqp.max_frame_bytes",
            self.max_frame_bytes.into(),
            512,
            16 << 20,
        );
        range("max_sessions", self.max_sessions as u64, 1, 1 << 20);
        let idle = u64::try_from(self.idle_timeout.as_millis()).unwrap_or(u64::MAX);
        range("amqp.idle_timeout_ms", idle, 1000, u32::MAX.into());
        let mut cannot = |why| {
            refused.push(Refused::Listener {
                listener: self.name.clone(),
                why,
            });
        };
        if self.auth.is_empty() {
            cannot(
                "auth is empty; list an authentication method, or \"anonymous\" to allow any client",
            );
        }
        let password = self.auth.contains(&AuthMethod::Password);
        if password && self.logins.is_none() {
            cannot("auth \"password\" requires credentials to be configured");
        }
        let open = self.tls.is_none() && !self.bind.ip().is_loopback();
        if password && open && !self.allow_plaintext_password {
            cannot(
                "passwords would be sent unencrypted on a non-loopback address; configure tls or set allow_plaintext_password",
            );
        }
        let asks = self
            .tls
            .as_ref()
            .is_some_and(|it| it.client_ca_file.is_some());
        if self.auth.contains(&AuthMethod::ClientCert) && !asks {
            cannot("auth \"client-cert\" needs tls with client_ca_file");
        }
    }
}
