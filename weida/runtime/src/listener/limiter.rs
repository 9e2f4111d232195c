//! Limits on the connections, handshakes and per-peer connections of a binding.

use std::collections::{BTreeMap, HashMap};
use std::net::{IpAddr, Ipv6Addr};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use weida_core::Fingerprint;

use crate::access::try_increment;

/// Minimum age at which a handshake can be evicted for a new one. Legitimate handshakes finish
/// sooner. With a shorter time, clients that reconnect all at once would evict each other.
const MIN_EVICTION_AGE: Duration = Duration::from_secs(1);

/// Number of handshakes above which an address loses them after half that time.
const HANDSHAKES_PER_SOURCE: usize = 32;
/// Number of connections per second and address that [`ConnectionLimiter::admit_slowly`] admits.
const SLOW_RATE: u32 = 8;

/// The address that a limit applies to: an IPv4 address, or the /64 prefix of an IPv6 address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Source(IpAddr);

impl Source {
    pub(super) fn of(address: IpAddr) -> Self {
        Self(match address.to_canonical() {
            IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
            address @ IpAddr::V4(_) => address,
        })
    }
}

/// Connection and handshake counts of one binding.
#[derive(Debug, Default)]
pub(super) struct ConnectionLimiter {
    connections: AtomicUsize,
    handshakes: Mutex<Handshakes>,
    /// Notified when the last handshake in progress ends.
    idle: Notify,
    per_peer: Mutex<HashMap<Fingerprint, usize>>,
    /// The start of the current second, and the connections admitted slowly in it.
    slow: Mutex<Option<(Instant, HashMap<Source, u32>)>>,
}

/// The handshakes in progress, oldest first.
#[derive(Debug, Default)]
struct Handshakes {
    next: u64,
    running: BTreeMap<u64, Handshake>,
    per_source: HashMap<Source, usize>,
}

#[derive(Debug)]
struct Handshake {
    source: Source,
    since: Instant,
    evicted: CancellationToken,
}

impl Handshakes {
    /// Returns the handshake that may be evicted for a new one from `source`.
    fn victim(&self, source: Source, now: Instant) -> Option<u64> {
        let count = |source| self.per_source.get(&source).copied().unwrap_or(0);
        let most = self.per_source.values().copied().max()?;
        let mut running = self.running.iter();
        let (id, oldest) = running.find(|(_, handshake)| count(handshake.source) == most)?;
        let min_age = if count(source) + 1 < most {
            Duration::ZERO
        } else if most > HANDSHAKES_PER_SOURCE {
            MIN_EVICTION_AGE / 2
        } else {
            MIN_EVICTION_AGE
        };
        (now.saturating_duration_since(oldest.since) >= min_age).then_some(*id)
    }

    fn remove(&mut self, id: u64) -> Option<Handshake> {
        let handshake = self.running.remove(&id)?;
        let count = self.per_source.get_mut(&handshake.source)?;
        *count -= 1;
        if *count == 0 {
            self.per_source.remove(&handshake.source);
        }
        Some(handshake)
    }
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

    pub(super) fn connections(&self) -> usize {
        self.connections.load(Ordering::Acquire)
    }

    /// Counts a connection against the small rate that each address gets during an overload.
    pub(super) fn admit_slowly(&self, source: Source, now: Instant) -> bool {
        let mut slow = self.slow.lock();
        slow.take_if(|(since, _)| now.saturating_duration_since(*since) >= Duration::from_secs(1));
        let (_, counts) = slow.get_or_insert_with(|| (now, HashMap::new()));
        let count = counts.entry(source).or_default();
        *count = count.saturating_add(1);
        *count <= SLOW_RATE
    }

    /// Acquires a handshake permit. At the limit, evicts the oldest handshake of the address that
    /// has the most: at once for an address that has fewer, and otherwise if it is old enough. So
    /// stalled handshakes cannot lock out other clients.
    pub(super) fn admit_handshake(
        self: &Arc<Self>,
        max: usize,
        source: Source,
        now: Instant,
    ) -> Option<HandshakePermit> {
        let mut handshakes = self.handshakes.lock();
        if handshakes.running.len() >= max {
            let victim = handshakes.victim(source, now)?;
            handshakes.remove(victim)?.evicted.cancel();
        }
        let id = handshakes.next;
        handshakes.next += 1;
        let evicted = CancellationToken::new();
        let handshake = Handshake {
            source,
            since: now,
            evicted: evicted.clone(),
        };
        handshakes.running.insert(id, handshake);
        *handshakes.per_source.entry(source).or_default() += 1;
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

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        self.0.connections.fetch_sub(1, Ordering::AcqRel);
    }
}

impl Drop for HandshakePermit {
    fn drop(&mut self) {
        let mut handshakes = self.limiter.handshakes.lock();
        handshakes.remove(self.id);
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

    fn source(address: &str) -> Source {
        Source::of(address.parse().unwrap())
    }

    #[test]
    fn flooding_address_loses_its_handshakes_to_another_at_once() {
        let limiter = Arc::<ConnectionLimiter>::default();
        let now = Instant::now();
        let admit = |address| limiter.admit_handshake(4, source(address), now);
        let bystander = admit("192.0.2.1").unwrap();
        let flood = ["2001:db8::1", "2001:db8::2", "2001:db8::3"].map(|from| admit(from).unwrap());
        assert!(admit("2001:db8::4").is_none());
        let _newcomer = admit("::ffff:192.0.2.2").unwrap();
        assert!(flood[0].evicted.is_cancelled() && !bystander.evicted.is_cancelled());
    }

    /// Returns how many handshakes of `duration` finish in 64 places, if a client arrives every
    /// millisecond for ten times that duration.
    fn finished_in_storm(addresses: u32, duration: Duration) -> usize {
        let limiter = Arc::<ConnectionLimiter>::default();
        let start = Instant::now();
        let mut running = BTreeMap::<Instant, HandshakePermit>::new();
        let mut finished = 0;
        for number in 0..u32::try_from(10 * duration.as_millis()).unwrap() {
            let now = start + Duration::from_millis(number.into());
            if running
                .remove(&now)
                .is_some_and(|permit| !permit.evicted.is_cancelled())
            {
                finished += 1;
            }
            let from = Source::of((number % addresses).to_be_bytes().into());
            if let Some(permit) = limiter.admit_handshake(64, from, now) {
                running.insert(now + duration, permit);
            }
        }
        finished
    }

    #[test]
    fn handshakes_of_a_storm_do_not_evict_each_other() {
        assert_eq!(finished_in_storm(1, Duration::from_millis(400)), 9 * 64);
        assert_eq!(finished_in_storm(8000, Duration::from_millis(900)), 9 * 64);
    }

    #[test]
    fn address_with_many_stalled_handshakes_loses_them_sooner() {
        let limiter = Arc::<ConnectionLimiter>::default();
        let start = Instant::now();
        let max = HANDSHAKES_PER_SOURCE + 1;
        let admit =
            |after: Duration| limiter.admit_handshake(max, source("192.0.2.1"), start + after);
        let stalled = Vec::from_iter((0..max).map(|_| admit(Duration::ZERO).unwrap()));
        assert!(admit(MIN_EVICTION_AGE / 4).is_none());
        assert!(admit(MIN_EVICTION_AGE / 2).is_some());
        assert!(stalled[0].evicted.is_cancelled() && !stalled[1].evicted.is_cancelled());
    }

    #[test]
    fn slow_admission_is_counted_per_address_and_second() {
        let limiter = ConnectionLimiter::default();
        let now = Instant::now();
        let admitted = (0..100).filter(|_| limiter.admit_slowly(source("192.0.2.1"), now));
        assert_eq!(admitted.count(), SLOW_RATE as usize);
        assert!(limiter.admit_slowly(source("192.0.2.2"), now));
        assert!(limiter.admit_slowly(source("192.0.2.1"), now + Duration::from_secs(1)));
    }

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
        let limiter = Arc::<ConnectionLimiter>::default();
        let start = Instant::now();
        let later = start + MIN_EVICTION_AGE / 2;
        let first = limiter.admit_handshake(2, source("::1"), start).unwrap();
        let second = limiter.admit_handshake(2, source("::1"), later).unwrap();
        assert!(limiter.admit_handshake(2, source("::1"), later).is_none());
        let third = limiter
            .admit_handshake(2, source("::1"), start + MIN_EVICTION_AGE)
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
                .admit_handshake(2, source("::1"), start + MIN_EVICTION_AGE)
                .is_none()
        );
        drop((second, third));
        assert_eq!(limiter.handshakes(), 0);
        assert!(limiter.admit_handshake(0, source("::1"), start).is_none());
    }
}
