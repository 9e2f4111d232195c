//! One test suite that runs on every transport, plus transport-specific tests.
#![expect(clippy::unwrap_used, reason = "test helpers may panic")]

#[path = "../common/mod.rs"]
#[expect(dead_code, reason = "this target uses only some of the helpers")]
mod common;

#[cfg(feature = "blocking")]
mod blocking;
mod executors;
mod fixture;
mod flows;
mod inproc;
mod patterns;
mod radio;
mod raw;
mod reports;
mod suite;
mod unix;
