//! A test store that can simulate a full disk.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use weida_bridge::store::{
    Batch, CommitToken, KeyRange, MemoryStore, StoreStats, SwapResult, Write,
};
use weida_bridge::{BoxFuture, Store, StoreError};

/// An in-memory store whose disk can be made full. Clones share their contents.
#[derive(Clone, Debug)]
pub(crate) struct FaultyStore(Arc<(MemoryStore, AtomicBool)>);

impl FaultyStore {
    pub(crate) fn new() -> Self {
        let store = MemoryStore::new(u64::MAX, u64::MAX);
        Self(Arc::new((store, AtomicBool::new(false))))
    }

    /// Sets whether the disk is full. A full disk still accepts deletions.
    pub(crate) fn set_full(&self, full: bool) {
        self.0.1.store(full, Ordering::SeqCst);
    }

    pub(crate) fn store(&self) -> Arc<dyn Store> {
        Arc::new(self.clone())
    }

    /// Returns the number of rows in a table.
    pub(crate) async fn rows(&self, table: u8) -> usize {
        let rows = self.0.0.scan(KeyRange::prefix(vec![table]), usize::MAX);
        rows.await.unwrap().len()
    }

    /// Flips a bit in the first row of a table.
    pub(crate) async fn damage_first(&self, table: u8) {
        let range = KeyRange::prefix(vec![table]);
        for (key, value) in self.0.0.scan(range, 1).await.unwrap() {
            let mut value = value.to_vec();
            value[1] ^= 1;
            self.0
                .0
                .put(key, value.into())
                .await
                .unwrap()
                .await
                .unwrap();
        }
    }
}

impl Store for FaultyStore {
    fn get(&self, key: Bytes) -> BoxFuture<'_, Result<Option<Bytes>, StoreError>> {
        self.0.0.get(key)
    }

    fn compare_and_set(
        &self,
        key: Bytes,
        expected: Option<Bytes>,
        new: Option<Bytes>,
    ) -> BoxFuture<'_, Result<SwapResult, StoreError>> {
        self.0.0.compare_and_set(key, expected, new)
    }

    fn scan(
        &self,
        range: KeyRange,
        limit: usize,
    ) -> BoxFuture<'_, Result<Vec<(Bytes, Bytes)>, StoreError>> {
        self.0.0.scan(range, limit)
    }

    fn batch(&self, batch: Batch) -> BoxFuture<'_, Result<CommitToken, StoreError>> {
        let puts = batch
            .writes()
            .iter()
            .any(|write| matches!(write, Write::Put(..)));
        if puts && batch.grace() == 0 && self.0.1.load(Ordering::SeqCst) {
            let full = StoreError::DiskFull {
                free_bytes: 0,
                min_free_bytes: 1,
            };
            return Box::pin(async { Err(full) });
        }
        Box::pin(async move {
            // Yield like a real disk would, so that other tasks interleave.
            tokio::task::yield_now().await;
            self.0.0.batch(batch).await
        })
    }

    fn commit(&self) -> BoxFuture<'_, Result<CommitToken, StoreError>> {
        self.0.0.commit()
    }

    fn stats(&self) -> BoxFuture<'_, Result<StoreStats, StoreError>> {
        self.0.0.stats()
    }
}
