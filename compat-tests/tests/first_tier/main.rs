//! The tests that need only Rust. `cargo test --workspace` runs them.

#![expect(clippy::unwrap_used, reason = "a failing helper fails its test")]

mod conformance;
mod gateway;
mod hostile;
mod identity;
mod interop;
mod memory;
mod workspace;
mod zeromq;
