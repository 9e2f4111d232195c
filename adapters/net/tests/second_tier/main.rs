//! Tests that `cargo test` runs only when this program is named.

#![expect(clippy::unwrap_used, reason = "a failing helper fails its test")]

mod alone;
#[path = "../common/fixtures.rs"]
mod common;
