//! Copies stores out of a cluster and into it: `store backup`, `cluster import` and
//! `cluster recover`.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::try_join_all;
use weida_bridge::cluster::{LogPart, ReplicatedLog};
use weida_bridge::metrics::MetricsScope;
use weida_bridge::store::Batch;
use weida_bridge::{MemoryStore, Store};
use weida_cluster::{Checkpoints, Restore, erase, read_log, retry, wait_for_silence};

use super::{Cluster, labels};
use crate::config::{StoreSettings, SyncMode};
use crate::monitor::{BANS_KEY, merge_ban_rows, merge_shard_bans};
use crate::process::{DataDir, RunError, fatal, identity, storage_failure};
use crate::storage;

/// The tables of the sharded listeners: sessions, their messages, and retained messages. Every
/// shard gets them from a single store, and deletes the sessions of other shards when it starts.
const SHARDED_TABLES: &[u8] = b"BCFGIMQRSW";

async fn open(settings: &StoreSettings) -> Result<Arc<dyn Store>, RunError> {
    let store = storage::open(settings, &MetricsScope::default()).await;
    store.map_err(storage_failure)
}

async fn bans(store: &dyn Store) -> Result<Bytes, RunError> {
    let row = store.get(BANS_KEY).await.map_err(storage_failure)?;
    Ok(row.unwrap_or_default())
}

impl Cluster {
    async fn open_store(&self, path: PathBuf) -> Result<Arc<dyn Store>, RunError> {
        let mut settings = self.config.store.clone();
        (settings.path, settings.sync) = (path, SyncMode::default());
        open(&settings).await
    }

    /// Returns whether a shard's log has all changes up to `checkpoints`.
    async fn is_intact(
        &self,
        log: &dyn ReplicatedLog,
        checkpoints: Checkpoints,
    ) -> Result<bool, RunError> {
        let verify = async || checkpoints.verify(log).await;
        Ok(retry(self.lease, verify).await?.is_some())
    }

    fn restore(
        &self,
        log: Arc<dyn ReplicatedLog>,
        source: Arc<dyn Store>,
        checkpoints: Checkpoints,
    ) -> Restore {
        Restore {
            log,
            source,
            checkpoints,
            shards: self.shards,
            lease: self.lease,
        }
    }

    /// Reads the log of each shard into a store in `folder`, and returns the number of rows. The
    /// shards are read one after the other, while their owners keep running.
    ///
    /// # Errors
    /// Fails if a shard is lost or has never been used, because restoring such a backup would
    /// delete its data.
    pub(crate) async fn back_up(
        &self,
        folder: &Path,
        mut progress: impl FnMut(u64, u64),
    ) -> Result<u64, RunError> {
        let (shards, mut rows) = (self.shards, 0);
        let complete = |shard| self.settings.shard_folder(folder, shard);
        let partial = |shard| complete(shard).with_added_extension("partial");
        for (shard, checkpoints) in self.saved_checkpoints().into_iter().enumerate() {
            let log = self.log(LogPart::Shard(shard))?;
            if !self.is_intact(&*log, checkpoints).await? {
                return Err(RunError::fatal(format!(
                    "the stream of shard {shard} has lost data; run `cluster recover` first"
                )));
            }
            let copy = self.open_store(partial(shard)).await?;
            read_log(log, Arc::clone(&copy), self.lease).await?;
            if !matches!(labels::read(&*copy).await?, (Some(_), count) if count == shards) {
                drop(tokio::fs::remove_dir_all(partial(shard)).await);
                return Err(RunError::fatal(format!(
                    "cluster {} has no data for shard {shard} of {shards} on broker {}; check \
                     `cluster.name`, `cluster.shards` and the broker's account",
                    self.settings.name, self.settings.broker
                )));
            }
            rows += copy.stats().await.map_err(storage_failure)?.entries;
            progress(shard as u64 + 1, shards as u64);
        }
        for shard in 0..shards {
            let finished = tokio::fs::rename(partial(shard), complete(shard));
            finished.await.map_err(storage_failure)?;
        }
        Ok(rows)
    }

    /// Copies the stores in `folders` into the cluster, and returns their number of rows. There is
    /// either one store for each shard, or one for all. The bans of both sides stay. `progress`
    /// receives the rows so far and their total.
    ///
    /// # Cancel safety
    /// The shards that an interrupted import has not written count as lost.
    pub(crate) async fn import(
        &self,
        folders: &[PathBuf],
        replace: bool,
        mut progress: impl FnMut(u64, u64),
    ) -> Result<u64, RunError> {
        let (data_dir, shards) = (&self.config.gateway.data_dir, self.shards);
        let _lock = DataDir::lock(data_dir).map_err(storage_failure)?;
        let key = identity::load_or_create(&self.config.settings.identity).map_err(fatal)?;
        let own_id = identity::gateway_id(data_dir, key.fingerprint().map_err(fatal)?, false);
        let (mut id, mut sources, mut rows) = (own_id.map_err(storage_failure)?, Vec::new(), 0);
        for folder in folders {
            let source = self.open_store(folder.clone()).await?;
            let (stored_id, count) = labels::read(&*source).await?;
            if count != folders.len() || ![1, shards].contains(&count) {
                return Err(RunError::fatal(format!(
                    "{} is one of {count} shards; set `cluster.shards` to {count}, and import a \
                     folder that contains all of them",
                    folder.display()
                )));
            }
            id = stored_id.unwrap_or(id);
            rows += source.stats().await.map_err(storage_failure)?.entries;
            sources.push(source);
        }

        // The announcements and the filters describe the replaced shards.
        let parts = (0..shards).map(LogPart::Shard).chain([LogPart::Members]);
        let parts = parts.chain((shards > 1).then_some(LogPart::Filters));
        let logs = parts
            .map(|part| self.log(part))
            .collect::<Result<Vec<_>, _>>()?;
        self.wait_until_stopped(&logs[..shards], replace).await?;
        let scratch = ["cluster-import-log", "cluster-import"].map(|name| data_dir.join(name));
        let copy = self.open_store(scratch[0].clone()).await?;
        let kept = self.open_store(scratch[1].clone()).await?;
        let all_bans = self
            .collect_bans(&logs[..shards], &sources, copy, kept)
            .await?;
        let extra = labels::rows(id, shards).put(BANS_KEY, all_bans);
        let total = rows * (shards / sources.len()) as u64;
        self.replace_logs(&logs, &sources, extra, |done| progress(done, total))
            .await?;
        for folder in scratch {
            drop(tokio::fs::remove_dir_all(folder).await);
        }
        Ok(rows)
    }

    /// Waits until no gateway can own one of the shards' `logs`.
    ///
    /// # Errors
    /// Fails if a gateway runs, or if the cluster has data that may not be replaced.
    async fn wait_until_stopped(
        &self,
        logs: &[Arc<dyn ReplicatedLog>],
        replace: bool,
    ) -> Result<(), RunError> {
        let used =
            try_join_all(logs.iter().map(|log| wait_for_silence(&**log, self.lease))).await?;
        // The local copies may be all that remains of the cluster's store.
        let has_copies = self.saved_checkpoints() != vec![Checkpoints::default(); self.shards];
        if !replace && (used.contains(&true) || has_copies) {
            let reason = "the cluster already has a store; add `--replace` to delete it";
            return Err(RunError::fatal(reason.into()));
        }
        Ok(())
    }

    /// Returns a row with the bans in the shards' `logs` and in `sources`. Any shard may be the only
    /// one that has the last change.
    ///
    /// Each log is read into `copy`. `kept` has the bans of the logs that an interrupted import has
    /// erased.
    async fn collect_bans(
        &self,
        logs: &[Arc<dyn ReplicatedLog>],
        sources: &[Arc<dyn Store>],
        copy: Arc<dyn Store>,
        kept: Arc<dyn Store>,
    ) -> Result<Vec<u8>, RunError> {
        let (mut current, mut imported) = (bans(&*kept).await?, Vec::new());
        for log in logs {
            if self.is_intact(&**log, Checkpoints::default()).await? {
                read_log(Arc::clone(log), Arc::clone(&copy), self.lease).await?;
                current = merge_shard_bans(&current, &bans(&*copy).await?).into();
            }
        }
        let keep = async { kept.put(BANS_KEY, current.clone()).await?.await };
        keep.await.map_err(storage_failure)?;
        for source in sources {
            imported = merge_shard_bans(&imported, &bans(&**source).await?);
        }
        Ok(merge_ban_rows(&current, &imported).0)
    }

    /// Erases all `logs`, of which those of the shards come first. Then writes each shard's rows of
    /// `sources`, followed by `extra`. `progress` receives the number of rows so far.
    async fn replace_logs(
        &self,
        logs: &[Arc<dyn ReplicatedLog>],
        sources: &[Arc<dyn Store>],
        extra: Batch,
        mut progress: impl FnMut(u64),
    ) -> Result<(), RunError> {
        let (shard_logs, other_logs) = logs.split_at(self.shards);
        for log in other_logs.iter().chain(shard_logs) {
            erase(&**log, self.lease).await?;
        }
        let mut done = 0;
        for (shard, checkpoints) in self.saved_checkpoints().into_iter().enumerate() {
            let is_selected = |key: &[u8]| {
                done += 1;
                progress(done);
                shard < sources.len() || key.first().is_some_and(|at| SHARDED_TABLES.contains(at))
            };
            let source = Arc::clone(&sources[shard % sources.len()]);
            let restore = self.restore(Arc::clone(&logs[shard]), source, checkpoints);
            Box::pin(restore.run(is_selected, extra.clone())).await?;
        }
        Ok(())
    }

    /// Restores a lost shard from this gateway's copy, if that is complete or if `accepts_loss`.
    /// Returns the outcome, or why the shard remains lost.
    pub(crate) async fn recover(
        &self,
        shard: usize,
        accepts_loss: bool,
    ) -> Result<Result<&'static str, &'static str>, RunError> {
        let (mut checkpoints, settings) = (self.saved_checkpoints()[shard], self.copy(shard));
        let log = self.log(LogPart::Shard(shard))?;
        if self.is_intact(&*log, checkpoints).await? {
            return Ok(Ok("is intact"));
        }
        checkpoints.copy = checkpoints.copy.filter(|_| settings.path.is_dir());
        let is_complete = checkpoints.copy >= Some(checkpoints.known);
        let source: Arc<dyn Store> = match checkpoints.copy {
            Some(_) if is_complete || accepts_loss => open(&settings).await?,
            None if accepts_loss => Arc::new(MemoryStore::new(0, 0)),
            Some(_) => return Ok(Err("this gateway's copy lacks the last changes")),
            None => return Ok(Err("this gateway has no copy of it")),
        };
        let restore = self.restore(log, source, checkpoints);
        let is_replaced = Box::pin(restore.run(|_| true, Batch::new())).await?;
        Ok(Ok(match (is_replaced, checkpoints.copy) {
            (true, _) if is_complete => "was restored from this gateway's copy",
            (true, Some(_)) => "continues with this gateway's copy, without the last changes",
            (true, None) => "continues empty",
            (false, _) => "continues with what remains of its stream",
        }))
    }
}

#[cfg(feature = "demo")]
#[cfg(test)]
mod tests;
