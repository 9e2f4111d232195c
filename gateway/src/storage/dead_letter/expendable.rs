//! Makes room by evicting the *expendable* dead letters: those of messages that a route
//! [keeps while it has room](weida_engine::Keeps::WhileRoom).

use tokio::time::Instant;
use weida_engine::store::StoreSpace;

use super::index::ROW_OVERHEAD_BYTES;
use super::{DeadLetterQueue, DeadLetterUsage, stored_bytes};
use crate::plan::DeadLetterBounds;

/// The most dead letters that another route loses in one step.
const EVICTION_BATCH: usize = 16;

impl DeadLetterQueue {
    /// Prepares for a `new` dead letter that does not fit into `bounds`, which returns the current
    /// limits. The queue's own expendable dead letters are only indexed here, and are evicted in the
    /// same write that stores the new one.
    pub(super) async fn make_room(
        &self,
        new: DeadLetterUsage,
        bounds: impl Fn() -> DeadLetterBounds,
    ) {
        let is_full = || {
            let bounds = bounds();
            self.index.lock().is_full(new, &bounds)
        };
        if !is_full() || (new.overflow_of.is_none() && self.find_expendable().await) {
            return;
        }
        if new.is_expendable {
            return;
        }
        for queue in self.queues_of_store() {
            while is_full() && self.is_shared_room_full(new) && queue.evict_expendable().await {}
        }
    }

    /// Returns whether the dead letters of all routes leave no room for the `new` one. Otherwise a
    /// queue is full by a limit of its own, and gains nothing from the others.
    fn is_shared_room_full(&self, new: DeadLetterUsage) -> bool {
        let mut used = new.bytes + ROW_OVERHEAD_BYTES + self.carried_bytes(true);
        for queue in self.queues_of_store() {
            used += stored_bytes(queue.size());
        }
        let space = self.store.space();
        let limit = space.map_or(u64::MAX, StoreSpace::limit_for_dead_letters);
        // A queue derives its limit on the count from the mean size, and so is full a little sooner.
        used > limit - limit / 1000
    }

    /// Returns whether an expendable dead letter is indexed, after searching the tail for some.
    async fn find_expendable(&self) -> bool {
        let _refilling = self.refilling.lock().await;
        loop {
            let numbers = {
                let index = self.index.lock();
                let Some(start) = index.search_from() else {
                    break;
                };
                if index.has_expendable_to_spare() {
                    break;
                }
                let writing = self.writing.lock().range(start..).next().copied();
                start..writing.unwrap_or(index.next_number)
            };
            if numbers.is_empty() {
                break;
            }
            let Ok((found, end)) = self.scan(numbers).await else {
                break;
            };
            self.index.lock().index_expendable(found, end);
        }
        self.index.lock().has_expendable()
    }

    /// Evicts some expendable dead letters, and returns whether there were any.
    async fn evict_expendable(&self) -> bool {
        if !self.find_expendable().await {
            return false;
        }
        let numbers = {
            let mut index = self.index.lock();
            let evicted = std::iter::from_fn(|| index.take_expendable()).take(EVICTION_BATCH);
            let numbers = Vec::from_iter(evicted.map(|(number, _)| number));
            index.evicted += numbers.len() as u64;
            index.last_eviction = Some(Instant::now());
            numbers
        };
        self.remove_rows(numbers).await;
        self.refill().await;
        true
    }
}
