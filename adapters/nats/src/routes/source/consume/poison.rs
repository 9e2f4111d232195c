//! Handles stream messages with malformed headers.
//!
//! async-nats closes the connection when it receives such a message, and every redelivery would
//! close it again. After repeated disconnects, the pending messages are therefore fetched through
//! the JSON API, which is not affected by malformed headers, and then processed like any other.

use std::time::Duration;

use tokio::time::Instant;
use tracing::{debug, warn};

use crate::client::{BoundConsumer, IncomingMessage, JetStreamApi, consumer_state, get_message};

/// Maximum number of messages to inspect, with one request each.
const MAX_INSPECTED: u64 = 512;

/// Detects disconnects that repeat at the interval of redeliveries.
#[derive(Debug, Default)]
pub(crate) struct PoisonDetector {
    lost_at: Option<Instant>,
    interval: Option<Duration>,
}

impl PoisonDetector {
    /// Records a lost connection.
    pub(crate) fn on_connection_lost(&mut self, now: Instant) {
        self.interval = self
            .lost_at
            .map(|before| now.saturating_duration_since(before));
        self.lost_at = Some(now);
    }

    /// Returns whether two recent disconnects were within a redelivery interval of each other,
    /// which a server restart does not cause.
    pub(crate) fn is_suspected(&self, now: Instant, ack_wait: Duration) -> bool {
        let window = ack_wait * 2 + Duration::from_secs(10);
        let is_recent = |at: Instant| now.saturating_duration_since(at) < window;
        self.interval.is_some_and(|interval| interval < window)
            && self.lost_at.is_some_and(is_recent)
    }

    pub(crate) fn reset(&mut self) {
        *self = Self::default();
    }
}

/// Returns the unacknowledged messages that async-nats cannot parse, each with its acknowledgement
/// subject.
pub(super) async fn find_malformed(
    api: &JetStreamApi,
    bound: &BoundConsumer,
) -> Vec<IncomingMessage> {
    let stream = &bound.stream;
    let Ok(state) = consumer_state(api, bound).await else {
        return Vec::new();
    };
    let first = state.ack_floor + 1;
    let last = state.last_stream_seq;
    let mut found = Vec::new();
    for seq in first..=last.min(first + MAX_INSPECTED) {
        let stored = match get_message(api, stream, seq).await {
            Ok(Some(stored)) => stored,
            Ok(None) => continue,
            Err(error) => {
                debug!(%error, "failed to check stream messages for malformed headers");
                return found;
            }
        };
        if stored.readable {
            continue;
        }
        warn!(%stream, seq, "message with malformed headers caused a disconnect");
        found.push(stored.into_delivery(bound.ack_subject(1, seq, seq)));
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn single_server_restart_is_not_suspected() {
        let wait = Duration::from_secs(30);
        let mut now = Instant::now();
        let mut detector = PoisonDetector::default();
        detector.on_connection_lost(now);
        assert!(!detector.is_suspected(now, wait));
        now += Duration::from_secs(600);
        detector.on_connection_lost(now);
        assert!(!detector.is_suspected(now, wait), "long after the first");
        now += wait;
        detector.on_connection_lost(now);
        assert!(detector.is_suspected(now, wait));
        detector.reset();
        assert!(!detector.is_suspected(now, wait));
    }
}
