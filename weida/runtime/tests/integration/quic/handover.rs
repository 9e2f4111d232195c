//! Tests of handing a bound socket over to a successor without rejecting clients.

mod one_process;
mod two_processes;
