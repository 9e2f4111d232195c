//! A log of recently rejected client operations. Repeats share one entry with a count.

use std::collections::VecDeque;
use std::time::{Duration, SystemTime};

use parking_lot::Mutex;
use serde::Serialize;
use tokio::time::Instant;
use utoipa::ToSchema;
use weida_bridge::Rejection;

/// Maximum number of entries.
const MAX_ENTRIES: usize = 10_000;
/// Period within which identical rejections share an entry.
const MERGE_WINDOW: Duration = Duration::from_secs(60);
/// Number of recent entries that are searched for an identical one.
const MERGE_LOOKBACK: usize = 64;

/// A rejected client operation. Repeats share one entry.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct RejectionEntry {
    /// Sequence number.
    pub id: u64,
    /// Time of the first occurrence.
    pub at: String,
    /// Listener name.
    pub listener: String,
    /// `connect`, `publish`, `subscribe`.
    pub op: String,
    /// Why the operation was rejected.
    pub cause: String,
    /// Authenticated principal. Absent if the client did not authenticate.
    pub principal: Option<String>,
    /// Client ID as sent by the client. Not authenticated.
    pub unproved_id: Option<String>,
    /// Remote address of the client.
    pub address: Option<String>,
    /// Topic, filter or path.
    pub name: Option<String>,
    /// Reason code sent to the client.
    pub answer: Option<String>,
    /// Number of occurrences within a minute.
    pub count: u64,
    #[serde(skip)]
    since: Option<Instant>,
}

/// Maximum number of characters kept of a client-supplied string.
const MAX_TEXT_CHARS: usize = 256;

fn truncate(text: &str) -> String {
    text.chars().take(MAX_TEXT_CHARS).collect()
}

/// A ring buffer of recent rejections.
#[derive(Debug, Default)]
pub struct RejectionLog(Mutex<Ring>);

#[derive(Debug, Default)]
struct Ring {
    last_id: u64,
    entries: VecDeque<RejectionEntry>,
}

impl RejectionLog {
    /// Records a rejection. Returns the entry if it is new, and `None` for a repeat.
    pub fn record(&self, rejection: &Rejection, now: Instant) -> Option<RejectionEntry> {
        let client_id = rejection.client_id.as_deref().map(truncate);
        let name = rejection.name.as_deref().map(truncate);
        let mut ring = self.0.lock();
        let same = |entry: &&mut RejectionEntry| {
            entry.since.is_some_and(|since| now < since + MERGE_WINDOW)
                && *entry.listener == *rejection.listener
                && entry.op == rejection.op.as_str()
                && entry.cause == rejection.cause
                && entry.principal == rejection.principal
                && entry.unproved_id == client_id
                && entry.name == name
        };
        if let Some(entry) = ring
            .entries
            .iter_mut()
            .rev()
            .take(MERGE_LOOKBACK)
            .find(same)
        {
            entry.count += 1;
            return None;
        }
        ring.last_id += 1;
        let entry = RejectionEntry {
            id: ring.last_id,
            at: humantime::format_rfc3339_millis(SystemTime::now()).to_string(),
            listener: rejection.listener.to_string(),
            op: rejection.op.as_str().to_owned(),
            cause: rejection.cause.to_owned(),
            principal: rejection.principal.clone(),
            unproved_id: client_id,
            address: rejection.address.clone(),
            name,
            answer: rejection.response.clone(),
            count: 1,
            since: Some(now),
        };
        if ring.entries.len() == MAX_ENTRIES {
            ring.entries.pop_front();
        }
        ring.entries.push_back(entry.clone());
        Some(entry)
    }

    /// Returns the listeners that rejected an operation with this cause in the last minute.
    #[must_use]
    pub fn recent_listeners(&self, cause: &str, now: Instant) -> Vec<String> {
        let ring = self.0.lock();
        let is_new =
            |entry: &&RejectionEntry| entry.since.is_some_and(|since| now < since + MERGE_WINDOW);
        let entries = ring.entries.iter().rev().take_while(is_new);
        let mut listeners: Vec<_> = entries
            .filter(|entry| entry.cause == cause)
            .map(|entry| entry.listener.clone())
            .collect();
        listeners.sort_unstable();
        listeners.dedup();
        listeners
    }

    /// Returns up to `limit` entries with IDs below `id`, newest first.
    #[must_use]
    pub fn before(&self, id: u64, limit: usize) -> Vec<RejectionEntry> {
        let ring = self.0.lock();
        let entries = ring.entries.iter().rev().filter(|entry| entry.id < id);
        entries.take(limit).cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use weida_bridge::metrics::RefusedOp;

    use super::*;

    fn rejection(id: &str) -> Rejection {
        Rejection {
            client_id: Some(id.to_owned()),
            ..Rejection::new("devices", RefusedOp::Connect, "not_authorized")
        }
    }

    #[tokio::test(start_paused = true)]
    async fn identical_rejections_share_an_entry_per_minute() {
        let (log, now) = (RejectionLog::default(), Instant::now());
        assert!(log.record(&rejection("a"), now).is_some());
        assert!(log.record(&rejection("b"), now).is_some());
        assert!(
            log.record(&rejection("a"), now + MERGE_WINDOW / 2)
                .is_none()
        );
        assert!(log.record(&rejection("a"), now + MERGE_WINDOW).is_some());
        let entries = log.before(u64::MAX, 10);
        let counts: Vec<_> = entries
            .iter()
            .map(|entry| (entry.id, entry.count))
            .collect();
        assert_eq!(counts, [(3, 1), (2, 1), (1, 2)]);
        assert_eq!(log.before(3, 1)[0].id, 2);
    }

    #[tokio::test(start_paused = true)]
    async fn rejection_log_is_bounded() {
        let (log, now) = (RejectionLog::default(), Instant::now());
        for number in 0..MAX_ENTRIES + 5 {
            log.record(&rejection(&number.to_string()), now);
        }
        assert_eq!(log.before(u64::MAX, usize::MAX).len(), MAX_ENTRIES);
    }
}
