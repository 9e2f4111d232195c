//! One test suite that runs on every transport, plus transport-specific tests.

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
