//! Who may come in: the caps a binding applies before and after a handshake.

use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use weida_core::Fingerprint;

/// How long a handshake keeps its place when all are taken and another dial
/// comes. An honest one is through by then. Were it less, a crowd that redials at
/// once would have nobody get in.
const FAIR_TIME: Duration = Duration::from_secs(1);

/// Counts of one binding. `[weida CN-8, CN-9, CN-10]`
#[derive(Debug, Default)]
pub(super) struct Places {
    connections: AtomicUsize,
    handshakes: Mutex<Handshakes>,
    /// Told when the last handshake in progress ends.
    quiet: Notify,
    per_peer: Mutex<HashMap<Fingerprint, usize>>,
}

/// The handshakes in progress, oldest first.
#[derive(Debug, Default)]
struct Handshakes {
    next: u64,
    running: BTreeMap<u64, (Instant, CancellationToken)>,
}

/// A place among a binding's connections; dropping it frees the place.
#[derive(Debug)]
pub(super) struct Place(Arc<Places>);

/// A place among a binding's handshakes.
#[derive(Debug)]
pub(super) struct Handshaking {
    places: Arc<Places>,
    id: u64,
    taken_away: CancellationToken,
}

impl Handshaking {
    /// Resolves when a newer dial gets this place.
    pub(super) async fn taken_away(&self) {
        self.taken_away.cancelled().await;
    }
}

/// A place among one key's connections.
#[derive(Debug)]
pub(super) struct PeerPlace {
    places: Arc<Places>,
    peer: Fingerprint,
}

impl Places {
    pub(super) fn enter(self: &Arc<Self>, max: usize) -> Option<Place> {
        take(&self.connections, max).then(|| Place(Arc::clone(self)))
    }

    /// A place for one more handshake; when all are taken that of the oldest, if it
    /// had its time. So those who never end theirs keep nobody out.
    pub(super) fn shake(self: &Arc<Self>, max: usize, now: Instant) -> Option<Handshaking> {
        let mut handshakes = self.shaking();
        if handshakes.running.len() >= max {
            let oldest = handshakes.running.first_entry()?;
            if now.saturating_duration_since(oldest.get().0) < FAIR_TIME {
                return None;
            }
            oldest.remove().1.cancel();
        }
        let id = handshakes.next;
        handshakes.next += 1;
        let taken_away = CancellationToken::new();
        let place = (now, taken_away.clone());
        handshakes.running.insert(id, place);
        Some(Handshaking {
            places: Arc::clone(self),
            id,
            taken_away,
        })
    }

    pub(super) fn handshakes(&self) -> usize {
        self.shaking().running.len()
    }

    fn shaking(&self) -> MutexGuard<'_, Handshakes> {
        self.handshakes
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits until no handshake is in progress.
    pub(super) async fn handshakes_done(&self) {
        loop {
            let quiet = self.quiet.notified();
            if self.handshakes() == 0 {
                return;
            }
            quiet.await;
        }
    }

    /// A place for `peer`, unless it holds `max` already.
    pub(super) fn admit_peer(self: &Arc<Self>, peer: Fingerprint, max: usize) -> Option<PeerPlace> {
        let mut held = self.per_peer.lock().unwrap_or_else(PoisonError::into_inner);
        // No entry for a key that is not let in: anybody can make up keys.
        let count = held.get(&peer).copied().unwrap_or(0);
        if count >= max {
            return None;
        }
        held.insert(peer, count + 1);
        Some(PeerPlace {
            places: Arc::clone(self),
            peer,
        })
    }
}

fn take(count: &AtomicUsize, max: usize) -> bool {
    count
        .fetch_update(Ordering::AcqRel, Ordering::Acquire, |now| {
            (now < max).then_some(now + 1)
        })
        .is_ok()
}

impl Drop for Place {
    fn drop(&mut self) {
        self.0.connections.fetch_sub(1, Ordering::AcqRel);
    }
}

impl Drop for Handshaking {
    fn drop(&mut self) {
        let mut handshakes = self.places.shaking();
        handshakes.running.remove(&self.id);
        let is_last = handshakes.running.is_empty();
        drop(handshakes);
        if is_last {
            self.places.quiet.notify_waiters();
        }
    }
}

impl Drop for PeerPlace {
    fn drop(&mut self) {
        let mut held = self
            .places
            .per_peer
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        if let Some(count) = held.get_mut(&self.peer) {
            *count -= 1;
            if *count == 0 {
                held.remove(&self.peer);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cn_9_a_key_that_is_not_let_in_leaves_nothing_behind() {
        let places = Arc::<Places>::default();
        let peer = Fingerprint::from_bytes([7; 32]);
        let first = places.admit_peer(peer, 1);
        assert!(first.is_some());
        assert!(places.admit_peer(peer, 1).is_none());
        drop(first);
        assert!(places.admit_peer(peer, 0).is_none());
        assert!(places.per_peer.lock().unwrap().is_empty());
    }

    /// A crowd that comes at once is served in its order; one that does not get on
    /// makes room.
    #[test]
    fn cn_10_the_oldest_handshake_goes_when_it_had_its_time() {
        let (places, start) = (Arc::<Places>::default(), Instant::now());
        let later = start + FAIR_TIME / 2;
        let first = places.shake(2, start).unwrap();
        let second = places.shake(2, later).unwrap();
        assert!(places.shake(2, later).is_none());
        let third = places.shake(2, start + FAIR_TIME).unwrap();
        let gone = [&first, &second, &third].map(|it| it.taken_away.is_cancelled());
        assert_eq!((gone, places.handshakes()), ([true, false, false], 2));
        drop(first);
        assert_eq!(
            places.handshakes(),
            2,
            "the evicted permit was already released"
        );
        assert!(places.shake(2, start + FAIR_TIME).is_none());
        drop((second, third));
        assert_eq!(places.handshakes(), 0);
        assert!(places.shake(0, start).is_none());
    }
}
