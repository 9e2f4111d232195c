//! The NATS adapter of the weida gateway. It connects to NATS servers as a client and supports core
//! subjects, request-reply, JetStream streams and key-value buckets.
//!
//! This crate is a part of `weida-gateway`, not a library for other programs. Its interface can
//! change in any release. Items that are hidden from this page are public only for the tests,
//! benchmarks and fuzz targets of the repository.
//!
//! - [`adapters`] returns the adapter for the gateway's registry.
//! - `config` defines the configuration keys of NATS brokers, sources and sinks.
//! - [`metrics`] lists its metrics.
//! - `codec` encodes and decodes the client's side of the NATS protocol without I/O. It is all
//!   that remains without the default `client` feature.
//!
//! See `docs/guides/protocols/nats.md` in the repository for delivery guarantees and limitations.
//!
//! `docs/reference/glossary.md` in the repository defines the project's terms.

#[cfg(feature = "client")]
mod adapter;
#[cfg(feature = "client")]
mod client;
#[cfg(feature = "cluster")]
mod cluster;
#[doc(hidden)]
pub mod codec;
#[cfg(feature = "client")]
#[doc(hidden)]
pub mod config;
#[cfg(feature = "client")]
pub mod metrics;
#[cfg(feature = "client")]
mod routes;
#[cfg(feature = "client")]
mod setup;
#[cfg(feature = "client")]
mod state;

#[cfg(feature = "client")]
#[doc(hidden)]
pub use adapter::NatsAdapter;
#[cfg(feature = "client")]
#[doc(hidden)]
pub use routes::NATS;

/// Returns the adapters of this crate.
#[cfg(feature = "client")]
#[must_use]
pub fn adapters() -> Vec<weida_engine::adapter::AnyAdapter> {
    vec![weida_engine::adapter::AnyAdapter::new::<NatsAdapter>()]
}

/// The examples of the README run as tests.
#[cfg(all(doctest, feature = "client"))]
#[doc = include_str!("../README.md")]
struct ReadmeExamples;
