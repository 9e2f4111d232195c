//! The promises of `docs/guides/delivery.md`. The section numbers refer to that page.

use std::time::Duration;

use super::{Checker, MessageFacts};
use crate::DropCause;
use crate::engine::tests::simulation::history::{
    Answer, CopyNo, DestinationEvent, Event, OperatorEvent, Settlement, SourceEvent, StorageEvent,
};

pub(super) const POISON_LOSSES: u32 = 4;
const KEY_FAULT_AFTER: Duration = Duration::from_secs(10 * 60);
const STOP_WHEN_DISCONNECTED_FOR: Duration = Duration::from_secs(10);
const STOP_WHEN_STALLED_FOR: Duration = Duration::from_secs(15 * 60);
/// The time within which a route uses its store again after a failure.
const STORE_RETRY_WITHIN: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Promise {
    ReleasedOnlyWhenSafe,
    DropsOnlyTheOldestWhenFull,
    WaitingIsNotFailing,
    NoNeedlessDuplicate,
    NothingIsSentLate,
    WaitingCostsTheSourceNothing,
    PauseStopsTheRoute,
    KeysKeepTheirOrder,
    SendersKeepTheirOrder,
    LiveMessagesPassTheSpool,
    NewestArrivesLast,
    KeysDoNotWaitForEachOther,
    EverythingFinishes,
    CountersAreTrue,
}

/// A broken promise.
#[derive(Debug, thiserror::Error)]
#[error("{promise:?} is broken by {evidence}")]
pub(crate) struct Violation {
    pub(crate) promise: Promise,
    evidence: String,
}

type Check = fn(&Checker, Event) -> bool;

const CHECKS: [(Promise, Check); 11] = [
    (
        Promise::ReleasedOnlyWhenSafe,
        Checker::released_only_when_safe,
    ),
    (
        Promise::DropsOnlyTheOldestWhenFull,
        Checker::drops_only_the_oldest_when_full,
    ),
    (
        Promise::WaitingIsNotFailing,
        Checker::waiting_is_not_failing,
    ),
    (Promise::NoNeedlessDuplicate, Checker::no_needless_duplicate),
    (Promise::NothingIsSentLate, Checker::nothing_is_sent_late),
    (
        Promise::WaitingCostsTheSourceNothing,
        Checker::waiting_costs_the_source_nothing,
    ),
    (Promise::PauseStopsTheRoute, Checker::pause_stops_the_route),
    (Promise::KeysKeepTheirOrder, Checker::keys_keep_their_order),
    (
        Promise::SendersKeepTheirOrder,
        Checker::senders_keep_their_order,
    ),
    (
        Promise::LiveMessagesPassTheSpool,
        Checker::live_messages_pass_the_spool,
    ),
    (Promise::CountersAreTrue, Checker::counters_are_true),
];

impl Checker {
    pub(super) fn check(&self, event: Event) -> Result<(), Violation> {
        for (promise, holds) in CHECKS {
            if !holds(self, event) {
                let evidence = format!("{event:?} at {:?}", self.now);
                return Err(Violation { promise, evidence });
            }
        }
        Ok(())
    }

    /// §1: a copy is settled once. It leaves the source or the spool only when it is confirmed,
    /// stored, expired or dropped by the operator's policy.
    fn released_only_when_safe(&self, event: Event) -> bool {
        match event {
            Event::Source(SourceEvent::Settled(copy, settlement)) => {
                let facts = &self.copies[copy];
                let is_safe = match settlement {
                    Settlement::Acknowledged => {
                        facts.was_confirmed
                            || facts.is_spooled
                            || facts.is_dead_letter_stored
                            || self.message(copy).is_filtered
                    }
                    Settlement::Dropped => self.deployment.drops_oldest,
                    Settlement::Expired => self.is_expired(copy),
                    Settlement::Rejected(_) | Settlement::Returned => true,
                };
                is_safe && self.unsettled.contains(&copy)
            }
            Event::Store(StorageEvent::Removed(copy)) => {
                let is_dropped = self.at_most_once_copies == 0
                    && self.process.drops_in_spool < self.process.unreported_drops;
                !self.depends_on_spool(copy) || self.is_expired(copy) || is_dropped
            }
            Event::Operator(OperatorEvent::Counted { dropped, .. }) => {
                dropped == self.process.counted_drops
                    || dropped <= self.at_most_once_copies
                    || self.deployment.drops_oldest
            }
            _ => true,
        }
    }

    /// `overflow = "drop-oldest"`: a full route drops its oldest queued message.
    fn drops_only_the_oldest_when_full(&self, event: Event) -> bool {
        let Event::Source(SourceEvent::Settled(copy, Settlement::Dropped)) = event else {
            return true;
        };
        let most_held = self.unsettled.len() + self.process.detached.len();
        // Older copies that are on their way to the spool are not in the buffer.
        let may_be_spooling = self.process.is_writing
            || self
                .store_failed_at
                .is_some_and(|at| self.now < at + STORE_RETRY_WITHIN);
        let is_queued = |older: &CopyNo| {
            let facts = &self.copies[*older];
            !(self.in_flight.contains(older)
                || facts.was_confirmed
                || facts.is_dead_letter_requested)
        };
        let is_oldest = may_be_spooling || !self.unsettled.range(..copy).any(is_queued);
        most_held > self.deployment.capacity && is_oldest && !self.in_flight.contains(&copy)
    }

    /// §2, §4 and `timeout`: every dead letter has one of the documented causes.
    fn waiting_is_not_failing(&self, event: Event) -> bool {
        let (Event::Source(SourceEvent::Settled(copy, Settlement::Rejected(cause)))
        | Event::Store(StorageEvent::DeadLetterRequested(copy, cause))) = event
        else {
            return true;
        };
        let facts = &self.copies[copy];
        // The route repeats a write that has failed. The first request was checked.
        if facts.is_dead_letter_requested {
            return true;
        }
        match (cause, facts.answer) {
            (DropCause::BadPayload, _) => !self.messages[facts.message].is_convertible,
            (DropCause::RefusedByDestination, Some(Answer::Rejected)) => true,
            (DropCause::RefusedByDestination, Some(Answer::Uncertain)) => {
                facts.is_at_fault || self.is_key_at_fault(facts.key)
            }
            (DropCause::NotAuthorized, Some(Answer::Denied)) => true,
            (DropCause::AttemptsExhausted, Some(Answer::ConnectionLost)) => {
                facts.connection_losses >= POISON_LOSSES && facts.has_lost_again
            }
            (DropCause::Expired, _) => {
                let has_passed = |timeout| facts.offered_at + timeout <= self.connected_time;
                self.deployment.timeout.is_some_and(has_passed) || self.is_overdue(copy)
            }
            // By configuration, or because it was blocking other keys.
            (DropCause::Unroutable, _) => self.process.keys[facts.key].lacked_subscriber,
            _ => false,
        }
    }

    /// Returns whether a key has failed for ten minutes in which another key succeeded.
    fn is_key_at_fault(&self, key: usize) -> bool {
        let keys = &self.process.keys;
        let Some(since) = keys[key].failing_since else {
            return false;
        };
        let mut others = keys.iter().enumerate().filter(|(other, _)| *other != key);
        since + KEY_FAULT_AFTER <= self.now
            && others.any(|(_, other)| other.confirmed_at >= Some(since))
    }

    /// §2 and §5: a copy is not sent while the connection still holds it. A confirmed one is
    /// repeated only so that the newest arrives last, or as evidence about an earlier one.
    fn no_needless_duplicate(&self, event: Event) -> bool {
        let Event::Destination(DestinationEvent::Sent(copy)) = event else {
            return true;
        };
        let facts = &self.copies[copy];
        let may_have_arrived = facts.was_confirmed || facts.connection_losses > 0;
        if self.message(copy).is_at_most_once && may_have_arrived {
            // A route whose store fails sends from memory, and a crash can bring the row back.
            // A shutdown stores a message that has no answer yet.
            let may_have_row = facts.has_uncertain_row || facts.was_in_flight_at_shutdown;
            return may_have_row && facts.answer.is_none();
        }
        match facts.answer {
            Some(Answer::Confirmed) => {
                facts.precedes_earlier || self.follows_uncertain_failure(copy)
            }
            Some(Answer::Rejected | Answer::Denied) => false,
            _ => !self.in_flight.contains(&copy),
        }
    }

    /// A copy is not sent after its expiry time or an explicit `timeout`, nor after waiting in memory
    /// for the default one.
    fn nothing_is_sent_late(&self, event: Event) -> bool {
        let Event::Destination(DestinationEvent::Sent(copy)) = event else {
            return true;
        };
        let facts = &self.copies[copy];
        let wait = facts.first_sent_at.zip(self.deployment.timeout);
        let is_timed_out = wait.is_some_and(|(since, timeout)| since + timeout <= self.active_time);
        !self.is_expired(copy)
            && !self.is_overdue(copy)
            && (!is_timed_out || facts.is_spooled || facts.was_confirmed)
    }

    /// §3: messages return to the source only when its consumer ends, and the route ends it only
    /// for a pause, a shutdown or a long outage.
    fn waiting_costs_the_source_nothing(&self, event: Event) -> bool {
        match event {
            _ if self.process.is_shutting_down => true,
            Event::Source(SourceEvent::Settled(_, Settlement::Returned)) => self.is_cancelled,
            Event::Source(SourceEvent::AskedToStop) => {
                let is_long = |since| since + STOP_WHEN_DISCONNECTED_FOR <= self.now;
                self.process.is_paused
                    || (self.disconnected_at.is_some_and(is_long)
                        && !self.process.has_stopped_source)
                    || self.stalled_since + STOP_WHEN_STALLED_FOR <= self.now
            }
            _ => true,
        }
    }

    /// §3: a paused route does not consume from a queue, and sends nothing.
    fn pause_stops_the_route(&self, event: Event) -> bool {
        match event {
            _ if !self.process.is_paused => true,
            Event::Source(SourceEvent::Offered { .. }) => !self.deployment.source_is_queue,
            Event::Destination(DestinationEvent::Sent(_)) => false,
            _ => true,
        }
    }

    /// §5: a message overtakes an earlier one of its key only after a refusal by a broker.
    fn keys_keep_their_order(&self, event: Event) -> bool {
        let Event::Destination(DestinationEvent::Arrived(copy)) = event else {
            return true;
        };
        let mut overtakers = self.overtakers(copy).into_iter();
        overtakers.all(|later| self.messages[later].has_passed_refusal)
    }

    /// §5: a sender's messages keep their order across keys, except those of a key that waits.
    fn senders_keep_their_order(&self, event: Event) -> bool {
        let Event::Destination(DestinationEvent::Sent(copy)) = event else {
            return true;
        };
        let message = self.message(copy);
        message.is_at_most_once
            || self.process.keys[message.key].has_waited
            || self.process.newest_sent[message.sender] < Some(copy)
    }

    /// §5: an at-most-once message is spooled only behind an earlier one of its key, or at a shutdown.
    fn live_messages_pass_the_spool(&self, event: Event) -> bool {
        let Event::Store(StorageEvent::Spooled(copy)) = event else {
            return true;
        };
        !self.message(copy).is_at_most_once
            || self.process.is_shutting_down
            || self.copies[copy].follows_key
            || self.process.has_unknown_rows
    }

    /// Every received message is in exactly one counter, and every drop is counted.
    fn counters_are_true(&self, event: Event) -> bool {
        let Event::Operator(OperatorEvent::Counted {
            dropped,
            unaccounted,
        }) = event
        else {
            return true;
        };
        unaccounted == 0 && dropped >= self.process.drops_at_source
    }

    /// §5: at the end, every message that has overtaken a refused one has been sent again,
    /// unless it is at-most-once.
    pub(crate) fn newest_arrives_last(&self) -> Result<(), Violation> {
        self.check_messages(Promise::NewestArrivesLast, |message| {
            !message.must_be_repeated
                || message.is_at_most_once
                || message.may_be_given_up
                || message.was_cancelled_in_flight
        })
    }

    /// §6: eventually, only the messages of the unavailable keys are left.
    pub(crate) fn keys_do_not_wait_for(
        &self,
        is_unavailable: fn(usize) -> bool,
    ) -> Result<(), Violation> {
        self.check_messages(Promise::KeysDoNotWaitForEachOther, |message| {
            is_unavailable(message.key) || message.has_arrived || message.is_removed
        })
    }

    /// Eventually after the last fault, no message is left at the source or in the route.
    pub(crate) fn everything_finishes(&self, backlog: u64) -> Result<(), Violation> {
        let promise = Promise::EverythingFinishes;
        if backlog > 0 {
            let evidence = format!("a backlog of {backlog}");
            return Err(Violation { promise, evidence });
        }
        self.check_messages(promise, |message| message.has_arrived || message.is_removed)
    }

    fn check_messages(
        &self,
        promise: Promise,
        holds: impl Fn(&MessageFacts) -> bool,
    ) -> Result<(), Violation> {
        let Some(number) = self.messages.iter().position(|message| !holds(message)) else {
            return Ok(());
        };
        let evidence = format!("message {number}");
        Err(Violation { promise, evidence })
    }
}
