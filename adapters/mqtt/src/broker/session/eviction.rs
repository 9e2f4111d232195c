//! Ends sessions that keep an authenticated client out.

use std::sync::Arc;

use super::table::SessionState;
use super::{DisconnectRequest, Session, SessionSlots, SessionTable, TableKey};

impl SessionTable {
    /// Ends one anonymous session among `slots` for which `is_candidate` is true. Returns whether
    /// there was one. A connected session frees its slot a moment later.
    pub(crate) fn evict_anonymous(
        &self,
        slots: &Arc<SessionSlots>,
        is_candidate: impl Fn(&Session) -> bool,
    ) -> bool {
        for stripe in &self.stripes {
            let _batch = self.journal().atomic_batch();
            let mut stripe = stripe.lock();
            let found = stripe.iter().find(|(_, entry)| {
                let is_closing = matches!(&entry.state, SessionState::Online(connection)
                    if connection.close_reason().is_some());
                entry.slot.is_anonymous_in(slots) && !is_closing && is_candidate(&entry.session)
            });
            let Some((key, entry)) = found else {
                continue;
            };
            if let SessionState::Online(connection) = &entry.state {
                connection.close(DisconnectRequest::Evicted);
                return true;
            }
            let key = key.clone();
            let ended = self.remove_session(&mut stripe, &key);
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
        let mut stripe = self.stripe(key);
        let ends = stripe.get(key).is_some_and(|entry| {
            matches!(entry.state, SessionState::Offline(_)) && is_abandoned(&entry.session)
        });
        let ended = ends
            .then(|| self.remove_session(&mut stripe, key))
            .flatten();
        drop(stripe);
        ended.map(|ended| ended.finish()).is_some()
    }
}
