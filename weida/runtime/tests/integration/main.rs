//! The tests of the runtime's public interface and of the `weida` command.

#![expect(clippy::unwrap_used, reason = "a failing helper fails its test")]

mod cli;
mod common;
mod quic;
#[cfg(feature = "test-util")]
mod simulated;
mod transports;
