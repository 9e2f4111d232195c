//! The local copies of the stores of the shards that this gateway owns or follows.

use std::convert::Infallible;
use std::io::{self, ErrorKind};
use std::path::Path;
use std::sync::{Arc, Weak};
use std::time::Duration;

use arc_swap::ArcSwapOption;
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};
use weida_bridge::cluster::{LogPart, ReplicatedLog};
use weida_bridge::metrics::MetricsScope;
use weida_bridge::store::{Batch, CommitToken, KeyRange, RangeSummary, StoreStats};
use weida_bridge::{BoxFuture, Store, StoreError};
use weida_cluster::{Checkpoints, ClusterError, ClusterStatus, ShardStorage};

use super::{open_log, recovery};
use crate::config::{ClusterConfig, Config, StoreSettings};
use crate::storage::log;
use crate::telemetry::logging;

/// How long a copy may take to close.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);

/// The time between two searches for unused copies.
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);

/// The folders of the copies.
#[derive(Debug)]
pub(super) struct LocalCopies {
    config: Arc<Config>,
    cluster: ClusterConfig,
    metrics: MetricsScope,
    slots: Vec<Slot>,
    /// The checkpoints in the file. It is locked during a write.
    saved: Arc<Mutex<Vec<Checkpoints>>>,
}

/// The folder of one shard.
#[derive(Debug)]
struct Slot {
    settings: StoreSettings,
    /// Has one permit, which an open store holds.
    lock: Arc<Semaphore>,
    latest: Mutex<Weak<LocalCopy>>,
}

/// A store that can be closed while it still has users, such as a slow admin request.
#[derive(Debug)]
struct LocalCopy(ArcSwapOption<OpenStore>);

#[derive(Debug)]
struct OpenStore {
    store: Arc<dyn Store>,
    /// `None` only during drop.
    guards: Option<(MetricsScope, OwnedSemaphorePermit)>,
}

impl LocalCopies {
    /// Leaves the copies of an earlier run in place, because their logs may have been lost.
    pub(super) fn new(
        config: &Arc<Config>,
        cluster: &ClusterConfig,
        metrics: &MetricsScope,
    ) -> Arc<Self> {
        let folder = &config.store.path;
        let slot = |shard| Slot {
            settings: StoreSettings {
                path: cluster.shard_folder(folder, shard),
                is_copy: true,
                ..config.store.clone()
            },
            lock: Arc::new(Semaphore::new(1)),
            latest: Mutex::default(),
        };
        Arc::new(Self {
            config: Arc::clone(config),
            cluster: cluster.clone(),
            metrics: metrics.clone(),
            slots: Vec::from_iter((0..cluster.shards.get()).map(slot)),
            saved: Arc::default(),
        })
    }

    /// Saves the latest checkpoints if they have changed. After a failure, the next call tries again.
    pub(super) async fn save_checkpoints(&self, status: &watch::Receiver<ClusterStatus>) {
        let (file, status) = (recovery::file(&self.config, &self.cluster), status.clone());
        let saved = Arc::clone(&self.saved);
        let save = spawn_blocking(move || {
            let mut saved = saved.lock();
            let latest = status.borrow().checkpoints.clone();
            if *saved != latest && recovery::save(&file, &latest).is_ok() {
                *saved = latest;
            }
        });
        drop(timeout(CLOSE_TIMEOUT, save).await);
    }

    /// Closes all copies, and keeps their files.
    pub(super) async fn close(&self) {
        for slot in &self.slots {
            drop(slot.close().await);
        }
    }

    /// Saves the checkpoints, and deletes the files of unused copies.
    pub(super) async fn maintain(&self, status: watch::Receiver<ClusterStatus>) -> Infallible {
        loop {
            sleep(SWEEP_INTERVAL).await;
            self.save_checkpoints(&status).await;
            for (index, slot) in self.slots.iter().enumerate() {
                let is_unused =
                    (status.borrow().shards.get(index)).is_some_and(|shard| shard.is_copy_unused);
                if is_unused && let Ok(_permit) = slot.lock.try_acquire() {
                    // The next search tries again.
                    drop(tokio::fs::remove_dir_all(&slot.settings.path).await);
                }
            }
        }
    }

    async fn open_copy(&self, shard: usize) -> io::Result<Arc<dyn Store>> {
        let slot = &self.slots[shard];
        let permit = slot.close().await?;
        let mut metrics = self.metrics.child();
        if self.slots.len() > 1 {
            metrics = metrics.with_label("shard", shard.to_string());
        }
        let settings = slot.settings.clone();
        let (file, saved) = (
            recovery::file(&self.config, &self.cluster),
            Arc::clone(&self.saved),
        );
        // The thread holds the permit, because it keeps running if this future is dropped.
        let opening = spawn_blocking(move || {
            {
                // After a crash, the new copy must not count as complete.
                let mut saved = saved.lock();
                *saved = recovery::load(&file);
                if saved
                    .get_mut(shard)
                    .and_then(|shard| shard.copy.take())
                    .is_some()
                {
                    recovery::save(&file, &saved)?;
                }
            }
            delete(&settings.path)?;
            let store = log::open(&settings, &metrics);
            let store = store.map_err(|error| io::Error::other(logging::error_chain(&error)))?;
            let guards = Some((metrics, permit));
            Ok::<_, io::Error>(OpenStore { store, guards })
        });
        let store = opening.await??;
        let copy = Arc::new(LocalCopy(ArcSwapOption::from_pointee(store)));
        *slot.latest.lock() = Arc::downgrade(&copy);
        Ok(copy)
    }
}

impl ShardStorage for LocalCopies {
    fn log(&self, shard: usize) -> Result<Arc<dyn ReplicatedLog>, ClusterError> {
        open_log(&self.config, &self.cluster, LogPart::Shard(shard))
    }

    fn set_aside(&self, shard: usize) -> BoxFuture<'_, Result<(), ClusterError>> {
        let parent = self.config.store.path.with_added_extension("replaced");
        let (slot, kept) = (
            &self.slots[shard],
            self.cluster.shard_folder(&parent, shard),
        );
        let rename = async move {
            let _permit = slot.close().await?;
            if slot.settings.path.exists() {
                drop(tokio::fs::remove_dir_all(&kept).await);
                log::create_private_dir(&parent)?;
                tokio::fs::rename(&slot.settings.path, kept).await?;
            }
            Ok(())
        };
        Box::pin(async move { Ok(rename.await.map_err(StoreError::Io)?) })
    }

    fn open(&self, shard: usize) -> BoxFuture<'_, Result<Arc<dyn Store>, ClusterError>> {
        Box::pin(async move { Ok(self.open_copy(shard).await.map_err(StoreError::Io)?) })
    }
}

impl Slot {
    /// Closes the latest copy, and returns the right to use its folder.
    async fn close(&self) -> io::Result<OwnedSemaphorePermit> {
        if let Some(copy) = self.latest.lock().upgrade() {
            copy.0.store(None);
        }
        let permit = timeout(CLOSE_TIMEOUT, Arc::clone(&self.lock).acquire_owned()).await;
        permit?.map_err(io::Error::other)
    }
}

pub(super) fn delete(folder: &Path) -> io::Result<()> {
    match std::fs::remove_dir_all(folder) {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

impl Drop for OpenStore {
    /// Closes the store on a blocking thread, because that waits for its writer.
    fn drop(&mut self) {
        let placeholder = Arc::new(LocalCopy(ArcSwapOption::empty()));
        let store = std::mem::replace(&mut self.store, placeholder);
        let closing = (store, self.guards.take());
        if let Ok(runtime) = Handle::try_current() {
            runtime.spawn_blocking(move || drop(closing));
        }
    }
}

impl LocalCopy {
    fn opened(&self) -> Result<Arc<OpenStore>, StoreError> {
        self.0.load_full().ok_or(StoreError::Closed)
    }
}

impl Store for LocalCopy {
    fn get(&self, key: Bytes) -> BoxFuture<'_, Result<Option<Bytes>, StoreError>> {
        Box::pin(async move { self.opened()?.store.get(key).await })
    }

    fn scan(
        &self,
        range: KeyRange,
        limit: usize,
    ) -> BoxFuture<'_, Result<Vec<(Bytes, Bytes)>, StoreError>> {
        Box::pin(async move { self.opened()?.store.scan(range, limit).await })
    }

    fn summarize(&self, range: KeyRange) -> BoxFuture<'_, Result<RangeSummary, StoreError>> {
        Box::pin(async move { self.opened()?.store.summarize(range).await })
    }

    fn batch(&self, batch: Batch) -> BoxFuture<'_, Result<CommitToken, StoreError>> {
        Box::pin(async move { self.opened()?.store.batch(batch).await })
    }

    fn stats(&self) -> BoxFuture<'_, Result<StoreStats, StoreError>> {
        Box::pin(async move { self.opened()?.store.stats().await })
    }
}
