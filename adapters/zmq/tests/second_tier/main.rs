//! Tests that need a quiet machine.
#![expect(clippy::unwrap_used, reason = "a failing helper fails its test")]

mod alone;
#[expect(dead_code, reason = "the first tier uses the rest")]
#[path = "../integration/sockets/support.rs"]
mod support;
