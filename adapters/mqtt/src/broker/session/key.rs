//! The key of the session table.

use std::hash::{BuildHasher, BuildHasherDefault, Hash, Hasher, RandomState};
use std::sync::{Arc, LazyLock};

use weida_bridge::Principal;

/// Random hash keys, because client IDs are attacker-controlled.
static HASHER: LazyLock<RandomState> = LazyLock::new(RandomState::new);

/// Identifies a session. `principal` is `None` if client IDs are unique across principals.
///
/// The table, the session and its guard share one allocation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct TableKey(Arc<KeyFields>);

#[derive(Debug, PartialEq, Eq)]
struct KeyFields {
    /// Cached hash of the other fields, because each connection looks its key up several times.
    hash: u64,
    group: Arc<str>,
    principal: Option<Principal>,
    client_id: Arc<str>,
}

impl TableKey {
    pub(crate) fn new(group: Arc<str>, principal: Option<Principal>, client_id: Arc<str>) -> Self {
        Self(Arc::new(KeyFields {
            hash: HASHER.hash_one((&group, &principal, &client_id)),
            group,
            principal,
            client_id,
        }))
    }

    pub(super) fn client_id(&self) -> &str {
        &self.0.client_id
    }

    /// Returns the key's shard among `count` shards.
    pub(super) fn shard(&self, count: usize) -> usize {
        // Use the middle bits, because `HashMap` uses the low bits and the top seven.
        (self.0.hash >> 32) as usize % count
    }
}

impl Hash for TableKey {
    fn hash<H: Hasher>(&self, state: &mut H) {
        state.write_u64(self.0.hash);
    }
}

/// The hasher for maps of [`TableKey`], which carries its own hash.
pub(super) type BuildIdentityHasher = BuildHasherDefault<IdentityHasher>;

/// A hasher that passes a precomputed hash through.
#[derive(Debug, Default)]
pub(super) struct IdentityHasher(u64);

impl Hasher for IdentityHasher {
    fn write(&mut self, bytes: &[u8]) {
        for byte in bytes {
            self.0 = self.0.rotate_left(8) ^ u64::from(*byte);
        }
    }

    fn write_u64(&mut self, hash: u64) {
        self.0 = hash;
    }

    fn finish(&self) -> u64 {
        self.0
    }
}
