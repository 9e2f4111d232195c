//! What a source states about a message. [`engine::terms`](crate::engine::terms) derives the rest.

use super::Envelope;
use crate::message::terms::{Guarantee, Keeps};

/// What the source of a message does until the route has released it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum SourceMode {
    /// It keeps the message, and sends it again unless it is acknowledged.
    Redelivers,
    /// It waits for the route, if at all, but does not send the message again.
    #[default]
    Waits,
    /// The sender expects no acknowledgement and accepts a loss, as at MQTT QoS 0.
    Unacknowledged,
}

impl SourceMode {
    /// Returns `Redelivers` if the source keeps the message, and otherwise `Waits`.
    #[must_use]
    pub const fn redelivers_if(keeps_message: bool) -> Self {
        if keeps_message {
            Self::Redelivers
        } else {
            Self::Waits
        }
    }
}

/// The kind of source that a message came from.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum SourceKind {
    /// The route's plan describes the source.
    #[default]
    AsPlanned,
    /// Like `AsPlanned`, but the message was spooled only to relieve its source. It counts as one
    /// that has just arrived.
    Live,
    /// A queue, which deletes a message when it is acknowledged.
    Queue,
    /// A stream or a Kafka topic, which keeps a message that is acknowledged.
    Log,
    /// A timer, whose next tick replaces this one.
    Timer,
}

impl Envelope {
    /// Returns whether the sender accepts a loss, and no route has adopted the message.
    #[must_use]
    pub fn is_best_effort(&self) -> bool {
        self.source_mode == SourceMode::Unacknowledged
            && self.terms.guarantee <= Guarantee::BestEffort
    }

    /// Returns whether the route keeps the message although no sender waits for that.
    #[must_use]
    pub fn is_adopted(&self) -> bool {
        self.terms.kept_as != Keeps::Acknowledged
            && self.terms.guarantee.is_kept()
            && !self.is_kept_by_source()
    }

    /// Returns whether the route keeps the message only [while it has room](Keeps::WhileRoom).
    #[must_use]
    pub const fn is_kept_while_room(&self) -> bool {
        matches!(self.terms.kept_as, Keeps::WhileRoom(_))
    }

    /// Returns whether the message comes again if the route does not acknowledge it.
    #[must_use]
    pub const fn is_kept_by_source(&self) -> bool {
        matches!(self.source_mode, SourceMode::Redelivers)
    }

    /// Returns whether the sender has neither kept the message nor waits for its outcome. `has_tag`
    /// is whether the source has asked for that outcome.
    pub(crate) fn is_fire_and_forget(&self, has_tag: bool) -> bool {
        match self.source_mode {
            SourceMode::Redelivers => false,
            SourceMode::Waits => !has_tag || self.is_adopted(),
            SourceMode::Unacknowledged => true,
        }
    }

    /// Returns whether a full route may drop a message that needs no acknowledgement.
    pub(crate) fn may_be_shed(&self) -> bool {
        match self.source_mode {
            SourceMode::Redelivers => false,
            SourceMode::Waits => !self.terms.guarantee.resends() || self.is_adopted(),
            SourceMode::Unacknowledged => true,
        }
    }
}
