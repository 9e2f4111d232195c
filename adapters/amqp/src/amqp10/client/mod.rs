//! The client for AMQP 1.0 brokers. Each route has its own connection with one link;
//! `docs/decisions/0043-amqp10-client.md` explains why.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | `config` | the configuration tables |
//! | `adapter`, `probe` | validation, and the interface to the gateway |
//! | `connector` | starts and stops the routes |
//! | `dialer` | keeps one route connected |
//! | `routes` | the source and the sink of a route |
//! | `connection` | the socket and protocol state of one connection |

mod adapter;
mod config;
mod connection;
mod connector;
mod dialer;
mod probe;
mod routes;

pub use crate::broker::Mechanism;
pub use adapter::Amqp10Broker;
pub use config::{
    AmqpOptions, Broker, BrokerOptions, NodeSink, NodeSource, ReplyVia, SUBJECT, SinkConfig,
    SourceConfig,
};
pub use connector::{Connector, ConnectorConfig};

pub(crate) use connection::{BrokerConnection, ClientError};
