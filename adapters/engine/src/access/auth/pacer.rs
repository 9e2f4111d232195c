//! Keeps the computations of many logins from delaying other tasks.

use std::future::poll_fn;
use std::pin::pin;
use std::task::Poll;

use tokio::sync::Semaphore;
use tokio::task::yield_now;

/// A limit on the computing tasks that are ready to run.
///
/// A signature takes up to a few milliseconds, which is too short for the blocking pool. But behind
/// a thousand of them in the scheduler's queue, each message would wait for a second.
#[derive(Debug)]
pub struct Pacer(Semaphore);

impl Default for Pacer {
    fn default() -> Self {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        // With two for each core, a worker finds the next one ready.
        Self(Semaphore::new(2 * cores))
    }
}

impl Pacer {
    /// Runs `work`, and lets other tasks run before each poll of it. It takes nothing from the limit
    /// while it waits.
    ///
    /// # Cancel safety
    /// This method is as cancel safe as `work`.
    pub async fn run<T>(&self, work: impl Future<Output = T>) -> T {
        let mut work = pin!(work);
        loop {
            let mut permit = Some(self.0.acquire().await);
            yield_now().await;
            let step = poll_fn(|cx| match permit.take() {
                Some(_permit) => work.as_mut().poll(cx).map(Some),
                // The task was woken, and needs another permit.
                None => Poll::Ready(None),
            });
            if let Some(output) = step.await {
                return output;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::time::Duration;

    use tokio::task::JoinSet;
    use tokio::time::{Instant, sleep};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn other_tasks_run_between_steps_and_waiting_work_holds_no_permit() {
        let pacer = Arc::new(Pacer(Semaphore::new(2)));
        let steps = Arc::new(AtomicUsize::new(0));
        let start = Instant::now();
        let mut tasks = JoinSet::new();
        for _ in 0..100 {
            let pacer = Arc::clone(&pacer);
            let steps = Arc::clone(&steps);
            let work = async move {
                steps.fetch_add(1, Ordering::Relaxed);
                sleep(Duration::from_secs(1)).await;
            };
            tasks.spawn(async move { pacer.run(work).await });
        }
        for _ in 0..200 {
            yield_now().await;
            assert!(steps.swap(0, Ordering::Relaxed) <= 4);
        }
        tasks.join_all().await;
        assert_eq!(start.elapsed(), Duration::from_secs(1));
    }
}
