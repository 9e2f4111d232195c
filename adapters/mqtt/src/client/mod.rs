//! Client for external MQTT brokers.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | `config` | settings of a broker and its routes |
//! | `connector` | builds and runs the connections to one broker |
//! | `assignment` | which session serves which route |
//! | `connection` | reconnect loop: protocol version, redirects, backoff |
//! | `dial`, `handshake` | transport, and the CONNECT/CONNACK exchange |
//! | `dialect` | choice of the protocol version and of Mosquitto's bridge extensions |
//! | `driver` | event loop of one connection |
//! | `close_reason` | reasons for which a connection ends |
//! | `session`, `record`, `filters` | session state that survives reconnects and restarts |
//! | `inbox` | received messages that are not acknowledged yet |
//! | `subscriptions` | SUBSCRIBE and UNSUBSCRIBE |
//! | `retained` | deduplication of retained messages that the broker resends |
//! | `echo` | detection of our own messages on MQTT 3.1.1 |
//! | `reload` | configuration changes of a running client |
//! | `probe` | connection test |
//! | `metrics` | counters of one broker |

mod assignment;
mod close_reason;
mod config;
mod connection;
mod connector;
mod dial;
mod dialect;
mod driver;
mod echo;
mod filters;
mod handshake;
mod inbox;
mod metrics;
mod probe;
mod record;
mod reload;
mod retained;
mod session;
mod subscriptions;

pub use config::{Broker, BrokerSink, BrokerSource, ClientConfig, URLS};
pub use connector::{ClientTask, MqttClient};
pub use metrics::BrokerMetrics;

pub(crate) use inbox::Disposition;
pub(crate) use probe::probe;
pub(crate) use retained::Novelty;
pub(crate) use subscriptions::{
    SubscriptionSpec, SubscriptionStatus, Subscriptions, subscription_id,
};

#[cfg(test)]
mod tests;
