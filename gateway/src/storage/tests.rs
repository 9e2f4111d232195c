//! A test store that can simulate a full disk, and tests of recovery at startup.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use weida_engine::engine::{RouteStore as _, SpoolContents};
use weida_engine::store::{
    Batch, CommitToken, KeyRange, MemoryStore, RangeSummary, StoreStats, Write,
};
use weida_engine::{BoxFuture, Envelope, Store, StoreError, Topic, WEIDA};

use super::{DeadLetterQueue, Persistence, StoredDeadLetter};

/// A shared store whose disk can be made full.
#[derive(Debug)]
pub(crate) struct FaultyStore<S: ?Sized = MemoryStore> {
    inner: Arc<S>,
    is_full: Arc<AtomicBool>,
}

impl<S: ?Sized> FaultyStore<S> {
    pub(crate) fn wrap(inner: Arc<S>) -> Self {
        let is_full = Arc::default();
        Self { inner, is_full }
    }
}

impl FaultyStore {
    pub(crate) fn new() -> Self {
        Self::wrap(Arc::new(MemoryStore::new(u64::MAX, u64::MAX)))
    }

    /// Sets whether the disk is full. A full disk still accepts deletions.
    pub(crate) fn set_full(&self, full: bool) {
        self.is_full.store(full, Ordering::SeqCst);
    }

    pub(crate) fn store(&self) -> Arc<dyn Store> {
        Arc::new(Self {
            inner: Arc::clone(&self.inner),
            is_full: Arc::clone(&self.is_full),
        })
    }

    /// Returns the number of rows in a table.
    pub(crate) async fn rows(&self, table: u8) -> usize {
        let rows = self.inner.scan(KeyRange::prefix(vec![table]), usize::MAX);
        rows.await.unwrap().len()
    }

    /// Flips a bit in the first row of a table.
    pub(crate) async fn damage_first(&self, table: u8) {
        let range = KeyRange::prefix(vec![table]);
        for (key, value) in self.inner.scan(range, 1).await.unwrap() {
            let mut value = value.to_vec();
            value[1] ^= 1;
            self.inner
                .put(key, value.into())
                .await
                .unwrap()
                .await
                .unwrap();
        }
    }
}

impl<S: Store + ?Sized> Store for FaultyStore<S> {
    fn get(&self, key: Bytes) -> BoxFuture<'_, Result<Option<Bytes>, StoreError>> {
        self.inner.get(key)
    }

    fn scan(
        &self,
        range: KeyRange,
        limit: usize,
    ) -> BoxFuture<'_, Result<Vec<(Bytes, Bytes)>, StoreError>> {
        self.inner.scan(range, limit)
    }

    fn summarize(&self, range: KeyRange) -> BoxFuture<'_, Result<RangeSummary, StoreError>> {
        self.inner.summarize(range)
    }

    fn batch(&self, batch: Batch) -> BoxFuture<'_, Result<CommitToken, StoreError>> {
        let puts = batch
            .writes()
            .iter()
            .any(|write| matches!(write, Write::Put(..)));
        if puts && batch.allowed_growth() == 0 && self.is_full.load(Ordering::SeqCst) {
            let full = StoreError::DiskFull {
                free_bytes: 0,
                min_free_bytes: 1,
            };
            return Box::pin(async { Err(full) });
        }
        Box::pin(async move {
            // Yield like a real disk would, so that other tasks interleave.
            tokio::task::yield_now().await;
            self.inner.batch(batch).await
        })
    }

    fn stats(&self) -> BoxFuture<'_, Result<StoreStats, StoreError>> {
        self.inner.stats()
    }
}

/// Returns all dead letters of a queue, oldest first.
pub(crate) async fn list(queue: &DeadLetterQueue) -> Vec<StoredDeadLetter> {
    let mut all = Vec::new();
    for number in queue.numbers() {
        all.extend(queue.get(number).await.unwrap());
    }
    all
}

#[tokio::test]
async fn large_spool_is_summarized_from_a_sample() {
    const ROWS: u64 = 3000;
    let disk = FaultyStore::new();
    let open = async || {
        let persistence = Persistence::load(disk.store(), CancellationToken::new()).await;
        persistence.unwrap().route(&"r".into(), true)
    };
    let payload = Bytes::from(vec![0; 1000]);
    let message = Envelope::new(Topic::new(&WEIDA, "t"), payload, Instant::now());
    let message = Arc::new(message);
    let rows = (5..5 + ROWS).map(|seq| (seq, Arc::clone(&message)));
    open().await.append(rows.collect()).await.unwrap();

    let expected = SpoolContents {
        range: 5..5 + ROWS,
        messages: ROWS,
        bytes: ROWS * 1000,
    };
    assert_eq!(open().await.recovered(), expected);
}
