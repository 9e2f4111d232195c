//! The MQTT 3.1.1 and 5.0 adapter of the weida gateway.
//!
//! This crate is a part of `weida-gateway`, not a library for other programs. Its interface can
//! change in any release. Items that are hidden from this page are public only for the tests,
//! benchmarks and fuzz targets of the repository.
//!
//! [`adapters`] returns the two adapters that the gateway registers. `MqttListener` runs an
//! `MqttServer` with persistent sessions, whose clients exchange messages with each other and
//! with routes. `MqttBroker` runs a `client::MqttClient` for each existing broker.
//!
//! `docs/reference/glossary.md` in the repository defines the project's terms.
//!
//! A module imports only those below it in this table.
//!
//! | Module | Contents |
//! | --- | --- |
//! | `adapter`, `import`, `setup` | The gateway's `Adapter` trait, and the Mosquitto importer |
//! | `server` | Builds, runs and reloads a `broker` and its `routes` |
//! | `listener` | Listening sockets, handshakes, and the task that drives each connection |
//! | `client` | Connections to existing brokers |
//! | `routes` | Route sources and sinks, at listeners and at existing brokers |
//! | `broker` | The listeners' sessions, subscriptions and store |
//! | [`metrics`] | Metric names and counters |
//! | `config` | The MQTT keys of the configuration file |
//! | `state` | Connection state machines, without I/O |
//! | `codec` | Packet encoding and decoding, without I/O |

mod adapter;
#[doc(hidden)]
pub mod broker;
#[doc(hidden)]
pub mod client;
#[doc(hidden)]
pub mod codec;
#[doc(hidden)]
pub mod config;
mod error;
mod import;
mod listener;
pub mod metrics;
mod remedy;
mod routes;
mod server;
mod setup;
#[doc(hidden)]
pub mod state;
#[cfg(feature = "test-util")]
pub mod testing;

pub use adapter::adapters;
#[doc(hidden)]
pub use adapter::{MqttBroker, MqttListener};
#[doc(hidden)]
pub use config::Config;
#[doc(hidden)]
pub use error::RunError;
pub use import::IMPORTER;
#[doc(hidden)]
pub use routes::{MQTT, RESERVED_TOPICS};
#[doc(hidden)]
pub use server::{DrainReport, MqttServer, PreparedConfig, ServerTask};
