//! Bounds the memory for the values of all expressions that run in the process.
//!
//! A value takes up to a hundred times as much memory as its text in a payload. An evaluation that
//! stays small uses no shared state. One that grows takes a share of the budget, and waits for it
//! if necessary, so that no message fails because of others.

use std::cell::{Cell, RefCell};
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::Semaphore;
use tokio::task::block_in_place;
use weida_engine::adapter::{BlockingBudget, BudgetShare};

/// An evaluation needs no share for this many decoded values, or this many steps.
pub(crate) const FREE_VALUES: usize = 4096;
pub(crate) const FREE_STEPS: u64 = 32_768;
/// The memory for each byte of a payload, including one copy of its values, and for each step.
const BYTES_PER_PAYLOAD_BYTE: usize = 128;
const BYTES_PER_STEP: usize = 64;
/// The memory at which the limits for values and steps end an evaluation.
const MAX_BYTES: usize = 100 << 20;
/// The memory for each value of a decoded payload, without its text.
const BYTES_PER_VALUE: usize = 400;
/// A thread needs no share to keep a decoded payload of this size for the next route.
const FREE_KEPT_BYTES: usize = 64 << 10;
/// The part of the limit that is for larger ones.
const KEPT_DIVISOR: u64 = 4;
/// The most threads that wait in addition to the runtime's workers.
const MAX_EXTRA_THREADS: usize = 16;

static BUDGET: BlockingBudget = BlockingBudget::new();
/// Lets one evaluation at a time grow beyond [`BUDGET`].
static OVERDRAFT: BlockingBudget = BlockingBudget::new();
/// Apart from [`BUDGET`], because a thread may keep a payload for long, and nothing must wait for it.
static KEPT: KeptBudget = KeptBudget::new();
static EXTRA_THREADS: Semaphore = Semaphore::const_new(MAX_EXTRA_THREADS);

thread_local! {
    /// The number of [`Evaluation`]s on this thread. The interpreter passes no state to functions.
    static DEPTH: Cell<usize> = const { Cell::new(0) };
    static SHARES: RefCell<Vec<BudgetShare<'static>>> = const { RefCell::new(Vec::new()) };
}

/// Limits the memory for the values of large messages in the whole process, in bytes. One message
/// at a time may exceed it. By default there is no limit.
pub fn set_memory_limit(bytes: u64) {
    KEPT.limit.store(bytes / KEPT_DIVISOR, Relaxed);
    BUDGET.set_limit(bytes - bytes / KEPT_DIVISOR);
    OVERDRAFT.set_limit(0);
}

/// Takes the memory for keeping a payload and its decoded `values` after their evaluation. Returns
/// `None` if there is none, and never waits.
pub(crate) fn try_keep(payload_bytes: usize, values: usize) -> Option<KeptBytes<'static>> {
    // The values may have a second copy of the payload's text.
    let bytes = 2 * payload_bytes + values * BYTES_PER_VALUE;
    KEPT.try_take(bytes.saturating_sub(FREE_KEPT_BYTES) as u64)
}

/// A budget that, unlike a [`BlockingBudget`], no share may exceed.
struct KeptBudget {
    limit: AtomicU64,
    taken: AtomicU64,
}

impl KeptBudget {
    const fn new() -> Self {
        Self {
            limit: AtomicU64::new(u64::MAX),
            taken: AtomicU64::new(0),
        }
    }

    fn try_take(&self, bytes: u64) -> Option<KeptBytes<'_>> {
        if bytes > 0 {
            let limit = self.limit.load(Relaxed);
            let add = |taken: u64| taken.checked_add(bytes).filter(|sum| *sum <= limit);
            self.taken.fetch_update(Relaxed, Relaxed, add).ok()?;
        }
        Some(KeptBytes {
            budget: self,
            bytes,
        })
    }
}

/// The memory of a kept payload, which is returned when this is dropped.
pub(crate) struct KeptBytes<'a> {
    budget: &'a KeptBudget,
    bytes: u64,
}

impl Drop for KeptBytes<'_> {
    fn drop(&mut self) {
        if self.bytes > 0 {
            self.budget.taken.fetch_sub(self.bytes, Relaxed);
        }
    }
}

/// Keeps the thread's shares. It must be dropped after the values, and on the same thread.
pub(crate) struct Evaluation(());

impl Evaluation {
    pub(crate) fn begin() -> Self {
        DEPTH.set(DEPTH.get() + 1);
        Self(())
    }
}

impl Drop for Evaluation {
    fn drop(&mut self) {
        DEPTH.set(DEPTH.get() - 1);
        if DEPTH.get() == 0 {
            SHARES.with_borrow_mut(Vec::clear);
        }
    }
}

/// Waits until the evaluation may decode a payload of `bytes`.
pub(crate) fn reserve_for_payload(bytes: usize) {
    reserve(bytes.saturating_mul(BYTES_PER_PAYLOAD_BYTE));
}

/// Waits until the evaluation may have taken that many `steps`.
pub(crate) fn reserve_for_steps(steps: u64) {
    // With this rounding, a loop waits only a few times.
    let steps = usize::try_from(steps.next_power_of_two()).unwrap_or(usize::MAX);
    reserve(steps.saturating_mul(BYTES_PER_STEP));
}

fn held() -> usize {
    SHARES.with_borrow(|shares| shares.iter().map(BudgetShare::bytes).sum())
}

fn reserve(bytes: usize) {
    reserve_from(&BUDGET, &OVERDRAFT, bytes);
}

fn reserve_from(budget: &'static BlockingBudget, overdraft: &'static BlockingBudget, bytes: usize) {
    let held = held();
    let bytes = bytes.min(MAX_BYTES);
    // A table of the configuration is decoded outside an evaluation.
    if bytes <= held || DEPTH.get() == 0 {
        return;
    }
    let share = match budget.try_take(bytes - held) {
        Some(share) => share,
        None if held == 0 => take(budget, bytes),
        // The thread's values still need its shares, so two threads could wait for each other in
        // `budget`. A thread that has the maximum never waits again.
        None => take(overdraft, MAX_BYTES),
    };
    SHARES.with_borrow_mut(|shares| shares.push(share));
}

/// Takes a share. While it waits, another thread runs the worker's other tasks.
fn take(budget: &'static BlockingBudget, bytes: usize) -> BudgetShare<'static> {
    if let Some(share) = budget.try_take(bytes) {
        return share;
    }
    let flavor = Handle::try_current().map(|runtime| runtime.runtime_flavor());
    if matches!(flavor, Ok(RuntimeFlavor::MultiThread))
        && let Ok(_thread) = EXTRA_THREADS.try_acquire()
    {
        block_in_place(|| budget.take(bytes))
    } else {
        budget.take(bytes)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Barrier;

    use tokio::time::Instant;
    use weida_engine::{Envelope, Topic, WEIDA};

    use super::*;
    use crate::Expression;
    use crate::scope::Scope;

    #[test]
    fn only_an_evaluation_with_many_values_or_steps_takes_a_share() {
        for (text, elements, takes_share) in [
            ("json.merge({'site': 'ulm'})", 100, false),
            ("json.merge({'site': 'ulm'})", 5000, true),
            ("json.id", 5000, false),
            ("json.all.map(a, json.all.map(b, a + b))", 100, true),
        ] {
            let payload = format!(r#"{{"id": 7, "all": {:?}}}"#, vec![1; elements]);
            let envelope = Envelope::new(Topic::new(&WEIDA, "a"), payload.into(), Instant::now());
            let expression = Expression::compile(text).unwrap();
            let scope = Scope::new(&envelope, &expression.0.reads, &[], None, None);
            scope.evaluate(&expression, |_| Ok(())).unwrap();
            assert_eq!(held() > 0, takes_share, "{text} {elements}");
            drop(scope);
            assert_eq!(held(), 0);
        }
    }

    #[test]
    fn kept_payloads_never_exceed_their_limit() {
        let budget = KeptBudget::new();
        budget.limit.store(10, Relaxed);
        assert!(budget.try_take(11).is_none());
        let first = budget.try_take(6).unwrap();
        assert!(budget.try_take(5).is_none());
        drop(first);
        assert!(budget.try_take(10).is_some());
    }

    #[test]
    fn growing_evaluations_keep_their_shares_and_overdraw_in_turn() {
        static SMALL: BlockingBudget = BlockingBudget::new();
        static TURN: BlockingBudget = BlockingBudget::new();
        SMALL.set_limit(10);
        TURN.set_limit(0);
        let barrier = Barrier::new(2);
        let grow = || {
            let _evaluation = Evaluation::begin();
            reserve_from(&SMALL, &TURN, 5);
            barrier.wait();
            reserve_from(&SMALL, &TURN, 11);
            assert_eq!(held(), 5 + MAX_BYTES);
            assert!(SMALL.try_take(6).is_none());
            assert!(TURN.try_take(1).is_none());
            reserve_from(&SMALL, &TURN, usize::MAX);
        };
        std::thread::scope(|scope| {
            scope.spawn(grow);
            scope.spawn(grow);
        });
        assert!(SMALL.try_take(10).is_some());
    }
}
