//! An in-memory store, for gateways without persistent state and for tests.

use std::collections::BTreeMap;
use std::future::ready;
use std::ops::Bound;

use bytes::Bytes;
use parking_lot::Mutex;

use super::{
    Batch, CommitPromise, CommitToken, KeyRange, Store, StoreError, StoreSpace, StoreStats, Write,
};
use crate::BoxFuture;

/// A bounded in-memory store. It is not durable, and its tokens resolve immediately.
///
/// A batch that would exceed the entry or byte limit fails with [`StoreError::Full`]. Keys are
/// limited to [`MemoryStore::MAX_KEY_BYTES`].
#[derive(Debug)]
pub struct MemoryStore {
    state: Mutex<State>,
    max_entries: u64,
}

#[derive(Debug, Default)]
struct State {
    rows: BTreeMap<Bytes, Bytes>,
    bytes: u64,
    max_bytes: u64,
    /// The unresolved tokens, while a test holds commits back.
    held: Option<Vec<CommitPromise>>,
}

impl MemoryStore {
    /// The maximum key length in bytes.
    pub const MAX_KEY_BYTES: usize = 1024;

    /// Creates a store with limits on the number of entries and on the total size of keys and
    /// values.
    #[must_use]
    pub fn new(max_entries: u64, max_bytes: u64) -> Self {
        Self {
            state: Mutex::new(State {
                max_bytes,
                ..State::default()
            }),
            max_entries,
        }
    }

    /// Makes later tokens wait for [`release_commits`](Self::release_commits), to simulate a slow
    /// disk.
    #[cfg(feature = "test-util")]
    pub fn hold_commits(&self) {
        self.state.lock().held.get_or_insert_default();
    }

    /// Resolves all waiting tokens successfully, and stops holding new ones.
    #[cfg(feature = "test-util")]
    pub fn release_commits(&self) {
        let held = self.state.lock().held.take();
        for promise in held.into_iter().flatten() {
            promise.resolve(Ok(()));
        }
    }

    /// Returns the number of waiting tokens.
    #[cfg(feature = "test-util")]
    #[must_use]
    pub fn held_commits(&self) -> usize {
        self.state.lock().held.as_ref().map_or(0, Vec::len)
    }

    fn write(&self, state: &mut State, batch: Batch) -> Result<CommitToken, StoreError> {
        self.check(state, &batch)?;
        for write in batch.into_writes() {
            match write {
                Write::Put(key, value) => {
                    let added = size(&key, &value);
                    let replaced = state.rows.insert(key.clone(), value);
                    state.bytes += added;
                    state.bytes -= replaced.map_or(0, |old| size(&key, &old));
                }
                Write::Delete(key) => {
                    let removed = state.rows.remove(&key);
                    state.bytes -= removed.map_or(0, |old| size(&key, &old));
                }
            }
        }
        Ok(state.token())
    }

    /// Checks that the store stays within its limits if `batch` is applied.
    fn check(&self, state: &State, batch: &Batch) -> Result<(), StoreError> {
        let mut after: BTreeMap<&Bytes, Option<&Bytes>> = BTreeMap::new();
        for write in batch.writes() {
            let (key, value) = match write {
                Write::Put(key, value) => (key, Some(value)),
                Write::Delete(key) => (key, None),
            };
            if key.len() > Self::MAX_KEY_BYTES {
                return Err(StoreError::TooLarge {
                    part: "key",
                    got_bytes: key.len(),
                    max_bytes: Self::MAX_KEY_BYTES,
                });
            }
            after.insert(key, value);
        }
        let mut entries = state.rows.len() as u64;
        let mut bytes = state.bytes;
        for (key, value) in &after {
            if let Some(old) = state.rows.get(*key) {
                entries -= 1;
                bytes -= size(key, old);
            }
            if let Some(new) = value {
                entries += 1;
                bytes += size(key, new);
            }
        }
        if entries > self.max_entries {
            return Err(StoreError::Full {
                needed: entries,
                bound: self.max_entries,
                unit: "entries",
            });
        }
        if bytes
            > state
                .max_bytes
                .max(state.bytes.saturating_add(batch.allowed_growth()))
        {
            return Err(StoreError::Full {
                needed: bytes,
                bound: state.max_bytes,
                unit: "bytes",
            });
        }
        Ok(())
    }
}

impl State {
    fn token(&mut self) -> CommitToken {
        match &mut self.held {
            None => CommitToken::ready(),
            Some(held) => {
                let (promise, token) = CommitToken::pending();
                held.push(promise);
                token
            }
        }
    }
}

impl Store for MemoryStore {
    fn get(&self, key: Bytes) -> BoxFuture<'_, Result<Option<Bytes>, StoreError>> {
        let value = self.state.lock().rows.get(&key).cloned();
        Box::pin(ready(Ok(value)))
    }

    fn scan(
        &self,
        range: KeyRange,
        limit: usize,
    ) -> BoxFuture<'_, Result<Vec<(Bytes, Bytes)>, StoreError>> {
        let empty = range.end.as_ref().is_some_and(|end| *end <= range.start);
        let rows = if empty {
            Vec::new()
        } else {
            let end = range.end.as_ref().map_or(Bound::Unbounded, Bound::Excluded);
            let state = self.state.lock();
            let rows = state
                .rows
                .range::<Bytes, _>((Bound::Included(&range.start), end));
            rows.take(limit)
                .map(|(key, value)| (key.clone(), value.clone()))
                .collect()
        };
        Box::pin(ready(Ok(rows)))
    }

    fn batch(&self, batch: Batch) -> BoxFuture<'_, Result<CommitToken, StoreError>> {
        let written = self.write(&mut self.state.lock(), batch);
        Box::pin(ready(written))
    }

    fn stats(&self) -> BoxFuture<'_, Result<StoreStats, StoreError>> {
        let state = self.state.lock();
        let stats = StoreStats {
            entries: state.rows.len() as u64,
            bytes: state.bytes,
        };
        drop(state);
        Box::pin(ready(Ok(stats)))
    }

    fn space(&self) -> Option<StoreSpace> {
        let state = self.state.lock();
        Some(StoreSpace {
            bytes: state.bytes,
            max_bytes: state.max_bytes,
            available_disk_bytes: u64::MAX,
        })
    }

    fn set_max_bytes(&self, max_bytes: u64) {
        self.state.lock().max_bytes = max_bytes;
    }
}

const fn size(key: &Bytes, value: &Bytes) -> u64 {
    key.len() as u64 + value.len() as u64
}
