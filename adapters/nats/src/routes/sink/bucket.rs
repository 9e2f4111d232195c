//! Detects that a destination bucket has lost values, so that the route's source sends them again.

use std::time::Duration;

use async_nats::jetstream::ErrorCode;
use serde_json::Value;
use tokio::time::Instant;

use crate::client::ApiError;

/// The interval between requests for the bucket's state.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Follows the state of a bucket during one connection.
#[derive(Debug, Default)]
pub(super) struct BucketMonitor {
    last: Option<BucketState>,
    /// Whether the bucket did not exist at the last poll.
    was_missing: bool,
    next_poll: Option<Instant>,
}

#[derive(Debug)]
struct BucketState {
    created: Value,
    last_seq: u64,
    keys: u64,
}

impl BucketMonitor {
    /// Returns whether to request the bucket's state now.
    pub(super) fn should_poll(&mut self, now: Instant) -> bool {
        let is_due = self.next_poll.is_none_or(|at| at <= now);
        if is_due {
            self.next_poll = Some(now + POLL_INTERVAL);
        }
        is_due
    }

    /// Handles a `STREAM.INFO` response. Returns whether the bucket needs all values again.
    pub(super) fn on_info(&mut self, info: &Result<Value, ApiError>) -> bool {
        let info = match info {
            Ok(info) => info,
            Err(error) => {
                self.was_missing |= error.is(ErrorCode::STREAM_NOT_FOUND);
                return false;
            }
        };
        let number = |name: &str| info["state"][name].as_u64().unwrap_or(0);
        let state = BucketState {
            created: info["created"].clone(),
            last_seq: number("last_seq"),
            keys: number("num_subjects"),
        };
        // A bucket with a TTL becomes empty by design.
        let has_ttl = info["config"]["max_age"]
            .as_u64()
            .is_some_and(|age| age > 0);
        let was_reset = self.last.as_ref().is_some_and(|last| {
            // Single keys vanish by design if they can have a TTL.
            let has_lost_keys = state.keys < last.keys
                && (info["config"]["allow_msg_ttl"] != true || number("first_seq") > last.last_seq);
            let has_lost_writes = state.keys == 0 && state.last_seq > last.last_seq;
            let was_purged = (has_lost_keys || has_lost_writes) && !has_ttl;
            state.created != last.created || state.last_seq < last.last_seq || was_purged
        });
        self.last = Some(state);
        std::mem::take(&mut self.was_missing) || was_reset
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn values_are_requested_once_after_each_reset() {
        let info = |created: &str, last_seq: u64, keys: u64| {
            let state = json!({ "last_seq": last_seq, "num_subjects": keys });
            Ok(json!({ "created": created, "state": state }))
        };
        let missing = ApiError::Server {
            status: 404,
            err_code: ErrorCode::STREAM_NOT_FOUND,
            description: "stream not found".into(),
        };
        let mut monitor = BucketMonitor::default();
        for (info, expected) in [
            (info("monday", 0, 0), false),
            (info("monday", 9, 3), false),
            (info("tuesday", 12, 3), true),
            (info("tuesday", 5, 3), true),
            (info("tuesday", 5, 0), true),
            (Err(ApiError::Malformed), false),
            (info("tuesday", 5, 0), false),
            (Err(missing), false),
            (info("tuesday", 5, 0), true),
            // Refilled and purged between two polls.
            (info("tuesday", 8, 0), true),
            (info("tuesday", 11, 3), false),
            // Purged and written to between two polls.
            (info("tuesday", 12, 1), true),
        ] {
            assert_eq!(monitor.on_info(&info), expected, "{info:?}");
        }
    }
}
