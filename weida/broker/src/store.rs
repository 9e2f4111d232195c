//! The interface between a queue and its storage.

#[cfg(feature = "store")]
mod disk;
mod memory;
#[cfg(feature = "store")]
mod row;

use std::error::Error;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

#[cfg(feature = "store")]
pub use self::disk::{DeadLetter, DiskStore};
pub use self::memory::MemoryStore;
use crate::codec::{Codec as _, ProducerSequence};
use crate::message::{Message, RawCodec};

/// A failure of a [`QueueStore`].
pub type StoreError = Box<dyn Error + Send + Sync>;

/// The result of a [`QueueStore`] call.
pub type StoreFuture<'a, T> = BoxFuture<'a, Result<T, StoreError>>;

/// The storage of one queue: its messages by sequence number, its dead letters, and by ID either
/// its durable subscriptions or its numbering producers. Only one queue may run on it at a time.
///
/// Several calls of [`read`](Self::read) and [`dead_letter`](Self::dead_letter) may run at once,
/// and at most one of each other method.
pub trait QueueStore<M>: Send + Sync + 'static {
    /// Returns whether the store survives a restart. If so, producers are told that their messages
    /// are [`Stored`](weida::Acknowledgement::Stored), and otherwise that they are accepted.
    fn is_durable(&self) -> bool;

    /// Describes the next messages in order, starting at the sequence number `from`. The store
    /// chooses how many. An empty page is the end. After an error, the queue calls this again.
    fn index(&self, from: u64) -> StoreFuture<'_, Vec<IndexEntry>>;

    /// Returns whether the times in the [`index`](Self::index) may still become earlier, because
    /// the system clock has not been set since the boot. When that ends, the queue reads the index
    /// again.
    fn has_provisional_times(&self) -> bool {
        false
    }

    /// Writes messages and syncs them. After an error, all or none of them may exist.
    fn append(&self, messages: Vec<(u64, Arc<M>)>) -> StoreFuture<'_, ()>;

    /// Reads messages, and omits those that are missing or damaged. An error ends the deliveries to
    /// a consumer, so the store should retry temporary failures itself.
    fn read(&self, seqs: Vec<u64>) -> StoreFuture<'_, Vec<(u64, Arc<M>)>>;

    /// Removes messages, some of which may not exist. The queue does not retry this. A message that
    /// stays may be delivered again after a restart.
    fn remove(&self, seqs: Vec<u64>) -> StoreFuture<'_, ()>;

    /// Reads all subscriptions with their IDs. A damaged one is `None`, and the queue then keeps
    /// all messages for it. After an error, the queue calls this again.
    fn subscriptions(&self) -> StoreFuture<'_, Vec<Option<(u64, SubscriptionRecord)>>>;

    /// Writes subscriptions, and deletes those that are `None`. Without `sync`, a power failure may
    /// undo the write. After an error, the queue calls this again.
    fn save_subscriptions<'a>(
        &'a self,
        changes: &'a [(u64, Option<SubscriptionRecord>)],
        sync: bool,
    ) -> StoreFuture<'a, ()>;

    /// Reads the producers of a plain queue with their IDs, and omits damaged ones. After an error,
    /// the queue calls this again.
    fn producers(&self) -> StoreFuture<'_, Vec<(u64, ProducerRecord)>>;

    /// Writes producers, and deletes those that are `None`. This needs no sync, but a later
    /// [`remove`](Self::remove) should not become durable before it.
    fn save_producers<'a>(
        &'a self,
        changes: &'a [(u64, Option<ProducerRecord>)],
    ) -> StoreFuture<'a, ()>;

    /// Keeps or discards messages that cannot be delivered, in order. `subscription` is the ID of
    /// the durable subscription that gave them up, if any. After an error, they stay in the queue.
    fn dead_letter(
        &self,
        messages: Vec<Arc<M>>,
        cause: DeadLetterCause,
        subscription: Option<u64>,
    ) -> StoreFuture<'_, ()>;

    /// Returns `false` if [`dead_letter`](Self::dead_letter) discards messages. The overflow of a
    /// full subscription then counts as dropped, and is not passed to it.
    fn keeps_dead_letters(&self) -> bool {
        true
    }

    /// Returns how many messages and bytes of full subscriptions
    /// [`dead_letter`](Self::dead_letter) takes now without waiting. The others stay available to
    /// their consumers.
    fn overflow_room(&self) -> (usize, u64) {
        (usize::MAX, u64::MAX)
    }

    /// Reports the size of the queue's messages, so that the store can enforce a quota.
    fn set_stored_bytes(&self, _bytes: u64) {}
}

/// The description of a stored message. A queue keeps one in memory for each message.
#[derive(Clone, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub struct IndexEntry {
    /// The sequence number.
    pub seq: u64,
    /// The result of [`Codec::topic`](crate::Codec::topic).
    pub topic: String,
    /// The result of [`Codec::size`](crate::Codec::size).
    pub size: u32,
    /// When the message was received. It only affects the age in the queue's statistics.
    pub received_at: Instant,
    /// The result of [`Codec::expires_at`](crate::Codec::expires_at).
    pub expires_at: Option<Instant>,
    /// The result of [`Codec::subscription`](crate::Codec::subscription).
    pub subscription: Option<u64>,
    /// The result of [`Codec::producer_sequence`](crate::Codec::producer_sequence).
    pub producer_sequence: Option<ProducerSequence>,
}

impl IndexEntry {
    /// Describes a message without an expiry, a subscription or a producer's number.
    #[must_use]
    pub const fn new(seq: u64, topic: String, size: u32, received_at: Instant) -> Self {
        Self {
            seq,
            topic,
            size,
            received_at,
            expires_at: None,
            subscription: None,
            producer_sequence: None,
        }
    }

    /// Describes a [`Message`] that is stored under `seq`.
    #[must_use]
    pub fn of(seq: u64, message: &Message) -> Self {
        Self {
            seq,
            topic: message.topic.clone(),
            size: RawCodec::size(message),
            received_at: message.received_at,
            expires_at: message.expires_at,
            subscription: message.subscription,
            producer_sequence: message.sequence.clone(),
        }
    }
}

/// The sequence numbers that a queue has stored for one producer.
// The gateway's stored format depends on the names and the types of these fields.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[non_exhaustive]
pub struct ProducerRecord {
    /// The fingerprint of the producer's key.
    pub key: String,
    /// The name that the producer chose.
    pub name: String,
    /// The first and last number of each run of consecutive numbers, in ascending order.
    pub ranges: Vec<(u64, u64)>,
}

/// A stored durable subscription.
// The gateway's stored format depends on the order and the types of these fields.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[non_exhaustive]
pub struct SubscriptionRecord {
    /// The fingerprint of the owner's key.
    pub key: String,
    /// The name that the owner chose.
    pub name: String,
    /// Each filter with the first sequence number to which it applies, oldest first.
    pub filters: Vec<(u64, String)>,
    /// The subscription holds all matching messages from this sequence number on.
    pub cursor: u64,
    /// The messages below `cursor` that it still holds.
    pub unsettled: Vec<u64>,
    /// How long it has been without a consumer while the queue was running.
    pub absent_millis: u64,
    /// The number of missed messages that its consumer has not been told of.
    pub missed: u64,
    /// See [`LocalConsumer::peer_name`](crate::LocalConsumer::peer_name).
    #[serde(default)]
    pub peer_name: Option<String>,
}

/// The reason why a message is dead-lettered.
// The format of a `DiskStore` depends on the order of the variants.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize, thiserror::Error)]
#[non_exhaustive]
pub enum DeadLetterCause {
    /// A consumer has rejected the message with this code.
    #[error("a consumer rejected the message with code {0}")]
    Rejected(u64),
    /// [`Codec::encode`](crate::Codec::encode) has failed.
    #[error("the message cannot be encoded for its consumer")]
    Unencodable,
    /// Consumers have requeued the message this many times.
    #[error("consumers failed to process this message {0} times")]
    Requeued(u32),
    /// This many connections were lost with the message in flight.
    #[error("{0} connections of consumers ended with this message in flight")]
    ConnectionsLost(u32),
    /// The message was the oldest of a full subscription without an active consumer.
    #[error("the queue or subscription is full, and its consumer is absent or stalled")]
    SubscriptionFull,
}
