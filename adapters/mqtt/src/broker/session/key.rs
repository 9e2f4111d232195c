//! The key of the session table.

use std::hash::{BuildHasher, BuildHasherDefault, Hash, Hasher};
use std::sync::{Arc, LazyLock};

use weida_engine::{Principal, SessionKey};

use crate::config::ClientIdScope;

/// Random hash keys, because client IDs are attacker-controlled.
#[cfg(not(test))]
static HASHER: LazyLock<std::hash::RandomState> = LazyLock::new(Default::default);
/// Gives the sessions the same order in every run of a simulation.
#[cfg(test)]
static HASHER: LazyLock<rustc_hash::FxBuildHasher> = LazyLock::new(Default::default);

/// Identifies a session. The table, the session and its guard share one allocation.
#[derive(Debug, Clone)]
pub(crate) struct TableKey(Arc<KeyFields>);

#[derive(Debug)]
struct KeyFields {
    /// Cached, because each connection looks its key up several times.
    hash: u64,
    session: SessionKey,
    scope: ClientIdScope,
}

/// Returns the parts of `key` that tell sessions apart in `scope`.
fn identity(key: &SessionKey, scope: ClientIdScope) -> (&str, Option<&Principal>, &str) {
    let principal = match scope {
        ClientIdScope::Global => None,
        ClientIdScope::Principal => Some(&key.principal),
    };
    (&key.listener, principal, &key.client_id)
}

impl TableKey {
    pub(crate) fn new(session: SessionKey, scope: ClientIdScope) -> Self {
        let hash = HASHER.hash_one(identity(&session, scope));
        Self(Arc::new(KeyFields {
            hash,
            session,
            scope,
        }))
    }

    /// Creates the key of an anonymous client in the group `g`.
    #[cfg(test)]
    pub(super) fn for_test(client_id: &str) -> Self {
        Self::new(
            SessionKey::new("g", Principal::anonymous(), client_id),
            ClientIdScope::Global,
        )
    }

    /// Returns the key that this one was created from. Equal keys may differ in its principal.
    pub(super) fn session(&self) -> &SessionKey {
        &self.0.session
    }

    /// Returns the key's stripe among `count` stripes.
    pub(super) fn stripe(&self, count: usize) -> usize {
        // Use the middle bits, because `HashMap` uses the low bits and the top seven.
        (self.0.hash >> 32) as usize % count
    }
}

impl PartialEq for TableKey {
    fn eq(&self, other: &Self) -> bool {
        identity(&self.0.session, self.0.scope) == identity(&other.0.session, other.0.scope)
    }
}

impl Eq for TableKey {}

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
