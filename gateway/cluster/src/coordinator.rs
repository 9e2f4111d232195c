//! Follows, takes over and hands over shards, as the announcements of all gateways require.

use std::collections::BTreeMap;
use std::convert::identity;
use std::panic::resume_unwind;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Notify, mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tracing::{Instrument as _, info, warn};
use weida_bridge::BoxFuture;
use weida_bridge::cluster::ReplicatedLog;

use crate::announcer::announce;
use crate::members_log::{Announcement, Phase, Role};
use crate::roster::{Roster, SharedRoster};
use crate::shard::{LocalShard, ShardTask};
use crate::view::View;
use crate::{
    Checkpoints, ClusterError, ClusterStatus, Links, OwnedShard, PAUSE, Profile, SHARDS_SETTING,
    ShardStorage,
};

/// How long a gateway that leaves keeps a shard whose follower has not caught up.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a gateway tries to announce that it has left. The others notice it anyway.
const LEFT_TIMEOUT: Duration = Duration::from_millis(500);

/// The pause between two looks at the local shards while no takeover is expected.
const IDLE_PAUSE: Duration = Duration::from_millis(500);

/// The number of leases without an owner after which every gateway follows a shard. Its standby is
/// then stuck, for example on a disk that hangs.
const STUCK_LEASES: u32 = 2;

/// A shard's task, which returns the shard's number with its result.
pub(crate) type Task = BoxFuture<'static, (usize, Result<(), ClusterError>)>;

/// One gateway of a cluster, which owns its share of the shards.
#[derive(Debug)]
pub struct Coordinator {
    /// The log in which all gateways announce themselves.
    pub members_log: Arc<dyn ReplicatedLog>,
    /// Opens the shards.
    pub storage: Arc<dyn ShardStorage>,
    /// Reports which of the other gateways this one reaches.
    pub links: Arc<dyn Links>,
    /// A few kilobytes at most, which appear in the status of all gateways within about a second.
    pub notes: watch::Receiver<serde_json::Value>,
    /// The name, address and settings that this gateway announces.
    pub profile: Profile,
    /// The number of shards.
    pub shards: usize,
    /// How long a shard's log must be silent before its follower takes over.
    pub lease: Duration,
    /// The size in bytes that a shard's log may have beyond twice the size of its store.
    pub log_slack: u64,
    /// Where the state of the cluster is reported. It starts with the checkpoints of the last run.
    pub status: watch::Sender<ClusterStatus>,
}

/// The reason why a [`Coordinator`] has stopped.
#[derive(Debug, thiserror::Error)]
#[error("{}{error}", shard.map(|shard| format!("shard {shard}: ")).unwrap_or_default())]
pub struct CoordinatorError {
    /// The shard that has failed, if it was one.
    pub shard: Option<usize>,
    /// The failure.
    pub error: ClusterError,
}

/// The state of a running coordinator.
struct Driver<'a, W> {
    coordinator: &'a Coordinator,
    membership: Arc<SharedRoster>,
    owned: mpsc::Sender<OwnedShard>,
    leave: CancellationToken,
    has_joined: bool,
    leaving_since: Option<Instant>,
    /// Since when other gateways have been easier to reach than this one.
    cut_off_since: Option<Instant>,
    /// The problem that was logged last.
    problem: Option<String>,
    /// The first failure of a follower, which is returned once all shards are released.
    failure: Option<CoordinatorError>,
    local: BTreeMap<usize, Arc<LocalShard>>,
    /// The shards without an owner, and since when.
    unowned_since: BTreeMap<usize, Instant>,
    tasks: JoinSet<(usize, Result<(), ClusterError>)>,
    wrap: W,
}

impl Coordinator {
    /// Joins the cluster, and sends each shard that this gateway takes over to `owned`.
    ///
    /// Cancelling `leave`, or closing `owned`, announces the departure, stops following, and
    /// cancels every [`OwnedShard::hand_over`] within a second. This returns when all shards are
    /// released, including those that are still in the channel.
    ///
    /// # Errors
    /// Fails at once if this gateway has lost a shard, if its settings differ from the cluster's,
    /// or if a log or a copy is unusable. The gateway must then stop serving all its shards. While
    /// a log is only unavailable, this waits and reports the problem in the status. If the failed
    /// shard was only followed, this first leaves the cluster as if `leave` had been cancelled.
    ///
    /// # Cancel safety
    /// If the future is dropped, the other gateways wait for the lease.
    pub async fn run(
        self,
        owned: mpsc::Sender<OwnedShard>,
        leave: CancellationToken,
    ) -> Result<(), CoordinatorError> {
        Box::pin(self.run_as(rand::random(), identity, owned, leave)).await
    }

    /// Runs with a given ID, and passes each task through `wrap`, which lets a simulation pause it.
    pub(crate) async fn run_as(
        mut self,
        id: u64,
        wrap: impl Fn(Task) -> Task,
        owned: mpsc::Sender<OwnedShard>,
        leave: CancellationToken,
    ) -> Result<(), CoordinatorError> {
        (self.profile.settings).insert(SHARDS_SETTING.into(), self.shards.to_string());
        self.profile.member_id = Some(id);
        let own = Announcement {
            id,
            profile: self.profile.clone(),
            ..Announcement::default()
        };
        let mut saved = self.status.borrow().checkpoints.clone();
        saved.resize(self.shards, Checkpoints::default());
        let membership = Arc::new(SharedRoster {
            roster: Mutex::new(Roster::new(own, saved.clone(), self.lease, Instant::now())),
            changed: Notify::new(),
            urgent: Notify::new(),
        });
        let mut driver = Driver {
            coordinator: &self,
            membership: Arc::clone(&membership),
            owned,
            leave: leave.child_token(),
            has_joined: false,
            leaving_since: None,
            cut_off_since: None,
            problem: None,
            failure: None,
            local: BTreeMap::new(),
            unowned_since: BTreeMap::new(),
            tasks: JoinSet::new(),
            wrap,
        };
        // Only this gateway may know of the last changes, even if it is not to follow their shard.
        for index in (0..self.shards).filter(|index| saved[*index] != Checkpoints::default()) {
            driver.start(index).stop.cancel();
        }
        let announcer = announce(&self.members_log, &*self.storage, self.shards, &membership);
        let mut announcer = pin!(announcer);
        let result = tokio::select! {
            biased;
            result = driver.run() => result,
            Err(error) = &mut announcer => return Err(CoordinatorError { shard: None, error }),
        };
        driver.update_own(&mut membership.roster.lock());
        let checkpoints = membership.roster.lock().checkpoints.clone();
        (self.status).send_modify(|status| status.checkpoints = checkpoints);
        // A gateway that may still be serving must not delay its error.
        if (driver.local.is_empty() || !driver.has_joined)
            && !result.as_ref().is_err_and(|error| error.shard.is_some())
            && membership.roster.lock().has_announced
        {
            membership.roster.lock().set_own(Phase::Left, Vec::new());
            membership.urgent.notify_one();
            drop(timeout(LEFT_TIMEOUT, announcer).await);
        }
        result.and_then(|()| driver.failure.map_or(Ok(()), Err))
    }
}

impl<W: Fn(Task) -> Task> Driver<'_, W> {
    async fn run(&mut self) -> Result<(), CoordinatorError> {
        loop {
            let pause = self.reconcile(Instant::now());
            let pause = pause.map_err(|error| CoordinatorError { shard: None, error })?;
            let is_leaving = self.leaving_since.is_some();
            if is_leaving && self.local.is_empty() {
                return Ok(());
            }
            tokio::select! {
                biased;
                Some(ended) = self.tasks.join_next() => {
                    let (index, result) = match ended {
                        Ok(ended) => ended,
                        Err(error) if error.is_panic() => resume_unwind(error.into_panic()),
                        // The runtime is shutting down.
                        Err(_) => return Ok(()),
                    };
                    self.remove(index, result)?;
                }
                () = self.leave.cancelled(), if !is_leaving => {}
                () = self.owned.closed(), if !is_leaving => self.leave.cancel(),
                () = self.membership.changed.notified() => {}
                () = sleep(pause) => {}
            }
        }
    }

    /// Removes a shard whose task has ended. Fails if this gateway has lost it as its owner.
    fn remove(
        &mut self,
        index: usize,
        result: Result<(), ClusterError>,
    ) -> Result<(), CoordinatorError> {
        self.update_own(&mut self.membership.roster.lock());
        let local = self.local.remove(&index);
        if let Err(error) = result {
            let shard = Some(index);
            let failure = CoordinatorError { shard, error };
            if local.is_some_and(|local| local.is_owner()) {
                return Err(failure);
            }
            self.failure.get_or_insert(failure);
            self.leave.cancel();
        }
        Ok(())
    }

    /// Acts on the current announcements, and returns when to do so again at the latest.
    fn reconcile(&mut self, now: Instant) -> Result<Duration, ClusterError> {
        let membership = Arc::clone(&self.membership);
        let roster = &mut *membership.roster.lock();
        if self.leave.is_cancelled() {
            self.leaving_since.get_or_insert(now);
        } else {
            self.has_joined |= roster.may_join()?;
        }
        let notes = self.coordinator.notes.borrow().clone();
        roster.set_links(&*self.coordinator.links, notes);
        self.update_own(roster);
        self.update_problem(roster);
        let view = View::new(roster, self.coordinator.shards);
        self.cut_off_since = view.is_cut_off.then(|| self.cut_off_since.unwrap_or(now));
        match self.leaving_since {
            Some(since) => self.give_up_shards(&view, since + CATCH_UP_TIMEOUT <= now),
            None if self.has_joined => {
                self.follow_shards(&view, now);
                if self.problem.is_none() && roster.has_stopped_growing(now) {
                    self.rebalance(&view);
                }
            }
            None => {}
        }
        let mut status = view.status(self.has_joined, self.problem.clone());
        status.checkpoints.clone_from(&roster.checkpoints);
        for shard in &mut status.shards {
            shard.is_copy_unused = self.leaving_since.is_none()
                && view.is_owned(shard.index)
                && !self.local.contains_key(&shard.index);
        }
        (self.coordinator.status).send_if_modified(|current| {
            let is_modified = *current != status;
            *current = status;
            is_modified
        });
        let is_idle = view.is_connected() && self.local.keys().all(|index| view.is_owned(*index));
        self.update_own(roster);
        if roster.is_urgent {
            membership.urgent.notify_one();
        }
        let catching_up = Role::Follower {
            is_caught_up: false,
        };
        let is_idle = is_idle && (roster.own.shards.iter()).all(|shard| shard.role != catching_up);
        Ok(if is_idle { IDLE_PAUSE } else { PAUSE })
    }

    fn update_own(&self, roster: &mut Roster) {
        let phase = match self.leaving_since {
            Some(_) => Phase::Leaving,
            None if self.has_joined => Phase::Active,
            None => Phase::Joining,
        };
        for (index, local) in &self.local {
            local.record_checkpoint(*index, roster);
        }
        let reports = (self.local.iter()).filter_map(|(index, local)| local.report(*index));
        roster.set_own(phase, reports.collect());
    }

    /// Logs one problem at a time, because an outage affects all logs.
    fn update_problem(&mut self, roster: &Roster) {
        let of_shards = roster.own.shards.iter().flat_map(|shard| &shard.problem);
        let mut problems = roster.problem.iter().chain(of_shards);
        let current = self.problem.as_ref();
        if problems.clone().any(|problem| Some(problem) == current) {
            return;
        }
        let problem = problems.next().cloned();
        match &problem {
            Some(error) => warn!(code = "CLU003", error, "cluster log is unavailable"),
            None if current.is_some() => info!(code = "CLU004", "cluster log is available again"),
            None => {}
        }
        self.problem = problem;
    }

    fn follow_shards(&mut self, view: &View<'_>, now: Instant) {
        (self.unowned_since).retain(|index, _| !view.is_owned(*index) && !view.is_lost(*index));
        let lease = self.coordinator.lease;
        let is_cut_off = self.cut_off_since.is_some_and(|since| since + lease <= now);
        for index in 0..self.coordinator.shards {
            let is_stuck = !view.is_owned(index) && {
                let since = *self.unowned_since.entry(index).or_insert(now);
                since + lease * STUCK_LEASES <= now
            };
            match self.local.get(&index) {
                None if view.is_lost(index) => {}
                None if is_stuck || view.should_follow(index) => drop(self.start(index)),
                // This gateway has started on the empty log without knowing of the earlier one.
                Some(local) if view.is_lost(index) && local.is_owner() => {
                    hand_over(index, local, "log lost");
                }
                Some(local)
                    if is_cut_off && local.is_owner() && view.is_ready_for_release(index) =>
                {
                    hand_over(index, local, "unreachable");
                }
                Some(local) if view.is_lost(index) => local.stop.cancel(),
                Some(local) if view.is_relieved(index) => local.stop.cancel(),
                Some(local) if !view.is_owned(index) => local.poll.notify_one(),
                None | Some(_) => {}
            }
        }
    }

    fn start(&mut self, index: usize) -> Arc<LocalShard> {
        let local = Arc::clone(self.local.entry(index).or_default());
        let task = ShardTask {
            index,
            local: Arc::clone(&local),
            storage: Arc::clone(&self.coordinator.storage),
            profile: self.coordinator.profile.clone(),
            lease: self.coordinator.lease,
            log_slack: self.coordinator.log_slack,
            membership: Arc::clone(&self.membership),
            owned: self.owned.clone(),
            leave: self.leave.clone(),
        };
        let task = async move { (index, task.run().await) };
        (self.tasks).spawn((self.wrap)(Box::pin(task.in_current_span())));
        local
    }

    /// Hands over one shard at a time, so that few clients reconnect at once.
    fn rebalance(&self, view: &View<'_>) {
        let mut shards = self.local.iter();
        if !(shards.clone()).any(|(_, local)| local.hand_over.is_cancelled())
            && let Some((index, local)) = shards.rfind(|(index, _)| view.should_move(**index))
        {
            hand_over(*index, local, "rebalancing");
        }
    }

    fn give_up_shards(&self, view: &View<'_>, is_overdue: bool) {
        for (index, local) in &self.local {
            local.stop.cancel();
            local.poll.notify_one();
            if local.is_owner() && (is_overdue || view.is_ready_for_release(*index)) {
                hand_over(*index, local, "leaving");
            }
        }
    }
}

fn hand_over(shard: usize, local: &LocalShard, reason: &str) {
    if !local.hand_over.is_cancelled() {
        info!(code = "CLU010", shard, reason, "handing over");
        local.hand_over.cancel();
    }
}
