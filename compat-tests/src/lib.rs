//! The generator of `docs/benchmarks.md`.
//!
//! This package's tests are in `tests/`, and their shared helpers are in `weida-testkit`.

pub mod figures;
