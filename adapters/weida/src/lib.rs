//! The gateway's adapter for weida peers. It runs the weida runtime under the gateway's identity.
//!
//! This crate is a part of `weida-gateway`, not a library for other programs. Its interface can
//! change in any release.
//!
//! A route's source (`from`) or destination (`to`) is either a path that the gateway serves, or the
//! URL of a remote peer:
//!
//! | Side and pattern | Address | The gateway |
//! | --- | --- | --- |
//! | to: publish | path | binds one publisher per path and listener, which routes share |
//! | to: push, request | URL | connects, and stays connected |
//! | to: queue, subscriptions | path | stores the messages, and serves them on every listener |
//! | to: request | path | sends the requests to a site that has connected to reply |
//! | from: reply | URL | connects to a hub, and takes its requests |
//! | from: subscribe, queue | path | gives the route what other routes write there |
//! | from: queue | URL | connects, and consumes |
//! | from: subscribe | URL | connects; routes with the same URL share the connection |
//! | from: pull, reply | path | binds the path on every weida listener; a puller may share it with a publisher |
//!
//! A *plain* peer gets one transfer per message. Another gateway gets a *link*: one connection,
//! with one compressed stream per route.
//!
//! One component serves all weida listeners, sources and sinks, and applies every reload without
//! restarting. Each listener is a separate namespace with its own ACL.

mod adapter;
mod client;
mod config;
mod errors;
mod link;
mod listener;
pub mod metrics;
mod mqtt_filter;
mod origin;
mod peer_path;
mod routes;
mod runtime;
mod sites;
mod wrong_reader;

use weida_engine::adapter::AnyAdapter;

#[doc(hidden)]
pub use self::adapter::Inspector;
#[cfg(feature = "test-util")]
#[doc(hidden)]
pub use self::link::{fuzzing::link_stream, simulated_site::simulate_site};

/// The version of the weida wire protocol.
pub const VERSION: u64 = weida::VERSION;

/// Returns the adapter, for the gateway's registry.
#[must_use]
pub fn adapters() -> Vec<AnyAdapter> {
    vec![AnyAdapter::new::<adapter::WeidaAdapter>()]
}
