//! The tests of the gateway that need a quiet machine.

#![expect(clippy::unwrap_used, reason = "a failing helper fails its test")]

mod alone;
#[path = "../common/fixtures.rs"]
mod common;

use std::time::Duration;

/// The time limit of each step of the adapter contract. It is below the 30 s after which a rejected
/// login is retried.
const CONTRACT_TIMEOUT: Duration = Duration::from_secs(20);
