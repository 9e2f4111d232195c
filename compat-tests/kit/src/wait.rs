//! Helpers that poll for a condition, to use instead of fixed sleeps.

use std::future::Future;
use std::panic::{Location, resume_unwind};
use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::TIMEOUT;

/// Interval between polls.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Polls `condition` until it is true. Returns `false` if `timeout` expires first.
///
/// The caller asserts on the result, so that a failure points to the test:
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() {
/// use std::time::Duration;
/// assert!(weida_testkit::eventually(|| true, Duration::from_secs(1)).await);
/// # }
/// ```
pub async fn eventually(mut condition: impl FnMut() -> bool, timeout: Duration) -> bool {
    eventually_some(|| std::future::ready(condition().then_some(())), timeout)
        .await
        .is_some()
}

/// Polls `poll` until it returns a value. Returns `None` if `timeout` expires first, even if a poll
/// hangs.
pub async fn eventually_some<T, F>(mut poll: impl FnMut() -> F, timeout: Duration) -> Option<T>
where
    F: Future<Output = Option<T>>,
{
    let deadline = Instant::now() + timeout;
    loop {
        let found = tokio::time::timeout_at(deadline, poll()).await;
        match found {
            Ok(Some(value)) => return Some(value),
            Ok(None) if Instant::now() < deadline => sleep(POLL_INTERVAL).await,
            Ok(None) | Err(_) => return None,
        }
    }
}

/// Asserts that `condition` becomes true within [`TIMEOUT`].
#[track_caller]
pub fn wait_until(condition: impl FnMut() -> bool) -> impl Future<Output = ()> {
    wait_for("the condition", condition)
}

/// Like [`wait_until`], with a description for the failure.
#[track_caller]
pub fn wait_for(description: &str, condition: impl FnMut() -> bool) -> impl Future<Output = ()> {
    let caller = Location::caller();
    async move {
        let holds = eventually(condition, TIMEOUT).await;
        assert!(holds, "{caller}: timed out waiting for {description}");
    }
}

/// Like [`eventually_some`], for a test that blocks on other processes.
pub fn poll_blocking<T>(timeout: Duration, mut poll: impl FnMut() -> Option<T>) -> Option<T> {
    let deadline = Instant::now() + timeout;
    loop {
        let found = poll();
        if found.is_some() || Instant::now() >= deadline {
            return found;
        }
        #[expect(
            clippy::disallowed_methods,
            reason = "the test waits for another process"
        )]
        std::thread::sleep(4 * POLL_INTERVAL);
    }
}

/// Runs a future of this kit for a test that blocks, also within an asynchronous one.
pub fn block_on<T: Send>(future: impl Future<Output = T> + Send) -> T {
    let run = || {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build();
        runtime.expect("a runtime starts").block_on(future)
    };
    std::thread::scope(|scope| scope.spawn(run).join()).unwrap_or_else(|panic| resume_unwind(panic))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn eventually_returns_early_or_at_the_timeout() {
        let started = Instant::now();
        let ready_at = started + Duration::from_millis(200);
        assert!(eventually(|| Instant::now() >= ready_at, Duration::from_secs(5)).await);
        assert!(started.elapsed() < Duration::from_millis(250));
        let started = Instant::now();
        assert!(!eventually(|| false, Duration::from_secs(2)).await);
        assert!(started.elapsed() < Duration::from_millis(2100));
        let hangs =
            eventually_some(std::future::pending::<Option<()>>, Duration::from_secs(2)).await;
        assert!(hangs.is_none());
    }
}
