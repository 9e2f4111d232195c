//! The key layout of route data in the store.
//!
//! ```text
//! P H(route) seq u64              spooled message
//! D H(route) seq u64              dead letter
//! Y H(queue) id u64               durable subscription of a queue
//! X original key                  unreadable row (quarantine)
//! ```
//!
//! `H(route)` is a 16-byte hash of the route's ID.

use bytes::{BufMut, Bytes, BytesMut};
use weida_engine::store::{KeyRange, key_hash};

/// The hash of a route's ID.
pub(crate) type RouteHash = [u8; 16];

/// A table, identified by the first byte of its keys.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[repr(u8)]
pub(crate) enum Table {
    /// Spooled messages.
    Spool = b'P',
    /// Dead letters.
    DeadLetter = b'D',
    /// The durable subscriptions of queues.
    Subscription = b'Y',
    /// Unreadable rows, prefixed to their original keys. Adapters use this table too.
    Quarantine = b'X',
}

pub(crate) fn route_hash(route: &str) -> RouteHash {
    key_hash(&[route.as_bytes()])
}

impl Table {
    /// Returns the key range of the whole table.
    pub(crate) fn all(self) -> KeyRange {
        KeyRange::prefix(vec![self as u8])
    }

    /// Returns the key of a route's row.
    pub(crate) fn key(self, route: RouteHash, number: u64) -> Bytes {
        let mut key = BytesMut::with_capacity(1 + 16 + 8);
        key.put_u8(self as u8);
        key.put_slice(&route);
        key.put_u64(number);
        key.freeze()
    }

    /// Returns the key range of a route's rows `from..to`.
    pub(crate) fn range(self, route: RouteHash, from: u64, to: u64) -> KeyRange {
        KeyRange {
            start: self.key(route, from),
            end: Some(self.key(route, to)),
        }
    }

    /// Extracts the route and row number from a key of this table.
    pub(crate) fn parse(self, key: &[u8]) -> Option<(RouteHash, u64)> {
        let rest = key.strip_prefix(&[self as u8])?;
        let (route, rest) = rest.split_first_chunk::<16>()?;
        Some((*route, u64::from_be_bytes(rest.try_into().ok()?)))
    }
}

/// Returns the key under which an unreadable row is quarantined.
pub(crate) fn quarantine_key(key: &[u8]) -> Bytes {
    let mut prefixed = BytesMut::with_capacity(key.len() + 1);
    prefixed.put_u8(Table::Quarantine as u8);
    prefixed.put_slice(key);
    prefixed.freeze()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Pins the key layout, so that the next release can read existing rows.
    #[test]
    fn keys_are_ordered_by_number() {
        let route = route_hash("in");
        for table in [Table::Spool, Table::DeadLetter] {
            let low = table.key(route, 255);
            let high = table.key(route, 256);
            assert!(low < high && table.range(route, 0, 256).contains(&low));
            assert!(!table.range(route, 0, 256).contains(&high));
            assert_eq!(table.parse(&high), Some((route, 256)));
            assert_eq!(table.parse(&quarantine_key(&high)), None);
        }
        let key = Table::Spool.key([0xaa; 16], 1);
        assert_eq!(key.len(), 25);
        assert_eq!((key[0], &key[17..]), (b'P', &[0, 0, 0, 0, 0, 0, 0, 1][..]));
        assert_eq!(Table::DeadLetter.key([0xaa; 16], 1).len(), 25);
    }
}
