//! Preserves stream order when a consumer has unacknowledged messages that this process never
//! received or lost in a restart. These are called missing messages.
//!
//! After a crash, a lost connection or a change of the consumer's leader, the server would send new
//! messages at once and the missing ones only after `ack_wait`. During a recovery the source buffers
//! what it receives, and passes it to the route in stream order once nothing is missing. Another
//! client may hold the missing messages. The recovery therefore also ends if they do not arrive
//! although `ack_wait` has passed.

#[cfg(test)]
mod simulation;

use std::time::Duration;

use tokio::time::Instant;

use super::PendingAcks;

/// Maximum number of messages buffered in addition to the route's `max_in_flight`.
const MAX_BUFFERED: u32 = 8192;
/// Added to `ack_wait` to allow for the imprecision of the server's timer.
const MARGIN: Duration = Duration::from_millis(500);
/// Number of check intervals after `ack_wait` without a redelivery before the recovery is
/// abandoned. Only intervals in which the source pulled count, because the connection or this
/// process can stall.
const QUIET_INTERVALS: u32 = 3;
/// The consumer's state is checked after an interval that doubles between these bounds.
const MIN_INTERVAL: Duration = Duration::from_millis(20);
const MAX_INTERVAL: Duration = Duration::from_millis(750);

/// The position and counters of a consumer, as the server reports them.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct ConsumerState {
    /// The stream sequence up to which everything is acknowledged.
    pub(crate) ack_floor: u64,
    pub(crate) last_stream_seq: u64,
    pub(crate) last_consumer_seq: u64,
    pub(crate) ack_pending: u64,
    /// The messages that the consumer has not sent yet.
    pub(crate) undelivered: u64,
    pub(crate) redelivered: u64,
    pub(crate) waiting_pulls: u64,
    /// When the consumer was created, in nanoseconds since the Unix epoch.
    pub(crate) created: Option<u64>,
}

impl ConsumerState {
    /// Returns how many of the consumer's unacknowledged messages the source does not hold.
    pub(crate) fn missing(&self, pending: &PendingAcks) -> u64 {
        let range = self.ack_floor.saturating_add(1)..=self.last_stream_seq;
        let held = pending
            .unacked()
            .filter(|message| range.contains(&message.stream_seq));
        self.ack_pending.saturating_sub(held.count() as u64)
    }
}

/// The state of waiting for the missing messages of one consumer.
#[derive(Debug)]
pub(crate) struct Recovery {
    pub(crate) missing: u32,
    /// The highest sequence that may be missing.
    pub(crate) max_missing_seq: u64,
    /// When the server will have queued all missing messages for redelivery.
    expired_at: Instant,
    /// A new message has arrived, so the server had nothing to redeliver.
    received_new_message: bool,
    /// Whether the source has sent a pull request in this interval, after `expired_at`.
    has_pulled: bool,
    quiet_intervals: u32,
    interval: Duration,
    pub(crate) check_at: Instant,
}

impl Recovery {
    /// Starts a recovery if the consumer awaits acknowledgements for messages that are not held.
    pub(crate) fn start(
        state: &ConsumerState,
        pending: &PendingAcks,
        ack_wait: Duration,
        now: Instant,
    ) -> Option<Self> {
        let missing = state.missing(pending);
        (missing > 0).then(|| Self {
            missing: u32::try_from(missing).unwrap_or(u32::MAX),
            max_missing_seq: state.last_stream_seq,
            expired_at: now + ack_wait + MARGIN,
            received_new_message: false,
            has_pulled: false,
            quiet_intervals: 0,
            interval: MIN_INTERVAL,
            check_at: now + MIN_INTERVAL,
        })
    }

    /// Records a delivery. `is_new` is the result of [`PendingAcks::insert`].
    pub(crate) const fn on_message(&mut self, seq: u64, is_new: bool) {
        if is_new && seq > self.max_missing_seq {
            self.received_new_message = true;
        } else {
            self.quiet_intervals = 0;
        }
    }

    /// Returns how many messages to pull now. Do not call it while the route is suspended.
    pub(crate) fn pull_count(
        &mut self,
        pending: &PendingAcks,
        in_flight: u32,
        now: Instant,
    ) -> u32 {
        if self.received_new_message {
            return 0;
        }
        self.has_pulled |= now >= self.expired_at;
        // Buffered messages do not count against the capacity for the missing ones.
        self.missing
            .min(pending.capacity(in_flight.saturating_add(MAX_BUFFERED)))
    }

    /// Returns whether the recovery has finished, and schedules the next check if not.
    pub(crate) fn check(
        &mut self,
        state: &ConsumerState,
        pending: &PendingAcks,
        now: Instant,
    ) -> bool {
        self.interval = MAX_INTERVAL.min(self.interval * 2);
        if now < self.expired_at {
            self.check_at = self.expired_at.min(now + self.interval);
        } else {
            self.check_at = now + MAX_INTERVAL;
            if self.has_pulled {
                self.quiet_intervals += 1;
            }
            self.has_pulled = false;
            self.received_new_message = false;
        }
        state.missing(pending) == 0
            || state.ack_floor >= self.max_missing_seq
            || self.quiet_intervals >= QUIET_INTERVALS
    }

    /// Returns whether the recovery has lasted long enough to show in the route's status.
    pub(crate) fn is_slow(&self) -> bool {
        self.interval == MAX_INTERVAL
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recovery_ends_if_another_client_has_the_messages() {
        let ack_wait = Duration::from_secs(30);
        let pending = PendingAcks::default();
        let start = Instant::now();
        let state = |ack_floor| ConsumerState {
            ack_floor,
            ack_pending: 3,
            last_stream_seq: 10,
            ..ConsumerState::default()
        };
        let mut recovery = Recovery::start(&state(7), &pending, ack_wait, start).unwrap();
        assert!(
            recovery.check(&state(10), &pending, start),
            "the other client has acknowledged the messages"
        );
        let mut now = start;
        let mut pulls = 0;
        while !recovery.check(&state(7), &pending, now) {
            if recovery.pull_count(&pending, 5, now) > 0 {
                pulls += 1;
                recovery.on_message(10 + u64::from(pulls), true);
            }
            now = recovery.check_at;
            assert!(now < start + ack_wait + Duration::from_secs(3));
        }
        assert!(now > start + ack_wait);
        assert_eq!(pulls, 1 + QUIET_INTERVALS);
    }
}
