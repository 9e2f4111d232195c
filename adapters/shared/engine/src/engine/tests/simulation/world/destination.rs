//! The destination, and the sink that writes to it.

use std::collections::VecDeque;

use rand::RngExt as _;

use super::{Consumer, Fault, Kind, World, copy_of};
use crate::engine::ConnectionState;
use crate::engine::state::SinkState;
use crate::engine::tests::simulation::history::{Answer, CopyNo, DestinationEvent, Event};
use crate::{Delivery, DropCause, Outcome, Refusal};

impl World {
    pub(super) fn sink_state(&self) -> SinkState {
        let any = self.consumers[..self.keys].contains(&Consumer::Present)
            && !self.ends.fixed_destination;
        SinkState {
            connection: if self.connected {
                ConnectionState::Connected
            } else {
                ConnectionState::Reconnecting("down".into())
            },
            has_consumers: Some(any && self.fault != Some(Fault::WaitingKeyIsNeverSpooled))
                .filter(|_| !self.is_broker),
            preserves_order: self.fault != Some(Fault::OrderIsNotRestored),
            ..SinkState::default()
        }
    }

    pub(super) fn report_sink(&mut self) {
        self.core.set_sink(self.sink_state(), self.now);
    }

    pub(super) fn set_connected(&mut self, connected: bool) {
        if self.connected != connected {
            self.record(Event::Destination(DestinationEvent::Connected(connected)));
        }
        if !connected {
            for delivery in self.drop_connection() {
                self.core
                    .complete(delivery.id, Outcome::Indeterminate, None, self.now);
            }
        }
        self.connected = connected;
        self.report_sink();
    }

    /// Ends the connection. The first message on it may have arrived.
    pub(super) fn drop_connection(&mut self) -> VecDeque<Delivery> {
        self.wake_stalled_consumer();
        let wire = std::mem::take(&mut self.wire);
        if let Some(copy) = wire.front().map(|delivery| copy_of(&delivery.envelope))
            && self.answer_to(copy) == Answer::Confirmed
            && self.random.random_bool(0.5)
        {
            self.arrive(copy);
        }
        for delivery in &wire {
            self.record_answer(delivery, Answer::ConnectionLost);
        }
        wire
    }

    pub(super) fn stall_consumer(&mut self) {
        if let Some(delivery) = self.wire.pop_front_if(|_| !self.is_broker) {
            let copy = copy_of(&delivery.envelope);
            self.record(Event::Destination(DestinationEvent::SetAside(copy)));
            self.core.exempt_from_limits(delivery.id, self.now);
            self.set_aside.push(delivery);
        }
    }

    pub(super) fn wake_stalled_consumer(&mut self) {
        while let Some(delivery) = self.set_aside.pop() {
            self.wire.push_front(delivery);
        }
    }

    pub(super) fn run_sink(&mut self, reply_to_all: bool) {
        if !self.connected {
            return;
        }
        let mut taken = Vec::new();
        let max = self.random.random_range(1..20);
        let has_deliveries = self.core.has_deliveries(self.now);
        self.core.take(&mut taken, max, self.now);
        assert!(
            has_deliveries || taken.is_empty(),
            "the sink would not have been woken"
        );
        for delivery in &taken {
            let copy = copy_of(&delivery.envelope);
            self.record(Event::Destination(DestinationEvent::Sent(copy)));
        }
        self.wire.extend(taken);
        let replies = if reply_to_all {
            usize::MAX
        } else {
            self.random.random_range(0..8)
        };
        let mut results = Vec::new();
        let mut is_poisoned = false;
        for _ in 0..if self.is_silent { 0 } else { replies } {
            let Some(copy) = self
                .wire
                .front()
                .map(|delivery| copy_of(&delivery.envelope))
            else {
                break;
            };
            let answer = self.answer_to(copy);
            if answer == Answer::ConnectionLost {
                is_poisoned = true;
                self.messages[self.copies[copy]].needs_evidence = true;
                break;
            }
            if answer == Answer::Confirmed {
                self.arrive(copy);
            }
            let message = &mut self.messages[self.copies[copy]];
            message.needs_evidence = message.kind == Kind::Unexplained;
            // At a listener, the later messages of the key go to the same consumer, and get the same
            // outcome.
            let first = self.wire.pop_front().unwrap();
            let is_refused =
                !self.is_broker && matches!(answer, Answer::Full | Answer::NoSubscriber);
            let wire = std::mem::take(&mut self.wire).into_iter();
            let (later, others): (VecDeque<_>, _) =
                wire.partition(|other| is_refused && other.key == first.key);
            self.wire = others;
            for delivery in std::iter::once(first).chain(later) {
                self.record_answer(&delivery, answer);
                results.push((delivery.id, self.outcome_of(answer)));
            }
        }
        if self.is_broker {
            results.sort_by_key(|(_, outcome)| *outcome != Outcome::Accepted);
        }
        for (id, outcome) in results {
            self.core.complete(id, outcome, None, self.now);
        }
        if is_poisoned {
            self.set_connected(false);
        }
        self.settle();
    }

    fn answer_to(&self, copy: CopyNo) -> Answer {
        let message = &self.messages[self.copies[copy]];
        match (message.kind, self.consumers[message.key]) {
            (Kind::Poison, _) => Answer::ConnectionLost,
            (Kind::Unexplained, _) | (Kind::Normal, Consumer::Failing) => Answer::Uncertain,
            (Kind::Malformed | Kind::Unconvertible | Kind::Filtered, _) => Answer::Rejected,
            (Kind::Normal, Consumer::Denied) => Answer::Denied,
            (Kind::Normal, Consumer::Present) => Answer::Confirmed,
            (Kind::Normal, Consumer::Absent) => Answer::NoSubscriber,
            (Kind::Normal, Consumer::Full) => Answer::Full,
        }
    }

    const fn outcome_of(&self, answer: Answer) -> Outcome {
        match (answer, self.fault) {
            (Answer::Confirmed, _)
            | (Answer::NoSubscriber, Some(Fault::NoSubscriberCountsAsDelivered)) => {
                Outcome::Accepted
            }
            (Answer::Rejected, _)
            | (Answer::Uncertain, Some(Fault::UncertainCountsAsRejection))
            | (Answer::Full, Some(Fault::FullQueueCountsAsRejection)) => {
                Outcome::Refused(Refusal::Rejected)
            }
            (Answer::Denied, _) => Outcome::Dropped(DropCause::NotAuthorized),
            (Answer::Full, _) => Outcome::Refused(Refusal::QueueFull),
            (Answer::NoSubscriber, _) => Outcome::Dropped(DropCause::NoSubscriber),
            (Answer::Uncertain, _) => Outcome::Uncertain,
            (Answer::ConnectionLost, _) => Outcome::Indeterminate,
        }
    }

    fn record_answer(&mut self, delivery: &Delivery, answer: Answer) {
        let copy = copy_of(&delivery.envelope);
        self.record(Event::Destination(DestinationEvent::Answered(copy, answer)));
    }

    fn arrive(&mut self, copy: CopyNo) {
        self.messages[self.copies[copy]].is_done = true;
        self.record(Event::Destination(DestinationEvent::Arrived(copy)));
    }
}
