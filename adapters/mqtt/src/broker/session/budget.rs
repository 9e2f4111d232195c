//! A memory budget for many sessions.
//!
//! The per-session limits multiplied by the session limit exceed any machine's memory. Therefore
//! everything a session buffers beyond [`FREE_BYTES`] (queued messages, messages waiting for a full
//! route, a partly read packet) is charged to one budget.
//!
//! All copies of a message share its payload, so a large payload is charged once and released with
//! its last copy. Each copy adds a small fixed cost.
//!
//! Queues may use three quarters of the budget; the rest is reserved for reading and replying. A
//! queue accepts a copy only while it references at most an eighth of the free space. A single slow
//! client can therefore fill its own queue, whereas many slow clients each get less. A client that
//! keeps up needs only its free allowance, or space for one large message.
//!
//! Large packets that all grow at once would fill the budget before any is complete. Such a packet
//! is therefore read only while the others leave room for its whole size. The packet that grew last
//! still has that room, so they do not wait for each other in a circle.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use weida_engine::adapter::pressure::{Pressure, PressureLevel};

use crate::broker::quota::Quota;

/// Bytes per [`Reservation`] that are not charged. A session has one for its queue and one for its
/// buffers.
pub(crate) const FREE_BYTES: usize = 16 << 10;

/// Messages up to this size are charged in full to each copy, because sharing would save little.
pub(super) const SMALL_BYTES: usize = 1 << 10;

/// A new message counts against its queue's fair share with at most this size, so that a large one
/// is not dropped because a few others are ahead of it.
pub(super) const LARGE_BYTES: usize = 1 << 20;

/// Per-copy overhead of a larger message.
pub(super) const COPY_BYTES: usize = 256;

/// Returns the memory that the indexes of long stored queues may use beside a budget of `limit`.
/// They stay for days, so they must not take the room of connected clients.
pub(crate) const fn max_index_bytes(limit: usize) -> usize {
    limit / 2
}

/// The memory budget that the anonymous or the authenticated sessions of one tenant share.
#[derive(Debug)]
pub(crate) struct MemoryBudget {
    pub(super) quota: Arc<Quota>,
    /// The part of the usage that large packets occupy while they are being received.
    unfinished: AtomicUsize,
    /// The received part of the unfinished packets above [`LARGE_BYTES`], as far as
    /// [`Reservation::admit_packet`] has admitted it.
    admitted: AtomicUsize,
    /// The number of such packets that wait for room.
    waiting: AtomicUsize,
    /// The usage of [`max_index_bytes`].
    pub(super) index_bytes: AtomicUsize,
    pressure: Pressure,
}

impl MemoryBudget {
    #[cfg(test)]
    pub(crate) fn new(max: usize) -> Arc<Self> {
        Self::with_quota(Quota::with_limit(max), Pressure::default())
    }

    /// Creates a budget that shrinks under memory pressure.
    pub(crate) fn with_quota(quota: Arc<Quota>, pressure: Pressure) -> Arc<Self> {
        Arc::new(Self {
            quota,
            unfinished: AtomicUsize::new(0),
            admitted: AtomicUsize::new(0),
            waiting: AtomicUsize::new(0),
            index_bytes: AtomicUsize::new(0),
            pressure,
        })
    }

    /// Returns the process's memory pressure.
    pub(crate) const fn pressure(&self) -> &Pressure {
        &self.pressure
    }

    /// Returns an empty reservation.
    pub(crate) fn reservation(self: &Arc<Self>) -> Reservation {
        Reservation {
            budget: Arc::clone(self),
            bytes: 0,
            unfinished: 0,
            admitted: 0,
            is_waiting: false,
        }
    }

    /// Returns whether the budget is exceeded or memory pressure has stopped reading.
    pub(crate) fn is_exhausted(&self) -> bool {
        self.pressure.stops_reading() || self.is_exceeded()
    }

    /// Returns whether usage is above the limit.
    fn is_exceeded(&self) -> bool {
        self.quota.used() > self.quota.limit()
    }

    /// Returns whether a packet of `total` bytes can be completed while other large packets occupy
    /// `others` bytes.
    fn has_room_for_packet(&self, total: usize, others: usize) -> bool {
        let limit = self.quota.limit();
        let unfinished = self.unfinished.load(Ordering::Relaxed);
        let held = self.quota.used().saturating_sub(unfinished);
        // The other half is for the previous message, which may still wait for a route or a
        // subscriber. A few bytes of a slow client must not hold back the largest packets.
        let max_others = (limit / 2).saturating_sub(total).max(limit / 16);
        others <= max_others && held + others + total <= limit
    }

    /// Tries to reserve `extra` bytes for a queue that would then reference `referenced` bytes.
    pub(super) fn reserve(&self, extra: usize, referenced: usize, is_only_message: bool) -> bool {
        let max = self.quota.limit();
        let limit = match self.pressure.level() {
            PressureLevel::None => max - max / 4,
            PressureLevel::High => max / 2,
            PressureLevel::Full => 0,
        };
        // Unfinished packets must not make queues drop messages. If they exceed the rest of the
        // budget, their connections are paused and then closed.
        let unfinished = self.unfinished.load(Ordering::Relaxed);
        self.quota.add_if(extra, |used| {
            let free = limit.saturating_sub(used.saturating_sub(unfinished));
            extra <= free && (is_only_message || referenced <= free / 8)
        })
    }
}

/// One owner's part of a [`MemoryBudget`], released on drop.
#[derive(Debug)]
pub(crate) struct Reservation {
    pub(super) budget: Arc<MemoryBudget>,
    pub(super) bytes: usize,
    /// The part of `bytes` that belongs to a large packet that is being received.
    unfinished: usize,
    /// This owner's part of the budget's `admitted`.
    admitted: usize,
    is_waiting: bool,
}

impl Reservation {
    /// Records how many of the bytes in use belong to a large packet that is being received.
    pub(crate) fn set_unfinished(&mut self, bytes: usize) {
        let bytes = charge(bytes);
        if bytes != self.unfinished {
            let total = &self.budget.unfinished;
            let old = self.unfinished;
            total.fetch_add(bytes, Ordering::Relaxed);
            total.fetch_sub(old, Ordering::Relaxed);
            self.unfinished = bytes;
        }
    }

    /// Decides whether the rest of a packet of `total` bytes, of which `received` are buffered, has
    /// to [wait](Self::is_waiting). Call it after every read, and with zeros if there is no packet.
    pub(crate) fn admit_packet(&mut self, received: usize, total: usize) {
        let budget = &self.budget;
        // A packet above the limit would wait forever.
        let takes_turns = total > LARGE_BYTES && total <= budget.quota.limit();
        let wanted = if takes_turns { received } else { 0 };
        if wanted < self.admitted {
            // The packet has ended. The start of the next one needs room of its own.
            budget.admitted.fetch_sub(self.admitted, Ordering::Relaxed);
            self.admitted = 0;
        }
        let mut is_waiting = false;
        // A client that has stopped sending does not wait, so no other client is closed for it.
        if wanted > self.admitted {
            // The check and the growth are one step, or two packets could take each other's room.
            let grow = |all: usize| {
                let others = all.saturating_sub(self.admitted);
                let has_room = budget.has_room_for_packet(total, others);
                has_room.then_some(others + wanted)
            };
            let admitted = &budget.admitted;
            match admitted.fetch_update(Ordering::Relaxed, Ordering::Relaxed, grow) {
                Ok(_) => self.admitted = wanted,
                Err(_) => is_waiting = true,
            }
        }
        if is_waiting && !self.is_waiting {
            budget.waiting.fetch_add(1, Ordering::Relaxed);
        } else if !is_waiting && self.is_waiting {
            budget.waiting.fetch_sub(1, Ordering::Relaxed);
        }
        self.is_waiting = is_waiting;
    }

    /// Returns whether this owner's unfinished packet must not be read until there is room for it.
    pub(crate) const fn is_waiting(&self) -> bool {
        self.is_waiting
    }

    /// Returns whether this owner's unfinished packet occupies memory that other clients need.
    pub(crate) fn crowds_out_others(&self) -> bool {
        let budget = &self.budget;
        let total = budget.unfinished.load(Ordering::Relaxed);
        budget.is_exceeded()
            || (self.admitted > 0 && budget.waiting.load(Ordering::Relaxed) > 0)
            || total.saturating_sub(self.unfinished) > budget.quota.limit() / 4
            || (budget.pressure.refuses_sessions() && self.unfinished > LARGE_BYTES)
    }

    /// Records the bytes in use, even above the limit. Check [`MemoryBudget::is_exhausted`]
    /// afterwards.
    pub(crate) fn set(&mut self, bytes: usize) {
        let old = charge(self.bytes);
        let new = charge(bytes);
        if new > old {
            self.budget.quota.add(new - old);
        } else if new < old {
            self.budget.quota.sub(old - new);
        }
        self.bytes = bytes;
    }

    /// Returns whether this owner is above its free allowance while the budget is exhausted.
    pub(crate) fn is_starved(&self) -> bool {
        self.is_charged() && self.budget.is_exhausted()
    }

    /// Returns whether this owner is above its free allowance.
    fn is_charged(&self) -> bool {
        charge(self.bytes) > 0
    }
}

pub(super) const fn charge(bytes: usize) -> usize {
    bytes.saturating_sub(FREE_BYTES)
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.admit_packet(0, 0);
        self.set_unfinished(0);
        self.set(0);
    }
}

/// One copy's reference to the charge for its payload. Dropping the last one releases the charge.
#[derive(Debug, Clone, Default)]
pub(crate) struct PayloadReservation {
    _content: Option<Arc<Charge>>,
}

/// The current charge for a message's payload, if any.
#[derive(Debug, Default)]
pub(crate) struct PayloadCharge(Mutex<Weak<Charge>>);

#[derive(Debug)]
struct Charge {
    budget: Arc<MemoryBudget>,
    bytes: usize,
}

impl PayloadCharge {
    /// Returns a reference to the charge for `bytes`. Calls `reserve` with `bytes`, or with 0 if
    /// the payload is already charged.
    pub(super) fn acquire(
        &self,
        budget: &Arc<MemoryBudget>,
        bytes: usize,
        reserve: impl FnOnce(usize) -> bool,
    ) -> Option<PayloadReservation> {
        if bytes == 0 {
            return reserve(0).then(PayloadReservation::default);
        }
        let mut charged = self.0.lock();
        if let Some(charge) = charged.upgrade() {
            return reserve(0).then_some(PayloadReservation {
                _content: Some(charge),
            });
        }
        let charge = reserve(bytes).then(|| {
            Arc::new(Charge {
                budget: Arc::clone(budget),
                bytes,
            })
        })?;
        *charged = Arc::downgrade(&charge);
        Some(PayloadReservation {
            _content: Some(charge),
        })
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.budget.quota.sub(self.bytes);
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
    fn only_a_packet_that_grows_waits_for_its_turn() {
        let budget = MemoryBudget::new(4096 * KIB);
        let mut silent = budget.reservation();
        let mut slow = budget.reservation();
        silent.admit_packet(20 * KIB, 2000 * KIB);
        slow.admit_packet(1000 * KIB, 2000 * KIB);
        silent.admit_packet(20 * KIB, 2000 * KIB);
        assert!(!silent.is_waiting() && !slow.crowds_out_others());
        silent.admit_packet(21 * KIB, 2000 * KIB);
        assert!(silent.is_waiting() && slow.crowds_out_others());
    }

    #[test]
    fn start_of_the_next_packet_does_not_take_the_room_of_one_that_waits() {
        let budget = MemoryBudget::new(4096 * KIB);
        let [mut small, mut first, mut second] = [(); 3].map(|()| budget.reservation());
        small.admit_packet(250 * KIB, 1100 * KIB);
        first.admit_packet(300 * KIB, 1795 * KIB);
        second.admit_packet(1024 * KIB, 1025 * KIB);
        second.admit_packet(60 * KIB, 2000 * KIB);
        first.admit_packet(301 * KIB, 1795 * KIB);
        assert!(second.is_waiting() && !first.is_waiting());
    }

    #[test]
    fn slow_queues_leave_space_for_others() {
        let budget = MemoryBudget::new(4096 * KIB);
        let small = message(KIB);
        let fill = |queue: &mut QueueReservation| {
            while queue.try_reserve(&small).is_some() {}
            queue.referenced
        };
        let mut slow: Vec<_> = (0..1000).map(|_| budget.queue_reservation()).collect();
        let first = fill(&mut slow[0]);
        assert!((350 * KIB..360 * KIB).contains(&first), "{first}");
        let last = slow.iter_mut().map(fill).last().unwrap();
        assert_eq!(last, FREE_BYTES, "the free allowance");
        let charged = budget.quota.used();
        assert!(charged <= 3072 * KIB, "{charged}");
        drop(slow);
        assert_eq!(budget.quota.used(), 0);
        let largest = message(3071 * KIB);
        let reserved = budget.queue_reservation().try_reserve(&largest);
        assert!(
            reserved.is_some(),
            "a single message may use the queues' whole share"
        );
        assert!(
            budget
                .queue_reservation()
                .try_reserve(&message(64 * KIB))
                .is_none()
        );
        assert!(budget.queue_reservation().try_reserve(&small).is_some());
    }

    #[test]
    fn shared_payload_is_charged_once() {
        let budget = MemoryBudget::new(4096 * KIB);
        let large = message(KIB * KIB);
        let mut queues: Vec<_> = (0..1000).map(|_| budget.queue_reservation()).collect();
        let take = |queue: &mut QueueReservation| queue.try_reserve(&large);
        let mut copies: Vec<_> = queues.iter_mut().filter_map(take).collect();
        assert_eq!(copies.len(), 1000);
        assert_eq!(budget.quota.used(), KIB * KIB);
        let last = copies.pop();
        drop(copies);
        assert_eq!(budget.quota.used(), KIB * KIB);
        drop(last);
        assert_eq!(budget.quota.used(), 0);
        // A slow queue's fair share includes payloads that other queues also reference.
        let mut fast = budget.queue_reservation();
        let mut slow = budget.queue_reservation();
        let taken = (0..100).map(|_| {
            let message = message(100 * KIB);
            let _reserved = fast.try_reserve(&message);
            fast.release(&message);
            slow.try_reserve(&message)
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
        assert_eq!(budget.quota.used(), 0);
    }
}
