//! The queues that the gateway serves, as the admin API shows and changes them.

use std::fmt;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use serde::Serialize;
use utoipa::ToSchema;

/// A queue, a path with durable subscriptions, or one such subscription.
#[derive(Clone, Debug, Default, PartialEq, Serialize, ToSchema)]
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
    /// The routes that fill it. The first one keeps its dead letters.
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
    /// For a subscription without a consumer, the time until it is deleted.
    pub expires_in_seconds: Option<u64>,
    /// Messages lost since startup, because a subscription was full or expired, or because they
    /// could not be read from the store.
    pub dropped: u64,
}

/// What a path serves.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, ToSchema)]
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

    /// Deletes the messages at `path` that no consumer holds, and returns their number. Returns
    /// `None` for an unknown path.
    fn purge(&self, path: &str) -> Option<usize>;

    /// Deletes the subscription at `path`, and returns the number of its messages. Returns `None`
    /// if there is no such subscription.
    fn delete(&self, path: &str) -> Option<usize>;
}

/// The running queues. The weida component gets this value from `Process::shared`.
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
