//! Keeps a will from following the messages of its client's successor.
//!
//! The will of a connection that was lost with a gateway is published seconds later, when the
//! device may be back under another client ID. Such a will takes the version of its connection's
//! last input, which is stored with it. A retained will is compared with its topic in `retained`.
//!
//! For any other will, a client's first message on the will's topic is its *birth message*, and
//! goes to all shards. A shard that has delivered one skips an identical will that should have
//! preceded it.

use std::collections::{BTreeSet, HashMap};
use std::hash::BuildHasher as _;
use std::sync::Arc;

use bytes::Bytes;
use rustc_hash::FxBuildHasher;
use serde::{Deserialize, Serialize};
use weida_bridge::store::key_hash;

use crate::broker::router::Router;
use crate::broker::session::{ConnectionHandle, Journal};
use crate::codec::{TopicName, Will};

/// The number of birth messages above which the oldest is forgotten.
const MAX_BIRTHS: usize = 1 << 16;

/// Identifies a birth message, or the will of a connection that was lost with a gateway.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct WillMark {
    /// A hash of the will's payload.
    will: u64,
    /// A hash of the client ID.
    client: u64,
    /// The version of a birth message. For a will, the last one that is known to be earlier.
    pub(crate) version: u64,
    is_will: bool,
}

impl WillMark {
    pub(crate) fn new(will: &[u8], client_id: &str, version: u64, is_will: bool) -> Self {
        Self {
            will: FxBuildHasher.hash_one(will),
            client: id_hash(client_id),
            version,
            is_will,
        }
    }

    pub(super) fn key(self, group: &str, topic: &[u8]) -> BirthKey {
        key_hash(&[group.as_bytes(), topic, &self.will.to_be_bytes()])
    }
}

/// The will of an open connection, with its position among the messages of the cluster.
#[derive(Debug)]
pub(crate) struct LiveWill {
    will: Will,
    birth_key: BirthKey,
    /// The shard's clock at the connection's last input.
    pub(crate) alive_at: u64,
    /// The value of `alive_at` in the store.
    stored_at: u64,
    needs_birth: bool,
}

impl ConnectionHandle {
    /// Starts to track the position of `will`, if `router` is that of a shard.
    pub(crate) fn track_will(&self, router: &Router, will: Option<&Will>) {
        *self.will.lock() = router.remote().zip(will).map(|(remote, will)| {
            let (mark, clock) = (WillMark::new(&will.payload, "", 0, true), router.clock());
            Box::new(LiveWill {
                will: will.clone(),
                birth_key: mark.key(&remote.name, will.topic.as_bytes()),
                alive_at: clock,
                stored_at: clock,
                needs_birth: !will.retain,
            })
        });
    }

    /// Moves the will behind all messages that the shard has seen. It is stored again only if one
    /// of them would make the shard's next owner skip it.
    pub(crate) fn confirm_alive(&self, router: &Router) {
        let Some(remote) = router.remote() else {
            return;
        };
        let (mut live, id) = (self.will.lock(), &self.session().key().client_id);
        let Some(live) = &mut *live else {
            return;
        };
        live.alive_at = router.clock();
        let is_superseded = match live.will.retain {
            true => (router.retained()).supersedes(&live.will.topic, id, live.stored_at),
            false => {
                let births = remote.peers().births.lock();
                births.supersedes(&live.birth_key, id_hash(id), live.stored_at)
            }
        };
        // After a takeover, the stored will is that of another connection.
        if is_superseded && self.close_reason().is_none() {
            live.stored_at = live.alive_at;
            self.session().update_will(&live.will, live.alive_at);
        }
    }

    /// Records that the client may have been gone since its last input.
    pub(crate) fn mark_silent(&self) {
        if let Some(version) = self.will_version() {
            self.silent_at.get_or_init(|| version);
        }
    }

    /// Records a publish of the client. Returns the mark of a birth message.
    pub(crate) fn mark_publish(
        &self,
        router: &Router,
        topic: &TopicName,
        is_deletion: bool,
    ) -> Option<WillMark> {
        let (remote, mut guard) = (router.remote()?, self.will.lock());
        let live = guard.as_mut().filter(|live| live.will.topic == *topic)?;
        let mark = std::mem::take(&mut live.needs_birth).then(|| {
            let (id, version) = (
                &self.session().key().client_id,
                remote.peers().next_version(),
            );
            WillMark::new(&live.will.payload, id, version, false)
        });
        drop(guard);
        if is_deletion {
            // A tombstone has no publisher, so it would count as another client's change.
            self.confirm_alive(router);
        }
        mark
    }
}

/// A hash of a will's listener group, topic and payload.
type BirthKey = [u8; 16];

fn id_hash(client_id: &str) -> u64 {
    FxBuildHasher.hash_one(client_id)
}

/// The version and the client of the last birth message for each will. They are also stored.
#[derive(Debug)]
pub(super) struct Births {
    last: HashMap<BirthKey, (u64, u64)>,
    by_version: BTreeSet<(u64, BirthKey)>,
    journal: Arc<dyn Journal>,
}

impl Births {
    pub(super) fn new(journal: &Arc<dyn Journal>) -> Self {
        Self {
            last: HashMap::new(),
            by_version: BTreeSet::new(),
            journal: Arc::clone(journal),
        }
    }

    /// Adds a stored row.
    pub(super) fn restore(&mut self, row_key: &Bytes, birth: (u64, u64)) {
        if let Some(key) = row_key.last_chunk() {
            self.insert(*key, birth);
        }
    }

    fn insert(&mut self, key: BirthKey, birth: (u64, u64)) {
        if let Some((version, _)) = self.last.insert(key, birth) {
            self.by_version.remove(&(version, key));
        }
        self.by_version.insert((birth.0, key));
        if self.last.len() > MAX_BIRTHS
            && let Some((_, oldest)) = self.by_version.pop_first()
        {
            self.last.remove(&oldest);
            self.journal.save_birth(&oldest, None);
        }
    }

    /// Returns whether the last birth message is after `version`, and not from `client`.
    fn supersedes(&self, key: &BirthKey, client: u64, version: u64) -> bool {
        (self.last.get(key)).is_some_and(|last| last.0 > version && last.1 != client)
    }

    /// Records a birth message. Returns `false` for a will that comes too late.
    pub(super) fn admits(&mut self, key: BirthKey, mark: WillMark) -> bool {
        let birth = (mark.version, mark.client);
        if !mark.is_will && self.last.get(&key).is_none_or(|last| *last < birth) {
            self.journal.save_birth(&key, Some(birth));
            self.insert(key, birth);
        }
        !mark.is_will || !self.supersedes(&key, mark.client, mark.version)
    }
}
