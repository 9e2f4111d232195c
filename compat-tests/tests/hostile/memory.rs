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
