//! The client of 1.0 brokers with brokers that do what a test says, and weida in memory.

#![expect(clippy::unwrap_used, reason = "test helpers may panic")]

mod broker;
mod failures;
mod links;
mod reading;
#[path = "../support/reload.rs"]
mod reload;
mod requests;
mod world;
mod writing;
