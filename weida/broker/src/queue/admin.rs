//! A queue's statistics, and the operations of an operator.

use std::sync::atomic::AtomicU64;
use std::time::Duration;

use tokio::time::Instant;
use weida::PeerIdentity;

use super::Queue;
use crate::budget::ReadBudget;
use crate::codec::Codec;
use crate::state::{
    GroupId, QueueLimits, QueueStats, StuckConsumer, SubscriptionInfo, subscription_path,
};

/// The events of a queue since it was created.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct QueueCounters {
    /// Deliveries that a consumer acknowledged.
    pub acknowledged: AtomicU64,
    /// Deliveries that a consumer requeued or rejected, or whose connection ended.
    pub returned: AtomicU64,
    /// Messages of peers that were refused because the queue or store was full.
    pub refused: AtomicU64,
    /// Messages that expired in the queue.
    pub expired: AtomicU64,
    /// Messages that full subscriptions without an active consumer have dead-lettered.
    pub overflowed: AtomicU64,
    /// Durable subscriptions that were refused at `max_subscriptions`.
    pub refused_subscriptions: AtomicU64,
    /// Durable subscriptions that were evicted, because their place or room was needed.
    pub evicted_subscriptions: AtomicU64,
}

/// A peer that is subscribed to a queue, but cannot receive its messages. It is a plain subscriber,
/// or lacks the durable name that the queue requires.
#[derive(Clone, Copy, Debug)]
pub struct WrongReader {
    /// The peer, or `None` if it is anonymous.
    pub peer: Option<PeerIdentity>,
    /// When this record becomes stale. The endpoint renews it while the peer is subscribed.
    pub(crate) expires_at: Instant,
}

impl<C: Codec> Queue<C> {
    /// Returns the current limits.
    #[must_use]
    pub fn limits(&self) -> QueueLimits {
        self.state.lock().limits
    }

    /// Changes the limits. Messages beyond lowered limits stay.
    pub fn set_limits(&self, limits: QueueLimits) {
        self.update(|state, _| state.set_limits(limits));
    }

    /// Returns how long a plain queue has had messages without any progress of a consumer.
    #[must_use]
    pub fn stalled_for(&self) -> Duration {
        self.state.lock().stalled_for(Instant::now())
    }

    /// Returns the topic of a plain queue's oldest message, if the queue has consumers and none of
    /// their filters matches it.
    #[must_use]
    pub fn unmatched_topic(&self) -> Option<String> {
        self.state.lock().unmatched_topic()
    }

    /// Returns a peer that has held several messages for two minutes without settling one, or has
    /// only requeued for that long. Call this every few seconds, because it also takes the samples.
    #[must_use]
    pub fn stuck_consumer(&self) -> Option<StuckConsumer> {
        self.state.lock().find_stuck(Instant::now())
    }

    /// Lets a full plain queue dead-letter its oldest messages instead of refusing new ones, and
    /// keeps it within `max_bytes`. This ends with `None`, or when a consumer makes progress.
    pub fn give_way(&self, max_bytes: Option<u64>) {
        self.update(|state, _| state.give_way(max_bytes));
    }

    /// Makes the whole path refuse new messages while it has `max_messages`, whatever its limits
    /// allow. A program with many queues can use this to divide the memory for their indexes.
    pub fn limit_index(&self, max_messages: u64) {
        self.update(|state, _| state.limit_index(max_messages));
    }

    /// Limits the memory for the messages that the queue reads from its store: those for its
    /// consumers, and those that it dead-letters. By default, each consumer reads ahead by itself.
    pub fn set_read_budgets(&self, deliveries: ReadBudget, dead_letters: ReadBudget) {
        *self.delivery_budget.lock() = deliveries;
        *self.dead_letter_budget.lock() = dead_letters;
    }

    /// Returns the absence of the subscription that [`evict_subscription`](Self::evict_subscription)
    /// would delete, if there is one.
    #[must_use]
    pub fn evictable_absence(&self) -> Option<Duration> {
        if !self.is_loaded() {
            return None;
        }
        self.state.lock().evictable_absence()
    }

    /// Returns the most bytes that [`evict_subscription`](Self::evict_subscription) can free in all.
    /// It frees fewer if other subscriptions hold the same messages.
    #[must_use]
    pub fn evictable_bytes(&self) -> u64 {
        self.state.lock().evictable_bytes(Instant::now())
    }

    /// Deletes the subscription with messages that has had no consumer for longest, and returns
    /// whether there was one. That time must be at least seven days, and the queue must have no
    /// [`expiry`](QueueLimits::expiry).
    ///
    /// Call this when the program runs out of disk or memory. The queue itself evicts at its limits
    /// for the number of subscriptions, and for the messages of the whole path.
    pub fn evict_subscription(&self) -> bool {
        self.is_loaded() && self.update(|state, now| state.evict_for_room(now))
    }

    /// Returns the event counters.
    #[must_use]
    pub const fn counters(&self) -> &QueueCounters {
        &self.counters
    }

    /// Returns the statistics of the whole path, which count each message once.
    #[must_use]
    pub fn stats(&self) -> QueueStats {
        self.state.lock().totals(Instant::now())
    }

    /// Returns the number of durable subscriptions.
    #[must_use]
    pub fn subscription_count(&self) -> usize {
        self.state.lock().group_ids().len() - usize::from(!self.has_subscriptions)
    }

    /// Returns a filter of a durable subscription or a consumer for which `predicate` is true.
    #[must_use]
    pub fn find_filter(&self, predicate: fn(&str) -> bool) -> Option<String> {
        self.state.lock().find_filter(predicate)
    }

    /// Returns a subscriber that cannot receive messages from this queue, if there is one.
    #[must_use]
    pub fn wrong_reader(&self) -> Option<WrongReader> {
        let latest = *self.wrong_reader.lock();
        latest.filter(|reader| Instant::now() < reader.expires_at)
    }

    /// Describes the durable subscriptions. The list is empty until the queue is loaded.
    #[must_use]
    pub fn subscriptions(&self) -> Vec<SubscriptionInfo> {
        let mut state = self.state.lock();
        let now = Instant::now();
        // While the queue is loading, the positions must not move.
        if !self.is_loaded() {
            return Vec::new();
        }
        let ids = state.group_ids().into_iter();
        ids.filter_map(|id| state.describe(id, now)).collect()
    }

    /// Deletes the messages that no consumer holds, and returns their number. `path` is that of the
    /// queue or of one subscription. Returns `None` for any other path.
    pub fn purge(&self, path: &str) -> Option<usize> {
        self.purge_before(path, u64::MAX)
    }

    /// Returns the sequence number that the next message gets.
    #[must_use]
    pub fn next_sequence(&self) -> u64 {
        self.state.lock().next_sequence()
    }

    /// Like [`purge`](Self::purge), but keeps the messages that have arrived since
    /// [`next_sequence`](Self::next_sequence) returned `sequence`.
    pub fn purge_before(&self, path: &str, sequence: u64) -> Option<usize> {
        let ids = if path == &*self.path {
            self.state.lock().group_ids()
        } else {
            vec![self.subscription_at(path)?]
        };
        if !self.is_loaded() {
            return Some(0);
        }
        let purge = |id| self.update(|state, _| state.purge(id, sequence));
        Some(ids.into_iter().map(purge).sum())
    }

    /// Deletes the subscription at `path`, disconnects its consumer, and returns the number of its
    /// messages. Returns `None` if there is no such subscription.
    pub fn delete_subscription(&self, path: &str) -> Option<usize> {
        if !self.is_loaded() {
            return None;
        }
        let id = self.subscription_at(path)?;
        let messages = self.update(|state, _| state.delete(id));
        self.subscriptions.send_replace(());
        messages
    }

    fn subscription_at(&self, path: &str) -> Option<GroupId> {
        let id = GroupId::from_str_radix(path.strip_prefix('/')?, 16).ok()?;
        self.state.lock().owner(id)?;
        (subscription_path(id) == path).then_some(id)
    }
}
