//! Code shared by the 0-9-1 and the 1.0 client: addresses, the login and route capabilities.

use std::sync::Arc;
use std::time::Duration;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use weida_engine::adapter::{
    ComponentContext, ComponentError, ComponentSpec, DeadLetterOverflow, Flow, GraphNode, Handover,
    Instance, ReadAhead, Rejections, SinkCaps, SinkTexts, SourceCaps, Task,
};
use weida_engine::config::{BrokerConfig, Diagnostics, Secret, Section, Time};
use weida_engine::{Adapter, Level, LossDescription, SessionRef, remedy, report};
use weida_net::{
    BrokerClient, BrokerUrl, Disconnect, DisconnectKind, ExpectedServer, Protocol, Retry,
    RouteConnections, ServerPool, UrlSyntax,
};

use crate::AMQP;
use crate::metrics::BrokerMetrics;

/// The URLs of both protocol versions: `amqp://HOST[:5672][/VHOST]` and `amqps://HOST[:5671]`.
pub const URLS: UrlSyntax = UrlSyntax {
    plain_scheme: "amqp",
    plain_port: 5672,
    tls_scheme: "amqps",
    tls_port: 5671,
    has_path: true,
    websocket: None,
};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// The time that channels and connections get to close after `drain_timeout`.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// The shortest delay after a rejected login, so that the broker does not lock the account.
const REJECTED_DELAY: Duration = Duration::from_secs(5);
/// A broker may sync its disk before it confirms a message.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(30);
pub(crate) const NOT_CONNECTED: &str = "the broker was not reached yet";

/// The end of a connection to a node that hangs. Other nodes are then dialed first.
pub(crate) const SILENT: Disconnect = Disconnect::new(
    DisconnectKind::PingTimeout,
    "the broker stopped sending heartbeats",
);
const BAD_LOGIN: &str = "the broker rejected the credentials";
const BAD_VHOST: &str = "the broker denied access to the virtual host";
const CONNECTION_LIMIT: &str = "the broker's connection limit is reached";
pub(crate) const ONLY_AMQP10: Disconnect = Disconnect::new(
    DisconnectKind::Refused,
    "the broker speaks AMQP 1.0, not 0-9-1",
)
.with_remedy(
    "Set `protocol = \"amqp10\"` in its `[[broker]]` table. `queue` works with both \
             versions; write `address` instead of `exchange`.",
)
.broken();
const CONSUMERS_UNKNOWN: &str = "a broker does not report what its consumers do";
const DURABILITY_UNKNOWN: &str = "the gateway cannot see whether the broker's queues are durable; \
                                  if they are, set `sink_durability = \"stored\"` in `to`";

/// A checked `[[broker]]` table. `O` is the `amqp` table of the protocol version.
#[derive(Debug, Clone)]
pub struct Broker<O> {
    /// The broker's name.
    pub name: Arc<str>,
    /// Its parsed addresses. There is at least one.
    pub urls: Vec<BrokerUrl>,
    /// The keys that all brokers have.
    pub common: BrokerConfig,
    /// The `amqp` table.
    pub amqp: O,
}

impl<O: Default> Broker<O> {
    /// Creates a broker with default settings.
    #[must_use]
    pub fn new(name: &str, url: BrokerUrl) -> Self {
        Self {
            name: name.into(),
            urls: vec![url],
            common: BrokerConfig::default(),
            amqp: O::default(),
        }
    }

    pub(crate) fn from_instance<A: Adapter<Role = BrokerConfig>>(
        instance: &Instance<A>,
        amqp: O,
    ) -> Self {
        let urls = instance.common.url.iter();
        Self {
            name: Arc::clone(&instance.name),
            urls: urls.filter_map(|url| URLS.parse(url).ok()).collect(),
            common: instance.common.clone(),
            amqp,
        }
    }

    pub(crate) fn connect_timeout(&self) -> Duration {
        let configured = self.common.connect_timeout;
        configured.map_or(CONNECT_TIMEOUT, Time::get)
    }

    pub(crate) fn pool(&self) -> ServerPool {
        ServerPool::new(self.urls.clone(), self.common.reconnect.into())
    }

    /// Returns the current password.
    pub(crate) fn password(&self) -> Option<Secret> {
        self.common.password.as_ref().map(Secret::current)
    }

    pub(crate) fn bad_login(&self) -> Disconnect {
        let user = self.common.username.as_deref();
        let is_remote = !self.urls.iter().all(BrokerUrl::is_loopback);
        let remedy = if is_remote && user.is_none_or(|user| user == "guest") {
            "Set `username` and `password_env` to a user of the broker. RabbitMQ accepts `guest` \
             only from its own machine."
        } else {
            remedy::CORRECT_LOGIN
        };
        self.rejected(BAD_LOGIN).with_remedy(remedy)
    }

    pub(crate) fn bad_vhost(&self) -> Disconnect {
        self.rejected(BAD_VHOST).with_remedy(
            "Correct the virtual host at the end of `url`. Or create it with `rabbitmqctl \
             add_vhost`, and give the user access with `rabbitmqctl set_permissions`.",
        )
    }

    pub(crate) fn connection_limit(&self) -> Disconnect {
        self.rejected(CONNECTION_LIMIT)
            .with_remedy("Raise `max-connections` of the user or the virtual host.")
    }

    pub(crate) fn expected_server(&self) -> Option<ExpectedServer> {
        ExpectedServer::of_broker(Protocol::Amqp, &self.common)
    }

    fn rejected(&self, reason: &'static str) -> Disconnect {
        let delay = self.common.reconnect.max.get().max(REJECTED_DELAY);
        let disconnect = Disconnect::new(DisconnectKind::Refused, reason);
        disconnect.broken().with_retry(Retry::After(delay))
    }

    /// Returns the session information that is attached to messages from this broker.
    pub(crate) fn session_ref(&self) -> Arc<SessionRef> {
        Arc::new(SessionRef {
            adapter: "amqp",
            listener: (*self.name).into(),
            principal: None,
            claims: None,
            client_id: (*self.name).into(),
            address: self.urls.first().map(ToString::to_string),
        })
    }

    /// Returns the first connection that `connect` opens, or the last failure with advice.
    pub(crate) async fn connect_any<'a, C, F>(
        &'a self,
        connect: impl Fn(&'a BrokerUrl) -> F,
    ) -> Result<C, ComponentError>
    where
        F: Future<Output = Result<C, Disconnect>>,
    {
        let mut error = ComponentError::new("the broker has no address");
        for url in &self.urls {
            match Box::pin(connect(url)).await {
                Ok(connection) => return Ok(connection),
                Err(failure) => {
                    let failure = failure.diagnose(url, self.expected_server()).await;
                    let reason = failure
                        .to_reason()
                        .map_text(|text| format!("{url}: {text}"));
                    error = ComponentError::from_reason(&reason);
                }
            }
        }
        Err(error)
    }
}

/// Returns the virtual host of `url`. RabbitMQ reads a lone `/` as the empty name, which is never
/// intended.
pub(crate) fn vhost(url: &BrokerUrl) -> &str {
    if url.path.is_empty() { "/" } else { &url.path }
}

/// A SASL mechanism of AMQP 1.0.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "UPPERCASE")]
pub enum Mechanism {
    /// A user name and password.
    Plain,
    /// The client certificate in `tls`.
    External,
    /// No login.
    Anonymous,
}

/// Checks the addresses, the TLS files and the login of a broker.
pub(crate) fn check(
    common: &BrokerConfig,
    sasl: Mechanism,
    section: &Section,
    out: &mut Diagnostics,
) {
    let urls = weida_net::check::broker(&URLS, common, sasl == Mechanism::Plain, section, out);
    let has_certificate = common.tls.iter().any(|tls| tls.cert_file.is_some());
    if sasl == Mechanism::External && (!has_certificate || urls.iter().any(|url| !url.tls)) {
        report!(out, error "E028" at section.value("amqp.mechanism"),
            "`EXTERNAL` logs in with a client certificate, but the connection has none";
            help: "start `url` with amqps://, and set `tls.cert_file` and `tls.key_file`");
    }
    match (sasl, &common.username, section.has("password")) {
        (Mechanism::Plain, Some(user), false) => {
            report!(out, error "E009" at section.value("username"), "user `{user}` has no password";
                help: "add `password_env = \"VARIABLE\"` or `password_file = \"PATH\"` to this \
                       broker");
        }
        (Mechanism::External, _, true) => {
            report!(out, warning "W015" at section.value("amqp.mechanism"),
                "the password has no effect, because `EXTERNAL` logs in with the certificate";
                help: "remove the password");
        }
        (Mechanism::Anonymous, None, true) if !section.has("amqp.mechanism") => {
            report!(out, error "E009" at section.location(), "a password is set without `username`";
                help: "add `username`");
        }
        (Mechanism::Anonymous, None, true) | (Mechanism::Anonymous, Some(_), _) => {
            report!(out, warning "W015" at section.key("amqp.mechanism"),
                "the login has no effect, because the gateway connects as `ANONYMOUS`";
                help: "set both `username` and a password, and leave out `amqp.mechanism`");
        }
        _ => {}
    }
}

/// The guarantee of the broker's confirmation of a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum Durability {
    /// The broker has taken responsibility for the message.
    Accepted,
    /// The message is on stable storage.
    Stored,
}

/// Describes a source that reads a queue of `broker`.
pub(crate) fn source_caps(broker: &str) -> SourceCaps {
    let mut caps = SourceCaps {
        rejections: Rejections::MaybeDeadLettered,
        read_ahead: ReadAhead::BytesOfAnySize,
        node: GraphNode::Broker(broker.to_owned()),
        ..SourceCaps::new(&AMQP)
    };
    caps.origin.flow = Flow::Queue;
    caps.origin.dead_letter_overflow = DeadLetterOverflow::Block;
    caps.texts.initial_status = Some(NOT_CONNECTED);
    caps.texts.loop_header = "x-weida-via or x_weida_via";
    caps
}

/// Describes a sink at `broker`. `is_durable` is whether a confirmed message is on stable storage.
pub(crate) fn sink_caps(broker: &str, is_durable: bool) -> SinkCaps {
    let handover = if is_durable {
        Handover::at(Level::Stored, CONSUMERS_UNKNOWN)
    } else {
        Handover::at(Level::Accepted, DURABILITY_UNKNOWN)
    };
    SinkCaps {
        handover,
        attempt_timeout: CONFIRM_TIMEOUT,
        rejects_cycles: true,
        node: GraphNode::Broker(broker.to_owned()),
        texts: SinkTexts::until_connected(NOT_CONNECTED),
        ..SinkCaps::new(&AMQP)
    }
}

/// Describes what a sink loses by sending messages that the broker does not write to disk.
pub(crate) fn transient_loss() -> LossDescription {
    let detail = "a restart of the broker loses the messages in its queues";
    LossDescription::new("transient", detail)
}

/// The state that the connectors of one broker share.
pub(crate) struct AmqpClient {
    pub(crate) metrics: Arc<BrokerMetrics>,
}

impl AmqpClient {
    /// Builds the component of a broker.
    pub(crate) fn build<A: Adapter>(
        spec: &ComponentSpec<A>,
        cx: &ComponentContext,
    ) -> Result<(RouteConnections<A>, Task), ComponentError>
    where
        Self: BrokerClient<A>,
    {
        let metrics = Arc::new(BrokerMetrics::new(&spec.instance().name, cx));
        let client = Self {
            metrics: Arc::clone(&metrics),
        };
        let close_timeout = spec.settings.drain_timeout + CLOSE_TIMEOUT;
        let (component, task) = RouteConnections::build(client, spec, cx, close_timeout)?;
        let task = Task::new(move |shutdown| {
            metrics.reset_prefetch_gauge();
            task.run(shutdown)
        });
        Ok((component, task))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn url_without_a_path_names_the_default_virtual_host() {
        for (url, expected) in [
            ("amqp://a", "/"),
            ("amqp://a/", "/"),
            ("amqp://a:7/%2f", "/"),
            ("amqps://[::1]/orders%2Feu", "orders/eu"),
        ] {
            assert_eq!(vhost(&URLS.parse(url).unwrap()), expected);
        }
    }
}
