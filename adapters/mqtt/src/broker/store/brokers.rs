//! Persistence of the gateway's own client sessions with remote brokers. They reuse the tables of
//! server-side sessions:
//!
//! ```text
//! S K             session: broker name and client ID
//! F K H(filter)   subscription at the broker
//! I K id u16      incoming QoS 2 message, not yet released
//! Q K seq u64     outgoing message, not yet completed
//! ```

use std::borrow::Cow;
use std::sync::Arc;

use weida_engine::store::key_hash;

use super::keys;
use super::load::{BROKER_PRINCIPAL_PREFIX, StoredSession};
use super::rows::{FilterRow, SessionRow, encode_row};
use super::undecodable::UndecodableSessions;
use super::writer::{AwaitedBy, StoreWriter};
use crate::broker::session::stored_key::{QueueId, StoredKey};
use crate::broker::session::{Journal, JournalToken, Persister};
use crate::codec::TopicFilter;

/// The stored sessions with one broker, and the writer for their rows.
#[derive(Debug)]
pub(crate) struct StoredBroker {
    pub(crate) writer: Arc<StoreWriter>,
    pub(crate) sessions: Vec<StoredSession>,
}

impl StoredBroker {
    /// Returns whether any of the stored sessions has undecodable rows.
    pub(crate) fn has_any(&self, undecodable: &UndecodableSessions) -> bool {
        let mut sessions = self.sessions.iter();
        sessions.any(|session| undecodable.contains(|| session.key))
    }

    /// Returns the handle to a session's rows, and its stored state if there is any.
    pub(crate) fn session(
        &mut self,
        broker: &str,
        client_id: &str,
    ) -> (BrokerRows, Option<StoredSession>) {
        let rows = BrokerRows::new(&self.writer, broker, client_id);
        let mut sessions = self.sessions.iter();
        let index = sessions.position(|session| session.key == rows.key);
        (rows, index.map(|index| self.sessions.swap_remove(index)))
    }
}

/// A handle that writes the rows of one broker session.
#[derive(Debug, Clone)]
pub(crate) struct BrokerRows {
    writer: Arc<StoreWriter>,
    key: StoredKey,
    broker: Box<str>,
    client_id: Box<str>,
}

impl BrokerRows {
    pub(crate) fn new(writer: &Arc<StoreWriter>, broker: &str, client_id: &str) -> Self {
        let parts = [b"mqtt-broker", broker.as_bytes(), client_id.as_bytes()];
        Self {
            writer: Arc::clone(writer),
            key: StoredKey(key_hash(&parts)),
            broker: broker.into(),
            client_id: client_id.into(),
        }
    }

    /// Returns whether the session has undecodable rows.
    pub(crate) fn is_among(&self, undecodable: &UndecodableSessions) -> bool {
        undecodable.contains(|| self.key)
    }

    /// Returns the persister for the session's messages.
    pub(crate) fn persister(&self) -> Persister {
        let journal = Arc::clone(&self.writer) as Arc<dyn Journal>;
        Persister::new(journal, Some(QueueId::Session(self.key)))
    }

    /// Saves the session row. Without it, the session's other rows are orphans.
    pub(crate) fn save_session(&self, accepted_topics: Vec<u64>) {
        let key = keys::session(self.key);
        let row = SessionRow {
            principal: format!("{BROKER_PRINCIPAL_PREFIX}{}", self.broker).into(),
            client_id: Cow::Borrowed(&self.client_id),
            // The broker controls the session's expiry. Unsent messages must outlive it.
            expiry_secs: u32::MAX,
            accepted_topics,
            ..SessionRow::default()
        };
        let value = encode_row(&key, &row);
        self.writer.put(key, Some(value), AwaitedBy::Session, false);
    }

    /// Deletes the session row.
    pub(crate) fn delete_session(&self) {
        self.writer
            .put(keys::session(self.key), None, AwaitedBy::None, false);
    }

    /// Writes the row of a subscription. SUBSCRIBE and UNSUBSCRIBE wait for it.
    pub(crate) fn put_filter(&self, row: &FilterRow) -> JournalToken {
        let key = keys::filter(self.key, row.filter.as_bytes());
        let value = encode_row(&key, row);
        self.writer.put(key, Some(value), AwaitedBy::Session, false)
    }

    /// Deletes the row of a subscription.
    pub(crate) fn delete_filter(&self, filter: &TopicFilter) {
        let key = keys::filter(self.key, filter.as_bytes());
        self.writer.put(key, None, AwaitedBy::None, false);
    }
}
