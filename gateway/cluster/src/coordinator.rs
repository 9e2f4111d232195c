//! Runs one gateway's part in a cluster.
//!
//! Three loops share one task. `members_log` exchanges announcements with the other gateways,
//! `store_log` follows or owns the store's log, and the supervisor here passes state between them.

mod members_log;
mod store_log;

use std::convert::Infallible;
use std::fmt::Debug;
use std::pin::pin;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot, watch};
use tokio::time::{Instant, timeout};
use tokio_util::sync::{CancellationToken, DropGuard};
use tracing::{info, warn};
use weida_engine::adapter::members::GatewayPhase;
use weida_engine::cluster::ReplicatedLog;
use weida_engine::{BoxFuture, Store, StoreError};

use crate::announcement::{Announcement, LogReport};
use crate::roster::Roster;
use crate::view::View;
use crate::{ClusterError, ClusterStatus, PAUSE, PortProbe, Profile, Status};

/// How long a gateway tries to announce that it has left. The others notice it anyway.
const LEFT_TIMEOUT: Duration = Duration::from_millis(500);

/// One gateway of a cluster, which is a standby until it takes over.
#[derive(Debug)]
pub struct Coordinator {
    /// The log in which all gateways announce themselves.
    pub members_log: Arc<dyn ReplicatedLog>,
    /// The log of the store's changes.
    pub store_log: Arc<dyn ReplicatedLog>,
    /// This gateway's copy of the store.
    pub copy: Arc<dyn LocalCopy>,
    /// Detects that another gateway's process has ended.
    pub probe: Arc<dyn PortProbe>,
    /// A few kilobytes at most, which appear in the status of all gateways within about a second.
    pub notes: watch::Receiver<serde_json::Value>,
    /// The name, address and settings that this gateway announces.
    pub profile: Profile,
    /// How long the store's log must be silent before a standby takes over.
    pub lease: Duration,
    /// The size in bytes that the store's log may have beyond twice the size of the store.
    pub log_slack: u64,
    /// Where the state of the cluster is reported. It starts with the checkpoints of the last run.
    pub status: watch::Sender<ClusterStatus>,
}

/// The storage for a gateway's copy of the store.
pub trait LocalCopy: Send + Sync + Debug {
    /// Replaces the copy with an empty one. The earlier copy may still be closing. Save the
    /// checkpoints in [`Coordinator::status`] before it is deleted.
    fn reset(&self) -> BoxFuture<'_, Result<Arc<dyn Store>, StoreError>>;
}

/// The active gateway's ownership of the store.
#[derive(Debug)]
pub struct Ownership {
    /// A number that is higher for each new owner: the position of its claim in the log, plus 2³²
    /// times the log's [generation](Profile::generation).
    pub epoch: u64,
    /// The replicated store.
    pub store: Arc<dyn Store>,
    /// Commits the queued writes and releases the log when it is dropped.
    pub release: DropGuard,
}

/// The state that the loops of a running coordinator share.
#[derive(Debug)]
struct Shared {
    coordinator: Coordinator,
    roster: Mutex<Roster>,
    /// The progress in the store's log.
    progress: Arc<Mutex<Status>>,
    /// The [`Ownership::epoch`], once this gateway has taken over.
    epoch: OnceLock<u64>,
    /// Whether this gateway has joined and is not leaving, and no gateway reports a lost log.
    may_follow: watch::Sender<bool>,
    /// Wakes the supervisor.
    changed: Notify,
    /// Wakes the announcer.
    urgent: Notify,
    /// Makes a standby read the store's log now.
    poll: Notify,
    leave: CancellationToken,
}

impl Coordinator {
    /// Joins the cluster as a standby, and sends the store to `takeover` if this gateway takes over.
    ///
    /// Cancelling `leave` announces the departure, and ends a standby. For the active gateway, this
    /// returns after [`Ownership::release`] has been dropped.
    ///
    /// # Errors
    /// Fails if this gateway has lost its ownership, if its settings differ from the cluster's, or
    /// if a log or the copy is unusable. The gateway must then stop serving at once. While a log is
    /// only unavailable, a standby waits and reports the problem in the status.
    ///
    /// # Cancel safety
    /// If the future is dropped, the other gateways wait for the lease.
    pub async fn run(
        self,
        takeover: oneshot::Sender<Ownership>,
        leave: CancellationToken,
    ) -> Result<(), ClusterError> {
        Box::pin(self.run_as(rand::random(), takeover, leave)).await
    }

    /// Runs with a given ID, so that a simulation can be repeated.
    pub(crate) async fn run_as(
        mut self,
        id: u64,
        takeover: oneshot::Sender<Ownership>,
        leave: CancellationToken,
    ) -> Result<(), ClusterError> {
        self.profile.member_id = Some(id);
        let own = Announcement {
            id,
            profile: self.profile.clone(),
            checkpoints: self.status.borrow().checkpoints,
            ..Announcement::default()
        };
        let shared = Shared {
            roster: Mutex::new(Roster::new(own, self.lease)),
            coordinator: self,
            progress: Arc::default(),
            epoch: OnceLock::new(),
            may_follow: watch::Sender::new(false),
            changed: Notify::new(),
            urgent: Notify::new(),
            poll: Notify::new(),
            leave,
        };
        let mut announcer = pin!(shared.announce());
        // The store's log comes last, so that a busy store cannot delay the announcements.
        let result = tokio::select! {
            biased;
            Err(error) = shared.supervise() => Err(error),
            Err(error) = &mut announcer => {
                shared.report_progress();
                return Err(error);
            }
            result = shared.follow_and_own(takeover) => result,
        };
        shared.report_progress();
        // A gateway that may still be serving must not delay its error.
        let may_be_serving = result.is_err() && shared.is_active();
        if !may_be_serving && shared.roster.lock().has_announced {
            shared.roster.lock().set_phase(GatewayPhase::Silent);
            shared.urgent.notify_one();
            drop(timeout(LEFT_TIMEOUT, announcer).await);
        }
        result
    }
}

impl Shared {
    fn is_active(&self) -> bool {
        self.epoch.get().is_some()
    }

    async fn supervise(&self) -> Result<Infallible, ClusterError> {
        let mut problem = None;
        loop {
            self.report_progress();
            self.reconcile(&mut problem)?;
            drop(timeout(PAUSE, self.changed.notified()).await);
        }
    }

    /// Copies the progress in the store's log to the next announcement, and the checkpoints to the
    /// status.
    fn report_progress(&self) {
        let progress = self.progress.lock().clone();
        let mut roster = self.roster.lock();
        roster.advance(progress.checkpoint);
        if let Some(is_complete) = progress.is_complete {
            roster.own.checkpoints.copy = is_complete.then_some(progress.checkpoint);
        }
        roster.set_report(LogReport {
            epoch: self.epoch.get().copied(),
            position: progress.position,
            lag: progress.lag,
            problem: progress.problem,
            is_lost: progress.is_lost,
        });
        self.coordinator.status.send_if_modified(|status| {
            let is_changed = status.checkpoints != roster.own.checkpoints;
            status.checkpoints = roster.own.checkpoints;
            is_changed
        });
    }

    /// Acts on the current announcements. `problem` is the one that was logged last.
    fn reconcile(&self, problem: &mut Option<String>) -> Result<(), ClusterError> {
        let coordinator = &self.coordinator;
        let mut roster = self.roster.lock();
        if self.leave.is_cancelled() {
            roster.set_phase(GatewayPhase::Leaving);
        } else if roster.may_join()? {
            roster.set_phase(GatewayPhase::Running);
        }
        roster.set_notes(coordinator.notes.borrow().clone());
        roster.probe_late_peers(&*coordinator.probe, Instant::now());
        if roster.is_urgent {
            self.urgent.notify_one();
        }
        update_problem(problem, &roster);

        let view = View::new(&roster);
        // This gateway may have started on an empty log without knowing of the earlier one.
        if view.is_lost() && self.is_active() {
            return Err(ClusterError::Replaced);
        }
        let has_joined = roster.own.phase == GatewayPhase::Running;
        self.may_follow.send_replace(has_joined && !view.is_lost());
        if view.expects_takeover() {
            self.poll.notify_one();
        }
        let status = view.status(problem.clone());
        if *coordinator.status.borrow() != status {
            coordinator.status.send_replace(status);
        }
        Ok(())
    }
}

/// Logs one problem at a time, because an outage affects both logs.
fn update_problem(logged: &mut Option<String>, roster: &Roster) {
    let problems = [&roster.problem, &roster.own.log.problem];
    if logged.is_some() && problems.contains(&&*logged) {
        return;
    }
    let problem = problems.into_iter().flatten().next().cloned();
    match &problem {
        Some(error) => warn!(code = "CLU003", error, "cluster log is unavailable"),
        None if logged.is_some() => info!(code = "CLU004", "cluster log is available again"),
        None => {}
    }
    *logged = problem;
}
