//! What this process has allocated and not freed; both ends are in it.
//!
//! Resident memory would tell of the allocator, which keeps what it was given
//! back and hides a flood behind that.

use std::alloc::System;
use std::future::Future;
use std::time::Duration;

use stats_alloc::{INSTRUMENTED_SYSTEM, StatsAlloc};

#[global_allocator]
static COUNTED: &StatsAlloc<System> = &INSTRUMENTED_SYSTEM;

/// Whether this test has its process for itself, as memory must be counted.
/// Where a runner puts many tests into one process, it runs once more in a
/// process of its own, and that run is the one that counts.
pub(crate) async fn alone() -> bool {
    const ALONE: &str = "HOSTILE_ALONE";
    let thread = std::thread::current();
    let name = thread.name().unwrap_or("main");
    let given = |name| std::env::var_os(name).is_some();
    if given("NEXTEST") || given(ALONE) || name == "main" {
        return true;
    }
    let mut again = tokio::process::Command::new(std::env::current_exe().unwrap());
    again.args([name, "--exact"]).env(ALONE, "1");
    again.kill_on_drop(true);
    let output = again.output().await.unwrap();
    let said = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(output.status.success(), "{said}");
    assert!(said.contains("1 passed"), "{said}");
    false
}

/// Bytes that are allocated now.
pub(crate) fn allocated() -> usize {
    let stats = COUNTED.stats();
    stats.bytes_allocated - stats.bytes_deallocated
}

/// Bytes that are left once they have not fallen for a while: QUIC forgets a
/// stream some round trips after its end, and a connection later than that.
pub(crate) async fn settled() -> usize {
    let mut least = allocated();
    let mut unchanged = 0;
    while unchanged < 20 {
        tokio::time::sleep(Duration::from_millis(50)).await;
        // A few bytes less are a timer or a line that somebody waits for.
        let now = allocated();
        if now + 1024 < least {
            unchanged = 0;
        } else {
            unchanged += 1;
        }
        least = least.min(now);
    }
    least
}

/// Runs `what` and tells by how much the memory it held at once passed what
/// there was before.
pub(crate) async fn most_during<T>(what: impl Future<Output = T>) -> (T, usize) {
    let before = allocated();
    let mut most = before;
    let mut looks = tokio::time::interval(Duration::from_millis(2));
    tokio::pin!(what);
    loop {
        tokio::select! {
            biased;
            done = &mut what => return (done, most.max(allocated()) - before),
            _ = looks.tick() => most = most.max(allocated()),
        }
    }
}
