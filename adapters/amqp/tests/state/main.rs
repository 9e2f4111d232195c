//! The rules of a connection, with a client made of frames and a clock in the hand.

#![expect(
    clippy::unwrap_used,
    reason = "helpers of tests may panic like the tests they serve"
)]

mod bad_input;
mod credit;
mod dial;
mod kit;
mod login;
mod parts;
mod windows;
