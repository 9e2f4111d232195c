//! This gateway's copy of the cluster's store.
//!
//! A file beside it has the [`Checkpoints`], which reveal a log that has lost records, and record
//! which changes the copy has.

use std::convert::Infallible;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};
use weida_cluster::{Checkpoints, ClusterStatus, LocalCopy};
use weida_engine::metrics::MetricsScope;
use weida_engine::{BoxFuture, Store, StoreError};

use super::Cluster;
use crate::storage::log;
use crate::telemetry::logging;

// The log's records carry the store's rows, so a gateway that cannot read those must refuse the log.
const _: () = assert!(weida_cluster::FORMAT_VERSION as u64 == weida_store::FORMAT_VERSION);

/// How long the copy may take to close.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);

/// The time between two checks whether the copy still has users.
const CLOSE_INTERVAL: Duration = Duration::from_millis(10);

/// The time between two attempts to save the checkpoints.
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);

/// The folder of the copy. Clones share their state.
#[derive(Debug, Clone)]
pub(super) struct CopyFolder {
    cluster: Cluster,
    metrics: MetricsScope,
    status: watch::Receiver<ClusterStatus>,
    /// It is locked during file operations, so only blocking threads may use it.
    state: Arc<Mutex<State>>,
}

#[derive(Debug)]
struct State {
    /// The checkpoints in the file.
    saved: Checkpoints,
    /// The open store, with its metrics.
    store: Option<(Arc<dyn Store>, MetricsScope)>,
}

impl Cluster {
    fn checkpoint_file(&self) -> PathBuf {
        (self.config.gateway.data_dir).join(format!("cluster-{}.json", self.settings.name))
    }

    /// Returns the saved checkpoints. The gateway learns missing ones from the others.
    pub(super) fn saved_checkpoints(&self) -> Checkpoints {
        let file = fs::read(self.checkpoint_file()).unwrap_or_default();
        serde_json::from_slice(&file).unwrap_or_default()
    }

    fn save_checkpoints(&self, checkpoints: &Checkpoints) -> io::Result<()> {
        let partial = self.checkpoint_file().with_added_extension("partial");
        let mut writer = File::create(&partial)?;
        writer.write_all(&serde_json::to_vec(checkpoints)?)?;
        writer.sync_all()?;
        fs::rename(partial, self.checkpoint_file())
    }
}

impl CopyFolder {
    /// Leaves the copy of an earlier run in place, because the log may have been lost.
    pub(super) fn new(
        cluster: &Cluster,
        metrics: &MetricsScope,
        status: watch::Receiver<ClusterStatus>,
    ) -> Self {
        let saved = cluster.saved_checkpoints();
        Self {
            cluster: cluster.clone(),
            metrics: metrics.clone(),
            status,
            state: Arc::new(Mutex::new(State { saved, store: None })),
        }
    }

    /// Calls [`sweep`](Self::sweep) until it has closed the copy.
    pub(super) async fn close(&self) -> io::Result<()> {
        let close = async {
            loop {
                let folder = self.clone();
                if spawn_blocking(move || folder.sweep()).await?? {
                    return Ok(());
                }
                sleep(CLOSE_INTERVAL).await;
            }
        };
        timeout(CLOSE_TIMEOUT, close).await?
    }

    /// Keeps saving the checkpoints, and closes an unused copy so that `cluster recover` can open it.
    pub(super) async fn maintain(self) -> Infallible {
        loop {
            sleep(SWEEP_INTERVAL).await;
            let folder = self.clone();
            // After a failure, the next sweep tries again.
            drop(spawn_blocking(move || folder.sweep()).await);
        }
    }

    /// Closes the copy if it has no users, saves the checkpoints, and removes a closed copy that has
    /// no checkpoint. Returns whether the copy is closed. This blocks.
    fn sweep(&self) -> io::Result<bool> {
        let State { saved, store } = &mut *self.state.lock();
        let latest = self.status.borrow().checkpoints;
        store.take_if(|(store, _)| Arc::strong_count(store) == 1);
        let is_discarded = store.is_none() && latest.copy.is_none();
        let is_replaced = saved
            .copy
            .is_some_and(|copy| copy.generation != latest.known.generation);
        // Only the saved checkpoint shows that the copy must be kept, so it stays until the move.
        if is_discarded && is_replaced {
            self.move_to_replaced().map_err(|error| {
                let problem = format!("cannot move the replaced copy: {error}");
                io::Error::new(error.kind(), problem)
            })?;
        }
        // A partly deleted copy must not count as complete after a crash, so this comes first.
        if *saved != latest {
            self.cluster.save_checkpoints(&latest)?;
            *saved = latest;
        }
        if is_discarded {
            // After a failure, the next sweep tries again.
            drop(fs::remove_dir_all(&self.cluster.config.store.path));
        }
        Ok(store.is_none())
    }

    /// Keeps a closed copy whose log an operator has replaced, possibly with less than the copy has.
    fn move_to_replaced(&self) -> io::Result<()> {
        let folder = &self.cluster.config.store.path;
        if !folder.try_exists()? {
            return Ok(());
        }
        let kept = folder.with_added_extension("replaced");
        drop(fs::remove_dir_all(&kept));
        fs::rename(folder, kept)
    }

    /// Creates an empty copy in place of the closed one. This blocks.
    fn create(&self) -> io::Result<Arc<dyn Store>> {
        let mut state = self.state.lock();
        let settings = self.cluster.copy();
        if settings.path.exists() {
            fs::remove_dir_all(&settings.path)?;
        }
        let metrics = self.metrics.child();
        let store = log::open(&settings, &metrics);
        let store = store.map_err(|error| io::Error::other(logging::error_chain(&error)))?;
        state.store = Some((Arc::clone(&store), metrics));
        Ok(store)
    }
}

impl LocalCopy for CopyFolder {
    fn reset(&self) -> BoxFuture<'_, Result<Arc<dyn Store>, StoreError>> {
        let folder = self.clone();
        let reset = async move {
            folder.close().await?;
            spawn_blocking(move || folder.create()).await?
        };
        Box::pin(async move { reset.await.map_err(StoreError::Io) })
    }
}

#[cfg(feature = "demo")]
#[cfg(test)]
mod tests {
    use weida_cluster::Checkpoint;

    use super::*;
    use crate::cluster::testing;

    #[tokio::test]
    async fn copy_of_a_replaced_log_stays_until_it_has_been_moved() {
        let folder = tempfile::tempdir().unwrap();
        let cluster = testing::cluster(folder.path());
        let (status, observed) = watch::channel(ClusterStatus::default());
        status.send_modify(|status| status.checkpoints.copy = Some(Checkpoint::default()));
        let start = || CopyFolder::new(&cluster, &MetricsScope::default(), observed.clone());
        let copy = start();
        drop(copy.reset().await.unwrap());
        copy.close().await.unwrap();

        let path = cluster.copy().path;
        let replaced = path.with_added_extension("replaced");
        fs::write(&replaced, "This file is in the way.").unwrap();
        status.send_modify(|status| {
            status.checkpoints.known.generation = 1;
            status.checkpoints.copy = None;
        });
        // Neither a second attempt nor a restart deletes it.
        for _ in 0..2 {
            copy.reset().await.unwrap_err();
            start().reset().await.unwrap_err();
            assert!(path.is_dir());
        }
        fs::remove_file(&replaced).unwrap();
        start().close().await.unwrap();
        assert!(replaced.is_dir() && !path.exists());
    }
}
