//! Listener tests over loopback sockets with an in-memory route table.

#[path = "../common/fixtures.rs"]
mod common;

mod absent;
mod access;
mod accounts;
mod blocked;
mod bridges;
mod bursts;
mod connect;
mod crowding;
mod delivery;
mod dollar_topics;
mod durable;
mod events;
mod exactly_once;
mod exchange;
mod failover;
mod fleet;
mod flow;
mod isolation;
mod malformed;
mod model;
mod panics;
mod reload;
mod requests;
mod resource_exhaustion;
mod retained;
mod revocation;
mod routes;
#[cfg(feature = "scram")]
mod scram;
mod sessions;
mod shared;
mod store_faults;
mod takeover;
mod tls;
mod unix;
mod v31;
mod v311;
mod websocket;
mod wills;
