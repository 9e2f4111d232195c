//! A round-robin queue of unread transfers at one path, so that a peer that opens transfers and
//! stalls delays only itself.
//!
//! Queued transfers are unread, so their bytes are bounded by the flow-control windows of their
//! connections.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use weida_core::PeerIdentity;

use crate::connection::ConnectionId;

/// Maximum number of one peer's transfers that a receiver reads at once.
pub(super) const MAX_READS_PER_PEER: usize = 16;
/// Maximum number of queued transfers per peer. Further ones are rejected.
const MAX_QUEUED_PER_PEER: usize = 2048;
/// Number of queued transfers at which the queue is full.
const MAX_QUEUED: usize = 16 * MAX_QUEUED_PER_PEER;
/// Number of queued transfers at which those of lost connections are first looked for.
const FIRST_SWEEP_AT: usize = 2048;
/// Number of tracked peers above which idle ones are removed.
const PEER_CLEANUP_THRESHOLD: usize = 1024;

/// The key for fair queueing: an authenticated peer across all its connections, or an anonymous
/// peer's connection.
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
pub enum SenderKey {
    /// An authenticated peer.
    Peer(PeerIdentity),
    /// The connection of an anonymous peer.
    Connection(ConnectionId),
}

impl SenderKey {
    /// Returns the key for a transfer of `peer` on `connection`.
    pub const fn new(peer: Option<PeerIdentity>, connection: ConnectionId) -> Self {
        match peer {
            Some(peer) => Self::Peer(peer),
            None => Self::Connection(connection),
        }
    }
}

/// A queue that serves its peers round-robin, and limits the concurrent reads of each.
#[derive(Debug)]
pub struct FairQueue<K, T> {
    peers: HashMap<K, PeerQueue<T>>,
    /// The peers with queued transfers, in round-robin order.
    order: VecDeque<K>,
    /// Transfers of lost connections. They come first and use no share, because reading them never
    /// waits.
    swept: VecDeque<T>,
    /// The number of transfers at which the next sweep runs.
    sweep_at: usize,
    /// The number of transfers in `peers`.
    queued: usize,
    max_reads: usize,
}

#[derive(Debug)]
struct PeerQueue<T> {
    /// The number of its [`ReadPermit`]s.
    reading: Arc<AtomicUsize>,
    queued: VecDeque<T>,
}

/// A guard that is held while a transfer is being read.
#[derive(Debug)]
#[must_use]
pub struct ReadPermit {
    reading: Arc<AtomicUsize>,
}

impl ReadPermit {
    fn new(reading: Arc<AtomicUsize>) -> Self {
        reading.fetch_add(1, Ordering::Relaxed);
        Self { reading }
    }
}

impl Drop for ReadPermit {
    fn drop(&mut self) {
        self.reading.fetch_sub(1, Ordering::Relaxed);
    }
}

impl<T> PeerQueue<T> {
    fn reading(&self) -> usize {
        self.reading.load(Ordering::Relaxed)
    }
}

impl<K: Copy + Eq + std::hash::Hash, T> FairQueue<K, T> {
    /// Creates a queue for a receiver with this `capacity`. One peer can read at most half that
    /// many transfers at once, but always at least one.
    pub fn new(capacity: usize) -> Self {
        Self::with_max_reads((capacity / 2).clamp(1, MAX_READS_PER_PEER))
    }

    /// Creates a queue that gives each peer at most `max_reads` permits at once.
    pub(crate) fn with_max_reads(max_reads: usize) -> Self {
        Self {
            peers: HashMap::new(),
            order: VecDeque::new(),
            swept: VecDeque::new(),
            sweep_at: FIRST_SWEEP_AT,
            queued: 0,
            max_reads,
        }
    }

    /// Queues a transfer behind the others of its peer.
    ///
    /// # Errors
    /// Returns the transfer if its peer has too many queued.
    pub fn try_push(&mut self, key: K, transfer: T) -> Result<(), T> {
        let peer = self.peers.get(&key);
        if peer.is_some_and(|peer| peer.queued.len() >= MAX_QUEUED_PER_PEER) {
            return Err(transfer);
        }
        self.enqueue(key, transfer);
        Ok(())
    }

    /// Queues a transfer that must not be rejected. `is_lost` returns whether the connection of a
    /// transfer has ended.
    ///
    /// A caller that can read should not wait while the queue [is full](Self::is_full), because one
    /// peer could then stop the others. The stream limit bounds the transfers of each open
    /// connection, and those of lost connections are moved to the front when they accumulate.
    pub fn push(&mut self, key: K, transfer: T, is_lost: impl Fn(&T) -> bool) {
        self.enqueue(key, transfer);
        if self.queued >= self.sweep_at {
            self.sweep(is_lost);
        }
    }

    fn sweep(&mut self, is_lost: impl Fn(&T) -> bool) {
        let mut lost = VecDeque::new();
        for peer in self.peers.values_mut() {
            // Going backwards keeps the order of a connection that is lost during the sweep.
            for transfer in std::mem::take(&mut peer.queued).into_iter().rev() {
                if is_lost(&transfer) {
                    lost.push_front(transfer);
                } else {
                    peer.queued.push_front(transfer);
                }
            }
        }
        self.swept.append(&mut lost);
        // This recounts the transfers, and ends the turns of peers that have none.
        self.retain(|_, _| true);
        self.sweep_at = FIRST_SWEEP_AT.max(2 * self.queued);
    }

    fn enqueue(&mut self, key: K, transfer: T) {
        if self.peers.len() >= PEER_CLEANUP_THRESHOLD && !self.peers.contains_key(&key) {
            self.peers
                .retain(|_, peer| peer.reading() > 0 || !peer.queued.is_empty());
        }
        let peer = self.peers.entry(key).or_insert_with(|| PeerQueue {
            reading: Arc::default(),
            queued: VecDeque::new(),
        });
        if peer.queued.is_empty() {
            self.order.push_back(key);
        }
        peer.queued.push_back(transfer);
        self.queued += 1;
    }

    /// Drops the queued transfers for which `keep` returns false.
    pub fn retain(&mut self, mut keep: impl FnMut(&K, &T) -> bool) {
        self.queued = 0;
        self.order.retain(|key| {
            self.peers.get_mut(key).is_some_and(|peer| {
                peer.queued.retain(|transfer| keep(key, transfer));
                self.queued += peer.queued.len();
                !peer.queued.is_empty()
            })
        });
    }

    /// Returns the number of queued transfers.
    pub fn len(&self) -> usize {
        self.queued + self.swept.len()
    }

    /// Returns whether no transfer is queued.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns whether the total limit is reached.
    pub fn is_full(&self) -> bool {
        self.len() >= MAX_QUEUED
    }

    /// Returns the next transfer of the first peer that is below its read limit.
    pub fn pop(&mut self) -> Option<(ReadPermit, T)> {
        self.pop_below(self.max_reads)
    }

    /// Like [`pop`](Self::pop), but if the reader is full, only for a peer without a read. Slow
    /// peers can thus fill the reader without stopping the others.
    pub fn pop_for(&mut self, is_reader_full: bool) -> Option<(ReadPermit, T)> {
        if is_reader_full {
            self.pop_below(1)
        } else {
            self.pop()
        }
    }

    fn pop_below(&mut self, max_reads: usize) -> Option<(ReadPermit, T)> {
        if let Some(transfer) = self.swept.pop_front() {
            return Some((ReadPermit::new(Arc::default()), transfer));
        }
        let index = self
            .order
            .iter()
            .position(|peer| self.may_read(peer, max_reads))?;
        let key = self.order.remove(index)?;
        let peer = self.peers.get_mut(&key)?;
        let transfer = peer.queued.pop_front()?;
        self.queued -= 1;
        if !peer.queued.is_empty() {
            self.order.push_back(key);
        }
        Some((ReadPermit::new(Arc::clone(&peer.reading)), transfer))
    }

    fn may_read(&self, peer: &K, max_reads: usize) -> bool {
        let peer = self.peers.get(peer);
        peer.is_some_and(|peer| peer.reading() < max_reads)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A stalled peer uses only its share. The others are served round-robin, each in its own
    /// order.
    #[test]
    fn peers_are_served_round_robin() {
        let mut queue = FairQueue::new(4352);
        for n in 0..100 {
            queue.try_push("stalls", n).unwrap();
        }
        let stalled: Vec<_> = std::iter::from_fn(|| queue.pop()).collect();
        assert_eq!(stalled.len(), MAX_READS_PER_PEER);
        for n in 0..3 {
            queue.try_push("a", n).unwrap();
            queue.try_push("b", 10 + n).unwrap();
        }
        let started: Vec<_> = std::iter::from_fn(|| queue.pop().map(|entry| entry.1)).collect();
        assert_eq!(started, [0, 10, 1, 11, 2, 12]);
        assert!(queue.pop().is_none());
        drop(stalled);
        assert_eq!(queue.pop().unwrap().1, MAX_READS_PER_PEER);
    }

    #[test]
    fn transfers_of_lost_connections_do_not_accumulate_behind_a_stalled_read() {
        let mut queue = FairQueue::new(2);
        let is_lost = |number: &usize| *number >= 10;
        queue.push("peer", 0, is_lost);
        let stalled = queue.pop().unwrap();
        let mut read = Vec::new();
        for number in 1..10 * FIRST_SWEEP_AT {
            queue.push("peer", number, is_lost);
            read.extend(std::iter::from_fn(|| queue.pop().map(|entry| entry.1)));
            assert!(queue.len() < FIRST_SWEEP_AT);
        }
        assert!(read.iter().copied().eq(10..10 + read.len()));
        drop(stalled);
        assert_eq!(queue.pop().unwrap().1, 1);
    }

    /// Transfers above the per-peer limit are rejected, and idle peers are removed.
    #[test]
    fn queue_is_bounded_per_peer() {
        let mut queue = FairQueue::new(2);
        let accepted = (0..).take_while(|n| queue.try_push(0, *n).is_ok());
        assert_eq!(accepted.count(), MAX_QUEUED_PER_PEER);
        let first = queue.pop().unwrap();
        assert!(queue.pop().is_none(), "a peer gets half of the capacity");
        for peer in 1..5000 {
            queue.try_push(peer, 0).unwrap();
            assert!(queue.pop().is_some());
        }
        assert!(queue.peers.len() <= PEER_CLEANUP_THRESHOLD);
        drop(first);
        assert_eq!(queue.pop().unwrap().1, 1);
    }
}
