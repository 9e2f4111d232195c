//! Measures the live allocations of this process, which contains both peers.
//!
//! Resident memory would hide leaks, because the allocator retains freed memory.

use std::alloc::System;
use std::future::Future;
use std::time::Duration;

use stats_alloc::{INSTRUMENTED_SYSTEM, StatsAlloc};

#[global_allocator]
static ALLOCATOR: &StatsAlloc<System> = &INSTRUMENTED_SYSTEM;

/// Returns the number of allocated bytes.
pub(crate) fn allocated() -> usize {
    let stats = ALLOCATOR.stats();
    stats.bytes_allocated - stats.bytes_deallocated
}

/// Returns the allocated bytes once they have stopped falling. QUIC frees streams and connections a
/// few round trips after they end.
pub(crate) async fn settled_allocations() -> usize {
    let mut least = allocated();
    let mut unchanged = 0;
    while unchanged < 20 {
        tokio::time::sleep(Duration::from_millis(50)).await;
        // Ignore small fluctuations, such as timers.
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

/// Runs `future` and returns its output and the peak growth of allocated bytes.
pub(crate) async fn peak_during<T>(future: impl Future<Output = T>) -> (T, usize) {
    let before = allocated();
    let mut peak = before;
    let mut samples = tokio::time::interval(Duration::from_millis(2));
    tokio::pin!(future);
    loop {
        tokio::select! {
            biased;
            output = &mut future => return (output, peak.max(allocated()) - before),
            _ = samples.tick() => peak = peak.max(allocated()),
        }
    }
}
