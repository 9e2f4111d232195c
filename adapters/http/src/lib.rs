//! The HTTP adapter of the weida gateway.
//!
//! [`HttpBroker`] sends a route's messages to an HTTP server, and [`HttpListener`] turns
//! `POST /topic` into a message. Both use HTTP/1.1, through hyper. `docs/protocols/http.md` in the
//! repository describes their behaviour.

mod broker;
pub mod fuzzing;
mod headers;
mod listener;
pub mod metrics;
mod percent;
#[cfg(test)]
mod tests;

use weida_bridge::adapter::AnyAdapter;

pub use self::broker::{
    BatchConfig, BatchFormat, BrokerOptions, HttpBroker, HttpOptions, Method, SecretHeader,
    SinkConfig,
};
pub use self::listener::{HttpListener, ListenerHandle, SourceConfig};

/// Returns the adapters for HTTP listeners and HTTP servers.
#[must_use]
pub fn adapters() -> Vec<AnyAdapter> {
    vec![
        AnyAdapter::new::<HttpListener>(),
        AnyAdapter::new::<HttpBroker>(),
    ]
}
