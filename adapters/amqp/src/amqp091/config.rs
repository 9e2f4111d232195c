//! What the connector is told: brokers and the routes on them, with every default and its reason. [amqp 18]

use std::fmt;
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::time::Duration;

pub use weida_bridge::Reconnect;
use weida_bridge::Route;
use zeroize::Zeroizing;

use super::addr::BrokerAddr;
use super::topology::Topology;

/// Everything one connector dials.
#[derive(Debug, Clone, Default)]
pub struct ConnectorConfig {
    /// The brokers; names are unique.
    pub brokers: Vec<Broker>,
    /// Routes from a queue to weida.
    pub sources: Vec<QueueSource>,
    /// Routes from weida to an exchange.
    pub sinks: Vec<ExchangeSink>,
    /// How long `run` may finish what is on its way after its stop was cancelled.
    pub drain_timeout: Duration,
}

/// One existing broker. Start from [`Broker::new`] and change fields.
///
/// It is dialled up to twice: once to read queues and once to publish, because a broker that is short of memory or disk stops
/// reading connections that publish, acknowledgements included. [amqp 9]
#[derive(Debug, Clone)]
pub struct Broker {
    /// Name in logs, metrics and routes.
    pub name: Box<str>,
    /// Where it is; several are tried in turn.
    pub addrs: Vec<BrokerAddr>,
    /// How we log in. Default [`Mechanism::Plain`]; never negotiated down.
    pub mechanism: Mechanism,
    /// Login; `guest` where there is none, as brokers expect.
    pub user_name: Box<str>,
    /// Its secret.
    pub password: Secret,
    /// Sends the password without TLS off loopback. Default false.
    pub allow_plaintext_password: bool,
    /// Files for `amqps` addresses; read at every dial, so a new certificate counts from the next one on.
    pub tls: BrokerTls,
    /// From the first packet to an open connection, TLS included. Default 10 s.
    pub connect_timeout: Duration,
    /// Waits between two attempts.
    pub reconnect: Reconnect,
    /// Two of them without a word from the broker end the connection. Default 10 s.
    pub heartbeat: Duration,
    /// What the broker's own tools call us. Default `weida-gateway`.
    pub connection_name: Box<str>,
    /// Largest frame. Default 128 KiB.
    pub frame_max: u32,
    /// Channels of one connection. Default 64: one per route and direction, and one for what routes publish beside.
    pub channel_max: u16,
}

impl Broker {
    /// A broker with the specification's defaults.
    #[must_use]
    pub fn new(name: &str, addr: BrokerAddr) -> Self {
        Self {
            name: name.into(),
            addrs: vec![addr],
            mechanism: Mechanism::Plain,
            user_name: "guest".into(),
            password: Secret::value("guest"),
            allow_plaintext_password: false,
            tls: BrokerTls::default(),
            connect_timeout: Duration::from_secs(10),
            reconnect: Reconnect::default(),
            heartbeat: Duration::from_secs(10),
            connection_name: "weida-gateway".into(),
            frame_max: 128 << 10,
            channel_max: 64,
        }
    }
}

/// How we log in at a broker. [amqp 11]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mechanism {
    /// Login and password.
    Plain,
    /// The same in RabbitMQ's older form.
    AmqPlain,
    /// Our TLS client certificate.
    External,
}

/// Where a secret stands. It is read at every dial, so a new one counts from the next connection on; `Debug` shows nothing.
#[derive(Clone)]
pub enum Secret {
    /// The secret itself.
    Value(Zeroizing<Box<str>>),
    /// A file that holds nothing else; one line end after it is cut off.
    File(PathBuf),
}

impl Secret {
    /// The secret itself.
    #[must_use]
    pub fn value(text: &str) -> Self {
        Self::Value(Zeroizing::new(text.into()))
    }

    pub(crate) fn read(&self) -> io::Result<Zeroizing<Box<str>>> {
        match self {
            Self::Value(secret) => Ok(secret.clone()),
            Self::File(path) => {
                let mode = std::fs::metadata(path)?.permissions().mode();
                // Container engines mount theirs readable for everybody in the container, where nobody else is.
                let forbidden = match path.starts_with("/run/secrets") {
                    true => 0o002,
                    false => 0o007,
                };
                if mode & forbidden != 0 {
                    let why = "the password file is accessible to all users; restrict it with chmod o-rwx";
                    return Err(io::Error::new(io::ErrorKind::PermissionDenied, why));
                }
                let text = Zeroizing::new(std::fs::read_to_string(path)?);
                let text = text.strip_suffix('\n').unwrap_or(&text);
                Ok(Zeroizing::new(
                    text.strip_suffix('\r').unwrap_or(text).into(),
                ))
            }
        }
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret")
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
}

/// A route from a queue to weida.
#[derive(Debug, Clone)]
pub struct QueueSource {
    /// The half every adapter shares.
    pub route: Route,
    /// Name of the broker.
    pub broker: Box<str>,
    /// The queue that is read. Empty: the first one of `topology`, under whatever name the broker gave it.
    pub queue: Box<str>,
    /// What has to be there first. Default: the queue is checked, nothing is made.
    pub topology: Topology,
    /// Deliveries that may be unsettled: the route's whole window. Default 128.
    pub prefetch: u16,
    /// Where reading a stream begins; only for streams, which keep no position for us.
    pub stream_offset: Option<StreamOffset>,
}

impl QueueSource {
    /// A route with the specification's defaults.
    #[must_use]
    pub fn new(route: Route, broker: &str, queue: &str) -> Self {
        Self {
            route,
            broker: broker.into(),
            queue: queue.into(),
            topology: Topology::Passive,
            prefetch: 128,
            stream_offset: None,
        }
    }
}

/// Where reading a stream begins.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StreamOffset {
    /// With the oldest message that is left.
    First,
    /// With the newest chunk.
    Last,
    /// With what comes from now on.
    Next,
    /// With this message.
    At(u64),
}

/// A route from weida to an exchange.
#[derive(Debug, Clone)]
pub struct ExchangeSink {
    /// The half every adapter shares; its `topic` template makes the routing key.
    pub route: Route,
    /// Name of the broker.
    pub broker: Box<str>,
    /// The exchange; empty is the default exchange, whose routing keys are names of queues.
    pub exchange: Box<str>,
    /// What has to be there first. Default: the exchange is checked, nothing is made.
    pub topology: Topology,
    /// The broker writes messages down. Default true.
    pub persistent: bool,
    /// A message that no queue takes is a failure. Default true.
    pub mandatory: bool,
    /// Messages without the broker's confirmation. Default 256.
    pub in_flight: u16,
    /// What the operator says of the queues behind the exchange: confirmed messages are on stable storage. Default false.
    pub stored: bool,
    /// Writes our login into `user-id`. Default false.
    pub set_user_id: bool,
    /// Lets `CC` and `BCC` of weida peers through, which add routing keys. Default false.
    pub allow_cc: bool,
    /// Reply routes: how the answer is found.
    pub reply: ReplyVia,
}

impl ExchangeSink {
    /// A route with the specification's defaults.
    #[must_use]
    pub fn new(route: Route, broker: &str, exchange: &str) -> Self {
        Self {
            route,
            broker: broker.into(),
            exchange: exchange.into(),
            topology: Topology::Passive,
            persistent: true,
            mandatory: true,
            in_flight: 256,
            stored: false,
            set_user_id: false,
            allow_cc: false,
            reply: ReplyVia::Direct,
        }
    }
}

/// How the answer of a 0-9-1 responder comes back. [amqp 7]
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ReplyVia {
    /// RabbitMQ's direct reply-to: no queue at all.
    Direct,
    /// A queue of this connection, gone with it.
    Exclusive,
    /// This queue, which nobody else reads.
    Queue(Box<str>),
    /// None: the requester hears an empty reply as soon as the broker has the request.
    None,
}

#[cfg(test)]
mod tests {
    use std::fs::Permissions;

    use super::*;

    /// A secret is read anew each time, without the line end that editors add, and never shown; one that everybody may read is none.
    #[test]
    fn amqp_11_secrets_are_read_at_every_dial() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("secret");
        let secret = Secret::File(path.clone());
        for (text, expected) in [("one\n", "one"), ("two\r\n", "two"), (" three", " three")] {
            std::fs::write(&path, text).unwrap();
            let may = |mode| std::fs::set_permissions(&path, Permissions::from_mode(mode));
            may(0o644).unwrap();
            let refused = secret.read().unwrap_err();
            assert_eq!(refused.kind(), io::ErrorKind::PermissionDenied);
            may(0o600).unwrap();
            assert_eq!(&**secret.read().unwrap(), expected);
        }
        assert_eq!(format!("{:?}", Secret::value("hunter2")), "Secret");
    }
}
