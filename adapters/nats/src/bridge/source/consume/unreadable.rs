//! Messages whose headers end the connection, because the library reads no other way: they would come again, and end it
//! again, for ever. They are fetched as JSON, which no header can break, and go the way of all messages. (Named loss N16.)

use std::time::Duration;

use tokio::time::Instant;
use tracing::{debug, warn};

use crate::client::{Api, Bound, Incoming, Unreadable, consumer_state, message};

/// Messages that are looked at, one request each.
const LOOKED_AT: u64 = 512;

/// Whether connections end in a rhythm that a message may give.
#[derive(Debug, Default)]
pub(super) struct Suspicion {
    lost_at: Option<Instant>,
    again: Option<Duration>,
}

impl Suspicion {
    /// A connection was lost while messages came.
    pub(super) fn lost(&mut self, now: Instant) {
        self.again = self
            .lost_at
            .map(|before| now.saturating_duration_since(before));
        self.lost_at = Some(now);
    }

    /// Twice within the time after which a message comes again: a restart of the server does not do that.
    pub(super) fn is_raised(&self, now: Instant, ack_wait: Duration) -> bool {
        let soon = ack_wait * 2 + Duration::from_secs(10);
        let lately = |at: Instant| now.saturating_duration_since(at) < soon;
        self.again.is_some_and(|after| after < soon) && self.lost_at.is_some_and(lately)
    }

    pub(super) fn settle(&mut self) {
        *self = Self::default();
    }
}

/// Delivered and unacknowledged messages that the library cannot read, each with an address for its acknowledgement.
pub(super) async fn find(api: &Api, bound: &Bound) -> Vec<Result<Incoming, Unreadable>> {
    let stream = &bound.stream;
    let Ok(state) = consumer_state(api, bound).await else {
        return Vec::new();
    };
    let (first, last) = (state.ack_floor + 1, state.last_stream_seq);
    let mut found = Vec::new();
    for seq in first..=last.min(first + LOOKED_AT) {
        let kept = match message(api, stream, seq).await {
            Ok(Some(kept)) => kept,
            Ok(None) => continue,
            Err(error) => {
                debug!(%error, "failed to check stream messages for malformed headers");
                return found;
            }
        };
        if kept.readable {
            continue;
        }
        warn!(%stream, seq, "message with malformed headers caused a disconnect");
        found.push(kept.into_delivery(bound.ack_subject(1, seq, seq)));
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn one_restart_of_a_server_raises_no_suspicion() {
        let (wait, mut now) = (Duration::from_secs(30), Instant::now());
        let mut suspicion = Suspicion::default();
        suspicion.lost(now);
        assert!(!suspicion.is_raised(now, wait));
        now += Duration::from_secs(600);
        suspicion.lost(now);
        assert!(!suspicion.is_raised(now, wait), "long after the first");
        now += wait;
        suspicion.lost(now);
        assert!(suspicion.is_raised(now, wait));
        suspicion.settle();
        assert!(!suspicion.is_raised(now, wait));
    }
}
