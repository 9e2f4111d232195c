//! Client for external MQTT brokers.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | `connector` | builds and runs the connections to one broker |
//! | `assignment` | which session serves which route |
//! | `trial` | detection of a broker that allows one session per login |
//! | `reconnect` | reconnect loop: protocol version, redirects, backoff |
//! | `dial`, `handshake` | transport, and the CONNECT/CONNACK exchange |
//! | `dialect` | choice of the protocol version and of Mosquitto's bridge extensions |
//! | `connection` | event loop of one connection |
//! | `close_reason` | reasons for which a connection ends |
//! | `session`, `record`, `filters` | session state that survives reconnects and restarts |
//! | `inbox` | received messages that are not acknowledged yet |
//! | `subscriptions` | SUBSCRIBE and UNSUBSCRIBE |
//! | `retained` | deduplication of retained messages that the broker resends |
//! | `echo`, `echo_probe` | detection of our own messages on MQTT 3.1.1 |
//! | `reload` | configuration changes of a running client |
//! | `probe` | connection test |

mod assignment;
mod close_reason;
mod connection;
mod connector;
mod dial;
mod dialect;
mod echo;
mod echo_probe;
mod filters;
mod handshake;
mod inbox;
mod probe;
mod quick_reconnects;
mod reason_codes;
mod reconnect;
mod record;
mod reload;
mod retained;
mod retirement;
mod session;
mod subscriptions;
mod trial;

pub use crate::config::client::{Broker, BrokerSink, BrokerSource, ClientConfig, URLS};
pub use crate::metrics::client::BrokerMetrics;
pub use connector::{ClientTask, MqttClient};

pub(crate) use probe::probe;

#[cfg(test)]
mod tests;
