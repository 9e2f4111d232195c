//! Shared subscriptions, which deliver each message to one member of a group.
//!
//! A publish locks only the groups that it matches. A message is either in one member's queue or in
//! the group's queue, where it waits until a member has space in its send window. Messages that a
//! member leaves unacknowledged return to the front of the group's queue. If that overflows, its oldest
//! messages go to members with stored sessions.

mod group;
mod member;
mod queue;

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use arc_swap::ArcSwap;
use parking_lot::Mutex;

pub(crate) use group::{Dispatch, ShareGroup};
use queue::ShareQueue;

use super::TooManySubscriptions;
use super::trie::Trie;
use crate::broker::session::message::Message;
use crate::broker::session::stored_key::{QueueId, StoredKey};
use crate::broker::session::{
    ContentRef, Journal, MemoryBudget, Session, SharedQueue, Subscription,
};
use crate::codec::TopicFilter;
use crate::config::{QueueLimits, ShareStrategy};
use crate::metrics::ListenerMetrics;

/// The settings common to all shared subscriptions of a listener group.
#[derive(Debug, Clone)]
pub(crate) struct ShareSettings {
    pub(crate) strategy: ShareStrategy,
    /// Limits of each group's queue.
    pub(crate) queue: QueueLimits,
    pub(crate) metrics: Arc<ListenerMetrics>,
    pub(crate) budget: Arc<MemoryBudget>,
    /// Name of the listener group in the journal.
    pub(crate) group: Arc<str>,
    pub(crate) journal: Arc<dyn Journal>,
}

/// Queues from the store that belong to no shared subscription yet, with their sequence numbers.
#[derive(Debug)]
pub(crate) struct StoredQueues(HashMap<StoredKey, Vec<(u64, Arc<Message>)>>);

impl StoredQueues {
    /// Keeps new queues from using the sequence numbers of `queues`, and those up to `reserved`.
    pub(crate) fn new(
        queues: HashMap<StoredKey, Vec<(u64, Arc<Message>)>>,
        reserved: Option<u64>,
    ) -> Self {
        if let Some(seq) = reserved {
            queue::reserve_seq(seq);
        }
        (queues.values().flatten()).for_each(|(seq, _)| queue::reserve_seq(*seq));
        Self(queues)
    }

    /// Deletes the queues from the store.
    pub(crate) fn delete(self, journal: &dyn Journal) {
        for (key, queue) in self.0 {
            for (seq, message) in queue {
                journal.delete_copy((QueueId::Shared(key), seq), ContentRef::Message(message));
            }
        }
    }
}

/// The shared subscriptions of one listener group.
#[derive(Debug)]
pub(super) struct SharedSubscriptions {
    /// Groups by pattern, for publishing.
    trie: ArcSwap<Trie<Arc<ShareGroup>>>,
    /// Groups by their full `$share/...` filter, for subscribing and unsubscribing.
    groups: Mutex<HashMap<Box<[u8]>, Arc<ShareGroup>>>,
    members: AtomicUsize,
    settings: ShareSettings,
}

impl SharedSubscriptions {
    pub(super) fn new(settings: ShareSettings) -> Self {
        Self {
            trie: ArcSwap::default(),
            groups: Mutex::default(),
            members: AtomicUsize::new(0),
            settings,
        }
    }

    /// Returns the total number of members.
    pub(super) fn len(&self) -> usize {
        self.members.load(Ordering::Relaxed)
    }

    /// Returns a snapshot of the trie.
    pub(super) fn trie(&self) -> arc_swap::Guard<Arc<Trie<Arc<ShareGroup>>>> {
        self.trie.load()
    }

    /// Moves restored messages from `queues` to their groups.
    pub(super) fn restore(&self, queues: &mut StoredQueues) {
        let groups = self.groups.lock();
        for group in groups.values() {
            if let Some(queue) = queues.0.remove(&group.store_key()) {
                group.restore(queue);
            }
        }
    }

    /// Returns the groups by their key in the store.
    pub(super) fn stored(&self) -> HashMap<StoredKey, Arc<ShareGroup>> {
        let groups = self.groups.lock();
        let groups = groups.values();
        groups
            .map(|group| (group.store_key(), Arc::clone(group)))
            .collect()
    }

    /// Adds the session to a group or updates its options. Returns whether it is a new member.
    pub(super) fn join(
        &self,
        filter: &TopicFilter,
        subscription: Subscription,
        max_members: usize,
    ) -> Result<bool, TooManySubscriptions> {
        let session = Arc::clone(&subscription.session);
        let mut groups = self.groups.lock();
        let existing = groups.get(filter.as_bytes());
        if let Some(group) = existing
            && group.replace(&subscription)
        {
            return Ok(false);
        }
        if self.len() >= max_members {
            return Err(TooManySubscriptions);
        }
        self.members.fetch_add(1, Ordering::Relaxed);
        let group = existing.cloned().unwrap_or_else(|| {
            // The queue counts against the login of the first member.
            let settings = ShareSettings {
                budget: Arc::clone(session.budget()),
                ..self.settings.clone()
            };
            let group = Arc::new(ShareGroup::new(filter, &settings));
            groups.insert(filter.as_bytes().into(), Arc::clone(&group));
            group
        });
        if group.join(subscription) == 1 {
            let mut trie = Trie::clone(&self.trie.load());
            trie.insert(filter.pattern(), group.number(), Arc::clone(&group));
            self.trie.store(Arc::new(trie));
        }
        drop(groups);
        session.shares().add(group);
        Ok(true)
    }

    /// Removes the session from a group. Removing the last member drops the group and its queue.
    pub(super) fn leave(&self, filter: &[u8], session: &Session) {
        let mut groups = self.groups.lock();
        let Some(group) = groups.get(filter).cloned() else {
            return;
        };
        let Some(remaining) = group.leave(session.number()) else {
            return;
        };
        self.members.fetch_sub(1, Ordering::Relaxed);
        if remaining == 0 {
            groups.remove(filter);
            let mut trie = Trie::clone(&self.trie.load());
            trie.remove(group.pattern(), group.number());
            self.trie.store(Arc::new(trie));
        }
        drop(groups);
        session.shares().remove(&(group as Arc<dyn SharedQueue>));
    }
}

impl Drop for SharedSubscriptions {
    fn drop(&mut self) {
        // A group is part of reference cycles, and the process can outlive the server.
        self.groups
            .get_mut()
            .values()
            .for_each(|group| group.unload());
    }
}

#[cfg(test)]
mod tests;
