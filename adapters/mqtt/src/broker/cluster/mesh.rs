//! The tasks that connect a shard to the others of its cluster.
//!
//! Each shard opens one channel to every other:
//!
//! ```text
//! sender --- Ping, Publish -----------------------------------------------> receiver
//!        <-- Pong, FiltersChanged, Result, Reply, Slow, Stalled, Retry ---
//! ```
//!
//! The sender matches its publishes against the receiver's filters (see `remote`), which it reads
//! from the filter log. The receiver queues them for its sessions, and reports each result when the
//! copies are stored. See `docs/decisions/0063-between-shards.md`.

mod comparison;
mod delivery;
mod filter_log;
mod receiver;
mod sender;
mod shares;
mod wire;

use std::future::poll_fn;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::{JoinError, JoinSet};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tracing::warn;
use weida_bridge::cluster::{Shard, ShardNetwork};

use super::remote::TICK;
use super::{LocalShard, Peers};
use crate::broker::GroupHandle;
use crate::broker::router::StoredQueues;
use crate::broker::session::{CommitWaiter, Journal, JournalToken, StoreHealth};

/// The name of the service that each shard offers.
const SERVICE: &str = "mqtt/mesh";

/// How long a shard that stops waits for the results of its last messages. The other shards of its
/// gateway may have to reach their next owners first.
const FLUSH_TIMEOUT: Duration = Duration::from_millis(750);

/// How long a shard that starts waits for the filters and retained messages of all others. It then
/// waits twice as long for those of half of the shards.
const START_TIMEOUT: Duration = Duration::from_millis(250);

/// How often a task that waits for the store checks whether the store is still healthy.
const HEALTH_INTERVAL: Duration = Duration::from_millis(100);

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
    ///
    /// It waits briefly for the other shards, so that wills and new subscribers see their retained
    /// messages. `stop` is the token that closes this shard's connections.
    pub(crate) async fn start(
        local: &LocalShard,
        journal: &Arc<dyn Journal>,
        unclaimed: StoredQueues,
        groups: impl Fn() -> Vec<(Arc<str>, GroupHandle)> + Send + Sync + 'static,
        stop: &CancellationToken,
    ) -> Self {
        let (shard, network, peers) = (local.shard, &local.network, &local.peers);
        peers.stop.get_or_init(|| stop.clone());
        let state = Arc::new(MeshState {
            shard,
            id: rand::random(),
            network: Arc::clone(network),
            peers: Arc::clone(peers),
            journal: Arc::clone(journal),
            groups: Box::new(groups),
            stop: CancellationToken::new(),
        });
        let (mut tasks, mesh) = (JoinSet::new(), || Arc::clone(&state));
        let listen = |service| network.listen(shard.index, service);
        tasks.spawn(receiver::accept(mesh(), listen(SERVICE)));
        let mut this = Self {
            state: mesh(),
            tasks,
        };
        let round = peers.comparisons.request();
        this.spawn(comparison::accept(mesh(), listen(comparison::SERVICE)));
        this.spawn(shares::balance(mesh(), unclaimed));
        this.spawn(tick(Arc::clone(peers)));
        if let Some(logs) = network.filter_logs.get() {
            this.spawn(filter_log::run(mesh(), Arc::clone(&logs[shard.index])));
        }
        for other in peers.others() {
            this.spawn(sender::run(mesh(), other));
            this.spawn(sender::release(mesh(), other));
            this.spawn(comparison::run(mesh(), other));
        }
        let (compared, shards) = (|| peers.comparisons.count(round), network.shards());
        wait_until(START_TIMEOUT, || peers.knows_all() && compared() == shards).await;
        wait_until(2 * START_TIMEOUT, || compared() > shards / 2).await;
        this
    }

    /// Runs `task` until the mesh stops.
    fn spawn(&mut self, task: impl Future<Output = ()> + Send + 'static) {
        let task = self.state.stop.clone().run_until_cancelled_owned(task);
        self.tasks.spawn(async { task.await.unwrap_or_default() });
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
        let unflushed = || peers.others().map(|shard| peers.link(shard).unflushed());
        if !wait_until(FLUSH_TIMEOUT, || unflushed().all(|count| count == 0)).await {
            let messages: usize = unflushed().sum();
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
    /// Waits for `commit`, unless the store is full or failing.
    async fn wait_for_store(&self, commit: JournalToken) {
        let mut store = CommitWaiter::new(&self.journal);
        while commit != JournalToken::COMMITTED && self.journal.health() == StoreHealth::Healthy {
            let committed = poll_fn(|cx| store.poll(commit, cx));
            if timeout(HEALTH_INTERVAL, committed).await.is_ok() {
                return;
            }
        }
    }

    /// Makes the routes retry the messages that had no subscriber, or one with a full queue.
    fn notify_routes(&self) {
        for (_, group) in (self.groups)() {
            group.router.waiting_sinks().notify_routes();
        }
    }
}

async fn tick(peers: Arc<Peers>) {
    loop {
        sleep(TICK).await;
        peers.others().for_each(|shard| peers.link(shard).tick());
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
