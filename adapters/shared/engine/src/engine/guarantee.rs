//! The guarantee that a route's ends and keys give to its messages.

use std::fmt;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::message::envelope::SourceKind;
use crate::message::policy::Unroutable;
use crate::message::terms::{Guarantee, Keeps, MaxWait, Terms};

/// What the readers of a path do with the messages that its writer only passes on, if any of them
/// [keeps](Keeps::WhileRoom) those.
///
/// The writer must not lose such a message either. It spools the message where a direct route would,
/// but leaves its guarantee alone, because it may be live data for another reader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KeepingReaders {
    /// The maximum wait of the writer's source.
    pub max_wait: MaxWait,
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
        match self {
            Self::AtLeastOnce(_) => Guarantee::AtLeastOnce,
            Self::UntilSent(_) => Guarantee::UntilSent,
            Self::AtMostOnce => Guarantee::AtMostOnce,
        }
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

impl UnroutableBasis {
    /// Returns what `policy` means for a message from this kind of source.
    pub(super) const fn apply(self, policy: Unroutable, kind: SourceKind) -> Unroutable {
        use SourceKind::{AsPlanned, Live, Log, Queue, Timer};

        match (self, kind) {
            (Self::Configured, _) | (_, AsPlanned | Live | Timer) => policy,
            (Self::Subscribers, Queue | Log) => Unroutable::Retry,
            (Self::Readers, Queue) => Unroutable::DeadLetter,
            (Self::Readers, Log) => Unroutable::Drop,
        }
    }
}

/// What a route's own table says, apart from its source and the writers of its path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OwnKeys {
    /// The most that the destination, `delivery`, `overflow` and `ack_on` allow.
    pub max_guarantee: Guarantee,
    /// The default of `on_unroutable`, or `None` if the table has that key.
    pub default_unroutable: Option<(Unroutable, UnroutableBasis)>,
    /// Whether the table has `dead_letter.to`.
    pub has_dead_letter: bool,
    /// Whether the table has `ordering`.
    pub has_ordering: bool,
}

impl OwnKeys {
    /// A table that has every key, so that the route's plan alone decides.
    pub const ALL: Self = Self {
        max_guarantee: Guarantee::AtMostOnce,
        default_unroutable: None,
        has_dead_letter: true,
        has_ordering: true,
    };

    /// A table without any of these keys, whose destination confirms messages.
    pub const NONE: Self = Self {
        max_guarantee: Guarantee::AtLeastOnce,
        default_unroutable: Some((Unroutable::Retry, UnroutableBasis::Subscribers)),
        has_dead_letter: false,
        has_ordering: false,
    };

    /// Returns the guarantee that a message with these terms has in the route, whatever its plan is.
    #[must_use]
    pub fn min_guarantee(&self, terms: &Terms) -> Option<Guarantee> {
        let guarantee = terms.lasting_guarantee()?.min(self.max_guarantee);
        guarantee.is_kept().then_some(guarantee)
    }
}
