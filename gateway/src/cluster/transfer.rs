//! Copies a store out of a cluster and into it: `store backup`, `cluster import` and
//! `cluster recover`.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use weida_cluster::{Checkpoints, Restore, erase, read_log, retry, wait_for_silence};
use weida_engine::cluster::{LogPart, ReplicatedLog};
use weida_engine::metrics::MetricsScope;
use weida_engine::store::Batch;
use weida_engine::{MemoryStore, Store};

use super::{Cluster, gateway_id};
use crate::config::{StoreSettings, SyncMode};
use crate::monitor::{BANS_KEY, merge_ban_rows};
use crate::process::{DataDir, RunError, fatal, identity, storage_failure};
use crate::storage;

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
        settings.path = path;
        settings.sync = SyncMode::default();
        open(&settings).await
    }

    /// Returns whether the store's log has all changes up to `checkpoints`.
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
            lease: self.lease,
        }
    }

    /// Reads the log into a store in `folder`, and returns the number of rows. The active gateway
    /// keeps running.
    ///
    /// # Errors
    /// Fails if the log is lost or has never been used, because restoring such a backup would
    /// delete the cluster's data.
    pub(crate) async fn back_up(&self, folder: &Path) -> Result<u64, RunError> {
        let log = self.log(LogPart::Store)?;
        if !self.is_intact(&*log, self.saved_checkpoints()).await? {
            let reason = "the cluster's stream has lost data; run `cluster recover` first";
            return Err(RunError::fatal(reason.into()));
        }
        let partial = folder.with_added_extension("partial");
        let copy = self.open_store(partial.clone()).await?;
        read_log(log, Arc::clone(&copy), self.lease).await?;
        if gateway_id::read(&*copy).await?.is_none() {
            drop(tokio::fs::remove_dir_all(partial).await);
            return Err(RunError::fatal(format!(
                "cluster {} has no data on broker {}; check `cluster.name` and the broker's account",
                self.settings.name, self.settings.broker
            )));
        }
        let rows = copy.stats().await.map_err(storage_failure)?.entries;
        drop(copy);
        tokio::fs::rename(partial, folder)
            .await
            .map_err(storage_failure)?;
        Ok(rows)
    }

    /// Copies the store in `folder` into the cluster, and returns its number of rows. The bans of
    /// both sides stay. `progress` receives the rows so far and their total.
    ///
    /// # Cancel safety
    /// After an interrupted import, the log counts as lost.
    pub(crate) async fn import(
        &self,
        folder: &Path,
        replace: bool,
        mut progress: impl FnMut(u64, u64),
    ) -> Result<u64, RunError> {
        let data_dir = &self.config.gateway.data_dir;
        let _lock = DataDir::lock(data_dir).map_err(storage_failure)?;
        let key = identity::load_or_create(&self.config.settings.identity).map_err(fatal)?;
        let fingerprint = key.fingerprint().map_err(fatal)?;
        let own_id = identity::gateway_id(data_dir, fingerprint, false).map_err(storage_failure)?;
        let source = self.open_store(folder.to_owned()).await?;
        let id = gateway_id::read(&*source).await?.unwrap_or(own_id);
        let rows = source.stats().await.map_err(storage_failure)?.entries;

        let log = self.log(LogPart::Store)?;
        self.wait_until_stopped(&*log, replace).await?;
        let scratch = ["cluster-import-log", "cluster-import"].map(|name| data_dir.join(name));
        let copy = self.open_store(scratch[0].clone()).await?;
        let kept = self.open_store(scratch[1].clone()).await?;
        let all_bans = self.collect_bans(&log, &*source, copy, kept).await?;
        let extra = gateway_id::row(id).put(BANS_KEY, all_bans);
        let members = self.log(LogPart::Members)?;
        self.replace_logs(&*members, log, source, extra, |done| progress(done, rows))
            .await?;
        for folder in scratch {
            drop(tokio::fs::remove_dir_all(folder).await);
        }
        Ok(rows)
    }

    /// Waits until no gateway can own the store's `log`.
    ///
    /// # Errors
    /// Fails if a gateway runs, or if the cluster has data that may not be replaced.
    async fn wait_until_stopped(
        &self,
        log: &dyn ReplicatedLog,
        replace: bool,
    ) -> Result<(), RunError> {
        let is_used = wait_for_silence(log, self.lease).await?;
        // The local copy may be all that remains of the cluster's store.
        let has_copy = self.saved_checkpoints() != Checkpoints::default();
        if !replace && (is_used || has_copy) {
            let reason = "the cluster already has a store; add `--replace` to delete it";
            return Err(RunError::fatal(reason.into()));
        }
        Ok(())
    }

    /// Returns a row with the bans in the store's `log` and in `source`.
    ///
    /// The log is read into `copy`. Its bans are saved in `kept`, where the next attempt finds them
    /// if this import is interrupted after it has erased the log.
    async fn collect_bans(
        &self,
        log: &Arc<dyn ReplicatedLog>,
        source: &dyn Store,
        copy: Arc<dyn Store>,
        kept: Arc<dyn Store>,
    ) -> Result<Vec<u8>, RunError> {
        if self.is_intact(&**log, Checkpoints::default()).await? {
            read_log(Arc::clone(log), Arc::clone(&copy), self.lease).await?;
            if let Some(row) = copy.get(BANS_KEY).await.map_err(storage_failure)? {
                let commit = kept.put(BANS_KEY, row).await.map_err(storage_failure)?;
                commit.await.map_err(storage_failure)?;
            }
        }
        Ok(merge_ban_rows(&bans(&*kept).await?, &bans(source).await?).0)
    }

    /// Erases both logs, and writes the rows of `source` and then `extra` to the store's `log`.
    /// `progress` receives the number of rows so far.
    async fn replace_logs(
        &self,
        members: &dyn ReplicatedLog,
        log: Arc<dyn ReplicatedLog>,
        source: Arc<dyn Store>,
        extra: Batch,
        progress: impl FnMut(u64),
    ) -> Result<(), RunError> {
        // The announcements describe the replaced store.
        erase(members, self.lease).await?;
        erase(&*log, self.lease).await?;
        let restore = self.restore(log, source, self.saved_checkpoints());
        Box::pin(restore.run(extra, progress)).await?;
        Ok(())
    }

    /// Restores a lost log from this gateway's copy, if that is complete or if `accepts_loss`.
    /// Returns the outcome for the store, or why the log remains lost.
    pub(crate) async fn recover(
        &self,
        accepts_loss: bool,
    ) -> Result<Result<&'static str, &'static str>, RunError> {
        let mut checkpoints = self.saved_checkpoints();
        let settings = self.copy();
        let log = self.log(LogPart::Store)?;
        if self.is_intact(&*log, checkpoints).await? {
            return Ok(Ok("is intact"));
        }
        if !settings.path.is_dir() {
            checkpoints.copy = None;
        }
        let is_complete = checkpoints.copy >= Some(checkpoints.known);
        let source: Arc<dyn Store> = match checkpoints.copy {
            Some(_) if is_complete || accepts_loss => open(&settings).await?,
            None if accepts_loss => Arc::new(MemoryStore::new(0, 0)),
            Some(_) => return Ok(Err("this gateway's copy lacks the last changes")),
            None => return Ok(Err("this gateway has no copy")),
        };
        let restore = self.restore(log, source, checkpoints);
        let is_replaced = Box::pin(restore.run(Batch::new(), drop)).await?;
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
