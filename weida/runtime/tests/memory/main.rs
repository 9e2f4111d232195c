//! Tests of memory use. Each runs in its own process, because the measurements are process-wide.
#![expect(clippy::unwrap_used, reason = "test helpers may panic")]

#[path = "../common/mod.rs"]
#[expect(dead_code, reason = "this target uses only some of the helpers")]
mod common;

mod churn;
mod large;
