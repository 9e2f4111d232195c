//! The settings of an [`MqttClient`](crate::client::MqttClient).

use std::sync::Arc;
use std::time::Duration;

use weida_engine::config::BrokerConfig;
use weida_engine::{Reconnect, Route};
use weida_net::{BrokerUrl, UrlSyntax, WebSocketSyntax};

use crate::codec::TopicFilter;
use crate::config::{BrokerMqtt, BrokerOptions, ReplyMode, SinkConfig};

/// The schemes and default ports of MQTT URLs.
pub const URLS: UrlSyntax = UrlSyntax {
    plain_scheme: "mqtt",
    plain_port: 1883,
    tls_scheme: "mqtts",
    tls_port: 8883,
    has_path: false,
    websocket: Some(WebSocketSyntax {
        subprotocol: Some("mqtt"),
        default_path: "/mqtt",
    }),
};

/// One broker and its routes.
#[derive(Debug, Clone)]
pub struct ClientConfig {
    /// The broker.
    pub broker: Broker,
    /// The routes that read from it.
    pub sources: Vec<BrokerSource>,
    /// The routes that publish to it.
    pub sinks: Vec<BrokerSink>,
    /// How long a shutdown waits for messages in flight.
    pub drain_timeout: Duration,
}

/// One `[[broker]]` table with its parsed addresses.
#[derive(Debug, Clone, PartialEq)]
pub struct Broker {
    /// The name in logs, metrics and routes.
    pub name: Arc<str>,
    /// The addresses, in failover order. There is at least one.
    pub urls: Vec<BrokerUrl>,
    /// The delays between attempts to connect.
    pub reconnect: Reconnect,
    /// Maximum number of unacknowledged messages sent to the broker. The broker's Receive Maximum
    /// applies if it is lower.
    pub max_inflight: u16,
    /// Settings common to brokers of all protocols.
    pub common: BrokerConfig,
    /// MQTT-specific settings.
    pub options: BrokerOptions,
}

impl Broker {
    /// Creates a broker with default settings.
    #[must_use]
    pub fn new(name: &str, urls: Vec<BrokerUrl>) -> Self {
        Self {
            name: name.into(),
            urls,
            reconnect: Reconnect::default(),
            max_inflight: 256,
            common: BrokerConfig::default(),
            options: BrokerOptions::default(),
        }
    }

    /// Returns the broker's `mqtt` table.
    pub(crate) const fn mqtt(&self) -> &BrokerMqtt {
        &self.options.mqtt
    }
}

/// A route that reads from a broker.
#[derive(Debug, Clone)]
pub struct BrokerSource {
    /// The route.
    pub route: Route,
    /// The filters to subscribe to, each with its `$share/GROUP/` prefix if it is shared.
    pub filters: Vec<TopicFilter>,
    /// The QoS of the subscriptions.
    pub qos: u8,
    /// Maximum number of requests from the broker's clients that may await a reply.
    pub max_pending_replies: usize,
    /// Whether another route forwards messages from this route's destination to the broker.
    pub is_two_way: bool,
    /// Whether the route fills its spool during an outage, and then withholds acknowledgements.
    pub spills: bool,
    /// Whether the route must share the session of the sinks to recognize their messages.
    pub needs_sink_session: bool,
    /// Whether the route may read what a sink publishes. It then needs the session of the sinks
    /// if the broker turns out not to have MQTT 5.
    pub reads_sinks: bool,
}

impl BrokerSource {
    /// Creates a route with one filter and default settings.
    #[must_use]
    pub fn new(route: Route, filter: TopicFilter) -> Self {
        Self {
            route,
            filters: vec![filter],
            qos: 1,
            max_pending_replies: 4096,
            is_two_way: false,
            spills: false,
            needs_sink_session: false,
            reads_sinks: false,
        }
    }
}

/// A route that publishes to a broker.
#[derive(Debug, Clone)]
pub struct BrokerSink {
    /// The route.
    pub route: Route,
    /// The route's `to` table.
    pub to: SinkConfig,
    /// Whether a message for which the broker reports no subscriber (0x10) counts as undelivered,
    /// unless it is retained.
    pub needs_subscriber: bool,
}

impl BrokerSink {
    /// Creates a route with default settings.
    #[must_use]
    pub fn new(route: Route) -> Self {
        Self {
            route,
            to: SinkConfig::default(),
            needs_subscriber: false,
        }
    }

    /// Returns whether the route's requesters get the replies of the broker's clients.
    pub(crate) fn awaits_replies(&self) -> bool {
        self.route.is_request && self.to.reply != Some(ReplyMode::None)
    }
}
