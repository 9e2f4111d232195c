//! Ends sessions that keep other clients out.

use std::sync::Arc;

use weida_engine::metrics::LossCause;

use super::table::SessionState;
use super::{AbsentSession, DisconnectRequest, Session, SessionTable, TableKey};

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
            let key = self.revoked.lock().pop(|| {
                let found = self.find_offline(&is_revoked).into_iter();
                found.map(|session| session.table_key.clone()).collect()
            })?;
            if let Some(session) = self.end_offline(&key, &is_revoked) {
                return Some(session);
            }
        }
    }

    /// Returns all offline sessions.
    pub(crate) fn absent(&self) -> Vec<AbsentSession> {
        self.absent.lock().all(&self.clock)
    }

    /// Returns whether the sessions that may give way take at least `bytes` of memory without their queues.
    pub(crate) fn absent_hold(&self, bytes: u64) -> bool {
        let mut total = 0;
        self.absent.lock().in_order(&self.clock).any(|session| {
            total += session.own_memory();
            total >= bytes
        })
    }

    /// Returns the sessions that have been absent for more than seven days.
    pub(crate) fn long_absences(&self) -> Vec<AbsentSession> {
        self.absent.lock().long_absences(&self.clock)
    }

    /// Ends the first session that may give way and for which `helps` is true, and returns it. The
    /// caller must hold an atomic batch.
    pub(crate) fn evict_absent(&self, helps: impl Fn(&Session) -> bool) -> Option<Arc<Session>> {
        loop {
            let absent = self.absent.lock();
            let first = Arc::clone(
                absent
                    .in_order(&self.clock)
                    .find(|session| helps(session))?,
            );
            drop(absent);
            // This fails only if the session has left the index meanwhile.
            let is_same = |found: &Session| found.number() == first.number();
            if let Some(session) = self.end_offline(&first.table_key, is_same) {
                return Some(session);
            }
        }
    }

    /// Ends the newest anonymous session that was never resumed, and returns it. The caller must hold
    /// an atomic batch.
    pub(crate) fn evict_never_resumed(&self) -> Option<Arc<Session>> {
        let newest = Arc::clone(self.absent.lock().newest_never_resumed()?);
        self.end_offline(&newest.table_key, |found| found.number() == newest.number())
    }

    /// Ends `session` if it is still offline. Returns whether it did. The caller must hold an atomic
    /// batch.
    pub(crate) fn evict(&self, session: &Session) -> bool {
        let is_same = |found: &Session| found.number() == session.number();
        self.end_offline(&session.table_key, is_same).is_some()
    }

    /// Disconnects one anonymous client for whose session `is_candidate` is true. Returns whether
    /// there was one. Its session ends and frees its slot a moment later.
    pub(crate) fn evict_anonymous(&self, is_candidate: impl Fn(&Session) -> bool) -> bool {
        for stripe in &self.stripes {
            for entry in stripe.lock().values() {
                if let SessionState::Online(connection) = &entry.state
                    && entry.slot.is_anonymous()
                    && connection.close_reason().is_none()
                    && is_candidate(&entry.session)
                {
                    connection.close(DisconnectRequest::Evicted);
                    return true;
                }
            }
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
