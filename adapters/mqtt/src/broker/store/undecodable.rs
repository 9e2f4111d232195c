//! The MQTT rows that are intact, but that this release cannot decode. They stay in the store.
//!
//! | Row | Until a release can decode it |
//! | --- | --- |
//! | Of a session, or a message that its queue refers to | The session does not connect. Its readable subscriptions keep queueing. |
//! | A message of a shared subscription, or a retained one | That message is not delivered. |

use std::collections::HashSet;
use std::sync::OnceLock;

use weida_engine::Store;
use weida_engine::store::{Batch, Write};

use super::keys::{self, StoredKey, Table};

/// What a scan of the store could not decode.
#[derive(Debug, Clone, Default)]
pub(crate) struct Undecodable {
    pub(crate) sessions: HashSet<StoredKey>,
    /// The IDs of messages that several copies share.
    pub(super) bodies: HashSet<u64>,
    /// The copies in the queues of sessions, with their sequence numbers.
    pub(super) copies: Vec<(StoredKey, u64)>,
    /// The highest sequence number among the copies of shared subscriptions.
    pub(crate) last_shared_seq: Option<u64>,
}

impl Undecodable {
    /// Records the row at `key`, and reports it to the store.
    pub(super) fn add(&mut self, store: &dyn Store, key: &[u8]) {
        let table = Table::of(key);
        let number = keys::number_of(key);
        let owner = if table == Some(Table::Retained) {
            "retained MQTT messages"
        } else {
            "MQTT sessions"
        };
        store.report_undecodable(owner, key);
        if table == Some(Table::Body) {
            self.bodies.extend(number);
        } else if table == Some(Table::Group) {
            self.last_shared_seq = self.last_shared_seq.max(number);
        } else if let Some(session) = session_of(key) {
            self.sessions.insert(session);
            if table == Some(Table::Queue) {
                self.copies.extend(number.map(|seq| (session, seq)));
            }
        }
    }

    /// Returns whether a copy was left out, which may refer to any shared message.
    pub(super) fn hides_references(&self) -> bool {
        !self.copies.is_empty() || self.last_shared_seq.is_some()
    }

    /// Removes the writes to the affected sessions from a cleanup. Their rows only look orphaned.
    pub(super) fn exclude_from(&self, cleanup: Batch) -> Batch {
        let mut rest = Batch::new();
        for write in cleanup.into_writes() {
            let (Write::Put(key, _) | Write::Delete(key)) = &write;
            if !session_of(key).is_some_and(|session| self.sessions.contains(&session)) {
                rest.push(write);
            }
        }
        rest
    }
}

/// Returns the session that a row belongs to.
fn session_of(key: &[u8]) -> Option<StoredKey> {
    use Table::{Filter, Queue, Received, Session, Spare, Will};
    if [Session, Spare, Filter, Received, Will, Queue].contains(&Table::of(key)?) {
        keys::owner_of(key)
    } else {
        None
    }
}

/// The sessions that must not connect. All MQTT components of a process share this value.
#[derive(Debug, Default)]
pub(crate) struct UndecodableSessions(OnceLock<HashSet<StoredKey>>);

impl UndecodableSessions {
    /// Takes the result of the first scan. This process writes only rows that it can decode.
    pub(super) fn set(&self, found: &Undecodable) {
        self.0.get_or_init(|| found.sessions.clone());
    }

    /// Returns whether a session is among them. `key` is called only if there are any.
    pub(crate) fn contains(&self, key: impl FnOnce() -> StoredKey) -> bool {
        let sessions = self.0.get();
        sessions.is_some_and(|sessions| !sessions.is_empty() && sessions.contains(&key()))
    }
}
