//! The tests of the MQTT adapter's public interface.

#![expect(clippy::unwrap_used, reason = "a failing helper fails its test")]

mod codec;
mod config;
mod listener;
mod state;
mod store;
