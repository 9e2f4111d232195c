use std::panic::{AssertUnwindSafe, resume_unwind};

use futures_util::FutureExt as _;
use tempfile::TempDir;
use tokio::sync::{oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;
use weida_cluster::{
    ClusterError, ClusterStatus, Coordinator, LocalCopy, Ownership, PortProbe, Profile,
};
use weida_engine::cluster::testing::MemoryLog;
use weida_engine::store::KeyRange;
use weida_engine::{BoxFuture, GatewayId, StoreError};

use super::*;
use crate::cluster::testing;

const ID: GatewayId = GatewayId([1; 8]);

/// A cluster whose logs are in memory.
struct Fixture {
    cluster: Cluster,
    log: Arc<dyn ReplicatedLog>,
    members: Arc<dyn ReplicatedLog>,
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
            cluster: testing::cluster(folder.path()),
            log: Arc::new(MemoryLog::default()),
            members: Arc::new(MemoryLog::default()),
            kept: empty_store(),
            _folder: folder,
        }
    }

    /// Runs the steps of `cluster import --replace`.
    async fn import(
        &self,
        source: &Arc<dyn Store>,
        progress: impl FnMut(u64),
    ) -> Result<(), RunError> {
        let cluster = &self.cluster;
        let log = Arc::clone(&self.log);
        cluster.wait_until_stopped(&*log, true).await?;
        let bans = cluster.collect_bans(&log, &**source, empty_store(), Arc::clone(&self.kept));
        let extra = gateway_id::row(ID).put(BANS_KEY, bans.await?);
        cluster
            .replace_logs(&*self.members, log, Arc::clone(source), extra, progress)
            .await
    }

    async fn read(&self) -> Arc<dyn Store> {
        let log = Arc::clone(&self.log);
        let copy = empty_store();
        read_log(log, Arc::clone(&copy), self.cluster.lease)
            .await
            .unwrap();
        copy
    }

    async fn keys(&self) -> Vec<Bytes> {
        let rows = self.read().await.scan(KeyRange::all(), 100).await;
        rows.unwrap().into_iter().map(|(key, _)| key).collect()
    }

    /// Starts a gateway, and returns its task and the receiver of its ownership.
    fn start_gateway(
        &self,
    ) -> (
        JoinSet<Result<(), ClusterError>>,
        oneshot::Receiver<Ownership>,
    ) {
        let coordinator = Coordinator {
            members_log: Arc::clone(&self.members),
            store_log: Arc::clone(&self.log),
            copy: Arc::new(Site),
            probe: Arc::new(Site),
            notes: watch::channel(serde_json::Value::Null).1,
            profile: Profile {
                name: "first".into(),
                ..Profile::default()
            },
            lease: self.cluster.lease,
            log_slack: u64::from(u32::MAX),
            status: watch::Sender::new(ClusterStatus::default()),
        };
        let (sender, owned) = oneshot::channel();
        let mut task = JoinSet::new();
        task.spawn(coordinator.run(sender, CancellationToken::new()));
        (task, owned)
    }
}

/// A gateway's machine, with a copy in memory and no network.
#[derive(Debug)]
struct Site;

impl LocalCopy for Site {
    fn reset(&self) -> BoxFuture<'_, Result<Arc<dyn Store>, StoreError>> {
        Box::pin(async { Ok(empty_store()) })
    }
}

impl PortProbe for Site {
    fn is_closed(&self, _address: &str) -> bool {
        false
    }
}

#[tokio::test(start_paused = true)]
async fn import_keeps_the_bans_of_both_stores() {
    const CURRENT: &str = r#"[{"clients": "user:removed", "version": 2, "until": 0},
        {"clients": "user:ann", "version": 3}]"#;
    const BACKUP: &str = r#"[{"clients": "user:bob", "version": 1}]"#;
    let fixture = Fixture::new();
    let current = store(&[("!bans", CURRENT)]).await;
    let log = Arc::clone(&fixture.log);
    let id = gateway_id::row(ID);
    fixture
        .cluster
        .replace_logs(&*fixture.members, log, current, id, drop)
        .await
        .unwrap();
    let source = store(&[("!bans", BACKUP)]).await;
    fixture.import(&source, drop).await.unwrap();
    let row = bans(&*fixture.read().await).await.unwrap();
    assert_eq!(merge_ban_rows(b"", &row).1, ["user:ann", "user:bob"]);
}

#[tokio::test(start_paused = true)]
async fn import_fails_while_a_gateway_runs_and_waits_for_one_that_was_killed() {
    let fixture = Fixture::new();
    let source = empty_store();
    let (mut gateway, owned) = fixture.start_gateway();
    let _ownership = timeout(fixture.cluster.lease, owned)
        .await
        .unwrap()
        .unwrap();
    let error = fixture.import(&source, drop).await.unwrap_err();
    assert!(error.reason.contains("first is active"), "{error:?}");
    gateway.shutdown().await;
    let killed_at = Instant::now();
    fixture.import(&source, drop).await.unwrap();
    assert!(killed_at.elapsed() >= fixture.cluster.lease);
}

#[tokio::test(start_paused = true)]
async fn no_gateway_starts_on_an_unfinished_import() {
    let fixture = Fixture::new();
    let ban = ("!bans", r#"[{"clients": "user:ann", "version": 1}]"#);
    fixture
        .import(&store(&[ban, ("Z", "old")]).await, drop)
        .await
        .unwrap();
    let source = store(&[("P spooled", "1"), ("S", "1")]).await;
    let crashing = fixture.import(&source, |_| resume_unwind(Box::new(())));
    AssertUnwindSafe(crashing).catch_unwind().await.unwrap_err();
    let (mut gateway, owned) = fixture.start_gateway();
    timeout(3 * fixture.cluster.lease, owned).await.unwrap_err();
    gateway.shutdown().await;

    fixture.import(&source, drop).await.unwrap();
    let all = ["!bans", "!id", "P spooled", "S"];
    assert_eq!(fixture.keys().await, all);
    let (_gateway, owned) = fixture.start_gateway();
    let ownership = timeout(fixture.cluster.lease, owned)
        .await
        .unwrap()
        .unwrap();
    let row = bans(&*ownership.store).await.unwrap();
    assert_eq!(merge_ban_rows(b"", &row).1, ["user:ann"]);
}
