//! The HTTP adapter of the weida gateway.
//!
//! This crate is a part of `weida-gateway`, not a library for other programs. Its interface can
//! change in any release.
//!
//! `HttpBroker` sends a route's messages to an HTTP server, and `HttpListener` turns
//! `POST /topic` into a message. Both use HTTP/1.1, through hyper. `docs/guides/protocols/http.md`
//! in the repository describes their behaviour.

mod adapter;
mod client;
mod codec;
mod config;
#[doc(hidden)]
pub mod fuzzing;
mod listener;
pub mod metrics;
mod routes;
mod setup;
#[cfg(test)]
mod tests;

pub use self::adapter::adapters;
