use std::panic::{AssertUnwindSafe, resume_unwind};

use futures_util::FutureExt as _;
use tempfile::TempDir;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;
use weida_bridge::cluster::testing::MemoryLog;
use weida_bridge::store::KeyRange;
use weida_bridge::{BoxFuture, GatewayId};
use weida_cluster::{
    ClusterError, ClusterStatus, Coordinator, Links, OwnedShard, Profile, ShardStorage,
};

use super::*;
use crate::cluster::shards::tests::{FILE, load_config};

const ID: GatewayId = GatewayId([1; 8]);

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
        let extra = labels::rows(ID, 2).put(BANS_KEY, bans.await?);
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

    async fn keys(&self, shard: usize) -> Vec<Bytes> {
        let rows = self.read(shard).await.scan(KeyRange::all(), 100).await;
        rows.unwrap().into_iter().map(|(key, _)| key).collect()
    }

    /// Starts a gateway, and returns its task and the shards that it takes over.
    fn start_gateway(
        &self,
    ) -> (
        JoinSet<Result<(), ClusterError>>,
        mpsc::Receiver<OwnedShard>,
    ) {
        let site = Arc::new(Site(self.logs.to_vec()));
        let coordinator = Coordinator {
            members_log: Arc::clone(&self.logs[2]),
            storage: Arc::clone(&site) as _,
            links: site,
            notes: watch::channel(serde_json::Value::Null).1,
            profile: Profile {
                name: "first".into(),
                ..Profile::default()
            },
            shards: 2,
            lease: self.cluster.lease,
            log_slack: u64::from(u32::MAX),
            status: watch::Sender::new(ClusterStatus::default()),
        };
        let ((sender, owned), mut task) = (mpsc::channel(2), JoinSet::new());
        task.spawn(coordinator.run(sender, CancellationToken::new()));
        (task, owned)
    }
}

/// A gateway's access to the logs.
#[derive(Debug)]
struct Site(Vec<Arc<dyn ReplicatedLog>>);

impl ShardStorage for Site {
    fn log(&self, shard: usize) -> Result<Arc<dyn ReplicatedLog>, ClusterError> {
        Ok(Arc::clone(&self.0[shard]))
    }

    fn open(&self, _shard: usize) -> BoxFuture<'_, Result<Arc<dyn Store>, ClusterError>> {
        Box::pin(async { Ok(empty_store()) })
    }
}

impl Links for Site {
    fn is_connected(&self, _address: &str) -> bool {
        true
    }

    fn is_closed(&self, _address: &str) -> bool {
        false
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
        (fixture.cluster).replace_logs(&fixture.logs, &current, labels::rows(ID, 2), drop);
    written.await.unwrap();
    let sources = [empty_store(), store(&[("!bans", BACKUP)]).await];
    fixture.import(&sources, drop).await.unwrap();
    for shard in 0..2 {
        let row = bans(&*fixture.read(shard).await).await.unwrap();
        assert_eq!(merge_ban_rows(b"", &row).1, ["user:ann", "user:bob"]);
    }
}

#[tokio::test(start_paused = true)]
async fn import_fails_while_a_gateway_runs_and_waits_for_one_that_was_killed() {
    let (fixture, sources) = (Fixture::new(), [empty_store()]);
    let (mut gateway, mut owned) = fixture.start_gateway();
    let _shard = timeout(fixture.cluster.lease, owned.recv())
        .await
        .unwrap()
        .unwrap();
    let error = fixture.import(&sources, drop).await.unwrap_err();
    assert!(error.reason.contains("first is active"), "{error:?}");
    gateway.shutdown().await;
    let killed_at = Instant::now();
    fixture.import(&sources, drop).await.unwrap();
    assert!(killed_at.elapsed() >= fixture.cluster.lease);
}

#[tokio::test(start_paused = true)]
async fn no_shard_starts_on_an_unfinished_import() {
    let (fixture, ban) = (Fixture::new(), ("!bans", r#"[{"clients": "user:ann"}]"#));
    fixture
        .import(&[store(&[ban, ("Z", "old")]).await], drop)
        .await
        .unwrap();
    let sources = [store(&[("P spooled", "1"), ("S", "1")]).await];
    let crashing = fixture.import(&sources, |_| resume_unwind(Box::new(())));
    AssertUnwindSafe(crashing).catch_unwind().await.unwrap_err();
    let (mut gateway, mut owned) = fixture.start_gateway();
    timeout(3 * fixture.cluster.lease, owned.recv())
        .await
        .unwrap_err();
    gateway.shutdown().await;

    fixture.import(&sources, drop).await.unwrap();
    let all = ["!bans", "!id", "!shards", "P spooled", "S"];
    assert_eq!(fixture.keys(0).await, all);
    assert_eq!(fixture.keys(1).await, ["!bans", "!id", "!shards", "S"]);
    let (_gateway, mut owned) = fixture.start_gateway();
    let shard = timeout(fixture.cluster.lease, owned.recv())
        .await
        .unwrap()
        .unwrap();
    let row = bans(&*shard.store).await.unwrap();
    assert_eq!(merge_ban_rows(b"", &row).1, ["user:ann"]);
}

#[tokio::test(start_paused = true)]
async fn backup_of_several_shards_returns_to_the_same_shards() {
    let fixture = Fixture::new();
    let sources = [store(&[("S 0", "1")]).await, store(&[("P 1", "1")]).await];
    fixture.import(&sources, drop).await.unwrap();
    assert_eq!(fixture.keys(0).await, ["!bans", "!id", "!shards", "S 0"]);
    assert_eq!(fixture.keys(1).await, ["!bans", "!id", "!shards", "P 1"]);
}
