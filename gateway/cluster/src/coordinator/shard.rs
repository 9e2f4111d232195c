//! The task that follows one shard, and owns it after a takeover.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tracing::{error, info};
use weida_bridge::cluster::{LogError, ReplicatedLog};

use super::Shared;
use crate::announcement::{Role, ShardReport};
use crate::roster::Roster;
use crate::{Checkpoints, ClusterError, Member, OwnedShard, PAUSE, Status};

/// The longest pause between two reads of an idle log whose owner is responsive.
const MAX_IDLE_PAUSE: Duration = Duration::from_millis(500);

/// How long a gateway that leaves waits for the outcome of a claim.
const CLAIM_TIMEOUT: Duration = Duration::from_secs(2);

/// The pause between two checks of a log that has lost changes.
const RECHECK_PAUSE: Duration = Duration::from_secs(1);

/// The state that a shard's task shares with the coordinator.
#[derive(Debug, Default)]
pub(crate) struct LocalShard {
    status: Arc<Mutex<Status>>,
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
        let status = self.status.lock();
        roster.advance(index, status.checkpoint);
        if let Some(is_complete) = status.is_complete {
            roster.own.checkpoints[index].copy = is_complete.then_some(status.checkpoint);
        }
    }

    /// Returns what to announce about the shard.
    pub(crate) fn report(&self, index: usize) -> Option<ShardReport> {
        let status = self.status.lock().clone();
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
        while self.status.lock().claim.is_some() && waited < CLAIM_TIMEOUT {
            sleep(PAUSE).await;
            waited += PAUSE * u32::from(leave.is_cancelled());
        }
    }
}

impl Shared {
    /// Waits until the log has all changes that this gateway knows of, and returns its generation.
    async fn verify(
        &self,
        shard: usize,
        status: &Mutex<Status>,
        log: &dyn ReplicatedLog,
    ) -> Result<u64, ClusterError> {
        let mut failures = 0_u64;
        loop {
            let verified = self.checkpoints(shard).verify(log).await;
            status.lock().problem = verified.as_ref().err().map(ToString::to_string);
            match verified {
                Ok(Some(generation)) => return Ok(generation),
                Ok(None) => {
                    // A replica may have served a record before the leader has applied it.
                    failures += 1;
                    if failures == 2 {
                        error!(code = "CLU006", shard, "cluster log has lost records");
                        status.lock().is_lost = true;
                    }
                    sleep(RECHECK_PAUSE).await;
                }
                Err(ClusterError::Log(LogError::Unavailable(_))) => sleep(PAUSE).await,
                Err(error) => return Err(error),
            }
        }
    }

    fn checkpoints(&self, shard: usize) -> Checkpoints {
        self.roster.lock().own.checkpoints[shard]
    }

    /// Reports that the shard's local copy is about to be deleted.
    fn forget_copy(&self, index: usize, local: &LocalShard) {
        local.status.lock().is_complete = Some(false);
        let roster = &mut *self.roster.lock();
        local.record_checkpoint(index, roster);
        let checkpoints = roster.own.checkpoints.clone();
        (self.coordinator.status).send_modify(|status| status.checkpoints = checkpoints);
    }

    /// Follows a shard until it is stopped, or owns the shard until it is released.
    pub(crate) async fn run_shard(
        &self,
        index: usize,
        local: &LocalShard,
    ) -> Result<(), ClusterError> {
        let (coordinator, log) = (&self.coordinator, self.coordinator.storage.log(index)?);
        let verify = self.verify(index, &local.status, &*log);
        let Some(generation) = self.leave.run_until_cancelled(verify).await.transpose()? else {
            return Ok(());
        };
        local.status.lock().checkpoint.generation = generation;
        local.status.lock().is_lost = false;
        if local.stop.is_cancelled() {
            return Ok(());
        }
        self.forget_copy(index, local);
        let member = Member {
            log,
            copy: coordinator.storage.open(index).await?,
            profile: coordinator.profile.clone(),
            lease: coordinator.lease,
            log_slack: coordinator.log_slack,
            status: Arc::clone(&local.status),
        };
        // This must stay well below the time that a compaction waits for followers.
        let pause = (coordinator.lease / 40).clamp(PAUSE, MAX_IDLE_PAUSE);
        let idle = || timeout(pause, local.poll.notified());
        let silence = |id| self.roster.lock().allowed_silence(id);
        let owner = tokio::select! {
            biased;
            () = local.stopped(&self.leave) => return Ok(()),
            owner = member.follow(idle, silence, || self.checkpoints(index)) => match owner {
                Ok(owner) => owner,
                // The shard was lost before it served anything, so the others can keep running.
                Err(error) if error.should_rejoin() => return Ok(()),
                Err(error) => return Err(error),
            },
        };
        let status = local.status.lock().clone();
        let epoch = (status.checkpoint.generation << 32) + status.claim.unwrap_or_default();
        local.epoch.get_or_init(|| epoch);
        self.changed.notify_one();
        let release = CancellationToken::new();
        let (store, run) = owner.serve(release.clone());
        let shard = OwnedShard {
            index,
            epoch,
            store,
            hand_over: local.hand_over.clone(),
            release: release.drop_guard(),
        };
        // A shard that is not delivered is dropped, which releases it.
        let deliver = async {
            if let Some(Ok(permit)) = self.leave.run_until_cancelled(self.owned.reserve()).await {
                info!(code = "CLU002", shard = index, epoch, "taking over");
                permit.send(shard);
            } else {
                drop(shard);
            }
            Ok(())
        };
        tokio::try_join!(biased; run, deliver).map(drop)
    }
}
