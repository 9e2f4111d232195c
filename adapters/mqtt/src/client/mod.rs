//! The client of existing MQTT brokers: one connection per `[[broker]]`, and the routes on it. [mqtt 13]
//!
//! ```text
//! link: dial, wait, dial again ──> driver: one connection, one task ──> bridge: the routes
//!   pacing  version  redirects       plan     retained  echo              sources, sinks
//! ```
//!
//! | File | Job |
//! | --- | --- |
//! | `config`, `check` | what it is told, and what it refuses |
//! | `connector` | the public face: make, run |
//! | `link` | connections that follow each other, and what outlives them |
//! | `pacing` | when to dial again |
//! | `dial` | addresses, TCP, TLS |
//! | `greet` | CONNECT and its answer |
//! | `driver` | the loop of one connection |
//! | `memory`, `record` | what a connection leaves to the next, and a process to the next one |
//! | `inbox` | what the broker sent and we have not finished |
//! | `plan` | which filters are asked for, in which packets, and how they stand |
//! | `retained` | what the broker sends again at every subscribe |
//! | `echo` | our own messages on their way back, where the protocol has no mark |
//! | `renewal` | another configuration for what is dialled already |
//! | `end` | how a connection ended |
//! | `metrics` | counters and state of one broker |

mod check;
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
mod pacing;
mod plan;
mod record;
mod renewal;
mod retained;

pub use config::{
    BadAddr, Broker, BrokerAddr, BrokerSink, BrokerSource, BrokerTls, ConnectorConfig, QosCap,
    Reconnect, VersionChoice,
};
pub use connector::MqttConnector;
pub use metrics::{BrokerMetrics, BrokerState, BrokerStatus, Ended};
pub use renewal::{BrokerRenewal, BrokerRenewer, Unchanged};

pub(crate) use inbox::Disposition;
pub(crate) use plan::{Standing, Subscriptions, Wanted, subscription_id};

#[cfg(test)]
mod tests;
