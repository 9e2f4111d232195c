//! Handles stream messages that async-nats cannot parse, such as one whose subject is not UTF-8.
//!
//! async-nats closes the connection when it receives such a message, and every redelivery would
//! close it again. After repeated disconnects, the messages that the server has sent in vain are
//! therefore fetched through the JSON API, and then processed like any other.

use std::time::Duration;

use tokio::time::Instant;
use tracing::{debug, info};

use super::StreamSource;
use crate::client::{
    ApiError, BoundConsumer, JetStreamApi, StoredMessage, consumer_state, next_message,
};
use crate::codec::Subject;
use crate::metrics::BrokerMetrics;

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

/// Passes the unacknowledged messages that never arrived to `source`.
pub(super) async fn fetch_missing(
    source: &mut StreamSource,
    api: &JetStreamApi,
    bound: &BoundConsumer,
    metrics: &BrokerMetrics,
) {
    let stream = &bound.stream;
    let Ok(state) = consumer_state(api, bound).await else {
        return;
    };
    let capacity = source.pending.capacity(source.spec.in_flight);
    let mut free_bytes = source.source.settings().window_bytes;
    let mut remaining = state.missing(&source.pending).min(capacity.into());
    let mut seq = state.ack_floor;
    for _ in 0..MAX_INSPECTED {
        seq += 1;
        if remaining == 0 || free_bytes == 0 || seq > state.last_stream_seq {
            return;
        }
        if source.pending.contains(seq) {
            continue;
        }
        let stored = match next_selected(api, stream, seq, &source.spec.filters).await {
            Ok(Some(stored)) if stored.revision <= state.last_stream_seq => stored,
            Ok(_) => return,
            Err(error) => {
                debug!(%error, "failed to fetch a message that did not arrive");
                return;
            }
        };
        seq = stored.revision;
        if source.pending.contains(seq) || source.pending.was_confirmed(seq) {
            continue;
        }
        info!(%stream, seq, "fetched a message that was in transit at repeated disconnects");
        let message = stored.into_delivery(bound.ack_subject(1, seq, seq));
        free_bytes = free_bytes.saturating_sub(message.size);
        source.receive(message, Instant::now(), metrics);
        remaining -= 1;
    }
}

/// Returns the first message at or after `seq` that a consumer with these filters receives.
async fn next_selected(
    api: &JetStreamApi,
    stream: &str,
    seq: u64,
    filters: &[Subject],
) -> Result<Option<StoredMessage>, ApiError> {
    if filters.is_empty() {
        return next_message(api, stream, seq, ">").await;
    }
    let mut found = Vec::new();
    for filter in filters {
        found.extend(next_message(api, stream, seq, filter.as_str()).await?);
    }
    Ok(found.into_iter().min_by_key(|stored| stored.revision))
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
