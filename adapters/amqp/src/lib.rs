//! The AMQP adapters of the weida gateway.
//!
//! This crate is a part of `weida-gateway`, not a library for other programs. Its interface can
//! change in any release.
//!
//! | Module | Table | Provides |
//! | --- | --- | --- |
//! | [`amqp091`] | `[[broker]]` | an AMQP 0-9-1 client for RabbitMQ |
//! | [`amqp10`] | `[[broker]]` | a client for AMQP 1.0 brokers |
//! | [`amqp10`] | `[[listener]]` | a listener for AMQP 1.0 clients |
//!
//! The gateway uses them through [`adapters`]. See `docs/protocols/amqp.md` in the repository for
//! delivery guarantees and limitations.
//!
//! `docs/glossary.md` in the repository defines the project's terms.
//!
//! # Example
//!
//! Consume the queue `orders` and pass each message to a route. A delivery is acknowledged only
//! after the route reports its outcome.
//!
//! ```no_run
//! # use tokio_util::sync::CancellationToken;
//! # use weida_engine::{ComponentContext, Route};
//! # async fn demo(route: Route, cx: ComponentContext, stop: CancellationToken)
//! # -> Result<(), Box<dyn std::error::Error>> {
//! use weida_amqp::amqp091::{Broker, Connector, ConnectorConfig, QueueSource};
//!
//! let url = weida_amqp::URLS.parse("amqp://127.0.0.1")?;
//! let config = ConnectorConfig {
//!     broker: Broker::new("rabbit", url),
//!     sources: vec![QueueSource::new(route, "orders")],
//!     sinks: Vec::new(),
//!     drain_timeout: std::time::Duration::from_secs(5),
//! };
//! Connector::new(config, &cx)?.run(stop).await?;
//! # Ok(()) }
//! ```

pub mod amqp091;
pub mod amqp10;
mod arguments;
mod broker;
mod check;
mod commands;
mod error;
mod headers;
mod import;
pub mod metrics;
mod setup;
mod stream;
mod text;
mod topic;
mod unread;

use weida_engine::adapter::AnyAdapter;

pub use arguments::{Argument, StreamOffset};
pub use broker::{Broker, BrokerHandle, Durability, URLS};
pub use error::RunError;
pub use import::IMPORTER;
pub use topic::{AMQP, reserved_routing_keys};

/// Returns the adapters of this crate. The first one serves `amqp://` and `amqps://` URLs unless a
/// broker sets `protocol`.
#[must_use]
pub fn adapters() -> Vec<AnyAdapter> {
    vec![
        AnyAdapter::new::<amqp091::Amqp091Broker>(),
        AnyAdapter::new::<amqp10::Amqp10Broker>(),
        AnyAdapter::new::<amqp10::Amqp10Listener>(),
    ]
}

/// The examples of the README run as tests.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct ReadmeExamples;
