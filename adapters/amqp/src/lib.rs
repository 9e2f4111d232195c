//! The AMQP adapter of the weida gateway.
//!
//! | Module | Feature | Provides |
//! | --- | --- | --- |
//! | [`amqp091`] | `amqp091` | an AMQP 0-9-1 client for RabbitMQ |
//! | [`amqp10::client`] | `amqp10` | a client for AMQP 1.0 brokers; enables the other two features |
//! | [`amqp10`] | `amqp10-listen` | a listener for AMQP 1.0 clients |
//! | [`metrics`] | | counters and gauges |
//!
//! All features are enabled by default. The adapter exchanges messages with the gateway through the
//! [`weida_bridge::Fabric`] trait. See `docs/protocols/amqp.md` in the repository for delivery
//! guarantees and limitations.
//!
//! # Example
//!
//! Consume the queue `orders` and pass each message to a route. A delivery is acknowledged only
//! after the route reports its outcome.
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
