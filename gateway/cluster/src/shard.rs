//! The task that follows one shard, and owns it after a takeover.

use std::convert::Infallible;
use std::fmt::Debug;
use std::future::pending;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tokio::sync::{Notify, mpsc};
use tokio::time::{sleep, timeout};
use tokio_util::sync::{CancellationToken, DropGuard};
use tracing::info;
use weida_bridge::cluster::ReplicatedLog;
use weida_bridge::{BoxFuture, Store};

use crate::members_log::{Role, ShardReport};
use crate::roster::SharedRoster;
use crate::{ClusterError, Member, PAUSE, Profile, StatusCell};

/// The longest pause between two reads of an idle log whose owner is responsive.
const MAX_IDLE_PAUSE: Duration = Duration::from_millis(500);

/// How long a gateway that leaves waits for the outcome of a claim.
const CLAIM_TIMEOUT: Duration = Duration::from_secs(2);

/// The source of the shards' logs and local copies.
pub trait ShardStorage: Send + Sync + Debug {
    /// Opens the shard's log and an empty local copy. An earlier copy of that shard may still be
    /// closing.
    fn open(&self, shard: usize) -> BoxFuture<'_, Result<OpenShard, ClusterError>>;
}

/// The log of a shard, and its local copy.
pub type OpenShard = (Arc<dyn ReplicatedLog>, Arc<dyn Store>);

/// A shard that this gateway has taken over.
#[derive(Debug)]
pub struct OwnedShard {
    /// The shard's number.
    pub index: usize,
    /// The position of the claim in the shard's log. Each owner has a higher one than the last.
    pub epoch: u64,
    /// The replicated store.
    pub store: Arc<dyn Store>,
    /// Is cancelled when the gateway should drain the shard, and then drop `release`.
    pub hand_over: CancellationToken,
    /// Commits the queued writes and releases the log when it is dropped.
    pub release: DropGuard,
}

/// The state that a shard's task shares with the coordinator.
#[derive(Debug, Default)]
pub(crate) struct LocalShard {
    status: Arc<StatusCell>,
    epoch: OnceLock<u64>,
    /// Makes a follower read the log now.
    pub(crate) poll: Notify,
    /// Ends a follower, unless its claim succeeds.
    pub(crate) stop: CancellationToken,
    pub(crate) hand_over: CancellationToken,
}

impl LocalShard {
    pub(crate) fn is_owner(&self) -> bool {
        self.epoch.get().is_some()
    }

    /// Returns what to announce about the shard.
    pub(crate) fn report(&self, index: usize) -> Option<ShardReport> {
        let status = self.status.get();
        let role = match self.epoch.get() {
            Some(&epoch) => Role::Owner {
                epoch,
                is_releasing: self.hand_over.is_cancelled(),
            },
            None if self.stop.is_cancelled() => return None,
            None => Role::Follower {
                is_caught_up: status.is_caught_up && status.problem.is_none(),
            },
        };
        Some(ShardReport {
            index,
            role,
            position: status.position,
            lag: status.lag,
            problem: status.problem,
        })
    }

    /// Completes when the follower should end. Abandoning a claim would leave the shard without an
    /// owner for a whole lease.
    async fn stopped(&self, leave: &CancellationToken) {
        self.stop.cancelled().await;
        let mut waited = Duration::ZERO;
        while self.status.get().claim.is_some() && waited < CLAIM_TIMEOUT {
            sleep(PAUSE).await;
            waited += PAUSE * u32::from(leave.is_cancelled());
        }
    }
}

/// The inputs of a shard's task.
pub(crate) struct ShardTask {
    pub(crate) index: usize,
    pub(crate) local: Arc<LocalShard>,
    pub(crate) storage: Arc<dyn ShardStorage>,
    pub(crate) profile: Profile,
    pub(crate) lease: Duration,
    pub(crate) log_slack: u64,
    pub(crate) membership: Arc<SharedRoster>,
    pub(crate) owned: mpsc::Sender<OwnedShard>,
    pub(crate) leave: CancellationToken,
}

impl ShardTask {
    /// Runs until the follower is stopped, or the shard is released.
    pub(crate) async fn run(self) -> Result<(), ClusterError> {
        let (index, local) = (self.index, &*self.local);
        let (log, copy) = self.storage.open(index).await?;
        let member = Member {
            log,
            copy,
            profile: self.profile,
            lease: self.lease,
            log_slack: self.log_slack,
            status: Arc::clone(&local.status),
        };
        // This must stay well below the time that a compaction waits for followers.
        let pause = (self.lease / 40).clamp(PAUSE, MAX_IDLE_PAUSE);
        let idle = || timeout(pause, local.poll.notified());
        let has_ended = |id| self.membership.roster.lock().has_ended(id);
        let owner = tokio::select! {
            biased;
            () = local.stopped(&self.leave) => return Ok(()),
            owner = member.follow(idle, has_ended) => match owner {
                Ok(owner) => owner,
                // The shard was lost before it served anything, so the others can keep running.
                Err(ClusterError::Overtaken | ClusterError::LeaseExpired(_)) => return Ok(()),
                Err(error) => return Err(error),
            },
        };
        let epoch = *(local.epoch).get_or_init(|| local.status.get().claim.unwrap_or_default());
        self.membership.changed.notify_one();
        let release = CancellationToken::new();
        let shard = OwnedShard {
            index,
            epoch,
            store: owner.store(),
            hand_over: local.hand_over.clone(),
            release: release.clone().drop_guard(),
        };
        // A shard that is not delivered is dropped, which releases it.
        let deliver = async {
            if let Some(Ok(permit)) = self.leave.run_until_cancelled(self.owned.reserve()).await {
                info!(code = "CLU002", shard = index, epoch, "taking over");
                permit.send(shard);
            } else {
                drop(shard);
            }
            pending::<Infallible>().await
        };
        tokio::select! {
            biased;
            result = owner.run(release) => result,
            never = deliver => match never {},
        }
    }
}
