//! The counters of a route.

use crate::message::outcome::{DropCause, Outcome};
use crate::metrics::{LossCause, LossCounts, RetryCause};

/// A snapshot of a route's counters. Every received message is counted in exactly one other
/// counter:
///
/// ```text
/// received = delivered + filtered + expired + requeued + dropped + dead_lettered
///          + in_flight + queued
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Counters {
    /// Messages that the route admitted, or found in its spool at startup.
    pub received: u64,
    /// The payload bytes of the received messages.
    pub received_bytes: u64,
    /// Messages that the destination accepted.
    pub delivered: u64,
    /// The payload bytes of the delivered messages.
    pub delivered_bytes: u64,
    /// Messages removed by a filter, as an echo or duplicate, or for having no subscriber.
    pub filtered: u64,
    /// Messages whose expiry time passed.
    pub expired: u64,
    /// Messages returned to a source that will redeliver them.
    pub requeued: u64,
    /// Dropped messages, by cause.
    pub dropped: CauseCounts,
    /// The `expired` and the `dropped` messages again, by the cause of their loss.
    pub lost: LossCounts,
    /// Dead-lettered messages, by cause.
    pub dead_lettered: CauseCounts,
    /// Messages handed to the sink that have no outcome yet.
    pub in_flight: u64,
    /// Messages that wait in memory or in the spool.
    pub queued: u64,
    /// The payload bytes of the queued messages.
    pub queued_bytes: u64,
    /// The queued messages that are only in the spool.
    pub spooled: u64,
    /// The payload bytes of the spooled messages.
    pub spooled_bytes: u64,
    /// Attempts with an unknown outcome. A message can have several.
    pub indeterminate: u64,
    /// Resends of a message that may already have arrived.
    pub duplicates_possible: u64,
    /// Messages filtered because their ID was already delivered, or the destination has them.
    pub duplicates_suppressed: u64,
    pub(super) retries: [u64; RetryCause::ALL.len()],
}

impl Counters {
    /// Returns the received messages that no other counter includes. Anything but 0 is a bug.
    #[must_use]
    pub fn difference(&self) -> i64 {
        let accounted = self.finished() + self.in_flight + self.queued;
        self.received.wrapping_sub(accounted).cast_signed()
    }

    /// Returns the number of retries with this cause.
    #[must_use]
    pub const fn retries(&self, cause: RetryCause) -> u64 {
        self.retries[cause as usize]
    }

    fn finished(&self) -> u64 {
        let failed = self.dropped.total() + self.dead_lettered.total();
        self.delivered + self.filtered + self.expired + self.requeued + failed
    }

    pub(super) const fn receive(&mut self, payload_bytes: usize) {
        self.receive_many(1, payload_bytes as u64);
    }

    pub(super) const fn receive_many(&mut self, messages: u64, payload_bytes: u64) {
        self.received += messages;
        self.received_bytes += payload_bytes;
    }

    /// Counts the final outcome of some messages.
    pub(super) fn finish(
        &mut self,
        messages: u64,
        payload_bytes: u64,
        outcome: &Outcome,
        kind: MessageKind,
    ) {
        let cause = match outcome {
            Outcome::Receipt
            | Outcome::Accepted
            | Outcome::Stored
            | Outcome::Processed
            | Outcome::Reply(_)
            | Outcome::Published { copies: 1.., .. } => {
                self.delivered += messages;
                self.delivered_bytes += payload_bytes;
                return;
            }
            Outcome::Filtered | Outcome::Published { dropped: 0, .. } => {
                return self.filtered += messages;
            }
            Outcome::Expired => {
                let cause = match kind {
                    MessageKind::Tick => LossCause::Tick,
                    MessageKind::WithSenderExpiry => LossCause::SenderExpiry,
                    MessageKind::Other => DropCause::Expired.into(),
                };
                self.lost.add(cause, messages);
                return self.expired += messages;
            }
            Outcome::Unavailable | Outcome::Uncertain => return self.requeued += messages,
            Outcome::DeadLettered(cause) => return self.dead_lettered.0[cause.index()] += messages,
            Outcome::Published { .. } => DropCause::QueueFull,
            Outcome::Refused(refusal) => refusal.cause(),
            Outcome::Dropped(cause) => *cause,
            Outcome::Indeterminate => DropCause::AttemptsExhausted,
        };
        self.dropped.0[cause.index()] += messages;
        match kind {
            MessageKind::Tick => self.lost.add(LossCause::Tick, messages),
            MessageKind::WithSenderExpiry | MessageKind::Other => self.lost.add(cause, messages),
        }
    }
}

/// The property of a message that decides whether its loss is expected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum MessageKind {
    Tick,
    /// Its sender's expiry comes before every time limit of the gateway.
    WithSenderExpiry,
    Other,
}

/// Counts by [`DropCause`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct CauseCounts([u64; DropCause::ALL.len()]);

impl CauseCounts {
    /// Returns the count for one cause.
    #[must_use]
    pub const fn of(&self, cause: DropCause) -> u64 {
        self.0[cause.index()]
    }

    /// Returns the sum over all causes.
    #[must_use]
    pub fn total(&self) -> u64 {
        self.0.iter().sum()
    }

    /// Iterates over all causes, including those with a count of 0.
    pub fn iter(&self) -> impl Iterator<Item = (DropCause, u64)> + '_ {
        DropCause::ALL.iter().copied().zip(self.0)
    }
}
