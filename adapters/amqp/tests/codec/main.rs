//! AMQP 1.0 bytes both ways: vectors, laws, hostile input, and a second implementation beside ours.

#![expect(
    clippy::unwrap_used,
    reason = "helpers of tests may panic like the tests they serve"
)]

mod bad_input;
mod differential;
mod generators;
mod props;
mod unpack;
mod vectors;
