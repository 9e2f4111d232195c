//! Returns the allocator's free pages to the kernel.
//!
//! mimalloc keeps free pages for a second, or indefinitely if the gateway is idle. A page also
//! belongs to one thread, which must run to notice that other threads have freed its blocks. So each
//! thread that allocates messages has to release its own pages.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Condvar, Mutex};
use tokio::runtime::Handle;

/// The longest time for which a worker waits for the others to wake up.
const MAX_WORKER_WAIT: Duration = Duration::from_millis(2);

/// Releases the free pages of this thread, and those that belong to no thread.
pub(crate) fn release_free_memory() {
    mimalloc::collect(true);
}

/// Wakes the parked workers of `runtime` to release their pages, and returns without waiting.
///
/// Busy workers are left alone, because they reuse their pages. A call can miss a worker that is slow
/// to wake up.
pub(crate) fn release_on_parked_workers(runtime: &Handle) {
    let metrics = runtime.metrics();
    let is_parked = |worker: &usize| metrics.worker_park_unpark_count(*worker) % 2 == 1;
    let parked = (0..metrics.num_workers()).filter(is_parked).count();
    let shared = Arc::new((Mutex::new(parked), Condvar::new()));
    for _ in 0..parked {
        let shared = Arc::clone(&shared);
        // The task needs no owner, because it ends in its first poll.
        runtime.spawn(async move {
            release_free_memory();
            let (remaining, finished) = &*shared;
            let mut remaining = remaining.lock();
            *remaining -= 1;
            if *remaining == 0 {
                finished.notify_all();
            }
            // tokio cannot run a task on a given worker. Blocking this one leaves the other tasks
            // to the other workers.
            finished.wait_while_for(&mut remaining, |count| *count > 0, MAX_WORKER_WAIT);
        });
    }
}

#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests {
    use std::hint::black_box;
    use std::sync::Barrier;

    use weida_testkit::{TIMEOUT, eventually, in_own_process};

    use super::*;

    #[global_allocator]
    static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

    fn resident_mib() -> u64 {
        let status = std::fs::read_to_string("/proc/self/status").unwrap();
        let (_, rest) = status.split_once("RssAnon:").unwrap();
        let kib = rest.split_whitespace().next().unwrap();
        kib.parse::<u64>().unwrap() >> 10
    }

    #[test]
    fn free_memory_is_released_at_once() {
        if !in_own_process() {
            return;
        }
        let messages = black_box(vec![vec![1_u8; 1 << 20]; 64]);
        let full = resident_mib();
        drop(messages);
        release_free_memory();
        let released = full.saturating_sub(resident_mib());
        assert!(released >= 60, "{released}");
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 4)]
    async fn every_parked_worker_releases_what_another_thread_has_freed() {
        if !in_own_process() {
            return;
        }
        let before = resident_mib();
        let on_each_worker = Arc::new(Barrier::new(4));
        let mut tasks = tokio::task::JoinSet::new();
        for _ in 0..4 {
            let on_each_worker = Arc::clone(&on_each_worker);
            tasks.spawn(async move {
                on_each_worker.wait();
                let mut messages = vec![vec![1_u8; 1000]; 20_000];
                // A thread owns the pages in which it has freed a block.
                messages
                    .iter_mut()
                    .step_by(4)
                    .for_each(|message| *message = Vec::new());
                messages
            });
        }
        drop(black_box(tasks.join_all().await));
        release_free_memory();
        assert!(resident_mib() > before + 40, "the workers keep no pages");
        let is_released = || {
            release_on_parked_workers(&Handle::current());
            resident_mib() < before + 10
        };
        assert!(eventually(is_released, TIMEOUT).await);
    }
}
