//! Checks what the destinations see against the table of guarantees in
//! `docs/internals/architecture.md`. It has no access to the gateway.

use std::fmt;
use std::time::Duration;

use tokio::time::Instant;
use weida_engine::engine::{Lifetime, PlanKind, Unroutable};
use weida_engine::{DeliveryPlan, DropCause, Guarantee, Keeps};

/// The most readers of a path.
pub(super) const MAX_READERS: usize = 3;
/// The time within which a route that spills has written a message that only it has.
const SPOOLED_WITHIN: Duration = Duration::from_secs(3);
const SHORT_LIFETIME: Duration = Duration::from_secs(60);
const POISON_LOSSES: u32 = 4;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Promise {
    NothingIsLost,
    NoResend,
    TopicsKeepTheirOrder,
    NothingIsSentLate,
    DeadLettersHaveCauses,
    ReadersAreIndependent,
    BacklogStaysAtSource,
    EverythingFinishes,
}

/// A broken promise.
#[derive(Debug)]
pub(super) struct Violation {
    pub(super) promise: Promise,
    pub(super) evidence: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} is broken by {}", self.promise, self.evidence)
    }
}

/// How a source treats a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Sender {
    /// It sends the message again until that is acknowledged.
    Redelivers,
    /// It forgets the message, as a ZeroMQ socket does.
    Forgets,
    /// It publishes at QoS 0.
    AcceptsLoss,
}

/// The answer of a destination.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Answer {
    Confirmed,
    Rejected,
    NoSubscriber,
    /// The connection has ended.
    Lost {
        has_arrived: bool,
    },
}

/// What has happened to a message at one destination.
#[derive(Debug, Default, Clone, Copy)]
struct Leg {
    /// The attempts that may have arrived.
    attempts: u32,
    arrivals: u32,
    losses: u32,
    lacked_subscriber: bool,
    is_dead_letter: bool,
}

#[derive(Debug)]
pub(super) struct Message {
    /// The index of its source.
    source: usize,
    pub(super) topic: usize,
    pub(super) sender: Sender,
    pub(super) is_malformed: bool,
    offered_at: Option<Instant>,
    /// The redeliveries, restarts and edits of its writer, each of which may cause one more copy.
    repeats: u32,
    /// Whether the gateway crashed while it may have had the only copy in memory.
    was_in_crash: bool,
    /// Whether the plan of the readers has changed since it was offered.
    was_replanned: bool,
    legs: [Leg; MAX_READERS],
}

#[derive(Debug)]
pub(super) struct Oracle {
    kind: PlanKind,
    /// Whether nothing fails, so that every message has to arrive exactly once.
    is_calm: bool,
    pub(super) messages: Vec<Message>,
}

/// Returns whether a reader's filter matches a topic. No reader matches the last one.
pub(super) const fn matches(reader: usize, topic: usize) -> bool {
    topic < 2 || (topic == 2 && reader != 1)
}

impl Oracle {
    pub(super) const fn new(kind: PlanKind, is_calm: bool) -> Self {
        Self {
            kind,
            is_calm,
            messages: Vec::new(),
        }
    }

    fn guarantee(&self, message: &Message) -> Guarantee {
        let (guarantee, keeps) = match self.kind.plan {
            DeliveryPlan::AtLeastOnce(keeps) => (Guarantee::AtLeastOnce, keeps),
            DeliveryPlan::UntilSent(keeps) => (Guarantee::UntilSent, keeps),
            DeliveryPlan::AtMostOnce => (Guarantee::AtMostOnce, Keeps::Acknowledged),
        };
        if message.sender == Sender::AcceptsLoss && keeps == Keeps::Acknowledged {
            Guarantee::BestEffort
        } else {
            guarantee
        }
    }

    fn require(&self, holds: bool, promise: Promise, number: usize) -> Result<(), Violation> {
        if holds {
            return Ok(());
        }
        let evidence = format!("message {number}: {:?}", self.messages[number]);
        Err(Violation { promise, evidence })
    }

    pub(super) fn published(
        &mut self,
        source: usize,
        topic: usize,
        sender: Sender,
        is_malformed: bool,
    ) {
        self.messages.push(Message {
            source,
            topic,
            sender,
            is_malformed,
            offered_at: None,
            repeats: 0,
            was_in_crash: false,
            was_replanned: false,
            legs: Default::default(),
        });
    }

    pub(super) fn offered(&mut self, number: usize) {
        let message = &mut self.messages[number];
        if message.offered_at.replace(Instant::now()).is_some() {
            message.repeats += 1;
        }
    }

    pub(super) fn writer_edited(&mut self) {
        let messages = self.messages.iter_mut();
        for message in messages.filter(|message| message.offered_at.is_some()) {
            message.repeats += 1;
        }
    }

    pub(super) fn reader_replanned(&mut self) {
        for message in &mut self.messages {
            message.was_replanned |= message.offered_at.is_some();
        }
    }

    pub(super) fn crashed(&mut self) {
        self.writer_edited();
        let is_spooled = |at| self.kind.spool.takes_late() && at + SPOOLED_WITHIN <= Instant::now();
        for message in &mut self.messages {
            let is_in_memory = message.offered_at.is_some_and(|at| !is_spooled(at));
            message.was_in_crash |= is_in_memory && message.sender != Sender::Redelivers;
        }
    }

    pub(super) fn sent(&self, reader: usize, number: usize) -> Result<(), Violation> {
        let message = &self.messages[number];
        let guarantee = self.guarantee(message);
        let resends = match guarantee {
            _ if self.is_calm => 0,
            Guarantee::AtLeastOnce => u32::MAX,
            Guarantee::UntilSent => message.repeats,
            Guarantee::AtMostOnce | Guarantee::BestEffort | Guarantee::Request => 0,
        };
        let attempts = message.legs[reader].attempts;
        self.require(attempts <= resends, Promise::NoResend, number)?;
        let lifetime = match self.kind.lifetime {
            Lifetime::Timeout(timeout) => timeout,
            Lifetime::ShortUnless(_) if guarantee == Guarantee::BestEffort => SHORT_LIFETIME,
            Lifetime::ShortUnless(_) | Lifetime::Unlimited => Duration::MAX,
        };
        let is_in_time = message
            .offered_at
            .is_some_and(|at| at.elapsed() <= lifetime);
        self.require(is_in_time, Promise::NothingIsSentLate, number)
    }

    pub(super) fn answered(
        &mut self,
        reader: usize,
        number: usize,
        answer: Answer,
    ) -> Result<(), Violation> {
        let leg = &mut self.messages[number].legs[reader];
        match answer {
            Answer::Rejected => return Ok(()),
            Answer::NoSubscriber => {
                leg.lacked_subscriber = true;
                return Ok(());
            }
            Answer::Confirmed => leg.attempts += 1,
            Answer::Lost { has_arrived } => {
                leg.attempts += 1;
                leg.losses += 1;
                if !has_arrived {
                    return Ok(());
                }
            }
        }
        leg.arrivals += 1;
        let leg = *leg;
        // A message that the route has given up may come back from its source, out of order.
        let message = &self.messages[number];
        let may_have_been_given_up = leg.lacked_subscriber
            || leg.losses >= POISON_LOSSES
            || (leg.losses > 0 && self.guarantee(message) != Guarantee::AtLeastOnce)
            || matches!(self.kind.lifetime, Lifetime::Timeout(_));
        let has_overtaken = |later: &Message| {
            later.topic == message.topic
                && later.source == message.source
                && later.sender == message.sender
                && later.legs[reader].arrivals > 0
        };
        let is_in_order = !self.messages[number + 1..].iter().any(has_overtaken);
        // A reader that has become at-most-once lets new messages pass its backlog.
        let may_be_passed = message.was_replanned && message.sender == Sender::AcceptsLoss;
        let holds = leg.arrivals > 1 || may_be_passed || may_have_been_given_up || is_in_order;
        self.require(holds, Promise::TopicsKeepTheirOrder, number)
    }

    /// Records a dead letter of a reader, or with `None` of the writer.
    pub(super) fn dead_letter(
        &mut self,
        reader: Option<usize>,
        number: usize,
        cause: DropCause,
    ) -> Result<(), Violation> {
        let message = &self.messages[number];
        let leg = reader
            .map(|reader| message.legs[reader])
            .unwrap_or_default();
        let has_cause = match cause {
            _ if self.guarantee(message) == Guarantee::BestEffort => false,
            DropCause::RefusedByDestination => message.is_malformed,
            DropCause::Expired => matches!(self.kind.lifetime, Lifetime::Timeout(_)),
            DropCause::AttemptsExhausted => leg.losses >= POISON_LOSSES,
            DropCause::Unroutable => {
                leg.lacked_subscriber && self.kind.on_unroutable == Unroutable::DeadLetter
            }
            _ => false,
        };
        for (index, leg) in self.messages[number].legs.iter_mut().enumerate() {
            leg.is_dead_letter |= reader.is_none_or(|reader| reader == index);
        }
        self.require(has_cause, Promise::DeadLettersHaveCauses, number)
    }

    /// Checks that a reader has finished every message that it has to.
    pub(super) fn is_served(&self, reader: usize, promise: Promise) -> Result<(), Violation> {
        let filters = matches!(
            self.kind.on_unroutable,
            Unroutable::Filter | Unroutable::Drop
        );
        for (number, message) in self.messages.iter().enumerate() {
            let leg = message.legs[reader];
            let is_done = match self.guarantee(message) {
                _ if self.is_calm && !message.is_malformed => leg.arrivals == 1,
                Guarantee::AtLeastOnce => leg.arrivals > 0,
                Guarantee::UntilSent => leg.attempts > 0,
                Guarantee::AtMostOnce | Guarantee::BestEffort | Guarantee::Request => true,
            };
            let is_excused = !matches(reader, message.topic)
                || leg.is_dead_letter
                || message.was_in_crash
                || (filters && leg.lacked_subscriber);
            self.require(is_done || is_excused, promise, number)?;
        }
        Ok(())
    }
}
