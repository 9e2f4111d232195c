//! The client of 0-9-1 brokers with brokers made of bytes, which do what no real one can be asked to, and weida in memory.

#![expect(clippy::unwrap_used, reason = "test helpers may panic")]

mod bad_input;
mod broker;
mod failures;
#[path = "../support/reload.rs"]
mod reload;
mod sink;
mod source;
mod world;
