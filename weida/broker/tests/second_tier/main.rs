//! Tests of embedded queues that need a quiet machine.

#![expect(clippy::unwrap_used, reason = "test helpers")]

mod alone;
#[path = "../common/fixtures.rs"]
mod common;
