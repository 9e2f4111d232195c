//! Follows the store's log, and owns it after a takeover.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tracing::{error, info};
use weida_engine::cluster::LogError;

use super::Shared;
use crate::owner::Owner;
use crate::{Checkpoints, ClusterError, Member, Ownership, PAUSE, Status};

/// The longest pause between two reads of an idle log whose owner is responsive.
const MAX_IDLE_PAUSE: Duration = Duration::from_millis(500);

/// How long a gateway that leaves waits for the outcome of a claim.
const CLAIM_TIMEOUT: Duration = Duration::from_secs(2);

/// The pause between two checks of a log that has lost changes.
const RECHECK_PAUSE: Duration = Duration::from_secs(1);

impl Shared {
    /// Follows the log until this gateway leaves, or owns it until it is released.
    pub(super) async fn follow_and_own(
        &self,
        takeover: oneshot::Sender<Ownership>,
    ) -> Result<(), ClusterError> {
        while let Some(generation) = self.leave.run_until_cancelled(self.wait_to_follow()).await {
            if let Some(owner) = self.follow(generation?).await? {
                return self.own(owner, takeover).await;
            }
            self.report_progress();
            *self.progress.lock() = Status::default();
        }
        Ok(())
    }

    fn checkpoints(&self) -> Checkpoints {
        self.roster.lock().own.checkpoints
    }

    /// Waits until the local copy may be rebuilt from the log, and returns the log's generation.
    async fn wait_to_follow(&self) -> Result<u64, ClusterError> {
        let mut may_follow = self.may_follow.subscribe();
        loop {
            // A check before the gateway has joined can reveal a loss, but cannot rule one out,
            // because the other gateways may know of later changes.
            let is_conclusive = *may_follow.borrow();
            let generation = self.verify().await?;
            if is_conclusive && *may_follow.borrow() {
                return Ok(generation);
            }
            drop(may_follow.wait_for(|may_follow| *may_follow).await);
        }
    }

    /// Waits until the log has all changes that this gateway knows of, and returns its generation.
    async fn verify(&self) -> Result<u64, ClusterError> {
        let log = &*self.coordinator.store_log;
        let mut failures = 0_u64;
        loop {
            let verified = self.checkpoints().verify(log).await;
            self.progress.lock().problem = verified.as_ref().err().map(ToString::to_string);
            match verified {
                Ok(Some(generation)) => {
                    self.progress.lock().is_lost = false;
                    return Ok(generation);
                }
                Ok(None) => {
                    // A replica may have served a record before the leader has applied it.
                    failures += 1;
                    if failures == 2 {
                        error!(code = "CLU006", "cluster log has lost records");
                        self.progress.lock().is_lost = true;
                    }
                    sleep(RECHECK_PAUSE).await;
                }
                Err(ClusterError::Log(LogError::Unavailable(_))) => sleep(PAUSE).await,
                Err(error) => return Err(error),
            }
        }
    }

    /// Rebuilds the local copy, and follows the log until this gateway owns it. Returns `None` if
    /// the gateway leaves, or has to verify the log again.
    async fn follow(&self, generation: u64) -> Result<Option<Owner>, ClusterError> {
        let coordinator = &self.coordinator;
        // The checkpoints must no longer list the copy when it is deleted.
        self.progress.lock().checkpoint.generation = generation;
        self.progress.lock().is_complete = Some(false);
        self.report_progress();
        let member = Member {
            log: Arc::clone(&coordinator.store_log),
            copy: coordinator.copy.reset().await?,
            profile: coordinator.profile.clone(),
            lease: coordinator.lease,
            log_slack: coordinator.log_slack,
            status: Arc::clone(&self.progress),
        };
        // This must stay well below the time that a compaction waits for standbys.
        let pause = (coordinator.lease / 40).clamp(PAUSE, MAX_IDLE_PAUSE);
        let idle = || timeout(pause, self.poll.notified());
        let silence = |id| self.roster.lock().allowed_silence(id);
        tokio::select! {
            biased;
            () = self.interrupted() => Ok(None),
            owner = member.follow(idle, silence, || self.checkpoints()) => match owner {
                Ok(owner) => Ok(Some(owner)),
                // The gateway has served nothing yet, so its process need not restart.
                Err(error) if error.should_rejoin() => Ok(None),
                Err(error) => Err(error),
            },
        }
    }

    /// Completes when a standby should stop following.
    async fn interrupted(&self) {
        let mut may_follow = self.may_follow.subscribe();
        let forbidden = may_follow.wait_for(|may_follow| !may_follow);
        drop(self.leave.run_until_cancelled(forbidden).await);
        // Abandoning a claim would leave the cluster without an active gateway for a whole lease.
        let mut waited = Duration::ZERO;
        while self.progress.lock().claim.is_some() && waited < CLAIM_TIMEOUT {
            self.poll.notify_one();
            sleep(PAUSE).await;
            if self.leave.is_cancelled() {
                waited += PAUSE;
            }
        }
    }

    /// Passes the store to the gateway, and commits its writes until it releases the log.
    async fn own(
        &self,
        owner: Owner,
        takeover: oneshot::Sender<Ownership>,
    ) -> Result<(), ClusterError> {
        let progress = self.progress.lock().clone();
        let epoch = (progress.checkpoint.generation << 32) + progress.claim.unwrap_or_default();
        self.epoch.get_or_init(|| epoch);
        self.changed.notify_one();
        let release = CancellationToken::new();
        let (store, mut commits) = owner.serve(release.clone());
        if self.leave.is_cancelled() {
            release.cancel();
            return commits.await;
        }
        info!(code = "CLU002", epoch, "taking over");
        // If the receiver is gone, dropping the ownership releases the log.
        drop(takeover.send(Ownership {
            epoch,
            store,
            release: release.drop_guard(),
        }));
        if let Some(result) = self.leave.run_until_cancelled(&mut commits).await {
            return result;
        }
        info!(code = "CLU010", "handing over");
        commits.await
    }
}
