//! The rules of a connection, with a client made of frames and a clock in the hand.

#![expect(clippy::unwrap_used, reason = "test helpers may panic")]

mod bad_input;
mod credit;
mod dial;
mod kit;
mod login;
mod parts;
mod windows;
