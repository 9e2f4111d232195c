//! Tracks the subscriptions that our session has at a broker, across connections and restarts.
//!
//! The broker may queue one copy of a message per matching subscription. To deliver each message
//! once after the routes were edited, every filter records its *generation* (the order in which
//! filters were added) and the removed subscriptions that it has *outlived*.

use std::collections::{HashMap, HashSet};
use std::hash::{BuildHasher, RandomState};

use super::subscriptions::Replacement;
use crate::broker::session::JournalToken;
use crate::broker::store::BrokerRows;
use crate::broker::store::rows::FilterRow;
use crate::codec::{SubscribeOptions, TopicFilter};
use crate::routes::client::subscription_id;

/// Maximum length of a filter's `outlived` list. Dropping an entry can cause duplicates.
const MAX_OUTLIVED: usize = 64;

/// The filters that the broker's session may have. Without a store, they are forgotten when the
/// process exits.
#[derive(Debug, Default)]
pub(super) struct SessionFilters {
    filters: Vec<SessionFilter>,
    rows: Option<BrokerRows>,
    /// The store write that SUBSCRIBE and UNSUBSCRIBE wait for.
    commit_token: JournalToken,
    /// Whether this process has tried to recreate subscriptions without No Local. It tries only
    /// once, because a broker may disconnect over the attempt.
    has_replaced_no_local: bool,
}

#[derive(Debug)]
struct SessionFilter {
    filter: TopicFilter,
    /// Whether the subscription may have been created with No Local.
    no_local: bool,
    /// Identifiers of the subscriptions that were removed while this one existed, oldest first.
    outlived: Vec<u32>,
    /// Whether no route has the filter, and the broker has yet to confirm the UNSUBSCRIBE.
    removed: bool,
    /// Higher for a filter that was added later. See [`SessionFilters::generation`].
    generation: Option<u32>,
    readers: Vec<String>,
}

impl SessionFilter {
    const fn new(filter: TopicFilter, no_local: bool) -> Self {
        Self {
            filter,
            no_local,
            outlived: Vec::new(),
            removed: false,
            generation: None,
            readers: Vec::new(),
        }
    }

    fn write(&self, rows: Option<&BrokerRows>) -> JournalToken {
        let options = SubscribeOptions {
            no_local: self.no_local,
            ..SubscribeOptions::default()
        };
        let id = subscription_id(&self.filter);
        rows.map_or(JournalToken::COMMITTED, |rows| {
            rows.put_filter(&FilterRow {
                outlived: self.outlived.clone(),
                removed: self.removed,
                generation: self.generation,
                readers: self.readers.clone(),
                ..FilterRow::new(self.filter.as_str(), options, Some(id))
            })
        })
    }
}

impl SessionFilters {
    /// Continues with the filters that an earlier run stored.
    pub(super) fn restore(rows: BrokerRows, stored: &[FilterRow]) -> Self {
        let filters = stored.iter().filter_map(|row| {
            Some(SessionFilter {
                filter: TopicFilter::parse(&row.filter).ok()?,
                no_local: row.options().is_some_and(|options| options.no_local),
                outlived: row.outlived.clone(),
                removed: row.removed,
                generation: row.generation,
                readers: row.readers.clone(),
            })
        });
        Self {
            filters: filters.collect(),
            rows: Some(rows),
            ..Self::default()
        }
    }

    pub(super) const fn commit_token(&self) -> JournalToken {
        self.commit_token
    }

    /// Returns the filters that routes read.
    pub(super) fn current(&self) -> impl Iterator<Item = &TopicFilter> {
        let current = self.filters.iter().filter(|entry| !entry.removed);
        current.map(|entry| &entry.filter)
    }

    /// Returns the filters to unsubscribe.
    pub(super) fn removed(&self) -> Vec<TopicFilter> {
        let removed = self.filters.iter().filter(|entry| entry.removed);
        removed.map(|entry| entry.filter.clone()).collect()
    }

    /// Returns the [generation](Self::generation) of each filter, and the identifiers of the removed
    /// subscriptions that coexisted with it. The broker queued separate copies for the filter of the
    /// messages that matched both.
    pub(super) fn history(&self) -> HashMap<&TopicFilter, (Option<u32>, &[u32])> {
        let entries = self.filters.iter();
        entries
            .map(|entry| (&entry.filter, (entry.generation, &entry.outlived[..])))
            .collect()
    }

    /// Returns the generation of a filter. For every queued message that matches two filters, the
    /// broker has a copy for the one with the lower generation.
    pub(super) fn generation(&self, filter: &TopicFilter) -> Option<u32> {
        let entry = self.filters.iter().find(|entry| entry.filter == *filter);
        entry?.generation
    }

    /// Gives a filter that the broker refused, or that a wider one has replaced, the highest
    /// generation, because the broker queues no copies for it until it is granted.
    pub(super) fn refused(&mut self, filter: &TopicFilter) {
        let others = self.filters.iter().filter(|entry| entry.filter != *filter);
        let Some(newest) = others.map(|entry| entry.generation).max() else {
            return;
        };
        let mut filters = self.filters.iter_mut();
        if let Some(entry) =
            filters.find(|entry| entry.filter == *filter && entry.generation <= newest)
        {
            entry.generation = Some(newest.map_or(1, |newest| newest.saturating_add(1)));
            self.commit_token = entry.write(self.rows.as_ref());
        }
    }

    /// Records the distinct filters that a new connection subscribes to.
    pub(super) fn update(
        &mut self,
        configured: &[&TopicFilter],
        no_local: bool,
        has_session: bool,
    ) {
        let rows = self.rows.as_ref();
        if !has_session {
            for entry in std::mem::take(&mut self.filters) {
                if let Some(rows) = rows {
                    rows.delete_filter(&entry.filter);
                }
            }
        }
        // Removals are written first. After a crash, a filter that replaced another must not appear
        // to have coexisted with it.
        let mut removed = Vec::new();
        let wanted: HashSet<_> = configured.iter().copied().collect();
        for entry in &mut self.filters {
            if !entry.removed && !wanted.contains(&entry.filter) {
                entry.removed = true;
                entry.outlived = Vec::new();
                removed.push(subscription_id(&entry.filter).get());
                self.commit_token = entry.write(rows);
            }
        }
        let newest = self.filters.iter().map(|entry| entry.generation).max();
        let generation = newest.map(|newest| newest.map_or(1, |newest| newest + 1));
        let known = self.filters.iter().map(|entry| entry.filter.clone());
        let positions: HashMap<TopicFilter, usize> = known.zip(0..).collect();
        for &filter in configured {
            let Some(entry) = positions.get(filter).map(|at| &mut self.filters[*at]) else {
                let entry = SessionFilter {
                    generation,
                    ..SessionFilter::new(filter.clone(), no_local)
                };
                self.commit_token = entry.write(rows);
                self.filters.push(entry);
                continue;
            };
            if !entry.removed && removed.is_empty() && (entry.no_local || !no_local) {
                continue;
            }
            entry.no_local |= no_local;
            if std::mem::take(&mut entry.removed) {
                entry.generation = generation;
            } else {
                entry
                    .outlived
                    .extend(&removed[removed.len().saturating_sub(MAX_OUTLIVED)..]);
                let excess = entry.outlived.len().saturating_sub(MAX_OUTLIVED);
                entry.outlived.drain(..excess);
            }
            self.commit_token = entry.write(rows);
        }
    }

    /// Records which routes read each filter. Nothing waits for this write.
    pub(super) fn set_readers(&mut self, readers: impl Fn(&TopicFilter) -> Vec<String>) {
        for entry in self.filters.iter_mut().filter(|entry| !entry.removed) {
            let readers = readers(&entry.filter);
            if entry.readers != readers {
                entry.readers = readers;
                entry.write(self.rows.as_ref());
            }
        }
    }

    /// If no filter of an existing session is known, assumes that it has these. The store may have
    /// been lost, and a subscription in two sessions would deliver every message twice.
    pub(super) fn assume_if_unknown<'a>(&mut self, filters: impl Iterator<Item = &'a TopicFilter>) {
        if !self.filters.is_empty() {
            return;
        }
        let mut seen = HashSet::new();
        for filter in filters {
            if seen.insert(filter) {
                self.filters.push(SessionFilter::new(filter.clone(), false));
            }
        }
    }

    pub(super) const fn len(&self) -> usize {
        self.filters.len()
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.filters.is_empty()
    }

    /// Returns the subscriptions to create again because they may have No Local. Mosquitto 2.0
    /// keeps that option when a filter is subscribed a second time. `uses_temporary` means that
    /// the temporary subscriptions will be created.
    pub(super) fn replace_no_local(&mut self, uses_temporary: bool) -> Vec<Replacement> {
        if std::mem::replace(&mut self.has_replaced_no_local, true) {
            return Vec::new();
        }
        // No other client may share the temporary subscription's messages.
        let group = RandomState::new().hash_one("weida");
        let stale = self.filters.iter().filter(|entry| entry.no_local);
        let replacements: Vec<_> = stale
            .filter(|entry| !entry.removed && !entry.filter.is_shared())
            .filter_map(|SessionFilter { filter, .. }| {
                let temporary = format!("$share/weida-{group:x}/{}", filter.as_str());
                Some(Replacement {
                    filter: filter.clone(),
                    temporary: TopicFilter::parse(&temporary).ok()?,
                })
            })
            .collect();
        if !uses_temporary {
            return replacements;
        }
        for replacement in &replacements {
            let entry = SessionFilter {
                removed: true,
                ..SessionFilter::new(replacement.temporary.clone(), false)
            };
            self.commit_token = entry.write(self.rows.as_ref());
            self.filters.push(entry);
        }
        replacements
    }

    /// Records an UNSUBACK. A filter that routes still read is subscribed again with `no_local`.
    pub(super) fn unsubscribed(&mut self, filter: &TopicFilter, no_local: bool) {
        let mut filters = self.filters.iter();
        let Some(index) = filters.position(|entry| entry.filter == *filter) else {
            return;
        };
        let entry = &mut self.filters[index];
        let rows = self.rows.as_ref();
        if entry.removed {
            self.filters.remove(index);
            if let Some(rows) = rows {
                rows.delete_filter(filter);
            }
        } else if std::mem::replace(&mut entry.no_local, no_local) != no_local {
            self.commit_token = entry.write(rows);
        }
    }
}
