//! Decides what happens to a message for a full group, and removes expired messages.

use std::time::Duration;

use tokio::time::Instant;

use super::group::Group;
use super::log::Row;
use super::{GroupId, OfferError, QueueLimits, QueueState, SHARED_GROUP};
use crate::codec::Codec;
use crate::store::IndexEntry;

/// How long a full subscription may settle nothing and still make the others wait.
pub(super) const STALLED_AFTER: Duration = Duration::from_secs(60);
/// Maximum number of messages in all subscriptions of a path, unless `max_messages` is higher.
const MAX_ROWS: u64 = 1_000_000;
/// How far a subscription may exceed its limits while its oldest messages are dead-lettered.
pub(super) const EXCESS_MESSAGES: u64 = 1024;
const EXCESS_BYTES: u64 = 16 << 20;
/// Limits of the messages that are dead-lettered at once.
const BATCH_MESSAGES: usize = 256;
const BATCH_BYTES: u64 = 2 << 20;
/// Maximum number of messages that one check for expired ones removes.
const MAX_EXPIRING: usize = 16_384;

impl<C: Codec> QueueState<C> {
    /// See [`Queue::stalled_for`](crate::Queue::stalled_for).
    pub(crate) fn stalled_for(&self, now: Instant) -> Duration {
        match self.groups.get(&SHARED_GROUP) {
            Some(group) if group.messages > 0 => now.saturating_duration_since(group.active_at),
            _ => Duration::ZERO,
        }
    }

    /// See [`Queue::unmatched_topic`](crate::Queue::unmatched_topic).
    pub(crate) fn unmatched_topic(&self) -> Option<String> {
        let group = self.groups.get(&SHARED_GROUP)?;
        let topic = &self.log.row(self.log.first()?)?.topic;
        let consumers = group
            .consumers
            .iter()
            .filter_map(|key| self.consumers.get(key));
        let mut filters = consumers
            .map(|consumer| &consumer.attachment.filter)
            .peekable();
        filters.peek()?;
        let is_matched =
            filters.any(|filter| filter.is_empty() || weida_core::filter::matches(topic, filter));
        (!is_matched).then(|| topic.to_string())
    }

    /// See [`Queue::give_way`](crate::Queue::give_way).
    pub(crate) fn give_way(&mut self, max_bytes: Option<u64>) {
        let Some(group) = self.groups.get(&SHARED_GROUP) else {
            return;
        };
        self.giving_way = max_bytes.map(|bytes| (bytes, group.active_at));
        if max_bytes.is_some_and(|bytes| group.bytes > bytes) {
            self.overfull.insert(SHARED_GROUP);
            self.has_overflow = true;
        }
    }

    /// Returns the size above which a plain queue gives way, unless it has made progress since.
    fn gives_way_above(&self) -> Option<u64> {
        let (bytes, active_at) = self.giving_way?;
        (self.groups.get(&SHARED_GROUP)?.active_at == active_at).then_some(bytes)
    }

    /// See [`Queue::limit_index`](crate::Queue::limit_index).
    pub(crate) fn limit_index(&mut self, max_messages: u64) {
        let was_full = self.is_index_full();
        self.max_indexed = max_messages.max(1);
        if was_full && !self.is_index_full() {
            self.signal_room();
        }
    }

    /// Returns whether the path has as many messages as its own limits allow.
    pub(super) fn is_log_full(&self) -> bool {
        self.log.len() >= self.limits.max_messages.max(MAX_ROWS)
    }

    pub(super) fn is_index_full(&self) -> bool {
        self.is_log_full() || self.log.len() >= self.max_indexed
    }

    pub(super) fn current_limits(&self) -> QueueLimits {
        let lowered = self.gives_way_above().unwrap_or(u64::MAX);
        QueueLimits {
            max_bytes: self.limits.max_bytes.min(lowered),
            ..self.limits
        }
    }

    /// Checks whether the `matching` groups can take a message.
    ///
    /// A full group makes the sender wait. But if its consumer is absent or stalled and another
    /// group has room, it gives up its oldest messages instead, so that it does not stop the
    /// others. A replayed dead letter counts like that, because it would block its route.
    pub(super) fn make_room(
        &mut self,
        matching: &[GroupId],
        row: &Row,
        now: Instant,
    ) -> Result<(), OfferError> {
        let limits = self.current_limits();
        if matching.is_empty() {
            return Err(match row.subscription {
                Some(_) => OfferError::SubscriptionGone,
                None => OfferError::NoSubscription,
            });
        }
        let groups = matching.iter().filter_map(|id| self.groups.get(id));
        let mut full = groups.filter(|group| group.is_full(&limits));
        let is_active =
            |group: &Group| now < group.active_at + STALLED_AFTER && group.has_consumers();
        let must_wait = self.is_index_full()
            || full.clone().count() == matching.len() && row.subscription.is_none()
            || !limits.drop_oldest && full.clone().any(is_active);
        let gives_way = self.gives_way_above().is_some();
        // Many plain queues may give way at once, in a store that is nearly full.
        let excess_bytes = if gives_way {
            (limits.max_bytes / 8).clamp(1, EXCESS_BYTES)
        } else {
            EXCESS_BYTES
        };
        if must_wait && !gives_way {
            return Err(OfferError::Full);
        }
        self.overfull.extend(full.clone().map(|group| group.id));
        let exceeds = |group: &Group, (messages, bytes)| {
            group.messages.saturating_sub(messages) >= EXCESS_MESSAGES
                || group.bytes.saturating_sub(bytes) >= excess_bytes
        };
        // The messages that consumers hold cannot be given up, so waiting would not help.
        let is_far_over = full.any(|group| {
            exceeds(group, (limits.max_messages, limits.max_bytes))
                && exceeds(group, self.unsettled_size(group))
        });
        self.has_overflow |= is_far_over;
        (!is_far_over).then_some(()).ok_or(OfferError::Full)
    }

    /// Returns the number and the size of the messages that a group's consumers hold.
    fn unsettled_size(&self, group: &Group) -> (u64, u64) {
        let consumers = (group.consumers.iter()).filter_map(|key| self.consumers.get(key));
        let seqs = consumers.flat_map(|consumer| &consumer.unsettled);
        let sizes = seqs.filter_map(|seq| Some(u64::from(self.log.row(*seq)?.size)));
        sizes.fold((0, 0), |(count, bytes), size| (count + 1, bytes + size))
    }

    /// Returns whether [`take_overflow`](Self::take_overflow) should be called.
    pub(crate) fn take_has_overflow(&mut self) -> bool {
        std::mem::take(&mut self.has_overflow)
    }

    /// Takes the oldest waiting messages by which one subscription exceeds its limits, up to the
    /// number and size in `room`. Pass them to [`end_overflow`](Self::end_overflow) before the next
    /// call.
    pub(crate) fn take_overflow(
        &mut self,
        room: Option<(usize, u64)>,
    ) -> Option<(GroupId, Vec<u64>)> {
        let (max_messages, max_bytes) = room.unwrap_or((usize::MAX, u64::MAX));
        let limits = self.current_limits();
        // The subscription with the most messages is the one that stops the senders first.
        let mut ids = Vec::from_iter(self.overfull.iter().copied());
        ids.sort_by_key(|id| self.groups.get(id).map(|group| group.messages));
        while let Some(id) = ids.pop() {
            let mut seqs = Vec::new();
            let mut bytes = 0;
            while let Some(group) = self.groups.get_mut(&id)
                && (seqs.len() < BATCH_MESSAGES.min(max_messages) && bytes < BATCH_BYTES)
                && (group.messages - seqs.len() as u64 > limits.max_messages
                    || group.bytes - bytes > limits.max_bytes)
                && let Some(seq) = group.take_oldest(&self.log)
            {
                bytes += self.log.row(seq).map_or(0, |row| u64::from(row.size));
                if bytes > max_bytes {
                    self.put_back(id, seq);
                    break;
                }
                group.overflowing.insert(seq);
                seqs.push(seq);
            }
            if !seqs.is_empty() {
                return Some((id, seqs));
            }
            // Uncommitted messages cannot be taken yet.
            let group = self.groups.get(&id).filter(|group| {
                group.messages > limits.max_messages || group.bytes > limits.max_bytes
            });
            if group.is_none() || self.log.committed == self.log.next_seq {
                self.overfull.remove(&id);
                self.dispatch(id);
            }
        }
        None
    }

    /// Removes the messages that [`take_overflow`](Self::take_overflow) has returned, or puts them
    /// back if they could not be dead-lettered.
    pub(crate) fn end_overflow(&mut self, id: GroupId, fate: Overflow) {
        let Some(group) = self.groups.get_mut(&id) else {
            return;
        };
        let seqs = std::mem::take(&mut group.overflowing);
        let count = seqs.len() as u64;
        match fate {
            Overflow::DeadLettered => {}
            Overflow::Dropped => {
                group.dropped += count;
                self.dropped += count;
            }
            Overflow::Failed => {
                seqs.into_iter().for_each(|seq| self.put_back(id, seq));
                return self.dispatch(id);
            }
        }
        group.missed += count;
        group.overflowed += count;
        seqs.into_iter().for_each(|seq| self.remove(id, seq));
    }

    /// Lets connected consumers have their messages while the store does not take the overflow.
    /// Those that the store is still writing may then also become dead letters.
    pub(crate) fn recall_overflow(&mut self) {
        for id in self.overfull.clone() {
            if self.groups.get(&id).is_some_and(Group::has_consumers) {
                self.overfull.remove(&id);
                self.end_overflow(id, Overflow::Failed);
            }
        }
    }

    /// Replaces the times of the messages in a page of the index.
    pub(crate) fn correct_times(&mut self, page: &[IndexEntry]) {
        for entry in page {
            self.log.correct_times(entry);
        }
    }

    /// Removes expired messages, and returns their number. One that a consumer holds stays until
    /// that consumer has reported on it.
    pub(crate) fn expire_messages(&mut self, now: Instant) -> usize {
        let expired = self.log.expired(now).filter_map(|(seq, row)| {
            let groups = self.groups.values();
            let waiting = groups.filter(|group| group.is_waiting(seq, row));
            let ids = Vec::from_iter(waiting.map(|group| group.id));
            // A cursor can skip only a message that has left the log.
            (ids.len() == row.holders as usize).then_some((seq, ids))
        });
        let expired = Vec::from_iter(expired.take(MAX_EXPIRING));
        for (seq, ids) in &expired {
            for id in ids {
                if let Some(group) = self.groups.get_mut(id) {
                    group.ready.remove(seq);
                    group.expired += 1;
                }
                self.remove(*id, *seq);
            }
        }
        expired.len()
    }
}

/// What became of the messages by which a subscription exceeded its limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Overflow {
    DeadLettered,
    Dropped,
    /// The store could not take them.
    Failed,
}
