//! The topic filters of one session, needed to unsubscribe them when it ends.

use std::sync::Arc;

use weida_engine::Principal;
use weida_engine::access::account::Account;

use super::Session;
use crate::codec::{QoS, SubscribeOptions, SubscriptionId, TopicFilter};

/// A topic filter as bytes.
type SubscriptionKey = Box<[u8]>;

/// Filters of one session.
#[derive(Debug, Default)]
pub(crate) struct Subscriptions {
    /// Sorted. Most sessions have one filter, for which a hash set needs five times the memory.
    filters: Vec<SubscriptionKey>,
    unloaded: Option<Box<UnloadedFilters>>,
}

/// Stored filters that had no room in memory at the start. They match no message.
#[derive(Debug)]
struct UnloadedFilters {
    filters: Vec<SubscriptionKey>,
    _refusal: Arc<Principal>,
}

impl Subscriptions {
    /// Remembers filters that stay in the store, and keeps the alarm for `account` raised meanwhile.
    pub(crate) fn set_unloaded(&mut self, filters: Vec<SubscriptionKey>, account: &Account) {
        self.unloaded = Some(Box::new(UnloadedFilters {
            filters,
            _refusal: account.record_lasting_refusal(),
        }));
    }

    /// Removes the filters that are only in the store.
    pub(super) fn take_unloaded(&mut self) -> Vec<SubscriptionKey> {
        self.unloaded
            .take()
            .map_or_else(Vec::new, |unloaded| unloaded.filters)
    }

    fn search(&self, filter: &TopicFilter) -> Result<usize, usize> {
        self.filters
            .binary_search_by(|key| (**key).cmp(filter.as_bytes()))
    }

    pub(crate) fn contains(&self, filter: &TopicFilter) -> bool {
        self.search(filter).is_ok()
    }

    /// Returns the filters that sort directly before and after `filter`.
    pub(super) fn neighbours(&self, filter: &[u8]) -> impl Iterator<Item = &[u8]> {
        let (before, after) = match self.filters.binary_search_by(|key| (**key).cmp(filter)) {
            Ok(index) => (index, index + 1),
            Err(index) => (index, index),
        };
        let neighbours = [self.filters[..before].last(), self.filters.get(after)];
        neighbours.into_iter().flatten().map(|key| &**key)
    }

    pub(crate) fn len(&self) -> usize {
        self.filters.len()
    }

    /// Returns the filters as text, for the admin API.
    pub(crate) fn to_strings(&self) -> Vec<String> {
        let filters = self.filters.iter();
        filters
            .map(|filter| String::from_utf8_lossy(filter).into())
            .collect()
    }

    pub(crate) fn insert(&mut self, filter: &TopicFilter) {
        if self.filters.is_empty() {
            self.filters.reserve_exact(1);
        }
        if let Err(index) = self.search(filter) {
            self.filters.insert(index, filter.as_bytes().into());
        }
    }

    pub(crate) fn remove(&mut self, filter: &TopicFilter) -> bool {
        let Ok(index) = self.search(filter) else {
            return false;
        };
        self.filters.remove(index);
        // Spare capacity is not charged to the login.
        if self.filters.len() < self.filters.capacity() / 4 {
            self.filters.shrink_to_fit();
        }
        true
    }

    pub(crate) fn drain(&mut self) -> impl Iterator<Item = SubscriptionKey> {
        self.filters.drain(..)
    }
}

/// One session's subscription to one filter.
#[derive(Debug, Clone)]
pub(crate) struct Subscription {
    pub(crate) session: Arc<Session>,
    pub(crate) options: SubscribeOptions,
    pub(crate) id: Option<SubscriptionId>,
    /// Copies must be checked against the session's ACL rule.
    pub(crate) filtered: bool,
}

impl Subscription {
    /// Returns whether its copies of QoS 1 and 2 messages are persisted.
    pub(crate) fn is_durable(&self) -> bool {
        self.options.max_qos != QoS::AtMostOnce && self.session.persister().is_durable()
    }
}
