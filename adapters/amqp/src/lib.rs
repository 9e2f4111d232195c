//! AMQP for the weida gateway. Two protocols share the name, so this crate has a tree for each. Toward brokers 1.0 dials and
//! counts with the code of 0-9-1, and its feature brings that one along.
//!
//! | Question | Where | Feature |
//! | --- | --- | --- |
//! | Existing brokers over 0-9-1 (RabbitMQ), dialled | [`amqp091`] | `amqp091` |
//! | AMQP 1.0 clients that dial us | [`amqp10`] | `amqp10-listen` |
//! | Existing brokers over 1.0, dialled | [`amqp10::client`] | `amqp10` |
//! | Routes, names, headers, what an outcome means | `bridge` | |
//! | What does it say about itself? | [`metrics`] | |
//!
//! It sees weida only as a [`weida_bridge::Fabric`].
//!
//! # A queue into weida
//!
//! ```no_run
//! # use std::sync::Arc;
//! # use weida_bridge::{Fabric, Route};
//! # #[cfg(feature = "amqp091")]
//! # async fn demo(route: Route, fabric: Arc<dyn Fabric>, stop: tokio_util::sync::CancellationToken) -> Result<(), Box<dyn std::error::Error>> {
//! use weida_amqp::amqp091::{Broker, Connector, ConnectorConfig, QueueSource};
//!
//! let config = ConnectorConfig {
//!     brokers: vec![Broker::new("rabbit", "amqp://127.0.0.1".parse()?)],
//!     sources: vec![QueueSource::new(route, "rabbit", "orders")],
//!     ..ConnectorConfig::default()
//! };
//! Connector::new(config, fabric)?.run(stop).await?;
//! # Ok(()) }
//! ```

#[cfg(feature = "amqp091")]
pub mod amqp091;
#[cfg(feature = "amqp10-listen")]
pub mod amqp10;
mod bridge;
mod error;
pub mod metrics;
mod tls;

pub use bridge::{AMQP, reserved_routing_keys};
pub use error::{BindError, RunError, TlsError};

/// The examples of the README run as tests.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct ReadmeExamples;
