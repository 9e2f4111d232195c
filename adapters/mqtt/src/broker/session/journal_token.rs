//! The token with which a task waits for a change to be committed.

/// Identifies journal changes, so that a caller can wait until they are committed.
///
/// It has two independent sequence numbers. Message writes can stall while the store is full, and a
/// subscriber that connects to drain its queue must not wait behind them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct JournalToken {
    /// Position among message writes, which publishers wait for.
    pub(crate) messages: u64,
    /// Position among session writes, which subscribers wait for.
    pub(crate) sessions: u64,
}

impl JournalToken {
    /// A token that is always committed.
    pub(crate) const COMMITTED: Self = Self {
        messages: 0,
        sessions: 0,
    };

    pub(crate) const fn message(position: u64) -> Self {
        Self {
            messages: position,
            sessions: 0,
        }
    }

    pub(crate) const fn session(position: u64) -> Self {
        Self {
            messages: 0,
            sessions: position,
        }
    }

    /// Returns a token that commits when both do.
    pub(crate) fn max(self, other: Self) -> Self {
        Self {
            messages: self.messages.max(other.messages),
            sessions: self.sessions.max(other.sessions),
        }
    }
}
