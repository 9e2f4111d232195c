//! The HTTP adapter of the weida gateway.
//!
//! This crate is a part of `weida-gateway`, not a library for other programs. Its interface can
//! change in any release.
//!
//! [`HttpBroker`] sends a route's messages to an HTTP server, and [`HttpListener`] turns
//! `POST /topic` into a message. Both use HTTP/1.1, through hyper. `docs/protocols/http.md` in the
//! repository describes their behaviour.

mod adapter;
mod client;
mod codec;
mod config;
pub mod fuzzing;
mod listener;
pub mod metrics;
mod routes;
mod setup;
#[cfg(test)]
mod tests;

pub use self::adapter::{HttpBroker, HttpListener, ListenerHandle, adapters};
pub use self::config::broker::{
    BatchConfig, BatchFormat, BrokerOptions, Compression, HttpOptions, Method, SecretHeader,
    SinkConfig,
};
pub use self::config::listener::{ListenerOptions, SignatureConfig, SourceConfig};
