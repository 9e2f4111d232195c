//! A small piece of state that is stored as one row, and replaced as a whole.

use std::ops::Deref;
use std::time::Duration;

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::{Mutex, Notify};
use tokio::time::sleep;

use super::{Batch, Store, StoreError, record};

/// The time between attempts to write a row.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The encoding of a [`SingleRow`], which is part of the format on disk.
#[derive(Debug, Clone, Copy)]
pub enum RowEncoding {
    /// A [`record`] with this version.
    Record(u8),
    /// JSON, without a version or a checksum.
    Json,
}

/// The handle of one row in one store.
///
/// It keeps the writes in order, skips those that change nothing, and never replaces a row that it
/// has found to be [undecodable](StoreError::Undecodable). All methods are cancel safe.
#[derive(Debug)]
pub struct SingleRow {
    owner: &'static str,
    key: Bytes,
    encoding: RowEncoding,
    batch: Batch,
    awaits_commit: bool,
    /// It is locked during a write, so that an older value cannot replace a newer one.
    stored: Mutex<Stored>,
    changed: Notify,
}

/// The known contents of the row.
#[derive(Debug)]
enum Stored {
    Unknown,
    Value(Bytes),
    Undecodable,
}

impl SingleRow {
    /// Creates the handle of the row at `key`. `owner` names it in logs and alarms.
    ///
    /// Writes may use the store's reserve, and have a [deferred sync](Batch::with_deferred_sync).
    #[must_use]
    pub fn new(owner: &'static str, key: Bytes, encoding: RowEncoding) -> Self {
        Self {
            owner,
            key,
            encoding,
            batch: Batch::new().with_reserve().with_deferred_sync(),
            awaits_commit: true,
            stored: Mutex::new(Stored::Unknown),
            changed: Notify::new(),
        }
    }

    /// Sets the batch to which each write is added, and so its size limit and its sync.
    #[must_use]
    pub fn with_batch(self, batch: Batch) -> Self {
        Self { batch, ..self }
    }

    /// Lets [`save`](Self::save) return as soon as the store has accepted the write.
    #[must_use]
    pub const fn without_waiting(mut self) -> Self {
        self.awaits_commit = false;
        self
    }

    /// Reads the value, or returns `None` if the row is missing.
    ///
    /// # Errors
    /// Fails if the store does, and with [`StoreError::Corrupt`] or [`StoreError::Undecodable`] if
    /// the row is unreadable. An undecodable row is also reported to the store.
    pub async fn load<T: DeserializeOwned>(
        &self,
        store: &dyn Store,
    ) -> Result<Option<T>, StoreError> {
        let mut stored = self.stored.lock().await;
        *stored = Stored::Unknown;
        let Some(row) = store.get(self.key.clone()).await? else {
            return Ok(None);
        };
        let decoded = self.decode(store, &row);
        *stored = match decoded {
            Err(StoreError::Undecodable { .. }) => Stored::Undecodable,
            _ => Stored::Value(row),
        };
        decoded.map(Some)
    }

    /// Like [`load`](Self::load), but a missing or unreadable row counts as the default value. Call
    /// this before the first write.
    ///
    /// # Errors
    /// Fails if the store does.
    pub async fn load_or_default<T: Serialize + DeserializeOwned + Default>(
        &self,
        store: &dyn Store,
    ) -> Result<T, StoreError> {
        let value = match self.load(store).await {
            Err(StoreError::Undecodable { .. }) => return Ok(T::default()),
            Err(StoreError::Corrupt { .. }) => T::default(),
            loaded => loaded?.unwrap_or_default(),
        };
        *self.stored.lock().await = Stored::Value(self.encode(&value));
        Ok(value)
    }

    /// Writes the value, unless the store is known to have it. `current` is called once the earlier
    /// writes have ended, and may return a lock's guard.
    ///
    /// # Errors
    /// Fails if the store does, or if the row is undecodable.
    ///
    /// # Panics
    /// Panics if the value cannot be serialized, such as a map whose keys are no strings in JSON.
    pub async fn save<V: Deref<Target: Serialize>>(
        &self,
        store: &dyn Store,
        current: impl FnOnce() -> V,
    ) -> Result<(), StoreError> {
        let mut stored = self.stored.lock().await;
        let key = self.key.clone();
        let row = self.encode(&*current());
        match &*stored {
            Stored::Undecodable => return Err(StoreError::Undecodable { key }),
            Stored::Value(known) if *known == row => return Ok(()),
            // A write that fails or is cancelled may still take effect.
            Stored::Value(_) | Stored::Unknown => *stored = Stored::Unknown,
        }
        let batch = self.batch.clone().put(key, row.clone());
        let commit = store.batch(batch).await?;
        if self.awaits_commit {
            commit.await?;
        }
        *stored = Stored::Value(row);
        Ok(())
    }

    /// Makes [`save_changes`](Self::save_changes) write the row.
    pub fn mark_changed(&self) {
        self.changed.notify_one();
    }

    /// Saves the value after each [`mark_changed`](Self::mark_changed), and retries until that
    /// succeeds. Never returns.
    pub async fn save_changes<V: Deref<Target: Serialize>>(
        &self,
        store: &dyn Store,
        current: impl Fn() -> V,
    ) {
        loop {
            self.changed.notified().await;
            while self.save(store, &current).await.is_err() {
                sleep(RETRY_DELAY).await;
            }
        }
    }

    fn encode(&self, value: &(impl Serialize + ?Sized)) -> Bytes {
        match self.encoding {
            RowEncoding::Record(version) => record::encode(&self.key, version, value),
            RowEncoding::Json => serde_json::to_vec(value).expect("the value is JSON").into(),
        }
    }

    fn decode<T: DeserializeOwned>(&self, store: &dyn Store, row: &[u8]) -> Result<T, StoreError> {
        let key = self.key.clone();
        match self.encoding {
            RowEncoding::Record(version) => store.decode(self.owner, &key, version, row),
            // The store returns a damaged row as empty.
            RowEncoding::Json if row.is_empty() => Err(StoreError::Corrupt { key }),
            RowEncoding::Json => {
                serde_json::from_slice(row).map_err(|_| store.report_undecodable(self.owner, &key))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::MemoryStore;

    const KEY: Bytes = Bytes::from_static(b"!row");
    const ENCODINGS: [RowEncoding; 2] = [RowEncoding::Record(1), RowEncoding::Json];

    async fn store_with(row: Bytes) -> MemoryStore {
        let store = MemoryStore::new(u64::MAX, u64::MAX);
        store.put(KEY, row).await.unwrap().await.unwrap();
        store
    }

    #[tokio::test]
    async fn damaged_row_is_replaced_in_its_encoding() {
        let expected = [record::encode(&KEY, 1, &7), Bytes::from("7")];
        for (encoding, expected) in ENCODINGS.into_iter().zip(expected) {
            let store = store_with(Bytes::new()).await;
            let row = SingleRow::new("test", KEY, encoding);
            assert_eq!(row.load_or_default::<u8>(&store).await.unwrap(), 0);
            row.save(&store, || &7).await.unwrap();
            assert_eq!(store.get(KEY).await.unwrap(), Some(expected));
            assert_eq!(row.load::<u8>(&store).await.unwrap(), Some(7));
        }
    }

    #[tokio::test]
    async fn default_value_does_not_create_a_row() {
        let store = MemoryStore::new(u64::MAX, u64::MAX);
        let row = SingleRow::new("test", KEY, RowEncoding::Record(1));
        let value: u8 = row.load_or_default(&store).await.unwrap();
        row.save(&store, || &value).await.unwrap();
        assert_eq!(store.get(KEY).await.unwrap(), None);
    }

    #[tokio::test]
    async fn undecodable_row_is_never_replaced() {
        for encoding in ENCODINGS {
            let newer = record::encode(&KEY, 2, &7);
            let store = store_with(newer.clone()).await;
            let row = SingleRow::new("test", KEY, encoding);
            assert_eq!(row.load_or_default::<u8>(&store).await.unwrap(), 0);
            let saved = row.save(&store, || &8).await;
            assert!(matches!(saved, Err(StoreError::Undecodable { .. })));
            assert_eq!(store.get(KEY).await.unwrap(), Some(newer));
        }
    }

    #[tokio::test]
    async fn value_is_written_only_if_it_may_differ_from_the_stored_one() {
        let store = MemoryStore::new(u64::MAX, 64);
        let row = SingleRow::new("test", KEY, RowEncoding::Json);
        let is_written = async || {
            store.delete(KEY).await.unwrap().await.unwrap();
            row.save(&store, || "small").await.unwrap();
            store.get(KEY).await.unwrap().is_some()
        };
        assert!(is_written().await);
        assert!(!is_written().await);
        row.save(&store, || "x".repeat(100)).await.unwrap_err();
        assert!(is_written().await);
    }
}
