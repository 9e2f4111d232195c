//! The tests of the ZeroMQ library and of its adapter.

#![expect(clippy::unwrap_used, reason = "a failing helper fails its test")]

#[cfg(feature = "bridge")]
mod bridge;
mod examples;
mod options;
mod props;
mod sockets;
