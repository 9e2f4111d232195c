use std::path::Path;

use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};
use weida_bridge::MemoryStore;
use weida_bridge::metrics::MetricsScope;
use weida_cluster::{Checkpoint, Checkpoints, ClusterStatus, ShardStorage as _};

use super::*;
use crate::cluster::Cluster;
use crate::cluster::copies::LocalCopies;
use crate::config::{ConfigInput, load};
use crate::process::create_resources;

pub(in crate::cluster) const FILE: &str = include_str!("../../../tests/running/shards.toml");

async fn eventually(what: &str, condition: impl Fn() -> bool) {
    let wait = async {
        while !condition() {
            sleep(Duration::from_millis(10)).await;
        }
    };
    timeout(Duration::from_secs(20), wait).await.expect(what);
}

pub(in crate::cluster) fn load_config(folder: &Path, text: &str) -> Arc<Config> {
    let (file, data) = (folder.join("gateway.toml"), folder.join("data"));
    std::fs::write(&file, format!("gateway.data_dir = {data:?}\n{text}"))
        .expect("the folder is writable");
    std::fs::create_dir(&data).expect("the folder is new");
    let input = ConfigInput {
        file,
        environment: Vec::new(),
        allow_overcommit: true,
        adapters: crate::registry::adapters(),
    };
    let loaded = load(&input).unwrap_or_else(|errors| panic!("{}", errors.to_text(false)));
    Arc::new(loaded.0)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn occupied_port_fails_only_a_shard_that_starts_with_the_gateway() {
    let occupant = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    let address = occupant.local_addr().unwrap();
    // The last listener runs on shard 0.
    let (before, after) = FILE.rsplit_once("127.0.0.1:0").unwrap();
    let folder = tempfile::tempdir().unwrap();
    let config = load_config(folder.path(), &format!("{before}{address}{after}"));
    let resources = create_resources(&config, MetricsScope::default(), CancellationToken::new());
    let (resources, placed) = (resources.unwrap(), config.placed(Placement::Shard(0)));
    let start = async |tolerates_failures| {
        let store = Arc::new(MemoryStore::new(u64::MAX, u64::MAX));
        let storage = storage::load(&config, store, resources.failed.clone()).await;
        let parts = TopologyParts {
            config: Arc::clone(&placed),
            state: resources.state.new_shard(0),
            gateway_id: resources.gateway_id,
            storage: Some(storage.unwrap()),
            process: shard_process(
                Some(ShardNetwork::new(2)),
                Some(Shard { index: 0, epoch: 1 }),
            ),
            sockets: Sockets::default(),
            tolerates_failures,
        };
        Box::pin(resources.start_topology(parts)).await
    };
    start(false).await.unwrap_err();
    let mut topology = start(true).await.unwrap();
    assert!(topology.planner().has_failed_components());

    drop(occupant);
    let (planner, placed) = (topology.planner(), Arc::clone(&placed));
    let prepared = spawn_blocking(move || planner.prepare(&placed)).await;
    let prepared = prepared.unwrap().unwrap();
    assert!(prepared.starts_components());
    topology.commit(prepared).await;
    assert!(!topology.planner().has_failed_components() && !resources.failed.is_cancelled());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shard_that_is_handed_over_leaves_nothing_behind() {
    let folder = tempfile::tempdir().unwrap();
    let (config, metrics) = (load_config(folder.path(), FILE), MetricsScope::default());
    let resources = create_resources(&config, metrics.clone(), CancellationToken::new());
    let (resources, network) = (Arc::new(resources.unwrap()), ShardNetwork::new(2));
    let (_status, observed) = watch::channel(ClusterStatus {
        checkpoints: vec![Checkpoints::default(); 2],
        ..ClusterStatus::default()
    });
    let process = Arc::clone(&resources.state);
    process.join_cluster("plant", "gateway", observed.clone(), Arc::clone(&network));
    let cluster = Cluster::new(Arc::clone(&config)).unwrap();
    let copies = LocalCopies::new(&cluster, &metrics, observed);
    let ((sender, owned), leave) = (mpsc::channel(2), CancellationToken::new());
    let context = ShardContext {
        resources,
        network: Some(network),
        access: AccessControl::new(&config.admin, None),
        sockets: Sockets::default(),
    };
    let _front = context.start_front(&config).await.unwrap();
    let mut shards = OwnedShards::new(context, owned, leave);
    let has_route_series = || {
        let mut text = String::new();
        process.refresh_metrics();
        metrics.encode(&mut text).unwrap();
        text.contains("to-cloud")
    };

    for epoch in 1..=3 {
        let (hand_over, mut stores, mut released) = (CancellationToken::new(), vec![], vec![]);
        for index in 0..2 {
            let (store, release) = (copies.open(index).await.unwrap(), CancellationToken::new());
            stores.push(Arc::downgrade(&store));
            released.push(release.clone());
            let shard = OwnedShard {
                index,
                epoch,
                store,
                hand_over: hand_over.clone(),
                release: release.drop_guard(),
            };
            sender.send(shard).await.unwrap();
        }
        while shards.running.len() < 2 {
            let event = shards.next(&config, false).await;
            let is_expected = matches!(event, ShardEvent::Progress | ShardEvent::Started);
            assert!(is_expected, "{event:?}");
        }
        let states = Vec::from_iter(process.shards().iter().map(Arc::downgrade));
        assert!(states.len() == 2 && has_route_series());

        hand_over.cancel();
        let during_reload = timeout(Duration::from_millis(10), shards.next(&config, true));
        during_reload.await.unwrap_err();
        while !(shards.running.is_empty() && shards.draining.is_empty()) {
            shards.next(&config, false).await;
        }
        assert!(released.iter().all(CancellationToken::is_cancelled));
        eventually("the stores have no users", || {
            stores.iter().all(|store| store.strong_count() <= 1)
        })
        .await;
        eventually("the states are dropped", || {
            states.iter().all(|state| state.strong_count() == 0)
        })
        .await;
        eventually("the series are gone", || !has_route_series()).await;
    }

    let is_empty = || crate::config::shard_folders(&config.store.path).is_empty();
    assert!(!is_empty());
    tokio::select! {
        never = copies.maintain() => match never {},
        () = eventually("the copies are deleted", is_empty) => {}
    }
}

#[tokio::test]
async fn copy_of_a_replaced_log_stays_until_it_has_been_moved() {
    let folder = tempfile::tempdir().unwrap();
    let cluster = Cluster::new(load_config(folder.path(), FILE)).unwrap();
    let has_copy = Checkpoints {
        copy: Some(Checkpoint::default()),
        ..Checkpoints::default()
    };
    let (status, observed) = watch::channel(ClusterStatus {
        checkpoints: vec![has_copy; 2],
        ..ClusterStatus::default()
    });
    let start = || LocalCopies::new(&cluster, &MetricsScope::default(), observed.clone());
    let (copies, copy) = (start(), cluster.copy(1).path);
    drop(copies.open(1).await.unwrap());
    copies.close(0..2).await.unwrap();

    let replaced = cluster.config.store.path.with_added_extension("replaced");
    std::fs::write(&replaced, "This file is in the way.").unwrap();
    status.send_modify(|status| {
        let checkpoints = &mut status.checkpoints[1];
        (checkpoints.known.generation, checkpoints.copy) = (1, None);
    });
    // Neither a second attempt nor a restart deletes it, and the other shard is not affected.
    for _ in 0..2 {
        copies.open(1).await.unwrap_err();
        copies.close(0..1).await.unwrap();
        start().open(1).await.unwrap_err();
        assert!(copy.is_dir());
    }
    std::fs::remove_file(&replaced).unwrap();
    start().close(0..2).await.unwrap();
    assert!(replaced.join("shard-1").is_dir() && !copy.exists());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shard_serves_the_admin_api_until_it_has_drained() {
    let folder = tempfile::tempdir().unwrap();
    let config = load_config(folder.path(), FILE);
    let resources = create_resources(&config, MetricsScope::default(), CancellationToken::new());
    let (resources, network) = (Arc::new(resources.unwrap()), ShardNetwork::new(2));
    let (_status, observed) = watch::channel(ClusterStatus::default());
    (resources.state).join_cluster("plant", "gateway", observed, Arc::clone(&network));
    let context = ShardContext {
        resources,
        network: Some(Arc::clone(&network)),
        access: AccessControl::new(&config.admin, None),
        sockets: Sockets::default(),
    };
    let _front = context.start_front(&config).await.unwrap();
    let ((sender, owned), hand_over) = (mpsc::channel(1), CancellationToken::new());
    let mut shards = OwnedShards::new(context, owned, CancellationToken::new());
    let shard = OwnedShard {
        index: 1,
        epoch: 1,
        store: Arc::new(MemoryStore::new(u64::MAX, u64::MAX)),
        hand_over: hand_over.clone(),
        release: CancellationToken::new().drop_guard(),
    };
    sender.send(shard).await.unwrap();
    while shards.running.is_empty() {
        let event = shards.next(&config, false).await;
        assert!(!matches!(event, ShardEvent::FailedToStart(_)), "{event:?}");
    }

    let is_served = || network.service(1, "admin").is_some();
    shards.drain(
        1,
        Instant::now() + Duration::from_secs(60),
        HANDOVER_TIMEOUT,
    );
    sleep(Duration::from_millis(100)).await;
    assert!(is_served());
    hand_over.cancel();
    eventually("the service has ended", || !is_served()).await;
}
