//! The task that follows one shard, and owns it after a takeover.

use std::convert::Infallible;
use std::fmt::Debug;
use std::future::pending;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tokio::sync::{Notify, mpsc};
use tokio::time::{sleep, timeout};
use tokio_util::sync::{CancellationToken, DropGuard};
use tracing::{error, info};
use weida_bridge::cluster::{LogError, ReplicatedLog};
use weida_bridge::{BoxFuture, Store};

use crate::members_log::{Role, ShardReport};
use crate::roster::{Roster, SharedRoster};
use crate::{Checkpoint, ClusterError, Member, PAUSE, Profile, StatusCell};

/// The longest pause between two reads of an idle log whose owner is responsive.
const MAX_IDLE_PAUSE: Duration = Duration::from_millis(500);

/// How long a gateway that leaves waits for the outcome of a claim.
const CLAIM_TIMEOUT: Duration = Duration::from_secs(2);

/// The pause between two checks of a log that has lost changes.
const RECHECK_PAUSE: Duration = Duration::from_secs(1);

/// The source of the shards' logs and local copies.
pub trait ShardStorage: Send + Sync + Debug {
    /// Returns the shard's log.
    ///
    /// # Errors
    /// Fails if the log's settings are invalid.
    fn log(&self, shard: usize) -> Result<Arc<dyn ReplicatedLog>, ClusterError>;

    /// Moves the shard's closed copy to a place where it is not deleted, because an operator has
    /// replaced the log, possibly with less than the copy has.
    fn set_aside(&self, shard: usize) -> BoxFuture<'_, Result<(), ClusterError>>;

    /// Replaces the shard's local copy with an empty one. The earlier copy may still be closing.
    fn open(&self, shard: usize) -> BoxFuture<'_, Result<Arc<dyn Store>, ClusterError>>;
}

/// A shard that this gateway has taken over.
#[derive(Debug)]
pub struct OwnedShard {
    /// The shard's number.
    pub index: usize,
    /// A number that is higher for each new owner: the position of its claim in the shard's log,
    /// plus 2³² times the log's [generation](Profile::generation).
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

    /// Copies the checkpoint of the local copy to the roster.
    pub(crate) fn record_checkpoint(&self, index: usize, roster: &mut Roster) {
        let status = self.status.get();
        roster.advance(index, status.checkpoint);
        if let Some(is_complete) = status.is_complete {
            roster.checkpoints[index].copy = is_complete.then_some(status.checkpoint);
        }
    }

    /// Returns what to announce about the shard.
    pub(crate) fn report(&self, index: usize) -> Option<ShardReport> {
        let status = self.status.get();
        let role = match self.epoch.get() {
            Some(&epoch) => Role::Owner {
                epoch,
                is_releasing: self.hand_over.is_cancelled(),
            },
            None if self.stop.is_cancelled() && !status.is_lost => return None,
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
            is_lost: status.is_lost,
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
    /// Waits until the log has all changes that this gateway knows of.
    async fn verify(&self, log: &dyn ReplicatedLog) -> Result<(), ClusterError> {
        let (shard, status, roster) = (self.index, &self.local.status, &self.membership.roster);
        let mut failures = 0_u64;
        loop {
            let checkpoints = roster.lock().checkpoints[shard];
            let verified = checkpoints.verify(log).await;
            status.report(verified.as_ref().err().map(ToString::to_string));
            match verified {
                Ok(Some(generation)) => {
                    if checkpoints
                        .copy
                        .is_some_and(|copy| copy.generation < generation)
                    {
                        self.storage.set_aside(shard).await?;
                        roster.lock().checkpoints[shard].copy = None;
                    }
                    let start = Checkpoint {
                        generation,
                        ..Checkpoint::default()
                    };
                    roster.lock().advance(shard, start);
                    status.update(|status| status.is_lost = false);
                    return Ok(());
                }
                Ok(None) => {
                    // A replica may have served a record before the leader has applied it.
                    failures += 1;
                    if failures == 2 {
                        error!(code = "CLU006", shard, "cluster log has lost records");
                        status.update(|status| status.is_lost = true);
                    }
                    sleep(RECHECK_PAUSE).await;
                }
                Err(LogError::Unavailable(_)) => sleep(PAUSE).await,
                Err(error @ LogError::Incompatible(_)) => return Err(error.into()),
            }
        }
    }

    /// Runs until the follower is stopped, or the shard is released.
    pub(crate) async fn run(self) -> Result<(), ClusterError> {
        let (index, local) = (self.index, &*self.local);
        let log = self.storage.log(index)?;
        let verified = self.leave.run_until_cancelled(self.verify(&*log)).await;
        if verified.transpose()?.is_none() || local.stop.is_cancelled() {
            return Ok(());
        }
        (local.status).update(|status| status.is_complete = Some(false));
        let copy = self.storage.open(index).await?;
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
        let silence = |id| self.membership.roster.lock().allowed_silence(id);
        let checkpoints = || self.membership.roster.lock().checkpoints[index];
        let owner = tokio::select! {
            biased;
            () = local.stopped(&self.leave) => return Ok(()),
            owner = member.follow(idle, silence, checkpoints) => match owner {
                Ok(owner) => owner,
                // The shard was lost before it served anything, so the others can keep running.
                Err(error) if error.should_rejoin() => return Ok(()),
                Err(error) => return Err(error),
            },
        };
        let status = local.status.get();
        let epoch = (status.checkpoint.generation << 32) + status.claim.unwrap_or_default();
        local.epoch.get_or_init(|| epoch);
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
