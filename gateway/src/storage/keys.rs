//! The key layout of route data in the store.
//!
//! ```text
//! P H(route) seq u64              spooled message
//! D H(route) seq u64              dead letter
//! K H(route) key u64              key of a value that dead letters would replace
//! Y H(queue) id u64               durable subscription of a queue
//! X original key                  damaged row (quarantine)
//! ```
//!
//! `H(route)` is a 16-byte hash of the route's ID.

use bytes::Bytes;
pub(crate) use weida_engine::store::Table;
use weida_engine::store::key_hash;

/// The hash of a route's ID.
pub(crate) type RouteHash = [u8; 16];

pub(crate) fn route_hash(route: &str) -> RouteHash {
    key_hash(&[route.as_bytes()])
}

/// Returns the key under which a damaged row is quarantined.
pub(crate) fn quarantine_key(key: &[u8]) -> Bytes {
    Table::Quarantine.join(&[key])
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
