//! A [`Store`] on an embedded engine. Writes go to the writer thread, and reads run on blocking
//! threads.

use std::sync::Arc;
use std::sync::mpsc::{Sender, channel};
use std::thread::JoinHandle;

use bytes::Bytes;
use tokio::sync::{Semaphore, oneshot};
use tokio::task::spawn_blocking;
use tokio::time::Instant;
use weida_bridge::store::{Batch, CommitToken, KeyRange, MemoryStore, StoreStats, Write};
use weida_bridge::{BoxFuture, Store, StoreError};

use super::StoreMetrics;
use super::engine::Engine;
use super::writer::{self, Request, WriterConfig};

/// Maximum bytes queued for the writer thread. Further writers wait.
const MAX_QUEUED_BYTES: usize = 64 << 20;

/// Bytes charged per request in addition to its keys and values.
const REQUEST_OVERHEAD_BYTES: usize = 256;

/// A store backed by an [`Engine`]. A write becomes visible and durable at the same time, so its
/// commit token is already resolved.
///
/// Dropping the store blocks until the queued writes have finished.
#[derive(Debug)]
pub(super) struct DiskStore<E: Engine> {
    engine: Arc<E>,
    metrics: Arc<StoreMetrics>,
    capacity: Arc<Semaphore>,
    /// `None` only during drop.
    queue: Option<Sender<Request>>,
    writer: Option<JoinHandle<()>>,
}

impl<E: Engine> DiskStore<E> {
    /// Starts the writer thread.
    pub(super) fn start(engine: E, config: WriterConfig) -> Result<Self, StoreError> {
        let engine = Arc::new(engine);
        let metrics = Arc::clone(&config.metrics);
        // Report the usage before the first write.
        if let (Ok(usage), Ok(free)) = (engine.stats(), engine.free_bytes()) {
            config.metrics.record_usage(usage, free);
        }
        // The channel is unbounded, but `capacity` limits the bytes in it.
        let (queue, requests) = channel();
        let writer = std::thread::Builder::new().name("store".into()).spawn({
            let engine = Arc::clone(&engine);
            move || writer::run(&engine, &config, &requests)
        });
        Ok(Self {
            engine,
            metrics,
            capacity: Arc::new(Semaphore::new(MAX_QUEUED_BYTES)),
            queue: Some(queue),
            writer: Some(writer.map_err(StoreError::Io)?),
        })
    }

    async fn submit(&self, batch: Batch) -> Result<(), StoreError> {
        let cost = (batch.bytes() + REQUEST_OVERHEAD_BYTES).min(MAX_QUEUED_BYTES);
        let cost = u32::try_from(cost).expect("the queue is smaller than 4 GiB");
        let permit = Arc::clone(&self.capacity).acquire_many_owned(cost).await;
        let permit = permit.map_err(|_| StoreError::Closed)?;
        let (reply, result) = oneshot::channel();
        let request = Request {
            batch,
            reply,
            arrived: Instant::now(),
            permit,
        };
        let queue = self.queue.as_ref().ok_or(StoreError::Closed)?;
        queue.send(request).map_err(|_| StoreError::Closed)?;
        result.await.map_err(|_| StoreError::Closed)?
    }

    async fn read<T: Send + 'static>(
        &self,
        read: impl FnOnce(&E) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, StoreError> {
        let engine = Arc::clone(&self.engine);
        let joined = spawn_blocking(move || read(&engine)).await;
        joined.unwrap_or_else(|error| {
            if error.is_panic() {
                self.engine.invalidate();
            }
            Err(StoreError::Io(std::io::Error::other(error)))
        })
    }
}

impl<E: Engine> Store for DiskStore<E> {
    fn get(&self, key: Bytes) -> BoxFuture<'_, Result<Option<Bytes>, StoreError>> {
        Box::pin(self.read(move |engine| engine.get(&key)))
    }

    fn scan(
        &self,
        range: KeyRange,
        limit: usize,
    ) -> BoxFuture<'_, Result<Vec<(Bytes, Bytes)>, StoreError>> {
        let empty = range.end.as_ref().is_some_and(|end| *end <= range.start);
        Box::pin(async move {
            if empty || limit == 0 {
                return Ok(Vec::new());
            }
            self.read(move |engine| engine.scan(&range, limit)).await
        })
    }

    fn batch(&self, batch: Batch) -> BoxFuture<'_, Result<CommitToken, StoreError>> {
        self.metrics.record_quarantined(&batch);
        Box::pin(async move {
            for write in batch.writes() {
                let (Write::Put(key, _) | Write::Delete(key)) = write;
                check_key_length(key)?;
            }
            self.submit(batch).await?;
            Ok(CommitToken::ready())
        })
    }

    fn stats(&self) -> BoxFuture<'_, Result<StoreStats, StoreError>> {
        Box::pin(self.read(Engine::stats))
    }
}

impl<E: Engine> Drop for DiskStore<E> {
    fn drop(&mut self) {
        self.queue = None;
        if let Some(writer) = self.writer.take() {
            let _: Result<(), _> = writer.join(); // The writer catches engine panics itself.
        }
    }
}

/// Enforces the same maximum key length for every engine.
const fn check_key_length(key: &Bytes) -> Result<(), StoreError> {
    if key.len() > MemoryStore::MAX_KEY_BYTES {
        return Err(StoreError::TooLarge {
            part: "key",
            got_bytes: key.len(),
            max_bytes: MemoryStore::MAX_KEY_BYTES,
        });
    }
    Ok(())
}
