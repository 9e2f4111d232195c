//! The memory of the handshakes at all listeners.
//!
//! Handshakes start only while less than a third of the budget is in use, which leaves room for what
//! ordinary clients send. If the budget fills up nevertheless, the address whose large handshakes
//! hold most loses its oldest.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed};

use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

/// The memory of a handshake with TLS and [`FREE_INPUT_BYTES`].
const HANDSHAKE_BYTES: usize = 24 << 10;
/// The input that is not charged separately.
pub(super) const FREE_INPUT_BYTES: usize = 4 << 10;
/// No listener keeps more of a handshake's input. It discards the rest, or closes the connection.
const MAX_INPUT_BYTES: usize = 128 << 10;
/// Input is charged this many times, for buffers that double, and for its copy in TLS.
const INPUT_FACTOR: usize = 2;
/// The budget is this part of `memory_high`.
const BUDGET_DIVISOR: usize = 3;
/// The least budget.
const MIN_BUDGET_BYTES: usize = 8 << 20;
/// Handshakes start while they use less than this part of the budget.
const START_DIVISOR: usize = 3;

/// The budget that the listeners of a process share.
#[derive(Debug, Default)]
pub(in crate::access::auth) struct HandshakeMemory {
    bytes: AtomicUsize,
    next_number: AtomicU64,
    large: Mutex<LargeHandshakes>,
}

/// The handshakes with more than [`FREE_INPUT_BYTES`].
#[derive(Debug, Default)]
struct LargeHandshakes {
    by_address: HashMap<IpAddr, Holder>,
    /// The bytes and the oldest handshake of each address. The last entry is evicted first.
    ranking: BTreeSet<(usize, Reverse<u64>, IpAddr)>,
}

#[derive(Debug, Default)]
struct Holder {
    bytes: usize,
    /// The bytes and the eviction signal of each handshake, by its number.
    handshakes: BTreeMap<u64, (usize, CancellationToken)>,
}

impl Holder {
    fn rank(&self, address: IpAddr) -> Option<(usize, Reverse<u64>, IpAddr)> {
        let oldest = self.handshakes.keys().next()?;
        Some((self.bytes, Reverse(*oldest), address))
    }
}

fn budget(memory_high: usize) -> usize {
    (memory_high / BUDGET_DIVISOR).max(MIN_BUDGET_BYTES)
}

impl HandshakeMemory {
    /// Returns whether another handshake should start.
    pub(super) fn has_room(&self, memory_high: usize) -> bool {
        self.bytes.load(Relaxed) < budget(memory_high) / START_DIVISOR
    }

    /// Charges a handshake, and returns its number.
    pub(super) fn start(&self) -> u64 {
        self.bytes.fetch_add(HANDSHAKE_BYTES, Relaxed);
        self.next_number.fetch_add(1, Relaxed)
    }

    /// Refunds a handshake that [`start`](Self::start) has charged.
    pub(super) fn finish(&self) {
        self.bytes.fetch_sub(HANDSHAKE_BYTES, Relaxed);
    }

    /// Charges the `input` that a handshake has received so far. Returns whether that has evicted a
    /// handshake, which can be this one.
    pub(super) fn charge_input(
        &self,
        address: IpAddr,
        number: u64,
        evicted: &CancellationToken,
        input: usize,
        memory_high: usize,
    ) -> bool {
        let bytes = INPUT_FACTOR * input.min(MAX_INPUT_BYTES).saturating_sub(FREE_INPUT_BYTES);
        let mut large = self.large.lock();
        if evicted.is_cancelled() {
            return false;
        }
        self.replace(&mut large, address, number, Some((bytes, evicted.clone())));
        let mut has_evicted = false;
        while self.bytes.load(Relaxed) > budget(memory_high)
            && let Some(&(_, Reverse(oldest), address)) = large.ranking.last()
            && let Some(victim) = self.replace(&mut large, address, oldest, None)
        {
            victim.cancel();
            has_evicted = true;
        }
        has_evicted
    }

    /// Refunds the input of a handshake, which this budget then no longer evicts.
    pub(super) fn refund_input(&self, address: IpAddr, number: u64) {
        self.replace(&mut self.large.lock(), address, number, None);
    }

    /// Replaces or removes the entry of a handshake. Returns the signal of the old entry.
    fn replace(
        &self,
        large: &mut LargeHandshakes,
        address: IpAddr,
        number: u64,
        entry: Option<(usize, CancellationToken)>,
    ) -> Option<CancellationToken> {
        let holder = large.by_address.entry(address).or_default();
        if let Some(rank) = holder.rank(address) {
            large.ranking.remove(&rank);
        }
        let old = holder.handshakes.remove(&number);
        if let Some((bytes, _)) = old {
            holder.bytes -= bytes;
            self.bytes.fetch_sub(bytes, Relaxed);
        }
        if let Some((bytes, evicted)) = entry {
            holder.bytes += bytes;
            self.bytes.fetch_add(bytes, Relaxed);
            holder.handshakes.insert(number, (bytes, evicted));
        }
        if let Some(rank) = holder.rank(address) {
            large.ranking.insert(rank);
        } else {
            large.by_address.remove(&address);
        }
        old.map(|(_, evicted)| evicted)
    }
}
