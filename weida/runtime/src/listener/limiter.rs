//! Limits on the connections, handshakes and per-peer connections of a binding.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use weida_core::Fingerprint;

/// Minimum age at which a handshake can be evicted for a new one. Legitimate handshakes finish
/// sooner. With a shorter time, clients that reconnect all at once would evict each other.
const MIN_EVICTION_AGE: Duration = Duration::from_secs(1);

/// Connection and handshake counts of one binding.
#[derive(Debug, Default)]
pub(super) struct ConnectionLimiter {
    connections: AtomicUsize,
    handshakes: Mutex<Handshakes>,
    /// Notified when the last handshake in progress ends.
    idle: Notify,
    per_peer: Mutex<HashMap<Fingerprint, usize>>,
}

/// The handshakes in progress, oldest first.
#[derive(Debug, Default)]
struct Handshakes {
    next: u64,
    running: BTreeMap<u64, (Instant, CancellationToken)>,
}

/// A permit for one connection, released on drop.
#[derive(Debug)]
pub(super) struct ConnectionPermit(Arc<ConnectionLimiter>);

/// A permit for one handshake, released on drop.
#[derive(Debug)]
pub(super) struct HandshakePermit {
    limiter: Arc<ConnectionLimiter>,
    id: u64,
    evicted: CancellationToken,
}

impl HandshakePermit {
    /// Waits until this handshake is evicted for a newer one.
    pub(super) async fn evicted(&self) {
        self.evicted.cancelled().await;
    }
}

/// A permit for one connection of an authenticated peer, released on drop.
#[derive(Debug)]
pub(super) struct PeerPermit {
    limiter: Arc<ConnectionLimiter>,
    peer: Fingerprint,
}

impl ConnectionLimiter {
    pub(super) fn admit_connection(self: &Arc<Self>, max: usize) -> Option<ConnectionPermit> {
        try_increment(&self.connections, max).then(|| ConnectionPermit(Arc::clone(self)))
    }

    /// Acquires a handshake permit. At the limit, evicts the oldest handshake if it is old enough,
    /// so that stalled handshakes cannot lock out other clients.
    pub(super) fn admit_handshake(
        self: &Arc<Self>,
        max: usize,
        now: Instant,
    ) -> Option<HandshakePermit> {
        let mut handshakes = self.handshakes.lock();
        if handshakes.running.len() >= max {
            let oldest = handshakes.running.first_entry()?;
            if now.saturating_duration_since(oldest.get().0) < MIN_EVICTION_AGE {
                return None;
            }
            oldest.remove().1.cancel();
        }
        let id = handshakes.next;
        handshakes.next += 1;
        let evicted = CancellationToken::new();
        let entry = (now, evicted.clone());
        handshakes.running.insert(id, entry);
        Some(HandshakePermit {
            limiter: Arc::clone(self),
            id,
            evicted,
        })
    }

    pub(super) fn handshakes(&self) -> usize {
        self.handshakes.lock().running.len()
    }

    /// Waits until no handshake is in progress.
    pub(super) async fn handshakes_done(&self) {
        loop {
            let idle = self.idle.notified();
            if self.handshakes() == 0 {
                return;
            }
            idle.await;
        }
    }

    /// Acquires a permit for `peer`, unless it already holds `max`.
    pub(super) fn admit_peer(
        self: &Arc<Self>,
        peer: Fingerprint,
        max: usize,
    ) -> Option<PeerPermit> {
        let mut counts = self.per_peer.lock();
        // Do not insert an entry for a rejected key, because clients can generate keys freely.
        let count = counts.get(&peer).copied().unwrap_or(0);
        if count >= max {
            return None;
        }
        counts.insert(peer, count + 1);
        Some(PeerPermit {
            limiter: Arc::clone(self),
            peer,
        })
    }
}

fn try_increment(count: &AtomicUsize, max: usize) -> bool {
    count
        .fetch_update(Ordering::AcqRel, Ordering::Acquire, |current| {
            (current < max).then_some(current + 1)
        })
        .is_ok()
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        self.0.connections.fetch_sub(1, Ordering::AcqRel);
    }
}

impl Drop for HandshakePermit {
    fn drop(&mut self) {
        let mut handshakes = self.limiter.handshakes.lock();
        handshakes.running.remove(&self.id);
        let is_last = handshakes.running.is_empty();
        drop(handshakes);
        if is_last {
            self.limiter.idle.notify_waiters();
        }
    }
}

impl Drop for PeerPermit {
    fn drop(&mut self) {
        let mut counts = self.limiter.per_peer.lock();
        if let Some(count) = counts.get_mut(&self.peer) {
            *count -= 1;
            if *count == 0 {
                counts.remove(&self.peer);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejected_peer_leaves_no_entry() {
        let limiter = Arc::<ConnectionLimiter>::default();
        let peer = Fingerprint::from_bytes([7; 32]);
        let first = limiter.admit_peer(peer, 1);
        assert!(first.is_some());
        assert!(limiter.admit_peer(peer, 1).is_none());
        drop(first);
        assert!(limiter.admit_peer(peer, 0).is_none());
        assert!(limiter.per_peer.lock().is_empty());
    }

    #[test]
    fn oldest_handshake_is_evicted_after_the_minimum_age() {
        let (limiter, start) = (Arc::<ConnectionLimiter>::default(), Instant::now());
        let later = start + MIN_EVICTION_AGE / 2;
        let first = limiter.admit_handshake(2, start).unwrap();
        let second = limiter.admit_handshake(2, later).unwrap();
        assert!(limiter.admit_handshake(2, later).is_none());
        let third = limiter
            .admit_handshake(2, start + MIN_EVICTION_AGE)
            .unwrap();
        let cancelled = [&first, &second, &third].map(|permit| permit.evicted.is_cancelled());
        assert_eq!((cancelled, limiter.handshakes()), ([true, false, false], 2));
        drop(first);
        assert_eq!(
            limiter.handshakes(),
            2,
            "the evicted permit was already released"
        );
        assert!(
            limiter
                .admit_handshake(2, start + MIN_EVICTION_AGE)
                .is_none()
        );
        drop((second, third));
        assert_eq!(limiter.handshakes(), 0);
        assert!(limiter.admit_handshake(0, start).is_none());
    }
}
