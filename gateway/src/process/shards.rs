//! The interface through which the event loop runs the shards of a cluster.

use std::fmt;
use std::future::pending;
use std::sync::Arc;

use tokio::task::JoinError;
use tokio::time::Instant;
use weida_bridge::BoxFuture;

use super::RunError;
use super::watch::CounterWatch;
use crate::config::Config;
use crate::monitor::GatewayState;
use crate::topology::Topology;
use crate::topology::drain::DrainReport;

/// Returns the part of a configuration that one topology runs.
pub(crate) type Placer = Box<dyn Fn(&Arc<Config>) -> Arc<Config> + Send>;

/// A shard whose routes and components run.
#[derive(Debug)]
pub(crate) struct RunningShard {
    pub(crate) index: usize,
    pub(crate) topology: Topology,
    pub(crate) state: Arc<GatewayState>,
    pub(crate) counters: CounterWatch,
    /// The start from which `strict_start` counts. `None` for a shard that has moved to a running
    /// gateway, which must not stop because of it.
    pub(crate) started_at: Option<Instant>,
}

/// A change of the shards.
#[derive(Debug)]
#[cfg_attr(
    not(feature = "cluster"),
    expect(dead_code, reason = "only a cluster has shards")
)]
pub(crate) enum ShardEvent {
    /// A shard has begun to start or to drain, or has been released.
    Progress,
    Started,
    FailedToStart(RunError),
    Panicked(JoinError),
}

/// The shards that a gateway owns. The defaults describe a gateway without a cluster.
pub(crate) trait Shards: Send + Sync + fmt::Debug {
    /// Returns the running shards, by index.
    fn running(&self) -> Vec<&RunningShard> {
        Vec::new()
    }

    /// Returns the running shards, by index.
    fn running_mut(&mut self) -> Vec<&mut RunningShard> {
        Vec::new()
    }

    /// Returns the placer of a shard, or for `None` that of the gateway's own topology.
    fn placer(&self, _shard: Option<usize>) -> Placer {
        Box::new(Arc::clone)
    }

    /// Returns whether a shard is starting, with a configuration that a reload would not reach.
    fn is_starting(&self) -> bool {
        false
    }

    /// Waits for the next change. While `is_reloading`, no shard begins to start or to drain.
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    fn next<'a>(
        &'a mut self,
        _config: &'a Arc<Config>,
        _is_reloading: bool,
    ) -> BoxFuture<'a, ShardEvent> {
        Box::pin(pending())
    }

    /// Leaves the cluster, and drains all shards by `deadline`. One of several shards takes less
    /// time, unless an operator has chosen the deadline (`is_explicit`).
    fn leave(&mut self, _deadline: Instant, _is_explicit: bool) -> BoxFuture<'_, DrainReport> {
        Box::pin(async { DrainReport::default() })
    }
}

/// The [`Shards`] of a gateway without a cluster.
#[derive(Debug)]
pub(super) struct NoShards;

impl Shards for NoShards {}
