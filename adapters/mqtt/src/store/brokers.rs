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
use super::load::{Stored, StoredSession};
use super::rows::{FilterRow, SessionRow, seal};
use super::writer::{For, Writer};
use crate::codec::TopicFilter;
use crate::session::{Journal, Keeper, Token};

/// Stands where a client's principal does. No login is spelled like it.
const ROLE: &str = "broker:";

/// What an earlier run of the process left of its sessions at existing brokers, for
/// [`MqttConnector::with_store`](crate::client::MqttConnector::with_store).
#[derive(Debug)]
pub struct StoredBrokers {
    pub(crate) writer: Arc<Writer>,
    left: Vec<StoredSession>,
}

impl Stored {
    /// Takes out what belongs to existing brokers; the rest is the listeners'.
    #[must_use]
    pub fn take_brokers(&mut self) -> StoredBrokers {
        StoredBrokers {
            writer: Arc::new(self.writer.beside()),
            left: std::mem::take(&mut self.left.brokers),
        }
    }
}

/// Whether the row is of a session that we have somewhere else.
pub(super) fn is_broker(row: &SessionRow<'_>) -> bool {
    row.principal.starts_with(ROLE)
}

impl StoredBrokers {
    /// What belongs to one broker, written by itself: it can come and go without the others.
    #[must_use]
    pub fn take(&mut self, broker: &str) -> Self {
        let of =
            |session: &mut StoredSession| session.row.principal.strip_prefix(ROLE) == Some(broker);
        Self {
            writer: Arc::new(self.writer.beside()),
            left: self.left.extract_if(.., of).collect(),
        }
    }

    /// How many sessions belong to brokers that nobody took.
    #[must_use]
    pub fn untaken(&self) -> usize {
        self.left.len()
    }

    fn sessions<'a>(&'a self, broker: &'a str) -> impl Iterator<Item = &'a StoredSession> {
        let sessions = self.left.iter();
        sessions.filter(move |session| session.row.principal.strip_prefix(ROLE) == Some(broker))
    }

    /// Returns the client IDs of the stored sessions with a broker.
    pub(crate) fn client_ids<'a>(&'a self, broker: &'a str) -> impl Iterator<Item = &'a str> {
        self.sessions(broker).map(|session| &*session.row.client_id)
    }

    /// Returns whether a stored session has subscribed to `filter`.
    pub(crate) fn has_filter(&self, broker: &str, client_id: &str, filter: &TopicFilter) -> bool {
        self.sessions(broker)
            .filter(|session| session.row.client_id == client_id)
            .any(|session| {
                session
                    .filters
                    .iter()
                    .any(|row| row.filter == filter.as_str())
            })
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
        let at = self.left.iter().position(|session| session.key == key);
        let rows = BrokerRows {
            writer: Arc::clone(&self.writer),
            key,
        };
        (rows, at.map(|at| self.left.swap_remove(at)))
    }

    /// A session at that broker that nobody asked for: its ClientID is not ours any more.
    pub(crate) fn former(&mut self, broker: &str) -> Option<StoredSession> {
        let of = |session: &StoredSession| session.row.principal.strip_prefix(ROLE) == Some(broker);
        let at = self.left.iter().position(of);
        at.map(|at| self.left.swap_remove(at))
    }

    /// Sessions at brokers that are not configured.
    pub(crate) fn homeless(&self) -> usize {
        self.left.len()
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
