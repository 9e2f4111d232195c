//! Starts and drains the topologies of the shards that this gateway owns.
//!
//! ```text
//! owned --> starting --> running --(hand over, or shutdown)--> draining --> released
//! ```
//!
//! Each start and each drain is a task of its own.

use std::collections::BTreeMap;
use std::future::pending;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use tokio::sync::mpsc;
use tokio::task::{JoinError, JoinSet};
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;
use tokio_util::task::{AbortOnDropHandle, TaskTracker};
use tracing::{Instrument as _, Span, error_span, info, warn};
use weida_bridge::BoxFuture;
use weida_bridge::adapter::Process;
use weida_bridge::cluster::{ClusterContext, PRIMARY_SHARD, Shard, ShardNetwork};
use weida_cluster::OwnedShard;

use super::{admin, labels};
use crate::admin::AccessControl;
use crate::config::{Config, HANDOVER_TIMEOUT, Placement};
use crate::process::resources::{Resources, TopologyParts, warn_unused_sockets};
use crate::process::shards::{Placer, RunningShard, ShardEvent, Shards};
use crate::process::sockets::Sockets;
use crate::process::watch::CounterWatch;
use crate::process::{RunError, fatal, identity, storage_failure};
use crate::storage;
use crate::topology::Topology;
use crate::topology::drain::DrainReport;

/// The parts of the process that a shard needs to start.
#[derive(Debug)]
pub(super) struct ShardContext {
    pub(super) resources: Arc<Resources>,
    /// `None` unless the cluster has several shards.
    pub(super) network: Option<Arc<ShardNetwork>>,
    pub(super) access: Arc<AccessControl>,
    pub(super) sockets: Sockets,
}

/// The shards of this gateway.
#[derive(Debug)]
pub(super) struct OwnedShards {
    context: Arc<ShardContext>,
    starting: JoinSet<Result<LocalShard, RunError>>,
    running: BTreeMap<usize, LocalShard>,
    draining: JoinSet<DrainReport>,
    /// The drains of all shards except shard 0. It is closed, so a wait ends whenever it is empty.
    other_drains: TaskTracker,
    owned: mpsc::Receiver<OwnedShard>,
    leave: CancellationToken,
}

/// A running shard with its ownership.
#[derive(Debug)]
struct LocalShard {
    running: RunningShard,
    /// Serves the admin API until the shard has drained.
    admin: Option<AbortOnDropHandle<io::Result<()>>>,
    /// Last, so that the log is released after the topology has been dropped.
    ownership: OwnedShard,
}

impl OwnedShards {
    pub(super) fn new(
        context: ShardContext,
        owned: mpsc::Receiver<OwnedShard>,
        leave: CancellationToken,
    ) -> Self {
        let other_drains = TaskTracker::new();
        other_drains.close();
        Self {
            context: Arc::new(context),
            starting: JoinSet::new(),
            running: BTreeMap::new(),
            draining: JoinSet::new(),
            other_drains,
            owned,
            leave,
        }
    }

    async fn next_event(&mut self, config: &Arc<Config>, is_reloading: bool) -> ShardEvent {
        tokio::select! {
            biased;
            interrupted = interruption(&mut self.running, is_reloading) => match interrupted {
                Ok(index) => {
                    let timeout = config.gateway.drain_timeout.get().min(HANDOVER_TIMEOUT);
                    self.drain(index, Instant::now(), timeout);
                }
                Err(panic) => return ShardEvent::Panicked(panic),
            },
            Some(started) = self.starting.join_next() => return match started {
                Ok(Ok(shard)) => {
                    self.running.insert(shard.ownership.index, shard);
                    ShardEvent::Started
                }
                Ok(Err(error)) => ShardEvent::FailedToStart(error),
                Err(panic) => ShardEvent::Panicked(panic),
            },
            Some(drained) = self.draining.join_next() => {
                if let Err(panic) = drained {
                    return ShardEvent::Panicked(panic);
                }
            }
            Some(owned) = self.owned.recv(), if !is_reloading => {
                let (context, config) = (Arc::clone(&self.context), Arc::clone(config));
                let span = self.span(owned.index);
                let start = async move { context.start(&config, owned).await };
                self.starting.spawn(Box::pin(start).instrument(span));
            }
        }
        ShardEvent::Progress
    }

    /// Drains a shard within `timeout`, and releases it. The drain begins when the coordinator asks
    /// for the shard, but no later than `latest`.
    fn drain(&mut self, index: usize, latest: Instant, mut timeout: Duration) {
        let Some(shard) = self.running.remove(&index) else {
            return;
        };
        let resources = Arc::clone(&self.context.resources);
        let has_several = self.context.network.is_some();
        let others = self.other_drains.clone();
        let token = (index != PRIMARY_SHARD).then(|| others.token());
        let drain = async move {
            let abort = &resources.abort;
            let asked = timeout_at(latest, shard.ownership.hand_over.cancelled());
            abort.run_until_cancelled(asked).await;
            if token.is_none() {
                // The other shards publish wills as they stop, which routes on shard 0 must accept.
                let start = Instant::now();
                let drained = timeout_at(start + timeout / 3, others.wait());
                abort.run_until_cancelled(drained).await;
                timeout = timeout.saturating_sub(start.elapsed());
            }
            let shutdown = shard.running.topology.into_shutdown();
            let report = shutdown.run(timeout, abort).await;
            resources.state.remove_shard(index);
            drop(shard.admin);
            drop(shard.ownership);
            drop(token);
            let (lost, tasks_aborted, took) = (report.lost, report.tasks_aborted, report.took);
            if has_several && !report.is_complete() {
                warn!(
                    code = "CLU024",
                    lost,
                    tasks_aborted,
                    ?took,
                    "shard drain timed out"
                );
            } else if has_several {
                info!(code = "CLU023", ?took, "shard drained");
            }
            report
        };
        self.draining.spawn(drain.instrument(self.span(index)));
    }

    fn span(&self, index: usize) -> Span {
        match self.context.network {
            Some(_) => error_span!("shard", shard = index),
            None => Span::none(),
        }
    }

    /// Leaves the cluster, and drains all shards by `deadline`. One of several shards takes at most
    /// [`HANDOVER_TIMEOUT`], unless an operator has chosen the deadline (`is_explicit`).
    async fn leave_cluster(&mut self, deadline: Instant, is_explicit: bool) -> DrainReport {
        self.leave.cancel();
        self.owned.close();
        while self.owned.try_recv().is_ok() {}
        self.starting.abort_all();
        while let Some(started) = self.starting.join_next().await {
            if let Ok(Ok(shard)) = started {
                self.running.insert(shard.ownership.index, shard);
            }
        }
        let mut timeout = deadline.saturating_duration_since(Instant::now());
        if self.context.network.is_some() && !is_explicit {
            timeout = timeout.min(HANDOVER_TIMEOUT);
        }
        // Shard 0 is last, because it waits only for the drains that have been spawned.
        while let Some(index) = self.running.keys().next_back().copied() {
            self.drain(index, deadline - timeout, timeout);
        }
        let mut total = DrainReport::default();
        while let Some(report) = self.draining.join_next().await {
            total.add(report.unwrap_or_else(|_panic| DrainReport {
                tasks_aborted: 1,
                ..DrainReport::default()
            }));
        }
        total
    }
}

impl Shards for OwnedShards {
    fn running(&self) -> Vec<&RunningShard> {
        Vec::from_iter(self.running.values().map(|shard| &shard.running))
    }

    fn running_mut(&mut self) -> Vec<&mut RunningShard> {
        Vec::from_iter(self.running.values_mut().map(|shard| &mut shard.running))
    }

    fn placer(&self, shard: Option<usize>) -> Placer {
        let placement = shard.map_or(Placement::Front, Placement::Shard);
        Box::new(move |config| config.placed(placement))
    }

    fn is_starting(&self) -> bool {
        !self.starting.is_empty()
    }

    fn next<'a>(
        &'a mut self,
        config: &'a Arc<Config>,
        is_reloading: bool,
    ) -> BoxFuture<'a, ShardEvent> {
        Box::pin(self.next_event(config, is_reloading))
    }

    fn leave(&mut self, deadline: Instant, is_explicit: bool) -> BoxFuture<'_, DrainReport> {
        Box::pin(self.leave_cluster(deadline, is_explicit))
    }
}

/// Returns the shared state of a shard's components, or without `shard` that of the front end's.
/// `network` is `None` if the cluster has one shard.
pub(super) fn shard_process(network: Option<Arc<ShardNetwork>>, shard: Option<Shard>) -> Process {
    let process = Process {
        cluster: (network.clone()).map(|network| ClusterContext { network, shard }),
        ..Process::default()
    };
    if let Some((network, shard)) = network.zip(shard) {}
    process
}

/// Waits until a task of a shard panics, or returns a shard that must be handed over.
async fn interruption(
    running: &mut BTreeMap<usize, LocalShard>,
    is_reloading: bool,
) -> Result<usize, JoinError> {
    let mut waits = FuturesUnordered::new();
    for (index, shard) in running {
        waits.push(async move {
            tokio::select! {
                () = shard.ownership.hand_over.cancelled(), if !is_reloading => Ok(*index),
                panic = shard.running.topology.wait_for_panic() => Err(panic),
            }
        });
    }
    match waits.next().await {
        Some(interrupted) => interrupted,
        None => pending().await,
    }
}

impl ShardContext {
    /// Starts the front end, if the cluster has several shards.
    pub(super) async fn start_front(
        &self,
        config: &Arc<Config>,
    ) -> Result<Option<Topology>, RunError> {
        let (Some(network), resources) = (self.network.clone(), &self.resources) else {
            return Ok(None);
        };
        let names = self.sockets.0.keys().cloned();
        warn_unused_sockets(names.filter(|name| config.instance(name).is_none()));
        let parts = TopologyParts {
            config: config.placed(Placement::Front),
            state: Arc::clone(&resources.state),
            gateway_id: resources.gateway_id,
            storage: None,
            process: shard_process(Some(network), None),
            sockets: self.sockets.try_clone().map_err(fatal)?,
            tolerates_failures: false,
        };
        let topology = resources.start_topology(parts).await?;
        resources.state.configure(config);
        Ok(Some(topology))
    }

    async fn start(
        &self,
        config: &Arc<Config>,
        ownership: OwnedShard,
    ) -> Result<LocalShard, RunError> {
        let (resources, network) = (&self.resources, self.network.as_ref());
        let (process, index, store) = (&resources.state, ownership.index, &ownership.store);
        let cluster = config.cluster.as_ref().expect("a shard has a cluster");
        let is_alone = network.is_none();
        let initial_id = match is_alone {
            true => resources.gateway_id,
            false => labels::derive_id(&cluster.name, process.fingerprint()),
        };
        let gateway_id = labels::check(&**store, initial_id, cluster.shards.get()).await?;
        if is_alone && gateway_id != initial_id {
            // The gateway needs this ID if it leaves the cluster with its copy.
            let saved = identity::save_gateway_id(&config.gateway.data_dir, gateway_id);
            saved.map_err(storage_failure)?;
        }
        let storage = storage::load(config, Arc::clone(store), resources.failed.clone()).await;
        let state = process.new_shard(index);
        let added = process.add_shard(Arc::clone(&state), Arc::clone(store));
        added.await.map_err(storage_failure)?;
        let epoch = ownership.epoch;
        let is_startup = is_alone || process.uptime() < cluster.lease.get();
        let parts = TopologyParts {
            config: config.placed(Placement::Shard(index)),
            state: Arc::clone(&state),
            gateway_id,
            storage: Some(storage.map_err(storage_failure)?),
            process: shard_process(network.cloned(), Some(Shard { index, epoch })),
            // The service manager keeps its sockets bound, so a shard that returns needs them again.
            sockets: match index {
                PRIMARY_SHARD => self.sockets.try_clone().map_err(fatal)?,
                _ => Sockets::default(),
            },
            tolerates_failures: !is_startup,
        };
        let topology = resources.start_topology(parts).await?;
        let (shard, access) = (Arc::clone(&state), Arc::clone(&self.access));
        let admin = network.map(|network| admin::serve(index, network, shard, access));
        if is_alone {
            warn_unused_sockets(topology.unused_sockets());
        }
        let running = RunningShard {
            index,
            topology,
            state,
            counters: CounterWatch::default(),
            started_at: is_startup.then(Instant::now),
        };
        Ok(LocalShard {
            running,
            admin,
            ownership,
        })
    }
}

#[cfg(all(test, feature = "demo"))]
pub(super) mod tests;
