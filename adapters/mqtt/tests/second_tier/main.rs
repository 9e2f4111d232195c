//! Tests that need a quiet machine. `compat-tests/run floods` runs them.

#![expect(clippy::unwrap_used, reason = "a failing helper fails its test")]

mod alone;
#[expect(dead_code, reason = "the first tier uses the rest")]
#[path = "../common/fixtures.rs"]
mod common;
