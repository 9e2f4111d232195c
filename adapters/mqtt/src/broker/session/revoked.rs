//! Limits how often the table is searched for the sessions of removed and banned logins.

use std::time::Duration;

use tokio::time::Instant;

use super::key::TableKey;

/// The least time between two searches. Any refused client can cause one.
const SEARCH_INTERVAL: Duration = Duration::from_millis(500);

/// The result of the last search for the offline sessions of removed and banned logins.
#[derive(Debug, Default)]
pub(super) struct RevokedSessions {
    searched_at: Option<Instant>,
    keys: Vec<TableKey>,
}

impl RevokedSessions {
    /// Takes one key of the last search. Calls `search` if none is left and another one is due.
    pub(super) fn pop(&mut self, search: impl FnOnce() -> Vec<TableKey>) -> Option<TableKey> {
        let is_recent = |at: Instant| at.elapsed() < SEARCH_INTERVAL;
        if self.keys.is_empty() && !self.searched_at.is_some_and(is_recent) {
            self.keys = search();
            self.searched_at = Some(Instant::now());
        }
        self.keys.pop()
    }
}
