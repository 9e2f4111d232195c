//! Message IDs, which let a destination detect duplicates.

use std::fmt;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU64, Ordering};

/// An ID that a message keeps across retries, restarts and gateways.
///
/// The gateway generates it. It does not identify the sender, and clients cannot choose it.
///
/// ```
/// use weida_engine::MessageId;
///
/// let id = MessageId::next();
/// assert_ne!(id, MessageId::next());
/// let (process, number) = id.into_parts();
/// assert_eq!(MessageId::from_parts(process, number), id);
/// assert_eq!(MessageId::from_parts(1, 255).to_string(), "0000000000000001-ff");
/// assert!(MessageId::next_replay().is_replay() && !id.is_replay());
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct MessageId {
    process: u64,
    number: u64,
}

/// Marks the ID of a replayed message. The counter never reaches this bit.
const REPLAY_BIT: u64 = 1 << 63;

impl MessageId {
    /// Returns a new unique ID.
    #[must_use]
    pub fn next() -> Self {
        // Every process counts from 0, so a random prefix makes the IDs unique.
        static PROCESS: LazyLock<u64> = LazyLock::new(rand::random);
        static NEXT: AtomicU64 = AtomicU64::new(0);
        Self {
            process: *PROCESS,
            number: NEXT.fetch_add(1, Ordering::Relaxed),
        }
    }

    /// Returns a new unique ID for a part of this message. All its parts get the same prefix, which
    /// other messages do not have.
    #[must_use]
    pub fn next_part(self) -> Self {
        // The random prefix stays in the hash, because a redelivered message can keep its ID across
        // a restart while the counter starts again.
        let id = Self::next();
        let mut hasher = DefaultHasher::new();
        (id.process, self).hash(&mut hasher);
        Self {
            process: hasher.finish(),
            number: id.number,
        }
    }

    /// Returns a new ID for a delivered message that is deliberately sent again, so that
    /// destinations do not discard it as a duplicate.
    #[must_use]
    pub fn next_replay() -> Self {
        let mut id = Self::next();
        id.number |= REPLAY_BIT;
        id
    }

    /// Returns whether the message was delivered before under another ID.
    #[must_use]
    pub const fn is_replay(self) -> bool {
        self.number & REPLAY_BIT != 0
    }

    /// Restores an ID from its stored parts.
    #[must_use]
    pub const fn from_parts(process: u64, number: u64) -> Self {
        Self { process, number }
    }

    /// Returns the parts to store: the process prefix and the number.
    #[must_use]
    pub const fn into_parts(self) -> (u64, u64) {
        (self.process, self.number)
    }
}

impl fmt::Display for MessageId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}-{:x}", self.process, self.number)
    }
}
