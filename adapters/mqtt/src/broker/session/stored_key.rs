//! The keys of sessions and queues in the store.

use weida_engine::SessionKey;
use weida_engine::store::key_hash;

/// The protocol's name inside hashes.
const PROTOCOL: &[u8] = b"mqtt";

/// The hash that identifies a session or shared subscription in the store.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct StoredKey(pub [u8; 16]);

impl StoredKey {
    /// Hashes a session's protocol, listener group, principal and client ID.
    #[must_use]
    pub fn of(key: &SessionKey) -> Self {
        Self(key_hash(&[
            PROTOCOL,
            key.listener.as_bytes(),
            key.principal.as_str().as_bytes(),
            key.client_id.as_bytes(),
        ]))
    }

    /// Hashes a shared subscription's protocol, listener group and full filter.
    #[must_use]
    pub fn shared(group: &str, filter: &[u8]) -> Self {
        Self(key_hash(&[PROTOCOL, group.as_bytes(), filter]))
    }
}

/// Identifies a stored queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum QueueId {
    /// The queue of a session.
    Session(StoredKey),
    /// The queue of a shared subscription.
    Shared(StoredKey),
}
