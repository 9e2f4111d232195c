//! The client of existing MQTT brokers.
//!
//! | File | Job |
//! | --- | --- |
//! | `config` | the settings of a broker and its routes |
//! | `connector` | builds and runs the connections to one broker |
//! | `link` | one connection and its successors: protocol version, redirects, delays |
//! | `dial`, `greet` | the stream, and CONNECT with its CONNACK |
//! | `driver` | the loop of one connection |
//! | `end` | why a connection ended |
//! | `memory`, `record`, `filters` | the session, across connections and restarts |
//! | `inbox` | received messages that are not acknowledged yet |
//! | `plan` | SUBSCRIBE and UNSUBSCRIBE |
//! | `retained` | retained messages that the broker sends again |
//! | `echo` | recognises our own messages on MQTT 3.1.1 |
//! | `reload` | changes the configuration of a running client |
//! | `probe` | tests a connection |
//! | `metrics` | the counters of one broker |

mod config;
mod connector;
mod dial;
mod driver;
mod echo;
mod end;
mod filters;
mod greet;
mod inbox;
mod link;
mod memory;
mod metrics;
mod plan;
mod probe;
mod record;
mod reload;
mod retained;

pub use config::{Broker, BrokerSink, BrokerSource, ClientConfig, URLS};
pub use connector::{ClientTask, MqttClient};
pub use metrics::BrokerMetrics;

pub(crate) use inbox::Disposition;
pub(crate) use plan::{Standing, Subscriptions, Wanted, subscription_id};
pub(crate) use probe::probe;

#[cfg(test)]
mod tests;
