//! Two or a hundred runtimes on a simulated network, in virtual time: loss,
//! silence, partition and restart without a second of waiting.
#![expect(clippy::unwrap_used, reason = "test helpers may panic")]

mod capability;
mod faults;
mod network;
mod outcomes;
mod pace;
mod reports;
mod restart;
mod silence;
mod world;
