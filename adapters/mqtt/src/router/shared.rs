//! Shared subscriptions: each message to one member. [mqtt 5.5]
//!
//! A publish locks only the shared subscriptions that select it. A message is in exactly one place: in the queue of one
//! member, or here, until a member has a free place in its window. What a member's session leaves unfinished comes back
//! to the head of the line.

mod group;
mod line;
mod member;

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use arc_swap::ArcSwap;

pub(crate) use group::{Handed, ShareGroup};
use line::Line;

use super::trie::Trie;
use super::{Full, Message, Subscription};
use crate::codec::TopicFilter;
use crate::config::{QueueLimits, Reassign, ShareStrategy};
use crate::metrics::ListenerMetrics;
use crate::session::{Budget, Journal, MessageCopy, Session};
use crate::store::keys::StoredKey;

/// What all shared subscriptions of one listener group go by.
#[derive(Debug, Clone)]
pub(crate) struct ShareTerms {
    pub(crate) strategy: ShareStrategy,
    pub(crate) reassign: Reassign,
    /// Bounds of what waits for a member, as for one session.
    pub(crate) queue: QueueLimits,
    pub(crate) metrics: Arc<ListenerMetrics>,
    pub(crate) budget: Arc<Budget>,
    /// The listener group, as the journal knows it.
    pub(crate) group: Arc<str>,
    pub(crate) journal: Arc<dyn Journal>,
}

/// The shared subscriptions of one listener group.
#[derive(Debug)]
pub(super) struct Shares {
    /// By what they select, for publishes.
    trie: ArcSwap<Trie<Arc<ShareGroup>>>,
    /// By share name and filter as one text, for whoever comes and goes.
    groups: Mutex<HashMap<Box<[u8]>, Arc<ShareGroup>>>,
    members: AtomicUsize,
    terms: ShareTerms,
}

impl Shares {
    pub(super) fn new(terms: ShareTerms) -> Self {
        Self {
            trie: ArcSwap::default(),
            groups: Mutex::default(),
            members: AtomicUsize::new(0),
            terms,
        }
    }

    /// Members of all of them.
    pub(super) fn len(&self) -> usize {
        self.members.load(Ordering::Relaxed)
    }

    /// The version that publishes walk; empty nearly always.
    pub(super) fn trie(&self) -> arc_swap::Guard<Arc<Trie<Arc<ShareGroup>>>> {
        self.trie.load()
    }

    /// Gives each of them what an earlier run of the process kept for it, and takes that out of `lines`.
    pub(super) fn restore(&self, lines: &mut HashMap<StoredKey, Vec<(u64, Arc<Message>)>>) {
        let groups = self.groups.lock().unwrap_or_else(PoisonError::into_inner);
        for group in groups.values() {
            if let Some(line) = lines.remove(&group.stored()) {
                group.restore(line);
            }
        }
    }

    /// All of them, as the store knows them.
    pub(super) fn stored(&self) -> HashMap<StoredKey, Arc<ShareGroup>> {
        let groups = self.groups.lock().unwrap_or_else(PoisonError::into_inner);
        let groups = groups.values();
        groups
            .map(|group| (group.stored(), Arc::clone(group)))
            .collect()
    }

    /// Makes the session a member, or replaces how it is one; true when it is new.
    pub(super) fn join(
        &self,
        filter: &TopicFilter,
        subscription: Subscription,
        max_members: usize,
    ) -> Result<bool, Full> {
        let session = Arc::clone(&subscription.session);
        let mut groups = self.groups.lock().unwrap_or_else(PoisonError::into_inner);
        let known = groups.get(filter.as_bytes());
        if let Some(group) = known
            && group.replace(&subscription)
        {
            return Ok(false);
        }
        if self.len() >= max_members {
            return Err(Full);
        }
        self.members.fetch_add(1, Ordering::Relaxed);
        let group = known.cloned().unwrap_or_else(|| {
            let group = Arc::new(ShareGroup::new(filter, &self.terms));
            groups.insert(filter.as_bytes().into(), Arc::clone(&group));
            let mut trie = Trie::clone(&self.trie.load());
            trie.insert(filter.pattern(), group.number(), Arc::clone(&group));
            self.trie.store(Arc::new(trie));
            group
        });
        group.join(subscription);
        drop(groups);
        session.shares().add(group);
        Ok(true)
    }

    /// Takes the session out; with the last member goes what waits for one.
    pub(super) fn leave(&self, filter: &[u8], session: &Session) {
        let mut groups = self.groups.lock().unwrap_or_else(PoisonError::into_inner);
        let Some(group) = groups.get(filter).cloned() else {
            return;
        };
        let Some(left) = group.leave(session.number()) else {
            return;
        };
        self.members.fetch_sub(1, Ordering::Relaxed);
        if left == 0 {
            groups.remove(filter);
            let mut trie = Trie::clone(&self.trie.load());
            trie.remove(group.pattern(), group.number());
            self.trie.store(Arc::new(trie));
        }
        drop(groups);
        session.shares().remove(&group);
    }
}

/// Hands copies that a session had back to their shared subscriptions, in their order.
pub(crate) fn give_back(copies: Vec<MessageCopy>) {
    let mut groups: Vec<(Arc<ShareGroup>, Vec<MessageCopy>)> = Vec::new();
    for copy in copies {
        let Some(group) = copy.share.clone() else {
            continue;
        };
        match groups
            .iter_mut()
            .find(|(known, _)| Arc::ptr_eq(known, &group))
        {
            Some((_, copies)) => copies.push(copy),
            None => groups.push((group, vec![copy])),
        }
    }
    for (group, copies) in groups {
        group.take_back(copies);
    }
}

/// The shared subscriptions that one session is a member of.
#[derive(Debug, Default)]
pub(crate) struct Memberships {
    any: AtomicBool,
    groups: Mutex<Vec<Arc<ShareGroup>>>,
}

impl Memberships {
    /// Lets the session take what waits for a member, as far as its window goes. True when it should come again soon: all
    /// sessions together hold too much for more.
    pub(crate) fn draw(&self, session: &Session) -> bool {
        if !self.any.load(Ordering::Relaxed) {
            return false;
        }
        let groups = self.groups.lock().unwrap_or_else(PoisonError::into_inner);
        let mut starved = false;
        for group in &*groups {
            starved |= group.draw(session);
        }
        starved
    }

    /// Stops routes from waiting for those groups that have no responsive member.
    pub(crate) fn release_routes(&self) {
        let groups = self.groups.lock().unwrap_or_else(PoisonError::into_inner);
        groups.iter().for_each(|group| group.release_routes());
    }

    fn add(&self, group: Arc<ShareGroup>) {
        let mut groups = self.groups.lock().unwrap_or_else(PoisonError::into_inner);
        groups.push(group);
        self.any.store(true, Ordering::Relaxed);
    }

    fn remove(&self, group: &Arc<ShareGroup>) {
        let mut groups = self.groups.lock().unwrap_or_else(PoisonError::into_inner);
        groups.retain(|known| !Arc::ptr_eq(known, group));
        self.any.store(!groups.is_empty(), Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests;
