//! A set of connections that knows which one to evict: the first of the address with the most.

use std::cmp::Reverse;
use std::collections::{BTreeSet, HashMap};
use std::net::IpAddr;

use tokio::time::Instant;

/// The position of a connection in a [`Budget`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Rank {
    /// The end of the protection of a handshake, and the arrival of any other connection.
    pub(super) time: Instant,
    pub(super) number: u64,
}

/// The connections of one stage.
#[derive(Debug, Default)]
pub(super) struct Budget {
    len: usize,
    by_address: HashMap<IpAddr, BTreeSet<Rank>>,
    /// The count and the first connection of each address. The last entry is evicted first.
    ranking: BTreeSet<(usize, Reverse<Rank>)>,
}

impl Budget {
    pub(super) const fn len(&self) -> usize {
        self.len
    }

    pub(super) fn count(&self, address: IpAddr) -> usize {
        self.by_address.get(&address).map_or(0, BTreeSet::len)
    }

    pub(super) fn first(&self, address: IpAddr) -> Option<Rank> {
        self.by_address.get(&address)?.first().copied()
    }

    pub(super) fn last(&self, address: IpAddr) -> Option<Rank> {
        self.by_address.get(&address)?.last().copied()
    }

    /// Returns the connection to evict, after the number of connections of its address.
    pub(super) fn victim(&self) -> Option<(usize, Reverse<Rank>)> {
        self.ranking.last().copied()
    }

    /// Adds or removes a connection.
    pub(super) fn set(&mut self, address: IpAddr, rank: Rank, is_member: bool) {
        let own = self.by_address.entry(address).or_default();
        if let Some(first) = own.first() {
            self.ranking.remove(&(own.len(), Reverse(*first)));
        }
        self.len -= own.len();
        if is_member {
            own.insert(rank);
        } else {
            own.remove(&rank);
        }
        self.len += own.len();
        if let Some(first) = own.first() {
            self.ranking.insert((own.len(), Reverse(*first)));
        } else {
            self.by_address.remove(&address);
        }
    }
}
