//! Waits until several workers have caught up with a counter.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::timeout;

/// Numbered requests, and the last one that each worker has finished.
#[derive(Debug)]
pub(crate) struct Rounds {
    pub(crate) requested: watch::Sender<u64>,
    finished: Mutex<Vec<u64>>,
    /// The minimum of `finished`.
    finished_by_all: watch::Sender<u64>,
}

impl Rounds {
    /// Creates the rounds of `workers` workers, of which `absent` takes no part.
    pub(super) fn new(workers: usize, absent: usize) -> Self {
        let rounds = Self {
            requested: watch::Sender::new(0),
            finished: Mutex::new(vec![0; workers]),
            finished_by_all: watch::Sender::new(0),
        };
        rounds.finish(absent, u64::MAX);
        rounds
    }

    /// Starts a round, and returns its number.
    pub(crate) fn request(&self) -> u64 {
        self.requested.send_modify(|round| *round += 1);
        *self.requested.borrow()
    }

    /// Waits until `worker` has a round to finish, or for `interval`. Returns the latest round.
    pub(crate) async fn next(&self, worker: usize, interval: Duration) -> u64 {
        let (finished, mut requested) = (self.finished.lock()[worker], self.requested.subscribe());
        drop(timeout(interval, requested.wait_for(|round| *round > finished)).await);
        *self.requested.borrow()
    }

    pub(crate) fn finish(&self, worker: usize, round: u64) {
        let mut finished = self.finished.lock();
        if let Some(last) = finished.get_mut(worker) {
            *last = round.max(*last);
        }
        let all = finished.iter().copied().min().unwrap_or_default();
        self.finished_by_all
            .send_if_modified(|before| std::mem::replace(before, all) != all);
    }

    /// Returns the number of workers that have finished `round`, including the absent one.
    pub(crate) fn count(&self, round: u64) -> usize {
        let finished = self.finished.lock();
        finished.iter().filter(|last| **last >= round).count()
    }

    pub(crate) fn is_finished(&self, round: u64) -> bool {
        *self.finished_by_all.borrow() >= round
    }

    /// Waits until all workers have finished `round`. The future is cancel safe.
    pub(crate) fn wait(&self, round: u64) -> impl Future<Output = ()> + use<> {
        let mut finished = self.finished_by_all.subscribe();
        // The wait fails only if the server no longer exists.
        async move { drop(finished.wait_for(|all| *all >= round).await) }
    }
}
