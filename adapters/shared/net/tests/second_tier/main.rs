//! Tests that need a quiet machine. `compat-tests/run alone` runs them.

#![expect(clippy::unwrap_used, reason = "a failing helper fails its test")]

mod alone;
#[path = "../common/fixtures.rs"]
mod common;
