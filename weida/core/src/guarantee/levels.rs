//! Guarantee levels of each dimension, ordered by wire value.

/// Defines an enum whose variants map to wire values and are ordered by them.
macro_rules! wire_levels {
    ($(#[$meta:meta])* $name:ident { $($(#[$doc:meta])* $variant:ident = $value:literal,)* }
     default $default:ident) => {
        $(#[$meta])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum $name { $($(#[$doc])* $variant,)* }

        impl $name {
            /// Returns the wire value.
            pub const fn to_wire(self) -> u64 {
                match self { $(Self::$variant => $value,)* }
            }

            /// Converts a wire value. Returns `None` if it is not defined.
            pub const fn from_wire(value: u64) -> Option<Self> {
                match value { $($value => Some(Self::$variant),)* _ => None }
            }
        }

        impl Default for $name {
            /// Returns the level of the core set.
            fn default() -> Self {
                Self::$default
            }
        }
    };
}
pub(crate) use wire_levels;

wire_levels! {
    /// Delivery guarantee, ordered from weakest to strongest.
    DeliveryLevel {
        /// No retries; losses are reported.
        BestEffort = 0,
        /// A message is never delivered twice.
        AtMostOnce = 1,
        /// A message is redelivered until it is acknowledged.
        AtLeastOnce = 2,
    } default BestEffort
}

wire_levels! {
    /// Completion level reported to the sender, ordered from weakest to strongest.
    Acknowledgement {
        /// No acknowledgement.
        None = 0,
        /// The peer's transport has received every byte.
        TransportReceipt = 1,
        /// The receiver has accepted the message in memory.
        Accepted = 2,
        /// The receiver has stored the message.
        Stored = 3,
        /// Several nodes have stored the message.
        Replicated = 4,
        /// The consumer has processed the message.
        Processed = 5,
    } default TransportReceipt
}

wire_levels! {
    /// Durability of a stored message.
    Durability {
        /// Survives a process crash.
        Written = 0,
        /// Survives a power failure.
        Flushed = 1,
    } default Written
}

wire_levels! {
    /// Ordering guarantee, ordered from weakest to strongest.
    OrderingMode {
        /// No ordering.
        None = 0,
        /// Messages are delivered in arrival order, and gaps are reported.
        PerProducerDetect = 1,
        /// Out-of-order messages are buffered, up to a limit, and delivered in sequence.
        PerProducerReassemble = 2,
        /// Ordered per key.
        PerKey = 3,
        /// Total order.
        Total = 4,
    } default None
}

wire_levels! {
    /// Duplicate suppression, ordered from weakest to strongest.
    Deduplication {
        /// No deduplication.
        None = 0,
        /// Duplicates are suppressed within a time window.
        Bounded = 1,
        /// Duplicates are suppressed permanently.
        Durable = 2,
    } default None
}

wire_levels! {
    /// Behaviour when a queue is full. No variant is stronger than another.
    Backpressure {
        /// The sender waits.
        Block = 0,
        /// The message is rejected.
        Reject = 1,
        /// The message is dropped and counted.
        Drop = 2,
        /// The message is written to a store.
        Spill = 3,
        /// The new message replaces an older one.
        Coalesce = 4,
    } default Block
}

wire_levels! {
    /// How the producer of a sequenced transfer is identified. No variant is stronger than another.
    ProducerNaming {
        /// By the fingerprint of the connection's authenticated key.
        Fingerprint = 0,
        /// By an explicit producer ID in DATA key 7.
        Stable = 1,
    } default Fingerprint
}
