//! The MQTT 3.1.1 and 5.0 adapter of the weida gateway.
//!
//! [`adapters`] returns the two adapters that the gateway registers. [`MqttListener`] runs an
//! [`MqttServer`] with persistent sessions, whose clients exchange messages with each other and
//! with routes. [`MqttBroker`] runs a [`client::MqttClient`] for each existing broker. The README
//! shows how to run a server without the gateway.
//!
//! `docs/glossary.md` in the repository defines the project's terms.
//!
//! | Module | Contents |
//! | --- | --- |
//! | [`config`] | The MQTT keys of the configuration file |
//! | [`client`] | Connections to existing brokers |
//! | [`codec`] | Packet encoding and decoding, without I/O |
//! | [`state`] | Connection state machines, without I/O |
//! | [`store`] | Persistence of sessions and retained messages |
//! | [`metrics`] | Metric names and counters |

mod acl;
mod adapter;
mod auth;
mod bridge;
pub mod client;
pub mod codec;
pub mod config;
mod error;
mod import;
mod io;
mod mesh;
pub mod metrics;
mod quota;
mod router;
mod server;
mod session;
mod setup;
pub mod state;
pub mod store;
mod sys;

pub use adapter::{MqttBroker, MqttListener, adapters};
pub use bridge::{MQTT, RESERVED_TOPICS};
pub use config::Config;
pub use error::RunError;
pub use import::IMPORTER;
pub use server::{DrainReport, MqttServer, PreparedConfig, ServerTask};

/// Runs the README examples as doctests.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct ReadmeExamples;
