//! Saves the checkpoints that reveal a log that has lost records, and restores such a log.

use std::fs::File;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use weida_bridge::cluster::LogPart;
use weida_bridge::metrics::MetricsScope;
use weida_bridge::{MemoryStore, Store};
use weida_cluster::{Checkpoints, ClusterError, Profile, SHARDS_SETTING};

use super::open_log;
use super::transfer::member;
use crate::config::{ClusterConfig, Config, StoreSettings};
use crate::process::{DataDir, RunError, storage_failure};
use crate::storage;

/// Returns the file with the checkpoints of all shards, as JSON.
pub(super) fn file(config: &Config, cluster: &ClusterConfig) -> PathBuf {
    (config.gateway.data_dir).join(format!("cluster-{}.json", cluster.name))
}

/// Returns the saved checkpoints. Without any, the gateway learns them from the others.
pub(super) fn load(file: &Path) -> Vec<Checkpoints> {
    serde_json::from_slice(&std::fs::read(file).unwrap_or_default()).unwrap_or_default()
}

/// Replaces the saved checkpoints. This blocks.
pub(super) fn save(file: &Path, checkpoints: &[Checkpoints]) -> io::Result<()> {
    let partial = file.with_added_extension("partial");
    let mut writer = File::create(&partial)?;
    writer.write_all(&serde_json::to_vec(checkpoints)?)?;
    writer.sync_all()?;
    std::fs::rename(partial, file)
}

/// Restores the lost shards of which this gateway has a complete copy, or with `accepts_loss` all
/// of them. Passes the outcome for each to `report`, and returns the number that remain lost.
pub(crate) async fn recover(
    config: &Config,
    cluster: &ClusterConfig,
    accepts_loss: bool,
    report: impl Fn(usize, &str),
) -> Result<usize, RunError> {
    if !accepts_loss && DataDir::lock(&config.gateway.data_dir).is_ok() {
        let reason = "this gateway does not run, so it cannot know whether another has a later copy; \
                      start all gateways first";
        return Err(RunError::fatal(reason.into()));
    }
    let (saved, mut remaining) = (load(&file(config, cluster)), 0);
    for shard in 0..cluster.shards.get() {
        let log = open_log(config, cluster, LogPart::Shard(shard))?;
        let mut checkpoints = saved.get(shard).copied().unwrap_or_default();
        let verified = checkpoints.verify(&*log).await;
        if verified.map_err(ClusterError::Log)?.is_some() {
            report(shard, "is intact");
            continue;
        }
        let settings = StoreSettings {
            path: cluster.shard_folder(&config.store.path, shard),
            is_copy: true,
            ..config.store.clone()
        };
        checkpoints.copy = checkpoints.copy.filter(|_| settings.path.is_dir());
        let is_complete = checkpoints.copy >= Some(checkpoints.known);
        if !is_complete && !accepts_loss {
            remaining += 1;
            report(
                shard,
                match checkpoints.copy {
                    Some(_) => "is lost, and this gateway's copy lacks the last changes",
                    None => "is lost, and this gateway has no copy of it",
                },
            );
            continue;
        }
        let copy: Arc<dyn Store> = match checkpoints.copy {
            Some(_) => storage::open(&settings, &MetricsScope::default())
                .await
                .map_err(storage_failure)?,
            None => Arc::new(MemoryStore::new(0, 0)),
        };
        let profile = Profile {
            name: "`cluster recover`".to_owned(),
            settings: [(SHARDS_SETTING.into(), cluster.shards.get().to_string())].into(),
            ..Profile::default()
        };
        let restore = member(cluster, log, copy, profile).restore(checkpoints);
        let outcome = match (Box::pin(restore).await?, checkpoints.copy) {
            (true, _) if is_complete => "was restored from this gateway's copy",
            (true, Some(_)) => "continues with this gateway's copy, without the last changes",
            (true, None) => "continues empty",
            (false, _) => "continues with what remains of its stream",
        };
        report(shard, outcome);
    }
    Ok(remaining)
}
