//! The listener over loopback sockets and a fabric in memory: one behaviour per file.

#![expect(clippy::unwrap_used, reason = "test helpers may panic")]

mod common;

mod blocked;
mod connect;
mod delivery;
mod durable;
mod exactly_once;
mod exchange;
mod flow;
mod hostile;
mod identity;
mod isolation;
mod legacy;
mod malformed;
mod model;
mod panics;
mod promises;
mod reload;
mod requests;
mod retained;
mod routes;
#[cfg(feature = "scram")]
mod scram;
mod sessions;
mod shared;
mod takeover;
mod tls;
mod unix;
mod websocket;
mod wills;
