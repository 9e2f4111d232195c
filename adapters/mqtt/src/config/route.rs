//! The MQTT keys of `route.from` and `route.to`, and the routes of listeners.

use std::sync::Arc;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use smart_default::SmartDefault;
use weida_engine::Route;
use weida_engine::config::{Count, OneOrMany};

use super::TopicFilter;
use super::listener::choice;

/// `route.from` at an MQTT listener.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, JsonSchema)]
pub struct ListenerSourceConfig {
    /// A topic filter such as `"plant/#"`, or a list of them. `"$SYS/gateway/clients/#"` selects
    /// the connect and disconnect events of the listener's clients.
    pub topic: OneOrMany<String>,
    /// The highest QoS. With 0, publishers do not wait for the route.
    #[serde(default = "qos::<2>")]
    pub qos: Count<0, 2>,
}

/// `route.from` at an MQTT broker.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, JsonSchema)]
pub struct BrokerSourceConfig {
    /// A topic filter such as `"plant/#"`, or a list of them.
    pub topic: OneOrMany<String>,
    /// The QoS of the subscription.
    #[serde(default = "qos::<1>")]
    pub qos: Count<0, 2>,
    /// The name of a shared subscription, whose members divide the messages among themselves.
    pub shared: Option<String>,
}

const fn qos<const LEVEL: u64>() -> Count<0, 2> {
    Count::new(LEVEL)
}

/// `route.to` at an MQTT listener or broker.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, JsonSchema, SmartDefault)]
#[serde(default)]
pub struct SinkConfig {
    /// The template for the topic, such as `"site/{topic}"`. The default is the source's topic.
    pub topic: Option<String>,
    /// The QoS of the published messages.
    #[default(Count::new(1))]
    pub qos: Count<0, 2>,
    /// Retains every message.
    pub retain: bool,
    /// Makes the route carry requests, and sets how their replies come back.
    pub reply: Option<ReplyMode>,
}

choice! {
    /// How the reply to a request comes back from MQTT.
    ReplyMode {
        /// The request has a Response Topic, and the first reply there is returned.
        ResponseTopic,
        /// There is no reply. The requester gets only a confirmation.
        None,
    }
}

/// A route that starts at a listener.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IngressRoute {
    /// The route.
    pub route: Route,
    /// The listener's name.
    pub listener: Arc<str>,
    /// The filters. A message that matches several of them enters the route once.
    pub filters: Vec<TopicFilter>,
    /// The highest QoS in the route. A message with a higher QoS is downgraded to it.
    pub qos_cap: u8,
}

/// A route to the sessions of a listener's group.
#[derive(Debug, Clone)]
pub struct EgressRoute {
    /// The route.
    pub route: Route,
    /// The listener's name.
    pub listener: Arc<str>,
    /// The route's `to` table.
    pub to: SinkConfig,
}
