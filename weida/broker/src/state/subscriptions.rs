//! Registers, saves, restores and deletes durable subscriptions.

use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::Instant;
use weida_core::Fingerprint;

use super::group::{Group, Owner};
use super::{GroupId, QueueState, QueueStats, SHARED_GROUP, UNCLAIMED_GROUP};
use crate::codec::Codec;
use crate::store::{ProducerRecord, SubscriptionRecord};

/// Maximum number of subscriptions that one key may have at a path.
pub(super) const MAX_PER_KEY: usize = 64;
/// Maximum number of filters of a subscription: the current one, and earlier ones under which it
/// still holds messages.
const MAX_FILTERS: usize = 16;

/// The reason why a registration is refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum RegisterError {
    #[error("the path has `max_subscriptions` subscriptions")]
    PathFull,
    #[error("the key has {MAX_PER_KEY} subscriptions at this path")]
    KeyFull,
    #[error("the subscription still holds messages of {MAX_FILTERS} filters")]
    TooManyFilters,
}

/// The description of a durable subscription.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct SubscriptionInfo {
    /// The path at which it is consumed, which the queue chose.
    pub path: String,
    /// The name that its owner chose.
    pub name: String,
    /// The key of its owner.
    pub owner: Fingerprint,
    /// Its topic filter. The entry that holds the messages of lost subscriptions has none.
    pub filter: Option<String>,
    /// How long it has had no consumer while the queue was running. `None` if it has one.
    pub absent_for: Option<Duration>,
    /// The time until it is deleted, if it has no consumer and the queue has an
    /// [`expiry`](crate::QueueLimits::expiry).
    pub expires_in: Option<Duration>,
    /// The messages that expired before its consumer had processed them, since the queue started.
    pub expired: u64,
    /// Its statistics.
    pub stats: QueueStats,
}

/// The differences between the state and the store.
pub(crate) struct Changes {
    /// Rows to remove.
    pub(crate) released: Vec<u64>,
    /// Subscriptions to write, or to delete if they are `None`.
    pub(crate) subscriptions: Vec<(GroupId, Option<SubscriptionRecord>)>,
    /// Producers to write, or to delete if they are `None`.
    pub(crate) producers: Vec<(u64, Option<ProducerRecord>)>,
    /// To signal once `subscriptions` are synced.
    pub(crate) waiters: Vec<oneshot::Sender<()>>,
}

/// Returns the path at which a subscription is consumed.
pub(crate) fn subscription_path(id: GroupId) -> String {
    format!("/{id:016x}")
}

impl<C: Codec> QueueState<C> {
    /// Returns the key that owns a subscription.
    pub(crate) fn owner(&self, id: GroupId) -> Option<Fingerprint> {
        Some(self.groups.get(&id)?.owner.as_ref()?.key)
    }

    fn find(&self, key: Fingerprint, name: &str) -> Option<GroupId> {
        let is_named = |owner: &Owner| owner.key == key && owner.name == name;
        let mut groups = self.groups.values();
        let group = groups.find(|group| group.owner.as_ref().is_some_and(is_named))?;
        Some(group.id)
    }

    /// Checks that `key` may add a subscription, and evicts another one if that is needed.
    fn make_place(&mut self, key: Fingerprint, now: Instant) -> Result<(), RegisterError> {
        let is_own = |group: &Group| group.owner.as_ref().is_some_and(|owner| owner.key == key);
        let own = self.groups.values().filter(|group| is_own(group)).count();
        if own >= MAX_PER_KEY && !self.evict(is_own, now) {
            return Err(RegisterError::KeyFull);
        }
        let takes_place = |group: &Group| group.id != UNCLAIMED_GROUP;
        let taken = self.groups.values().filter(|group| takes_place(group));
        // After the limit was lowered, one subscription still replaces only one.
        if taken.count() >= self.limits.max_subscriptions && !self.evict(takes_place, now) {
            return Err(RegisterError::PathFull);
        }
        Ok(())
    }

    /// Creates or resumes a subscription. A changed filter applies to later messages. If the
    /// subscription is not synced yet, also returns the signal for that.
    ///
    /// A new subscription may be one whose record was lost, so it starts at the unclaimed messages.
    pub(crate) fn register(
        &mut self,
        key: Fingerprint,
        name: &str,
        filter: &str,
        now: Instant,
    ) -> Result<(GroupId, Option<oneshot::Receiver<()>>), RegisterError> {
        let id = if let Some(id) = self.find(key, name) {
            id
        } else {
            self.make_place(key, now)?;
            rand::random_range(SHARED_GROUP + 1..UNCLAIMED_GROUP)
        };
        let unclaimed = self.groups.get(&UNCLAIMED_GROUP);
        let first_unclaimed = unclaimed.and_then(|group| group.ready.first().copied());
        let next_seq = self.log.next_seq;
        let group = self.groups.entry(id).or_insert_with(|| {
            let cursor = first_unclaimed.unwrap_or(next_seq);
            let mut group = Group {
                filters: vec![(cursor, filter.to_owned())],
                cursor,
                ..Group::new(id, now)
            };
            self.log.hold_from(cursor, |seq, row| {
                let matches = group.matches(seq, row);
                if matches {
                    group.add(row.size);
                }
                matches
            });
            group
        });
        let is_changed = group.filters.last().is_none_or(|(_, last)| last != filter);
        if is_changed {
            group.seek(&self.log);
            let applies_at = |(from, _): &(u64, String)| *from <= group.cursor;
            let oldest_needed = group.filters.iter().rposition(applies_at);
            group.filters.drain(..oldest_needed.unwrap_or(0));
            if group.filters.len() >= MAX_FILTERS {
                return Err(RegisterError::TooManyFilters);
            }
            group.filters.push((next_seq, filter.to_owned()));
        }
        let owner = group.owner.get_or_insert_with(|| Owner {
            key,
            name: name.to_owned(),
            peer_name: None,
            absent: Duration::ZERO,
            saved_absent: Duration::ZERO,
            is_synced: false,
        });
        owner.absent = Duration::ZERO;
        owner.is_synced &= !is_changed;
        if owner.is_synced {
            return Ok((id, None));
        }
        let (waiter, synced) = oneshot::channel();
        self.save_waiters.push(waiter);
        self.unsaved.insert(id);
        self.signal_room();
        Ok((id, Some(synced)))
    }

    /// Records that `key` has `peer_name`. If it has no subscription `name`, it takes over that of
    /// the key that had this peer name before.
    pub(crate) fn claim(&mut self, key: Fingerprint, peer_name: &str, name: &str) {
        let is_peer = |owner: &Owner| owner.peer_name.as_deref() == Some(peer_name);
        let groups = self.groups.iter_mut();
        let owners = groups.filter_map(|(id, group)| Some((*id, group.owner.as_mut()?)));
        let found = owners
            .filter(|(_, owner)| owner.name == name && (owner.key == key || is_peer(owner)))
            .max_by_key(|(_, owner)| owner.key == key);
        if let Some((id, owner)) = found
            && (owner.key != key || !is_peer(owner))
        {
            owner.key = key;
            owner.peer_name = Some(peer_name.to_owned());
            self.unsaved.insert(id);
        }
    }

    /// Adds a stored subscription.
    pub(crate) fn restore_subscription(
        &mut self,
        id: GroupId,
        row: SubscriptionRecord,
        now: Instant,
    ) {
        let Ok(key) = row.key.parse() else { return };
        let absent = Duration::from_millis(row.absent_millis);
        // The log may be empty, and must not reuse the numbers that this position has passed.
        let latest_filter = row.filters.last().map_or(0, |(from, _)| *from);
        self.log.skip_to(row.cursor.max(latest_filter));
        let group = Group {
            owner: Some(Owner {
                key,
                name: row.name,
                peer_name: row.peer_name,
                absent,
                saved_absent: absent,
                is_synced: true,
            }),
            filters: row.filters,
            cursor: row.cursor,
            missed: row.missed,
            ready: row.unsettled.into_iter().collect(),
            ..Group::new(id, now)
        };
        self.groups.insert(id, group);
    }

    /// Deletes the subscription `name` of `key`, if it exists, for a request on `connection`.
    /// Returns the number of its messages, and the signal that the deletion is synced.
    pub(crate) fn unregister(
        &mut self,
        key: Fingerprint,
        name: &str,
        connection: u64,
    ) -> Option<(usize, oneshot::Receiver<()>)> {
        let id = self.find(key, name)?;
        let messages = self.delete_except(id, Some(connection))?;
        let (waiter, synced) = oneshot::channel();
        self.save_waiters.push(waiter);
        Some((messages, synced))
    }

    /// Deletes a subscription, evicts its consumers, and returns the number of its messages.
    pub(crate) fn delete(&mut self, id: GroupId) -> Option<usize> {
        self.delete_except(id, None)
    }

    /// Like [`delete`](Self::delete), but keeps the connection `spared` open.
    fn delete_except(&mut self, id: GroupId, spared: Option<u64>) -> Option<usize> {
        self.owner(id)?;
        let mut group = self.groups.remove(&id)?;
        let mut held = Vec::from_iter(std::mem::take(&mut group.ready));
        held.extend(&group.overflowing);
        for key in &group.consumers {
            if let Some(consumer) = self.consumers.get_mut(key) {
                consumer.evict(spared);
                for seq in consumer.unsettled.clone() {
                    self.take_back(*key, seq);
                    held.push(seq);
                }
            }
        }
        let unread = self.log.range(group.cursor..self.log.next_seq);
        let unread = unread.filter(|(seq, row)| group.matches(**seq, row));
        held.extend(unread.map(|(seq, _)| *seq));
        for seq in &held {
            self.log.release(*seq);
        }
        self.unsaved.insert(id);
        self.signal_room();
        Some(held.len())
    }

    /// Returns whether [`take_changes`](Self::take_changes) has anything for the store.
    pub(crate) fn has_changes(&self) -> bool {
        !self.log.released.is_empty() || !self.unsaved.is_empty() || self.producers.has_changes()
    }

    pub(crate) fn take_changes(&mut self) -> Changes {
        // A row must not be removed while the write that creates it may be running.
        let committed = self.log.committed;
        let released = self.log.released.extract_if(.., |seq| *seq < committed);
        let released = released.collect();
        let unsaved = std::mem::take(&mut self.unsaved).into_iter();
        Changes {
            released,
            subscriptions: unsaved.map(|id| (id, self.row(id))).collect(),
            producers: self.producers.take_changes(),
            waiters: std::mem::take(&mut self.save_waiters),
        }
    }

    /// Records the result of writing the subscriptions of `changes`.
    pub(crate) fn saved(&mut self, changes: Changes, is_written: bool) {
        if !is_written {
            let ids = changes.subscriptions.iter().map(|(id, _)| *id);
            return self.unsaved.extend(ids);
        }
        for (id, row) in &changes.subscriptions {
            if let Some((group, row)) = self.groups.get_mut(id).zip(row.as_ref())
                && let Some(owner) = &mut group.owner
            {
                owner.saved_absent = Duration::from_millis(row.absent_millis);
                owner.is_synced |= !changes.waiters.is_empty() && row.filters == group.filters;
            }
        }
        for waiter in changes.waiters {
            let _: Result<(), ()> = waiter.send(()); // The requester may be gone.
        }
    }

    /// Returns the messages that the consumers of `group` hold.
    fn unsettled<'a>(&'a self, group: &'a Group) -> impl Iterator<Item = u64> + Clone {
        let consumers = group.consumers.iter();
        let consumers = consumers.filter_map(|key| self.consumers.get(key));
        consumers.flat_map(|consumer| consumer.unsettled.iter().copied())
    }

    fn row(&self, id: GroupId) -> Option<SubscriptionRecord> {
        let group = self.groups.get(&id)?;
        let owner = group.owner.as_ref()?;
        let ready = group.ready.iter().chain(&group.overflowing).copied();
        Some(SubscriptionRecord {
            key: owner.key.to_string(),
            name: owner.name.clone(),
            filters: group.filters.clone(),
            cursor: group.cursor,
            missed: group.missed,
            peer_name: owner.peer_name.clone(),
            unsettled: ready.chain(self.unsettled(group)).collect(),
            absent_millis: u64::try_from(owner.absent.as_millis()).unwrap_or(u64::MAX),
        })
    }

    /// Returns the figures of a subscription.
    pub(crate) fn describe(&mut self, id: GroupId, now: Instant) -> Option<SubscriptionInfo> {
        let unread = self.groups.get_mut(&id)?.seek(&self.log);
        let group = self.groups.get(&id)?;
        let owner = group.owner.as_ref()?;
        let unsettled = self.unsettled(group);
        let waiting = group.ready.first().copied().or(unread);
        let absent_for = (!group.has_consumers()).then_some(owner.absent);
        let expires_in = match self.limits.expiry {
            Duration::MAX => None,
            expiry => absent_for.map(|absent| expiry.saturating_sub(absent)),
        };
        Some(SubscriptionInfo {
            path: subscription_path(id),
            name: owner.name.clone(),
            owner: owner.key,
            filter: group.filters.last().map(|(_, filter)| filter.clone()),
            absent_for,
            expires_in,
            expired: group.expired,
            stats: QueueStats {
                messages: group.messages,
                bytes: group.bytes,
                unacknowledged: unsettled.clone().count() as u64,
                consumers: group.consumers.len() as u64,
                oldest_age: self.log.age(unsettled.chain(waiting).min(), now),
                dropped: group.dropped,
                overflowed: group.overflowed,
            },
        })
    }
}
