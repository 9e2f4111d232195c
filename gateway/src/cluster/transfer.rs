//! Moves stores into a cluster, and out of it.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::{join_all, try_join_all};
use tokio::sync::mpsc;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use weida_bridge::cluster::{LogPart, ReplicatedLog};
use weida_bridge::metrics::MetricsScope;
use weida_bridge::store::{Batch, KeyRange};
use weida_bridge::{GatewayId, Store, StoreError};
use weida_cluster::{
    Checkpoints, Member, Owner, Profile, ShardStorage as _, clear, set_shard_count,
};

use super::copies::{LocalCopies, delete};
use super::labels::{self, ID_KEY, SHARDS_KEY};
use super::{LOG_SLACK, open_log, profile, recovery};
use crate::config::{ClusterConfig, Config, StoreSettings, SyncMode};
use crate::monitor::{BANS_KEY, merge_ban_rows};
use crate::process::{DataDir, RunError, fatal, identity, storage_failure};
use crate::storage;

/// The number of rows that an import writes at once.
const IMPORT_ROWS: usize = 256;

/// The tables of the sharded listeners: sessions, their messages, and retained messages. Every
/// shard gets them from a single store, and deletes the sessions of other shards when it starts.
const SHARDED_TABLES: &[u8] = b"BCFGIMQRSW";

type Stores = Vec<Arc<dyn Store>>;

pub(super) fn member(
    cluster: &ClusterConfig,
    log: Arc<dyn ReplicatedLog>,
    copy: Arc<dyn Store>,
    profile: Profile,
) -> Member {
    Member {
        log,
        copy,
        profile,
        lease: cluster.lease.get(),
        log_slack: LOG_SLACK,
        status: Arc::default(),
    }
}

async fn open_store(config: &Config, path: PathBuf) -> Result<Arc<dyn Store>, RunError> {
    let settings = StoreSettings {
        path,
        sync: SyncMode::default(),
        ..config.store.clone()
    };
    let store = storage::open(&settings, &MetricsScope::default()).await;
    store.map_err(storage_failure)
}

/// Reads the log of each shard into a store in `folder`, and returns the number of rows. The shards
/// are read one after the other, while their owners keep running.
///
/// # Errors
/// Fails if no shard has been used, because restoring such a backup would delete everything.
pub(crate) async fn back_up(
    config: &Config,
    cluster: &ClusterConfig,
    folder: &Path,
    mut progress: impl FnMut(u64, u64),
) -> Result<u64, RunError> {
    let (shards, mut rows, mut is_used) = (cluster.shards.get(), 0, false);
    let complete = |shard| cluster.shard_folder(folder, shard);
    let partial = |shard| complete(shard).with_added_extension("partial");
    for shard in 0..shards {
        let log = open_log(config, cluster, LogPart::Shard(shard))?;
        let copy = open_store(config, partial(shard)).await?;
        let member = member(cluster, log, Arc::clone(&copy), Profile::default());
        member.catch_up().await?;
        is_used |= labels::check_backup(&*copy, shards).await?;
        rows += copy.stats().await.map_err(storage_failure)?.entries;
        progress(shard as u64 + 1, shards as u64);
    }
    for shard in 0..shards {
        let finished = match is_used {
            true => tokio::fs::rename(partial(shard), complete(shard)).await,
            false => tokio::fs::remove_dir_all(partial(shard)).await,
        };
        finished.map_err(storage_failure)?;
    }
    is_used.then_some(rows).ok_or_else(|| {
        RunError::fatal(format!(
            "cluster {} has no data on broker {}; check `cluster.name` and the broker's account",
            cluster.name, cluster.broker
        ))
    })
}

/// Copies the stores in `folders` into the cluster, and returns their number of rows. There is
/// either one store for each shard, or one for all. `progress` receives the rows so far and their
/// total.
pub(crate) async fn import(
    config: &Arc<Config>,
    cluster: &ClusterConfig,
    folders: &[PathBuf],
    replace: bool,
    progress: impl FnMut(u64, u64),
) -> Result<u64, RunError> {
    let data_dir = &config.gateway.data_dir;
    let _lock = DataDir::lock(data_dir).map_err(storage_failure)?;
    let key = identity::load_or_create(&config.settings.identity).map_err(fatal)?;
    let fingerprint = key.fingerprint().map_err(fatal)?;
    let own_id = identity::gateway_id(data_dir, fingerprint, false).map_err(storage_failure)?;
    let (shards, mut sources) = (cluster.shards.get(), Stores::new());
    for folder in folders {
        let source = open_store(config, folder.clone()).await?;
        let count = labels::shard_count(&*source).await;
        let count = count.map_err(storage_failure)?;
        if count != folders.len() || ![1, shards].contains(&count) {
            return Err(RunError::fatal(format!(
                "{} is one of {count} shards; set `cluster.shards` to {count}, and import a folder \
                 that contains all of them",
                folder.display()
            )));
        }
        sources.push(source);
    }

    // The local copies may be all that remains of the cluster's store.
    let in_use =
        || RunError::fatal("the cluster already has a store; add `--replace` to delete it".into());
    let saved = recovery::file(config, cluster);
    if !replace
        && recovery::load(&saved)
            .iter()
            .any(|shard| *shard != Checkpoints::default())
    {
        return Err(in_use());
    }
    recovery::save(&saved, &[]).map_err(storage_failure)?;
    delete(&config.store.path).map_err(storage_failure)?;
    let copies = LocalCopies::new(config, cluster, &MetricsScope::default());
    let mut profile = profile(config, cluster, "`cluster import`".into(), fingerprint);
    if replace {
        profile.generation = Checkpoints::default().next_generation();
    }
    let (release, (sender, mut owned)) = (CancellationToken::new(), mpsc::channel(shards));
    let own = |shard| {
        let (sender, release, copies, profile) = (sender.clone(), &release, &copies, &profile);
        async move {
            let _release = release.drop_guard_ref();
            let (log, copy) = (copies.log(shard)?, copies.open(shard).await?);
            let member = member(cluster, log, copy, profile.clone());
            let owner = take_over(member).await?;
            drop(sender.send((shard, owner.store())).await);
            Ok::<_, RunError>(owner.run(release.clone()).await?)
        }
    };
    let copy = release.run_until_cancelled(async {
        let _release = release.drop_guard_ref();
        let mut targets = Vec::new();
        while targets.len() < shards {
            targets.extend(owned.recv().await);
        }
        targets.sort_by_key(|(shard, _)| *shard);
        let targets = Stores::from_iter(targets.into_iter().map(|(_, store)| store));
        if !replace && is_in_use(&targets).await.map_err(storage_failure)? {
            return Err(in_use());
        }
        let members = open_log(config, cluster, LogPart::Members)?;
        set_shard_count(members, shards).await?;
        if shards > 1 {
            // The shards that start first must not rely on the filters of the replaced sessions.
            let filters = open_log(config, cluster, LogPart::Filters)?;
            let purged = async { filters.purge(filters.bounds().await?.end).await };
            purged.await.map_err(weida_cluster::ClusterError::Log)?;
        }
        let rows = replace_rows(&sources, &targets, own_id, progress).await;
        rows.map_err(storage_failure)
    });
    let (released, rows) = tokio::join!(join_all((0..shards).map(own)), copy);
    copies.close().await;
    released.into_iter().collect::<Result<(), _>>()?;
    rows.expect("only a failed owner cancels the import")
}

/// Claims a shard. Fails if its log is unavailable, or is not silent for a lease after it was read.
async fn take_over(member: Member) -> Result<Owner, RunError> {
    let (status, lease) = (Arc::clone(&member.status), member.lease);
    let time_limit = async {
        let mut position = 0;
        loop {
            sleep(lease).await;
            let status = status.get();
            if status.is_caught_up || status.position == position {
                break sleep(lease + lease / 10).await;
            }
            position = status.position;
        }
    };
    tokio::select! {
        owner = member.take_over() => return Ok(owner?),
        () = time_limit => {}
    }
    let status = status.get();
    Err(RunError::fatal(status.problem.unwrap_or_else(|| {
        let owner = status.owner.unwrap_or_default();
        format!("the gateway {owner} is active; stop all gateways of the cluster first")
    })))
}

/// Returns whether a gateway has used the shards, or an import has completed.
async fn is_in_use(shards: &[Arc<dyn Store>]) -> Result<bool, StoreError> {
    let ids = try_join_all(shards.iter().map(|store| store.get(ID_KEY))).await?;
    let mut ids = ids.iter().flatten().peekable();
    Ok(ids.peek().is_some() && ids.all(|id| !id.is_empty()))
}

/// Replaces the rows of `targets`, and returns the number of rows in `sources`. If this is
/// interrupted, [`labels::check`] fails until it has been repeated. The bans of both stay.
async fn replace_rows(
    sources: &[Arc<dyn Store>],
    targets: &[Arc<dyn Store>],
    own_id: GatewayId,
    mut progress: impl FnMut(u64, u64),
) -> Result<u64, StoreError> {
    let label_all = async |id: Bytes| {
        for target in targets {
            labels::write(&**target, id.clone(), targets.len()).await?;
        }
        Ok::<_, StoreError>(())
    };
    label_all(Bytes::new()).await?;
    for target in targets {
        let before = |key| KeyRange {
            start: Bytes::new(),
            end: Some(key),
        };
        clear(&**target, before(BANS_KEY)).await?;
        clear(&**target, before(ID_KEY).after(&BANS_KEY)).await?;
        clear(&**target, KeyRange::all().after(&ID_KEY)).await?;
    }
    let stats = try_join_all(sources.iter().map(|source| source.stats())).await?;
    let (total, mut done) = (stats.iter().map(|stats| stats.entries).sum(), 0);
    for (home, source) in sources.iter().enumerate() {
        let belongs_to = |shard, key: &Bytes| match key.first() {
            _ if *key == ID_KEY || *key == SHARDS_KEY => false,
            _ if shard == home => true,
            table => {
                sources.len() == 1 && table.is_some_and(|table| SHARDED_TABLES.contains(table))
            }
        };
        let mut rest = KeyRange::all();
        loop {
            let mut rows = source.scan(rest.clone(), IMPORT_ROWS).await?;
            if let Some((_, bans)) = rows.iter_mut().find(|(key, _)| *key == BANS_KEY) {
                let current = targets[home].get(BANS_KEY).await?.unwrap_or_default();
                *bans = merge_ban_rows(&current, bans).0.into();
            }
            let Some((last, _)) = rows.last() else { break };
            (rest, done) = (rest.after(last), done + rows.len() as u64);
            let write = async |(shard, target): (usize, &Arc<dyn Store>)| {
                let rows = rows
                    .iter()
                    .filter(|(key, _)| belongs_to(shard, key))
                    .cloned();
                let batch = rows.fold(Batch::new(), |batch, (key, value)| batch.put(key, value));
                match batch.is_empty() {
                    true => Ok(()),
                    false => target.batch(batch.without_size_limit()).await?.await,
                }
            };
            try_join_all(targets.iter().enumerate().map(write)).await?;
            progress(done, total);
        }
    }
    let ids = try_join_all(sources.iter().map(|source| source.get(ID_KEY))).await?;
    let id = ids.into_iter().flatten().next();
    label_all(id.unwrap_or_else(|| own_id.0.to_vec().into())).await?;
    Ok(done)
}

#[cfg(test)]
mod tests {
    use std::ops::Range;
    use std::time::Duration;

    use parking_lot::Mutex;
    use tokio::time::Instant;
    use weida_bridge::cluster::LogError;
    use weida_bridge::{BoxFuture, MemoryStore};

    use super::*;

    const OWN: GatewayId = GatewayId([1; 8]);
    const OTHER: GatewayId = GatewayId([2; 8]);

    async fn store(max_bytes: u64, keys: &[&'static str]) -> Arc<dyn Store> {
        let store = MemoryStore::new(u64::MAX, max_bytes);
        for key in keys {
            let len = if key.ends_with("large") { 2000 } else { 1 };
            let put = store.put((*key).into(), vec![0; len].into());
            put.await.unwrap().await.unwrap();
        }
        Arc::new(store)
    }

    async fn keys(store: &Arc<dyn Store>) -> Vec<Bytes> {
        let rows = store.scan(KeyRange::all(), 100).await.unwrap();
        rows.into_iter().map(|(key, _)| key).collect()
    }

    /// A log that never fails and is never purged.
    #[derive(Debug, Default)]
    struct MemoryLog(Mutex<Vec<Bytes>>);

    impl ReplicatedLog for MemoryLog {
        fn append(&self, sequence: u64, record: Bytes) -> BoxFuture<'_, Result<bool, LogError>> {
            let mut records = self.0.lock();
            let is_next = sequence == records.len() as u64 + 1;
            records.extend(is_next.then_some(record));
            Box::pin(async move { Ok(is_next) })
        }

        fn read(&self, from: u64) -> BoxFuture<'_, Result<Vec<(u64, Bytes)>, LogError>> {
            let records = (1..).zip(self.0.lock().clone());
            Box::pin(async move { Ok(records.skip_while(|(at, _)| *at < from).collect()) })
        }

        fn bounds(&self) -> BoxFuture<'_, Result<Range<u64>, LogError>> {
            Box::pin(async { Ok(1..self.0.lock().len() as u64 + 1) })
        }

        fn purge(&self, _before: u64) -> BoxFuture<'_, Result<(), LogError>> {
            Box::pin(async { Ok(()) })
        }
    }

    #[tokio::test(start_paused = true)]
    async fn import_fails_while_a_gateway_runs_and_waits_for_one_that_was_killed() {
        let cluster: ClusterConfig = toml::from_str("name = 'plant'\nbroker = 'log'").unwrap();
        let log: Arc<dyn ReplicatedLog> = Arc::new(MemoryLog::default());
        let claim = async |name: &str| {
            let profile = Profile {
                name: name.to_owned(),
                ..Profile::default()
            };
            let copy = store(u64::MAX, &[]).await;
            Box::pin(take_over(member(&cluster, Arc::clone(&log), copy, profile))).await
        };
        let (gateway, start) = (claim("first").await.unwrap(), Instant::now());
        let error = tokio::select! {
            ended = gateway.run(CancellationToken::new()) => panic!("{ended:?}"),
            claimed = claim("import") => claimed.err().unwrap(),
        };
        assert!(error.reason.contains("first is active"), "{error:?}");
        assert!(start.elapsed() < Duration::from_secs(60));
        claim("import").await.unwrap();
    }

    #[tokio::test]
    async fn no_shard_starts_on_an_unfinished_import() {
        let targets = [store(u64::MAX, &["!"]).await, store(1000, &["z"]).await];
        let import = async |keys: &[_]| {
            let sources = [store(u64::MAX, keys).await];
            replace_rows(&sources, &targets, OWN, |_, _| {}).await
        };
        import(&["S large"]).await.unwrap_err();
        assert!(!is_in_use(&targets).await.unwrap());
        for target in &targets {
            let error = labels::check(&**target, OTHER, 2).await.unwrap_err();
            assert!(error.reason.contains("cluster import"), "{error:?}");
        }

        assert_eq!(import(&["!bans", "P spooled", "S"]).await.unwrap(), 3);
        assert!(is_in_use(&targets).await.unwrap());
        for target in &targets {
            assert_eq!(labels::check(&**target, OTHER, 2).await.unwrap(), OWN);
        }
        let all = ["!bans", "!id", "!shards", "P spooled", "S"];
        assert_eq!(keys(&targets[0]).await, all);
        assert_eq!(keys(&targets[1]).await, ["!id", "!shards", "S"]);
    }

    #[tokio::test]
    async fn import_keeps_the_bans_of_both_stores() {
        let (sources, targets) = ([store(1000, &[]).await], [store(1000, &[]).await]);
        let ban = async |store: &Arc<dyn Store>, user| {
            let row = format!(r#"[{{"clients":"user:{user}"}}]"#);
            let put = store.put(BANS_KEY, row.into());
            put.await.unwrap().await.unwrap();
        };
        ban(&targets[0], "ann").await;
        for expected in [&["user:ann"][..], &["user:ann", "user:bob"]] {
            let rows = replace_rows(&sources, &targets, OWN, |_, _| {}).await;
            rows.unwrap();
            let row = targets[0].get(BANS_KEY).await.unwrap().unwrap();
            assert_eq!(merge_ban_rows(b"", &row).1, expected);
            ban(&sources[0], "bob").await;
        }
    }

    #[tokio::test]
    async fn backup_of_an_empty_shard_is_not_in_use_and_gets_the_id_of_the_others() {
        let sources = [store(1000, &[]).await, store(1000, &[]).await];
        labels::check(&*sources[1], OTHER, 2).await.unwrap();
        for (source, is_used) in sources.iter().zip([false, true]) {
            assert_eq!(labels::check_backup(&**source, 2).await.unwrap(), is_used);
            assert_eq!(labels::shard_count(&**source).await.unwrap(), 2);
        }
        let targets = [store(1000, &[]).await, store(1000, &[]).await];
        let rows = replace_rows(&sources, &targets, OWN, |_, _| {}).await;
        rows.unwrap();
        assert_eq!(labels::check(&*targets[0], OWN, 2).await.unwrap(), OTHER);
    }

    #[tokio::test]
    async fn backup_of_several_shards_returns_to_the_same_shards() {
        let sources = [store(1000, &["S 0"]).await, store(1000, &["P 1"]).await];
        let targets = [store(1000, &[]).await, store(1000, &[]).await];
        let rows = replace_rows(&sources, &targets, OWN, |_, _| {}).await;
        assert_eq!(rows.unwrap(), 2);
        assert_eq!(keys(&targets[0]).await, ["!id", "!shards", "S 0"]);
        assert_eq!(keys(&targets[1]).await, ["!id", "!shards", "P 1"]);
    }
}
