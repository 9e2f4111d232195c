//! The results of a message's earlier delivery attempts.

use tokio::time::Instant;

use crate::message::outcome::Outcome;

/// The most telling failure of a message so far. It only ever rises.
///
/// ```text
/// None --> Retried --> Uncertain
///   '----------------------^
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Failures {
    None,
    /// An attempt has failed, so a subscriber may have received the message.
    Retried,
    /// A failure did not name its cause. See [`evidence`](super::evidence).
    Uncertain,
}

/// The attempt whose outcome is unknown, and which may therefore have reached the destination.
///
/// ```text
///        no outcome          sent again
/// None -------------> Last --------------> Earlier
///                      ^----------------------'
///                             no outcome
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum UnconfirmedAttempt {
    None,
    /// The next delivery counts as a possible duplicate.
    Last,
    Earlier,
}

impl UnconfirmedAttempt {
    /// Returns the state once the possible duplicate has been counted.
    pub(super) const fn after_resend(self) -> Self {
        match self {
            Self::None => Self::None,
            Self::Last | Self::Earlier => Self::Earlier,
        }
    }
}

/// The part of a message in restoring the [order](super::order) of its key.
///
/// ```text
///        accepted ahead of                 the earlier one is accepted
/// None ---------------------> Overtook ---------------------------------> MustRepeat
///        an earlier message       ^-------------------------------------------'
///                                                  sent again
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Reordering {
    None,
    Overtook,
    /// The message has lost its confirmation, and is sent again so that it arrives last.
    MustRepeat,
}

impl Reordering {
    pub(super) const fn after_resend(self) -> Self {
        match self {
            Self::None => Self::None,
            Self::Overtook | Self::MustRepeat => Self::Overtook,
        }
    }
}

/// The confirmation of a message that cannot be finished yet.
#[derive(Debug)]
pub(super) struct Confirmation {
    pub(super) outcome: Outcome,
    pub(super) at: Instant,
}
