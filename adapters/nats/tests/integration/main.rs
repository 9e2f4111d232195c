//! The tests of the NATS adapter that need no server.

#![expect(clippy::unwrap_used, reason = "a failing helper fails its test")]

#[cfg(feature = "client")]
#[path = "../../../amqp/tests/integration/clock.rs"]
mod clock;
mod codec;
#[cfg(feature = "client")]
mod scripted;
#[cfg(feature = "client")]
mod support;
