//! Decides what a message is guaranteed, from its [`SourceMode`] and its route's [`DeliveryPlan`].
//!
//! The engine, the sinks, paths and `check` read the result, and combine no flags of their own.
//! `docs/internals/architecture.md` has the tables.

use std::fmt;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::settings::{RouteSettings, Unroutable};
use crate::message::envelope::{SourceKind, SourceMode};

/// What a route does so that a message arrives.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Guarantee {
    /// The route keeps the message until the destination confirms it, and resends it if in doubt.
    AtLeastOnce,
    /// The route keeps the message until it is sent, and does not resend it.
    UntilSent,
    /// The route would rather lose the message in a restart than send it twice.
    AtMostOnce,
    /// Like `AtMostOnce`, because the sender has chosen that. The message is never dead-lettered.
    BestEffort,
    /// The sender waits for a reply. The request is never spooled, and has retries of its own.
    Request,
}

impl Guarantee {
    /// Returns whether a message that may have arrived is sent again.
    #[must_use]
    pub const fn resends(self) -> bool {
        match self {
            Self::AtLeastOnce => true,
            Self::UntilSent | Self::AtMostOnce | Self::BestEffort | Self::Request => false,
        }
    }

    /// Returns whether a message that has not been sent outlasts a crash, at its source or on disk.
    #[must_use]
    pub const fn is_kept(self) -> bool {
        match self {
            Self::AtLeastOnce | Self::UntilSent => true,
            Self::AtMostOnce | Self::BestEffort | Self::Request => false,
        }
    }
}

/// The messages that a route keeps.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Keeps {
    /// Those whose sender relies on the route.
    Acknowledged,
    /// Also those that have arrived without an acknowledgement.
    All,
}

/// The guarantee that a route's ends and keys give to its one-way messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DeliveryPlan {
    /// The destination confirms messages.
    AtLeastOnce(Keeps),
    /// One end cannot provide at-least-once, but an outage need not cost messages.
    UntilSent(Keeps),
    /// The file accepts losses, or the source neither keeps messages nor waits.
    AtMostOnce,
}

impl DeliveryPlan {
    /// Returns the guarantee of a one-way message.
    #[must_use]
    pub const fn guarantee(self, mode: SourceMode) -> Guarantee {
        use SourceMode::{Adopted, Redelivers, Unacknowledged, Waits};

        match (mode, self) {
            (Unacknowledged, _) => Guarantee::BestEffort,
            (Redelivers | Waits | Adopted, Self::AtLeastOnce(_)) => Guarantee::AtLeastOnce,
            (Redelivers | Waits | Adopted, Self::UntilSent(_)) => Guarantee::UntilSent,
            (Redelivers | Waits | Adopted, Self::AtMostOnce) => Guarantee::AtMostOnce,
        }
    }

    /// Returns the mode that a one-way message has once it has entered the route. It stays adopted
    /// if the route is edited, so that an edit does not cost a backlog.
    pub(crate) const fn on_arrival(self, mode: SourceMode, has_tag: bool) -> SourceMode {
        match mode {
            SourceMode::Unacknowledged if self.keeps_all() => SourceMode::Adopted,
            SourceMode::Waits if self.keeps_all() && !has_tag => SourceMode::Adopted,
            SourceMode::Redelivers
            | SourceMode::Waits
            | SourceMode::Unacknowledged
            | SourceMode::Adopted => mode,
        }
    }

    /// Returns whether a full route may drop a message that needs no acknowledgement.
    pub(crate) const fn may_shed(self, mode: SourceMode) -> bool {
        match mode {
            SourceMode::Redelivers => false,
            SourceMode::Waits => !self.guarantee(mode).resends(),
            SourceMode::Unacknowledged | SourceMode::Adopted => true,
        }
    }

    /// Returns whether the route keeps the messages that arrive without an acknowledgement.
    #[must_use]
    pub const fn keeps_all(self) -> bool {
        matches!(
            self,
            Self::AtLeastOnce(Keeps::All) | Self::UntilSent(Keeps::All)
        )
    }

    /// Returns the best guarantee that the route gives.
    #[must_use]
    pub const fn best(self) -> Guarantee {
        self.guarantee(SourceMode::Redelivers)
    }

    /// Returns the value of the key `delivery` that describes the plan.
    #[must_use]
    pub const fn class(self) -> DeliveryClass {
        match self {
            Self::AtLeastOnce(_) => DeliveryClass::AtLeastOnce,
            Self::UntilSent(_) | Self::AtMostOnce => DeliveryClass::AtMostOnce,
        }
    }
}

/// The delivery guarantee of a route.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum DeliveryClass {
    /// A message may be lost, but the gateway never resends it.
    AtMostOnce,
    /// An acknowledged message is delivered, possibly more than once.
    AtLeastOnce,
}

impl fmt::Display for DeliveryClass {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

impl From<DeliveryClass> for DeliveryPlan {
    fn from(class: DeliveryClass) -> Self {
        match class {
            DeliveryClass::AtLeastOnce => Self::AtLeastOnce(Keeps::Acknowledged),
            DeliveryClass::AtMostOnce => Self::AtMostOnce,
        }
    }
}

/// Where a route's [`on_unroutable`](RouteSettings::on_unroutable) comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum UnroutableBasis {
    /// The file has the key, or a writer of the route's path has. It applies to every message.
    Configured,
    /// It is the default for a destination at which a subscriber may still appear.
    Subscribers,
    /// It is the default for a path that only routes can read. No reader appears by waiting.
    Readers,
}

impl RouteSettings {
    /// Returns what happens to a message that nothing reads.
    #[must_use]
    pub const fn unroutable(&self, kind: SourceKind) -> Unroutable {
        use SourceKind::{AsPlanned, Live, Log, Queue};
        use UnroutableBasis::{Configured, Readers, Subscribers};

        match (self.unroutable_basis, kind) {
            (Configured, _) | (_, AsPlanned | Live) => self.on_unroutable,
            (Subscribers, Queue | Log) => Unroutable::Retry,
            (Readers, Queue) => Unroutable::DeadLetter,
            (Readers, Log) => Unroutable::Drop,
        }
    }
}
