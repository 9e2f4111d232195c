//! Waits until several workers have caught up with a counter.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::timeout;

/// Numbered requests, and the last one that each worker has finished.
#[derive(Debug)]
pub(crate) struct Rounds {
    pub(crate) requested: Arc<Counter>,
    finished: Mutex<Vec<u64>>,
    /// The minimum of `finished`.
    finished_by_all: Arc<Counter>,
}

/// A number that only grows. Unlike a `watch` channel, it wakes its waiters in a fixed order, so
/// that a simulation can be repeated.
#[derive(Debug, Default)]
pub(crate) struct Counter(AtomicU64, Notify);

impl Counter {
    pub(crate) fn raise(&self, value: u64) {
        if self.0.fetch_max(value, Ordering::SeqCst) < value {
            self.1.notify_waiters();
        }
    }

    /// Waits until the number is at least `value`, and returns it. This method is cancel safe.
    pub(crate) async fn wait(&self, value: u64) -> u64 {
        loop {
            let changed = self.1.notified();
            match self.0.load(Ordering::SeqCst) {
                current if current >= value => return current,
                _ => changed.await,
            }
        }
    }
}

impl Rounds {
    /// Creates the rounds of `workers` workers, of which `absent` takes no part.
    pub(super) fn new(workers: usize, absent: usize) -> Self {
        let rounds = Self {
            requested: Arc::default(),
            finished: Mutex::new(vec![0; workers]),
            finished_by_all: Arc::default(),
        };
        rounds.finish(absent, u64::MAX);
        rounds
    }

    /// Starts a round, and returns its number.
    pub(crate) fn request(&self) -> u64 {
        let round = self.requested.0.fetch_add(1, Ordering::SeqCst) + 1;
        self.requested.1.notify_waiters();
        round
    }

    /// Waits until `worker` has a round to finish, or for `interval`. Returns the latest round.
    pub(crate) async fn next(&self, worker: usize, interval: Duration) -> u64 {
        let finished = self.finished.lock()[worker];
        let requested = timeout(interval, self.requested.wait(finished + 1)).await;
        requested.unwrap_or(finished)
    }

    pub(crate) fn finish(&self, worker: usize, round: u64) {
        let mut finished = self.finished.lock();
        if let Some(last) = finished.get_mut(worker) {
            *last = round.max(*last);
        }
        let all = finished.iter().copied().min().unwrap_or_default();
        self.finished_by_all.raise(all);
    }

    /// Returns the number of workers that have finished `round`, including the absent one.
    pub(crate) fn count(&self, round: u64) -> usize {
        let finished = self.finished.lock();
        finished.iter().filter(|last| **last >= round).count()
    }

    pub(crate) fn is_finished(&self, round: u64) -> bool {
        self.finished_by_all.0.load(Ordering::SeqCst) >= round
    }

    /// Waits until all workers have finished `round`. The future is cancel safe.
    pub(crate) fn wait(&self, round: u64) -> impl Future<Output = ()> + use<> {
        let finished = Arc::clone(&self.finished_by_all);
        async move { _ = finished.wait(round).await }
    }
}
