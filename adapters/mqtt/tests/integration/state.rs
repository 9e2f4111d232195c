//! Tests of the connection state machines, without I/O or real time.

mod aliases;
mod bad_input;
mod handshake;
mod helpers;
mod inflight;
mod keepalive;
mod matrix;
mod outbox;
