//! The tests of the NATS adapter that need no server.

#![expect(clippy::unwrap_used, reason = "a failing helper fails its test")]

#[cfg(feature = "client")]
mod codec;
#[cfg(feature = "client")]
mod scripted;
#[cfg(feature = "client")]
mod support;
