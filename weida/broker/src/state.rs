//! The state of a queue, without I/O: which messages it has, and which group and consumer holds
//! each of them.
//!
//! ```text
//!           offer          commit          dispatch             settle
//! (message) ────▶ pending ───────▶ waiting ────────▶ unsettled ───────▶ (removed once no
//!                                     ▲                  │               group holds it)
//!                                     └──── requeue ─────┘
//! ```

mod absence;
mod backoff;
mod dispatch;
mod evidence;
mod group;
mod log;
mod overflow;
mod producers;
mod stuck;
mod subscriptions;
#[cfg(test)]
mod tests;
mod verdict;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use smart_default::SmartDefault;
use tokio::sync::oneshot;
use tokio::time::Instant;

pub(crate) use self::backoff::MAX_BACKOFF;
use self::dispatch::ConsumerState;
pub(crate) use self::dispatch::{Attachment, Notice, Takeover, Work};
use self::group::Group;
use self::log::Log;
pub(crate) use self::overflow::Overflow;
use self::producers::ProducerTable;
pub use self::stuck::StuckConsumer;
pub use self::subscriptions::SubscriptionInfo;
pub(crate) use self::subscriptions::{Changes, RegisterError, subscription_path};
pub(crate) use self::verdict::Verdict;
use crate::codec::Codec;
use crate::store::{IndexEntry, ProducerRecord};

/// Identifies a consumer within its queue.
pub(crate) type ConsumerKey = u64;
/// Identifies a group within its queue.
pub(crate) type GroupId = u64;
/// The only group of a plain queue.
pub(crate) const SHARED_GROUP: GroupId = 0;
/// The subscription that holds the messages of those whose records were lost. It has no filter and
/// no consumer, and ends like any other.
const UNCLAIMED_GROUP: GroupId = GroupId::MAX;

/// The limits and retry settings of a queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq, SmartDefault)]
#[non_exhaustive]
pub struct QueueLimits {
    /// The number of messages at which a queue, or one subscription, is full. Defaults to 100,000.
    #[default(100_000)]
    pub max_messages: u64,
    /// The size at which a queue, or one subscription, is full. Defaults to 256 MiB.
    #[default(256 << 20)]
    pub max_bytes: u64,
    /// Maximum number of durable subscriptions. Defaults to 10,000.
    #[default(10_000)]
    pub max_subscriptions: usize,
    /// How long a subscription may have no consumer before it is deleted.
    ///
    /// With the default, [`Duration::MAX`], it is kept until its room is needed. It can then be
    /// [evicted](crate::Queue::evict_subscription) if it has had no consumer for seven days.
    #[default(Duration::MAX)]
    pub expiry: Duration,
    /// How often consumers may requeue a message before it is dead-lettered. A requeue counts only
    /// if another message has succeeded since the previous one. Defaults to 16.
    ///
    /// Unless the value is below the default, the message must also have failed for ten minutes in
    /// which others succeeded.
    #[default(Self::DEFAULT_MAX_ATTEMPTS)]
    pub max_attempts: u32,
    /// The first and the longest wait of a requeued message, and of a consumer that requeues.
    /// Defaults to 100 ms and 30 s, which is also the maximum.
    #[default((Duration::from_millis(100), Duration::from_secs(30)))]
    pub backoff: (Duration, Duration),
    /// Whether a full subscription drops its oldest messages at once if another one has room. By
    /// default its senders wait, and after 60 s without progress those messages are dead-lettered.
    pub drop_oldest: bool,
    /// The size of the latest messages that are also kept in memory. Defaults to 8 MiB.
    #[default(8 << 20)]
    pub cache_bytes: u64,
}

impl QueueLimits {
    const DEFAULT_MAX_ATTEMPTS: u32 = 16;

    /// Sets [`max_messages`](Self::max_messages).
    #[must_use]
    pub const fn with_max_messages(mut self, max_messages: u64) -> Self {
        self.max_messages = max_messages;
        self
    }

    /// Sets [`max_bytes`](Self::max_bytes).
    #[must_use]
    pub const fn with_max_bytes(mut self, max_bytes: u64) -> Self {
        self.max_bytes = max_bytes;
        self
    }

    /// Sets [`max_subscriptions`](Self::max_subscriptions).
    #[must_use]
    pub const fn with_max_subscriptions(mut self, max_subscriptions: usize) -> Self {
        self.max_subscriptions = max_subscriptions;
        self
    }

    /// Sets [`expiry`](Self::expiry).
    #[must_use]
    pub const fn with_expiry(mut self, expiry: Duration) -> Self {
        self.expiry = expiry;
        self
    }

    /// Sets [`max_attempts`](Self::max_attempts).
    #[must_use]
    pub const fn with_max_attempts(mut self, max_attempts: u32) -> Self {
        self.max_attempts = max_attempts;
        self
    }

    /// Sets [`backoff`](Self::backoff).
    #[must_use]
    pub const fn with_backoff(mut self, first: Duration, longest: Duration) -> Self {
        self.backoff = (first, longest);
        self
    }

    /// Sets [`drop_oldest`](Self::drop_oldest).
    #[must_use]
    pub const fn with_drop_oldest(mut self, drop_oldest: bool) -> Self {
        self.drop_oldest = drop_oldest;
        self
    }

    /// Sets [`cache_bytes`](Self::cache_bytes).
    #[must_use]
    pub const fn with_cache_bytes(mut self, cache_bytes: u64) -> Self {
        self.cache_bytes = cache_bytes;
        self
    }
}

/// The reason why a queue did not accept a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum OfferError {
    /// The queue, or a matching subscription, has reached its limits.
    #[error("the queue is full")]
    Full,
    /// The store has failed to write, or the queue is not running.
    #[error("the store is full or failing")]
    StoreFull,
    /// No durable subscription matches the message's topic.
    #[error("no durable subscription matches the topic")]
    NoSubscription,
    /// The message is meant for one durable subscription, which was deleted or has expired.
    #[error("the message's durable subscription was deleted or has expired")]
    SubscriptionGone,
}

/// The statistics of a queue or of one durable subscription.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct QueueStats {
    /// Stored messages, including the unacknowledged ones.
    pub messages: u64,
    /// The size of the stored messages.
    pub bytes: u64,
    /// Messages that consumers have received and not acknowledged.
    pub unacknowledged: u64,
    /// Connected consumers.
    pub consumers: u64,
    /// The time since the oldest message was received.
    pub oldest_age: Option<Duration>,
    /// Messages lost to `drop_oldest`, to the expiry or eviction of a subscription, or to damage.
    pub dropped: u64,
    /// Messages that were dead-lettered or dropped to make room.
    pub overflowed: u64,
}

pub(crate) struct QueueState<C: Codec> {
    pub(crate) limits: QueueLimits,
    log: Log<C>,
    groups: BTreeMap<GroupId, Group>,
    consumers: HashMap<ConsumerKey, ConsumerState>,
    /// For each group, the probing of a consumer that ended after a requeue. A new one continues it.
    unfinished_probing: HashMap<GroupId, evidence::Probing>,
    next_consumer: ConsumerKey,
    /// The times at which the backoff of a message ends, each with its group.
    wakeups: BTreeSet<(Instant, GroupId)>,
    has_earlier_retry: bool,
    /// The number of unsettled messages of each connection that has any.
    connections: HashMap<u64, usize>,
    /// The subscriptions that differ from their stored rows, including deleted ones.
    unsaved: BTreeSet<GroupId>,
    /// Registrations that wait for `unsaved` to be synced.
    save_waiters: Vec<oneshot::Sender<()>>,
    /// Full subscriptions that got a message, and must give up their oldest ones.
    overfull: BTreeSet<GroupId>,
    has_overflow: bool,
    /// The size above which a plain queue [gives way](Self::give_way), and its `active_at` then.
    giving_way: Option<(u64, Instant)>,
    /// See [`Queue::limit_index`](crate::Queue::limit_index).
    max_indexed: u64,
    /// The subscriptions that were evicted and have not been reported yet.
    evicted: Vec<SubscriptionInfo>,
    producers: ProducerTable,
    /// The messages below this sequence number may have been delivered before the last start.
    restored_end: u64,
    /// Whether the restoring has found that a subscription is missing.
    has_lost_subscription: bool,
    is_store_failing: bool,
    /// Whether a message was refused since `has_room` was last set.
    has_refused: bool,
    has_room: bool,
    /// The groups that match the current message. Reused to avoid allocations.
    matching: Vec<GroupId>,
    /// Copies lost since startup.
    dropped: u64,
}

impl<C: Codec> QueueState<C> {
    pub(crate) fn new(limits: QueueLimits, has_subscriptions: bool, now: Instant) -> Self {
        let shared = (!has_subscriptions).then(|| (SHARED_GROUP, Group::new(SHARED_GROUP, now)));
        Self {
            limits,
            log: Log::default(),
            groups: shared.into_iter().collect(),
            consumers: HashMap::new(),
            unfinished_probing: HashMap::new(),
            next_consumer: 0,
            wakeups: BTreeSet::new(),
            has_earlier_retry: false,
            connections: HashMap::new(),
            unsaved: BTreeSet::new(),
            save_waiters: Vec::new(),
            overfull: BTreeSet::new(),
            has_overflow: false,
            giving_way: None,
            max_indexed: u64::MAX,
            evicted: Vec::new(),
            producers: ProducerTable::default(),
            restored_end: 0,
            has_lost_subscription: false,
            is_store_failing: false,
            has_refused: false,
            has_room: false,
            matching: Vec::new(),
            dropped: 0,
        }
    }

    pub(crate) fn set_limits(&mut self, limits: QueueLimits) {
        self.limits = limits;
        self.signal_room();
    }

    /// Adds a stored message to the groups that still hold it. Call this in order, after the
    /// subscriptions are restored.
    pub(crate) fn restore(&mut self, entry: IndexEntry) {
        let seq = entry.seq;
        let mut row = self.log.stored_row(&entry);
        for group in self.groups.values_mut() {
            if group.is_waiting(seq, &row) {
                group.add(row.size);
                row.holders += 1;
            }
        }
        // The missing subscription may also have held the later messages that others hold.
        self.has_lost_subscription |= row.holders == 0;
        if self.has_lost_subscription {
            let group = self.groups.entry(UNCLAIMED_GROUP);
            let group = group.or_insert_with(|| Group::unclaimed(entry.received_at));
            if group.ready.insert(seq) {
                group.add(row.size);
                row.holders += 1;
                self.unsaved.insert(UNCLAIMED_GROUP);
            }
        }
        self.log.restore(seq, row);
        // A crash may have come between the writes of the message and of its producer's record.
        if let Some(sequence) = entry.producer_sequence {
            self.producers.record(sequence);
        }
    }

    /// Adds a stored producer. Call this before the messages are restored.
    pub(crate) fn restore_producer(&mut self, id: u64, record: ProducerRecord) {
        self.producers.restore(id, record);
    }

    /// Records that a stored subscription is unreadable, so that all messages are kept for it.
    pub(crate) const fn subscription_lost(&mut self) {
        self.has_lost_subscription = true;
    }

    /// Ends the restoring, and returns the number of messages that are kept for lost subscriptions.
    pub(crate) fn restored(&mut self) -> u64 {
        self.restored_end = self.log.next_seq;
        for group in self.groups.values_mut() {
            group.ready.retain(|seq| self.log.row(*seq).is_some());
        }
        let unclaimed = self.groups.get(&UNCLAIMED_GROUP);
        unclaimed.map_or(0, |group| group.messages)
    }

    /// Adds a message to all groups that match it, or to none. A resend succeeds without being
    /// added. Either way, the next commit covers the message.
    pub(crate) fn offer(
        &mut self,
        message: Arc<C::Message>,
        may_exceed: bool,
        now: Instant,
    ) -> Result<(), OfferError> {
        if self.is_store_failing && !may_exceed {
            self.has_refused = true;
            return Err(OfferError::StoreFull);
        }
        let sequence = C::producer_sequence(&message);
        if (sequence.as_ref()).is_some_and(|sequence| self.producers.contains(sequence)) {
            return Ok(());
        }
        let seq = self.log.next_seq;
        let mut row = self.log.new_row(&message);
        let mut matching = std::mem::take(&mut self.matching);
        let groups = self.groups.iter();
        matching.extend(groups.filter_map(|(id, group)| group.matches(seq, &row).then_some(*id)));
        let result = if may_exceed {
            Ok(())
        } else {
            self.make_room(&matching, &row, now)
        };
        if result.is_ok() {
            for id in &matching {
                if let Some(group) = self.groups.get_mut(id) {
                    group.push(seq, row.size, now);
                }
            }
            row.holders = matching.len() as u32;
            self.log.push(row, message, self.limits.cache_bytes);
            if let Some(sequence) = sequence {
                self.producers.offer(sequence, seq);
            }
        }
        self.has_refused |= result.is_err();
        matching.clear();
        self.matching = matching;
        result
    }

    /// Returns whether a plain queue refuses messages now. If so, it signals when it has room.
    pub(crate) fn is_full(&mut self) -> bool {
        let shared = self.groups.get(&SHARED_GROUP);
        let is_full = self.is_store_failing
            || shared.is_some_and(|group| group.is_full(&self.limits) || self.is_index_full());
        self.has_refused |= is_full;
        is_full
    }

    /// Takes the messages that wait to be written.
    pub(crate) fn take_pending(&mut self) -> Vec<(u64, Arc<C::Message>)> {
        std::mem::take(&mut self.log.pending)
    }

    /// Records that all messages below `end` are synced, and delivers them.
    pub(crate) fn commit(&mut self, end: u64) {
        self.log.committed = end;
        self.producers.commit(end);
        self.has_overflow |= !self.overfull.is_empty();
        let groups = self.groups.iter();
        let waiting = groups.filter(|(_, group)| group.has_consumers() && group.messages > 0);
        // A stalled consumer could take so many that its subscription has none left to give up.
        let waiting = waiting.filter(|(id, _)| !self.overfull.contains(id));
        for id in Vec::from_iter(waiting.map(|(id, _)| *id)) {
            self.dispatch(id);
        }
    }

    /// Forgets all messages that are not committed, and refuses new ones until
    /// [`resume_appends`](Self::resume_appends), so that none overtakes a resend.
    pub(crate) fn fail_appends(&mut self) {
        self.is_store_failing = true;
        self.has_refused = true;
        self.log.pending.clear();
        self.producers.roll_back();
        let uncommitted = self.log.range(self.log.committed..self.log.next_seq);
        let mut copies = Vec::new();
        for (seq, row) in uncommitted {
            let groups = self.groups.iter();
            let holders = groups.filter(|(_, group)| group.matches(*seq, row));
            copies.extend(holders.map(|(id, _)| (*id, *seq)));
        }
        for (id, seq) in copies {
            self.remove(id, seq);
        }
        self.log.committed = self.log.next_seq;
    }

    /// Refuses new messages until [`resume_appends`](Self::resume_appends).
    pub(crate) const fn suspend_appends(&mut self) {
        self.is_store_failing = true;
    }

    pub(crate) fn resume_appends(&mut self) {
        self.is_store_failing = false;
        self.signal_room();
    }

    /// Removes a group's copy of a message that the group no longer lists.
    fn remove(&mut self, id: GroupId, seq: u64) {
        let was_index_full = self.is_index_full();
        let size = self.log.release(seq);
        let limits = self.current_limits();
        if let Some(group) = self.groups.get_mut(&id) {
            let was_full = was_index_full || group.is_full(&limits);
            group.remove(seq, size);
            if group.owner.is_some() {
                self.unsaved.insert(id);
            }
            if was_full {
                self.signal_room();
            }
        }
    }

    pub(crate) const fn next_sequence(&self) -> u64 {
        self.log.next_seq
    }

    /// Removes a group's messages below `end` that no consumer holds, and returns their number.
    pub(crate) fn purge(&mut self, id: GroupId, end: u64) -> usize {
        let mut purged = 0;
        while let Some(group) = self.groups.get_mut(&id)
            && group.oldest(&self.log).is_some_and(|seq| seq < end)
            && let Some(seq) = group.take_oldest(&self.log)
        {
            self.remove(id, seq);
            purged += 1;
        }
        purged
    }

    fn signal_room(&mut self) {
        self.has_room |= std::mem::take(&mut self.has_refused);
    }

    /// Returns whether a refused message should be offered again.
    pub(crate) fn take_has_room(&mut self) -> bool {
        std::mem::take(&mut self.has_room)
    }

    pub(crate) fn group_ids(&self) -> Vec<GroupId> {
        self.groups.keys().copied().collect()
    }

    /// Returns a filter of a subscription or a consumer for which `predicate` is true.
    pub(crate) fn find_filter(&self, predicate: fn(&str) -> bool) -> Option<String> {
        let current = self
            .groups
            .values()
            .filter_map(|group| group.filters.last());
        let consumers = self
            .consumers
            .values()
            .filter(|consumer| consumer.is_subscribed);
        let mut filters = current
            .map(|(_, filter)| filter)
            .chain(consumers.map(|consumer| &consumer.attachment.filter));
        filters.find(|filter| predicate(filter)).cloned()
    }

    /// Returns the number and the size of the stored messages.
    pub(crate) fn size(&self) -> (u64, u64) {
        (self.log.len(), self.log.bytes)
    }

    /// Returns the size of these messages.
    pub(crate) fn bytes_of(&self, seqs: &[u64]) -> u64 {
        let rows = seqs.iter().filter_map(|seq| self.log.row(*seq));
        rows.map(|row| u64::from(row.size)).sum()
    }

    /// Returns the figures of the whole path.
    pub(crate) fn totals(&self, now: Instant) -> QueueStats {
        let consumers = self.consumers.values();
        QueueStats {
            messages: self.log.len(),
            bytes: self.log.bytes,
            unacknowledged: self.connections.values().sum::<usize>() as u64,
            consumers: consumers.filter(|consumer| consumer.is_subscribed).count() as u64,
            oldest_age: self.log.age(self.log.first(), now),
            dropped: self.dropped,
            overflowed: self.groups.values().map(|group| group.overflowed).sum(),
        }
    }
}
