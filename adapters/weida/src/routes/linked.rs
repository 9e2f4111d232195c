//! The sources and sinks of routes whose peer is another gateway.
//!
//! | Pattern at the site | At the site | At the hub |
//! | --- | --- | --- |
//! | push, request | `sink` | `server`, into a `target` |
//! | subscribe | `source` | `subscribers` |
//! | queue | `source` | `consumer` |
//! | reply | `source` | `responders` |

mod consumer;
mod deliveries;
pub(super) mod responders;
pub(super) mod server;
pub(super) mod services;
pub(super) mod sink;
pub(super) mod source;
pub(super) mod subscribers;
pub(super) mod target;
