//! Assigns messages to the consumers that have credit, and settles or requeues them.

use std::collections::hash_map::Entry;
use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use tokio::sync::Notify;
use tokio::time::Instant;
use weida_core::Fingerprint;

use super::evidence::Probing;
use super::stuck::Progress;
use super::{ConsumerKey, GroupId, QueueState, Verdict};
use crate::codec::Codec;

/// Maximum number of unsettled messages of one consumer, and of all consumers on one connection.
pub(super) const MAX_UNSETTLED: usize = weida::ConsumerOptions::MAX_PREFETCH as usize;
pub(super) const MAX_UNSETTLED_PER_CONNECTION: usize = 2048;
/// A message that was in flight at this many connection losses is sent alone.
const SUSPECT_AFTER: u32 = 2;
/// Maximum number of messages that a consumer's task loads at once.
const BATCH_MESSAGES: usize = 128;

/// The description of a new consumer.
pub(crate) struct Attachment {
    pub(crate) group: GroupId,
    /// Identifies the connection.
    pub(crate) connection: u64,
    pub(crate) filter: String,
    /// Signalled when the consumer has work.
    pub(crate) wake: Arc<Notify>,
}

pub(super) struct ConsumerState {
    pub(super) attachment: Attachment,
    /// The key and instance name under which a later consumer replaces this one.
    pub(super) identity: Option<(Fingerprint, Option<String>)>,
    /// The consumers that this one replaces. To keep the order, it gets no messages until they have
    /// settled or returned theirs.
    predecessors: Vec<ConsumerKey>,
    /// The cumulative credit, and how much of it is used.
    limit: u64,
    delivered: u64,
    pub(super) unsettled: BTreeSet<u64>,
    /// The unsettled messages that its task has not taken yet.
    assigned: VecDeque<u64>,
    /// No waiting message below this sequence number matches the filter.
    scan_from: u64,
    pub(super) is_subscribed: bool,
    /// Whether its connection must be closed.
    is_evicted: bool,
    is_paused: bool,
    /// Whether it holds a suspected poison message, and must get no other.
    is_isolating: bool,
    probing: Probing,
    /// `None` for a local consumer, which its program watches.
    pub(super) progress: Option<Progress>,
}

/// The next step of a consumer's task.
pub(crate) enum Work<M> {
    /// Deliver these messages, each with its notice. Those that are `None` must be read from the
    /// store.
    Deliver(Vec<(u64, Option<Arc<M>>)>, Vec<Notice>),
    Wait,
    /// The consumer has unsubscribed, and gets no more messages.
    Finish,
}

/// What a consumer is told with a message.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Notice {
    pub(crate) is_redelivery: bool,
    /// The earlier deliveries since the queue was loaded.
    pub(crate) redeliveries: u64,
    pub(crate) missed: u64,
}

/// The result of a consumer meeting a subscribed one with the same identity.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Takeover {
    Replaced,
    Standby,
}

impl<C: Codec> QueueState<C> {
    /// Adds a consumer without credit. Returns `None` if its group no longer exists.
    pub(crate) fn attach(&mut self, attachment: Attachment, now: Instant) -> Option<ConsumerKey> {
        let group = self.groups.get_mut(&attachment.group)?;
        self.unfinished_probing
            .retain(|_, probing| probing.is_recent(now));
        self.next_consumer += 1;
        group.consumers.push_back(self.next_consumer);
        if std::mem::take(&mut group.has_progressed) {
            group.active_at = now;
        }
        let consumer = ConsumerState {
            attachment,
            identity: None,
            predecessors: Vec::new(),
            limit: 0,
            delivered: 0,
            unsettled: BTreeSet::new(),
            assigned: VecDeque::new(),
            scan_from: 0,
            is_subscribed: true,
            is_evicted: false,
            is_paused: false,
            is_isolating: false,
            probing: Probing::default(),
            progress: None,
        };
        self.consumers.insert(self.next_consumer, consumer);
        Some(self.next_consumer)
    }

    /// Gives a consumer its identity, unless it has one. Call this before its first credit.
    ///
    /// The consumer replaces those with the same identity and filter on other connections. Such a
    /// connection is usually dead, and would keep its messages until it times out. If it was alive,
    /// its consumer returns as a standby, which waits for the others instead of replacing them.
    pub(crate) fn identify(
        &mut self,
        key: ConsumerKey,
        (peer, instance): (Fingerprint, Option<&str>),
        is_standby: bool,
    ) -> Option<Takeover> {
        let new = self
            .consumers
            .get(&key)
            .filter(|new| new.identity.is_none())?;
        let connection = new.attachment.connection;
        let filter = new.attachment.filter.clone();
        let identity = Some((peer, instance.map(str::to_owned)));
        let mut predecessors = Vec::new();
        let mut takeover = None;
        for other in &self.groups.get(&new.attachment.group)?.consumers {
            let old = self.consumers.get_mut(other);
            let Some(old) =
                old.filter(|old| old.identity == identity && old.attachment.filter == filter)
            else {
                continue;
            };
            if old.attachment.connection == connection {
                predecessors.extend((!old.is_subscribed).then_some(*other));
                continue;
            }
            predecessors.push(*other);
            if is_standby {
                takeover = takeover.or_else(|| old.is_subscribed.then_some(Takeover::Standby));
            } else {
                takeover = takeover.or_else(|| old.is_subscribed.then_some(Takeover::Replaced));
                old.evict(None);
            }
        }
        let new = self.consumers.get_mut(&key)?;
        new.identity = identity;
        new.predecessors = predecessors;
        takeover
    }

    /// Removes a consumer, and requeues the messages that it still holds.
    pub(crate) fn detach(&mut self, key: ConsumerKey) {
        let Some(consumer) = self.consumers.get(&key) else {
            return;
        };
        let id = consumer.attachment.group;
        if let Some(group) = self.groups.get_mut(&id) {
            let held = consumer.unsettled.iter();
            for seq in held.filter(|seq| !consumer.assigned.contains(seq)) {
                // This marks the next delivery as a redelivery.
                group.failures.entry(*seq).or_default();
            }
        }
        for seq in consumer.unsettled.clone() {
            self.requeue(key, seq);
        }
        let removed = self.consumers.remove(&key);
        if let Some(probing) = removed.and_then(|removed| removed.probing.for_successor()) {
            self.unfinished_probing.insert(id, probing);
            self.unfinished_probing
                .retain(|id, _| self.groups.contains_key(id));
        }
        if let Some(group) = self.groups.get_mut(&id) {
            group.consumers.retain(|other| *other != key);
            for other in &group.consumers {
                if let Some(other) = self.consumers.get_mut(other) {
                    other.predecessors.retain(|old| *old != key);
                }
            }
        }
        self.dispatch(id);
    }

    /// Changes a consumer, and assigns the messages that can be delivered then.
    fn edit(&mut self, key: ConsumerKey, edit: impl FnOnce(&mut ConsumerState)) {
        if let Some(consumer) = self.consumers.get_mut(&key) {
            edit(consumer);
            let id = consumer.attachment.group;
            self.dispatch(id);
        }
    }

    /// Raises a consumer's cumulative credit. A lower `limit` has no effect.
    pub(crate) fn grant(&mut self, key: ConsumerKey, limit: u64) {
        self.edit(key, |consumer| consumer.limit = consumer.limit.max(limit));
    }

    /// Returns the credit of a message that was never sent.
    pub(crate) fn refund(&mut self, key: ConsumerKey) {
        if let Some(consumer) = self.consumers.get_mut(&key) {
            consumer.delivered = consumer.delivered.saturating_sub(1);
        }
    }

    /// Assigns messages after a batch of [`settle`](Self::settle) calls. A paused consumer gets
    /// only a probe.
    pub(crate) fn set_paused(&mut self, key: ConsumerKey, is_paused: bool) {
        self.edit(key, |consumer| {
            consumer.is_paused = is_paused;
            if !is_paused {
                consumer.probing.on_resume();
            }
        });
    }

    /// Returns the time by which a consumer's pause should end, so that a probe can follow.
    pub(crate) fn probe_deadline(&self, key: ConsumerKey, now: Instant) -> Option<Instant> {
        let at = self.consumers.get(&key)?.probing.same_topic_at()?;
        (at > now).then_some(at)
    }

    /// Stops assigning messages to a consumer. It may still settle those that it was sent.
    pub(crate) fn unsubscribe(&mut self, key: ConsumerKey) {
        let Some(consumer) = self.consumers.get_mut(&key) else {
            return;
        };
        consumer.is_subscribed = false;
        consumer.attachment.wake.notify_waiters();
        let id = consumer.attachment.group;
        for seq in std::mem::take(&mut consumer.assigned) {
            self.requeue(key, seq);
        }
        self.dispatch(id);
    }

    pub(crate) fn is_subscribed(&self, key: ConsumerKey) -> bool {
        let consumer = self.consumers.get(&key);
        consumer.is_some_and(|consumer| consumer.is_subscribed)
    }

    /// Returns whether a consumer's connection must be closed.
    pub(crate) fn is_evicted(&self, key: ConsumerKey) -> bool {
        let consumer = self.consumers.get(&key);
        consumer.is_none_or(|consumer| consumer.is_evicted)
    }

    pub(crate) fn take_work(&mut self, key: ConsumerKey, max_bytes: u64) -> Work<C::Message> {
        let consumer = self.consumers.get_mut(&key);
        let Some(consumer) = consumer.filter(|consumer| consumer.is_subscribed) else {
            return Work::Finish;
        };
        let Some(group) = self.groups.get_mut(&consumer.attachment.group) else {
            return Work::Finish;
        };
        let mut batch = Vec::new();
        let mut notices = Vec::new();
        let mut bytes = 0;
        while batch.len() < BATCH_MESSAGES
            && bytes < max_bytes
            && let Some(&seq) = consumer.assigned.front()
        {
            bytes += self.log.row(seq).map_or(0, |row| u64::from(row.size));
            // Small messages must not wait for the memory of a large one behind them.
            if bytes > max_bytes && !batch.is_empty() {
                break;
            }
            consumer.assigned.pop_front();
            batch.push((seq, self.log.cached(seq)));
            let redeliveries = group.failures.get_mut(&seq).map_or(0, |failures| {
                failures.redeliveries += 1;
                failures.redeliveries
            });
            notices.push(Notice {
                redeliveries,
                is_redelivery: seq < self.restored_end || redeliveries > 0,
                missed: group.notice_for(seq),
            });
        }
        if batch.is_empty() {
            Work::Wait
        } else {
            Work::Deliver(batch, notices)
        }
    }

    /// Applies the result of a delivery. If the message turns out to be poison, the consumer keeps
    /// it and this returns the number of attempts. The caller then dead-letters it.
    pub(crate) fn settle(
        &mut self,
        key: ConsumerKey,
        seq: u64,
        verdict: Verdict,
        now: Instant,
    ) -> Option<u32> {
        let consumer = self.consumers.get_mut(&key)?;
        let id = consumer.attachment.group;
        let group = self.groups.get_mut(&id)?;
        if !consumer.unsettled.contains(&seq) {
            return None;
        }
        if let Some(progress) = &mut consumer.progress {
            progress.on_settled(verdict, now);
        }
        let max_attempts = self.limits.max_attempts;
        match verdict {
            Verdict::Done | Verdict::Rejected | Verdict::Skipped | Verdict::Damaged => {
                if verdict == Verdict::Done {
                    group.successes += 1;
                    group.processed_end = group.processed_end.max(seq + 1);
                    if !group.failures.is_empty() {
                        let row = self.log.row(seq);
                        group.last_processed = row.map(|row| (seq, Arc::clone(&row.topic)));
                    }
                    self.unfinished_probing.remove(&id);
                    consumer.probing = Probing::default();
                }
                group.active_at = now;
                group.has_progressed = true;
                if let Some((noticed, count)) = group.missed_notice
                    && noticed == seq
                    && matches!(verdict, Verdict::Done | Verdict::Rejected)
                {
                    group.missed -= count;
                }
                if matches!(verdict, Verdict::Rejected | Verdict::Skipped)
                    && self.log.has_expired(seq, now)
                {
                    group.expired += 1;
                }
                group.missed += u64::from(verdict == Verdict::Damaged && group.owner.is_some());
                group.dropped += u64::from(verdict == Verdict::Damaged);
                self.dropped += u64::from(verdict == Verdict::Damaged);
                self.take_back(key, seq);
                self.remove(id, seq);
                return None;
            }
            Verdict::Released => {}
            // The entry marks the next delivery as a redelivery.
            Verdict::Interrupted => _ = group.failures.entry(seq).or_default(),
            Verdict::Requeued | Verdict::RequeuedAfter(_) => {
                let probing = &mut consumer.probing;
                if let Some(attempts) = group.record_requeue(seq, probing, &self.limits, now) {
                    return Some(attempts);
                }
                if let Verdict::RequeuedAfter(delay) = verdict {
                    group.retry_after(seq, delay, now);
                }
            }
            Verdict::Misfit => {
                let failures = group.failures.entry(seq).or_default();
                failures.misfits += 1;
                if failures.misfits >= max_attempts {
                    return Some(failures.misfits);
                }
            }
            Verdict::Lost => {
                let was_alone = consumer.is_isolating;
                if let Some(losses) = group.record_loss(seq, was_alone, &self.limits, now) {
                    return Some(losses);
                }
            }
        }
        if let Some(at) = group.retry_at(seq) {
            self.wakeups.insert((at, id));
            self.has_earlier_retry |= self.wakeups.first() == Some(&(at, id));
        }
        self.requeue(key, seq);
        None
    }

    /// Removes a message from those that a consumer holds.
    pub(super) fn take_back(&mut self, key: ConsumerKey, seq: u64) -> Option<GroupId> {
        let consumer = self.consumers.get_mut(&key)?;
        consumer.unsettled.take(&seq)?;
        consumer.is_isolating = false;
        if let Entry::Occupied(mut count) = self.connections.entry(consumer.attachment.connection) {
            *count.get_mut() -= 1;
            if *count.get() == 0 {
                count.remove();
            }
        }
        Some(consumer.attachment.group)
    }

    fn requeue(&mut self, key: ConsumerKey, seq: u64) {
        if let Some(id) = self.take_back(key, seq) {
            self.put_back(id, seq);
        }
    }

    /// Makes a message that a group holds below its cursor wait for a consumer again.
    pub(super) fn put_back(&mut self, id: GroupId, seq: u64) {
        let Some(group) = self.groups.get_mut(&id) else {
            return;
        };
        group.ready.insert(seq);
        // Such a message is found by its time, so no consumer needs to scan the others again.
        if group.is_overtaken(seq) && group.retry_at(seq).is_some() {
            return;
        }
        for key in &group.consumers {
            if let Some(consumer) = self.consumers.get_mut(key) {
                consumer.scan_from = consumer.scan_from.min(seq);
            }
        }
    }

    /// Assigns a group's waiting messages to its consumers in turn.
    pub(super) fn dispatch(&mut self, id: GroupId) {
        let Some(group) = self.groups.get_mut(&id) else {
            return;
        };
        let mut skipped = 0;
        while skipped < group.consumers.len() {
            let key = group.consumers[0];
            group.consumers.rotate_left(1);
            skipped += 1;
            let consumer = self.consumers.get_mut(&key);
            let Some(consumer) = consumer.filter(|consumer| consumer.has_credit()) else {
                continue;
            };
            let Attachment {
                connection, filter, ..
            } = &consumer.attachment;
            if self.connections.get(connection) >= Some(&MAX_UNSETTLED_PER_CONNECTION) {
                continue;
            }
            let from = consumer.scan_from;
            let next = if consumer.is_paused {
                consumer.probing.choose(group, &self.log, filter, from)
            } else if consumer.delivered == 0
                && let Some(probing) = self.unfinished_probing.remove(&id)
            {
                consumer.probing = probing;
                let probe = consumer.probing.choose(group, &self.log, filter, from);
                probe.or_else(|| group.next_for(&self.log, filter, &mut consumer.scan_from))
            } else {
                group.next_for(&self.log, filter, &mut consumer.scan_from)
            };
            let Some(seq) = next else {
                continue;
            };
            let failures = group.failures.get(&seq);
            let is_suspect = failures.is_some_and(|failures| failures.losses >= SUSPECT_AFTER);
            if is_suspect && !consumer.unsettled.is_empty() {
                continue;
            }
            group.ready.remove(&seq);
            group.has_just_retried = group.end_backoff(seq);
            *self.connections.entry(*connection).or_default() += 1;
            consumer.assign(seq, is_suspect);
            skipped = 0;
        }
    }
}

impl ConsumerState {
    fn has_credit(&self) -> bool {
        let needs_probe = self.probing.is_due() && self.unsettled.is_empty();
        self.delivered < self.limit
            && self.unsettled.len() < MAX_UNSETTLED
            && self.is_subscribed
            && self.predecessors.is_empty()
            && !self.is_isolating
            && (!self.is_paused || needs_probe)
    }

    fn assign(&mut self, seq: u64, is_alone: bool) {
        if self.assigned.is_empty() {
            self.attachment.wake.notify_waiters();
        }
        self.assigned.push_back(seq);
        self.unsettled.insert(seq);
        self.delivered += 1;
        self.is_isolating = is_alone;
    }

    /// Makes the consumer's task detach, and close its connection unless that is `spared`.
    pub(super) fn evict(&mut self, spared: Option<u64>) {
        self.is_evicted |= spared != Some(self.attachment.connection);
        self.is_subscribed = false;
        self.attachment.wake.notify_waiters();
    }
}
