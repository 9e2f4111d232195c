//! The NATS adapter of the weida gateway. It connects to NATS servers as a client and supports core
//! subjects, request-reply, JetStream streams and key-value buckets.
//!
//! - [`client`] configures and runs the connections. It requires the default `client` feature.
//! - [`codec`] encodes and decodes the NATS protocol without I/O.
//! - [`metrics`] holds connection status and counters.
//!
//! See `docs/protocols/nats.md` in the repository for delivery guarantees and limitations.
//!
//! # Example
//!
//! Read the stream `ORDERS` through the durable consumer `weida`. The adapter exchanges messages
//! with the gateway through the [`weida_bridge::Fabric`] trait; this example uses an in-memory
//! implementation.
//!
//! ```no_run
//! # #[cfg(feature = "client")]
//! # async fn demo(stop: tokio_util::sync::CancellationToken) -> Result<(), Box<dyn std::error::Error>> {
//! use std::sync::Arc;
//! use std::time::Duration;
//! use weida_bridge::{MemoryFabric, Outcome, Route, Template, WEIDA};
//! use weida_nats::client::{
//!     Broker, BrokerSource, ConnectorConfig, NatsConnector, Origin, StreamOrigin,
//! };
//!
//! let fabric = MemoryFabric::new();
//! let orders = fabric.add_ingress("orders", Outcome::Receipt);
//! let source = BrokerSource {
//!     route: Route::new("orders".into(), Template::identity(&WEIDA)),
//!     broker: "plant".into(),
//!     from: Origin::Stream(StreamOrigin::new("ORDERS", "weida")),
//! };
//! let config = ConnectorConfig {
//!     brokers: vec![Broker::new("plant", "nats://127.0.0.1:4222".parse()?)],
//!     sources: vec![source],
//!     drain_timeout: Duration::from_secs(8),
//!     ..ConnectorConfig::default()
//! };
//! NatsConnector::new(config, Arc::new(fabric.clone()))?.run(stop).await?;
//! println!("received {} orders", orders.seen());
//! # Ok(()) }
//! ```

#[cfg(feature = "client")]
mod bridge;
#[cfg(feature = "client")]
pub mod client;
pub mod codec;
#[cfg(feature = "client")]
mod error;
#[cfg(feature = "client")]
pub mod metrics;
#[cfg(feature = "client")]
mod state;

#[cfg(feature = "client")]
pub use bridge::{NATS, reserved_subjects};
#[cfg(feature = "client")]
pub use error::{ConfigError, Refused, RunError, SecretError};

/// The examples of the README run as tests.
#[cfg(all(doctest, feature = "client"))]
#[doc = include_str!("../README.md")]
struct ReadmeExamples;
