//! Bounds the memory for the values of all expressions that run in the process.
//!
//! A value takes up to a hundred times as much memory as its text in a payload, so it is charged when
//! it is decoded or copied. An evaluation that stays small uses no shared state. One that grows takes
//! a share of the budget, and waits for it if necessary, so that no message fails because of others.

use std::cell::{Cell, RefCell};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU64, AtomicUsize};

use cel::common::types::{CelBytes, CelList, CelMap, CelMapKey, CelOptional, CelString};
use cel::common::value::Val;
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::Semaphore;
use tokio::task::block_in_place;
use weida_engine::adapter::{BlockingBudget, BudgetShare};

use crate::error::EvalProblem;

/// An evaluation needs no share for values of this size, or for this many steps.
const FREE_BYTES: usize = 512 << 10;
pub(crate) const FREE_STEPS: u64 = 32_768;
/// The memory for each step, which covers the small values that a loop computes.
const BYTES_PER_STEP: usize = 64;
/// The memory of a number, and of a text without its bytes.
pub(crate) const SCALAR_BYTES: usize = 16;
pub(crate) const TEXT_BYTES: usize = 40;
/// The memory of a list or a map, and of each element or entry without its key and value. They
/// include the spare capacity of a table.
pub(crate) const LIST_BYTES: usize = 64;
pub(crate) const ELEMENT_BYTES: usize = 32;
pub(crate) const MAP_BYTES: usize = 160;
pub(crate) const ENTRY_BYTES: usize = 88;
/// A thread needs no share to keep a decoded payload of this size for the next route.
const FREE_KEPT_BYTES: usize = 64 << 10;
/// The part of the limit that is for larger ones.
const KEPT_DIVISOR: u64 = 4;
/// The most threads that wait in addition to the runtime's workers.
const MAX_EXTRA_THREADS: usize = 16;

/// The most memory for the values of one message.
static MAX_BYTES: AtomicUsize = AtomicUsize::new(usize::MAX);
static BUDGET: BlockingBudget = BlockingBudget::new();
/// Lets one evaluation at a time grow beyond [`BUDGET`].
static OVERDRAFT: BlockingBudget = BlockingBudget::new();
/// Apart from [`BUDGET`], because a thread may keep a payload for long, and nothing must wait for it.
static KEPT: KeptBudget = KeptBudget::new();
static EXTRA_THREADS: Semaphore = Semaphore::const_new(MAX_EXTRA_THREADS);

thread_local! {
    /// The number of [`Evaluation`]s on this thread. The interpreter passes no state to functions.
    static DEPTH: Cell<usize> = const { Cell::new(0) };
    /// The memory of the documents of those evaluations, and of the running expression's copies.
    static DECODED: Cell<usize> = const { Cell::new(0) };
    static COPIED: Cell<usize> = const { Cell::new(0) };
    /// The address and the memory of a document that a running evaluation holds.
    static DOCUMENT: Cell<Option<(usize, usize)>> = const { Cell::new(None) };
    static SHARES: RefCell<Vec<BudgetShare<'static>>> = const { RefCell::new(Vec::new()) };
}

/// Limits the memory for the values of large messages in the whole process, in bytes. One message
/// at a time may take twice as much, and fails beyond that. By default there is no limit.
pub fn set_memory_limit(bytes: u64) {
    let max_bytes = usize::try_from(bytes.saturating_mul(2)).unwrap_or(usize::MAX);
    MAX_BYTES.store(max_bytes, Relaxed);
    KEPT.limit.store(bytes / KEPT_DIVISOR, Relaxed);
    BUDGET.set_limit(bytes - bytes / KEPT_DIVISOR);
    OVERDRAFT.set_limit(0);
}

/// Takes the memory for keeping a payload and its decoded values after their evaluation. Returns
/// `None` if there is none, and never waits.
pub(crate) fn try_keep(bytes: usize) -> Option<KeptBytes<'static>> {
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
        DOCUMENT.set(None);
        DEPTH.set(DEPTH.get() - 1);
        if DEPTH.get() == 0 {
            DECODED.set(0);
            SHARES.with_borrow_mut(Vec::clear);
        }
    }
}

/// Records the memory of a document that lives until the running evaluation ends, so that
/// [`size_of_copy`] need not walk through it.
pub(crate) fn remember_size(document: &dyn Val, bytes: usize) {
    DOCUMENT.set(Some((std::ptr::from_ref(document).addr(), bytes)));
}

/// Returns the memory that a copy of `value` takes.
pub(crate) fn size_of_copy(value: &dyn Val) -> usize {
    match DOCUMENT.get() {
        Some((address, bytes)) if address == std::ptr::from_ref(value).addr() => bytes,
        Some(_) | None => size_of_value(value),
    }
}

/// Returns the memory of a map's entry without its value.
pub(crate) fn size_of_entry(key: &CelMapKey<'_>) -> usize {
    match key {
        CelMapKey::String(name) => ENTRY_BYTES + name.len(),
        CelMapKey::Bool(_) | CelMapKey::Int(_) | CelMapKey::UInt(_) => ENTRY_BYTES,
    }
}

/// Returns the memory that `value` takes with all its parts.
fn size_of_value(value: &dyn Val) -> usize {
    if let Some(map) = value.downcast_ref::<CelMap<'_>>() {
        let entries = map
            .inner()
            .iter()
            .map(|(key, part)| size_of_entry(key) + size_of_value(part.as_ref()));
        MAP_BYTES + entries.sum::<usize>()
    } else if let Some(list) = value.downcast_ref::<CelList<'_>>() {
        let elements = list.inner().iter();
        let elements = elements.map(|part| ELEMENT_BYTES + size_of_value(part.as_ref()));
        LIST_BYTES + elements.sum::<usize>()
    } else if let Some(text) = value.downcast_ref::<CelString<'_>>() {
        TEXT_BYTES + text.len()
    } else if let Some(bytes) = value.downcast_ref::<CelBytes<'_>>() {
        TEXT_BYTES + bytes.len()
    } else if let Some(optional) = value.downcast_ref::<CelOptional<'_>>() {
        SCALAR_BYTES + optional.option().map_or(0, size_of_value)
    } else {
        SCALAR_BYTES
    }
}

/// Charges values that stay until the evaluation ends, and waits for their memory if necessary.
///
/// # Errors
/// Fails if the message has exceeded its limit.
pub(crate) fn charge_decoded(bytes: usize) -> Result<(), EvalProblem> {
    // A table of the configuration is decoded outside an evaluation.
    if DEPTH.get() == 0 {
        return Ok(());
    }
    DECODED.set(DECODED.get().saturating_add(bytes));
    admit()
}

/// Returns the sum of this thread's calls of [`charge_decoded`] for the running evaluation.
pub(crate) fn decoded_bytes() -> usize {
    DECODED.get()
}

/// Like [`charge_decoded`], for values that end with the running expression.
pub(crate) fn charge_copy(bytes: usize) -> Result<(), EvalProblem> {
    COPIED.set(COPIED.get().saturating_add(bytes));
    admit()
}

/// Runs `decode`, and undoes its charges if it fails.
pub(crate) fn refunding_errors<T, E>(decode: impl FnOnce() -> Result<T, E>) -> Result<T, E> {
    let before = DECODED.get();
    decode().inspect_err(|_| DECODED.set(before))
}

/// Runs an expression, and then undoes the charges for its copies.
///
/// # Errors
/// Fails if those have exceeded the limit, also if an operator such as `||` has absorbed that error.
pub(crate) fn with_copies<T>(evaluate: impl FnOnce() -> T) -> Result<T, EvalProblem> {
    let result = evaluate();
    let admitted = if COPIED.get() > 0 { admit() } else { Ok(()) };
    COPIED.set(0);
    admitted.map(|()| result)
}

fn admit() -> Result<(), EvalProblem> {
    let bytes = DECODED.get().saturating_add(COPIED.get());
    if bytes <= FREE_BYTES {
        return Ok(());
    }
    let max_bytes = MAX_BYTES.load(Relaxed);
    if bytes > max_bytes {
        return Err(EvalProblem::OutOfMemory { max_bytes });
    }
    // With this rounding, a growing evaluation waits only a few times.
    reserve(bytes.checked_next_power_of_two().unwrap_or(usize::MAX));
    Ok(())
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
    reserve_from(&BUDGET, &OVERDRAFT, bytes, MAX_BYTES.load(Relaxed));
}

fn reserve_from(
    budget: &'static BlockingBudget,
    overdraft: &'static BlockingBudget,
    bytes: usize,
    max_bytes: usize,
) {
    let held = held();
    let bytes = bytes.min(max_bytes);
    if bytes <= held || DEPTH.get() == 0 {
        return;
    }
    let share = match budget.try_take(bytes - held) {
        Some(share) => share,
        None if held == 0 => take(budget, bytes),
        // The thread's values still need its shares, so two threads could wait for each other in
        // `budget`. A thread that has the maximum never waits again.
        None => take(overdraft, max_bytes),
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
    use crate::document::{self, Projection};
    use crate::scope::Scope;

    #[test]
    fn only_an_evaluation_with_many_values_or_steps_takes_a_share() {
        for (text, elements, takes_share) in [
            ("json.merge({'site': 'ulm'})", 100, false),
            ("json.merge({'site': 'ulm'})", 6000, true),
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
    fn documents_and_their_copies_are_charged_by_their_shape() {
        let nested = format!("{}1{}", r#"{"":"#.repeat(20), "}".repeat(20));
        for element in ["1", "{}", "[[1]]", r#"{"t": 1, "v": "on"}"#, &nested] {
            let payload = format!(r#"{{"all": [{}]}}"#, vec![element; 5000].join(","));
            let document = document::json(payload.as_bytes(), &Projection::Whole).unwrap();
            let size = size_of_value(&*document);
            let envelope = Envelope::new(Topic::new(&WEIDA, "a"), payload.into(), Instant::now());
            for (text, times) in [
                ("size(json.all)", 1),
                ("{'data': json}", 2),
                ("json.?all", 2),
                ("json.all.map(one, one)", 2),
                ("json.merge({'site': 'ulm'}).without('id')", 3),
                ("[json, json, json]", 4),
            ] {
                let expression = Expression::compile(text).unwrap();
                let scope = Scope::new(&envelope, &expression.0.reads, &[], None, None);
                let charged = scope.evaluate(&expression, |_| Ok(DECODED.get() + COPIED.get()));
                let charged = charged.unwrap();
                assert!(
                    charged.abs_diff(times * size) < size / 100,
                    "{text} {element}"
                );
                assert_eq!(COPIED.get(), 0);
            }
            assert_eq!(DECODED.get(), 0);
        }
    }

    #[test]
    fn loop_is_charged_for_its_copies_of_a_small_payload() {
        let payload = format!(r#"{{"all": [{}]}}"#, vec!["{}"; 100].join(","));
        let envelope = Envelope::new(Topic::new(&WEIDA, "a"), payload.into(), Instant::now());
        let expression = Expression::compile("json.all.map(a, json.all)").unwrap();
        let scope = Scope::new(&envelope, &expression.0.reads, &[], None, None);
        let copied = scope.evaluate(&expression, |_| Ok(COPIED.get())).unwrap();
        assert!(copied >= 100 * 100 * MAP_BYTES, "{copied}");
    }

    #[test]
    fn loop_is_charged_for_the_literals_that_it_builds() {
        let payload = format!(r#"{{"all": {:?}}}"#, vec![1; 100]);
        let envelope = Envelope::new(Topic::new(&WEIDA, "a"), payload.into(), Instant::now());
        for (element, maps, entries) in [
            ("{}", 1, 0),
            ("{'n': 1}", 1, 1),
            ("{'n': n * 1.5}", 1, 1),
            ("{'a': [{'n': n}, {}], 'b': n}", 3, 3),
        ] {
            let expression = Expression::compile(&format!("json.all.map(n, {element})")).unwrap();
            let scope = Scope::new(&envelope, &expression.0.reads, &[], None, None);
            let copied = scope.evaluate(&expression, |_| Ok(COPIED.get())).unwrap();
            let tables = 100 * (maps * MAP_BYTES + entries * ENTRY_BYTES);
            assert!((tables..tables * 3 / 2).contains(&copied), "{element}");
        }
    }

    #[test]
    fn message_beyond_the_limit_fails() {
        // The limit is that of the whole process, so it must not affect the other tests.
        set_memory_limit(1 << 29);
        let payload = format!(r#"{{"all": [{}]}}"#, vec![r#"{"a": 1}"#; 5000].join(","));
        let envelope = Envelope::new(Topic::new(&WEIDA, "a"), payload.into(), Instant::now());
        for (text, fits) in [
            ("size(json.all)", true),
            ("size([json]) > 0 || true", false),
        ] {
            let expression = Expression::compile(text).unwrap();
            let scope = Scope::new(&envelope, &expression.0.reads, &[], None, None);
            charge_decoded((1 << 30) - (2 << 20)).unwrap();
            assert_eq!(
                scope.evaluate(&expression, |_| Ok(())).is_ok(),
                fits,
                "{text}"
            );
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
            reserve_from(&SMALL, &TURN, 5, 100);
            barrier.wait();
            reserve_from(&SMALL, &TURN, 11, 100);
            assert_eq!(held(), 5 + 100);
            assert!(SMALL.try_take(6).is_none());
            assert!(TURN.try_take(1).is_none());
            reserve_from(&SMALL, &TURN, usize::MAX, 100);
        };
        std::thread::scope(|scope| {
            scope.spawn(grow);
            scope.spawn(grow);
        });
        assert!(SMALL.try_take(10).is_some());
    }
}
