//! Tools around the tests: the check that every listed requirement has a test, and the generator of
//! `docs/benchmarks.md`.
//!
//! The tests are in `tests/`, and their shared helpers are in `weida-testkit`.

pub mod coverage;
pub mod figures;
