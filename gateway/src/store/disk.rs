//! The [`Store`] in front of an embedded engine: requests go to the writer thread, reads to blocking threads.

use std::sync::Arc;
use std::sync::mpsc::{Sender, channel};
use std::thread::JoinHandle;

use bytes::Bytes;
use tokio::sync::{Semaphore, oneshot};
use tokio::task::spawn_blocking;
use tokio::time::Instant;
use weida_bridge::store::{Batch, CommitToken, KeyRange, MemoryStore, StoreStats, Swap, Write};
use weida_bridge::{BoxFuture, Store, StoreError};

use super::Meter;
use super::engine::Engine;
use super::writer::{self, Answer, Request, Rules, Work};

/// Bytes that may wait for the writer thread; who comes then waits until some were written.
const INBOX_BYTES: usize = 64 << 20;

/// What a request costs beside its keys and values.
const REQUEST_BYTES: usize = 256;

/// A store on an engine. Writes are visible and safe at the same moment, so their tokens are resolved already.
///
/// Dropping it waits for the writes that are on their way.
#[derive(Debug)]
pub(super) struct DiskStore<E: Engine> {
    engine: Arc<E>,
    meter: Arc<Meter>,
    room: Arc<Semaphore>,
    /// `None` only while it is dropped.
    inbox: Option<Sender<Request>>,
    writer: Option<JoinHandle<()>>,
}

impl<E: Engine> DiskStore<E> {
    /// Starts the writer thread.
    pub(super) fn start(engine: E, rules: Rules) -> Result<Self, StoreError> {
        let engine = Arc::new(engine);
        let meter = Arc::clone(&rules.meter);
        // Before the first write there is something to show already.
        if let (Ok(held), Ok(free)) = (engine.stats(), engine.free_bytes()) {
            rules.meter.record_usage(held, free);
        }
        // Not bounded by itself: the permits of `room` bound what is in it.
        let (inbox, requests) = channel();
        let writer = std::thread::Builder::new().name("store".into()).spawn({
            let engine = Arc::clone(&engine);
            move || writer::run(&engine, &rules, &requests)
        });
        Ok(Self {
            engine,
            meter,
            room: Arc::new(Semaphore::new(INBOX_BYTES)),
            inbox: Some(inbox),
            writer: Some(writer.map_err(StoreError::Io)?),
        })
    }

    async fn ask(&self, work: Work, bytes: usize) -> Result<Answer, StoreError> {
        let cost = (bytes + REQUEST_BYTES).min(INBOX_BYTES);
        let cost = u32::try_from(cost).expect("the queue is smaller than 4 GiB");
        let room = Arc::clone(&self.room).acquire_many_owned(cost).await;
        let room = room.map_err(|_| StoreError::Closed)?;
        let (answer, answered) = oneshot::channel();
        let request = Request {
            work,
            answer,
            arrived: Instant::now(),
            room,
        };
        let inbox = self.inbox.as_ref().ok_or(StoreError::Closed)?;
        inbox.send(request).map_err(|_| StoreError::Closed)?;
        answered.await.map_err(|_| StoreError::Closed)?
    }

    async fn read<T: Send + 'static>(
        &self,
        read: impl FnOnce(&E) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, StoreError> {
        let engine = Arc::clone(&self.engine);
        let ended = spawn_blocking(move || read(&engine)).await;
        ended.unwrap_or_else(|error| {
            if error.is_panic() {
                self.engine.distrust();
            }
            Err(StoreError::Io(std::io::Error::other(error)))
        })
    }
}

impl<E: Engine> Store for DiskStore<E> {
    fn get(&self, key: Bytes) -> BoxFuture<'_, Result<Option<Bytes>, StoreError>> {
        Box::pin(self.read(move |engine| engine.get(&key)))
    }

    fn compare_and_set(
        &self,
        key: Bytes,
        expected: Option<Bytes>,
        new: Option<Bytes>,
    ) -> BoxFuture<'_, Result<Swap, StoreError>> {
        Box::pin(async move {
            bounded(&key)?;
            let bytes = [&expected, &new]
                .into_iter()
                .flatten()
                .map(Bytes::len)
                .sum::<usize>();
            let work = Work::Swap { key, expected, new };
            Ok(match self.ask(work, bytes).await? {
                Answer::Written => Swap::Done(CommitToken::ready()),
                Answer::Differs(found) => Swap::Differs(found),
            })
        })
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
        self.meter.record_quarantined(&batch);
        Box::pin(async move {
            for write in batch.writes() {
                let (Write::Put(key, _) | Write::Delete(key)) = write;
                bounded(key)?;
            }
            let bytes = batch.bytes();
            self.ask(Work::Batch(batch), bytes).await?;
            Ok(CommitToken::ready())
        })
    }

    fn commit(&self) -> BoxFuture<'_, Result<CommitToken, StoreError>> {
        Box::pin(async move {
            self.ask(Work::Sync, 0).await?;
            Ok(CommitToken::ready())
        })
    }

    fn stats(&self) -> BoxFuture<'_, Result<StoreStats, StoreError>> {
        Box::pin(self.read(Engine::stats))
    }
}

impl<E: Engine> Drop for DiskStore<E> {
    fn drop(&mut self) {
        self.inbox = None;
        if let Some(writer) = self.writer.take() {
            let _: Result<(), _> = writer.join(); // it catches what an engine does
        }
    }
}

/// Every engine takes the keys that the others take.
const fn bounded(key: &Bytes) -> Result<(), StoreError> {
    if key.len() > MemoryStore::MAX_KEY_BYTES {
        return Err(StoreError::TooLarge {
            what: "key",
            got_bytes: key.len(),
            max_bytes: MemoryStore::MAX_KEY_BYTES,
        });
    }
    Ok(())
}
