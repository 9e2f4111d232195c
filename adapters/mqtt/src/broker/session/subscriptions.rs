//! The topic filters of one session, needed to unsubscribe them when it ends.

use std::collections::HashSet;

use crate::codec::TopicFilter;

/// A topic filter as bytes.
type SubscriptionKey = Box<[u8]>;

/// Filters of one session.
#[derive(Debug, Default)]
pub(crate) struct Subscriptions {
    filters: HashSet<SubscriptionKey>,
}

impl Subscriptions {
    pub(crate) fn contains(&self, filter: &TopicFilter) -> bool {
        self.filters.contains(filter.as_bytes())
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
        self.filters.insert(filter.as_bytes().into());
    }

    pub(crate) fn remove(&mut self, filter: &TopicFilter) -> bool {
        self.filters.remove(filter.as_bytes())
    }

    pub(crate) fn drain(&mut self) -> impl Iterator<Item = SubscriptionKey> {
        self.filters.drain()
    }
}
