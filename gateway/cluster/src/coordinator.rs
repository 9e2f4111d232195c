//! Follows, takes over and hands over shards, as the announcements of all gateways require.

mod members_log;
mod shard;

use std::collections::BTreeMap;
use std::convert::identity;
use std::fmt::Debug;
use std::panic::resume_unwind;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Notify, mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::{CancellationToken, DropGuard};
use tracing::{Instrument as _, info, warn};
use weida_bridge::adapter::members::GatewayPhase;
use weida_bridge::cluster::ReplicatedLog;
use weida_bridge::{BoxFuture, Store};

use self::shard::LocalShard;
use crate::announcement::Announcement;
use crate::roster::Roster;
use crate::view::View;
use crate::{Checkpoints, ClusterError, ClusterStatus, Links, PAUSE, Profile, SHARDS_SETTING};

/// How long a gateway that leaves keeps a shard whose follower has not caught up.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a gateway tries to announce that it has left. The others notice it anyway.
const LEFT_TIMEOUT: Duration = Duration::from_millis(500);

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

/// The source of the shards' logs and local copies.
pub trait ShardStorage: Send + Sync + Debug {
    /// Returns the shard's log.
    ///
    /// # Errors
    /// Fails if the log's settings are invalid.
    fn log(&self, shard: usize) -> Result<Arc<dyn ReplicatedLog>, ClusterError>;

    /// Replaces the shard's local copy with an empty one. The earlier copy may still be closing.
    /// Save the checkpoints in [`Coordinator::status`] before it is deleted.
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

/// The state that a running coordinator shares with its announcer and the tasks of its shards.
#[derive(Debug)]
pub(crate) struct Shared {
    pub(crate) coordinator: Coordinator,
    pub(crate) roster: Mutex<Roster>,
    /// Wakes the coordinator.
    pub(crate) changed: Notify,
    /// Wakes the announcer.
    pub(crate) urgent: Notify,
    pub(crate) owned: mpsc::Sender<OwnedShard>,
    pub(crate) leave: CancellationToken,
}

/// The state of a running coordinator.
struct Driver<'a, W> {
    shared: &'a Arc<Shared>,
    has_joined: bool,
    leaving_since: Option<Instant>,
    /// Since when other gateways have been easier to reach than this one.
    cut_off_since: Option<Instant>,
    /// The problem that was logged last.
    problem: Option<String>,
    /// The first failure of a follower, which is returned once all shards are released.
    failure: Option<ClusterError>,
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
    ) -> Result<(), ClusterError> {
        Box::pin(self.run_as(rand::random(), identity, owned, leave)).await
    }

    /// Runs with a given ID, and passes each task through `wrap`, which lets a simulation pause it.
    pub(crate) async fn run_as(
        mut self,
        id: u64,
        wrap: impl Fn(Task) -> Task,
        owned: mpsc::Sender<OwnedShard>,
        leave: CancellationToken,
    ) -> Result<(), ClusterError> {
        (self.profile.settings).insert(SHARDS_SETTING.into(), self.shards.to_string());
        self.profile.member_id = Some(id);
        let mut saved = self.status.borrow().checkpoints.clone();
        saved.resize(self.shards, Checkpoints::default());
        let own = Announcement {
            id,
            profile: self.profile.clone(),
            checkpoints: saved.clone(),
            ..Announcement::default()
        };
        let shared = &Arc::new(Shared {
            roster: Mutex::new(Roster::new(own, self.lease)),
            coordinator: self,
            changed: Notify::new(),
            urgent: Notify::new(),
            owned,
            leave: leave.child_token(),
        });
        let mut driver = Driver {
            shared,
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
        for index in (0..saved.len()).filter(|index| saved[*index] != Checkpoints::default()) {
            driver.start(index).stop.cancel();
        }
        let mut announcer = pin!(shared.announce());
        let result = tokio::select! {
            biased;
            result = driver.run() => result,
            Err(error) = &mut announcer => return Err(error),
        };
        driver.update_own(&mut shared.roster.lock());
        let checkpoints = shared.roster.lock().own.checkpoints.clone();
        (shared.coordinator.status).send_modify(|status| status.checkpoints = checkpoints);
        // A gateway that may still be serving must not delay its error.
        if (result.is_ok() || !driver.has_joined) && shared.roster.lock().has_announced {
            let phase = GatewayPhase::Silent;
            shared.roster.lock().set_own(phase, Vec::new());
            shared.urgent.notify_one();
            drop(timeout(LEFT_TIMEOUT, announcer).await);
        }
        result.and_then(|()| driver.failure.map_or(Ok(()), Err))
    }
}

impl<W: Fn(Task) -> Task> Driver<'_, W> {
    async fn run(&mut self) -> Result<(), ClusterError> {
        let shared = self.shared;
        loop {
            self.reconcile(Instant::now())?;
            if self.leaving_since.is_some() && self.local.is_empty() {
                return Ok(());
            }
            tokio::select! {
                biased;
                Some(ended) = self.tasks.join_next() => match ended {
                    Ok((index, result)) => self.remove(index, result)?,
                    Err(error) if error.is_panic() => resume_unwind(error.into_panic()),
                    // The runtime is shutting down.
                    Err(error) => return Err(ClusterError::LeaseExpired(error.to_string())),
                },
                () = shared.leave.cancelled(), if self.leaving_since.is_none() => {}
                () = shared.changed.notified() => {}
                () = sleep(PAUSE) => {}
            }
        }
    }

    /// Removes a shard whose task has ended. Fails if this gateway has lost it as its owner.
    fn remove(
        &mut self,
        index: usize,
        result: Result<(), ClusterError>,
    ) -> Result<(), ClusterError> {
        self.update_own(&mut self.shared.roster.lock());
        let local = self.local.remove(&index);
        if let Err(error) = result {
            let failure = ClusterError::Shard(index, Box::new(error));
            if local.is_some_and(|local| local.is_owner()) {
                return Err(failure);
            }
            self.failure.get_or_insert(failure);
            self.shared.leave.cancel();
        }
        Ok(())
    }

    /// Acts on the current announcements.
    fn reconcile(&mut self, now: Instant) -> Result<(), ClusterError> {
        let (shared, coordinator) = (self.shared, &self.shared.coordinator);
        let roster = &mut *shared.roster.lock();
        if shared.leave.is_cancelled() || shared.owned.is_closed() {
            shared.leave.cancel();
            self.leaving_since.get_or_insert(now);
        } else {
            self.has_joined |= roster.may_join()?;
        }
        let notes = coordinator.notes.borrow().clone();
        roster.set_links(&*coordinator.links, notes, now);
        self.update_own(roster);
        self.update_problem(roster);
        let view = View::new(roster);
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
        let status = view.status(self.has_joined, self.problem.clone());
        let is_unused = |index: &usize| view.is_owned(*index) && !self.local.contains_key(index);
        let unused = Vec::from_iter((0..coordinator.shards).filter(is_unused));
        if *coordinator.status.borrow() != status {
            coordinator.status.send_replace(status);
        }
        // A gateway that leaves keeps its copies.
        for index in unused.into_iter().filter(|_| self.leaving_since.is_none()) {
            roster.own.checkpoints[index].copy = None;
        }
        self.update_own(roster);
        if roster.is_urgent {
            shared.urgent.notify_one();
        }
        Ok(())
    }

    fn update_own(&self, roster: &mut Roster) {
        let phase = match self.leaving_since {
            Some(_) => GatewayPhase::Leaving,
            None if self.has_joined => GatewayPhase::Running,
            None => GatewayPhase::Joining,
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
        let lease = self.shared.coordinator.lease;
        let is_cut_off = self.cut_off_since.is_some_and(|since| since + lease <= now);
        for index in 0..self.shared.coordinator.shards {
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
                Some(local) if view.is_lost(index) || view.is_relieved(index) => {
                    local.stop.cancel();
                }
                Some(local) if !view.is_owned(index) => local.poll.notify_one(),
                None | Some(_) => {}
            }
        }
    }

    fn start(&mut self, index: usize) -> Arc<LocalShard> {
        let local = Arc::clone(self.local.entry(index).or_default());
        let (shared, own) = (Arc::clone(self.shared), Arc::clone(&local));
        let task = async move { (index, shared.run_shard(index, &own).await) };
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
