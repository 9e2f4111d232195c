//! Timeout helpers, so that a test fails instead of hanging.

use std::time::Duration;

/// Timeout for a single step of a test.
pub(crate) const TEST_TIMEOUT: Duration = Duration::from_secs(20);

/// Awaits `step`, and panics on timeout.
pub(crate) async fn with_timeout<T>(step: impl Future<Output = T>) -> T {
    tokio::time::timeout(TEST_TIMEOUT, step)
        .await
        .expect("a step took too long")
}

/// Returns `true` if `step` is still pending after 200 ms.
pub(crate) async fn stays_pending(step: impl Future) -> bool {
    tokio::time::timeout(Duration::from_millis(200), step)
        .await
        .is_err()
}

/// Variants that name the step in the panic message.
pub(crate) mod named {
    use super::TEST_TIMEOUT;

    /// Awaits `step`, and panics with `label` on timeout.
    pub(crate) async fn with_timeout<T>(label: &str, step: impl Future<Output = T>) -> T {
        match tokio::time::timeout(TEST_TIMEOUT, step).await {
            Ok(value) => value,
            Err(_) => panic!("{label} took longer than {TEST_TIMEOUT:?}"),
        }
    }
}
