//! Bounds the working memory of computations that cannot wait asynchronously.

use parking_lot::{Condvar, Mutex};

/// Memory that threads take in the order of their arrival, and return when their work ends.
///
/// A thread that needs more than the limit gets it when no other thread has any.
#[derive(Debug)]
pub struct BlockingBudget {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Debug)]
struct State {
    limit: usize,
    taken: usize,
    /// The threads that wait have the tickets from `first_ticket` up to `next_ticket`.
    first_ticket: u64,
    next_ticket: u64,
}

impl State {
    const fn has_room(&self, bytes: usize) -> bool {
        self.taken == 0 || self.taken.saturating_add(bytes) <= self.limit
    }
}

impl BlockingBudget {
    /// Creates a budget without a limit.
    #[must_use]
    pub const fn new() -> Self {
        Self {
            state: Mutex::new(State {
                limit: usize::MAX,
                taken: 0,
                first_ticket: 0,
                next_ticket: 0,
            }),
            changed: Condvar::new(),
        }
    }

    /// Sets the limit, in bytes.
    pub fn set_limit(&self, bytes: u64) {
        self.state.lock().limit = usize::try_from(bytes).unwrap_or(usize::MAX);
        self.changed.notify_all();
    }

    /// Takes `bytes` if that needs no waiting.
    pub fn try_take(&self, bytes: usize) -> Option<BudgetShare<'_>> {
        let mut state = self.state.lock();
        let is_first = state.first_ticket == state.next_ticket;
        (is_first && state.has_room(bytes)).then(|| self.grant(&mut state, bytes))
    }

    /// Blocks the thread until it can take `bytes`. The thread must have no other share.
    pub fn take(&self, bytes: usize) -> BudgetShare<'_> {
        let mut state = self.state.lock();
        let ticket = state.next_ticket;
        state.next_ticket += 1;
        while state.first_ticket != ticket || !state.has_room(bytes) {
            self.changed.wait(&mut state);
        }
        state.first_ticket += 1;
        self.changed.notify_all();
        self.grant(&mut state, bytes)
    }

    const fn grant(&self, state: &mut State, bytes: usize) -> BudgetShare<'_> {
        state.taken = state.taken.saturating_add(bytes);
        BudgetShare {
            budget: self,
            bytes,
        }
    }
}

impl Default for BlockingBudget {
    fn default() -> Self {
        Self::new()
    }
}

/// A part of a [`BlockingBudget`], which is returned when this is dropped.
#[derive(Debug)]
#[must_use]
pub struct BudgetShare<'a> {
    budget: &'a BlockingBudget,
    bytes: usize,
}

impl BudgetShare<'_> {
    /// Returns the size of the share.
    #[must_use]
    pub const fn bytes(&self) -> usize {
        self.bytes
    }
}

impl Drop for BudgetShare<'_> {
    fn drop(&mut self) {
        let mut state = self.budget.state.lock();
        state.taken = state.taken.saturating_sub(self.bytes);
        drop(state);
        self.budget.changed.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};

    use super::*;

    #[test]
    fn threads_exceed_the_limit_only_alone() {
        let budget = BlockingBudget::new();
        budget.set_limit(10);
        let used = AtomicUsize::new(0);
        let work = |bytes| {
            for _ in 0..20 {
                let _share = budget.take(bytes);
                let others = used.fetch_add(bytes, SeqCst);
                assert!(others == 0 || others + bytes <= 10, "{others} {bytes}");
                std::thread::yield_now();
                used.fetch_sub(bytes, SeqCst);
            }
        };
        std::thread::scope(|scope| {
            for bytes in [1, 4, 5, 6, 50] {
                scope.spawn(move || work(bytes));
            }
        });
        let _share = budget.try_take(6).unwrap();
        assert!(budget.try_take(5).is_none());
    }
}
