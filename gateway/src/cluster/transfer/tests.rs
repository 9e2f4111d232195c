use tempfile::TempDir;
use weida_bridge::GatewayId;
use weida_bridge::cluster::testing::MemoryLog;

use super::*;
use crate::cluster::shards::tests::{FILE, load_config};

/// A cluster with two shards, whose logs are in memory.
struct Fixture {
    cluster: Cluster,
    /// The logs of the shards, and then the members log.
    logs: [Arc<dyn ReplicatedLog>; 3],
    /// The store that outlasts an interrupted import.
    kept: Arc<dyn Store>,
    _folder: TempDir,
}

fn empty_store() -> Arc<dyn Store> {
    Arc::new(MemoryStore::new(u64::MAX, u64::MAX))
}

async fn store(rows: &[(&'static str, &'static str)]) -> Arc<dyn Store> {
    let store = empty_store();
    for &(key, value) in rows {
        let put = store.put(key.into(), value.into());
        put.await.unwrap().await.unwrap();
    }
    store
}

impl Fixture {
    fn new() -> Self {
        let folder = tempfile::tempdir().unwrap();
        Self {
            cluster: Cluster::new(load_config(folder.path(), FILE)).unwrap(),
            logs: std::array::from_fn(|_| Arc::new(MemoryLog::default()) as Arc<dyn ReplicatedLog>),
            kept: empty_store(),
            _folder: folder,
        }
    }

    /// Runs the steps of `cluster import --replace`.
    async fn import(
        &self,
        sources: &[Arc<dyn Store>],
        progress: impl FnMut(u64),
    ) -> Result<(), RunError> {
        let (cluster, shards) = (&self.cluster, &self.logs[..2]);
        cluster.wait_until_stopped(shards, true).await?;
        let bans = cluster.collect_bans(shards, sources, empty_store(), Arc::clone(&self.kept));
        let extra = labels::rows(Some(GatewayId([1; 8])), 2).put(BANS_KEY, bans.await?);
        cluster
            .replace_logs(&self.logs, sources, extra, progress)
            .await
    }

    async fn read(&self, shard: usize) -> Arc<dyn Store> {
        let (log, copy) = (Arc::clone(&self.logs[shard]), empty_store());
        read_log(log, Arc::clone(&copy), self.cluster.lease)
            .await
            .unwrap();
        copy
    }
}

#[tokio::test(start_paused = true)]
async fn import_keeps_the_bans_of_both_stores() {
    const OLD: &str = r#"[{"clients": "user:removed", "version": 1}]"#;
    const NEW: &str = r#"[{"clients": "user:removed", "version": 2, "until": 0},
        {"clients": "user:ann", "version": 3}]"#;
    const BACKUP: &str = r#"[{"clients": "user:bob"}]"#;
    let fixture = Fixture::new();
    // On both sides, shard 0 has missed the last changes.
    let current = [
        store(&[("!bans", OLD)]).await,
        store(&[("!bans", NEW)]).await,
    ];
    let written =
        (fixture.cluster).replace_logs(&fixture.logs, &current, labels::rows(None, 2), drop);
    written.await.unwrap();
    let sources = [empty_store(), store(&[("!bans", BACKUP)]).await];
    fixture.import(&sources, drop).await.unwrap();
    for shard in 0..2 {
        let row = bans(&*fixture.read(shard).await).await.unwrap();
        assert_eq!(merge_ban_rows(b"", &row).1, ["user:ann", "user:bob"]);
    }
}
