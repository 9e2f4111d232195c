//! The two sides of a link, and which of them has closed it.

use weida_core::CloseReason;

use crate::link::CloseCause;

/// One of the two ends of a link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Side {
    Client,
    Server,
}

impl Side {
    pub(super) fn other(self) -> Self {
        match self {
            Self::Client => Self::Server,
            Self::Server => Self::Client,
        }
    }
}

/// The side that closed a link, and its reason.
#[derive(Clone, Debug)]
pub(super) struct LinkClose {
    pub(super) by: Side,
    pub(super) reason: Option<CloseReason>,
}

impl LinkClose {
    pub(super) fn cause_for(&self, side: Side) -> CloseCause {
        if self.by == side {
            CloseCause::Local
        } else {
            CloseCause::Peer(self.reason.clone())
        }
    }
}
