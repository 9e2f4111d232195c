//! Durable queues and durable subscriptions for [`weida`], to embed in a program.
//!
//! A [`Queue`] keeps its messages in a [`QueueStore`] until a consumer acknowledges them. Peers use
//! [`weida::QueueProducer`] and [`weida::QueueConsumer`]. The crate's README has an example.
//!
//! ```text
//! Queue::enqueue ─────┐                          ┌─▶ consumer (one task each)
//!                     ├─▶ state (index, groups) ─┤
//! peers ─▶ producers ─┘          │               └─▶ dead letters
//!                           QueueStore
//! ```
//!
//! A queue stores each message once, in a *log*. A *group* is a position in that log: a plain queue
//! has one, which all its consumers share, and each durable subscription has its own.
//!
//! | To choose | Implement | Included |
//! | --- | --- | --- |
//! | Where messages are kept | [`QueueStore`] | [`MemoryStore`], and `DiskStore` with the Cargo feature `store` |
//! | Which peers may produce and consume | [`Host`] | [`weida::Listener`], which allows all its peers |
//! | The type of a message, and its wire format | [`Codec`] | [`RawCodec`] |

mod budget;
mod codec;
mod endpoint;
mod message;
mod queue;
mod state;
mod store;
#[doc(hidden)]
pub mod transfer;

pub use self::budget::{ReadBudget, Reservation};
pub use self::codec::{Codec, Outgoing, ProducerSequence, ReadError, RefusalAction};
pub use self::endpoint::{
    ConsumeError, Host, Inlet, InletResult, LocalConsumer, LocalDelivery,
    MAX_SUBSCRIPTION_NAME_BYTES, is_subscription_name,
};
pub use self::message::{Message, RawCodec};
pub use self::queue::{Commit, PendingCommits, Queue, QueueCounters, QueueKind, WrongReader};
pub use self::state::{OfferError, QueueLimits, QueueStats, StuckConsumer, SubscriptionInfo};
#[cfg(feature = "store")]
pub use self::store::{DeadLetter, DiskStore};
pub use self::store::{
    DeadLetterCause, IndexEntry, MemoryStore, ProducerRecord, QueueStore, StoreError, StoreFuture,
    SubscriptionRecord,
};

/// Runs the README's example as a doctest.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct ReadmeExamples;
