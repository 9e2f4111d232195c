//! Ends sessions that keep other clients out.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use weida_engine::metrics::LossCause;

use super::table::SessionState;
use super::{DisconnectRequest, Session, SessionTable, TableKey};

/// The least time between two searches for revoked sessions. Any refused client can cause one.
const SEARCH_INTERVAL: Duration = Duration::from_millis(500);

/// The result of the last search for the offline sessions of removed and banned logins.
#[derive(Debug, Default)]
pub(super) struct RevokedSessions {
    searched_at: Option<Instant>,
    keys: Vec<TableKey>,
}

impl SessionTable {
    /// Returns the offline sessions for which `is_revoked` is true.
    pub(crate) fn find_offline(&self, is_revoked: impl Fn(&Session) -> bool) -> Vec<Arc<Session>> {
        let mut sessions = Vec::new();
        for stripe in &self.stripes {
            let stripe = stripe.lock();
            let entries = stripe.values();
            let offline = entries.filter(|entry| matches!(entry.state, SessionState::Offline(_)));
            sessions.extend(offline.map(|entry| Arc::clone(&entry.session)));
        }
        sessions.retain(|session| is_revoked(session));
        sessions
    }

    /// Ends one offline session for which `is_revoked` is true, and returns it. It may miss one that
    /// was revoked a moment ago. The caller must hold an atomic batch.
    pub(crate) fn evict_revoked(
        &self,
        is_revoked: impl Fn(&Session) -> bool,
    ) -> Option<Arc<Session>> {
        loop {
            let mut revoked = self.revoked.lock();
            let is_recent = |at: Instant| at.elapsed() < SEARCH_INTERVAL;
            if revoked.keys.is_empty() && !revoked.searched_at.is_some_and(is_recent) {
                let found = self.find_offline(&is_revoked).into_iter();
                revoked.keys = found.map(|session| session.table_key.clone()).collect();
                revoked.searched_at = Some(Instant::now());
            }
            let key = revoked.keys.pop()?;
            drop(revoked);
            if let Some(session) = self.end_offline(&key, &is_revoked) {
                return Some(session);
            }
        }
    }

    /// Ends `session` if it is still offline. Returns whether it did.
    pub(crate) fn evict(&self, session: &Session) -> bool {
        self.end_offline_if(&session.table_key, |found| {
            found.number() == session.number()
        })
    }

    /// Ends one anonymous session for which `is_candidate` is true. Returns whether
    /// there was one. A connected session frees its slot a moment later.
    pub(crate) fn evict_anonymous(&self, is_candidate: impl Fn(&Session) -> bool) -> bool {
        for stripe in &self.stripes {
            let _batch = self.journal().atomic_batch();
            let mut stripe = stripe.lock();
            let found = stripe.iter().find(|(_, entry)| {
                let is_closing = matches!(&entry.state, SessionState::Online(connection)
                    if connection.close_reason().is_some());
                entry.slot.is_anonymous() && !is_closing && is_candidate(&entry.session)
            });
            let Some((key, entry)) = found else {
                continue;
            };
            if let SessionState::Online(connection) = &entry.state {
                connection.close(DisconnectRequest::Evicted);
                return true;
            }
            let key = key.clone();
            let ended = self.remove_session(&mut stripe, &key, LossCause::SessionEnded);
            drop(stripe);
            if let Some(ended) = ended {
                ended.finish();
            }
            return true;
        }
        false
    }

    /// Ends the session with this key if it is offline and `is_abandoned` is true. Returns whether
    /// it did.
    pub(crate) fn end_offline_if(
        &self,
        key: &TableKey,
        is_abandoned: impl FnOnce(&Session) -> bool,
    ) -> bool {
        let _batch = self.journal().atomic_batch();
        self.end_offline(key, is_abandoned).is_some()
    }

    fn end_offline(
        &self,
        key: &TableKey,
        is_abandoned: impl FnOnce(&Session) -> bool,
    ) -> Option<Arc<Session>> {
        let mut stripe = self.stripe(key);
        let entry = stripe.get(key)?;
        if !matches!(entry.state, SessionState::Offline(_)) || !is_abandoned(&entry.session) {
            return None;
        }
        let session = Arc::clone(&entry.session);
        let ended = self.remove_session(&mut stripe, key, LossCause::SessionEnded)?;
        drop(stripe);
        ended.finish();
        Some(session)
    }
}
