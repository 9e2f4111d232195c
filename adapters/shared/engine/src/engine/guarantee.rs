//! Decides what a message is guaranteed, from its [`SourceMode`] and its route's [`DeliveryPlan`].
//!
//! The engine, the sinks, paths and `check` read the result, and combine no flags of their own.
//! `docs/internals/architecture.md` has the tables.

use std::fmt;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::message::envelope::{Envelope, Patience, PriorGuarantee, SourceKind, SourceMode};
use crate::message::policy::Unroutable;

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
    pub(super) const fn at_least(self, prior: Option<PriorGuarantee>) -> Self {
        match prior {
            Some(PriorGuarantee { resends: true, .. }) => Self::AtLeastOnce,
            Some(_) if !self.is_kept() => Self::UntilSent,
            Some(_) | None => self,
        }
    }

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
    /// Also those that have arrived without an acknowledgement, from a source with this patience.
    /// They never hold up the others: they are a sender of their own, they take at most half of the
    /// route's room in the spool, and their dead letters are evicted first.
    WhileRoom(Patience),
    /// Also those that have arrived without an acknowledgement, exactly like the others.
    All,
}

/// What the readers of a path do with the messages that its writer only passes on, if any of them
/// [keeps](Keeps::WhileRoom) those.
///
/// The writer must not lose such a message either. It spools the message where a direct route would,
/// but leaves its guarantee alone, because it may be live data for another reader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KeepingReaders {
    /// The patience of the writer's source.
    pub patience: Patience,
    /// Whether one that fails in the writer becomes a dead letter there.
    pub keep_dead_letters: bool,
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

    /// Returns the guarantee of a one-way message that a sink has received.
    #[must_use]
    pub const fn guarantee_of(self, envelope: &Envelope) -> Guarantee {
        self.guarantee(envelope.source_mode)
            .at_least(envelope.prior_guarantee)
    }

    /// Returns whether a full route may drop a message that needs no acknowledgement.
    pub(crate) const fn may_shed(self, envelope: &Envelope) -> bool {
        match envelope.source_mode {
            SourceMode::Redelivers => false,
            SourceMode::Waits => !self.guarantee(SourceMode::Waits).resends(),
            SourceMode::Unacknowledged | SourceMode::Adopted => true,
        }
    }

    /// Returns the messages that the route keeps, if any.
    #[must_use]
    pub const fn keeps(self) -> Option<Keeps> {
        match self {
            Self::AtLeastOnce(keeps) | Self::UntilSent(keeps) => Some(keeps),
            Self::AtMostOnce => None,
        }
    }

    /// Returns whether the route treats messages without an acknowledgement exactly like the others.
    #[must_use]
    pub const fn keeps_all(self) -> bool {
        matches!(self.keeps(), Some(Keeps::All))
    }

    /// Returns whether the route keeps the messages that arrive without an acknowledgement.
    #[must_use]
    pub const fn keeps_unacknowledged(self) -> bool {
        matches!(self.keeps(), Some(Keeps::WhileRoom(_) | Keeps::All))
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

impl Envelope {
    /// Returns whether the sender accepts a loss, and no route has adopted the message.
    #[must_use]
    pub const fn is_best_effort(&self) -> bool {
        matches!(self.source_mode, SourceMode::Unacknowledged)
    }

    /// Returns whether a route keeps the message although no sender waits for that.
    #[must_use]
    pub const fn is_adopted(&self) -> bool {
        matches!(self.source_mode, SourceMode::Adopted)
    }

    /// Returns whether the route keeps the message only [while it has room](Keeps::WhileRoom).
    #[must_use]
    pub const fn is_kept_while_room(&self) -> bool {
        self.kept_while_room.is_some()
    }

    /// Lets a route that `keeps` such messages adopt a one-way message: it keeps the message although
    /// no sender waits for that. The message stays adopted if the route is edited, so that an edit
    /// does not cost a backlog. `has_tag` is whether the source has asked for the outcome.
    #[inline]
    pub const fn adopt(&mut self, keeps: Keeps, has_tag: bool) {
        if self.is_adopted() {
            return;
        }
        // An earlier route may have set this, and a queue has taken over the message since.
        self.kept_while_room = None;
        if !self.is_fire_and_forget(has_tag) {
            return;
        }
        match keeps {
            Keeps::Acknowledged => {}
            // The sender of a push, or of a will at QoS 1, has not accepted a loss. Such a message
            // has the route's full guarantee without being adopted.
            Keeps::WhileRoom(Patience::WhileMoving | Patience::Unlimited)
                if !self.is_best_effort() => {}
            Keeps::WhileRoom(patience) => {
                self.source_mode = SourceMode::Adopted;
                self.kept_while_room = Some(patience);
            }
            Keeps::All => self.source_mode = SourceMode::Adopted,
        }
    }

    /// Returns whether the message comes again if the route does not acknowledge it.
    #[must_use]
    pub const fn is_kept_by_source(&self) -> bool {
        matches!(self.source_mode, SourceMode::Redelivers)
    }

    /// Returns whether the sender has neither kept the message nor waits for its outcome. `has_tag`
    /// is whether the source has asked for that outcome.
    pub(crate) const fn is_fire_and_forget(&self, has_tag: bool) -> bool {
        match self.source_mode {
            SourceMode::Redelivers => false,
            SourceMode::Waits => !has_tag,
            SourceMode::Unacknowledged | SourceMode::Adopted => true,
        }
    }

    /// Returns the mode of a copy that the writer of a path does not keep for a reader. If the reader's
    /// plan `promises_more` than the writer's, the copy is exempt from it.
    #[must_use]
    pub const fn mode_of_unkept_copy(&self, promises_more: bool) -> SourceMode {
        match self.source_mode {
            SourceMode::Redelivers | SourceMode::Waits if !promises_more => SourceMode::Waits,
            SourceMode::Redelivers | SourceMode::Waits | SourceMode::Unacknowledged => {
                SourceMode::Unacknowledged
            }
            SourceMode::Adopted => SourceMode::Adopted,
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

/// Where a route's [`on_unroutable`](super::RouteSettings::on_unroutable) comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum UnroutableBasis {
    /// The file has the key, or a writer of the route's path has. It applies to every message.
    Configured,
    /// It is the default for a destination at which a subscriber may still appear.
    Subscribers,
    /// It is the default for a path that only routes can read. No reader appears by waiting.
    Readers,
}

/// The destination of rejected messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DeadLetterTarget {
    /// Write the message to [`RouteStore::dead_letter`](super::RouteStore::dead_letter).
    Store,
    /// Reject the message to its source. If that source is gone, the message goes to the store.
    Source,
    /// Stop the route until an operator resumes it.
    Stop,
    /// Count the message as dropped and reject it to its source.
    Discard,
}

/// What a route does for a message, and with one that it cannot deliver.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Policy {
    /// See [`RouteSettings::plan`](super::RouteSettings::plan).
    pub plan: DeliveryPlan,
    /// See [`RouteSettings::on_unroutable`](super::RouteSettings::on_unroutable).
    pub on_unroutable: Unroutable,
    /// See [`RouteSettings::unroutable_basis`](super::RouteSettings::unroutable_basis).
    pub unroutable_basis: UnroutableBasis,
    /// See [`RouteSettings::dead_letter`](super::RouteSettings::dead_letter).
    pub dead_letter: DeadLetterTarget,
}

impl Policy {
    /// Returns the route's explicit `on_unroutable`, if that keeps a message.
    pub(super) fn keeping_unroutable(&self) -> Option<Unroutable> {
        let is_configured = self.unroutable_basis == UnroutableBasis::Configured;
        (is_configured && self.on_unroutable.keeps_message()).then_some(self.on_unroutable)
    }

    /// Returns what happens to a message from this kind of source that nothing reads.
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
