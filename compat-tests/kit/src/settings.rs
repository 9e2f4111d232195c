//! Settings that all end-to-end tests share.

use std::time::Duration;

/// The time limit for one step.
pub const TIMEOUT: Duration = Duration::from_secs(30);

/// Returns whether `WEIDA_LONG` is set, which runs the same assertions with larger workloads.
pub fn is_long() -> bool {
    std::env::var_os("WEIDA_LONG").is_some()
}
