//! The tests that need only Rust. `cargo test --workspace` runs them.

#![expect(clippy::unwrap_used, reason = "a failing helper fails its test")]

mod conformance;
mod gateway;
mod hostile;
mod identity;
mod interop;
mod workspace;
mod zeromq;

#[expect(dead_code, reason = "the second tier uses the rest")]
#[path = "../common"]
mod common {
    pub(crate) mod attacks;
    pub(crate) mod config;
    pub(crate) mod conformance;
    pub(crate) mod hostile;
    pub(crate) mod interop;
    pub(crate) mod mqtt5_client;
    pub(crate) mod mqtt_mirrors;
    pub(crate) mod sites;
}
