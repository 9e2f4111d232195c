//! Decides how a JetStream source continues when a message ends its connections.
//!
//! Two kinds of message do that:
//!
//! - async-nats closes the connection at a message that it cannot parse, such as one whose subject
//!   is not UTF-8. The source reads it from the stream instead, which returns it in JSON.
//! - nats-server closes the connection if one write takes longer than its `write_deadline`, and it
//!   cannot send a message in parts. No client on this line can receive the message, so the source
//!   waits and tries again.
//!
//! async-nats reports neither cause, and on a slow line a large message of the first kind looks
//! like one of the second. JSON makes a message a third larger. The attempts at a message that is
//! cut off therefore alternate between pulling it and reading it from the stream.

use std::time::Duration;

use tokio::time::Instant;
use weida_engine::ConnectionState;
use weida_net::{Disconnect, DisconnectKind};

const CUT_OFF: Disconnect = Disconnect::new(
    DisconnectKind::Lost,
    "waiting for a message that does not cross the line before the connection ends; raise \
     `write_deadline` in the NATS server's configuration",
);

/// The delay before the next attempt doubles between these bounds, to leave the line to others.
const MIN_RETRY_DELAY: Duration = Duration::from_secs(2);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(60);
/// The time that is allowed for a reconnect between two related losses.
const RECONNECT_TIME: Duration = Duration::from_secs(10);

/// The recently lost connections of one source.
#[derive(Debug, Default)]
pub(super) struct ConnectionLosses {
    /// The last two losses outside a long download, the older one first.
    lost_at: [Option<Instant>; 2],
    /// The losses in a long download since the source last got past one.
    cut_offs: u32,
    /// Whether the next attempt after a cut-off reads from the stream.
    is_read_due: bool,
    retry_at: Option<Instant>,
}

impl ConnectionLosses {
    /// Records the end of a connection, and returns the reason to report for it.
    pub(super) fn record(
        &mut self,
        disconnect: Disconnect,
        is_in_long_download: bool,
        now: Instant,
    ) -> Disconnect {
        if disconnect.kind != DisconnectKind::Lost {
            return disconnect;
        }
        if !is_in_long_download {
            self.lost_at = [self.lost_at[1], Some(now)];
            return disconnect;
        }
        self.cut_offs = self.cut_offs.saturating_add(1);
        // Any outage can cut off a message once.
        let Some(retries) = self.cut_offs.checked_sub(2) else {
            return disconnect;
        };
        let delay = MIN_RETRY_DELAY.saturating_mul(2_u32.saturating_pow(retries));
        self.retry_at = Some(now + delay.min(MAX_RETRY_DELAY));
        self.is_read_due = retries.is_multiple_of(2);
        CUT_OFF
    }

    /// Returns the earliest time of the next attempt, while the source waits for a message that is
    /// cut off.
    pub(super) const fn retry_at(&self) -> Option<Instant> {
        self.retry_at
    }

    /// Returns whether the attempt that starts now should read from the stream before it pulls.
    pub(super) fn take_read(&mut self, ack_wait: Duration, now: Instant) -> bool {
        // A server restart does not cause two losses at the interval of redeliveries.
        let window = ack_wait * 2 + RECONNECT_TIME;
        let is_repeated = matches!(
            self.lost_at,
            [Some(first), Some(last)] if last < first + window && now < last + window
        );
        if is_repeated {
            self.lost_at = [None; 2];
        }
        std::mem::take(&mut self.is_read_due) || is_repeated
    }

    /// Records that the message that was cut off has arrived or is gone. Returns whether that
    /// changes the [`state`](Self::state).
    pub(super) const fn end_wait(&mut self) -> bool {
        self.cut_offs = 0;
        self.is_read_due = false;
        self.retry_at.take().is_some()
    }

    /// Returns the state of a source that is connected to `stream`.
    pub(super) fn state(&self, stream: &str) -> ConnectionState {
        if self.retry_at.is_some() {
            CUT_OFF.route_state(format_args!("stream {stream}"))
        } else {
            ConnectionState::Connected
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::reason::LOST;

    const ACK_WAIT: Duration = Duration::from_secs(30);

    #[test]
    fn only_repeated_losses_lead_to_a_read() {
        let mut now = Instant::now();
        let mut losses = ConnectionLosses::default();
        for (seconds, should_read) in [(0, false), (600, false), (30, true), (1, false)] {
            now += Duration::from_secs(seconds);
            assert_eq!(losses.record(LOST, false, now), LOST);
            assert_eq!(losses.take_read(ACK_WAIT, now), should_read);
            assert_eq!(losses.retry_at(), None);
        }
    }

    #[test]
    fn attempts_after_cut_offs_alternate_at_growing_intervals() {
        let now = Instant::now();
        let mut losses = ConnectionLosses::default();
        assert_eq!(losses.record(LOST, true, now), LOST);
        assert_eq!(losses.state("S"), ConnectionState::Connected);
        let reads = [true, false].into_iter().cycle();
        for (seconds, should_read) in [2, 4, 8, 16, 32, 60, 60].into_iter().zip(reads) {
            assert_eq!(losses.record(LOST, true, now), CUT_OFF);
            assert_eq!(losses.retry_at(), Some(now + Duration::from_secs(seconds)));
            assert_eq!(losses.take_read(ACK_WAIT, now), should_read);
        }
        assert!(losses.end_wait());
        assert_eq!(losses.record(LOST, true, now), LOST);
        assert_eq!(losses.state("S"), ConnectionState::Connected);
    }
}
