//! The steps of a handshake, and how long it keeps its place in each.

use std::time::Duration;

/// How long a handshake keeps its place while it has cost the gateway nothing.
pub(super) const INITIAL_PROTECTION: Duration = Duration::from_secs(2);

/// How long a handshake keeps its place after a key exchange or a successful check. A
/// microcontroller can need many seconds for its part of TLS.
pub(super) const WORK_PROTECTION: Duration = Duration::from_secs(10);

/// How long a handshake keeps its place during the check of its login, which ends sooner.
const CHECK_PROTECTION: Duration = Duration::from_mins(2);

/// The progress of a handshake.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Step {
    Initial,
    KeyExchange,
    Check,
    Accepted,
}

impl Step {
    pub(super) const fn protection(self) -> Duration {
        match self {
            Self::Initial => INITIAL_PROTECTION,
            Self::KeyExchange | Self::Accepted => WORK_PROTECTION,
            Self::Check => CHECK_PROTECTION,
        }
    }

    /// Returns whether a client without credentials can make this step last.
    pub(super) const fn can_stall(self) -> bool {
        match self {
            Self::Initial | Self::KeyExchange => true,
            Self::Check | Self::Accepted => false,
        }
    }
}
