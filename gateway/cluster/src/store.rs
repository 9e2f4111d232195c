//! The [`Store`] that the owner gives to the rest of the gateway.

use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;
use weida_bridge::store::{Batch, CommitToken, KeyRange, RangeSummary, StoreStats};
use weida_bridge::{BoxFuture, Store, StoreError};

/// A batch that waits for the owner's task.
#[derive(Debug)]
pub(crate) struct Request {
    pub(crate) batch: Batch,
    pub(crate) reply: oneshot::Sender<Result<(), StoreError>>,
}

/// Reads from the local copy. A write resolves when the log has committed it.
#[derive(Debug)]
pub(crate) struct ReplicatedStore {
    pub(crate) copy: Arc<dyn Store>,
    pub(crate) requests: mpsc::Sender<Request>,
    /// The end of the owner's lease.
    pub(crate) deadline: Arc<Mutex<Instant>>,
}

impl Store for ReplicatedStore {
    fn get(&self, key: Bytes) -> BoxFuture<'_, Result<Option<Bytes>, StoreError>> {
        self.copy.get(key)
    }

    fn scan(
        &self,
        range: KeyRange,
        limit: usize,
    ) -> BoxFuture<'_, Result<Vec<(Bytes, Bytes)>, StoreError>> {
        self.copy.scan(range, limit)
    }

    fn summarize(&self, range: KeyRange) -> BoxFuture<'_, Result<RangeSummary, StoreError>> {
        self.copy.summarize(range)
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
        self.copy.stats()
    }

    fn is_fenced(&self) -> bool {
        *self.deadline.lock() <= Instant::now()
    }
}
