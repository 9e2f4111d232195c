//! AMQP 1.0: the listener, and the client for brokers. Each address of a listener belongs to a
//! route.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | [`config`] | the configuration tables |
//! | `adapter` | validation, and the interface to the gateway |
//! | `routes` | sources and sinks, and the conversion of messages |
//! | `listener` | sockets, logins and the task of one connection |
//! | `client` | connections to a broker |
//! | `termini` | durable links, which outlive their connections |
//! | `auth`, `acl` | principals and ACL rules |
//! | [`state`] | the protocol's state machines |
//! | [`codec`] | encodes and decodes frames and messages |

mod acl;
mod adapter;
mod auth;
mod client;
pub mod codec;
pub mod config;
mod io;
mod listener;
mod metrics;
mod routes;
pub mod state;
mod termini;

pub use adapter::{
    AccessHandle, Amqp10Broker, Amqp10Listener, Connector, ConnectorConfig, ListenerHandle, Server,
};
pub use metrics::{CloseReason, ListenerMetrics};
pub use termini::{DurableLinkInfo, TerminusRegistry};

pub(crate) use acl::Permissions;
pub(crate) use auth::ClientIdentity;
