//! A cluster of shards and front ends on one in-process network.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use weida_bridge::cluster::testing::MemoryLog;
use weida_bridge::cluster::{
    ClusterContext, LogError, ReplicatedLog, Shard, ShardNetwork, shard_of,
};
use weida_bridge::{BoxFuture, MemoryRouteTable, RouteTable, Store};
use weida_mqtt::config::Config;

use super::{Client, ConnectOptions, Disk, TestServer, context};

/// Running shards and front ends. Each has its own users, bans and metrics.
pub(crate) struct TestCluster {
    pub(crate) network: Arc<ShardNetwork>,
    /// The configuration of the shards and front ends that start from now on.
    pub(crate) config: Config,
    pub(crate) disks: Vec<Disk>,
    pub(crate) filter_log: Arc<MemoryLog>,
    /// The first front end.
    pub(crate) front: TestServer,
    shards: Vec<Option<TestServer>>,
    log_connections: Vec<Arc<LogConnection>>,
    epoch: u64,
}

/// One shard's connection to the filter log. Once the flag is set, its reads hang.
#[derive(Debug)]
struct LogConnection(Arc<MemoryLog>, AtomicBool);

impl ReplicatedLog for LogConnection {
    fn append(&self, sequence: u64, record: Bytes) -> BoxFuture<'_, Result<bool, LogError>> {
        self.0.append(sequence, record)
    }

    fn read(&self, from: u64) -> BoxFuture<'_, Result<Vec<(u64, Bytes)>, LogError>> {
        match self.1.load(Ordering::SeqCst) {
            true => Box::pin(std::future::pending()),
            false => self.0.read(from),
        }
    }

    fn bounds(&self) -> BoxFuture<'_, Result<Range<u64>, LogError>> {
        self.0.bounds()
    }

    fn purge(&self, before: u64) -> BoxFuture<'_, Result<(), LogError>> {
        self.0.purge(before)
    }
}

impl TestCluster {
    /// Starts `shards` shards without routes, and one front end.
    pub(crate) async fn start(config: Config, shards: usize) -> Self {
        let mut cluster = Self::without_owners(config, shards).await;
        for index in 0..shards {
            cluster.start_shard(index).await;
        }
        cluster
    }

    /// Starts only the front end.
    pub(crate) async fn without_owners(config: Config, shards: usize) -> Self {
        let (network, log) = (ShardNetwork::new(shards), Arc::new(MemoryLog::default()));
        let connect = |_| Arc::new(LogConnection(Arc::clone(&log), AtomicBool::new(false)));
        let log_connections = Vec::from_iter((0..shards).map(connect));
        let logs = log_connections.iter().map(|log| Arc::clone(log) as _);
        network.filter_logs.get_or_init(|| logs.collect());
        Self {
            front: start_front_end(&config, &network, Arc::new(MemoryRouteTable::new())).await,
            network,
            filter_log: log,
            config,
            disks: (0..shards).map(|_| Disk::new()).collect(),
            shards: (0..shards).map(|_| None).collect(),
            log_connections,
            epoch: 0,
        }
    }

    /// Starts another front end.
    pub(crate) async fn add_front(&self) -> TestServer {
        self.add_front_with(Arc::new(MemoryRouteTable::new())).await
    }

    /// Like `add_front`. `routes` receives the rejections.
    pub(crate) async fn add_front_with(&self, routes: Arc<dyn RouteTable>) -> TestServer {
        start_front_end(&self.config, &self.network, routes).await
    }

    /// Starts a shard on its disk, with a higher epoch.
    pub(crate) async fn start_shard(&mut self, index: usize) {
        let (config, routes) = (self.config.clone(), MemoryRouteTable::new());
        self.start_shard_with(index, &config, routes).await;
    }

    /// Like `start_shard`, with the shard's own configuration and routes.
    pub(crate) async fn start_shard_with(
        &mut self,
        index: usize,
        config: &Config,
        routes: MemoryRouteTable,
    ) {
        self.epoch += 1;
        let store = self.disks[index].open();
        let mut cx = context(Arc::new(routes), Some(Arc::clone(&store) as Arc<dyn Store>));
        Arc::get_mut(&mut cx.process).unwrap().cluster = Some(ClusterContext {
            network: Arc::clone(&self.network),
            shard: Some(Shard {
                index,
                epoch: self.epoch,
            }),
        });
        self.shards[index] = Some(TestServer::serve(config, &cx, Some(store)).await);
    }

    /// Gives the shards that start from now on a higher generation, as `cluster recover` does.
    pub(crate) const fn next_generation(&mut self) {
        self.epoch += 1 << 32;
    }

    /// Starts the epochs again, as a new log does.
    pub(crate) const fn reset_epochs(&mut self) {
        self.epoch = 0;
    }

    /// Drains a shard, as for a handover.
    pub(crate) async fn stop_shard(&mut self, index: usize) {
        self.shards[index].take().unwrap().stop().await;
    }

    /// Simulates a crash of a shard.
    pub(crate) async fn kill_shard(&mut self, index: usize) {
        self.shards[index].take().unwrap().kill().await;
    }

    /// Ends the lease of a shard, which keeps running as if it had just resumed from a pause.
    pub(crate) fn fence_shard(&self, index: usize) {
        self.shard(index).store.as_ref().unwrap().fence();
    }

    /// Stops a shard from reading the filter log. It still reaches the other shards.
    pub(crate) fn stall_filter_reads(&self, index: usize) {
        self.log_connections[index].1.store(true, Ordering::SeqCst);
    }

    /// Returns a running shard.
    pub(crate) fn shard(&self, index: usize) -> &TestServer {
        self.shards[index].as_ref().unwrap()
    }

    /// Returns a client ID that starts with `name` and belongs to shard `index`.
    pub(crate) fn id_on(&self, index: usize, name: &str) -> String {
        let mut ids = (0..).map(|number| format!("{name}-{number}"));
        ids.find(|id| shard_of(id.as_bytes(), self.shards.len()) == index)
            .unwrap()
    }

    /// Connects through the first front end, and asserts that the shard accepts.
    pub(crate) async fn connect(&self, options: ConnectOptions) -> Client {
        Client::connect(self.front.addr, options).await
    }

    /// Connects an MQTT 5 client with a clean session on shard `index`.
    pub(crate) async fn client_on(&self, index: usize, name: &str) -> Client {
        self.front.client(&self.id_on(index, name)).await
    }
}

async fn start_front_end(
    config: &Config,
    network: &Arc<ShardNetwork>,
    routes: Arc<dyn RouteTable>,
) -> TestServer {
    let mut cx = context(routes, None);
    Arc::get_mut(&mut cx.process).unwrap().cluster = Some(ClusterContext {
        network: Arc::clone(network),
        shard: None,
    });
    let config = Config {
        ingress: Vec::new(),
        egress: Vec::new(),
        ..config.clone()
    };
    TestServer::serve(&config, &cx, None).await
}
