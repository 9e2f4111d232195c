//! Keeps the computations of many logins from delaying other tasks.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::future::poll_fn;
use std::net::IpAddr;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;

use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::task::yield_now;

/// A limit on the computing tasks that are ready to run, for which addresses take turns.
///
/// A signature takes up to a few milliseconds, which is too short for the blocking pool. But behind
/// a thousand of them in the scheduler's queue, each message would wait for a second.
#[derive(Debug)]
pub struct Pacer {
    permits: Semaphore,
    /// The queue of each address that has work. Only its first task waits for a permit.
    queues: Mutex<HashMap<IpAddr, AddressQueue>>,
}

#[derive(Debug)]
struct AddressQueue {
    front: Arc<Semaphore>,
    /// The number of [`QueueGuard`]s.
    tasks: usize,
}

/// A guard that keeps the queue of an address in its [`Pacer`].
struct QueueGuard<'a> {
    pacer: &'a Pacer,
    address: IpAddr,
    front: Arc<Semaphore>,
}

impl Drop for QueueGuard<'_> {
    fn drop(&mut self) {
        if let Entry::Occupied(mut queue) = self.pacer.queues.lock().entry(self.address) {
            queue.get_mut().tasks -= 1;
            if queue.get().tasks == 0 {
                queue.remove();
            }
        }
    }
}

impl Default for Pacer {
    fn default() -> Self {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        // With two for each core, a worker finds the next one ready.
        Self::new(2 * cores)
    }
}

impl Pacer {
    fn new(permits: usize) -> Self {
        Self {
            permits: Semaphore::new(permits),
            queues: Mutex::default(),
        }
    }

    /// Like [`run`](Self::run), but the work of one address waits mostly for itself.
    ///
    /// # Cancel safety
    /// This method is as cancel safe as `work`.
    pub async fn run_for<T>(&self, address: IpAddr, work: impl Future<Output = T>) -> T {
        let queue = self.join_queue(address);
        self.run_behind(Some(&queue.front), work).await
    }

    fn join_queue(&self, address: IpAddr) -> QueueGuard<'_> {
        let mut queues = self.queues.lock();
        let queue = queues.entry(address).or_insert_with(|| AddressQueue {
            front: Arc::new(Semaphore::new(1)),
            tasks: 0,
        });
        queue.tasks += 1;
        QueueGuard {
            pacer: self,
            address,
            front: Arc::clone(&queue.front),
        }
    }

    /// Runs `work`, and lets other tasks run before each poll of it. It takes nothing from the limit
    /// while it waits.
    ///
    /// # Cancel safety
    /// This method is as cancel safe as `work`.
    pub async fn run<T>(&self, work: impl Future<Output = T>) -> T {
        self.run_behind(None, work).await
    }

    async fn run_behind<T>(&self, front: Option<&Semaphore>, work: impl Future<Output = T>) -> T {
        let mut work = pin!(work);
        loop {
            let turn = match front {
                Some(front) => Some(front.acquire().await),
                None => None,
            };
            let mut permit = Some(self.permits.acquire().await);
            drop(turn);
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
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::time::Duration;

    use tokio::task::JoinSet;
    use tokio::time::{Instant, sleep};

    use super::*;

    #[tokio::test]
    async fn flood_from_one_address_delays_another_by_a_few_steps() {
        let pacer = Arc::new(Pacer::new(2));
        let steps = Arc::new(AtomicUsize::new(0));
        let mut tasks = JoinSet::new();
        for _ in 0..1000 {
            let pacer = Arc::clone(&pacer);
            let steps = Arc::clone(&steps);
            let work = async move { steps.fetch_add(1, Ordering::Relaxed) };
            tasks.spawn(async move { pacer.run_for([192, 0, 2, 1].into(), work).await });
        }
        let done = || steps.load(Ordering::Relaxed);
        while done() < 100 {
            yield_now().await;
        }
        let before = done();
        let after = pacer.run_for([192, 0, 2, 2].into(), async { done() }).await;
        assert!(after - before < 20, "{before} to {after}");
        tasks.join_all().await;
        assert!(pacer.queues.lock().is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn other_tasks_run_between_steps_and_waiting_work_holds_no_permit() {
        let pacer = Arc::new(Pacer::new(2));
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
