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

/// What sessions are sorted by: a number with the most first, or a name.
#[derive(Debug, Clone, Copy, Deserialize, ToSchema, clap::ValueEnum)]
#[serde(rename_all = "lowercase")]
pub(crate) enum SessionOrder {
    Messages,
    Bytes,
    Absence,
    #[value(skip)]
    Queued,
    #[value(skip)]
    Client,
    #[value(skip)]
    Principal,
}

/// A number and a name, of which each order uses one.
pub(crate) type SortKey<'a> = (Reverse<Option<u64>>, &'a str);

impl SessionOrder {
    /// Returns the key by which sessions are sorted.
    pub(crate) fn key(self, session: &SessionInfo) -> SortKey<'_> {
        let (amount, name) = match self {
            Self::Messages => (Some(session.sent_messages), ""),
            Self::Bytes => (Some(session.sent_bytes), ""),
            Self::Absence => (session.absent_seconds, ""),
            Self::Queued => (Some(session.queued), ""),
            Self::Client => (None, session.unproved_id.as_str()),
            Self::Principal => (None, session.site.as_deref().unwrap_or(&session.principal)),
        };
        (Reverse(amount), name)
    }
}

/// The place of a session in a list. It has no counters, because those keep growing.
#[derive(Debug, Clone, Copy)]
struct Cursor {
    position: usize,
    number: u64,
}

impl Cursor {
    fn parse(text: &str) -> Option<Self> {
        let (position, number) = text.split_once('-')?;
        Some(Self {
            position: position.parse().ok()?,
            number: number.parse().ok()?,
        })
    }
}

impl fmt::Display for Cursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.position, self.number)
    }
}

/// Returns a key that differs for all sessions.
fn rank(session: &SessionInfo, order: Option<SessionOrder>) -> (Option<SortKey<'_>>, u64) {
    (order.map(|order| order.key(session)), session.number)
}

/// All sessions at one moment.
#[derive(Debug)]
pub(crate) struct SessionSnapshot {
    taken_at: Instant,
    sessions: Vec<SessionInfo>,
    /// The indexes of the sessions, by number and in each [`SessionOrder`].
    orders: [OnceLock<Vec<usize>>; 7],
}

impl SessionSnapshot {
    /// Returns the sessions that follow `cursor`, each with its own cursor. Without an `order`, they
    /// are ordered by number. An invalid cursor starts the list again.
    pub(crate) fn after(
        &self,
        order: Option<SessionOrder>,
        cursor: Option<&str>,
    ) -> impl Iterator<Item = (impl fmt::Display, &SessionInfo)> {
        let cursor = cursor.and_then(Cursor::parse);
        let start = cursor.map_or(0, |last| self.position_after(last, order));
        let rest = self.sorted(order).iter().enumerate().skip(start);
        rest.map(|(position, index)| {
            let session = &self.sessions[*index];
            let number = session.number;
            (Cursor { position, number }, session)
        })
    }

    fn position_after(&self, last: Cursor, order: Option<SessionOrder>) -> usize {
        let by_number = self.sorted(None);
        let number = |index: &usize| self.sessions[*index].number;
        match by_number.binary_search_by_key(&last.number, number) {
            Ok(found) => {
                let last = rank(&self.sessions[by_number[found]], order);
                let is_listed = |index: &usize| rank(&self.sessions[*index], order) <= last;
                self.sorted(order).partition_point(is_listed)
            }
            Err(next) if order.is_none() => next,
            // The session has ended, so the next one has moved to its place.
            Err(_) => last.position,
        }
    }

    fn sorted(&self, order: Option<SessionOrder>) -> &[usize] {
        let slot = order.map_or(0, |order| order as usize + 1);
        self.orders[slot].get_or_init(|| {
            let mut indexes = Vec::from_iter(0..self.sessions.len());
            indexes.sort_by_cached_key(|index| rank(&self.sessions[*index], order));
            indexes
        })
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
    /// odd ones have sent a message, and those from 4 on are absent.
    fn sessions(numbers: impl IntoIterator<Item = u64>) -> Vec<SessionInfo> {
        let session = |number: u64| SessionInfo {
            number,
            sent_messages: number % 2,
            sent_bytes: number,
            absent_seconds: number.checked_sub(4),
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
            (Some(SessionOrder::Absence), [5, 4, 1, 2, 3]),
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
    fn sorted_list_continues_after_all_counters_have_grown() {
        let pages = SessionPages::default();
        let now = Instant::now();
        let order = Some(SessionOrder::Bytes);
        let first = pages.snapshot(true, now, || sessions(1..=4));
        let cursor = first.after(order, None).nth(1).unwrap().0.to_string();
        for remaining in [&[1, 2, 3, 4][..], &[1, 2, 4]] {
            let mut grown = sessions(remaining.iter().copied());
            for session in &mut grown {
                session.sent_bytes += 100;
            }
            let second = pages.snapshot(true, now, || grown);
            let rest = second.after(order, Some(&cursor));
            assert!(rest.map(|(_, session)| session.number).eq([2, 1]));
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
