//! A log of recently rejected client operations. Repeats share one entry with a count.

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use parking_lot::Mutex;
use serde::Serialize;
use tokio::time::Instant;
use utoipa::ToSchema;
use weida_engine::Rejection;
use weida_engine::metrics::{RefusedCause, RefusedOp};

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
    /// User name with which the client tried to log in. Not authenticated.
    pub claimed_user: Option<String>,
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

/// The recent rejections. When the log is full, the listener with the most entries loses its oldest
/// one, so that a flood at one listener does not hide the rejections of another.
#[derive(Debug, Default)]
pub struct RejectionLog(Mutex<Ring>);

#[derive(Debug, Default)]
struct Ring {
    last_id: u64,
    by_listener: BTreeMap<Arc<str>, VecDeque<RejectionEntry>>,
}

impl RejectionLog {
    /// Records a rejection. Returns the entry if it is new, and `None` for a repeat.
    pub fn record(&self, rejection: &Rejection, now: Instant) -> Option<RejectionEntry> {
        let client_id = rejection.client_id.as_deref().map(truncate);
        let user = rejection.user.as_deref().map(truncate);
        let name = rejection.name.as_deref().map(truncate);
        let mut ring = self.0.lock();
        let same = |entry: &&mut RejectionEntry| {
            entry.since.is_some_and(|since| now < since + MERGE_WINDOW)
                && entry.op == rejection.op.as_str()
                && entry.cause == rejection.cause
                && entry.principal == rejection.principal
                && entry.unproved_id == client_id
                && entry.claimed_user == user
                && entry.name == name
        };
        let entries = ring
            .by_listener
            .get_mut(&rejection.listener)
            .into_iter()
            .flatten();
        if let Some(entry) = entries.rev().take(MERGE_LOOKBACK).find(same) {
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
            claimed_user: user,
            unproved_id: client_id,
            address: rejection.address.clone(),
            name,
            answer: rejection.response.clone(),
            count: 1,
            since: Some(now),
        };
        if ring.by_listener.values().map(VecDeque::len).sum::<usize>() == MAX_ENTRIES
            && let Some(most) = ring
                .by_listener
                .values_mut()
                .max_by_key(|entries| entries.len())
        {
            most.pop_front();
        }
        let entries = ring.by_listener.entry(Arc::clone(&rejection.listener));
        entries.or_default().push_back(entry.clone());
        Some(entry)
    }

    /// Returns the listeners that refused a connection with one of these causes in the last minute.
    #[must_use]
    pub fn recent_listeners(&self, causes: &[RefusedCause], now: Instant) -> Vec<String> {
        let ring = self.0.lock();
        let is_new =
            |entry: &&RejectionEntry| entry.since.is_some_and(|since| now < since + MERGE_WINDOW);
        let listeners = ring.by_listener.iter().filter(|(_, entries)| {
            let mut recent = entries.iter().rev().take_while(is_new);
            recent.any(|entry| {
                entry.op == RefusedOp::Connect.as_str()
                    && causes.iter().any(|cause| entry.cause == cause.as_str())
            })
        });
        listeners.map(|(name, _)| name.to_string()).collect()
    }

    /// Returns up to `limit` entries with IDs below `id`, newest first.
    #[must_use]
    pub fn before(&self, id: u64, limit: usize) -> Vec<RejectionEntry> {
        let ring = self.0.lock();
        let newest = ring.by_listener.values().flat_map(|entries| {
            let older = entries.iter().rev().filter(|entry| entry.id < id);
            older.take(limit)
        });
        let mut entries: Vec<_> = newest.collect();
        entries.sort_unstable_by_key(|entry| Reverse(entry.id));
        entries.into_iter().take(limit).cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use weida_engine::metrics::RefusedOp;

    use super::*;

    fn rejection(id: &str) -> Rejection {
        Rejection {
            client_id: Some(id.to_owned()),
            ..Rejection::new("devices", RefusedOp::Connect, "not_authorized")
        }
    }

    #[tokio::test(start_paused = true)]
    async fn identical_rejections_share_an_entry_per_minute() {
        let log = RejectionLog::default();
        let now = Instant::now();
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
    async fn failed_logins_of_different_users_have_their_own_entries() {
        let log = RejectionLog::default();
        let now = Instant::now();
        for user in ["ann", "bob"] {
            let user = Some(user.to_owned());
            let failed = Rejection {
                user: user.clone(),
                ..rejection("")
            };
            assert_eq!(log.record(&failed, now).unwrap().claimed_user, user);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn flood_displaces_only_the_entries_of_its_own_listener() {
        let log = RejectionLog::default();
        let now = Instant::now();
        log.record(&Rejection::new("quiet", RefusedOp::Connect, "limit"), now);
        for number in 0..MAX_ENTRIES + 5 {
            log.record(&rejection(&number.to_string()), now);
        }
        let entries = log.before(u64::MAX, usize::MAX);
        assert_eq!(entries.len(), MAX_ENTRIES);
        assert_eq!(entries.last().unwrap().listener, "quiet");
    }
}
