//! The topic filters of this shard, and what the other shards know of them.
//!
//! Each new filter gets the next version. A shard confirms a version when it forwards the messages
//! for all filters up to it, and SUBACK waits for the confirmations of all shards.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

/// A listener group and a filter.
type Key = (Arc<str>, Bytes);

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

/// A listener group, a filter, and its load unless it was removed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FilterChange(
    pub(crate) Arc<str>,
    pub(crate) Bytes,
    pub(crate) Option<ShareLoad>,
);

/// The filters of all listener groups of this shard.
#[derive(Debug)]
pub(crate) struct Interest {
    state: Mutex<State>,
    /// The highest version that all other shards have confirmed.
    confirmed: watch::Sender<u64>,
}

#[derive(Debug)]
struct State {
    filters: HashMap<Key, Filter>,
    version: u64,
    /// By shard.
    readers: Vec<Reader>,
}

#[derive(Debug)]
struct Filter {
    subscriptions: usize,
    version: u64,
    load: ShareLoad,
}

#[derive(Debug, Default)]
struct Reader {
    confirmed: u64,
    /// The number of the reader's latest channel.
    channel: u64,
    /// The filters that must be sent, or `None` if all must be.
    changed: Option<HashSet<Key>>,
    waker: Option<Waker>,
}

impl Interest {
    pub(super) fn new(own: usize, shards: usize) -> Self {
        let mut readers = Vec::from_iter((0..shards).map(|_| Reader::default()));
        readers[own].confirmed = u64::MAX;
        let confirmed = readers.iter().map(|reader| reader.confirmed).min();
        Self {
            state: Mutex::new(State {
                filters: HashMap::new(),
                version: 0,
                readers,
            }),
            confirmed: watch::Sender::new(confirmed.unwrap_or_default()),
        }
    }

    pub(super) fn add(&self, group: &Arc<str>, filter: &[u8]) {
        let (key, mut state) = (key(group, filter), self.state.lock());
        if let Some(existing) = state.filters.get_mut(&key) {
            existing.subscriptions += 1;
            return;
        }
        state.version += 1;
        let filter = Filter {
            subscriptions: 1,
            version: state.version,
            load: ShareLoad::NEW,
        };
        state.mark_changed(&key);
        state.filters.insert(key, filter);
    }

    pub(super) fn remove(&self, group: &Arc<str>, filter: &[u8]) {
        let (key, mut state) = (key(group, filter), self.state.lock());
        if let Some(existing) = state.filters.get_mut(&key) {
            existing.subscriptions -= 1;
            if existing.subscriptions == 0 {
                state.filters.remove(&key);
                state.mark_changed(&key);
            }
        }
    }

    pub(super) fn set_load(&self, group: &Arc<str>, filter: &[u8], load: ShareLoad) {
        let (key, mut state) = (key(group, filter), self.state.lock());
        if let Some(existing) = state.filters.get_mut(&key)
            && std::mem::replace(&mut existing.load, load) != load
        {
            state.mark_changed(&key);
        }
    }

    pub(super) fn registration(
        &self,
        group: &Arc<str>,
        filter: &[u8],
    ) -> Option<impl Future<Output = ()> + use<>> {
        let version = self.state.lock().filters.get(&key(group, filter))?.version;
        let mut confirmed = self.confirmed.subscribe();
        let is_pending = *confirmed.borrow() < version;
        // The wait fails only if the server no longer exists.
        is_pending.then_some(async move { drop(confirmed.wait_for(|all| *all >= version).await) })
    }

    /// Starts sending the filters to `shard` from the beginning. Returns the channel's number.
    pub(crate) fn open(&self, shard: usize) -> u64 {
        let reader = &mut self.state.lock().readers[shard];
        (reader.channel, reader.changed) = (reader.channel + 1, None);
        reader.channel
    }

    /// Stops collecting changes for a channel that has ended.
    pub(crate) fn close(&self, shard: usize, channel: u64) {
        let reader = &mut self.state.lock().readers[shard];
        if reader.channel == channel {
            (reader.changed, reader.waker) = (None, None);
        }
    }

    /// Takes the changes for a channel, and returns them with the version that they lead to. The
    /// first result has all filters.
    pub(crate) fn poll_changes(
        &self,
        shard: usize,
        channel: u64,
        cx: &Context<'_>,
    ) -> Poll<(Vec<FilterChange>, u64)> {
        let state = &mut *self.state.lock();
        let reader = &mut state.readers[shard];
        if reader.channel != channel {
            return Poll::Pending;
        }
        if reader.changed.as_ref().is_some_and(HashSet::is_empty) {
            reader.waker = Some(cx.waker().clone());
            return Poll::Pending;
        }
        let change = |key: &Key| {
            let load = state.filters.get(key).map(|filter| filter.load);
            FilterChange(Arc::clone(&key.0), key.1.clone(), load)
        };
        let changes = match reader.changed.replace(HashSet::new()) {
            Some(changed) => changed.iter().map(change).collect(),
            None => state.filters.keys().map(change).collect(),
        };
        Poll::Ready((changes, state.version))
    }

    /// Records that `shard` has applied all changes up to `version`.
    pub(crate) fn confirm(&self, shard: usize, version: u64) {
        let readers = &mut self.state.lock().readers;
        readers[shard].confirmed = readers[shard].confirmed.max(version);
        let all = readers.iter().map(|reader| reader.confirmed).min();
        let all = all.unwrap_or_default();
        self.confirmed
            .send_if_modified(|confirmed| std::mem::replace(confirmed, all) != all);
    }
}

impl State {
    fn mark_changed(&mut self, key: &Key) {
        for reader in &mut self.readers {
            if let Some(changed) = &mut reader.changed {
                changed.insert(key.clone());
                reader.waker.take().into_iter().for_each(Waker::wake);
            }
        }
    }
}

fn key(group: &Arc<str>, filter: &[u8]) -> Key {
    (Arc::clone(group), Bytes::copy_from_slice(filter))
}
