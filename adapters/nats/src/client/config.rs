//! What the connector is told: brokers and the routes on them, with every default and its reason. [nats 15]

use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

pub use weida_bridge::Reconnect;
use weida_bridge::{MetaNames, Route};
use zeroize::Zeroizing;

use crate::codec::{QueueGroup, Subject};

/// Everything one connector dials.
#[derive(Debug, Clone, Default)]
pub struct ConnectorConfig {
    /// The brokers; names are unique.
    pub brokers: Vec<Broker>,
    /// Routes from a broker to weida.
    pub sources: Vec<BrokerSource>,
    /// Routes from weida to a broker.
    pub sinks: Vec<BrokerSink>,
    /// How long `run` may finish what is on its way after its stop was cancelled.
    pub drain_timeout: Duration,
}

/// One existing server or cluster. Start from [`Broker::new`] and change fields.
#[derive(Debug, Clone)]
pub struct Broker {
    /// Name in logs, metrics and routes.
    pub name: Box<str>,
    /// Where it is; several are tried in turn.
    pub addrs: Vec<BrokerAddr>,
    /// How we log in.
    pub auth: Auth,
    /// Files for TLS; read at every dial, so a new certificate counts from the next one on.
    pub tls: BrokerTls,
    /// From the first packet to the answer of the login, TLS included. Default 10 s.
    pub connect_timeout: Duration,
    /// Waits between two attempts.
    pub reconnect: Reconnect,
    /// How long the server may take for an acknowledgement or another answer. Default 5 s.
    pub answer_timeout: Duration,
    /// Between two pings; after two without an answer the connection is given up. Default 20 s.
    pub ping_interval: Duration,
    /// What our answers are addressed to. Default `_INBOX`, which many deployments deny.
    pub inbox_prefix: Subject,
    /// Learn the other addresses of a cluster from the server. Default true; false behind address translation.
    pub discover: bool,
    /// Begin at any address instead of the first. Default true.
    pub randomize: bool,
    /// TLS before the server says anything. Default false.
    pub tls_first: bool,
    /// Whether routes may use streams and buckets. Default true.
    pub jetstream: bool,
    /// Domain of the JetStream that is meant, where there are several.
    pub jetstream_domain: Option<Box<str>>,
    /// Another cluster than this is reported.
    pub expect_cluster: Option<Box<str>>,
    /// The operator states that the servers sync every write (`sync_interval: always`): an acknowledgement is then worth
    /// `stored`. Default false.
    pub sync_always: bool,
    /// Let passwords and tokens cross a network in clear. Default false.
    pub allow_plaintext_password: bool,
    /// Largest payload taken from the server. Default 1 MiB.
    pub max_message_bytes: usize,
}

impl Broker {
    /// A broker with the specification's defaults.
    ///
    /// # Panics
    ///
    /// Never: the default inbox is a subject.
    #[must_use]
    pub fn new(name: &str, addr: BrokerAddr) -> Self {
        Self {
            name: name.into(),
            addrs: vec![addr],
            auth: Auth::None,
            tls: BrokerTls::default(),
            connect_timeout: Duration::from_secs(10),
            reconnect: Reconnect::default(),
            answer_timeout: Duration::from_secs(5),
            ping_interval: Duration::from_secs(20),
            inbox_prefix: Subject::parse("_INBOX").expect("a plain word is a subject"),
            discover: true,
            randomize: true,
            tls_first: false,
            jetstream: true,
            jetstream_domain: None,
            expect_cluster: None,
            sync_always: false,
            allow_plaintext_password: false,
            max_message_bytes: 1 << 20,
        }
    }
}

/// Address of a server: `nats://HOST[:4222]`, or `tls://HOST[:4222]`.
///
/// ```
/// use weida_nats::client::BrokerAddr;
///
/// let addr: BrokerAddr = "tls://nats.example".parse()?;
/// assert_eq!((&*addr.host, addr.port, addr.tls), ("nats.example", 4222, true));
/// assert_eq!(addr.to_string(), "tls://nats.example:4222");
/// assert!("nats://me:secret@a".parse::<BrokerAddr>().is_err());
/// # Ok::<(), weida_nats::client::BadAddr>(())
/// ```
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct BrokerAddr {
    /// Name or IP address, without brackets.
    pub host: Box<str>,
    /// TCP port.
    pub port: u16,
    /// Whether TLS is insisted on; a server may do so too.
    pub tls: bool,
}

/// Text that is no address of a NATS server.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum BadAddr {
    /// Another scheme, or none.
    #[error("the URL must start with nats:// or tls://")]
    Scheme,
    /// No host.
    #[error("the URL has no host")]
    Host,
    /// A port that is none.
    #[error("the port must be a number from 1 to 65535")]
    Port,
    /// A login, path or query: those have keys of their own.
    #[error("the URL may contain only a host and a port")]
    More,
}

impl FromStr for BrokerAddr {
    type Err = BadAddr;

    fn from_str(text: &str) -> Result<Self, BadAddr> {
        let (tls, rest) = match text.split_once("://") {
            Some(("nats", rest)) => (false, rest),
            Some(("tls", rest)) => (true, rest),
            _ => return Err(BadAddr::Scheme),
        };
        let rest = rest.strip_suffix('/').unwrap_or(rest);
        Self::from_host(rest, tls)
    }
}

impl BrokerAddr {
    /// `HOST`, `HOST:PORT` or `[IPv6]:PORT`, as servers list each other too.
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
            None => Some(4222),
        };
        Ok(Self {
            host: host.into(),
            port: port.ok_or(BadAddr::Port)?,
            tls,
        })
    }

    /// Whether a packet to it stays on this machine, as far as its text says.
    pub(super) fn is_local(&self) -> bool {
        let ip = self.host.parse::<std::net::IpAddr>();
        &*self.host == "localhost" || ip.is_ok_and(|ip| ip.is_loopback())
    }
}

impl fmt::Display for BrokerAddr {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { host, port, tls } = self;
        let scheme = if *tls { "tls" } else { "nats" };
        match host.contains(':') {
            true => write!(f, "{scheme}://[{host}]:{port}"),
            false => write!(f, "{scheme}://{host}:{port}"),
        }
    }
}

/// How we log in: one way, or none. A client certificate stands in [`BrokerTls`].
#[derive(Debug, Clone, Default)]
pub enum Auth {
    /// Without a login.
    #[default]
    None,
    /// A name and its password.
    Password {
        /// The name.
        user: Box<str>,
        /// Its password.
        password: Secret,
    },
    /// A token.
    Token(Secret),
    /// A seed that signs what the server asks.
    Nkey(Secret),
    /// A credentials file: a user's token and the seed that goes with it.
    Credentials(Secret),
}

/// Text that nobody is shown.
#[derive(Clone)]
pub enum Secret {
    /// The text itself.
    Text(Zeroizing<String>),
    /// A file that holds it; read at every dial, so a new one counts from the next one on.
    File(PathBuf),
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Text(_) => f.write_str("Secret"),
            Self::File(path) => write!(f, "Secret({})", path.display()),
        }
    }
}

/// TLS toward a server.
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
}

/// A route from a broker to weida.
#[derive(Debug, Clone)]
pub struct BrokerSource {
    /// The half every adapter shares.
    pub route: Route,
    /// Name of the broker.
    pub broker: Box<str>,
    /// What is read there.
    pub from: Origin,
}

/// What a route reads at a broker.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Origin {
    /// A subject, at most once; a request route answers what comes.
    Subject(SubjectOrigin),
    /// A durable consumer of a stream.
    Stream(StreamOrigin),
    /// The values of a bucket: those there are, then every change.
    Bucket {
        /// Its name.
        bucket: Box<str>,
        /// Which keys; `>` for all.
        keys: Subject,
    },
}

/// Messages of a subject. Nobody keeps them: what comes while there is no room, or no connection, is gone. [nats 4]
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SubjectOrigin {
    /// What is subscribed; may hold wildcards.
    pub subject: Subject,
    /// Subscriptions of one group share the messages.
    pub queue: Option<QueueGroup>,
    /// Messages that may wait for the route. Default 8192.
    pub buffer_messages: usize,
    /// Their payload bytes. Default 64 MiB.
    pub buffer_bytes: usize,
    /// Read subjects of the server itself too. Default false.
    pub allow_system: bool,
}

impl SubjectOrigin {
    /// A subscription with the specification's defaults.
    #[must_use]
    pub fn new(subject: Subject) -> Self {
        Self {
            subject,
            queue: None,
            buffer_messages: 8192,
            buffer_bytes: 64 << 20,
            allow_system: false,
        }
    }
}

/// A durable pull consumer. It stays at the server when we leave, and several gateways may share it. [nats 7]
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StreamOrigin {
    /// The stream.
    pub stream: Box<str>,
    /// Its durable consumer.
    pub consumer: ConsumerName,
    /// What the consumer picks; everything when empty.
    pub filters: Vec<Subject>,
    /// Whether a missing consumer is made. Default: it has to be there.
    pub provision: Provision,
    /// Subjects of a stream that is made when it is missing; with [`Provision::Ensure`] only.
    pub stream_subjects: Vec<Subject>,
    /// Whether the server has to answer for an acknowledgement. Default: it has to.
    pub ack_mode: AckMode,
    /// Messages in hand at once. Default 256.
    pub in_flight: u32,
    /// Most messages asked for at once. Default 64.
    pub batch: u32,
    /// How long the server waits before it sends a message again.
    pub ack_wait: Option<Duration>,
    /// How often it sends one; `-1` for ever.
    pub max_deliver: Option<i64>,
    /// Waits before it sends one again.
    pub backoff: Vec<Duration>,
    /// Where a new consumer begins. Default: at the first message there is.
    pub start: Start,
    /// Whether no other client reads this consumer. If so, a new process has the messages that its
    /// predecessor left unacknowledged redelivered at once, instead of after `ack_wait`.
    pub exclusive: bool,
}

impl StreamOrigin {
    /// A consumer with the specification's defaults.
    #[must_use]
    pub fn new(stream: &str, consumer: &str) -> Self {
        Self {
            stream: stream.into(),
            consumer: ConsumerName::Configured(consumer.into()),
            filters: Vec::new(),
            provision: Provision::Passive,
            stream_subjects: Vec::new(),
            ack_mode: AckMode::Double,
            in_flight: 256,
            batch: 64,
            ack_wait: None,
            max_deliver: None,
            backoff: Vec::new(),
            start: Start::First,
            exclusive: false,
        }
    }
}

/// How a route finds its durable consumer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ConsumerName {
    /// The name that the operator chose.
    Configured(Box<str>),
    /// A consumer that belongs to this gateway. It stays with its route when the route is renamed
    /// or edited.
    Default(DefaultConsumer),
}

/// The facts that identify a route's default consumer among the consumers of its stream.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DefaultConsumer {
    /// The start of the names of this gateway's consumers. It must be unique to the installation.
    pub prefix: Box<str>,
    /// The route itself.
    pub reader: StreamReader,
    /// The gateway's other routes that read the stream through a default consumer.
    pub others: Vec<StreamReader>,
}

/// A route that reads a stream through a default consumer.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct StreamReader {
    /// The name of the route.
    pub route: Box<str>,
    /// A digest of the route's destination, without spaces.
    pub destination: Box<str>,
    /// The filter subjects; empty for the whole stream.
    pub filters: Vec<Subject>,
}

/// What is done about objects at the server. None is ever deleted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Provision {
    /// They have to be there, as they are asked for.
    Passive,
    /// Creates what is missing, and updates a consumer that differs from the route.
    Ensure,
}

/// How sure we are of an acknowledgement.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AckMode {
    /// The server answers it.
    Double,
    /// It is sent and may be lost: the message comes again then.
    Single,
}

/// Where a new consumer begins.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Start {
    /// With the first message there is.
    First,
    /// With what comes after it was made.
    New,
}

/// A route from weida to a broker.
#[derive(Debug, Clone)]
pub struct BrokerSink {
    /// The half every adapter shares; its `topic` template makes the subject, or the key of a bucket.
    pub route: Route,
    /// Name of the broker.
    pub broker: Box<str>,
    /// What is done with a message there.
    pub to: Target,
    /// Headers that change what a stream does with a message (`Nats-…`) and may cross. Default: none.
    pub allow_headers: MetaNames,
    /// Whether a message to a core subject counts as delivered only if it has a subscriber. Such
    /// messages carry a reply subject, at which the server reports "no responders". Default: false.
    pub needs_subscriber: bool,
}

impl BrokerSink {
    /// A route with the specification's defaults.
    #[must_use]
    pub fn new(route: Route, broker: &str, to: Target) -> Self {
        Self {
            route,
            broker: broker.into(),
            to,
            allow_headers: MetaNames::default(),
            needs_subscriber: false,
        }
    }
}

/// What becomes of a message at the broker. A requester whose route does not say how it is answered gets an empty answer
/// with the level that was reached.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Target {
    /// Published: whoever subscribes gets it, at most once.
    Subject,
    /// Asked: somebody answers. Only for requesters.
    Ask(Answers),
    /// Published into a stream, which acknowledges it.
    Stream(StreamTarget),
    /// Written under a key.
    Put {
        /// The bucket.
        bucket: Box<str>,
    },
    /// Read under a key. Only for requesters.
    Get {
        /// The bucket.
        bucket: Box<str>,
    },
}

/// Whose answer a requester gets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Answers {
    /// The first one.
    First,
    /// All that come, in one CBOR array.
    Many {
        /// No more than so many.
        max_replies: usize,
        /// No later than this.
        window: Duration,
    },
}

/// A stream that takes messages.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StreamTarget {
    /// Its name. A message that another stream would take is refused.
    pub stream: Option<Box<str>>,
    /// Whether the stream can tell a repeated message. Default true.
    pub dedup: bool,
}

impl Default for StreamTarget {
    fn default() -> Self {
        Self {
            stream: None,
            dedup: true,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_a_scheme_a_host_and_a_port() {
        for (text, shown) in [
            ("nats://a", "nats://a:4222"),
            ("nats://a:7/", "nats://a:7"),
            ("tls://[::1]:99", "tls://[::1]:99"),
        ] {
            let addr: BrokerAddr = text.parse().unwrap();
            assert_eq!(addr.to_string(), shown);
        }
        for (text, why) in [
            ("a:4222", BadAddr::Scheme),
            ("ws://a", BadAddr::Scheme),
            ("nats://", BadAddr::Host),
            ("nats://a:0", BadAddr::Port),
            ("nats://me:secret@a", BadAddr::More),
        ] {
            assert_eq!(text.parse::<BrokerAddr>(), Err(why), "{text}");
        }
    }

    #[test]
    fn nats_8_no_secret_is_shown() {
        let auth = Auth::Password {
            user: "gw".into(),
            password: Secret::Text(Zeroizing::new("hunter2".to_owned())),
        };
        assert!(!format!("{auth:?}").contains("hunter2"));
    }
}
