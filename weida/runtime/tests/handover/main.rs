//! A bound socket changes hands and no client is refused. `[weida DR-10]`
#![expect(clippy::unwrap_used, reason = "test helpers may panic")]

#[path = "../common/mod.rs"]
mod common;

mod one_process;
mod two_processes;
