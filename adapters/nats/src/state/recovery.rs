//! Keeps a stream's order when its consumer has unacknowledged messages that this process lacks.
//!
//! After a kill or a lost connection, the server would send new messages at once and the missing
//! ones only after `ack_wait`. During a recovery the source buffers what it receives, and passes it
//! on in stream order once nothing is missing or the missing messages' `ack_wait` has passed.

use std::time::Duration;

use tokio::time::Instant;

/// The most missing messages that are buffered in addition to the route's `in_flight`.
const MAX_MISSING: u32 = 4096;
/// Allows for the server's timer.
const MARGIN: Duration = Duration::from_millis(500);
/// The time for expired messages to arrive. Each one that does restarts it.
const GRACE: Duration = Duration::from_secs(1);
/// The consumer's state is checked after an interval that doubles between these bounds.
const MIN_INTERVAL: Duration = Duration::from_millis(20);
const MAX_INTERVAL: Duration = Duration::from_secs(1);

/// The position and counters of a consumer, as the server reports them.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct ConsumerState {
    /// The stream sequence up to which everything is acknowledged.
    pub(crate) ack_floor: u64,
    pub(crate) last_stream_seq: u64,
    pub(crate) last_consumer_seq: u64,
    pub(crate) ack_pending: u64,
    pub(crate) redelivered: u64,
    pub(crate) waiting_pulls: u64,
}

/// The wait for the missing messages of one consumer.
#[derive(Debug)]
pub(crate) struct Recovery {
    pub(crate) missing: u32,
    /// The highest sequence that may be missing.
    last: u64,
    /// When the server will have queued all missing messages for redelivery.
    expired_at: Instant,
    ends_at: Instant,
    /// A new message has arrived, so the server has nothing to redeliver before `expired_at`.
    saw_new: bool,
    interval: Duration,
    pub(crate) check_at: Instant,
}

impl Recovery {
    /// Starts a recovery if the consumer awaits more acknowledgements than the `held` ones.
    pub(crate) fn start(
        state: &ConsumerState,
        held: u64,
        ack_wait: Duration,
        now: Instant,
    ) -> Option<Self> {
        let missing = state
            .ack_pending
            .checked_sub(held)
            .filter(|count| *count > 0)?;
        let expired_at = now + ack_wait + MARGIN;
        Some(Self {
            missing: u32::try_from(missing).unwrap_or(u32::MAX),
            last: state.last_stream_seq,
            expired_at,
            ends_at: expired_at + GRACE,
            saw_new: false,
            interval: MIN_INTERVAL,
            check_at: now + MIN_INTERVAL,
        })
    }

    /// Records a message that was not held before.
    pub(crate) fn on_message(&mut self, seq: u64, now: Instant) {
        match seq > self.last {
            true => self.saw_new = true,
            false => self.ends_at = self.ends_at.max(now + GRACE),
        }
    }

    /// Returns how many messages the source may hold, given the route's limit.
    pub(crate) fn limit(&self, in_flight: u32, now: Instant) -> u32 {
        let missing = self.missing.min(MAX_MISSING);
        if now >= self.expired_at {
            // New messages may have taken the room that was meant for the missing ones.
            in_flight.saturating_add(2 * missing)
        } else if self.saw_new {
            0
        } else {
            in_flight.saturating_add(missing)
        }
    }

    /// Returns whether the recovery is over, and schedules the next check if not.
    pub(crate) fn check(&mut self, state: &ConsumerState, held: u64, now: Instant) -> bool {
        self.interval = MAX_INTERVAL.min(self.interval * 2);
        self.check_at = now + self.interval;
        if now < self.expired_at {
            self.check_at = self.check_at.min(self.expired_at);
        }
        state.ack_pending <= held || state.ack_floor >= self.last || self.ends_at <= now
    }

    /// Returns whether the recovery has lasted long enough to show in the route's status.
    pub(crate) fn is_slow(&self) -> bool {
        self.interval == MAX_INTERVAL
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ACK_WAIT: Duration = Duration::from_secs(30);

    fn state(ack_floor: u64, ack_pending: u64) -> ConsumerState {
        ConsumerState {
            ack_floor,
            ack_pending,
            last_stream_seq: 10,
            ..ConsumerState::default()
        }
    }

    #[test]
    fn recovery_ends_when_nothing_is_missing() {
        let now = Instant::now();
        assert!(Recovery::start(&state(7, 3), 3, ACK_WAIT, now).is_none());
        let mut recovery = Recovery::start(&state(7, 3), 1, ACK_WAIT, now).unwrap();
        assert!(!recovery.check(&state(7, 5), 4, now));
        assert!(recovery.check(&state(7, 5), 5, now), "redelivered");
        assert!(
            recovery.check(&state(10, 9), 0, now),
            "acknowledged by another client"
        );
    }

    #[test]
    fn new_message_stops_pulling_until_the_missing_ones_expire() {
        let now = Instant::now();
        let mut recovery = Recovery::start(&state(7, 3), 0, ACK_WAIT, now).unwrap();
        recovery.on_message(10, now);
        assert_eq!(recovery.limit(5, now), 8);
        recovery.on_message(11, now);
        assert_eq!(recovery.limit(5, now + ACK_WAIT), 0);
        let expired = now + ACK_WAIT + MARGIN;
        assert_eq!(recovery.limit(5, expired), 8 + 3, "room beside 8 new ones");
        assert!(!recovery.check(&state(7, 4), 2, expired));
        assert!(
            recovery.check(&state(7, 4), 2, expired + GRACE),
            "another client holds them"
        );
    }
}
