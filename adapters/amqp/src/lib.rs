//! The AMQP adapters of the weida gateway.
//!
//! This crate is a part of `weida-gateway`, not a library for other programs. Its interface can
//! change in any release. Items that are hidden from this page are public only for the tests,
//! benchmarks and fuzz targets of the repository.
//!
//! | Module | Table | Provides |
//! | --- | --- | --- |
//! | `amqp091` | `[[broker]]` | an AMQP 0-9-1 client for RabbitMQ |
//! | `amqp10` | `[[broker]]` | a client for AMQP 1.0 brokers |
//! | `amqp10` | `[[listener]]` | a listener for AMQP 1.0 clients |
//!
//! The gateway uses them through [`adapters`]. See `docs/guides/protocols/amqp.md` in the
//! repository for delivery guarantees and limitations.
//!
//! `docs/reference/glossary.md` in the repository defines the project's terms.

#[doc(hidden)]
pub mod amqp091;
#[doc(hidden)]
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

#[doc(hidden)]
pub use arguments::{Argument, StreamOffset};
#[doc(hidden)]
pub use broker::{Broker, Durability, URLS};
#[doc(hidden)]
pub use error::RunError;
pub use import::IMPORTER;
#[doc(hidden)]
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
