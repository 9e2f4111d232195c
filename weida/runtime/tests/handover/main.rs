//! Tests of handing a bound socket over to a successor without rejecting clients.
#![expect(clippy::unwrap_used, reason = "test helpers may panic")]

#[path = "../common/mod.rs"]
mod common;

mod one_process;
mod two_processes;
