//! NATS for the weida gateway: routes to and from existing servers, core subjects and JetStream.
//!
//! It sees weida only as a [`weida_bridge::Fabric`]. It dials servers and is none itself: `protocol = "nats"` under
//! `[[listen]]` is refused by the gateway.
//!
//! | Question | Where |
//! | --- | --- |
//! | Existing servers, dialled | [`client`] |
//! | Which bytes? | [`codec`]: subjects and headers. Its framing serves tests and tools, the connections are those of async-nats |
//! | When is a consumer asked, and what is it told? | `state` |
//! | Routes, names, acknowledgements across weida | `bridge` |
//! | What does it say about itself? | [`metrics`] |
//!
//! # A stream into weida
//!
//! ```no_run
//! # #[cfg(feature = "client")]
//! # async fn demo(stop: tokio_util::sync::CancellationToken) -> Result<(), Box<dyn std::error::Error>> {
//! use std::sync::Arc;
//! use std::time::Duration;
//! use weida_bridge::{
//!     AckOn, DeliveryClass, Direction, MemoryFabric, Outcome, Pattern, RetainPolicy, Route, Template, WEIDA,
//! };
//! use weida_nats::client::{
//!     Broker, BrokerSource, ConnectorConfig, NatsConnector, Origin, StreamOrigin,
//! };
//!
//! let fabric = MemoryFabric::new();
//! let orders = fabric.add_ingress("orders", Outcome::Receipt);
//! let source = BrokerSource {
//!     route: Route {
//!         id: "orders".into(),
//!         direction: Direction::Ingress,
//!         pattern: Pattern::Push,
//!         delivery: DeliveryClass::AtLeastOnce,
//!         ack_on: AckOn::Receipt,
//!         topic: Template::identity(&WEIDA),
//!         labels: false,
//!         retain: RetainPolicy::AsPublished,
//!         max_message_bytes: 1 << 20,
//!         timeout: None,
//!         loss: Vec::new(),
//!     },
//!     broker: "plant".into(),
//!     from: Origin::Stream(StreamOrigin::new("ORDERS", "weida")),
//!     drop_meta: Default::default(),
//! };
//! let config = ConnectorConfig {
//!     brokers: vec![Broker::new("plant", "nats://127.0.0.1:4222".parse()?)],
//!     sources: vec![source],
//!     drain_timeout: Duration::from_secs(8),
//!     ..ConnectorConfig::default()
//! };
//! NatsConnector::new(config, Arc::new(fabric))?.run(stop).await?;
//! println!("{} orders came", orders.seen());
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
