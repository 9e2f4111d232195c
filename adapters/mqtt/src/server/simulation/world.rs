//! The gateways of the simulation, and the network, stores and log that connect them.

use std::collections::BTreeSet;
use std::fmt;
use std::io;
use std::ops::Range;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use rand::rngs::StdRng;
use rand::{Rng as _, SeedableRng as _};
use tokio::io::{
    AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, DuplexStream, ReadBuf, duplex,
};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use weida_bridge::adapter::Process;
use weida_bridge::cluster::testing::MemoryLog;
use weida_bridge::cluster::{
    Channel, ClusterContext, LogError, ReplicatedLog, Shard, ShardDialer, ShardNetwork, shard_of,
};
use weida_bridge::config::Count;
use weida_bridge::store::{Batch, KeyRange, StoreStats, Write};
use weida_bridge::{
    BoxFuture, CommitToken, ComponentContext, MemoryRouteTable, MemoryStore, Store, StoreError,
};

use crate::broker::auth::ClientAddr;
use crate::broker::io::{Accepted, Stream, spawn_connection};
use crate::broker::store::keys::Table;
use crate::config::{AclFilter, AuthMethod, Config, Listener, ParsedAclRule, SessionExpiry};
use crate::server::MqttServer;

/// The number of shards, and of gateways.
pub(super) const SHARDS: usize = 3;

/// How long a channel between two gateways survives without traffic.
const IDLE_TIMEOUT: Duration = Duration::from_secs(3);
/// The interval at which a blocked operation checks whether it can continue.
const POLL: Duration = Duration::from_millis(20);

/// A defect that the simulation must find. Each disables one mechanism from the outside.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Planted {
    /// The messages for another shard are not stored.
    MessagesAreNotSetAside,
    /// The sequence numbers of the links are not stored.
    ReceiverForgetsItsPosition,
    /// No comparison of retained messages takes place.
    RetainedAreNotCompared,
    /// A reader that cannot reach the filter log renews its lease anyway.
    ReaderTrustsOldFilters,
    /// The loss of a front end looks like a client that closes its connection.
    WillIgnoresTheSilence,
    /// The birth messages are not stored.
    BirthsAreForgotten,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fault {
    Kill,
    /// All I/O of a gateway stops for less than the lease.
    Pause,
    /// Its shards are taken over, and its last requests take effect afterwards.
    LongPause,
    /// It reaches its clients and the logs, but no other gateway.
    Partition,
    /// Like `Partition`, and it cannot use the filter log either.
    Lag,
    /// It hands one shard over.
    Move,
    FullStore,
    /// It is killed while its store is full.
    KillWhenFull,
    LogOutage,
    LogLoss,
}

pub(super) const FAULTS: [Fault; 13] = {
    use Fault::*;
    [
        Kill,
        Kill,
        Kill,
        Pause,
        LongPause,
        Partition,
        Lag,
        Move,
        Move,
        FullStore,
        KillWhenFull,
        LogOutage,
        LogLoss,
    ]
};

#[derive(Debug)]
pub(super) struct World {
    planted: Option<Planted>,
    started: Instant,
    state: Mutex<State>,
    rng: Mutex<StdRng>,
    pub(super) log: MemoryLog,
    /// Channels and requests in transit. They end with the runtime.
    transit: TaskTracker,
    disks: [MemoryStore; SHARDS],
}

#[derive(Debug, Default)]
pub(super) struct State {
    pub(super) is_cluster: bool,
    /// The gateway of each shard.
    pub(super) owners: [usize; SHARDS],
    /// The current process of each gateway.
    processes: [Option<Arc<Node>>; SHARDS],
    /// The current fault, with its gateway.
    pub(super) fault: Option<(Fault, usize)>,
    /// The number of times that a fault has started or ended, for each gateway.
    disturbances: [u64; SHARDS],
    /// The number of clients that have not finished their scripts.
    pub(super) unfinished: usize,
    pub(super) is_ending: bool,
    /// A full store confirms a subscription that a crash then undoes, also on a single gateway.
    pub(super) defers_subscriptions: bool,
    /// The names of the acknowledged steps.
    pub(super) done: BTreeSet<String>,
    /// The client, topic and payload of each delivery.
    pub(super) received: Vec<(String, String, String)>,
    /// Those of `received` that a shard with a full store has made before it was killed.
    pub(super) unrecorded: Vec<(String, String, String)>,
    pub(super) violations: Vec<String>,
    /// The faults, and all that the clients have seen, each with its time.
    pub(super) trace: Vec<String>,
}

/// One run of a gateway.
#[derive(Debug)]
struct Node {
    gateway: usize,
    network: Arc<ShardNetwork>,
    clients: mpsc::Sender<Channel>,
    is_paused: AtomicBool,
    /// Whether other gateways may own its shards.
    is_fenced: AtomicBool,
    dead: CancellationToken,
}

/// The access of one process to the network, to the filter log, and to the store of `shard`.
#[derive(Debug)]
struct Port {
    world: Arc<World>,
    node: Arc<Node>,
    shard: usize,
    last_bounds: Mutex<Option<Range<u64>>>,
}

/// One end of a channel. Reading fails if the channel has broken.
#[derive(Debug)]
struct Wire(DuplexStream, Arc<AtomicBool>);

pub(super) struct Cluster {
    world: Arc<World>,
    /// The task of each gateway's front end.
    fronts: [JoinSet<()>; SHARDS],
    shards: [(JoinSet<()>, CancellationToken); SHARDS],
    epoch: u64,
}

impl World {
    pub(super) fn new(seed: u64, planted: Option<Planted>) -> Arc<Self> {
        Arc::new(Self {
            planted,
            started: Instant::now(),
            state: Mutex::default(),
            rng: Mutex::new(StdRng::seed_from_u64(seed)),
            log: MemoryLog::default(),
            transit: TaskTracker::new(),
            disks: std::array::from_fn(|_| MemoryStore::new(u64::MAX, u64::MAX)),
        })
    }

    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    pub(super) fn trace(&self, event: fmt::Arguments<'_>) {
        let line = format!("{:?} {event}", self.started.elapsed());
        self.state().trace.push(line);
    }

    pub(super) fn random(&self, below: usize) -> usize {
        self.rng.lock().random_range(0..below)
    }

    pub(super) fn random_time(&self, millis: Range<u64>) -> Duration {
        Duration::from_millis(self.rng.lock().random_range(millis))
    }

    fn node(&self, gateway: usize) -> Option<Arc<Node>> {
        self.state().processes[gateway].clone()
    }

    /// Cuts a gateway off for good, without a takeover of its shard.
    pub(super) fn kill(&self, gateway: usize) {
        self.node(gateway).unwrap().dead.cancel();
    }

    fn has(&self, faults: &[Fault], gateway: usize) -> bool {
        let fault = self.state().fault;
        fault.is_some_and(|(fault, victim)| {
            faults.contains(&fault) && (victim == gateway || fault == Fault::LogOutage)
        })
    }

    /// Identifies the time since the last fault that may delay the clients of `gateway` on its own
    /// `shard`. Returns `None` during such a fault.
    pub(super) fn calm_period(&self, gateway: usize, shard: usize) -> Option<u64> {
        use Fault::*;
        let is_calm = !self.has(
            &[
                Kill,
                Pause,
                LongPause,
                Lag,
                Move,
                FullStore,
                KillWhenFull,
                LogOutage,
            ],
            gateway,
        );
        let state = self.state();
        (is_calm && state.owners[shard] == gateway).then_some(state.disturbances[gateway])
    }

    /// Opens a client's connection.
    pub(super) fn connect(self: &Arc<Self>, gateway: usize) -> Option<Channel> {
        let node = self.node(if self.state().is_cluster { gateway } else { 0 })?;
        let (ours, theirs) = self.wire(&node, &node, POLL);
        node.clients.try_send(theirs).ok().map(|()| ours)
    }

    fn is_cut(&self, from: &Node, to: &Node) -> bool {
        let is_stopped =
            |node: &Node| node.dead.is_cancelled() || node.is_paused.load(Ordering::Relaxed);
        let is_apart = |node: &Node| self.has(&[Fault::Partition, Fault::Lag], node.gateway);
        is_stopped(from)
            || is_stopped(to)
            || (from.gateway != to.gateway && (is_apart(from) || is_apart(to)))
    }

    /// Creates a channel with latency, which breaks after it has been cut for `patience`.
    fn wire(
        self: &Arc<Self>,
        from: &Arc<Node>,
        to: &Arc<Node>,
        patience: Duration,
    ) -> (Channel, Channel) {
        let ((ours, near), (theirs, far)) = (duplex(1 << 20), duplex(1 << 20));
        let (world, from, to) = (Arc::clone(self), Arc::clone(from), Arc::clone(to));
        let broken = Arc::<AtomicBool>::default();
        let ends = [ours, theirs].map(|end| Box::new(Wire(end, Arc::clone(&broken))) as Channel);
        self.transit.spawn(async move {
            let (near, far) = (tokio::io::split(near), tokio::io::split(far));
            let pump = async |mut reader: tokio::io::ReadHalf<_>,
                              mut writer: tokio::io::WriteHalf<_>| {
                loop {
                    let mut bytes = Vec::with_capacity(1 << 16);
                    let read = reader.read_buf(&mut bytes).await.unwrap_or(0);
                    sleep(world.random_time(1..12)).await;
                    while world.is_cut(&from, &to) {
                        sleep(POLL).await;
                    }
                    if read == 0 || writer.write_all(&bytes).await.is_err() {
                        return drop(writer.shutdown().await);
                    }
                }
            };
            let watch = async {
                let mut heard_at = Instant::now();
                while heard_at.elapsed() <= patience {
                    sleep(10 * POLL).await;
                    // A client only notices that its gateway is gone.
                    let is_client = from.gateway == to.gateway && !to.dead.is_cancelled();
                    if is_client || !world.is_cut(&from, &to) {
                        heard_at = Instant::now();
                    }
                }
                broken.store(
                    world.planted != Some(Planted::WillIgnoresTheSilence),
                    Ordering::Relaxed,
                );
            };
            tokio::select! {
                biased;
                () = watch => {}
                _ = async { tokio::join!(pump(near.0, far.1), pump(far.0, near.1)) } => {}
            }
        });
        ends.into()
    }
}

impl AsyncRead for Wire {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buf.remaining();
        ready!(Pin::new(&mut self.0).poll_read(cx, buf))?;
        Poll::Ready(
            match buf.remaining() == before && self.1.load(Ordering::Relaxed) {
                true => Err(io::ErrorKind::TimedOut.into()),
                false => Ok(()),
            },
        )
    }
}

impl AsyncWrite for Wire {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(cx)
    }
}

impl Port {
    fn new(world: &Arc<World>, node: &Arc<Node>, shard: usize) -> Arc<Self> {
        Arc::new(Self {
            world: Arc::clone(world),
            node: Arc::clone(node),
            shard,
            last_bounds: Mutex::default(),
        })
    }

    /// Waits for one way of a request.
    async fn travel(&self) {
        sleep(self.world.random_time(1..6)).await;
        while self.node.is_paused.load(Ordering::Relaxed) {
            sleep(POLL).await;
        }
    }

    /// Returns the part of the log that a reader with the planted defect sees while it is cut off.
    fn planted_bounds(&self) -> Option<Range<u64>> {
        let is_planted = self.world.planted == Some(Planted::ReaderTrustsOldFilters);
        self.last_bounds.lock().clone().filter(|_| is_planted)
    }

    async fn reach_log(&self) -> Result<&MemoryLog, LogError> {
        self.travel().await;
        match self
            .world
            .has(&[Fault::Lag, Fault::LogOutage], self.node.gateway)
        {
            true => Err(LogError::Unavailable("no leader".into())),
            false => Ok(&self.world.log),
        }
    }
}

impl ShardDialer for Port {
    fn dial<'a>(&'a self, shard: usize, service: &'a str) -> BoxFuture<'a, Option<Channel>> {
        Box::pin(async move {
            self.travel().await;
            let (world, owner) = (&self.world, self.world.state().owners[shard]);
            let to = world
                .node(owner)
                .filter(|to| !world.is_cut(&self.node, to))?;
            let queue = to.network.service(shard, service)?;
            let (ours, theirs) = world.wire(&self.node, &to, IDLE_TIMEOUT);
            queue.try_send(theirs).ok().map(|()| ours)
        })
    }
}

impl ReplicatedLog for Port {
    fn append(&self, sequence: u64, record: Bytes) -> BoxFuture<'_, Result<bool, LogError>> {
        // The request outlives its sender, and one that has failed can take effect much later.
        let port = Self::new(&self.world, &self.node, self.shard);
        let (sender, result) = tokio::sync::oneshot::channel();
        self.world.transit.spawn(async move {
            if let Err(error) = port.reach_log().await {
                drop(sender.send(Err(error)));
                if port.world.random(20) == 0 {
                    sleep(port.world.random_time(0..10_000)).await;
                    drop(port.world.log.append(sequence, record).await);
                }
                return;
            }
            let appended = port.world.log.append(sequence, record).await;
            port.travel().await;
            drop(sender.send(appended));
        });
        Box::pin(async { result.await.unwrap() })
    }

    fn read(&self, from: u64) -> BoxFuture<'_, Result<Vec<(u64, Bytes)>, LogError>> {
        Box::pin(async move {
            let mut records = match self.reach_log().await {
                Ok(log) => log.read(from).await?,
                Err(error) => {
                    let end = self.planted_bounds().ok_or(error)?.end;
                    let mut records = self.world.log.read(from).await?;
                    records.retain(|(position, _)| *position < end);
                    records
                }
            };
            // The server may lag.
            records.truncate(records.len().saturating_sub(self.world.random(4) / 3));
            self.travel().await;
            Ok(records)
        })
    }

    fn bounds(&self) -> BoxFuture<'_, Result<Range<u64>, LogError>> {
        Box::pin(async move {
            let bounds = match self.reach_log().await {
                Ok(log) => log.bounds().await?,
                Err(error) => self.planted_bounds().ok_or(error)?,
            };
            *self.last_bounds.lock() = Some(bounds.clone());
            self.travel().await;
            Ok(bounds)
        })
    }

    fn purge(&self, before: u64) -> BoxFuture<'_, Result<(), LogError>> {
        Box::pin(async move { self.reach_log().await?.purge(before).await })
    }
}

impl Store for Port {
    fn get(&self, key: Bytes) -> BoxFuture<'_, Result<Option<Bytes>, StoreError>> {
        self.world.disks[self.shard].get(key)
    }

    fn scan(
        &self,
        range: KeyRange,
        limit: usize,
    ) -> BoxFuture<'_, Result<Vec<(Bytes, Bytes)>, StoreError>> {
        self.world.disks[self.shard].scan(range, limit)
    }

    fn batch(&self, batch: Batch) -> BoxFuture<'_, Result<CommitToken, StoreError>> {
        Box::pin(async move {
            self.travel().await;
            if self.is_fenced() {
                return Err(StoreError::Io(io::ErrorKind::NotConnected.into()));
            }
            let is_put = |write: &Write| matches!(write, Write::Put(..));
            if self.world.has(&[Fault::FullStore], self.node.gateway)
                && batch.writes().iter().any(is_put)
            {
                return Err(StoreError::DiskFull {
                    free_bytes: 0,
                    min_free_bytes: 0,
                });
            }
            let lost = match self.world.planted {
                Some(Planted::MessagesAreNotSetAside) => Table::Forward as u8,
                Some(Planted::ReceiverForgetsItsPosition) => Table::Link as u8,
                Some(Planted::BirthsAreForgotten) => Table::Birth as u8,
                _ => 0,
            };
            let mut kept = Batch::new();
            for write in batch.writes() {
                if !matches!(write, Write::Put(key, _) if key[0] == lost) {
                    kept.push(write.clone());
                }
            }
            let token = self.world.disks[self.shard].batch(kept).await;
            self.travel().await;
            token
        })
    }

    fn stats(&self) -> BoxFuture<'_, Result<StoreStats, StoreError>> {
        self.world.disks[self.shard].stats()
    }

    fn is_fenced(&self) -> bool {
        self.node.is_fenced.load(Ordering::Relaxed)
    }
}

async fn server(process: Process, stop: CancellationToken) -> (MqttServer, BoxFuture<'static, ()>) {
    let mut listener = Listener::new(
        "mqtt",
        "127.0.0.1:0".parse().unwrap(),
        AuthMethod::Anonymous,
    );
    listener.options.session_expiry_max = Some(SessionExpiry::After(Duration::from_secs(3600)));
    listener.options.anonymous_sessions = true;
    listener.options.mqtt.queue_messages = Count::new(10_000);
    let all = vec![AclFilter::parse("#").unwrap()];
    let config = Config {
        listeners: vec![listener],
        acl: vec![ParsedAclRule {
            principals: vec!["anonymous".parse().unwrap()],
            publish: all.clone(),
            subscribe: all,
            ..ParsedAclRule::default()
        }],
        drain_timeout: Duration::from_millis(1500),
        stores_all_wills: true,
        ..Config::default()
    };
    let cx = ComponentContext {
        process: Arc::new(process),
        ..ComponentContext::new(Arc::new(MemoryRouteTable::new()))
    };
    let (server, task) = MqttServer::new(&config, &cx).await.unwrap();
    (
        server,
        Box::pin(async { _ = task.run(stop).await.unwrap() }),
    )
}

impl Cluster {
    /// Starts three gateways with one shard each, or a single gateway.
    pub(super) async fn start(world: &Arc<World>, is_cluster: bool) -> Self {
        world.state().is_cluster = is_cluster;
        let mut cluster = Self {
            world: Arc::clone(world),
            fronts: Default::default(),
            shards: Default::default(),
            epoch: 0,
        };
        for index in (0..SHARDS).filter(|index| is_cluster || *index == 0) {
            cluster.start_gateway(index).await;
            if is_cluster {
                cluster.start_shard(index, index).await;
            }
        }
        cluster
    }

    /// Panics if a server has.
    pub(super) fn check(&mut self) {
        let shards = self.shards.iter_mut().map(|(tasks, _)| tasks);
        for ended in shards
            .chain(&mut self.fronts)
            .filter_map(JoinSet::try_join_next)
        {
            ended.unwrap();
        }
    }

    async fn start_gateway(&mut self, gateway: usize) {
        let (world, (clients, mut accepted)) = (&self.world, mpsc::channel(64));
        let node = Arc::new(Node {
            gateway,
            network: ShardNetwork::new(SHARDS),
            clients,
            is_paused: AtomicBool::new(false),
            is_fenced: AtomicBool::new(false),
            dead: CancellationToken::new(),
        });
        let (network, port) = (Arc::clone(&node.network), |shard| {
            Port::new(world, &node, shard)
        });
        network.set_dialer(port(0));
        let logs = (0..SHARDS).map(|shard| port(shard) as _).collect();
        network.filter_logs.get_or_init(|| logs);
        let mut process = Process::default();
        let is_cluster = world.state().is_cluster;
        match is_cluster {
            true => {
                process.cluster = Some(ClusterContext {
                    network,
                    shard: None,
                })
            }
            false => process.store = Some(port(0)),
        }
        world.state().processes[gateway] = Some(node);
        let stop = CancellationToken::new();
        let (server, task) = server(process, stop.clone()).await;
        self.fronts[gateway].spawn(task);
        self.fronts[gateway].spawn(async move {
            let (mut connections, mut address) = (JoinSet::new(), 0x0a00_0000_u32);
            while let Some(channel) = accepted.recv().await {
                address += 1;
                let remote = ClientAddr::Net((std::net::Ipv4Addr::from(address), 1).into());
                let client = Accepted::Client(Stream::Relayed(channel), remote);
                let context = server.0.current_contexts().remove(0);
                spawn_connection(&mut connections, context, client, &stop, IDLE_TIMEOUT);
            }
        });
    }

    async fn start_shard(&mut self, index: usize, gateway: usize) {
        let (world, stop) = (&self.world, CancellationToken::new());
        let node = world.node(gateway).unwrap();
        self.epoch += 1;
        world.trace(format_args!("shard {index} starts on gateway {gateway}"));
        let process = Process {
            store: Some(Port::new(world, &node, index)),
            cluster: Some(ClusterContext {
                network: Arc::clone(&node.network),
                shard: Some(Shard {
                    index,
                    epoch: self.epoch,
                }),
            }),
            ..Process::default()
        };
        let (server, task) = server(process, stop.clone()).await;
        let mut tasks = JoinSet::new();
        tasks.spawn(async { (task.await, server).0 });
        if world.planted == Some(Planted::RetainedAreNotCompared) {
            tasks.spawn(async move {
                sleep(Duration::from_millis(1)).await;
                let _unanswered = node.network.listen(index, "mqtt/retained");
                std::future::pending::<()>().await;
            });
        }
        self.shards[index] = (tasks, stop);
        world.state().owners[index] = gateway;
    }

    /// Kills a gateway that has only its own shard, and starts both again.
    pub(super) async fn restart(&mut self, gateway: usize) {
        let node = self.world.node(gateway).unwrap();
        node.is_fenced.store(true, Ordering::Relaxed);
        node.dead.cancel();
        (self.fronts[gateway], self.shards[gateway]) = Default::default();
        self.start_gateway(gateway).await;
        self.start_shard(gateway, gateway).await;
    }

    fn set_fault(&self, fault: Option<(Fault, usize)>) {
        let state = &mut *self.world.state();
        let (changed, victim) = fault.or(state.fault).unwrap();
        for (gateway, count) in state.disturbances.iter_mut().enumerate() {
            let concerns = gateway == victim || changed == Fault::LogOutage;
            *count += u64::from(concerns && !matches!(changed, Fault::Partition | Fault::LogLoss));
        }
        state.fault = fault;
    }

    /// Injects the `chosen` or a random fault into the gateway of a random shard, and repairs it.
    pub(super) async fn inject_fault(&mut self, chosen: Option<Fault>) -> (Fault, usize) {
        self.check();
        let world = Arc::clone(&self.world);
        let (fault, shard) = (FAULTS[world.random(FAULTS.len())], world.random(SHARDS));
        // The fault that reveals a planted defect is the only one, which saves time.
        let fault = match world.planted {
            Some(Planted::ReaderTrustsOldFilters) => Fault::Lag,
            Some(_) => Fault::Kill,
            None => chosen.unwrap_or(fault),
        };
        let owners = world.state().owners;
        let (gateway, duration) = (owners[shard], world.random_time(500..7000));
        let (node, next) = (
            world.node(gateway).unwrap(),
            (gateway + 1 + world.random(2)) % SHARDS,
        );
        world.trace(format_args!("{fault:?} of gateway {gateway}"));
        self.set_fault(Some((fault, gateway)));
        match fault {
            Fault::Partition | Fault::Lag | Fault::FullStore | Fault::LogOutage => {
                sleep(duration).await
            }
            Fault::LogLoss => world.log.wipe(),
            Fault::Pause => {
                node.is_paused.store(true, Ordering::Relaxed);
                sleep(duration / 3).await;
                node.is_paused.store(false, Ordering::Relaxed);
            }
            Fault::Move => {
                self.shards[shard].1.cancel();
                self.shards[shard].0.join_next().await.unwrap().unwrap();
                sleep(duration / 10).await;
                self.start_shard(shard, next).await;
            }
            Fault::Kill | Fault::KillWhenFull | Fault::LongPause => {
                let is_cut_off_first = match world.planted {
                    Some(planted) => planted == Planted::RetainedAreNotCompared,
                    None => world.random(2) == 0,
                };
                let before = world.state().received.len();
                if fault == Fault::KillWhenFull {
                    world.state().defers_subscriptions = true;
                    sleep(25 * POLL).await;
                    world.state().fault = Some((Fault::FullStore, gateway));
                    sleep(duration / 3).await;
                    world.state().fault = Some((fault, gateway));
                } else if is_cut_off_first {
                    // It then dies with acknowledged changes that no other gateway has.
                    world.state().fault = Some((Fault::Partition, gateway));
                    sleep(Duration::from_secs(2)).await;
                    world.state().fault = Some((fault, gateway));
                }
                let owned = Vec::from_iter((0..SHARDS).filter(|shard| owners[*shard] == gateway));
                let mut tasks = Vec::from_iter(
                    owned
                        .iter()
                        .map(|at| std::mem::take(&mut self.shards[*at].0)),
                );
                tasks.push(std::mem::take(&mut self.fronts[gateway]));
                node.is_paused.store(true, Ordering::Relaxed);
                node.is_fenced.store(true, Ordering::Relaxed);
                world.trace(format_args!("gateway {gateway} stops"));
                world.state().processes[gateway] = None;
                if fault != Fault::LongPause {
                    node.dead.cancel();
                    tasks.clear();
                }
                sleep(duration).await;
                if fault == Fault::KillWhenFull {
                    // Like a single gateway, a shard serves its own subscribers although it cannot
                    // record that. Those of other shards must not see a difference.
                    let state = &mut *world.state();
                    let is_own = |id: &str| owned.contains(&shard_of(id.as_bytes(), SHARDS));
                    let unrecorded = state.received[before..].iter().filter(|it| is_own(&it.0));
                    state.unrecorded.extend(unrecorded.cloned());
                    state.defers_subscriptions = false;
                }
                for shard in owned {
                    self.start_shard(shard, next).await;
                }
                sleep(duration / 4).await;
                node.is_paused.store(false, Ordering::Relaxed);
                sleep(10 * POLL).await;
                node.dead.cancel();
                drop(tasks);
                self.start_gateway(gateway).await;
            }
        }
        // The servers need a moment to notice the repair.
        let repaired = self.world.state().fault.take();
        sleep(25 * POLL).await;
        if fault == Fault::FullStore {
            // The next fault is a separate one only when the store has been tried again.
            sleep(Duration::from_secs(2)).await;
        }
        self.world.state().fault = repaired;
        self.set_fault(None);
        (fault, gateway)
    }
}
