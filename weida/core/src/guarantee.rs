//! Guarantee sets: the levels that a peer offers or requires, one per dimension.

// See `docs/internals/wire-protocol.md#guarantee-sets`.

mod levels;

pub(crate) use levels::wire_levels;
pub use levels::{
    Acknowledgement, Backpressure, Deduplication, DeliveryLevel, Durability, OrderingMode,
    ProducerNaming,
};

use crate::error::Error;

/// One guarantee level per dimension, as declared in HELLO keys 5 and 6.
///
/// The default, [`GuaranteeSet::CORE`], is omitted on the wire.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct GuaranteeSet {
    /// Delivery guarantee. Ordered from weakest to strongest.
    pub delivery: DeliveryLevel,
    /// Completion level reported to the sender. Ordered from weakest to strongest.
    pub acknowledgement: Acknowledgement,
    /// Durability of stored messages. Valid only with `Stored` or `Replicated`.
    pub durability: Option<Durability>,
    /// Number of replicas, at least 2. Valid only with `Replicated`.
    pub replicas: Option<u64>,
    /// Ordering guarantee. Ordered from weakest to strongest.
    pub ordering: OrderingMode,
    /// Deduplication guarantee. Ordered from weakest to strongest.
    pub deduplication: Deduplication,
    /// Window in milliseconds; required with `Bounded`, forbidden otherwise.
    pub dedup_window_ms: Option<u64>,
    /// Behaviour when a queue is full. Both peers must declare the same value.
    pub backpressure: Backpressure,
    /// How producers are identified. Both peers must declare the same value.
    pub producer_naming: ProducerNaming,
    /// Whether control traffic is isolated from bulk traffic. `true` is stronger.
    pub control_isolated: bool,
}

/// Error returned for an invalid or incompatible guarantee set.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum GuaranteeError {
    /// The peers differ in a dimension whose values are not ordered.
    #[error("the two peers have different {dimension} settings")]
    Incomparable {
        /// Name of the dimension.
        dimension: &'static str,
    },
    /// Durability without `Stored` or `Replicated`.
    #[error("durability requires the acknowledgement level `stored` or `replicated`")]
    DurabilityWithoutStore,
    /// A replica count without `Replicated`.
    #[error("a replica count requires the acknowledgement level `replicated`")]
    ReplicasWithoutReplication,
    /// A replica count below 2.
    #[error("replica count must be at least 2, got {replicas}")]
    TooFewReplicas {
        /// Declared replica count.
        replicas: u64,
    },
    /// Bounded deduplication without a window.
    #[error("bounded deduplication needs a window")]
    WindowMissing,
    /// A window without bounded deduplication.
    #[error("a deduplication window needs bounded deduplication")]
    WindowWithoutBound,
    /// Coalescing would drop messages that reassembly is waiting for.
    #[error("`coalesce` backpressure cannot be combined with `reassemble` ordering")]
    CoalesceWithReassemble,
    /// Weaker than [`GuaranteeSet::CORE`], which every peer provides.
    #[error("{dimension} is weaker than the core guarantee set")]
    BelowCore {
        /// Name of the dimension.
        dimension: &'static str,
    },
    /// A level this build does not implement.
    #[error("unsupported guarantee: {level}")]
    NotImplemented {
        /// Dimension and level.
        level: &'static str,
    },
}

impl GuaranteeSet {
    /// The default set, offered and required when a peer declares none.
    pub const CORE: Self = Self {
        delivery: DeliveryLevel::BestEffort,
        acknowledgement: Acknowledgement::TransportReceipt,
        durability: None,
        replicas: None,
        ordering: OrderingMode::None,
        deduplication: Deduplication::None,
        dedup_window_ms: None,
        backpressure: Backpressure::Block,
        producer_naming: ProducerNaming::Fingerprint,
        control_isolated: false,
    };

    /// Returns `true` for the default set, which is omitted on the wire.
    pub fn is_core(&self) -> bool {
        *self == Self::CORE
    }

    /// Checks for combinations that the wire protocol forbids.
    ///
    /// # Errors
    ///
    /// Returns the first violation found.
    pub const fn check_wire(&self) -> Result<(), GuaranteeError> {
        use Acknowledgement::{Replicated, Stored};
        if self.durability.is_some() && !matches!(self.acknowledgement, Stored | Replicated) {
            return Err(GuaranteeError::DurabilityWithoutStore);
        }
        if let Some(replicas) = self.replicas {
            if !matches!(self.acknowledgement, Replicated) {
                return Err(GuaranteeError::ReplicasWithoutReplication);
            }
            if replicas < 2 {
                return Err(GuaranteeError::TooFewReplicas { replicas });
            }
        }
        match (self.deduplication, self.dedup_window_ms) {
            (Deduplication::Bounded, None) => Err(GuaranteeError::WindowMissing),
            (Deduplication::None | Deduplication::Durable, Some(_)) => {
                Err(GuaranteeError::WindowWithoutBound)
            }
            _ => Ok(()),
        }
    }

    /// Validates a locally configured set. Stricter than [`Self::check_wire`]: it also rejects
    /// contradictory levels and levels below the core set.
    ///
    /// # Errors
    ///
    /// Returns the first violation found.
    pub const fn validate(&self) -> Result<(), GuaranteeError> {
        if let Err(error) = self.check_wire() {
            return Err(error);
        }
        if matches!(self.backpressure, Backpressure::Coalesce)
            && matches!(self.ordering, OrderingMode::PerProducerReassemble)
        {
            return Err(GuaranteeError::CoalesceWithReassemble);
        }
        if matches!(self.acknowledgement, Acknowledgement::None) {
            return Err(GuaranteeError::BelowCore {
                dimension: "acknowledgement",
            });
        }
        Ok(())
    }

    /// Checks that the runtime implements every level in the set.
    ///
    /// # Errors
    ///
    /// Returns [`GuaranteeError::NotImplemented`] with the first unsupported level.
    pub const fn check_implemented(&self) -> Result<(), GuaranteeError> {
        let level = match self {
            Self {
                delivery: DeliveryLevel::AtMostOnce,
                ..
            } => "delivery at most once",
            Self {
                delivery: DeliveryLevel::AtLeastOnce,
                ..
            } => "delivery at least once",
            Self {
                acknowledgement: Acknowledgement::Accepted,
                ..
            } => "acknowledgement accepted",
            Self {
                acknowledgement: Acknowledgement::Stored,
                ..
            } => "acknowledgement stored",
            Self {
                acknowledgement: Acknowledgement::Replicated,
                ..
            } => "acknowledgement replicated",
            Self {
                acknowledgement: Acknowledgement::Processed,
                ..
            } => "acknowledgement processed",
            Self {
                ordering: OrderingMode::PerKey,
                ..
            } => "ordering per key",
            Self {
                ordering: OrderingMode::Total,
                ..
            } => "total ordering",
            Self {
                deduplication: Deduplication::Durable,
                ..
            } => "durable deduplication",
            Self {
                backpressure: Backpressure::Reject,
                ..
            } => "backpressure reject",
            Self {
                backpressure: Backpressure::Drop,
                ..
            } => "backpressure drop",
            Self {
                backpressure: Backpressure::Spill,
                ..
            } => "backpressure spill",
            Self {
                backpressure: Backpressure::Coalesce,
                ..
            } => "backpressure coalesce",
            Self {
                producer_naming: ProducerNaming::Stable,
                ..
            } => "stable producer names",
            Self {
                control_isolated: true,
                ..
            } => "control isolation",
            _ => return Ok(()),
        };
        Err(GuaranteeError::NotImplemented { level })
    }

    /// Returns the weaker level of the two sets in each dimension.
    ///
    /// # Errors
    ///
    /// Returns [`GuaranteeError::Incomparable`] if the sets differ in an unordered dimension.
    pub fn intersect(&self, other: &Self) -> Result<Self, GuaranteeError> {
        let acknowledgement = self.acknowledgement.min(other.acknowledgement);
        let stored = matches!(
            acknowledgement,
            Acknowledgement::Stored | Acknowledgement::Replicated
        );
        let replicated = acknowledgement == Acknowledgement::Replicated;
        let deduplication = self.deduplication.min(other.deduplication);
        let window = match (self.dedup_window_ms, other.dedup_window_ms) {
            (Some(ours), Some(theirs)) => Some(ours.min(theirs)),
            (window, None) | (None, window) => window,
        };
        Ok(Self {
            delivery: self.delivery.min(other.delivery),
            acknowledgement,
            durability: require_equal_if_set(self.durability, other.durability, "durability")?
                .filter(|_| stored),
            replicas: require_equal_if_set(self.replicas, other.replicas, "replicas")?
                .filter(|_| replicated),
            ordering: self.ordering.min(other.ordering),
            deduplication,
            dedup_window_ms: window.filter(|_| deduplication == Deduplication::Bounded),
            backpressure: require_equal(self.backpressure, other.backpressure, "backpressure")?,
            producer_naming: require_equal(
                self.producer_naming,
                other.producer_naming,
                "producer_naming",
            )?,
            control_isolated: self.control_isolated && other.control_isolated,
        })
    }

    /// Returns `true` if this set is at least as strong as `required` in every dimension.
    pub fn reaches(&self, required: &Self) -> bool {
        self.delivery >= required.delivery
            && self.acknowledgement >= required.acknowledgement
            && self.ordering >= required.ordering
            && self.deduplication >= required.deduplication
            && self.backpressure == required.backpressure
            && self.producer_naming == required.producer_naming
            && self.control_isolated >= required.control_isolated
            // `None` is less than any `Some`, so an unset value never satisfies a set one.
            && self.durability >= required.durability
            && self.replicas >= required.replicas
            && self.dedup_window_ms >= required.dedup_window_ms
    }
}

impl From<GuaranteeError> for Error {
    fn from(error: GuaranteeError) -> Self {
        Self::Negotiation(error.to_string())
    }
}

fn require_equal<T: PartialEq>(
    ours: T,
    theirs: T,
    dimension: &'static str,
) -> Result<T, GuaranteeError> {
    if ours == theirs {
        Ok(ours)
    } else {
        Err(GuaranteeError::Incomparable { dimension })
    }
}

/// Returns the common value if both are set, and `None` if either is unset. Fails if they differ.
fn require_equal_if_set<T: PartialEq>(
    ours: Option<T>,
    theirs: Option<T>,
    dimension: &'static str,
) -> Result<Option<T>, GuaranteeError> {
    match (ours, theirs) {
        (Some(ours), Some(theirs)) => require_equal(ours, theirs, dimension).map(Some),
        _ => Ok(None),
    }
}

#[cfg(test)]
mod tests;
