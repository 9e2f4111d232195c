//! The state of an ordering key, which decides how its messages are sent.
//!
//! ```text
//!             a delivery fails              nothing is in flight
//! Sending ---------------------> Settling ------------------------> Waiting
//!    ^                              |     <------------------------    |
//!    |                   no backoff |         the retry fails          | the retry ends
//!    |                              v                                  v
//!    '------------------------- Reordering <---------------------- Recovering
//!        the order is restored                 the period ends
//! ```
//!
//! A key passes through `Recovering` and `Reordering` at once if it has no reason to stay. A
//! failure there leads to `Settling` too.

use std::time::Duration;

use tokio::time::Instant;

use super::Entry;
use super::evidence::Probes;
use super::history::{Failures, UnconfirmedAttempt};
use crate::message::outcome::Reason;
use crate::metrics::{RetryCause, RouteState};

/// The state of an ordering key. Only a key that is `Sending` adds to its messages in flight.
#[derive(Debug, Default)]
pub(super) enum KeyState {
    /// Messages are pipelined.
    #[default]
    Sending,
    /// The messages in flight have to finish, because any of them may fail and must then be resent
    /// first. The wait, if any, follows.
    Settling(Option<Wait>),
    /// The first message is retried alone after each backoff.
    Waiting(Wait),
    /// The destination was just full. It may refuse one message and accept the next, so they are
    /// sent one at a time.
    Recovering { until: Instant },
    /// A message was accepted ahead of earlier ones, which are sent one at a time. See
    /// [`order`](super::order).
    Reordering,
}

/// The reason why a key waits, and its backoff.
#[derive(Debug)]
pub(super) struct Wait {
    pub(super) cause: WaitCause,
    /// The destination's last answer, for the route's status.
    pub(super) reason: Reason,
    pub(super) since: Instant,
    /// The serial number of the route's first delivery after `since`.
    pub(super) first_serial: u64,
    pub(super) failures: u32,
    pub(super) failed_at: Instant,
    /// The end of the backoff.
    pub(super) until: Instant,
    /// The end of [`KeyState::Recovering`], if that state follows.
    pub(super) recovery_end: Option<Instant>,
    /// Whether the destination had consumers for other keys when the last attempt failed.
    pub(super) others_had_consumers: bool,
    /// The message that is sent next, ahead of the first and regardless of the backoff. See
    /// [`evidence`](super::evidence).
    pub(super) probe: Option<u64>,
    /// Set if a later message is sent as a probe during each round of the backoff.
    pub(super) trial: Option<Trial>,
    /// Whether the key's messages may be blocking other keys. See
    /// [`head_of_line`](super::head_of_line).
    pub(super) blocks_others: bool,
    /// Set if the first message is only on disk between its retries, because many keys wait.
    pub(super) unloaded: Option<Attempts>,
}

/// One round of the search for evidence against a message that ends connections.
#[derive(Debug, Clone, Copy)]
pub(super) struct Trial {
    /// The sequence number of that message.
    pub(super) suspect: u64,
    pub(super) probes: Probes,
    /// Whether the probe of this round has failed.
    pub(super) has_failed: bool,
}

/// What the route knows of a message's attempts, and its row does not.
#[derive(Debug, Clone, Copy)]
pub(super) struct Attempts {
    pub(super) seq: u64,
    count: u32,
    failures: Failures,
    unconfirmed: UnconfirmedAttempt,
    clock: Duration,
}

impl Attempts {
    pub(super) fn of(entry: &Entry) -> Self {
        Self {
            seq: entry.seq,
            count: entry.attempts,
            failures: entry.failures.max(Failures::Retried),
            // `unload` counts the possible duplicate.
            unconfirmed: entry.unconfirmed.after_resend(),
            clock: entry.clock,
        }
    }

    pub(super) const fn restore(self, entry: &mut Entry) {
        entry.attempts = self.count;
        entry.failures = self.failures;
        entry.unconfirmed = self.unconfirmed;
        entry.clock = self.clock;
    }
}

impl Wait {
    pub(super) fn has_lasted(&self, time: Duration, now: Instant) -> bool {
        self.since + time <= now
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum WaitCause {
    Unavailable,
    /// The key's queue is full. Other keys may have other queues.
    QueueFull,
    NoSubscriber,
    ConnectionLost,
    /// The first message ends every connection. Only a success of another one ends this wait early.
    Suspect,
    /// See [`evidence`](super::evidence).
    Uncertain,
}

impl WaitCause {
    /// Returns the state that the route reports during the wait.
    pub(super) fn route_state(self) -> RouteState {
        if matches!(self, Self::ConnectionLost | Self::Suspect) {
            RouteState::Retrying
        } else {
            RouteState::Blocked
        }
    }

    /// Returns the cause under which a retry is counted.
    pub(super) fn retry_cause(self) -> RetryCause {
        if matches!(self, Self::ConnectionLost | Self::Suspect) {
            RetryCause::Disconnected
        } else {
            RetryCause::Refused
        }
    }
}

impl KeyState {
    pub(super) const fn wait(&self) -> Option<&Wait> {
        match self {
            Self::Settling(wait) => wait.as_ref(),
            Self::Waiting(wait) => Some(wait),
            Self::Sending | Self::Recovering { .. } | Self::Reordering => None,
        }
    }

    pub(super) const fn wait_mut(&mut self) -> Option<&mut Wait> {
        match self {
            Self::Settling(wait) => wait.as_mut(),
            Self::Waiting(wait) => Some(wait),
            Self::Sending | Self::Recovering { .. } | Self::Reordering => None,
        }
    }

    /// Returns when the backoff or the recovery ends.
    pub(super) const fn deadline(&self) -> Option<Instant> {
        match self {
            Self::Settling(Some(wait)) | Self::Waiting(wait) => Some(wait.until),
            Self::Recovering { until } => Some(*until),
            Self::Sending | Self::Settling(None) | Self::Reordering => None,
        }
    }

    /// Stops sending until the messages in flight have finished.
    pub(super) fn settle(&mut self) {
        *self = match std::mem::take(self) {
            Self::Sending | Self::Reordering => Self::Settling(None),
            Self::Waiting(wait) => Self::Settling(Some(wait)),
            // A key that is recovering already sends one message at a time.
            state @ (Self::Settling(_) | Self::Recovering { .. }) => state,
        };
    }

    /// Starts a wait, or the next round of the current one.
    pub(super) fn start_wait(&mut self, mut wait: Wait) {
        match self {
            Self::Settling(Some(previous)) | Self::Waiting(previous) => {
                wait.since = previous.since;
                wait.first_serial = previous.first_serial;
                wait.blocks_others = previous.blocks_others;
                wait.unloaded = previous.unloaded;
                if let Some((trial, previous)) = wait.trial.as_mut().zip(previous.trial) {
                    trial.probes = previous.probes;
                }
                wait.recovery_end = wait.recovery_end.or(previous.recovery_end);
            }
            Self::Recovering { until } => wait.recovery_end = wait.recovery_end.or(Some(*until)),
            Self::Sending | Self::Settling(None) | Self::Reordering => {}
        }
        *self = Self::Settling(Some(wait));
    }

    /// Ends the wait. A key that is settling keeps it, because its outcomes belong to messages that
    /// were sent before the failure.
    pub(super) fn end_wait(&mut self) {
        if matches!(self, Self::Waiting(_)) {
            self.clear_wait();
        }
    }

    /// Ends the wait in any state, because no message is left to retry.
    pub(super) fn clear_wait(&mut self) {
        if let Some(wait) = self.wait() {
            *self = match wait.recovery_end {
                Some(until) => Self::Recovering { until },
                None => Self::Reordering,
            };
        }
    }

    /// Ends or cancels the recovery, which belongs to the previous connection.
    pub(super) fn skip_recovery(&mut self) {
        match self {
            Self::Settling(Some(wait)) | Self::Waiting(wait) => wait.recovery_end = None,
            Self::Recovering { .. } => *self = Self::Reordering,
            Self::Sending | Self::Settling(None) | Self::Reordering => {}
        }
    }

    /// Leaves a state whose condition has ended.
    pub(super) fn advance(&mut self, in_flight: usize, is_overtaken: bool, now: Instant) {
        *self = match std::mem::take(self) {
            Self::Settling(wait) if in_flight > 0 => Self::Settling(wait),
            Self::Settling(Some(wait)) | Self::Waiting(wait) => Self::Waiting(wait),
            Self::Recovering { until } if now < until => Self::Recovering { until },
            Self::Settling(None) | Self::Recovering { .. } | Self::Reordering | Self::Sending => {
                if is_overtaken {
                    Self::Reordering
                } else {
                    Self::Sending
                }
            }
        };
    }
}
