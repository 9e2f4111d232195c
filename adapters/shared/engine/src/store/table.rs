//! The tables of the store. The first byte of a key names its table.

use bytes::{BufMut as _, Bytes, BytesMut};

use super::KeyRange;

/// Declares [`Table`] and its lookup, so that each letter is written once.
macro_rules! tables {
    ($($(#[$doc:meta])* $name:ident = $letter:literal,)+) => {
        /// A table of the store. The letters are part of the format on disk.
        ///
        /// Match it without a wildcard, so that a new table gets a decision everywhere.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        #[repr(u8)]
        pub enum Table {
            $($(#[$doc])* $name = $letter,)+
        }

        impl Table {
            /// Returns the table of a key, or `None` if this release does not know it.
            #[must_use]
            pub const fn of(key: &[u8]) -> Option<Self> {
                match key.first() {
                    $(Some($letter) => Some(Self::$name),)+
                    _ => None,
                }
            }
        }
    };
}

tables! {
    /// The gateway's own state under fixed names, such as its bans and sites.
    Gateway = b'!',
    /// MQTT messages that several queued copies share.
    Body = b'B',
    /// Spare copies of the rows of MQTT sessions and subscriptions, whose loss would cost intact
    /// messages.
    Spare = b'C',
    /// Dead letters.
    DeadLetter = b'D',
    /// MQTT subscriptions.
    Filter = b'F',
    /// Copies queued for shared MQTT subscriptions.
    Group = b'G',
    /// QoS 2 messages that an MQTT client has not released.
    Received = b'I',
    /// The keys of the values that dead letters would replace at their destination.
    ValueKey = b'K',
    /// Metadata of the whole store, such as its clock.
    Meta = b'M',
    /// The state of routes' sources, such as stream positions.
    Source = b'O',
    /// The messages of spools and of weida queues.
    Spool = b'P',
    /// Copies queued for MQTT sessions.
    Queue = b'Q',
    /// Retained MQTT messages.
    Retained = b'R',
    /// MQTT sessions.
    Session = b'S',
    /// Durable AMQP links.
    Terminus = b'T',
    /// The unsettled messages of durable AMQP links.
    Unsettled = b'U',
    /// The retained values that routes have forwarded from an MQTT broker.
    Forwarded = b'V',
    /// MQTT wills.
    Will = b'W',
    /// Damaged rows, under their original keys.
    Quarantine = b'X',
    /// The durable subscriptions of weida queues.
    Subscription = b'Y',
}

impl Table {
    /// Returns the key of a row with a fixed name, for a constant.
    ///
    /// # Panics
    /// Panics if `key` belongs to another table. In a constant, that is a compile error.
    #[must_use]
    pub const fn fixed(self, key: &'static [u8]) -> Bytes {
        assert!(key[0] == self as u8, "the key belongs to another table");
        Bytes::from_static(key)
    }

    /// Returns the key range of the whole table.
    #[must_use]
    pub fn all(self) -> KeyRange {
        KeyRange::prefix(vec![self as u8])
    }

    /// Returns the key that consists of the table's letter and `parts`.
    #[must_use]
    pub fn join(self, parts: &[&[u8]]) -> Bytes {
        let length: usize = parts.iter().map(|part| part.len()).sum();
        let mut key = BytesMut::with_capacity(length + 1);
        key.put_u8(self as u8);
        for part in parts {
            key.put_slice(part);
        }
        key.freeze()
    }

    /// Returns the key of a numbered row. `owner` is the hash of a route or queue.
    #[must_use]
    pub fn key(self, owner: [u8; 16], number: u64) -> Bytes {
        self.join(&[&owner, &number.to_be_bytes()])
    }

    /// Returns the key range of an owner's rows `from..to`.
    #[must_use]
    pub fn range(self, owner: [u8; 16], from: u64, to: u64) -> KeyRange {
        KeyRange {
            start: self.key(owner, from),
            end: Some(self.key(owner, to)),
        }
    }

    /// Extracts the owner and the number from a [`key`](Self::key) of this table.
    #[must_use]
    pub fn parse(self, key: &[u8]) -> Option<([u8; 16], u64)> {
        let rest = key.strip_prefix(&[self as u8])?;
        let (owner, rest) = rest.split_first_chunk::<16>()?;
        Some((*owner, u64::from_be_bytes(rest.try_into().ok()?)))
    }
}
