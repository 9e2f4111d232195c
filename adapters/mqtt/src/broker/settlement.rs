//! Tracks the copies that subscribers receive of a routed message.
//!
//! A [`FanOutTracker`] records what each queue did with its copy. A copy that the route waits for
//! carries a [`DeliveryTicket`], and all tickets of a message report to one [`Settlement`].
//!
//! A ticket is *open* until it is resolved or dropped. An open ticket is *awaited* while its
//! subscriber is responsive, and becomes *overdue* when the subscriber stalls or disconnects. The
//! route waits only for awaited tickets.

use std::cell::{Cell, OnceCell, RefCell};
use std::num::NonZeroU64;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;

use super::waiting_sinks::SinkWaker;

// Layout of `Settlement::state`: two 26-bit counters, then flags.
const COUNT_MASK: u64 = (1 << 26) - 1;
const OPEN: u64 = 1;
const AWAITED: u64 = 1 << 26;
const ACKED: u64 = 1 << 52;
const SENT: u64 = 1 << 53;
const REJECTED: u64 = 1 << 54;
const LOST: u64 = 1 << 55;
const SHARED: u64 = 1 << 56;
const CONGESTED: u64 = 1 << 57;
const RETRY: u64 = 1 << 58;

/// The receiver of a copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Recipient {
    /// The session with this number, which is never 0.
    Session(u64),
    SharedGroup,
}

/// The result of queueing a routed copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum QueueOutcome {
    /// Queued at QoS 1 or 2 for a persistent session.
    Stored,
    /// Queued with a ticket that the subscriber's acknowledgement resolves.
    Confirming,
    /// Queued, and no acknowledgement is expected.
    Sent,
    /// Not queued, because the queue is full. It is not counted as dropped yet.
    Full,
    /// Dropped and counted by the queue's overflow policy.
    Dropped,
}

/// The number of copies per [`QueueOutcome`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct QueueOutcomes {
    pub(crate) stored: usize,
    pub(crate) confirming: usize,
    pub(crate) sent: usize,
    pub(crate) full: usize,
    pub(crate) dropped: usize,
}

/// The record of one fan-out of a routed message.
#[derive(Debug)]
pub(crate) struct FanOutTracker<'a> {
    /// Whether sessions that end with their connection must acknowledge their copy.
    pub(crate) confirm: bool,
    /// Whether the route slows down for a subscriber whose queue is filling up.
    pub(crate) backpressure: bool,
    waker: &'a Arc<SinkWaker>,
    settlement: OnceCell<Arc<Settlement>>,
    /// Sessions that still hold a copy from an earlier attempt.
    skipped: Vec<u64>,
    /// Collects the offline sessions that do not count as subscribers, if the message waits for one.
    deferred: Option<RefCell<Vec<u64>>>,
    behind: &'a [u64],
    /// If set, the only sessions that get a copy, sorted.
    only: Option<&'a [u64]>,
    outcomes: Cell<QueueOutcomes>,
    /// The recipient of the latest QoS 1 or 2 copy that was queued.
    pub(crate) last_queued: Cell<Option<Recipient>>,
}

impl<'a> FanOutTracker<'a> {
    pub(crate) fn new(waker: &'a Arc<SinkWaker>, confirm: bool, backpressure: bool) -> Self {
        Self {
            confirm,
            backpressure,
            waker,
            settlement: OnceCell::new(),
            skipped: Vec::new(),
            deferred: None,
            behind: &[],
            only: None,
            outcomes: Cell::default(),
            last_queued: Cell::default(),
        }
    }

    /// Continues an earlier attempt. Sessions whose copies are overdue get no second copy.
    pub(crate) fn resume(&mut self, settlement: Arc<Settlement>) {
        self.skipped.clone_from(&settlement.overdue.lock());
        self.settlement = OnceCell::from(settlement);
    }

    pub(crate) fn skips(&self, session: u64) -> bool {
        let is_excluded = |only: &[u64]| only.binary_search(&session).is_err();
        self.skipped.contains(&session) || self.only.is_some_and(is_excluded)
    }

    /// Returns whether shared subscriptions get no copy.
    pub(crate) const fn skips_groups(&self) -> bool {
        self.only.is_some()
    }

    /// Marks the message as one that waits for a subscriber. The sorted sessions `behind` have yet to get
    /// an earlier message of its key.
    pub(crate) fn require_subscriber(&mut self, behind: &'a [u64]) {
        self.deferred = Some(RefCell::default());
        self.behind = behind;
    }

    pub(crate) const fn requires_subscriber(&self) -> bool {
        self.deferred.is_some()
    }

    /// Returns whether a session gets its copy only once the message is delivered, and remembers the
    /// session. `counts` returns whether it counts as a subscriber.
    pub(crate) fn defers(&self, recipient: Recipient, counts: impl FnOnce() -> bool) -> bool {
        let (Some(deferred), Recipient::Session(number)) = (&self.deferred, recipient) else {
            return false;
        };
        let is_deferred = !counts() || self.behind.binary_search(&number).is_ok();
        if is_deferred {
            deferred.borrow_mut().push(number);
        }
        is_deferred
    }

    /// Returns the sessions whose copies were [deferred](Self::defers), sorted.
    pub(crate) fn take_deferred(&mut self) -> Vec<u64> {
        let mut sessions = self.deferred.take().unwrap_or_default().into_inner();
        sessions.sort_unstable();
        sessions
    }

    /// Limits the fan-out to the result of [`take_deferred`](Self::take_deferred).
    pub(crate) const fn limit_to(&mut self, sessions: &'a [u64]) {
        self.only = Some(sessions);
    }

    pub(crate) fn record(&self, outcome: QueueOutcome) {
        let mut counts = self.outcomes.get();
        match outcome {
            QueueOutcome::Stored => counts.stored += 1,
            QueueOutcome::Confirming => counts.confirming += 1,
            QueueOutcome::Sent => counts.sent += 1,
            QueueOutcome::Full => counts.full += 1,
            QueueOutcome::Dropped => counts.dropped += 1,
        }
        self.outcomes.set(counts);
    }

    /// Returns a ticket that the acknowledgement of `recipient` resolves. If `delays` is set, the
    /// ticket also applies backpressure, like one from [`delay`](Self::delay).
    pub(crate) fn confirmation(&self, recipient: Recipient, delays: bool) -> DeliveryTicket {
        let flags = if delays { CONGESTED } else { 0 };
        match recipient {
            Recipient::Session(number) => self.ticket(NonZeroU64::new(number), true, flags),
            Recipient::SharedGroup => self.ticket(None, true, flags | SHARED),
        }
    }

    /// Returns a ticket that only delays the route until the copy has left its queue.
    pub(crate) fn delay(&self) -> DeliveryTicket {
        self.ticket(None, false, CONGESTED)
    }

    fn ticket(&self, session: Option<NonZeroU64>, confirms: bool, flags: u64) -> DeliveryTicket {
        let settlement = self.settlement.get_or_init(|| {
            Arc::new(Settlement {
                state: AtomicU64::new(0),
                overdue: Mutex::default(),
                waker: Arc::clone(self.waker),
            })
        });
        if flags != 0 {
            settlement.state.fetch_or(flags, Ordering::AcqRel);
        }
        settlement.state.fetch_add(OPEN + AWAITED, Ordering::AcqRel);
        DeliveryTicket {
            settlement: Arc::clone(settlement),
            session,
            confirms,
            overdue: false,
            result: TicketResult::Lost,
        }
    }

    /// Returns the counts, and the settlement if any ticket was issued.
    pub(crate) fn finish(self) -> (QueueOutcomes, Option<Arc<Settlement>>) {
        (self.outcomes.get(), self.settlement.into_inner())
    }
}

/// The combined state of the tickets of one message.
#[derive(Debug)]
pub(crate) struct Settlement {
    state: AtomicU64,
    /// The sessions whose tickets became overdue.
    overdue: Mutex<Vec<u64>>,
    waker: Arc<SinkWaker>,
}

impl Settlement {
    pub(crate) fn status(&self) -> SettlementStatus {
        SettlementStatus(self.state.load(Ordering::Acquire))
    }

    /// Requests a retry from the sink as soon as no responsive subscriber holds a ticket.
    pub(crate) fn retry_when_resolved(&self) {
        let status = SettlementStatus(self.state.fetch_or(RETRY, Ordering::AcqRel) | RETRY);
        self.notify(status);
    }

    fn notify(&self, status: SettlementStatus) {
        if status.is_awaited() {
            return;
        }
        match status.0 & RETRY {
            0 => self.waker.wake(),
            _ => self.waker.request_retry(),
        }
    }
}

/// A snapshot of a [`Settlement`]. The default is that of a message without tickets.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct SettlementStatus(u64);

impl SettlementStatus {
    /// Whether a responsive subscriber still holds a ticket.
    pub(crate) const fn is_awaited(self) -> bool {
        (self.0 / AWAITED) & COUNT_MASK != 0
    }

    /// Whether any subscriber, responsive or not, still holds a ticket.
    pub(crate) const fn is_open(self) -> bool {
        self.0 & COUNT_MASK != 0
    }

    /// Whether a copy went to a queue that is filling up.
    pub(crate) const fn any_congested(self) -> bool {
        self.0 & CONGESTED != 0
    }

    /// Whether a shared subscription has to acknowledge a copy.
    pub(crate) const fn any_shared(self) -> bool {
        self.0 & SHARED != 0
    }

    pub(crate) const fn any_acked(self) -> bool {
        self.0 & ACKED != 0
    }

    /// Whether a copy was downgraded to QoS 0.
    pub(crate) const fn any_sent(self) -> bool {
        self.0 & SENT != 0
    }

    pub(crate) const fn any_rejected(self) -> bool {
        self.0 & REJECTED != 0
    }

    /// Whether a session ended before it acknowledged its copy.
    pub(crate) const fn any_lost(self) -> bool {
        self.0 & LOST != 0
    }
}

/// A handle that reports the result of one copy to its route. Dropping an unresolved ticket reports
/// the copy as lost.
#[derive(Debug)]
pub(crate) struct DeliveryTicket {
    settlement: Arc<Settlement>,
    /// `None` for a shared subscription.
    session: Option<NonZeroU64>,
    /// Whether the ticket reports a delivery result. If not, it only applies backpressure to the
    /// route.
    confirms: bool,
    overdue: bool,
    /// The result to report on drop.
    result: TicketResult,
}

#[derive(Debug, Clone, Copy)]
enum TicketResult {
    Acked,
    Sent,
    Rejected,
    Lost,
}

impl DeliveryTicket {
    /// Reports that the client is still receiving, so that the route does not show as blocked.
    pub(crate) fn report_progress(&self) {
        self.settlement.waker.report_progress();
    }

    /// Reports that the client acknowledged the copy.
    pub(crate) fn acked(mut self) {
        self.result = TicketResult::Acked;
    }

    /// Reports that the copy was rejected by the client, is too large for it, expired or was
    /// evicted.
    pub(crate) fn rejected(mut self) {
        self.result = TicketResult::Rejected;
    }

    /// Reports that the copy was downgraded to QoS 0, so that no acknowledgement follows.
    pub(crate) fn sent(mut self) {
        self.result = TicketResult::Sent;
    }

    /// Stops the route from waiting for an unresponsive subscriber. Returns the ticket if a late
    /// acknowledgement still matters.
    pub(crate) fn into_overdue(mut self) -> Option<Self> {
        if !self.confirms {
            return None;
        }
        if !std::mem::replace(&mut self.overdue, true) {
            let settlement = &self.settlement;
            if let Some(number) = self.session {
                settlement.overdue.lock().push(number.get());
            }
            let before = settlement.state.fetch_sub(AWAITED, Ordering::AcqRel);
            settlement.notify(SettlementStatus(before - AWAITED));
        }
        Some(self)
    }
}

impl Drop for DeliveryTicket {
    fn drop(&mut self) {
        let result = match self.result {
            _ if !self.confirms => 0,
            TicketResult::Acked => ACKED,
            TicketResult::Sent => SENT,
            TicketResult::Rejected => REJECTED,
            TicketResult::Lost => LOST,
        };
        let counts = if self.overdue { OPEN } else { OPEN + AWAITED };
        let Settlement { state, waker, .. } = &*self.settlement;
        state.fetch_or(result, Ordering::AcqRel);
        let status = SettlementStatus(state.fetch_sub(counts, Ordering::AcqRel) - counts);
        if self.overdue {
            waker.request_retry();
        } else {
            self.settlement.notify(status);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settlement_is_awaited_until_every_ticket_is_resolved() {
        let waker = Arc::default();
        let tracker = FanOutTracker::new(&waker, true, true);
        let [acked, lost] = [1, 2].map(|n| tracker.confirmation(Recipient::Session(n), false));
        let settlement = tracker.finish().1.unwrap();
        acked.acked();
        assert!(settlement.status().is_awaited());
        drop(lost);
        let status = settlement.status();
        assert!(!status.is_awaited() && !status.is_open());
        assert!(status.any_acked() && status.any_lost() && !status.any_rejected());
    }

    #[test]
    fn overdue_ticket_still_reports_progress() {
        let waker = Arc::default();
        let tracker = FanOutTracker::new(&waker, true, true);
        let ticket = tracker.confirmation(Recipient::Session(1), false);
        let ticket = ticket.into_overdue().unwrap();
        assert!(!waker.take_progress());
        ticket.report_progress();
        assert!(waker.take_progress());
        assert!(!waker.take_progress());
    }

    #[test]
    fn overdue_recipient_is_skipped_and_its_late_ack_counts() {
        let waker = Arc::default();
        let tracker = FanOutTracker::new(&waker, true, true);
        let late = tracker
            .confirmation(Recipient::Session(1), false)
            .into_overdue();
        assert!(tracker.delay().into_overdue().is_none());
        let settlement = tracker.finish().1.unwrap();
        let status = settlement.status();
        assert!(status.is_open() && !status.is_awaited() && !status.any_lost());

        let mut retry = FanOutTracker::new(&waker, true, true);
        retry.resume(Arc::clone(&settlement));
        assert!(retry.skips(1) && !retry.skips(2));

        assert!(!waker.take_retry());
        late.unwrap().acked();
        assert!(settlement.status().any_acked() && waker.take_retry());
    }
}
