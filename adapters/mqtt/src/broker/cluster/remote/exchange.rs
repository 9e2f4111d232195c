//! Delivers a client's QoS 2 message once to the sessions of another shard, even if either shard
//! moves in the middle of the exchange.
//!
//! 1. The publisher's shard stores an [`ExchangeId`] with the packet identifier, and then forwards
//!    the message. Every retry has the same ID.
//! 2. The other shard stores the ID in one transaction with its copies, and skips later attempts.
//! 3. After PUBREL, the publisher's shard tells it to forget the ID.
//!
//! No ID is used twice, so it does no harm if a failure skips step 3.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use parking_lot::Mutex;

use super::{Peers, shards_in};
use crate::broker::session::{ExchangeId, Journal, JournalToken};

/// The most IDs that a shard remembers. It forgets the oldest first.
pub(super) const MAX_EXCHANGES: usize = 65_536;

impl ExchangeId {
    pub(crate) fn random() -> Self {
        let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH);
        Self(since_epoch.unwrap_or_default().as_secs(), rand::random())
    }

    pub(crate) fn to_bytes(self) -> [u8; 16] {
        (u128::from(self.0) << 64 | u128::from(self.1)).to_be_bytes()
    }
}

/// An exchange on the publisher's shard. The session and the queued forwards share it.
///
/// The other shards forget it when it has been [closed](Self::close) and dropped.
#[derive(Debug)]
pub(crate) struct Exchange {
    pub(crate) id: ExchangeId,
    state: Mutex<ExchangeState>,
}

#[derive(Debug, Default)]
struct ExchangeState {
    commit: JournalToken,
    /// Set when the message is first forwarded.
    peers: Option<Arc<Peers>>,
    /// One bit for each shard to which the message was forwarded.
    shards: u64,
    is_closed: bool,
}

impl Exchange {
    pub(crate) fn new(id: ExchangeId) -> Arc<Self> {
        Arc::new(Self {
            id,
            state: Mutex::default(),
        })
    }

    /// Returns the token that commits when the ID is stored.
    pub(crate) fn commit(&self) -> JournalToken {
        self.state.lock().commit
    }

    pub(crate) fn set_commit(&self, commit: JournalToken) {
        self.state.lock().commit = commit;
    }

    /// Records that the client will not send the message again.
    pub(crate) fn close(&self) {
        self.state.lock().is_closed = true;
    }

    pub(super) fn add_shards(&self, peers: &Arc<Peers>, shards: u64) {
        let mut state = self.state.lock();
        (state.peers, state.shards) = (Some(Arc::clone(peers)), state.shards | shards);
    }
}

impl Drop for Exchange {
    fn drop(&mut self) {
        let state = self.state.get_mut();
        if let Some(peers) = state.peers.as_ref().filter(|_| state.is_closed) {
            shards_in(state.shards).for_each(|shard| peers.link(shard).release(self.id));
        }
    }
}

/// The exchanges of other shards whose messages the sessions here already have.
#[derive(Debug, Default)]
pub(crate) struct DeliveredExchanges(
    /// An exchange that is stored has the commit token of its row.
    Mutex<BTreeMap<ExchangeId, Option<JournalToken>>>,
);

impl DeliveredExchanges {
    /// Adds the exchanges that were loaded from the store.
    pub(crate) fn restore(&self, ids: Vec<ExchangeId>) {
        let stored = ids
            .into_iter()
            .map(|id| (id, Some(JournalToken::COMMITTED)));
        self.0.lock().extend(stored);
    }

    /// Returns the commit token of the copies if the message has been delivered.
    pub(crate) fn get(&self, id: ExchangeId) -> Option<JournalToken> {
        self.0.lock().get(&id).map(|row| row.unwrap_or_default())
    }

    /// Records a delivery. Set `is_durable` if one of its copies is stored, to store the ID too.
    pub(crate) fn insert(
        &self,
        id: ExchangeId,
        is_durable: bool,
        journal: &dyn Journal,
    ) -> JournalToken {
        let mut exchanges = self.0.lock();
        if exchanges.len() >= MAX_EXCHANGES
            && let Some((oldest, Some(_))) = exchanges.pop_first()
        {
            journal.delete_exchange(oldest);
        }
        let row = is_durable.then(|| journal.save_exchange(id));
        exchanges.insert(id, row);
        row.unwrap_or_default()
    }

    pub(crate) fn remove(&self, id: ExchangeId, journal: &dyn Journal) {
        if self.0.lock().remove(&id).flatten().is_some() {
            journal.delete_exchange(id);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::broker::session::NoopJournal;

    #[test]
    fn oldest_exchange_is_forgotten_at_the_limit() {
        let delivered = DeliveredExchanges::default();
        for second in 0..=MAX_EXCHANGES as u64 {
            let _: JournalToken = delivered.insert(ExchangeId(second, 0), true, &NoopJournal);
        }
        assert!(delivered.get(ExchangeId(0, 0)).is_none());
        assert!(delivered.get(ExchangeId(1, 0)).is_some());
    }

    /// A shard that moves drops its open exchanges, and the next owner continues them.
    #[test]
    fn only_a_closed_exchange_is_released() {
        let peers = Arc::new(Peers::new(0, 3));
        let [open, closed] = [1, 2].map(|number| Exchange::new(ExchangeId(0, number)));
        open.add_shards(&peers, 0b100);
        closed.add_shards(&peers, 0b100);
        closed.close();
        drop((open, closed));
        assert_eq!(peers.link(1).take_released(), []);
        assert_eq!(peers.link(2).take_released(), [ExchangeId(0, 2)]);
    }
}
