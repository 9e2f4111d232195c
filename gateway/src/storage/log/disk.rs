//! A [`Store`] on the log. Writes go to the writer thread, and reads run on blocking threads.

use std::io;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::thread::{Builder, JoinHandle};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, oneshot};
use tokio::task::coop::unconstrained;
use tokio::task::spawn_blocking;
use tokio::time::Instant;
use tracing::{error, info, warn};
use weida_engine::store::{
    Batch, Claims, CommitToken, KeyRange, MemoryStore, RangeSummary, StoreSpace, StoreStats,
    UndecodableRows, Write,
};
use weida_engine::{BoxFuture, Store, StoreError};
use weida_store::{Damage, DamageKind, FileSystem, Options, Reader, Writer};

use super::writer::{Request, WriterConfig, WriterThread};
use super::{FolderError, StoreMetrics, is_state};

/// Maximum bytes queued for the writer thread. Further writers wait.
const MAX_QUEUED_BYTES: usize = 64 << 20;

/// Bytes charged per request in addition to its keys and values.
const REQUEST_OVERHEAD_BYTES: usize = 256;

/// A store on disk. A write resolves after its sync, so its commit token is already resolved.
///
/// A row whose record turns out to be damaged is read with an empty value. Its owner then finds a
/// wrong checksum, and accounts for it like for any damaged row. In a copy of a cluster's log, all
/// reads fail from then on instead.
///
/// Dropping the store blocks until the queued writes have finished.
#[derive(Debug)]
pub(super) struct DiskStore {
    reader: Reader,
    metrics: Arc<StoreMetrics>,
    /// Shared with the writer thread.
    max_bytes: Arc<AtomicU64>,
    write_error: Arc<Mutex<Option<String>>>,
    space_error: Arc<Mutex<Option<String>>>,
    claims: Arc<Claims>,
    min_free_disk: u64,
    capacity: Arc<Semaphore>,
    is_damaged_copy: Arc<AtomicBool>,
    undecodable_rows: Arc<UndecodableRows>,
    /// The writer's queue, and a channel whose end stops the check. `None` only during drop.
    channels: Option<(Sender<Request>, Sender<()>)>,
    threads: Vec<JoinHandle<()>>,
}

impl DiskStore {
    /// Recovers the store and starts its threads.
    pub(super) fn open(fs: Arc<dyn FileSystem>, config: WriterConfig) -> Result<Self, FolderError> {
        let metrics = Arc::clone(&config.metrics);
        let max_bytes = Arc::clone(&config.max_bytes);
        let write_error = Arc::clone(&config.write_error);
        let space_error = Arc::clone(&config.space_error);
        let claims = Arc::clone(&config.claims);
        let min_free_disk = config.min_free_disk;
        let is_copy = config.is_copy;
        let is_damaged_copy = Arc::<AtomicBool>::default();
        let options = Options {
            may_correct: is_state,
            on_damage: Arc::new({
                let metrics = Arc::clone(&metrics);
                let is_damaged = Arc::clone(&is_damaged_copy);
                move |damage| {
                    is_damaged.fetch_or(is_copy && damage.kind.is_loss(), Ordering::Relaxed);
                    report_damage(&metrics, damage);
                }
            }),
            ..Options::default()
        };
        let writer = Writer::open(fs, options)?;
        let reader = writer.reader().clone();
        // The channel is unbounded, but `capacity` limits the bytes in it.
        let (queue, requests) = channel();
        let (stop, stopped) = channel();
        let writer = WriterThread::new(writer, config);
        let writer = (Builder::new().name("store".into())).spawn(move || writer.run(&requests))?;
        let checker = Builder::new().name("store-check".into()).spawn({
            let reader = reader.clone();
            let metrics = Arc::clone(&metrics);
            move || {
                check(&reader, &metrics, |pause| {
                    stopped.recv_timeout(pause) == Err(RecvTimeoutError::Timeout)
                });
            }
        })?;
        Ok(Self {
            reader,
            metrics,
            max_bytes,
            write_error,
            space_error,
            claims,
            min_free_disk,
            capacity: Arc::new(Semaphore::new(MAX_QUEUED_BYTES)),
            is_damaged_copy,
            undecodable_rows: Arc::default(),
            channels: Some((queue, stop)),
            threads: vec![checker, writer],
        })
    }

    async fn submit(&self, batch: Batch) -> Result<(), StoreError> {
        let cost = (batch.bytes() + REQUEST_OVERHEAD_BYTES).min(MAX_QUEUED_BYTES);
        let cost = u32::try_from(cost).expect("the queue is smaller than 4 GiB");
        // Writes that had to yield here would resume in reverse order, and the store's index needs
        // an entry for each row that does not follow its predecessor.
        let permit = unconstrained(Arc::clone(&self.capacity).acquire_many_owned(cost)).await;
        let permit = permit.map_err(|_| StoreError::Closed)?;
        let (reply, result) = oneshot::channel();
        let request = Request {
            batch,
            reply,
            arrived: Instant::now(),
            permit,
        };
        let (queue, _) = self.channels.as_ref().ok_or(StoreError::Closed)?;
        queue.send(request).map_err(|_| StoreError::Closed)?;
        result.await.map_err(|_| StoreError::Closed)?
    }

    async fn read<T: Send + 'static>(
        &self,
        read: impl FnOnce(&Reader) -> Result<T, weida_store::Error> + Send + 'static,
    ) -> Result<T, StoreError> {
        let reader = self.reader.clone();
        let joined = spawn_blocking(move || read(&reader).map_err(io::Error::other)).await;
        let mut result = joined.unwrap_or_else(|panic| Err(panic.into()));
        if self.is_damaged_copy.load(Ordering::Relaxed) {
            let reason = "the local copy is damaged; check the disk, and restart to rebuild it";
            result = Err(io::Error::other(reason));
        }
        (result.map_err(StoreError::Io)).inspect_err(|error| self.metrics.record_error(error))
    }
}

/// Checks the records that startup did not read, so that damage is reported before the rows are
/// needed. It uses at most half of the disk's time. `sleep` returns whether to continue.
fn check(reader: &Reader, metrics: &StoreMetrics, sleep: impl Fn(std::time::Duration) -> bool) {
    let mut started = Instant::now();
    let checked = reader.verify(|_, _| {
        let continues = sleep(started.elapsed());
        started = Instant::now();
        if continues {
            ControlFlow::Continue(())
        } else {
            ControlFlow::Break(())
        }
    });
    if let Err(error) = checked {
        error!(code = "STO008", err = %error, "failed to read the store while checking it");
        metrics.record_error(&StoreError::Io(io::Error::other(error)));
    }
}

fn report_damage(metrics: &StoreMetrics, damage: &Damage) {
    let Damage {
        kind,
        file,
        records,
    } = damage;
    if *kind != DamageKind::TornWrite {
        warn!(code = "STO004", damage = %kind, file, records, "store is damaged");
        metrics.record_damage((*records).max(1));
    } else {
        info!(
            code = "STO007",
            file, records, "discarded an interrupted write"
        );
    }
}

impl Store for DiskStore {
    fn get(&self, key: Bytes) -> BoxFuture<'_, Result<Option<Bytes>, StoreError>> {
        Box::pin(
            self.read(move |reader| Ok(reader.get(&key)?.map(|row| row.value.unwrap_or_default()))),
        )
    }

    fn scan(
        &self,
        range: KeyRange,
        limit: usize,
    ) -> BoxFuture<'_, Result<Vec<(Bytes, Bytes)>, StoreError>> {
        self.scan_page(range, limit, u64::MAX)
    }

    fn scan_page(
        &self,
        range: KeyRange,
        limit: usize,
        max_bytes: u64,
    ) -> BoxFuture<'_, Result<Vec<(Bytes, Bytes)>, StoreError>> {
        Box::pin(self.read(move |reader| {
            let rows = reader.scan_page(&range.start, range.end.as_deref(), limit, max_bytes)?;
            let rows = rows.into_iter();
            Ok(rows
                .map(|row| (row.key, row.value.unwrap_or_default()))
                .collect())
        }))
    }

    fn summarize(&self, range: KeyRange) -> BoxFuture<'_, Result<RangeSummary, StoreError>> {
        Box::pin(self.read(move |reader| {
            let summary = reader.summarize(&range.start, range.end.as_deref());
            Ok(
                summary.map_or_else(RangeSummary::default, |summary| RangeSummary {
                    entries: summary.rows,
                    value_bytes: summary.value_bytes,
                    last_key: Some(summary.last),
                }),
            )
        }))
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
        Box::pin(self.read(|reader| {
            let usage = reader.usage();
            Ok(StoreStats {
                entries: usage.rows,
                bytes: usage.bytes,
            })
        }))
    }

    fn space(&self) -> Option<StoreSpace> {
        let (bytes, free_bytes) = self.metrics.usage();
        Some(StoreSpace {
            bytes,
            max_bytes: self.max_bytes.load(Ordering::Relaxed),
            available_disk_bytes: free_bytes.saturating_sub(self.min_free_disk),
        })
    }

    fn claims(&self) -> Option<Arc<Claims>> {
        Some(Arc::clone(&self.claims))
    }

    fn write_error(&self) -> Option<String> {
        self.write_error.lock().clone()
    }

    fn space_error(&self) -> Option<String> {
        self.space_error.lock().clone()
    }

    fn undecodable_rows(&self) -> Option<Arc<UndecodableRows>> {
        Some(Arc::clone(&self.undecodable_rows))
    }

    fn set_max_bytes(&self, max_bytes: u64) {
        self.max_bytes.store(max_bytes, Ordering::Relaxed);
    }
}

impl Drop for DiskStore {
    fn drop(&mut self) {
        self.channels = None;
        for thread in self.threads.drain(..) {
            let _: Result<(), _> = thread.join(); // A panic has already been logged.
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
