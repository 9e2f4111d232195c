//! The [`Store`] that the owner gives to the rest of the gateway.

use std::sync::{Arc, Weak};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;
use weida_engine::store::{
    Batch, Claims, CommitToken, KeyRange, RangeSummary, StoreSpace, StoreStats, UndecodableRows,
};
use weida_engine::{BoxFuture, Store, StoreError};

/// A batch that waits for the owner's task.
#[derive(Debug)]
pub(crate) struct Request {
    pub(crate) batch: Batch,
    pub(crate) reply: oneshot::Sender<Result<(), StoreError>>,
}

/// Reads from the local copy. A write resolves when the log has committed it.
#[derive(Debug)]
pub(crate) struct ReplicatedStore {
    /// It ends with the owner, so that a user such as a slow admin request cannot keep it open.
    pub(crate) copy: Weak<Arc<dyn Store>>,
    pub(crate) requests: mpsc::Sender<Request>,
    /// The end of the owner's lease.
    pub(crate) deadline: Arc<Mutex<Instant>>,
}

impl ReplicatedStore {
    fn copy(&self) -> Result<Arc<Arc<dyn Store>>, StoreError> {
        self.copy.upgrade().ok_or(StoreError::Closed)
    }
}

impl Store for ReplicatedStore {
    fn get(&self, key: Bytes) -> BoxFuture<'_, Result<Option<Bytes>, StoreError>> {
        Box::pin(async move { self.copy()?.get(key).await })
    }

    fn scan(
        &self,
        range: KeyRange,
        limit: usize,
    ) -> BoxFuture<'_, Result<Vec<(Bytes, Bytes)>, StoreError>> {
        Box::pin(async move { self.copy()?.scan(range, limit).await })
    }

    fn scan_page(
        &self,
        range: KeyRange,
        limit: usize,
        max_bytes: u64,
    ) -> BoxFuture<'_, Result<Vec<(Bytes, Bytes)>, StoreError>> {
        Box::pin(async move { self.copy()?.scan_page(range, limit, max_bytes).await })
    }

    fn summarize(&self, range: KeyRange) -> BoxFuture<'_, Result<RangeSummary, StoreError>> {
        Box::pin(async move { self.copy()?.summarize(range).await })
    }

    fn batch(&self, batch: Batch) -> BoxFuture<'_, Result<CommitToken, StoreError>> {
        Box::pin(async move {
            let (reply, result) = oneshot::channel();
            let sent = self.requests.send(Request { batch, reply }).await;
            sent.or(Err(StoreError::Closed))?;
            result.await.or(Err(StoreError::Closed))??;
            Ok(CommitToken::ready())
        })
    }

    fn stats(&self) -> BoxFuture<'_, Result<StoreStats, StoreError>> {
        Box::pin(async move { self.copy()?.stats().await })
    }

    fn space(&self) -> Option<StoreSpace> {
        self.copy().ok()?.space()
    }

    fn claims(&self) -> Option<Arc<Claims>> {
        self.copy().ok()?.claims()
    }

    fn undecodable_rows(&self) -> Option<Arc<UndecodableRows>> {
        self.copy().ok()?.undecodable_rows()
    }

    fn set_max_bytes(&self, max_bytes: u64) {
        if let Ok(copy) = self.copy() {
            copy.set_max_bytes(max_bytes);
        }
    }

    fn is_fenced(&self) -> bool {
        *self.deadline.lock() <= Instant::now()
    }
}
