//! The causes for which a part of the gateway gives up a message.

use super::{Counter, MESSAGES_LOST, MetricsScope};
use crate::DropCause;

/// The reason why a message was lost: the `cause` label of [`MESSAGES_LOST`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum LossCause {
    /// It was dropped. [`DropCause::Expired`] stands for every time limit of the gateway.
    Dropped(DropCause),
    /// The expiry that its sender set has passed.
    SenderExpiry,
    /// It was a tick of a timer, which the next one replaces.
    Tick,
    /// It was a dead letter, and made room for a newer one.
    DeadLetterEvicted,
    /// A durable queue or subscription was full, expired or evicted, or could not read it.
    DiscardedByQueue,
    /// It waited in a stored session that expired or was evicted.
    SessionEnded,
    /// It waited for a subscriber that left, or whose session was deleted on purpose.
    SubscriberLeft,
    /// It waited in a socket whose connection ended, and its protocol cannot resend it.
    ConnectionLost,
}

impl LossCause {
    const OTHERS: [Self; 7] = [
        Self::SenderExpiry,
        Self::Tick,
        Self::DeadLetterEvicted,
        Self::DiscardedByQueue,
        Self::SessionEnded,
        Self::SubscriberLeft,
        Self::ConnectionLost,
    ];

    /// Iterates over all causes.
    pub fn all() -> impl Iterator<Item = Self> {
        let dropped = DropCause::ALL.iter().copied().map(Self::Dropped);
        dropped.chain(Self::OTHERS)
    }

    /// Returns the label value.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Dropped(cause) => cause.as_str(),
            Self::SenderExpiry => "sender_expiry",
            Self::Tick => "tick",
            Self::DeadLetterEvicted => "dead_letter_evicted",
            Self::DiscardedByQueue => "discarded_by_queue",
            Self::SessionEnded => "session_ended",
            Self::SubscriberLeft => "subscriber_left",
            Self::ConnectionLost => "connection_lost",
        }
    }

    /// Returns whether such a loss is part of normal operation, and raises no alarm.
    #[must_use]
    pub const fn is_expected(self) -> bool {
        match self {
            Self::Dropped(cause) => {
                matches!(cause, DropCause::NoSubscriber | DropCause::Qos0Disconnected)
            }
            Self::SenderExpiry | Self::Tick | Self::SubscriberLeft => true,
            Self::DeadLetterEvicted
            | Self::DiscardedByQueue
            | Self::SessionEnded
            | Self::ConnectionLost => false,
        }
    }

    fn index(self) -> usize {
        if let Self::Dropped(cause) = self {
            return cause.index();
        }
        let position = Self::OTHERS.iter().position(|other| *other == self);
        DropCause::ALL.len() + position.expect("`OTHERS` lists every other cause")
    }
}

impl From<DropCause> for LossCause {
    fn from(cause: DropCause) -> Self {
        Self::Dropped(cause)
    }
}

/// Counts by [`LossCause`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct LossCounts([u64; DropCause::ALL.len() + LossCause::OTHERS.len()]);

impl LossCounts {
    /// Counts lost messages.
    pub fn add(&mut self, cause: impl Into<LossCause>, messages: u64) {
        self.0[cause.into().index()] += messages;
    }

    /// Returns the count for one cause.
    #[must_use]
    pub fn of(&self, cause: impl Into<LossCause>) -> u64 {
        self.0[cause.into().index()]
    }

    /// Returns the sum over all causes.
    #[must_use]
    pub fn total(&self) -> u64 {
        self.0.iter().sum()
    }

    /// Returns the increase since the `earlier` counts.
    #[must_use]
    pub fn since(&self, earlier: &Self) -> Self {
        Self(std::array::from_fn(|index| {
            self.0[index].saturating_sub(earlier.0[index])
        }))
    }

    /// Iterates over the causes that have occurred.
    pub fn iter(&self) -> impl Iterator<Item = (LossCause, u64)> + use<> {
        LossCause::all().zip(self.0).filter(|(_, count)| *count > 0)
    }
}

impl MetricsScope {
    /// Returns the counter of the messages that this scope's listener, broker or queue loses for
    /// `cause`. The gateway adds it to its total and its chart, and raises the alarm.
    ///
    /// Do not count a routed message that no subscriber received. Its route counts that loss.
    pub fn loss_counter(&self, cause: impl Into<LossCause>) -> Counter {
        let scope = self.with_label("cause", cause.into().as_str());
        scope.counter(&MESSAGES_LOST)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    #[test]
    fn each_cause_has_its_own_label_and_count() {
        let mut counts = LossCounts::default();
        let expected = Vec::from_iter(LossCause::all().zip(1..));
        for &(cause, messages) in &expected {
            counts.add(cause, messages);
        }
        assert_eq!(Vec::from_iter(counts.iter()), expected);
        let labels = HashSet::<_>::from_iter(LossCause::all().map(LossCause::as_str));
        assert_eq!(labels.len(), expected.len());
    }
}
