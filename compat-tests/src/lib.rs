//! Fixtures that this package's tests and benchmarks share, and the generator of
//! `docs/reference/benchmarks.md`.
//!
//! Fixtures that other packages can use are in `weida-testkit`.

pub mod bench_gateway;
pub mod clients;
pub mod counting_peer;
pub mod device_load;
mod environment;
pub mod figures;
pub mod fleet;
pub mod peers;
pub mod raw_quic;
pub mod zmq_config;

pub use environment::{python, report, script};
