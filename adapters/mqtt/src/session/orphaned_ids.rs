//! Unreleased QoS 2 packet identifiers of non-persistent sessions that have ended.
//!
//! The standard discards them with the session, but some clients resend such messages with DUP
//! anyway. With `qos2_transient_dedup`, these duplicates are detected after a disconnect or a
//! restart.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use super::Journal;
use super::inbound_qos2::StoredPacketId;
use crate::store::keys::StoredKey;

/// How long the identifiers are remembered.
const TTL: Duration = Duration::from_secs(3600);
/// Maximum number of identifiers remembered per session.
const MAX_PER_SESSION: usize = 64;

/// The identifiers that ended sessions left open, by session key.
#[derive(Debug)]
pub(crate) struct OrphanedPacketIds {
    state: Mutex<State>,
    /// Maximum number of sessions. The oldest are evicted first.
    max: usize,
    journal: Arc<dyn Journal>,
}

#[derive(Debug, Default)]
struct State {
    /// Each session's identifiers, with the generation of its entry in `order`.
    open: HashMap<StoredKey, (u64, Vec<StoredPacketId>)>,
    /// Eviction order. Entries with an outdated generation are skipped.
    order: VecDeque<EvictionEntry>,
    last_generation: u64,
}

#[derive(Debug, Clone, Copy)]
struct EvictionEntry {
    generation: u64,
    expires_at: Instant,
    key: StoredKey,
}

impl OrphanedPacketIds {
    pub(super) fn new(max: usize, journal: Arc<dyn Journal>) -> Arc<Self> {
        Arc::new(Self {
            state: Mutex::default(),
            max,
            journal,
        })
    }

    /// Stores the identifiers of an ended session and evicts expired or excess entries.
    pub(crate) fn insert(&self, key: StoredKey, mut ids: Vec<StoredPacketId>) {
        let now = Instant::now();
        let surplus = ids.split_off(ids.len().min(MAX_PER_SESSION));
        self.delete_stored(key, surplus);
        let mut state = self.state.lock();
        if !ids.is_empty() {
            state.last_generation += 1;
            let generation = state.last_generation;
            state.open.insert(key, (generation, ids));
            let expires_at = now + TTL;
            state.order.push_back(EvictionEntry {
                generation,
                expires_at,
                key,
            });
        }
        while let Some(entry) = state.order.front().copied()
            && (entry.expires_at <= now || state.order.len() > self.max)
        {
            state.order.pop_front();
            let same = |(generation, _): &(u64, _)| *generation == entry.generation;
            if state.open.get(&entry.key).is_some_and(same)
                && let Some((_, ids)) = state.open.remove(&entry.key)
            {
                self.delete_stored(entry.key, ids);
            }
        }
    }

    /// Removes the identifiers for `key`. The caller becomes responsible for their stored rows.
    pub(super) fn take(&self, key: StoredKey) -> Vec<StoredPacketId> {
        let taken = self.state.lock().open.remove(&key);
        taken.map_or_else(Vec::new, |(_, ids)| ids)
    }

    /// Deletes identifiers from the store.
    pub(crate) fn delete_stored(&self, key: StoredKey, ids: Vec<StoredPacketId>) {
        for (packet_id, _) in ids {
            self.journal.delete_packet_id(key, packet_id);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::{NoopJournal, Qos2Identity};
    use super::*;
    use crate::codec::PacketId;

    fn ids(count: u16) -> Vec<StoredPacketId> {
        let ids = (1..=count).filter_map(PacketId::new);
        ids.map(|id| (id, Qos2Identity::default())).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn orphaned_ids_are_bounded_in_number_and_age() {
        let orphans = OrphanedPacketIds::new(3, Arc::new(NoopJournal));
        let key = |at| StoredKey([at; 16]);
        for at in 0..9 {
            orphans.insert(key(at), ids(100));
        }
        assert!(orphans.take(key(5)).is_empty());
        assert_eq!(orphans.take(key(6)), ids(64));
        for _ in 0..9 {
            orphans.insert(key(1), ids(1));
            assert_eq!(orphans.take(key(1)), ids(1));
        }
        assert_eq!(orphans.state.lock().order.len(), 3);
        orphans.insert(key(2), ids(1));
        tokio::time::advance(TTL).await;
        orphans.insert(key(3), ids(1));
        assert!(orphans.take(key(2)).is_empty());
        assert_eq!(orphans.take(key(3)), ids(1));
    }
}
