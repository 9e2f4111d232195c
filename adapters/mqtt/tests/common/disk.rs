//! An in-memory store that survives simulated crashes.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use weida_engine::store::{Batch, KeyRange, StoreStats, Write};
use weida_engine::{BoxFuture, CommitToken, MemoryStore, Store, StoreError};

/// Storage shared by successive runs of a test server.
#[derive(Debug, Clone)]
pub(crate) struct Disk(pub(crate) Arc<MemoryStore>, Arc<AtomicBool>);

/// The handle through which one server run accesses a [`Disk`]. All operations fail after `kill`.
#[derive(Debug)]
pub(crate) struct DiskHandle {
    disk: Arc<MemoryStore>,
    is_full: Arc<AtomicBool>,
    failed: AtomicBool,
    fenced: AtomicBool,
}

impl Disk {
    pub(crate) fn new() -> Self {
        Self(Arc::new(MemoryStore::new(1 << 20, 1 << 30)), Arc::default())
    }

    /// Creates a disk with space for `rows` rows.
    pub(crate) fn small(rows: usize) -> Self {
        Self(
            Arc::new(MemoryStore::new(rows as u64, 1 << 30)),
            Arc::default(),
        )
    }

    /// Sets whether the disk has no free block, so that only deletions succeed.
    pub(crate) fn set_full(&self, is_full: bool) {
        self.1.store(is_full, Ordering::SeqCst);
    }

    pub(crate) fn open(&self) -> Arc<DiskHandle> {
        Arc::new(DiskHandle {
            disk: Arc::clone(&self.0),
            is_full: Arc::clone(&self.1),
            failed: AtomicBool::new(false),
            fenced: AtomicBool::new(false),
        })
    }
}

impl DiskHandle {
    pub(crate) fn kill(&self) {
        self.failed.store(true, Ordering::SeqCst);
    }

    pub(crate) fn fence(&self) {
        self.fenced.store(true, Ordering::SeqCst);
    }

    pub(crate) fn restore(&self) {
        self.failed.store(false, Ordering::SeqCst);
    }

    fn store_unless_failed(&self) -> Result<&MemoryStore, StoreError> {
        if self.failed.load(Ordering::SeqCst) {
            return Err(StoreError::Io(std::io::ErrorKind::NotConnected.into()));
        }
        Ok(&self.disk)
    }
}

impl Store for DiskHandle {
    fn get(&self, key: Bytes) -> BoxFuture<'_, Result<Option<Bytes>, StoreError>> {
        Box::pin(async move { self.store_unless_failed()?.get(key).await })
    }

    fn scan(
        &self,
        range: KeyRange,
        limit: usize,
    ) -> BoxFuture<'_, Result<Vec<(Bytes, Bytes)>, StoreError>> {
        Box::pin(async move { self.store_unless_failed()?.scan(range, limit).await })
    }

    fn batch(&self, batch: Batch) -> BoxFuture<'_, Result<CommitToken, StoreError>> {
        Box::pin(async move {
            let store = self.store_unless_failed()?;
            let is_put = |write: &Write| matches!(write, Write::Put(..));
            if self.is_full.load(Ordering::SeqCst) && batch.writes().iter().any(is_put) {
                return Err(StoreError::DiskFull {
                    free_bytes: 0,
                    min_free_bytes: 0,
                });
            }
            store.batch(batch).await
        })
    }

    fn stats(&self) -> BoxFuture<'_, Result<StoreStats, StoreError>> {
        Box::pin(async move { self.store_unless_failed()?.stats().await })
    }

    fn space(&self) -> Option<weida_engine::store::StoreSpace> {
        self.disk.space()
    }

    fn is_fenced(&self) -> bool {
        self.fenced.load(Ordering::SeqCst)
    }
}
