//! A memory budget for many sessions.
//!
//! The per-session limits multiplied by the session limit exceed any machine's memory. Therefore
//! everything a session queues beyond its allowance is charged to one budget, and to the [`Account`]
//! of its login.
//!
//! The allowance is [`FREE_BYTES`], or [`SMALL_BYTES`] while the login has no memory even for that.
//! What a session uses of it counts only against the login's memory.
//!
//! All copies of a message share its payload, so a large payload is charged once and released with
//! its last copy. It counts against each login for as long as that login has a copy. Each copy adds
//! a small fixed cost.
//!
//! Queues may use three quarters of the budget; the rest is for the buffers of connections. The queue
//! of a client that reads may grow until it references as much as is free. That of a stalled client
//! stops at half of the free space, and that of an absent one at an eighth. So many of those each get
//! less. A stored queue moves the copies beyond its share to the store.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicUsize;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use weida_engine::access::account::{Account, Charge, Claim, ESSENTIAL_BYTES, Priority, Resource};
use weida_engine::adapter::pressure::{Pressure, PressureLevel};

use crate::broker::quota::Quota;

/// The allowance that a [`Reservation`] can borrow from its login's memory. A session has one for
/// its queue and one for its buffers.
pub(crate) const FREE_BYTES: usize = ESSENTIAL_BYTES;

/// The granularity of that loan, which keeps small messages away from the shared counters.
const BORROW_STEP_BYTES: usize = 4 << 10;

/// Messages up to this size are charged in full to each copy, because sharing would save little.
/// It is also the allowance of every [`Reservation`].
pub(crate) const SMALL_BYTES: usize = 1 << 10;

/// A new message counts against its queue's fair share with at most this size, so that a large one
/// is not dropped because a few others are ahead of it.
pub(super) const LARGE_BYTES: usize = 1 << 20;

/// Per-copy overhead of a larger message, and the least charge for a small one.
pub(super) const COPY_BYTES: usize = 256;

/// The queue of a stalled client references at most one of this many parts of the free space.
const STALLED_PARTS: usize = 2;
/// The same for an absent client.
const ABSENT_PARTS: usize = 8;

/// The bytes that a login without room may still queue for connected clients. Its publishers would
/// otherwise wait while they hold the same messages.
const MIN_READER_BYTES: usize = 8 << 20;

/// Whether a queue is being drained.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reader {
    /// A client is connected and makes progress.
    Reading,
    /// The client is connected, and has acknowledged nothing for some seconds. It may only be busy, or
    /// receive a large message on a slow line.
    Stalled,
    /// The client is offline.
    Absent,
}

/// The memory budget, as one login uses it.
#[derive(Debug)]
pub(crate) struct MemoryBudget {
    pub(super) shared: Arc<SharedBudget>,
    account: Arc<Account>,
}

/// The memory budget that all sessions share.
#[derive(Debug)]
pub(crate) struct SharedBudget {
    pub(super) quota: Arc<Quota>,
    /// The bytes that connections have read and not passed on, except those that have a turn.
    pub(super) input_bytes: AtomicUsize,
    /// The bytes that connections have encoded and not written.
    pub(super) output_bytes: AtomicUsize,
    pressure: Pressure,
    /// The budget of the latest session, which further sessions of its login share.
    latest: Mutex<Weak<MemoryBudget>>,
}

impl SharedBudget {
    /// Creates a budget that shrinks under memory pressure.
    pub(crate) fn new(quota: Arc<Quota>, pressure: Pressure) -> Arc<Self> {
        Arc::new(Self {
            quota,
            input_bytes: AtomicUsize::new(0),
            output_bytes: AtomicUsize::new(0),
            pressure,
            latest: Mutex::default(),
        })
    }

    /// Returns the budget for the sessions of one login.
    pub(crate) fn for_login(self: &Arc<Self>, account: Arc<Account>) -> Arc<MemoryBudget> {
        let mut latest = self.latest.lock();
        if let Some(budget) = latest.upgrade()
            && Arc::ptr_eq(&budget.account, &account)
        {
            return budget;
        }
        let shared = Arc::clone(self);
        let budget = Arc::new(MemoryBudget { shared, account });
        *latest = Arc::downgrade(&budget);
        budget
    }

    /// Returns whether usage is above the limit.
    fn is_exceeded(&self) -> bool {
        self.quota.used() > self.quota.limit()
    }
}

impl MemoryBudget {
    #[cfg(test)]
    pub(crate) fn new(max: usize) -> Arc<Self> {
        let accounts = Arc::<weida_engine::access::account::Accounts>::default();
        let account = accounts.get(&weida_engine::Principal::anonymous());
        SharedBudget::new(Quota::with_limit(max), Pressure::default()).for_login(account)
    }

    pub(crate) const fn account(&self) -> &Arc<Account> {
        &self.account
    }

    /// Returns the process's memory pressure.
    pub(crate) fn pressure(&self) -> &Pressure {
        &self.shared.pressure
    }

    /// Returns an empty reservation.
    pub(crate) fn reservation(self: &Arc<Self>) -> Reservation {
        Reservation {
            budget: Arc::clone(self),
            bytes: 0,
            borrowed: 0,
        }
    }

    /// Returns whether the budget is exceeded or memory pressure has stopped reading.
    pub(crate) fn is_exhausted(&self) -> bool {
        self.pressure().stops_reading() || self.shared.is_exceeded()
    }

    /// Returns whether memory is in demand, so that it should not hold what the store has too.
    pub(crate) fn is_scarce(&self) -> bool {
        self.shared.quota.used() > self.queue_limit() / 3
            || self.account.memory_room(Priority::Normal) < self.account.held(Resource::Buffers)
    }

    /// Returns whether `bytes` more leave half of the budget free, and fit the login's account.
    fn has_spare(&self, bytes: usize) -> bool {
        let quota = &self.shared.quota;
        quota.used() + bytes <= quota.limit() / 2
            && !self.is_exhausted()
            && self.account.memory_room(Priority::Essential) >= bytes
    }

    /// Changes a charge from `old` to `new` bytes, even above the limit.
    fn resize(&self, old: usize, new: usize) {
        if new > old {
            self.shared.quota.add(new - old);
        } else if new < old {
            self.shared.quota.sub(old - new);
        }
        self.account.resize(Resource::Buffers, old, new);
    }

    /// Returns the bytes of the login, and how many it may add to them within `limit`.
    pub(super) fn login_room(&self, limit: usize) -> (usize, Option<usize>) {
        let quota = &self.shared.quota;
        let own = self.account.held(Resource::Buffers);
        (own, quota.login_room(own, quota.used(), limit))
    }

    /// Returns the part of the budget that queues may use.
    pub(super) fn queue_limit(&self) -> usize {
        let max = self.shared.quota.limit();
        match self.shared.pressure.level() {
            PressureLevel::None => max - max / 4,
            PressureLevel::High => max / 2,
            PressureLevel::Full => 0,
        }
    }

    /// Tries to reserve a copy for a queue that would then reference `referenced` bytes. That is 0
    /// for a queue's only message, which may take all the room.
    /// [`PayloadCharge::acquire`] charges the login for the payload.
    pub(super) fn reserve(
        &self,
        overhead: usize,
        payload: NewBytes,
        referenced: usize,
        reader: Reader,
    ) -> bool {
        let shared = &self.shared;
        let limit = self.queue_limit();
        let extra = overhead + payload.in_budget;
        // A payload that another login holds too must not count twice.
        let login_limit = limit + payload.in_account - payload.in_budget;
        // A login that holds next to nothing may take the largest message that fits the budget.
        let (own, room) = self.login_room(login_limit);
        let growth = overhead + payload.in_account;
        let (parts, min_bytes) = match reader {
            Reader::Reading => (1, MIN_READER_BYTES.min(limit / 3)),
            Reader::Stalled => (STALLED_PARTS, MIN_READER_BYTES.min(limit / 3)),
            Reader::Absent => (ABSENT_PARTS, 0),
        };
        let priority = if reader == Reader::Reading || referenced == 0 {
            Priority::Essential
        } else {
            Priority::Normal
        };
        if own >= min_bytes.max(FREE_BYTES)
            && !self.account.admit_memory(Claim::Delivery, growth, priority)
        {
            return false;
        }
        if let (FREE_BYTES.., Some(room)) = (own, room) {
            if room < own / 4 {
                self.account.report_shortage(Resource::Buffers);
            }
            // The login's room is three quarters of the free space while it holds little.
            let share = room.min(room / 3 * 4 / parts);
            if !self.account.admit(Resource::Buffers, growth, room) || referenced > share {
                return false;
            }
        }
        let is_added = shared.quota.add_if(extra, |used| {
            let free = limit.saturating_sub(used);
            extra <= free && referenced <= free / parts
        });
        if is_added {
            self.account.resize(Resource::Buffers, 0, overhead);
        }
        is_added
    }
}

/// One owner's part of a [`MemoryBudget`], released on drop.
#[derive(Debug)]
pub(crate) struct Reservation {
    pub(super) budget: Arc<MemoryBudget>,
    pub(super) bytes: usize,
    /// What the login is charged for the allowance. It is 0 if that is [`SMALL_BYTES`].
    borrowed: u16,
}

impl Reservation {
    /// Records the bytes in use, even above the limit. Check [`is_starved`](Self::is_starved)
    /// afterwards.
    pub(crate) fn set(&mut self, bytes: usize) {
        self.borrow_for(bytes);
        self.resize(bytes);
        self.repay(bytes);
    }

    /// Like [`set`](Self::set), without changing the allowance.
    pub(super) fn resize(&mut self, bytes: usize) {
        self.budget
            .resize(self.charge(self.bytes), self.charge(bytes));
        self.bytes = bytes;
    }

    /// Borrows the larger allowance if `bytes` need it. It changes only while nothing is charged.
    pub(super) fn borrow_for(&mut self, bytes: usize) {
        if bytes <= SMALL_BYTES.max(self.borrowed.into()) {
            return;
        }
        let has_room = || self.budget.account.memory_room(Priority::Essential) > 0;
        if self.borrowed > 0 || (self.bytes <= SMALL_BYTES && has_room()) {
            self.set_borrowed(bytes);
        }
    }

    /// Returns the part of the larger allowance that `bytes` no longer need.
    pub(super) fn repay(&mut self, bytes: usize) {
        if self.borrowed > 0 {
            self.set_borrowed(bytes.max(self.bytes));
        }
    }

    fn set_borrowed(&mut self, bytes: usize) {
        let new = if bytes <= SMALL_BYTES {
            0
        } else {
            bytes.min(FREE_BYTES).next_multiple_of(BORROW_STEP_BYTES)
        };
        let account = &self.budget.account;
        account.resize(Resource::Memory, self.borrowed.into(), new);
        self.borrowed = u16::try_from(new).expect("the allowance is small");
    }

    /// Returns the bytes that are not charged.
    pub(super) const fn allowance(&self) -> usize {
        if self.borrowed > 0 {
            FREE_BYTES
        } else {
            SMALL_BYTES
        }
    }

    pub(super) const fn charge(&self, bytes: usize) -> usize {
        bytes.saturating_sub(self.allowance())
    }

    /// Records the bytes in use if they fit the allowance, or while half of the budget stays free.
    /// Returns whether it did.
    pub(super) fn try_set_spare(&mut self, bytes: usize) -> bool {
        let growth = bytes.saturating_sub(self.bytes);
        let fits = bytes <= self.allowance() || self.budget.has_spare(growth);
        if fits {
            self.set(bytes);
        }
        fits
    }

    /// Returns whether this owner is above its allowance while the budget is exhausted, or while
    /// its login has used its share.
    pub(crate) fn is_starved(&self) -> bool {
        self.is_charged() && (self.budget.is_exhausted() || self.exceeds_login_share())
    }

    /// Returns whether the other owners of the login have used its share. This one does not count.
    fn exceeds_login_share(&self) -> bool {
        let budget = &self.budget;
        let max = budget.shared.quota.limit();
        let (own, room) = budget.login_room(max - max / 4);
        let others = own.saturating_sub(self.charge(self.bytes));
        let is_exceeded = room == Some(0) && others > max / 8;
        if is_exceeded {
            budget.account.record_refusal(Resource::Buffers);
        }
        is_exceeded
    }

    /// Returns whether this owner is above its free allowance.
    fn is_charged(&self) -> bool {
        self.charge(self.bytes) > 0
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.set(0);
    }
}

/// One copy's reference to the charge for its payload. Dropping the last one releases the charge.
#[derive(Debug, Clone, Default)]
pub(crate) struct PayloadReservation {
    _content: Option<Arc<LoginCharge>>,
}

/// The current charge for a message's payload, if any.
#[derive(Debug, Default)]
pub(crate) struct PayloadCharge(Mutex<Weak<BudgetCharge>>);

/// The bytes of a payload that are not charged yet.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct NewBytes {
    pub(super) in_budget: usize,
    in_account: usize,
}

/// A payload in the budget. It lasts as long as any copy.
#[derive(Debug)]
struct BudgetCharge {
    quota: Arc<Quota>,
    bytes: usize,
    /// By the address of the login's account.
    logins: Mutex<BTreeMap<usize, Weak<LoginCharge>>>,
}

/// A payload in the account of one login. It lasts as long as that login's copies.
#[derive(Debug)]
struct LoginCharge {
    _account: Charge,
    _budget: Arc<BudgetCharge>,
}

impl PayloadCharge {
    /// Returns a reference to the charge for `bytes`. `reserve` must add the new bytes to the budget,
    /// or return `false`.
    pub(super) fn acquire(
        &self,
        budget: &MemoryBudget,
        bytes: usize,
        reserve: impl FnOnce(NewBytes) -> bool,
    ) -> Option<PayloadReservation> {
        if bytes == 0 {
            return reserve(NewBytes::default()).then(PayloadReservation::default);
        }
        let login = Arc::as_ptr(&budget.account).addr();
        let mut charged = self.0.lock();
        let in_budget = charged.upgrade();
        let in_account = in_budget
            .as_ref()
            .and_then(|charge| charge.logins.lock().get(&login)?.upgrade());
        let new = NewBytes {
            in_budget: if in_budget.is_some() { 0 } else { bytes },
            in_account: if in_account.is_some() { 0 } else { bytes },
        };
        if !reserve(new) {
            return None;
        }
        if in_account.is_some() {
            return Some(PayloadReservation {
                _content: in_account,
            });
        }
        let in_budget = in_budget.unwrap_or_else(|| {
            Arc::new(BudgetCharge {
                quota: Arc::clone(&budget.shared.quota),
                bytes,
                logins: Mutex::default(),
            })
        });
        *charged = Arc::downgrade(&in_budget);
        let charge = Arc::new(LoginCharge {
            _account: budget.account.charge(Resource::Buffers, bytes),
            _budget: Arc::clone(&in_budget),
        });
        in_budget
            .logins
            .lock()
            .insert(login, Arc::downgrade(&charge));
        Some(PayloadReservation {
            _content: Some(charge),
        })
    }
}

impl Drop for BudgetCharge {
    fn drop(&mut self) {
        self.quota.sub(self.bytes);
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::*;
    use crate::broker::session::QueueReservation;
    use crate::broker::session::message::Message;
    use crate::codec::Publish;

    const KIB: usize = 1024;

    /// Returns a message of the given cost.
    fn message(cost: usize) -> Arc<Message> {
        let overhead = Message::new(Publish::default(), Instant::now()).cost();
        let publish = Publish {
            payload: vec![0; cost - overhead].into(),
            ..Publish::default()
        };
        Arc::new(Message::new(publish, Instant::now()))
    }

    #[test]
    fn queue_of_a_reader_takes_6_mib_of_the_budget_of_a_small_container() {
        let costs = [300, 38 * KIB, 1000 * KIB];
        let readers = [Reader::Reading, Reader::Stalled];
        for (cost, reader) in costs
            .into_iter()
            .flat_map(|cost| readers.map(|reader| (cost, reader)))
        {
            let [thief, office] = two_logins_with(32 * KIB * KIB, 64 * KIB * KIB);
            // The office shares its login with a fleet that has used all its room.
            let _fleet = office.account.charge(Resource::Memory, 48 * KIB * KIB);
            let fill = |queue: &mut QueueReservation, reader| {
                Vec::from_iter(std::iter::from_fn(|| {
                    queue.try_reserve(&message(cost), reader)
                }))
            };
            let mut absent = thief.queue_reservation();
            let _backlog = fill(&mut absent, Reader::Absent);
            let mut reading = office.queue_reservation();
            let _burst = fill(&mut reading, reader);
            assert!(absent.referenced < 3 * KIB * KIB, "{}", absent.referenced);
            // The message that did not fit would have made the backlog 6 MiB.
            let backlog = reading.referenced + cost;
            assert!(backlog >= 6 * KIB * KIB, "{cost} {reader:?}: {backlog}");
        }
    }

    #[test]
    fn slow_queues_leave_space_for_others() {
        let budget = MemoryBudget::new(4096 * KIB);
        let small = message(KIB);
        let fill = |queue: &mut QueueReservation| {
            while queue.try_reserve(&small, Reader::Absent).is_some() {}
            queue.referenced
        };
        let mut slow: Vec<_> = (0..1000).map(|_| budget.queue_reservation()).collect();
        let first = fill(&mut slow[0]);
        assert!((350 * KIB..360 * KIB).contains(&first), "{first}");
        let last = slow.iter_mut().map(fill).last().unwrap();
        assert_eq!(last, FREE_BYTES, "the free allowance");
        let charged = budget.shared.quota.used();
        assert!(charged <= 3072 * KIB, "{charged}");
        drop(slow);
        assert_eq!(budget.shared.quota.used(), 0);
        let largest = message(3071 * KIB);
        let reserved = budget
            .queue_reservation()
            .try_reserve(&largest, Reader::Absent);
        assert!(
            reserved.is_some(),
            "a single message may use the queues' whole share"
        );
        assert!(
            budget
                .queue_reservation()
                .try_reserve(&message(64 * KIB), Reader::Absent)
                .is_none()
        );
        assert!(
            budget
                .queue_reservation()
                .try_reserve(&small, Reader::Absent)
                .is_some()
        );
    }

    /// Returns the budgets of two logins that share 4 MiB, and as much memory for sessions.
    fn two_logins() -> [Arc<MemoryBudget>; 2] {
        two_logins_with(4096 * KIB, 4096 * KIB)
    }

    fn two_logins_with(budget: usize, memory: usize) -> [Arc<MemoryBudget>; 2] {
        let quota = Arc::<Quota>::default();
        quota.set_limit(budget, true);
        let shared = SharedBudget::new(quota, Pressure::default());
        let accounts = Arc::<weida_engine::access::account::Accounts>::default();
        accounts.set_max_memory(memory);
        let account = |name| accounts.get(&weida_engine::Principal::user(name));
        ["thief", "device"].map(|name| shared.for_login(account(name)))
    }

    #[test]
    fn queues_of_one_login_are_bounded_together_and_leave_room() {
        let [thief, device] = two_logins();
        let small = message(KIB);
        let mut queues: Vec<_> = (0..1000).map(|_| thief.queue_reservation()).collect();
        for queue in &mut queues {
            while queue.try_reserve(&small, Reader::Absent).is_some() {}
        }
        let total: usize = queues.iter().map(|queue| queue.referenced).sum();
        assert!(total < 6000 * KIB, "{total}");
        let command = message(500 * KIB);
        assert!(
            thief
                .queue_reservation()
                .try_reserve(&command, Reader::Absent)
                .is_none()
        );
        assert!(
            device
                .queue_reservation()
                .try_reserve(&command, Reader::Absent)
                .is_some()
        );
        drop(queues);
        let held = [Resource::Memory, Resource::Buffers].map(|kind| thief.account.held(kind));
        assert_eq!(held, [0, 0]);
    }

    #[test]
    fn stalled_subscriber_pays_for_payloads_that_another_login_received_first() {
        let [thief, device] = two_logins();
        let mut pinned = Vec::new();
        for _ in 0..100 {
            let message = message(100 * KIB);
            let _delivered = device
                .queue_reservation()
                .try_reserve(&message, Reader::Absent)
                .unwrap();
            pinned.extend(
                thief
                    .queue_reservation()
                    .try_reserve(&message, Reader::Absent),
            );
        }
        let held = || [&thief, &device].map(|login| login.account.held(Resource::Buffers));
        assert_eq!(held(), [2300 * KIB, 0]);
        assert_eq!(thief.shared.quota.used(), 2300 * KIB);
        drop(pinned);
        assert_eq!((held(), thief.shared.quota.used()), ([0, 0], 0));
    }

    #[test]
    fn shared_payload_is_charged_once() {
        let budget = MemoryBudget::new(4096 * KIB);
        let large = message(KIB * KIB);
        let mut queues: Vec<_> = (0..1000).map(|_| budget.queue_reservation()).collect();
        let take = |queue: &mut QueueReservation| queue.try_reserve(&large, Reader::Absent);
        let mut copies: Vec<_> = queues.iter_mut().filter_map(take).collect();
        assert_eq!(copies.len(), 1000);
        assert_eq!(budget.shared.quota.used(), KIB * KIB);
        let last = copies.pop();
        drop(copies);
        assert_eq!(budget.shared.quota.used(), KIB * KIB);
        drop(last);
        assert_eq!(budget.shared.quota.used(), 0);
        // A slow queue's fair share includes payloads that other queues also reference.
        let mut fast = budget.queue_reservation();
        let mut slow = budget.queue_reservation();
        let taken = (0..100).map(|_| {
            let message = message(100 * KIB);
            let _reserved = fast.try_reserve(&message, Reader::Absent);
            fast.release(&message);
            slow.try_reserve(&message, Reader::Absent)
        });
        let reserved: Vec<_> = taken.flatten().collect();
        assert!((2..8).contains(&reserved.len()), "{}", reserved.len());
    }

    #[test]
    fn existing_usage_is_counted_above_the_limit() {
        let budget = MemoryBudget::new(10);
        let mut reservation = budget.reservation();
        reservation.set(FREE_BYTES + 11);
        assert!(budget.is_exhausted() && reservation.is_charged());
        reservation.set(FREE_BYTES + 10);
        assert!(!budget.is_exhausted());
        reservation.set(FREE_BYTES);
        assert!(!reservation.is_charged());
        drop(reservation);
        let mut queue = budget.queue_reservation();
        let bodies = [1, 2].map(|_| queue.force_reserve(&message(20 * KIB)));
        assert!(budget.is_exhausted());
        drop(bodies);
        queue.clear();
        assert_eq!(budget.shared.quota.used(), 0);
    }
}
