//! The `[[listener]]`, `from` and `to` configuration tables for AMQP 1.0, and the settings derived
//! from them.

use std::sync::Arc;
use std::time::Duration;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use smart_default::SmartDefault;
use weida_engine::access::acl::AclRule;
use weida_engine::adapter::RouteSpec;
use weida_engine::config::{Count, HOUR, KIB, Limits, ListenerConfig, SECOND, Size, Time};
use weida_engine::message::names::syntax::{MQTT, NATS};
use weida_engine::{HeaderNames, Route};
use weida_net::accept::ProxyProtocol;

use crate::amqp10::termini::TerminusRegistry;

/// The size of unsettled messages at which the listener stops reading from a client, or sending to
/// it.
pub(crate) const MAX_BUFFERED_BYTES: usize = 2 << 20;
/// The size of unsettled messages at which a client gets no new credit.
pub(crate) const CREDIT_PAUSE_BYTES: usize = MAX_BUFFERED_BYTES / 2;
/// The size of unwritten output at which the listener stops reading and sending.
pub(crate) const MAX_OUTPUT_BYTES: usize = 256 << 10;
/// The allowance for a message's sections in addition to its payload.
pub(crate) const SECTION_OVERHEAD_BYTES: usize = 64 << 10;

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// The keys that an AMQP 1.0 listener adds to `[[listener]]`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ListenerOptions {
    /// Keeps durable links of anonymous clients, although any client that knows the container ID
    /// can take them over.
    pub anonymous_sessions: bool,
    /// The load balancers that send a PROXY header of version 1 or 2, as IP addresses or as ranges
    /// such as `"10.0.0.0/24"`.
    pub proxy_protocol: ProxyProtocol,
    /// Settings of the AMQP 1.0 connections.
    pub amqp: AmqpOptions,
}

/// Settings of the AMQP 1.0 connections.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, JsonSchema, SmartDefault)]
#[serde(default)]
pub struct AmqpOptions {
    /// The handling of a link that requests a durable terminus.
    pub durable_terminus: DurableTerminus,
    /// How long a client may be silent before its connection is closed.
    #[default(Time::new(30 * SECOND))]
    pub idle_timeout: Time<SECOND, HOUR>,
    /// Accepts links without an address, whose messages each name one in `to`. Otherwise such a
    /// link can only carry replies.
    pub anonymous_relay: bool,
    /// The container ID, which is `gateway.name`.
    #[serde(skip)]
    pub container_id: Option<String>,
}

/// The handling of a link that requests a durable terminus.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum DurableTerminus {
    /// The link is not made durable, and ends with its connection.
    #[default]
    Refuse,
    /// The link's unsettled messages wait in the store, also across restarts.
    Store,
}

/// `from` at an AMQP 1.0 listener.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, JsonSchema)]
pub struct SourceConfig {
    /// The address that clients send to. A leading `/` is optional.
    pub address: String,
    /// The maximum number of unsettled messages on one link.
    #[serde(default = "credit")]
    pub credit: Count<1, 65_535>,
    /// How a message's body becomes the payload.
    #[serde(default)]
    pub body: Body,
}

/// `to` at an AMQP 1.0 listener.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, JsonSchema)]
pub struct SinkConfig {
    /// The address that clients receive from. A leading `/` is optional.
    pub address: String,
    /// The template for the subject. The default is `"{topic}"`.
    pub topic: Option<String>,
}

const fn credit() -> Count<1, 65_535> {
    Count::new(128)
}

/// How the body of an AMQP 1.0 message becomes the payload.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum Body {
    /// A data body, or one string or binary value, becomes its bytes. Any other body keeps its AMQP
    /// encoding.
    #[default]
    Text,
    /// A string or binary value also keeps its AMQP encoding.
    Message,
}

/// A listener and its routes.
#[derive(Debug, Clone)]
pub struct Config {
    /// The listener.
    pub listener: ListenerSettings,
    /// The routes from the listener's clients.
    pub ingress: Vec<IngressRoute>,
    /// The routes to the listener's clients.
    pub egress: Vec<EgressRoute>,
    /// The listener's ACL rules, in file order.
    pub acl: Vec<AclRule>,
    /// How long messages in flight may take to finish on shutdown.
    pub drain_timeout: Duration,
    /// The durable links of the process. If `None`, the listener supports no durable links.
    pub termini: Option<Arc<TerminusRegistry>>,
}

/// A checked `[[listener]]` table.
#[derive(Debug, Clone)]
pub struct ListenerSettings {
    /// The listener's name.
    pub name: Arc<str>,
    /// The keys that all listeners have.
    pub common: ListenerConfig,
    /// The AMQP-specific keys.
    pub options: ListenerOptions,
    /// The limits of the process.
    pub limits: Limits,
}

impl ListenerSettings {
    /// Creates a listener with default settings and no authentication method.
    #[must_use]
    pub fn new(name: &str) -> Self {
        Self {
            name: name.into(),
            common: ListenerConfig::default(),
            options: ListenerOptions::default(),
            limits: Limits::default(),
        }
    }

    pub(crate) fn max_sessions(&self) -> usize {
        let configured = self.common.max_sessions;
        configured.unwrap_or(self.limits.max_sessions).get()
    }

    pub(crate) fn handshake_timeout(&self) -> Duration {
        let configured = self.common.handshake_timeout;
        configured.map_or(HANDSHAKE_TIMEOUT, Time::get)
    }

    pub(crate) fn max_message_bytes(&self) -> usize {
        let configured = self.common.max_message_bytes.map(Size::get);
        configured.unwrap_or_else(|| self.limits.max_message_bytes.get())
    }

    /// Returns the size of the largest message, including its sections.
    pub(crate) fn max_encoded_bytes(&self) -> usize {
        self.max_message_bytes()
            .saturating_add(SECTION_OVERHEAD_BYTES)
    }

    /// Returns the most memory that one client can make the listener hold.
    #[must_use]
    pub fn session_bytes(&self) -> u64 {
        // The task and its tables, and as much again for TLS records.
        let fixed = if self.common.tls.is_some() { 96 } else { 48 } * KIB;
        // In each direction the unsettled messages and one that exceeds their limit; two partial
        // messages; the output buffer; and the messages of a resumed link.
        let buffers = 3 * MAX_BUFFERED_BYTES + 2 * MAX_OUTPUT_BYTES;
        5 * self.max_encoded_bytes() as u64 + buffers as u64 + fixed
    }
}

/// A route from an address that clients send to.
#[derive(Debug, Clone)]
pub struct IngressRoute {
    /// The route.
    pub route: Route,
    /// The keys of the route's `from` table.
    pub from: SourceConfig,
    /// The topic of a message without a subject.
    pub default_topic: Box<str>,
    /// The headers that the route removes, which do not count against the size limit.
    pub removed_headers: HeaderNames,
}

impl IngressRoute {
    /// Creates an ingress route with default settings.
    #[must_use]
    pub fn new(route: Route, address: &str) -> Self {
        Self {
            route,
            from: SourceConfig {
                address: address.to_owned(),
                credit: credit(),
                body: Body::default(),
            },
            default_topic: Box::default(),
            removed_headers: HeaderNames::default(),
        }
    }
}

/// A route to an address that clients receive from.
#[derive(Debug, Clone)]
pub struct EgressRoute {
    /// The route. Its template makes the subject.
    pub route: Route,
    /// See [`SinkConfig::address`].
    pub address: Box<str>,
    /// Whether every receiver gets each message, instead of one of them.
    pub fans_out: bool,
    /// Whether messages may be stored for a durable link. This is false if the route dead-letters
    /// at its source, because storing a message acknowledges it there.
    pub allows_durable: bool,
}

impl EgressRoute {
    /// Creates an egress route with default settings.
    #[must_use]
    pub fn new(route: Route, address: &str) -> Self {
        Self {
            route,
            address: address.into(),
            fans_out: false,
            allows_durable: true,
        }
    }
}

/// Returns an address without the leading slash that some clients add.
pub(crate) fn strip_slash(address: &str) -> &str {
    address.strip_prefix('/').unwrap_or(address)
}

/// Returns the topic for messages without a subject. A destination that needs a topic gets the
/// last segment of the address, which is usually the name of the queue.
pub(crate) fn default_topic(spec: &RouteSpec, address: &str) -> Box<str> {
    let needs_topic = [MQTT, NATS].contains(spec.sink.syntax) && spec.route.topic.is_identity();
    if !needs_topic {
        return Box::default();
    }
    address.rsplit('/').next().unwrap_or_default().into()
}

/// Returns the names in the route's `headers.remove`.
pub(crate) fn removed_headers(spec: &RouteSpec) -> HeaderNames {
    spec.headers.remove.iter().map(String::as_str).collect()
}
