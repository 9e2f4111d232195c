//! The local copies of the stores of the shards that this gateway owns or follows.
//!
//! A file beside them has the [`Checkpoints`] of all shards, which reveal a log that has lost
//! records, and say which changes each copy has.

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
use weida_bridge::cluster::{LogPart, ReplicatedLog};
use weida_bridge::metrics::MetricsScope;
use weida_bridge::{BoxFuture, Store, StoreError};
use weida_cluster::{Checkpoints, ClusterError, ClusterStatus, ShardStorage};

use super::Cluster;
use crate::storage::log;
use crate::telemetry::logging;

/// How long a copy may take to close.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);

/// The time between two checks whether a copy still has users.
const CLOSE_INTERVAL: Duration = Duration::from_millis(10);

/// The time between two searches for unused copies.
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);

/// The folders of the copies. Clones share their state.
#[derive(Debug, Clone)]
pub(super) struct LocalCopies {
    cluster: Cluster,
    metrics: MetricsScope,
    status: watch::Receiver<ClusterStatus>,
    /// It is locked during file operations, so only blocking threads may use it.
    state: Arc<Mutex<State>>,
}

#[derive(Debug)]
struct State {
    /// The checkpoints in the file.
    saved: Vec<Checkpoints>,
    /// The open store of each shard, with its metrics.
    stores: Vec<Option<(Arc<dyn Store>, MetricsScope)>>,
}

impl Cluster {
    fn checkpoint_file(&self) -> PathBuf {
        (self.config.gateway.data_dir).join(format!("cluster-{}.json", self.settings.name))
    }

    /// Returns the saved checkpoints of each shard. The gateway learns missing ones from the others.
    pub(super) fn saved_checkpoints(&self) -> Vec<Checkpoints> {
        let file = fs::read(self.checkpoint_file()).unwrap_or_default();
        let mut saved: Vec<_> = serde_json::from_slice(&file).unwrap_or_default();
        saved.resize(self.shards, Checkpoints::default());
        saved
    }

    fn save_checkpoints(&self, checkpoints: &[Checkpoints]) -> io::Result<()> {
        let partial = self.checkpoint_file().with_added_extension("partial");
        let mut writer = File::create(&partial)?;
        writer.write_all(&serde_json::to_vec(checkpoints)?)?;
        writer.sync_all()?;
        fs::rename(partial, self.checkpoint_file())
    }
}

impl LocalCopies {
    /// Leaves the copies of an earlier run in place, because their logs may have been lost.
    pub(super) fn new(
        cluster: &Cluster,
        metrics: &MetricsScope,
        status: watch::Receiver<ClusterStatus>,
    ) -> Self {
        let (saved, stores) = (cluster.saved_checkpoints(), vec![None; cluster.shards]);
        Self {
            cluster: cluster.clone(),
            metrics: metrics.clone(),
            status,
            state: Arc::new(Mutex::new(State { saved, stores })),
        }
    }

    /// Waits until the selected copies have no users, and then calls [`sweep`](Self::sweep).
    pub(super) async fn close(&self, is_selected: impl Fn(usize) -> bool) -> io::Result<()> {
        let close = async {
            loop {
                let copies = self.clone();
                let swept = spawn_blocking(move || copies.sweep()).await??;
                let mut is_open = false;
                for (_, result) in (0..).zip(swept).filter(|(shard, _)| is_selected(*shard)) {
                    is_open |= result?;
                }
                if !is_open {
                    return Ok(());
                }
                sleep(CLOSE_INTERVAL).await;
            }
        };
        timeout(CLOSE_TIMEOUT, close).await?
    }

    /// Saves the checkpoints, and deletes the files of unused copies.
    pub(super) async fn maintain(&self) -> Infallible {
        loop {
            sleep(SWEEP_INTERVAL).await;
            let copies = self.clone();
            // After a failure, the next search tries again.
            drop(spawn_blocking(move || copies.sweep()).await);
        }
    }

    /// Closes the copies without users, saves the checkpoints, and removes the closed copies that
    /// have none. Returns for each shard whether its copy is still open, or why it could not be
    /// moved. This blocks.
    fn sweep(&self) -> io::Result<Vec<io::Result<bool>>> {
        let State { saved, stores } = &mut *self.state.lock();
        let (mut latest, mut results) = (self.status.borrow().checkpoints.clone(), Vec::new());
        for (shard, store) in stores.iter_mut().enumerate() {
            store.take_if(|(store, _)| Arc::strong_count(store) == 1);
            let (copy, next) = (saved[shard].copy, &mut latest[shard]);
            let is_replaced = copy.is_some_and(|copy| copy.generation != next.known.generation);
            let mut result = Ok(store.is_some());
            // Only the saved checkpoint shows that the copy must be kept, so it stays until the move.
            if is_replaced
                && store.is_none()
                && next.copy.is_none()
                && let Err(error) = self.move_to_replaced(shard)
            {
                let problem = format!("cannot move the replaced copy of shard {shard}: {error}");
                (next.copy, result) = (copy, Err(io::Error::new(error.kind(), problem)));
            }
            results.push(result);
        }
        // A partly deleted copy must not count as complete after a crash, so this comes first.
        if *saved != latest {
            self.cluster.save_checkpoints(&latest)?;
            *saved = latest;
        }
        for shard in
            (0..stores.len()).filter(|at| stores[*at].is_none() && saved[*at].copy.is_none())
        {
            // After a failure, the next sweep tries again.
            drop(fs::remove_dir_all(self.cluster.copy(shard).path));
        }
        Ok(results)
    }

    /// Keeps a closed copy whose log an operator has replaced, possibly with less than the copy has.
    fn move_to_replaced(&self, shard: usize) -> io::Result<()> {
        let (cluster, folder) = (&self.cluster, self.cluster.copy(shard).path);
        if !folder.try_exists()? {
            return Ok(());
        }
        let parent = cluster.config.store.path.with_added_extension("replaced");
        let kept = cluster.settings.shard_folder(&parent, shard);
        drop(fs::remove_dir_all(&kept));
        log::create_private_dir(&parent)?;
        fs::rename(folder, kept)
    }

    /// Creates the copy of a shard that has none. This blocks.
    fn create(&self, shard: usize) -> io::Result<Arc<dyn Store>> {
        let (mut state, mut metrics) = (self.state.lock(), self.metrics.child());
        if self.cluster.shards > 1 {
            metrics = metrics.with_label("shard", shard.to_string());
        }
        let settings = self.cluster.copy(shard);
        if settings.path.exists() {
            fs::remove_dir_all(&settings.path)?;
        }
        let store = log::open(&settings, &metrics);
        let store = store.map_err(|error| io::Error::other(logging::error_chain(&error)))?;
        state.stores[shard] = Some((Arc::clone(&store), metrics));
        Ok(store)
    }
}

impl ShardStorage for LocalCopies {
    fn log(&self, shard: usize) -> Result<Arc<dyn ReplicatedLog>, ClusterError> {
        self.cluster.log(LogPart::Shard(shard))
    }

    fn open(&self, shard: usize) -> BoxFuture<'_, Result<Arc<dyn Store>, ClusterError>> {
        let (copies, is_shard) = (self.clone(), move |other| other == shard);
        let open = async move {
            copies.close(is_shard).await?;
            spawn_blocking(move || copies.create(shard)).await?
        };
        Box::pin(async move { Ok(open.await.map_err(StoreError::Io)?) })
    }
}
