//! Sessions that we have at existing brokers: the rows of our clients' sessions, with the roles changed. [mqtt 13]
//!
//! ```text
//! S K          the session: which broker, under which ClientID      F K H(filter)   what was subscribed there
//! I K id u16   QoS 2 message of the broker that it has not released Q K seq u64     message of ours that it has not finished
//! ```

use std::borrow::Cow;
use std::sync::Arc;

use weida_bridge::store::key_hash;

use super::keys::{self, Lane, StoredKey};
use super::load::StoredSession;
use super::rows::{FilterRow, SessionRow, seal};
use super::writer::{For, Writer};
use crate::codec::TopicFilter;
use crate::session::{Journal, Keeper, Token};

/// Stands where a client's principal does. No login is spelled like it.
const ROLE: &str = "broker:";

/// The stored sessions with one broker, and the writer for their rows.
#[derive(Debug)]
pub(crate) struct StoredBroker {
    pub(crate) writer: Arc<Writer>,
    pub(crate) sessions: Vec<StoredSession>,
}

/// Returns the broker's name if the row is one of our own sessions at a broker.
pub(super) fn broker_of<'a>(row: &'a SessionRow<'_>) -> Option<&'a str> {
    row.principal.strip_prefix(ROLE)
}

impl StoredBroker {
    pub(crate) fn client_ids(&self) -> impl Iterator<Item = &str> {
        self.sessions.iter().map(|session| &*session.row.client_id)
    }

    /// Returns whether a stored session has subscribed to `filter`.
    pub(crate) fn has_filter(&self, client_id: &str, filter: &TopicFilter) -> bool {
        let sessions = self
            .sessions
            .iter()
            .filter(|session| session.row.client_id == client_id);
        sessions
            .flat_map(|session| &session.filters)
            .any(|row| row.filter == filter.as_str())
    }

    /// Where the session with this ClientID is kept, and what it had.
    pub(crate) fn session(
        &mut self,
        broker: &str,
        client_id: &str,
    ) -> (BrokerRows, Option<StoredSession>) {
        let key = StoredKey(key_hash(&[
            b"mqtt-broker",
            broker.as_bytes(),
            client_id.as_bytes(),
        ]));
        let at = self.sessions.iter().position(|session| session.key == key);
        let rows = BrokerRows {
            writer: Arc::clone(&self.writer),
            key,
        };
        (rows, at.map(|at| self.sessions.swap_remove(at)))
    }
}

/// The rows of one session of ours.
#[derive(Debug, Clone)]
pub(crate) struct BrokerRows {
    writer: Arc<Writer>,
    key: StoredKey,
}

impl BrokerRows {
    /// What the exchanges of the session are told to.
    pub(crate) fn keeper(&self) -> Keeper {
        let journal = Arc::clone(&self.writer) as Arc<dyn Journal>;
        Keeper::new(journal, Some(Lane::Session(self.key)))
    }

    /// The session exists; without this its other rows are nobody's.
    pub(crate) fn lives(&self, broker: &str, client_id: &str) {
        let key = keys::session(self.key);
        let row = SessionRow {
            group: Cow::Borrowed(""),
            principal: format!("{ROLE}{broker}").into(),
            also: Vec::new(),
            user: None,
            client_id: client_id.into(),
            // How long it lives is the broker's matter; what we owe does not expire with it.
            expiry_secs: u32::MAX,
            left_at: None,
            sent: None,
        };
        let value = seal(&key, &row);
        self.writer.put(key, Some(value), For::Sessions, false);
    }

    /// Writes the row of a subscription. SUBSCRIBE and UNSUBSCRIBE wait for it.
    pub(crate) fn put_filter(&self, row: &FilterRow) -> Token {
        let key = keys::filter(self.key, row.filter.as_bytes());
        let value = seal(&key, row);
        self.writer.put(key, Some(value), For::Sessions, false)
    }

    /// The broker's session does not have the filter any more.
    pub(crate) fn withdrawn(&self, filter: &TopicFilter) {
        let key = keys::filter(self.key, filter.as_bytes());
        self.writer.put(key, None, For::Nobody, false);
    }
}
