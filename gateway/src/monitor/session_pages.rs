//! Splits the list of sessions into pages.
//!
//! Listing the sessions visits every one of them, and their counters keep changing. So the first page
//! takes a snapshot, from which the following pages are read.

use std::cmp::Reverse;
use std::fmt;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use serde::Deserialize;
use tokio::time::Instant;
use utoipa::ToSchema;

use super::sessions::SessionInfo;

/// How long a snapshot serves further pages.
const MAX_AGE: Duration = Duration::from_secs(5);

/// What sessions are sorted by.
#[derive(Debug, Clone, Copy, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub(crate) enum SessionOrder {
    Messages,
    Bytes,
}

/// The place of a session in a list. It stays valid if the session ends, and in a newer snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Cursor {
    sent: Reverse<u64>,
    number: u64,
}

impl Cursor {
    const fn of(session: &SessionInfo, order: Option<SessionOrder>) -> Self {
        let sent = match order {
            None => 0,
            Some(SessionOrder::Messages) => session.sent_messages,
            Some(SessionOrder::Bytes) => session.sent_bytes,
        };
        Self {
            sent: Reverse(sent),
            number: session.number,
        }
    }

    fn parse(text: &str) -> Option<Self> {
        let (sent, number) = text.split_once('-')?;
        Some(Self {
            sent: Reverse(sent.parse().ok()?),
            number: number.parse().ok()?,
        })
    }
}

impl fmt::Display for Cursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.sent.0, self.number)
    }
}

/// All sessions at one moment.
#[derive(Debug)]
pub(crate) struct SessionSnapshot {
    taken_at: Instant,
    sessions: Vec<SessionInfo>,
    /// The cursor and the index of each session, in the order of numbers, messages and bytes.
    orders: [OnceLock<Vec<(Cursor, usize)>>; 3],
}

impl SessionSnapshot {
    /// Returns the sessions that follow `cursor`, each with its own cursor. Without an `order`, they
    /// are ordered by number. An invalid cursor starts the list again.
    pub(crate) fn after(
        &self,
        order: Option<SessionOrder>,
        cursor: Option<&str>,
    ) -> impl Iterator<Item = (impl fmt::Display, &SessionInfo)> {
        let slot = order.map_or(0, |order| order as usize + 1);
        let sorted = self.orders[slot].get_or_init(|| {
            let sessions = self.sessions.iter();
            let cursors = sessions.map(|session| Cursor::of(session, order));
            let mut sorted = Vec::from_iter(cursors.zip(0..));
            sorted.sort_unstable();
            sorted
        });
        let start = match cursor.and_then(Cursor::parse) {
            Some(last) => sorted.partition_point(|(cursor, _)| *cursor <= last),
            None => 0,
        };
        let rest = sorted[start..].iter();
        rest.map(|(cursor, index)| (*cursor, &self.sessions[*index]))
    }
}

/// The newest snapshot, which all callers share.
#[derive(Debug, Default)]
pub(crate) struct SessionPages(Mutex<Option<Arc<SessionSnapshot>>>);

impl SessionPages {
    /// Returns the snapshot for a page. It calls `list` for a first page, or if the last snapshot is
    /// too old.
    pub(crate) fn snapshot(
        &self,
        is_first_page: bool,
        now: Instant,
        list: impl FnOnce() -> Vec<SessionInfo>,
    ) -> Arc<SessionSnapshot> {
        self.expire(now);
        if !is_first_page && let Some(snapshot) = &*self.0.lock() {
            return Arc::clone(snapshot);
        }
        let snapshot = Arc::new(SessionSnapshot {
            taken_at: now,
            sessions: list(),
            orders: Default::default(),
        });
        let _dropped_after_unlock = self.0.lock().replace(Arc::clone(&snapshot));
        snapshot
    }

    /// Frees a snapshot that is too old.
    pub(super) fn expire(&self, now: Instant) {
        let is_old = |snapshot: &mut Arc<SessionSnapshot>| now >= snapshot.taken_at + MAX_AGE;
        let _dropped_after_unlock = self.0.lock().take_if(is_old);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns sessions with these numbers. The higher its number, the more bytes a session has sent,
    /// and odd ones have sent a message.
    fn sessions(numbers: impl IntoIterator<Item = u64>) -> Vec<SessionInfo> {
        let session = |number| SessionInfo {
            number,
            sent_messages: number % 2,
            sent_bytes: number,
            ..SessionInfo::default()
        };
        numbers.into_iter().map(session).collect()
    }

    #[test]
    fn sessions_are_listed_once_for_all_pages_in_each_order() {
        let pages = SessionPages::default();
        let now = Instant::now();
        for (order, expected) in [
            (None, [1, 2, 3, 4, 5]),
            (Some(SessionOrder::Messages), [1, 3, 5, 2, 4]),
            (Some(SessionOrder::Bytes), [5, 4, 3, 2, 1]),
        ] {
            let mut listings = 0;
            let mut cursor: Option<String> = None;
            let mut seen = Vec::new();
            loop {
                let snapshot = pages.snapshot(cursor.is_none(), now, || {
                    listings += 1;
                    sessions(1..=5)
                });
                let last = cursor.take();
                let Some((next, session)) = snapshot.after(order, last.as_deref()).next() else {
                    break;
                };
                seen.push(session.number);
                cursor = Some(next.to_string());
            }
            assert_eq!(seen, expected);
            assert_eq!(listings, 1);
        }
    }

    #[test]
    fn list_continues_in_a_new_snapshot_after_a_session_that_has_ended() {
        let pages = SessionPages::default();
        let now = Instant::now();
        let first = pages.snapshot(true, now, || sessions(1..=3));
        let cursor = first.after(None, None).nth(1).unwrap().0.to_string();
        let second = pages.snapshot(false, now + MAX_AGE, || sessions([1, 3, 4]));
        let rest = second.after(None, Some(&cursor));
        assert!(rest.map(|(_, session)| session.number).eq([3, 4]));

        pages.expire(now + 2 * MAX_AGE);
        assert!(pages.0.lock().is_none());
    }
}
