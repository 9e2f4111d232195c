//! Tests of the connection state machine, with a frame-level peer and a manual clock.

mod bad_input;
mod credit;
mod dial;
mod harness;
mod login;
mod windows;
