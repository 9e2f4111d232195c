//! Exchanges messages and topic filters with the other shards of a cluster.
//!
//! Each shard opens one channel to every other:
//!
//! ```text
//! sender --- Hello, Publish, Confirm, Release -------> receiver
//!        <-- Filters, Result, Slow, Stalled, Retry ---
//! ```
//!
//! The sender matches its publishes against the receiver's filters (see `remote`). The
//! receiver queues them for its sessions, and reports each result when the copies are stored. See
//! `docs/decisions/0062-shards.md`.

mod delivery;
mod receiver;
mod sender;
mod shares;
mod wire;

use std::sync::Arc;
use std::time::Duration;

use tokio::task::{JoinError, JoinSet};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tracing::warn;
use weida_bridge::cluster::{Shard, ShardNetwork};

use crate::broker::GroupHandle;
use crate::broker::cluster::Peers;
use crate::broker::router::StoredQueues;
use crate::broker::session::Journal;

/// The name of the service that each shard offers.
const SERVICE: &str = "mqtt/mesh";

/// How long a shard that stops waits for the results of its last messages. The other shards of its
/// gateway may have to reach their next owners first.
const FLUSH_TIMEOUT: Duration = Duration::from_millis(750);

/// How long a shard that starts waits for the filters of the others.
const FILTERS_TIMEOUT: Duration = Duration::from_millis(250);

/// Returns the listener groups of the current configuration, with their names.
type Groups = Box<dyn Fn() -> Vec<(Arc<str>, GroupHandle)> + Send + Sync>;

/// The state that the tasks of a [`Mesh`] share.
struct MeshState {
    shard: Shard,
    /// Identifies the sequence numbers of this mesh. A reload can start another in the same epoch.
    id: u64,
    network: Arc<ShardNetwork>,
    peers: Arc<Peers>,
    journal: Arc<dyn Journal>,
    groups: Groups,
    /// Cancelled when the shard accepts no more messages.
    stop: CancellationToken,
}

/// The tasks that connect one shard to the others. Dropping it aborts them.
pub(crate) struct Mesh {
    state: Arc<MeshState>,
    tasks: JoinSet<()>,
}

impl Mesh {
    /// Starts the tasks. The stored sessions must have been restored, or the other shards would not
    /// forward their messages.
    pub(super) fn start(
        shard: Shard,
        network: &Arc<ShardNetwork>,
        peers: &Arc<Peers>,
        journal: &Arc<dyn Journal>,
        unclaimed: StoredQueues,
        groups: impl Fn() -> Vec<(Arc<str>, GroupHandle)> + Send + Sync + 'static,
    ) -> Self {
        let state = Arc::new(MeshState {
            shard,
            id: rand::random(),
            network: Arc::clone(network),
            peers: Arc::clone(peers),
            journal: Arc::clone(journal),
            groups: Box::new(groups),
            stop: CancellationToken::new(),
        });
        let mut tasks = JoinSet::new();
        let channels = network.listen(shard.index, SERVICE);
        tasks.spawn(receiver::accept(Arc::clone(&state), channels));
        tasks.spawn(shares::balance(Arc::clone(&state), unclaimed));
        for other in peers.others() {
            tasks.spawn(sender::run(Arc::clone(&state), other));
        }
        Self { state, tasks }
    }

    /// Waits briefly for the filters of the other shards. Until they arrive, each of those shards
    /// gives a message to its own members of a shared subscription.
    pub(super) async fn wait_for_filters(&self) {
        wait_until(FILTERS_TIMEOUT, || self.state.peers.knows_all()).await;
    }

    /// Waits until a task panics. This method is cancel safe.
    pub(crate) async fn wait_for_panic(&mut self) -> JoinError {
        loop {
            match self.tasks.join_next().await {
                Some(Err(error)) => return error,
                Some(Ok(())) => {}
                None => std::future::pending().await,
            }
        }
    }

    /// Finishes the messages in flight in both directions, in bounded time.
    pub(crate) async fn close(mut self) {
        let peers = &self.state.peers;
        let is_flushed = || peers.others().all(|shard| peers.link(shard).is_empty());
        if !wait_until(FLUSH_TIMEOUT, is_flushed).await {
            let messages: usize = peers.others().map(|shard| peers.link(shard).close()).sum();
            warn!(
                messages,
                "stopping before other shards have confirmed all messages"
            );
        }
        self.state.stop.cancel();
        while self.tasks.join_next().await.is_some() {}
    }
}

impl Drop for Mesh {
    fn drop(&mut self) {
        let peers = &self.state.peers;
        for shard in peers.others() {
            peers.link(shard).close();
        }
    }
}

impl MeshState {
    /// Makes the routes retry the messages that had no subscriber, or one with a full queue.
    fn notify_routes(&self) {
        for (_, group) in (self.groups)() {
            group.router.waiting_sinks().notify_routes();
        }
    }
}

/// Returns whether `condition` has become true within `limit`.
async fn wait_until(limit: Duration, condition: impl Fn() -> bool) -> bool {
    let polling = async {
        while !condition() {
            sleep(Duration::from_millis(5)).await;
        }
    };
    timeout(limit, polling).await.is_ok()
}
