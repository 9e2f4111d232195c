//! Keys of the tables that routes have [reconciled 5].
//!
//! ```text
//! P H(route) lane u16 seq u64   message that waits       X key   row that cannot be read
//! D H(route) seq u64            dead letter
//! H H(route) time and tie u64   message that was delivered
//! ```
//!
//! A route has one lane in its spool: what waits there is handed on in the order it came in, whatever its key.

use bytes::{BufMut, Bytes, BytesMut};
use weida_bridge::store::{KeyRange, key_hash};

/// Which route, without its name.
pub(crate) type RouteHash = [u8; 16];

/// The only lane.
const LANE: u16 = 0;

/// A table of the key space.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[repr(u8)]
pub(crate) enum Table {
    /// Messages that wait for their destination.
    Spool = b'P',
    /// Dead letters.
    Dead = b'D',
    /// Messages that were delivered lately.
    History = b'H',
    /// Rows that could not be read, below their old keys; the adapters put theirs there too.
    Aside = b'X',
}

pub(crate) fn hash(route: &str) -> RouteHash {
    key_hash(&[route.as_bytes()])
}

impl Table {
    /// All rows of the table.
    pub(crate) fn all(self) -> KeyRange {
        KeyRange::prefix(vec![self as u8])
    }

    /// The row with this number.
    pub(crate) fn key(self, route: RouteHash, number: u64) -> Bytes {
        let mut key = BytesMut::with_capacity(1 + 16 + 2 + 8);
        key.put_u8(self as u8);
        key.put_slice(&route);
        if self == Self::Spool {
            key.put_u16(LANE);
        }
        key.put_u64(number);
        key.freeze()
    }

    /// Rows with these numbers, the second one excluded.
    pub(crate) fn numbers(self, route: RouteHash, from: u64, to: u64) -> KeyRange {
        KeyRange {
            start: self.key(route, from),
            end: Some(self.key(route, to)),
        }
    }

    /// Route and number of a key of this table.
    pub(crate) fn parse(self, key: &[u8]) -> Option<(RouteHash, u64)> {
        let rest = key.strip_prefix(&[self as u8])?;
        let (route, rest) = rest.split_first_chunk::<16>()?;
        let rest = match self {
            Self::Spool => rest.strip_prefix(&LANE.to_be_bytes())?,
            Self::Dead | Self::History | Self::Aside => rest,
        };
        Some((*route, u64::from_be_bytes(rest.try_into().ok()?)))
    }
}

/// Where a row goes that cannot be read.
pub(crate) fn aside(key: &[u8]) -> Bytes {
    let mut aside = BytesMut::with_capacity(key.len() + 1);
    aside.put_u8(Table::Aside as u8);
    aside.put_slice(key);
    aside.freeze()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Vector of ours: rows written by one release are read by the next.
    #[test]
    fn reconciled_5_keys_of_routes_are_ordered_by_number() {
        let route = hash("in");
        for table in [Table::Spool, Table::Dead, Table::History] {
            let (low, high) = (table.key(route, 255), table.key(route, 256));
            assert!(low < high && table.numbers(route, 0, 256).contains(&low));
            assert!(!table.numbers(route, 0, 256).contains(&high));
            assert_eq!(table.parse(&high), Some((route, 256)));
            assert_eq!(table.parse(&aside(&high)), None);
        }
        let key = Table::Spool.key([0xaa; 16], 1);
        assert_eq!(key.len(), 27);
        assert_eq!(
            (key[0], &key[17..]),
            (b'P', &[0, 0, 0, 0, 0, 0, 0, 0, 0, 1][..])
        );
        assert_eq!(Table::Dead.key([0xaa; 16], 1).len(), 25);
    }
}
