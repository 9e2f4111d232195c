//! What the connector is told: brokers and the routes on them, with every default and its reason. [mqtt 13.1]

use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

pub use weida_bridge::Reconnect;
use weida_bridge::Route;

use crate::codec::{ClientId, Password, TopicFilter, TopicName, UserName};
use crate::config::ReplyMode;

/// Everything one connector dials.
#[derive(Debug, Clone, Default)]
pub struct ConnectorConfig {
    /// The brokers; names are unique.
    pub brokers: Vec<Broker>,
    /// Routes from a broker to weida.
    pub sources: Vec<BrokerSource>,
    /// Routes from weida to a broker.
    pub sinks: Vec<BrokerSink>,
    /// This gateway, in marks and in the topics where answers to its requests come.
    pub gateway_id: [u8; 8],
    /// How long `run` may finish what is on its way after its stop was cancelled.
    pub drain_timeout: Duration,
}

/// One existing broker. Start from [`Broker::new`] and change fields.
#[derive(Debug, Clone)]
pub struct Broker {
    /// Name in logs, metrics and routes.
    pub name: Box<str>,
    /// Where it is; several are tried in turn.
    pub addrs: Vec<BrokerAddr>,
    /// Login.
    pub user_name: Option<UserName>,
    /// Its secret.
    pub password: Option<Password>,
    /// Files for `mqtts` addresses; read at every dial, so a new certificate counts from the next one on.
    pub tls: BrokerTls,
    /// From the first packet to an open socket, TLS included. Default 10 s.
    pub connect_timeout: Duration,
    /// Waits between two attempts.
    pub reconnect: Reconnect,
    /// How long the broker may leave a packet unacknowledged before that is reported. Default 20 s.
    pub stall_timeout: Duration,
    /// Protocol version. Default: 5.0, and 3.1.1 when the broker does not speak it.
    pub version: VersionChoice,
    /// Our label at the broker, and the name of our session there.
    pub client_id: ClientId,
    /// Whether `client_id` is only a default. If the store holds a session with this broker, that
    /// session's client ID is used instead, so that its backlog is kept. Default false.
    pub client_id_is_default: bool,
    /// Start without a session each time. Default false.
    pub clean_start: bool,
    /// How long the broker keeps the session while we are away; 3.1.1 brokers decide themselves. Default 1 h.
    pub session_expiry: Duration,
    /// Messages that the broker may send before the first is acknowledged. Default 256.
    pub receive_maximum: u16,
    /// Messages that we send before the first is acknowledged, below the broker's own limit. Default 256.
    pub max_inflight: u16,
    /// Default 30 s; zero asks for none.
    pub keep_alive: Duration,
    /// Ask the broker not to send our own messages back (5.0). This also hides them from other
    /// routes. Default false.
    pub no_local: bool,
    /// Ask it to keep the RETAIN flag (5.0). Default true.
    pub retain_as_published: bool,
    /// Compare its retained messages after an outage and clear what is gone. Default false.
    pub retain_sync: bool,
    /// Connections that share the routes. Default 1.
    pub connections: u16,
    /// What a route above the broker's Maximum QoS does. Default: it does not run.
    pub qos_cap: QosCap,
    /// Topic of a retained `online`/`offline`.
    pub availability: Option<TopicName>,
    /// Go where the broker sends us. Default false.
    pub follow_redirect: bool,
    /// The largest `max_message_bytes` of the routes that read the broker. Default 1 MiB.
    pub max_message_bytes: usize,
}

impl Broker {
    /// A broker with the specification's defaults.
    #[must_use]
    pub fn new(name: &str, addr: BrokerAddr, client_id: ClientId) -> Self {
        Self {
            name: name.into(),
            addrs: vec![addr],
            user_name: None,
            password: None,
            tls: BrokerTls::default(),
            connect_timeout: Duration::from_secs(10),
            reconnect: Reconnect::default(),
            stall_timeout: Duration::from_secs(20),
            version: VersionChoice::Auto,
            client_id,
            client_id_is_default: false,
            clean_start: false,
            session_expiry: Duration::from_secs(3600),
            receive_maximum: 256,
            max_inflight: 256,
            keep_alive: Duration::from_secs(30),
            no_local: false,
            retain_as_published: true,
            retain_sync: false,
            connections: 1,
            qos_cap: QosCap::Refuse,
            availability: None,
            follow_redirect: false,
            max_message_bytes: 1 << 20,
        }
    }
}

/// Address of a broker: `mqtt://HOST[:1883]` or `mqtts://HOST[:8883]`.
///
/// ```
/// use weida_mqtt::client::BrokerAddr;
///
/// let addr: BrokerAddr = "mqtts://broker.example".parse()?;
/// assert_eq!((&*addr.host, addr.port, addr.tls), ("broker.example", 8883, true));
/// assert_eq!(addr.to_string(), "mqtts://broker.example:8883");
/// assert!("http://broker.example".parse::<BrokerAddr>().is_err());
/// # Ok::<(), weida_mqtt::client::BadAddr>(())
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BrokerAddr {
    /// Name or IP address, without brackets.
    pub host: Box<str>,
    /// TCP port.
    pub port: u16,
    /// Whether TLS is spoken.
    pub tls: bool,
}

/// Text that is no address of an MQTT broker.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum BadAddr {
    /// Another scheme, or none.
    #[error("the URL must start with mqtt:// or mqtts://")]
    Scheme,
    /// No host.
    #[error("the URL has no host")]
    Host,
    /// A port that is none.
    #[error("the port must be a number from 1 to 65535")]
    Port,
    /// A login, path or query: those have keys of their own.
    #[error("the URL must contain only a host and a port, without credentials, path or query")]
    More,
}

impl FromStr for BrokerAddr {
    type Err = BadAddr;

    fn from_str(text: &str) -> Result<Self, BadAddr> {
        let (tls, rest) = match text.split_once("://") {
            Some(("mqtt", rest)) => (false, rest),
            Some(("mqtts", rest)) => (true, rest),
            _ => return Err(BadAddr::Scheme),
        };
        let rest = rest.strip_suffix('/').unwrap_or(rest);
        Self::from_host(rest, tls)
    }
}

impl BrokerAddr {
    /// `HOST`, `HOST:PORT` or `[IPv6]:PORT`.
    pub(super) fn from_host(text: &str, tls: bool) -> Result<Self, BadAddr> {
        if text.contains(['@', '/', '?', '#', ' ']) {
            return Err(BadAddr::More);
        }
        let (host, port) = match text.strip_prefix('[').and_then(|it| it.split_once(']')) {
            Some((host, "")) => (host, None),
            Some((host, port)) => (host, Some(port.strip_prefix(':').ok_or(BadAddr::Port)?)),
            None => match text.split_once(':') {
                Some((host, port)) => (host, Some(port)),
                None => (text, None),
            },
        };
        if host.is_empty() {
            return Err(BadAddr::Host);
        }
        let port = match port {
            Some(port) => port.parse().ok().filter(|port| *port > 0),
            None => Some(if tls { 8883 } else { 1883 }),
        };
        Ok(Self {
            host: host.into(),
            port: port.ok_or(BadAddr::Port)?,
            tls,
        })
    }
}

impl std::fmt::Display for BrokerAddr {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { host, port, tls } = self;
        let scheme = if *tls { "mqtts" } else { "mqtt" };
        match host.contains(':') {
            true => write!(f, "{scheme}://[{host}]:{port}"),
            false => write!(f, "{scheme}://{host}:{port}"),
        }
    }
}

/// TLS toward a broker.
#[derive(Debug, Clone, Default)]
pub struct BrokerTls {
    /// PEM anchors; without it those of the system.
    pub ca_file: Option<PathBuf>,
    /// PEM chain that we show, with `key_file`.
    pub cert_file: Option<PathBuf>,
    /// PEM key of that chain.
    pub key_file: Option<PathBuf>,
    /// Name that the certificate must have; by default the host of the address.
    pub server_name: Option<Box<str>>,
    /// Offer ALPN `mqtt`. Default false: brokers that know other names would refuse it.
    pub alpn: bool,
}

/// Which MQTT is spoken.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum VersionChoice {
    /// 5.0 first, 3.1.1 when the broker does not speak it.
    Auto,
    /// 5.0 only.
    V5,
    /// 3.1.1 only.
    V311,
}

/// What a route does whose QoS is above what the broker takes or gives.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum QosCap {
    /// It does not run, and says why.
    Refuse,
    /// It runs at the broker's QoS: a named degradation.
    Lower,
}

/// A route from a broker to weida.
#[derive(Debug, Clone)]
pub struct BrokerSource {
    /// The half every adapter shares.
    pub route: Route,
    /// Name of the broker.
    pub broker: Box<str>,
    /// What is subscribed; `$share/GROUP/FILTER` shares it with other readers of that group.
    pub filter: TopicFilter,
    /// QoS of the subscription. Default 1.
    pub qos: u8,
    /// Requests of the broker's clients that may wait for an answer. Default 4096.
    pub max_pending_replies: usize,
    /// Whether another route forwards messages from this route's destination to the broker.
    pub is_two_way: bool,
}

impl BrokerSource {
    /// A route with the specification's defaults.
    #[must_use]
    pub fn new(route: Route, broker: &str, filter: TopicFilter) -> Self {
        Self {
            route,
            broker: broker.into(),
            filter,
            qos: 1,
            max_pending_replies: 4096,
            is_two_way: false,
        }
    }
}

/// A route from weida to a broker.
#[derive(Debug, Clone)]
pub struct BrokerSink {
    /// The half every adapter shares; its `topic` template makes the MQTT topic.
    pub route: Route,
    /// Name of the broker.
    pub broker: Box<str>,
    /// QoS of the publishes. Default 1.
    pub qos: u8,
    /// Every message is retained. Default false.
    pub retain: bool,
    /// Whether a message for which the broker reports no subscriber (0x10) counts as undelivered,
    /// unless it is retained. Default false.
    pub needs_subscriber: bool,
    /// How a requester gets its answer. Default: from the first client that has one.
    pub reply: ReplyMode,
}

impl BrokerSink {
    /// A route with the specification's defaults.
    #[must_use]
    pub fn new(route: Route, broker: &str) -> Self {
        Self {
            route,
            broker: broker.into(),
            qos: 1,
            retain: false,
            needs_subscriber: false,
            reply: ReplyMode::ResponseTopic,
        }
    }

    /// Returns whether the route's requesters get the replies of the broker's clients.
    pub(crate) fn awaits_replies(&self) -> bool {
        self.route.is_request && self.reply == ReplyMode::ResponseTopic
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_a_scheme_a_host_and_a_port() {
        for (text, shown) in [
            ("mqtt://a", "mqtt://a:1883"),
            ("mqtt://a:7/", "mqtt://a:7"),
            ("mqtts://[::1]:99", "mqtts://[::1]:99"),
            ("mqtts://[::1]", "mqtts://[::1]:8883"),
        ] {
            let addr: BrokerAddr = text.parse().unwrap();
            assert_eq!(addr.to_string(), shown);
        }
        for (text, why) in [
            ("a:1883", BadAddr::Scheme),
            ("mqtt://", BadAddr::Host),
            ("mqtt://a:0", BadAddr::Port),
            ("mqtt://a:x", BadAddr::Port),
            ("mqtt://me:secret@a", BadAddr::More),
            ("mqtt://a/path", BadAddr::More),
        ] {
            assert_eq!(text.parse::<BrokerAddr>(), Err(why), "{text}");
        }
    }
}
