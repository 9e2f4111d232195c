//! The messages that a sink holds, and the rules by which they return to the route.
//!
//! ```text
//!            push            next_unsent            in_flight.push
//!   route ---------> unsent -------------> (sink) -----------------> in flight
//!     ^                |                    |  ^                       |   |
//!     |    pause, or a failure of its key   |  '-- in_flight.remove ---'   |
//!     +----------------'                    |                              |
//!     +------- complete, fail, interrupt ---'                              |
//!     '------- disconnected -----------------------------------------------'
//! ```

use std::collections::VecDeque;

use tokio::sync::watch;
use tokio::time::Instant;

use super::connection_end::ConnectionEnd;
use super::in_flight::{InFlightShare, InFlightTable};
use crate::engine::{OutcomeClass, SendMode, classify};
use crate::metrics::Gauge;
use crate::{Completer, Delivery, DeliveryId, Outcome, Reason};

/// The unsent and unconfirmed messages of one sink. `T` is what the sink remembers about a message
/// in flight.
///
/// The outbox keeps the rules of [`SinkHandle`](crate::SinkHandle): no message overtakes an earlier
/// one of its key, and none is sent after its deadline or while the route is paused.
#[derive(Debug)]
pub struct Outbox<T> {
    /// The messages that the sink has written.
    pub in_flight: InFlightTable<T>,
    unsent: VecDeque<Delivery>,
    /// The outcomes for the next [`flush`](Self::flush).
    completed: Vec<(DeliveryId, Outcome)>,
    route: Completer,
    modes: watch::Receiver<SendMode>,
    /// The last value of `modes`, which takes a lock to read.
    mode: SendMode,
    share: InFlightShare,
}

impl<T> Outbox<T> {
    /// Creates an empty outbox, which counts its messages in flight in `gauge`.
    #[must_use]
    pub fn new(route: Completer, gauge: Gauge) -> Self {
        let mut modes = route.send_modes();
        let mode = *modes.borrow_and_update();
        Self {
            in_flight: InFlightTable::new(),
            unsent: VecDeque::new(),
            completed: Vec::new(),
            route,
            modes,
            mode,
            share: InFlightShare::new(gauge),
        }
    }

    /// Returns the route, for reporting the state of the destination.
    #[must_use]
    pub const fn route(&self) -> &Completer {
        &self.route
    }

    /// Returns the number of messages that are unsent or in flight.
    #[must_use]
    pub fn len(&self) -> usize {
        self.unsent.len() + self.in_flight.len()
    }

    /// Returns whether no message is unsent or in flight.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the unsent messages, oldest first.
    #[must_use]
    pub const fn unsent(&self) -> &VecDeque<Delivery> {
        &self.unsent
    }

    /// Returns an unsent message by its position.
    pub fn unsent_mut(&mut self, index: usize) -> Option<&mut Delivery> {
        self.unsent.get_mut(index)
    }

    /// Adds a message that the sink has received.
    pub fn push(&mut self, delivery: Delivery) {
        self.unsent.push_back(delivery);
    }

    /// Makes a message that was taken out the next one to send.
    pub fn put_back(&mut self, delivery: Delivery) {
        self.unsent.push_front(delivery);
    }

    /// Takes out all unsent messages, to distribute them over other outboxes.
    pub fn drain_unsent(&mut self) -> impl Iterator<Item = Delivery> {
        self.unsent.drain(..)
    }

    /// Takes out the next message to send.
    pub fn next_unsent(&mut self) -> Option<Delivery> {
        while !self.unsent.is_empty() {
            if let Some(delivery) = self.take_unsent(0) {
                return Some(delivery);
            }
        }
        None
    }

    /// Takes out the unsent message at `index`, for a sink that lets other keys pass a waiting one.
    ///
    /// Returns `None` if the message must no longer be sent. It has then left the outbox.
    pub fn take_unsent(&mut self, index: usize) -> Option<Delivery> {
        if self.is_paused() {
            self.return_unsent();
        }
        let delivery = self.unsent.remove(index)?;
        let is_late = delivery.deadline.is_some_and(|at| at <= Instant::now());
        if is_late && self.route.end_if_unwanted(&delivery) {
            return None;
        }
        Some(delivery)
    }

    fn is_paused(&mut self) -> bool {
        if self.modes.has_changed().unwrap_or(false) {
            self.mode = *self.modes.borrow_and_update();
        }
        self.mode == SendMode::Paused
    }

    /// Records the outcome of a message that was taken out, for the next [`flush`](Self::flush).
    pub fn complete(&mut self, delivery: &Delivery, outcome: Outcome) {
        let is_retried = may_be_retried(&self.route, delivery, &outcome);
        self.completed.push((delivery.id, outcome));
        if is_retried {
            self.return_later(delivery);
        }
    }

    /// Reports the failure of a message that was taken out. If the route may send it again, the
    /// unsent messages of its key return to the route too, because they would overtake it.
    pub fn fail(&mut self, delivery: &Delivery, outcome: Outcome, reason: impl Into<Reason>) {
        let is_retried = may_be_retried(&self.route, delivery, &outcome);
        self.route.fail(delivery.id, outcome, reason);
        if is_retried {
            self.return_later(delivery);
        }
    }

    /// Returns a message that was taken out and may have arrived, as after
    /// [`ConnectionEnd::Interrupted`].
    pub fn interrupt(&mut self, delivery: &Delivery) {
        self.route.interrupt([delivery.id]);
        self.return_later(delivery);
    }

    fn return_later(&mut self, failed: &Delivery) {
        self.unsent.retain(|later| {
            let has_same_key = later.key == failed.key;
            if has_same_key {
                self.completed.push((later.id, Outcome::Unavailable));
            }
            !has_same_key
        });
        // Until the route has them back, it could deliver a still later message of the key.
        self.flush();
    }

    /// Returns all unsent messages to the route.
    pub fn return_unsent(&mut self) {
        for delivery in self.unsent.drain(..) {
            self.completed.push((delivery.id, Outcome::Unavailable));
        }
        self.flush();
    }

    /// Returns all unsent messages to the route, with a reason that its connection state does not
    /// show.
    pub fn fail_unsent(&mut self, reason: &Reason) {
        for delivery in self.unsent.drain(..) {
            let reason = reason.clone();
            self.route.fail(delivery.id, Outcome::Unavailable, reason);
        }
    }

    /// Reports the recorded outcomes to the route in one step, and updates the gauge. Call this
    /// before the sink waits.
    pub fn flush(&mut self) {
        self.share.set(self.in_flight.len());
        if !self.completed.is_empty() {
            self.route.complete(self.completed.drain(..));
        }
    }

    /// Returns all messages to the route, because their connection has ended.
    pub fn disconnected(&mut self, end: ConnectionEnd) {
        self.return_in_flight(end);
        self.return_unsent();
    }

    /// Like [`disconnected`](Self::disconnected), with a reason for the route's status and for the
    /// dead letter of a poison message. This takes the route's lock for each message.
    pub fn disconnected_with_reason(&mut self, end: ConnectionEnd, reason: &Reason) {
        while end == ConnectionEnd::Lost
            && let Some(sent) = self.in_flight.pop()
        {
            let reason = reason.clone();
            self.route
                .fail(sent.delivery.id, Outcome::Indeterminate, reason);
        }
        self.return_in_flight(end);
        self.fail_unsent(reason);
    }

    fn return_in_flight(&mut self, end: ConnectionEnd) {
        let in_flight = std::mem::replace(&mut self.in_flight, InFlightTable::new());
        self.flush();
        end.report(&self.route, in_flight.iter().map(|sent| sent.delivery.id));
    }
}

/// Returns whether the route may send a message again after this outcome.
fn may_be_retried(route: &Completer, delivery: &Delivery, outcome: &Outcome) -> bool {
    match classify(outcome) {
        OutcomeClass::NoSubscriber => route.may_retry_unroutable(delivery),
        OutcomeClass::Unavailable | OutcomeClass::Indeterminate | OutcomeClass::Uncertain => true,
        OutcomeClass::Delivered | OutcomeClass::Removed | OutcomeClass::Rejected(_) => false,
    }
}
