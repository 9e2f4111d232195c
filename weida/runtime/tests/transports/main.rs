//! One test suite that runs on every transport, plus transport-specific tests.

#![expect(clippy::unwrap_used, reason = "test helpers may panic")]

mod fixture;
mod flows;
mod inproc;
mod patterns;
mod radio;
mod raw;
mod reports;
mod suite;
mod unix;
mod unix_hostile;
mod unix_hostile_client;
