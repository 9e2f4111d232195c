//! AMQP 1.0 bytes both ways: vectors, laws, hostile input, and a second implementation beside ours.

#![expect(clippy::unwrap_used, reason = "test helpers may panic")]

mod bad_input;
mod differential;
mod generators;
mod props;
mod unpack;
mod vectors;
