//! The local copies of the stores of the shards that this gateway owns or follows.

use std::convert::Infallible;
use std::io::{self, ErrorKind};
use std::path::Path;
use std::sync::{Arc, Weak};
use std::time::Duration;

use arc_swap::ArcSwapOption;
use bytes::Bytes;
use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};
use weida_bridge::cluster::LogPart;
use weida_bridge::metrics::MetricsScope;
use weida_bridge::store::{Batch, CommitToken, KeyRange, RangeSummary, StoreStats};
use weida_bridge::{BoxFuture, Store, StoreError};
use weida_cluster::{ClusterError, ClusterStatus, GatewayPhase, OpenShard, ShardStorage};

use super::open_log;
use super::salvage::{Salvage, save_position};
use crate::config::{ClusterConfig, Config, StoreSettings};
use crate::process::{RunError, fatal, storage_failure};
use crate::storage::log;
use crate::telemetry::logging;

/// How long a copy may take to close.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);

/// The time between two searches for unused copies.
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);

/// The pause before an unavailable log is asked again.
const RETRY_PAUSE: Duration = Duration::from_millis(250);

/// The folders of the copies.
#[derive(Debug)]
pub(super) struct LocalCopies {
    config: Arc<Config>,
    cluster: ClusterConfig,
    metrics: MetricsScope,
    slots: Vec<Slot>,
}

/// The folder of one shard.
#[derive(Debug)]
struct Slot {
    settings: StoreSettings,
    salvage: Salvage,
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
    /// Moves the copies of an earlier run aside, for [`check_previous`](Self::check_previous).
    pub(super) async fn new(
        config: &Arc<Config>,
        cluster: &ClusterConfig,
        metrics: &MetricsScope,
    ) -> Result<Arc<Self>, RunError> {
        let folder = &config.store.path;
        let slot = |shard| Slot {
            settings: StoreSettings {
                path: cluster.shard_folder(folder, shard),
                is_copy: true,
                ..config.store.clone()
            },
            salvage: Salvage::new(shard, folder, |parent| cluster.shard_folder(parent, shard)),
            lock: Arc::new(Semaphore::new(1)),
            latest: Mutex::default(),
        };
        let slots = Vec::from_iter((0..cluster.shards.get()).map(slot));
        for slot in &slots {
            slot.salvage.set_aside().await.map_err(storage_failure)?;
        }
        let owned = folder.clone();
        let deleted = spawn_blocking(move || delete(&owned)).await;
        deleted.map_err(fatal)?.map_err(storage_failure)?;
        Ok(Arc::new(Self {
            config: Arc::clone(config),
            cluster: cluster.clone(),
            metrics: metrics.clone(),
            slots,
        }))
    }

    /// Deletes the copies of an earlier run, each once its log is known to have kept its records.
    pub(super) async fn check_previous(&self) {
        let mut checks = Vec::new();
        for (shard, slot) in self.slots.iter().enumerate() {
            let Some(position) = slot.salvage.previous_position().await else {
                continue;
            };
            // The coordinator reports the problems of logs.
            let Ok(log) = open_log(&self.config, &self.cluster, LogPart::Shard(shard)) else {
                return;
            };
            checks.push(async move {
                loop {
                    match log.bounds().await {
                        Ok(bounds) => break slot.salvage.resolve(position, bounds.end).await,
                        Err(_) => sleep(RETRY_PAUSE).await,
                    }
                }
            });
        }
        join_all(checks).await;
        Salvage::delete_previous(&self.config.store.path).await;
    }

    /// Keeps the closed copy of a shard whose log has lost records.
    pub(super) async fn keep_as_lost(&self, shard: usize) {
        self.slots[shard].salvage.keep_current().await;
    }

    /// Closes all copies, and keeps their files.
    pub(super) async fn close(&self) {
        for slot in &self.slots {
            drop(slot.close().await);
        }
    }

    /// Records the log position of each open copy, and deletes the files of closed ones. It waits
    /// for a second search, and deletes nothing while the gateway leaves, so that the copy of a lost
    /// log is still there when the coordinator has reported the loss.
    pub(super) async fn maintain(&self, status: watch::Receiver<ClusterStatus>) -> Infallible {
        let mut was_unused = vec![false; self.slots.len()];
        loop {
            sleep(SWEEP_INTERVAL).await;
            let status = status.borrow().clone();
            for (slot, shard) in self.slots.iter().zip(&status.shards) {
                let copy = slot.latest.lock().upgrade();
                // The open store holds the folder's lock during the write.
                if let Some(_open) = copy.and_then(|copy| copy.opened().ok()) {
                    // The next round tries again.
                    drop(save_position(&slot.settings.path, shard.position).await);
                }
            }
            let mut gateways = status.gateways.iter();
            if gateways.any(|gateway| gateway.is_self && gateway.state == GatewayPhase::Leaving) {
                continue;
            }
            for (slot, was_unused) in self.slots.iter().zip(&mut was_unused) {
                let permit = slot.lock.try_acquire().ok();
                let is_unused = permit.is_some() && slot.settings.path.exists();
                if std::mem::replace(was_unused, is_unused) && is_unused {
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
        // The thread holds the permit, because it keeps running if this future is dropped.
        let opening = spawn_blocking(move || {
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
    fn open(&self, shard: usize) -> BoxFuture<'_, Result<OpenShard, ClusterError>> {
        Box::pin(async move {
            let log = open_log(&self.config, &self.cluster, LogPart::Shard(shard))?;
            Ok((log, self.open_copy(shard).await.map_err(StoreError::Io)?))
        })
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

fn delete(folder: &Path) -> io::Result<()> {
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
