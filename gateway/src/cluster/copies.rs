//! The local copies of the stores of the shards that this gateway owns or follows.
//!
//! A file beside them has the [`Checkpoints`] of all shards, which reveal a log that has lost
//! records, and say which changes each copy has.

use std::convert::Infallible;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::ops::Range;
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

    /// Calls [`sweep`](Self::sweep) until it has closed the copies of `shards`.
    pub(super) async fn close(&self, shards: Range<usize>) -> io::Result<()> {
        let close = async {
            loop {
                let (copies, shards) = (self.clone(), shards.clone());
                if spawn_blocking(move || copies.sweep(shards)).await?? {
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
            drop(spawn_blocking(move || copies.sweep(0..0)).await);
        }
    }

    /// Closes the copies without users, saves the checkpoints, and removes the closed copies that
    /// have none. Returns whether the copies of `shards` are closed, or why one of them could not
    /// be moved. This blocks.
    fn sweep(&self, shards: Range<usize>) -> io::Result<bool> {
        let State { saved, stores } = &mut *self.state.lock();
        let (mut latest, mut moved) = (self.status.borrow().checkpoints.clone(), Ok(()));
        for (shard, store) in stores.iter_mut().enumerate() {
            store.take_if(|(store, _)| Arc::strong_count(store) == 1);
            let (copy, next) = (saved[shard].copy, &mut latest[shard]);
            let is_replaced = copy.is_some_and(|copy| copy.generation != next.known.generation);
            // Only the saved checkpoint shows that the copy must be kept, so it stays until the move.
            if is_replaced
                && store.is_none()
                && next.copy.is_none()
                && let Err(error) = self.move_to_replaced(shard)
            {
                next.copy = copy;
                if shards.contains(&shard) {
                    let problem =
                        format!("cannot move the replaced copy of shard {shard}: {error}");
                    moved = Err(io::Error::new(error.kind(), problem));
                }
            }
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
        moved.map(|()| stores[shards].iter().all(Option::is_none))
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
        let copies = self.clone();
        let open = async move {
            copies.close(shard..shard + 1).await?;
            spawn_blocking(move || copies.create(shard)).await?
        };
        Box::pin(async move { Ok(open.await.map_err(StoreError::Io)?) })
    }
}
