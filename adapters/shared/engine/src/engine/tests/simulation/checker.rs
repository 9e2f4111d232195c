//! Checks a [history](super::history) against `docs/guides/delivery.md`.
//!
//! The checker has no access to the engine. This file collects facts from the events, and
//! [`promises`] checks each event against the facts before it.
//!
//! Deduplication is opt-in, so a route treats a redelivered copy as a new message, which comes after
//! all that it already holds. The rules for resends and dead letters therefore apply to each copy,
//! even if another copy has arrived or is a dead letter. Order applies to a message's first arrival,
//! because duplicates can arrive later.

mod promises;

use std::collections::BTreeSet;
use std::time::Duration;

use self::promises::POISON_LOSSES;
pub(super) use self::promises::{Promise, Violation};
use super::history::{
    Answer, CopyNo, Deployment, DestinationEvent, Event, KEYS, MessageNo, OperatorEvent, SENDERS,
    Settlement, SourceEvent, StorageEvent,
};

/// How long a destination certainly counts as taking messages after it has taken one.
const ACTIVE_FOR: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
struct MessageFacts {
    key: usize,
    sender: usize,
    is_convertible: bool,
    is_filtered: bool,
    is_at_most_once: bool,
    has_arrived: bool,
    /// Whether a copy was dead-lettered, expired or dropped.
    is_removed: bool,
    /// Whether the route may have given up a copy. If the source or the store misses that, the
    /// message comes back like a replayed dead letter, without a place in the order.
    may_be_given_up: bool,
    was_set_aside: bool,
    /// Whether it was in flight when its consumer ended.
    was_cancelled_in_flight: bool,
    /// Whether it has arrived while the destination refused an earlier copy of its key.
    has_passed_refusal: bool,
    /// Whether an earlier message has arrived for the first time since this one last did.
    must_be_repeated: bool,
}

#[derive(Debug, Default)]
struct CopyFacts {
    message: MessageNo,
    key: usize,
    expires_at: Option<Duration>,
    deliver_by: Option<Duration>,
    /// Whether an earlier copy of its key may have been in the route when it was offered.
    follows_key: bool,
    /// The value of [`Checker::connected_time`] when it was offered.
    offered_at: Duration,
    /// The value of [`Checker::active_time`] when this configuration first sent it.
    first_sent_at: Option<Duration>,
    settlement: Option<Settlement>,
    /// The answer to its latest attempt in this process.
    answer: Option<Answer>,
    /// Whether an earlier copy of its key has been refused during its latest attempt.
    follows_refusal: bool,
    /// Whether an earlier copy of its key has been confirmed since its latest attempt.
    precedes_earlier: bool,
    /// Whether a later copy of its key has been confirmed.
    is_passed: bool,
    /// Whether it has failed again after that.
    is_at_fault: bool,
    uncertain_failures: u32,
    connection_losses: u32,
    /// The value of [`Checker::confirmations`] at its latest connection loss.
    confirmations_at_loss: u64,
    /// Whether another copy was confirmed between its last two connection losses.
    has_lost_again: bool,
    was_confirmed: bool,
    /// Whether its latest attempt was in flight during a shutdown.
    was_in_flight_at_shutdown: bool,
    is_spooled: bool,
    /// Whether the store has failed while it had a row. The route may then not know of that row.
    has_uncertain_row: bool,
    is_dead_letter_requested: bool,
    is_dead_letter_stored: bool,
}

#[derive(Debug, Default)]
struct KeyFacts {
    /// The copies that this process has sent.
    sent: BTreeSet<CopyNo>,
    /// The copies that have failed uncertainly, and are neither confirmed nor at fault.
    undecided: BTreeSet<CopyNo>,
    /// The time of the first uncertain failure since the last confirmation.
    failing_since: Option<Duration>,
    confirmed_at: Option<Duration>,
    lacked_subscriber: bool,
    /// Whether the destination has failed a copy that the route may have to send again.
    has_waited: bool,
}

/// The facts that end with the gateway's process.
#[derive(Debug, Default)]
struct ProcessFacts {
    keys: [KeyFacts; KEYS],
    /// The newest reliable copy of each sender that has been sent.
    newest_sent: [Option<CopyNo>; SENDERS],
    /// Whether a restart or a reload has left rows whose keys the route may not know.
    has_unknown_rows: bool,
    is_paused: bool,
    is_shutting_down: bool,
    is_writing: bool,
    /// Whether an outage has stopped the source since the last progress.
    has_stopped_source: bool,
    /// The copies that the route may have, although their source no longer waits for them.
    detached: BTreeSet<CopyNo>,
    counted_drops: u64,
    drops_at_source: u64,
    drops_in_spool: u64,
    /// The counted drops that were not reported to the source.
    unreported_drops: u64,
}

#[derive(Debug, Default)]
pub(super) struct Checker {
    now: Duration,
    deployment: Deployment,
    messages: Vec<MessageFacts>,
    copies: Vec<CopyFacts>,
    process: ProcessFacts,
    unsettled: BTreeSet<CopyNo>,
    in_flight: BTreeSet<CopyNo>,
    is_cancelled: bool,
    at_most_once_copies: u64,
    confirmations: u64,
    disconnected_at: Option<Duration>,
    store_failed_at: Option<Duration>,
    /// When a message was last confirmed, or an outage last stopped the source.
    stalled_since: Duration,
    /// The most time that can have counted toward a `timeout`.
    connected_time: Duration,
    /// The least time that must have counted toward a `timeout`.
    active_time: Duration,
    active_until: Duration,
}

impl Checker {
    /// Checks the next event of the history.
    pub(super) fn observe(&mut self, at: Duration, event: Event) -> Result<(), Violation> {
        if self.disconnected_at.is_none() {
            self.connected_time += at.saturating_sub(self.now);
            self.active_time += at.min(self.active_until).saturating_sub(self.now);
        }
        self.now = at;
        self.check(event)?;
        match event {
            Event::Source(event) => self.record_source(event),
            Event::Destination(event) => self.record_destination(event),
            Event::Store(event) => self.record_store(event),
            Event::Operator(event) => self.record_operator(event),
        }
        Ok(())
    }

    fn message_mut(&mut self, copy: CopyNo) -> &mut MessageFacts {
        &mut self.messages[self.copies[copy].message]
    }

    fn is_expired(&self, copy: CopyNo) -> bool {
        self.copies[copy]
            .expires_at
            .is_some_and(|at| at <= self.now)
    }

    fn is_overdue(&self, copy: CopyNo) -> bool {
        let deliver_by = self.copies[copy].deliver_by;
        deliver_by.is_some_and(|at| at <= self.now)
    }

    fn message(&self, copy: CopyNo) -> &MessageFacts {
        &self.messages[self.copies[copy].message]
    }

    /// Returns whether the route may have a copy with this key.
    fn may_hold_key(&self, key: usize) -> bool {
        self.copies.iter().enumerate().any(|(copy, facts)| {
            facts.key == key
                && (facts.is_spooled
                    || self.unsettled.contains(&copy)
                    || self.process.detached.contains(&copy)
                    || (self.message(copy).is_at_most_once && !facts.was_confirmed))
        })
    }

    /// Returns whether the route has acknowledged a copy and has yet to deliver it.
    fn depends_on_spool(&self, copy: CopyNo) -> bool {
        let facts = &self.copies[copy];
        facts.settlement == Some(Settlement::Acknowledged)
            && !facts.was_confirmed
            && !facts.is_dead_letter_stored
    }

    /// Returns whether an earlier copy of the key has an uncertain failure that needs evidence.
    fn follows_uncertain_failure(&self, copy: CopyNo) -> bool {
        let key = &self.process.keys[self.copies[copy].key];
        key.undecided.first().is_some_and(|first| *first < copy)
    }

    fn record_source(&mut self, event: SourceEvent) {
        match event {
            SourceEvent::Published {
                key,
                sender,
                is_convertible,
                is_filtered,
                is_at_most_once,
            } => self.messages.push(MessageFacts {
                key,
                sender,
                is_convertible,
                is_filtered,
                is_at_most_once,
                is_removed: is_filtered || is_at_most_once,
                ..MessageFacts::default()
            }),
            SourceEvent::Offered {
                copy,
                message,
                expires_at,
                deliver_by,
            } => {
                let follows_key = self.may_hold_key(self.messages[message].key);
                if self.messages[message].is_at_most_once {
                    self.at_most_once_copies += 1;
                } else {
                    self.unsettled.insert(copy);
                }
                self.messages[message].may_be_given_up |= expires_at.or(deliver_by).is_some();
                self.copies.push(CopyFacts {
                    message,
                    key: self.messages[message].key,
                    expires_at,
                    deliver_by,
                    follows_key,
                    offered_at: self.connected_time,
                    ..CopyFacts::default()
                });
            }
            SourceEvent::Settled(copy, settlement) => self.record_settlement(copy, settlement),
            SourceEvent::AskedToStop => {
                if !self.process.is_paused {
                    self.process.has_stopped_source = true;
                    self.stalled_since = self.now;
                }
            }
            SourceEvent::Cancelled => {
                self.is_cancelled = true;
                for copy in self.in_flight.intersection(&self.unsettled) {
                    self.messages[self.copies[*copy].message].was_cancelled_in_flight = true;
                }
            }
            SourceEvent::Closed => {
                self.is_cancelled = false;
                self.process.detached.append(&mut self.unsettled);
            }
        }
    }

    fn record_settlement(&mut self, copy: CopyNo, settlement: Settlement) {
        self.unsettled.remove(&copy);
        let facts = &mut self.copies[copy];
        facts.settlement = Some(settlement);
        // A route may keep retrying a copy that it has returned, to notice the end of an outage.
        if facts.is_spooled || settlement == Settlement::Returned {
            self.process.detached.insert(copy);
        }
        match settlement {
            Settlement::Acknowledged | Settlement::Returned => return,
            Settlement::Dropped => self.process.drops_at_source += 1,
            Settlement::Expired | Settlement::Rejected(_) => {}
        }
        self.record_given_up(copy);
        self.message_mut(copy).is_removed = true;
    }

    fn record_given_up(&mut self, copy: CopyNo) {
        self.message_mut(copy).may_be_given_up = true;
        let facts = &self.copies[copy];
        if facts.is_at_fault {
            self.process.keys[facts.key].undecided.remove(&copy);
        }
    }

    fn record_destination(&mut self, event: DestinationEvent) {
        match event {
            DestinationEvent::Connected(true) => self.disconnected_at = None,
            DestinationEvent::Connected(false) => self.disconnected_at = Some(self.now),
            DestinationEvent::Sent(copy) => {
                self.in_flight.insert(copy);
                // A key that waits is out of line, and may send a later message as a probe.
                let has_waited = self.process.keys[self.copies[copy].key].has_waited;
                if !self.message(copy).is_at_most_once && !has_waited {
                    let newest = &mut self.process.newest_sent
                        [self.messages[self.copies[copy].message].sender];
                    *newest = Some(copy).max(*newest);
                }
                self.active_until = self.now + ACTIVE_FOR;
                let follows_refusal = self.follows_uncertain_failure(copy);
                let is_at_most_once = self.message(copy).is_at_most_once;
                let facts = &mut self.copies[copy];
                facts.first_sent_at.get_or_insert(self.active_time);
                facts.answer = None;
                facts.follows_refusal = follows_refusal;
                // This is the one duplicate that a shutdown allows. If it is refused, it may be retried.
                if facts.was_in_flight_at_shutdown && is_at_most_once {
                    facts.connection_losses = 0;
                }
                facts.was_in_flight_at_shutdown = self.process.is_shutting_down;
                self.process.keys[facts.key].sent.insert(copy);
            }
            DestinationEvent::SetAside(copy) => self.message_mut(copy).was_set_aside = true,
            DestinationEvent::Arrived(copy) => {
                for later in self.overtakers(copy) {
                    self.messages[later].must_be_repeated = true;
                }
                let follows_refusal = self.copies[copy].follows_refusal;
                let message = self.message_mut(copy);
                message.has_passed_refusal |= follows_refusal;
                message.has_arrived = true;
                message.must_be_repeated = false;
            }
            DestinationEvent::Answered(copy, answer) => self.record_answer(copy, answer),
        }
    }

    /// Returns the later messages of the key that have arrived before this copy's message.
    fn overtakers(&self, copy: CopyNo) -> Vec<MessageNo> {
        let number = self.copies[copy].message;
        let message = &self.messages[number];
        if message.has_arrived || message.may_be_given_up || message.was_set_aside {
            return Vec::new();
        }
        // An at-most-once message cannot return to its source with the earlier ones.
        let is_redelivered = self.copies[..copy]
            .iter()
            .any(|other| other.message == number);
        let has_overtaken = |later: &MessageNo| {
            let later = &self.messages[*later];
            later.key == message.key
                && later.has_arrived
                && !(later.is_at_most_once && is_redelivered)
        };
        (number + 1..self.messages.len())
            .filter(has_overtaken)
            .collect()
    }

    fn record_answer(&mut self, copy: CopyNo, answer: Answer) {
        self.in_flight.remove(&copy);
        let facts = &mut self.copies[copy];
        facts.answer = Some(answer);
        let key = &mut self.process.keys[facts.key];
        key.has_waited |= !matches!(
            answer,
            Answer::Confirmed | Answer::Rejected | Answer::Denied
        );
        match answer {
            Answer::Confirmed => return self.record_confirmation(copy),
            Answer::Rejected | Answer::Denied => return,
            Answer::ConnectionLost => {
                facts.connection_losses += 1;
                facts.has_lost_again = facts.confirmations_at_loss < self.confirmations;
                facts.confirmations_at_loss = self.confirmations;
                if facts.connection_losses >= POISON_LOSSES {
                    key.undecided.insert(copy);
                    facts.is_at_fault = true;
                }
                return;
            }
            Answer::Full => {}
            Answer::NoSubscriber => key.lacked_subscriber = true,
            Answer::Uncertain => {
                facts.is_at_fault = facts.is_passed && facts.uncertain_failures > 0;
                facts.uncertain_failures += 1;
                key.undecided.insert(copy);
                key.failing_since.get_or_insert(self.now);
            }
        }
        for later in key.sent.range(copy + 1..) {
            self.copies[*later].follows_refusal = self.deployment.destination_is_broker;
        }
    }

    fn record_confirmation(&mut self, copy: CopyNo) {
        self.stalled_since = self.now;
        self.confirmations += 1;
        self.process.has_stopped_source = false;
        let facts = &mut self.copies[copy];
        facts.was_confirmed = true;
        facts.precedes_earlier = false;
        facts.is_passed = false;
        let number = facts.key;
        let key = &mut self.process.keys[facts.key];
        key.undecided.remove(&copy);
        key.failing_since = None;
        key.confirmed_at = Some(self.now);
        for earlier in &mut self.copies[..copy] {
            earlier.is_passed |= earlier.key == number;
        }
        for later in key.sent.range(copy + 1..) {
            self.copies[*later].precedes_earlier = true;
        }
    }

    fn record_store(&mut self, event: StorageEvent) {
        match event {
            StorageEvent::Writing(is_writing) => self.process.is_writing = is_writing,
            StorageEvent::Failed => {
                self.store_failed_at = Some(self.now);
                for facts in &mut self.copies {
                    facts.has_uncertain_row |= facts.is_spooled;
                }
            }
            StorageEvent::Spooled(copy) => self.copies[copy].is_spooled = true,
            StorageEvent::Removed(copy) => {
                self.copies[copy].is_spooled = false;
                self.process.detached.remove(&copy);
                if self.depends_on_spool(copy) {
                    self.message_mut(copy).is_removed = true;
                    if !self.is_expired(copy) {
                        self.process.drops_in_spool += 1;
                    }
                }
            }
            StorageEvent::DeadLetterRequested(copy, _) => {
                self.copies[copy].is_dead_letter_requested = true;
                self.record_given_up(copy);
            }
            StorageEvent::DeadLetterStored(copy) => {
                self.copies[copy].is_dead_letter_stored = true;
                self.message_mut(copy).is_removed = true;
                self.process.has_stopped_source = false;
            }
        }
    }

    fn record_operator(&mut self, event: OperatorEvent) {
        match event {
            OperatorEvent::Configured(deployment) => {
                self.deployment = deployment;
                for facts in &mut self.copies {
                    facts.first_sent_at = None;
                }
            }
            OperatorEvent::Paused(is_paused) => self.process.is_paused = is_paused,
            OperatorEvent::Reloaded => self.process.has_unknown_rows = true,
            OperatorEvent::ShuttingDown => {
                self.process.is_shutting_down = true;
                for copy in &self.in_flight {
                    self.copies[*copy].was_in_flight_at_shutdown = true;
                }
            }
            OperatorEvent::Restarted => {
                self.process = ProcessFacts::default();
                for (copy, facts) in self.copies.iter_mut().enumerate() {
                    facts.answer = None;
                    facts.is_dead_letter_requested = false;
                    if facts.is_spooled {
                        self.process.detached.insert(copy);
                        self.process.has_unknown_rows = true;
                    }
                }
            }
            OperatorEvent::Counted { dropped, .. } => {
                let unreported = dropped - self.process.drops_at_source;
                // The metrics do not show which copy was dropped.
                if unreported > self.process.unreported_drops && self.at_most_once_copies == 0 {
                    for copy in &self.process.detached {
                        self.messages[self.copies[*copy].message].may_be_given_up = true;
                    }
                }
                self.process.counted_drops = dropped;
                self.process.unreported_drops = unreported;
            }
        }
    }
}
