//! The topic filters of this shard, and the changes that are not in the filter log yet.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;

use super::Rounds;
use crate::broker::router::SHARE_PREFIX;

/// A listener group, a filter, and whether the shard stores the matching messages.
type Key = (Arc<str>, Bytes, bool);

/// The capacity of the members of a shared subscription on one shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ShareLoad {
    /// The number of connected members.
    #[serde(rename = "c")]
    pub(crate) connected: u64,
    /// Whether the members do not keep up with their queue.
    #[serde(rename = "b")]
    pub(crate) has_backlog: bool,
}

impl ShareLoad {
    /// The load of a new subscription, until it is first measured.
    pub(crate) const NEW: Self = Self {
        connected: 1,
        has_backlog: false,
    };
}

/// A filter, and its load unless it was removed.
pub(crate) type FilterChange = (Key, Option<ShareLoad>);

/// The filters of all listener groups of this shard.
#[derive(Debug)]
pub(crate) struct Interest {
    state: Mutex<State>,
    /// Notified when there are changes to [`take`](Self::take), or another shard has logged some.
    pub(crate) has_changes: Notify,
    /// A version is requested when it is in the log. A shard has finished it when it forwards the
    /// messages for all filters up to it.
    pub(crate) versions: Rounds,
}

#[derive(Debug, Default)]
struct State {
    filters: HashMap<Key, Filter>,
    changed: HashSet<Key>,
    /// The version of the changes that were taken last.
    version: u64,
}

#[derive(Debug)]
struct Filter {
    subscriptions: usize,
    version: u64,
    load: ShareLoad,
}

impl Interest {
    pub(super) fn new(own: usize, shards: usize) -> Self {
        Self {
            state: Mutex::default(),
            has_changes: Notify::new(),
            versions: Rounds::new(shards, own),
        }
    }

    /// Counts a new subscription with a `change` of 1, and one that has ended with -1.
    pub(super) fn count(&self, group: &Arc<str>, filter: &[u8], is_durable: bool, change: isize) {
        let (key, state) = (key(group, filter, is_durable), &mut *self.state.lock());
        let filter = state.filters.entry(key.clone()).or_insert(Filter {
            subscriptions: 0,
            version: state.version + 1,
            load: ShareLoad::NEW,
        });
        let before = filter.subscriptions;
        filter.subscriptions = before.saturating_add_signed(change);
        if filter.subscriptions == 0 {
            state.filters.remove(&key);
        } else if before > 0 {
            return;
        }
        state.changed.insert(key);
        self.has_changes.notify_one();
    }

    pub(super) fn set_load(&self, group: &Arc<str>, filter: &[u8], load: ShareLoad) {
        let (key, mut state) = (key(group, filter, true), self.state.lock());
        if let Some(existing) = state.filters.get_mut(&key)
            && std::mem::replace(&mut existing.load, load) != load
        {
            state.changed.insert(key);
            self.has_changes.notify_one();
        }
    }

    /// Returns the version that has added a filter.
    pub(super) fn version(&self, group: &Arc<str>, filter: &[u8]) -> Option<u64> {
        let state = self.state.lock();
        let find = |is_durable| state.filters.get(&key(group, filter, is_durable));
        let both = [false, true].into_iter().filter_map(find);
        both.map(|filter| filter.version).max()
    }

    pub(crate) fn len(&self) -> usize {
        self.state.lock().filters.len()
    }

    /// Takes the changes, or `all` filters, and returns them with the version that they lead to.
    pub(crate) fn take(&self, all: bool) -> (Vec<FilterChange>, u64) {
        let state = &mut *self.state.lock();
        let changed = std::mem::take(&mut state.changed);
        let change = |key: &Key| {
            (
                key.clone(),
                state.filters.get(key).map(|filter| filter.load),
            )
        };
        let changes = match all {
            true => state.filters.keys().map(change).collect(),
            false => changed.iter().map(change).collect(),
        };
        state.version += 1;
        (changes, state.version)
    }
}

fn key(group: &Arc<str>, filter: &[u8], is_durable: bool) -> Key {
    let is_durable = is_durable || filter.starts_with(SHARE_PREFIX);
    let filter = Bytes::copy_from_slice(filter);
    (Arc::clone(group), filter, is_durable)
}
