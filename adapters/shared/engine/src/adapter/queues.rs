//! The queues that a component serves: their storage, and their operations for the admin API.

use std::fmt;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::engine::{RouteStore, SpoolContents};
use crate::store::{Batch, Claims, StoreSpace};
use crate::{BoxFuture, StoreError};

/// A queue, a path with durable subscriptions, or one such subscription.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(default)]
pub struct QueueInfo {
    /// The weida path. For a subscription, the gateway chose it.
    pub path: String,
    /// What the path serves.
    pub kind: QueueKind,
    /// For a subscription, the path at which it was registered.
    pub parent: Option<String>,
    /// For a subscription, the name that its consumer chose.
    pub name: Option<String>,
    /// For a subscription, the fingerprint of its consumer's key.
    pub peer: Option<String>,
    /// For a subscription, its topic filter.
    pub filter: Option<String>,
    /// The routes that fill it. The first one that stores dead letters keeps those of the queue.
    pub routes: Vec<String>,
    /// Stored messages, including the unacknowledged ones.
    pub messages: u64,
    /// Size of their payloads, topics and headers.
    pub bytes: u64,
    /// Messages that consumers have received and not acknowledged.
    pub unacknowledged: u64,
    /// The limit for `messages` of the queue, or of each subscription.
    pub max_messages: u64,
    /// The limit for `bytes` of the queue, or of each subscription.
    pub max_bytes: u64,
    /// Connected consumers.
    pub consumers: u64,
    /// Time since the gateway received the oldest message.
    pub oldest_age_seconds: Option<f64>,
    /// For a subscription without a consumer, how long it has had none while the gateway ran.
    pub absent_seconds: Option<u64>,
    /// For a subscription without a consumer, the time until `subscription_expiry` deletes it.
    pub expires_in_seconds: Option<u64>,
    /// Messages lost since startup, because a subscription was full, expired or evicted, or because
    /// they could not be read from the store.
    pub dropped: u64,
    /// Messages that expired in it since startup. They are lost too, but not part of `dropped`.
    pub expired: u64,
    /// The sequence number of the next message. A purge `before` it keeps all later messages.
    pub next_sequence: u64,
}

/// What a path serves.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "kebab-case")]
pub enum QueueKind {
    /// A queue whose consumers share its messages.
    #[default]
    Queue,
    /// The registration of durable subscriptions. Its totals count each message once.
    Subscriptions,
    /// One durable subscription.
    Subscription,
}

/// The operations on one configured path.
pub trait QueueControl: Send + Sync {
    /// Describes the path, and then its subscriptions.
    fn describe(&self) -> Vec<QueueInfo>;

    /// Deletes the messages at `path` that no consumer holds and whose sequence number is below
    /// `before`, and returns their number. Returns `None` for an unknown path.
    fn purge(&self, path: &str, before: u64) -> Option<usize>;

    /// Deletes the subscription at `path`, and returns the number of its messages. Returns `None`
    /// if there is no such subscription.
    fn delete(&self, path: &str) -> Option<usize>;
}

/// The running queues. A component gets this value from
/// [`Process::shared`](super::Process::shared).
#[derive(Default)]
pub struct Queues(Mutex<Vec<Weak<dyn QueueControl>>>);

impl Queues {
    /// Returns the running queues.
    #[must_use]
    pub fn all(&self) -> Vec<Arc<dyn QueueControl>> {
        self.0.lock().iter().filter_map(Weak::upgrade).collect()
    }

    /// Replaces the list.
    pub fn set(&self, queues: Vec<Weak<dyn QueueControl>>) {
        *self.0.lock() = queues;
    }
}

impl fmt::Debug for Queues {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Queues").finish_non_exhaustive()
    }
}

/// The part of the gateway's store that belongs to one queue: a spool for its messages, and
/// numbered records whose format the adapter defines.
pub trait QueueStorage: Send + Sync + fmt::Debug {
    /// Returns the storage of the messages.
    fn spool(&self) -> &dyn RouteStore;

    /// Returns whether the store survives a restart.
    fn is_durable(&self) -> bool;

    /// Returns the size and the limits of the whole store, if they are known.
    fn store_space(&self) -> Option<StoreSpace>;

    /// See [`Store::claims`](crate::Store::claims).
    fn claims(&self) -> Option<Arc<Claims>>;

    /// Sets the messages that are in the store without a running queue.
    fn set_orphaned(&self, contents: SpoolContents);

    /// Describes the next messages, starting at the sequence number `from`. An empty page is the
    /// end of the spool.
    fn index(&self, from: u64) -> BoxFuture<'_, Result<Vec<SpooledMessage>, StoreError>>;

    /// Returns whether the times in the index may still become earlier.
    fn has_provisional_times(&self) -> bool;

    /// Returns the key of the record `id`.
    fn record_key(&self, id: u64) -> Bytes;

    /// Passes each record to `decode`. Quarantines those that it rejects, and returns their number.
    /// [`StoreError::Undecodable`] ends the scan instead.
    fn read_records<'a>(
        &'a self,
        decode: &'a mut RecordDecoder<'a>,
    ) -> BoxFuture<'a, Result<usize, StoreError>>;

    /// Writes and deletes records.
    fn write_records(&self, batch: Batch) -> BoxFuture<'_, Result<(), StoreError>>;
}

/// A function that decodes a record from its ID, key and value.
pub type RecordDecoder<'a> = dyn FnMut(u64, &Bytes, &Bytes) -> Result<(), StoreError> + Send + 'a;

/// The description of a message in a [`QueueStorage`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SpooledMessage {
    /// The sequence number.
    pub seq: u64,
    /// The topic.
    pub topic: String,
    /// The size of the payload, topic and headers, in bytes.
    pub size: usize,
    /// When the gateway received the message.
    pub received_at: Instant,
    /// When the message expires.
    pub expires_at: Option<Instant>,
    /// Whether a route's `timeout` applies to the message.
    pub has_timeout: bool,
    /// The headers.
    pub headers: Vec<(String, String)>,
}
