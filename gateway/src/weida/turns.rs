//! Whose transfer is read next at one path. Peers take turns, so whoever begins transfers and does not go on with them holds
//! up nobody but itself.
//!
//! What waits here is not read yet: its bytes are bounded by the windows of its connection.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use weida::ConnectionId;
use weida_core::PeerIdentity;

/// Transfers of one peer that may be read at once, of all that one pump reads.
const SHARE: usize = 16;
/// Transfers of one peer that wait for their turn; one more is refused.
const MAX_WAITING: usize = 2048;
/// Transfers of all peers that wait; beyond it no further ones are taken off the connections.
const MAX_WAITING_ALL: usize = 16 * MAX_WAITING;
/// Peers remembered before those without a transfer are forgotten.
const MANY_PEERS: usize = 1024;

/// Who sends: a proved peer on however many connections, or an anonymous one on this connection.
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
pub(super) enum Sender {
    Peer(PeerIdentity),
    Connection(ConnectionId),
}

impl Sender {
    pub(super) const fn new(peer: Option<PeerIdentity>, connection: ConnectionId) -> Self {
        match peer {
            Some(peer) => Self::Peer(peer),
            None => Self::Connection(connection),
        }
    }
}

/// Transfers that wait for their turn at one path.
#[derive(Debug)]
pub(super) struct Turns<K, T> {
    peers: HashMap<K, Peer<T>>,
    /// Those with something that waits, whose turn comes first in front.
    order: VecDeque<K>,
    waiting: usize,
    share: usize,
}

#[derive(Debug)]
struct Peer<T> {
    /// Each transfer that is being read has one of it.
    reading: Arc<()>,
    waiting: VecDeque<T>,
}

/// Held while a transfer is being read.
#[derive(Debug)]
#[must_use]
pub(super) struct Turn {
    _reading: Arc<()>,
}

impl<T> Peer<T> {
    fn reading(&self) -> usize {
        Arc::strong_count(&self.reading) - 1
    }
}

impl<K: Copy + Eq + std::hash::Hash, T> Turns<K, T> {
    /// Turns in front of a route with so many places: no peer gets all of them.
    pub(super) fn new(places: usize) -> Self {
        Self {
            peers: HashMap::new(),
            order: VecDeque::new(),
            waiting: 0,
            share: (places / 2).clamp(1, SHARE),
        }
    }

    /// Puts a transfer behind the others of its peer.
    ///
    /// # Errors
    /// The transfer, when too many of them wait.
    pub(super) fn arrive(&mut self, from: K, transfer: T) -> Result<(), T> {
        let peer = self.peers.get(&from);
        if peer.is_some_and(|peer| peer.waiting.len() >= MAX_WAITING) {
            return Err(transfer);
        }
        self.push(from, transfer);
        Ok(())
    }

    /// Queues a transfer that must not be refused. The caller bounds them with
    /// [`is_full`](Self::is_full).
    pub(super) fn push(&mut self, from: K, transfer: T) {
        if self.peers.len() >= MANY_PEERS && !self.peers.contains_key(&from) {
            self.peers
                .retain(|_, peer| peer.reading() > 0 || !peer.waiting.is_empty());
        }
        let peer = self.peers.entry(from).or_insert_with(|| Peer {
            reading: Arc::new(()),
            waiting: VecDeque::new(),
        });
        if peer.waiting.is_empty() {
            self.order.push_back(from);
        }
        peer.waiting.push_back(transfer);
        self.waiting += 1;
    }

    /// Drops the waiting transfers for which `keep` returns false.
    pub(super) fn retain(&mut self, mut keep: impl FnMut(&K, &T) -> bool) {
        self.waiting = 0;
        self.order.retain(|from| {
            self.peers.get_mut(from).is_some_and(|peer| {
                peer.waiting.retain(|transfer| keep(from, transfer));
                self.waiting += peer.waiting.len();
                !peer.waiting.is_empty()
            })
        });
    }

    /// Returns the number of waiting transfers.
    pub(super) const fn len(&self) -> usize {
        self.waiting
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.waiting == 0
    }

    /// Whether no further transfer may be taken.
    pub(super) const fn is_full(&self) -> bool {
        self.waiting >= MAX_WAITING_ALL
    }

    /// The transfer whose turn it is.
    pub(super) fn next(&mut self) -> Option<(Turn, T)> {
        let at = self.order.iter().position(|peer| self.may_begin(peer))?;
        let whose = self.order.remove(at)?;
        let peer = self.peers.get_mut(&whose)?;
        let transfer = peer.waiting.pop_front()?;
        self.waiting -= 1;
        if !peer.waiting.is_empty() {
            self.order.push_back(whose);
        }
        let turn = Turn {
            _reading: Arc::clone(&peer.reading),
        };
        Some((turn, transfer))
    }

    fn may_begin(&self, peer: &K) -> bool {
        let peer = self.peers.get(peer);
        peer.is_some_and(|peer| peer.reading() < self.share)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// One that stalls keeps its share and no more; the others go on, in turns, each in its own order.
    #[test]
    fn gateway_9_peers_take_turns() {
        let mut turns = Turns::new(4352);
        for n in 0..100 {
            turns.arrive("stalls", n).unwrap();
        }
        let stalled: Vec<_> = std::iter::from_fn(|| turns.next()).collect();
        assert_eq!(stalled.len(), SHARE);
        for n in 0..3 {
            turns.arrive("a", n).unwrap();
            turns.arrive("b", 10 + n).unwrap();
        }
        let began: Vec<_> = std::iter::from_fn(|| turns.next().map(|it| it.1)).collect();
        assert_eq!(began, [0, 10, 1, 11, 2, 12]);
        assert!(turns.next().is_none());
        drop(stalled);
        assert_eq!(turns.next().unwrap().1, SHARE);
    }

    /// Whoever begins more than it may has the rest refused, and is forgotten when it is gone.
    #[test]
    fn gateway_10_what_waits_for_its_turn_is_bounded() {
        let mut turns = Turns::new(2);
        let taken = (0..).take_while(|n| turns.arrive(0, *n).is_ok());
        assert_eq!(taken.count(), MAX_WAITING);
        let held = turns.next().unwrap();
        assert!(turns.next().is_none(), "a peer gets half of the capacity");
        for peer in 1..5000 {
            turns.arrive(peer, 0).unwrap();
            assert!(turns.next().is_some());
        }
        assert!(turns.peers.len() <= MANY_PEERS);
        drop(held);
        assert_eq!(turns.next().unwrap().1, 1);
    }
}
