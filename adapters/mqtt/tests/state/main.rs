//! Tests of the connection state machines, without I/O or real time.

#![expect(clippy::unwrap_used, reason = "test helpers may panic")]

mod aliases;
mod bad_input;
mod handshake;
mod helpers;
mod inflight;
mod keepalive;
mod matrix;
mod outbox;
