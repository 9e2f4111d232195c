//! Starts and stops the tasks of a broker's route groups.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use futures_util::future::join_all;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tracing::{Instrument, Span};
use weida_engine::RouteId;
use weida_engine::adapter::{ComponentError, Task};

/// How long a remaining route waits for the sink of a removed one.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(2);

/// The route ends that share connections to a broker, and so start and stop together.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct RouteGroup {
    /// The routes that read from the broker.
    pub sources: Vec<RouteId>,
    /// The routes that write to it.
    pub sinks: Vec<RouteId>,
}

impl RouteGroup {
    /// Creates the group of a source that is alone.
    #[must_use]
    pub fn source(route: &RouteId) -> Self {
        Self {
            sources: vec![route.clone()],
            sinks: Vec::new(),
        }
    }

    pub(super) fn sink(route: &RouteId) -> Self {
        Self {
            sources: Vec::new(),
            sinks: vec![route.clone()],
        }
    }

    pub(super) fn routes(&self) -> impl Iterator<Item = &RouteId> {
        self.sources.iter().chain(&self.sinks)
    }

    /// Returns whether this group may continue the work of `old`, even under another route ID.
    ///
    /// A sink does not wait for a source, which may need that sink to finish its messages.
    fn may_succeed(&self, old: &Self) -> bool {
        let both_write = !self.sinks.is_empty() && !old.sinks.is_empty();
        self.both_read(old) || both_write
    }

    const fn both_read(&self, other: &Self) -> bool {
        !self.sources.is_empty() && !other.sources.is_empty()
    }

    fn shares_route(&self, other: &Self) -> bool {
        self.routes()
            .any(|route| other.routes().any(|other| other == route))
    }
}

pub(super) struct GroupTask {
    pub(super) group: RouteGroup,
    pub(super) task: Task,
    pub(super) span: Span,
}

/// The change from one configuration to the next.
#[derive(Default)]
pub(super) struct Update {
    /// The groups that keep running. All others stop.
    pub(super) kept: HashSet<RouteGroup>,
    pub(super) added: Vec<GroupTask>,
    /// The removed routes, whose sinks run until these tokens are cancelled.
    pub(super) draining: HashMap<RouteId, CancellationToken>,
}

#[derive(Clone)]
struct TaskLifetime {
    stop: CancellationToken,
    ended: CancellationToken,
}

/// Waits until the predecessors of `group` have ended.
///
/// A new route, such as a renamed one, waits for their whole drain. One that was running waits for
/// [`HANDOVER_TIMEOUT`], and then stops those that it cannot run beside.
async fn wait_for_handover(group: &RouteGroup, mut predecessors: Vec<(RouteGroup, TaskLifetime)>) {
    if predecessors.iter().any(|(old, _)| group.shares_route(old)) {
        let _: Result<(), _> = timeout(HANDOVER_TIMEOUT, all_ended(&predecessors)).await;
        predecessors.retain(|(old, _)| group.shares_route(old) || group.both_read(old));
        for (_, task) in &predecessors {
            task.stop.cancel();
        }
    }
    all_ended(&predecessors).await;
}

async fn all_ended(tasks: &[(RouteGroup, TaskLifetime)]) {
    for (_, task) in tasks {
        task.ended.cancelled().await;
    }
}

/// The owner of the tasks of one broker.
pub(super) struct Supervisor {
    tasks: JoinSet<Result<(), ComponentError>>,
    active: Vec<(RouteGroup, TaskLifetime)>,
    stopping: Vec<(RouteGroup, TaskLifetime)>,
    stop: CancellationToken,
    close_timeout: Duration,
}

impl Supervisor {
    pub(super) fn new(shutdown: &CancellationToken, close_timeout: Duration) -> Self {
        Self {
            tasks: JoinSet::new(),
            active: Vec::new(),
            stopping: Vec::new(),
            stop: shutdown.child_token(),
            close_timeout,
        }
    }

    /// Applies updates until the shutdown or the failure of a task, and then stops all tasks.
    pub(super) async fn run(
        mut self,
        first: Update,
        mut updates: mpsc::Receiver<Update>,
    ) -> Result<(), ComponentError> {
        self.apply(first);
        let mut result = Ok(());
        while result.is_ok() {
            tokio::select! {
                () = self.stop.cancelled() => break,
                Some(update) = updates.recv() => self.apply(update),
                Some(ended) = self.tasks.join_next() => {
                    result = ended.unwrap_or_else(|panic| Err(panic.into()));
                }
            }
        }
        self.stop.cancel();
        while let Some(ended) = self.tasks.join_next().await {
            let ended = ended.unwrap_or_else(|panic| Err(panic.into()));
            result = result.and(ended);
        }
        result
    }

    fn apply(&mut self, update: Update) {
        self.stopping
            .retain(|(_, lifetime)| !lifetime.ended.is_cancelled());
        let replaced = self
            .active
            .extract_if(.., |(group, _)| !update.kept.contains(group));
        for (group, lifetime) in replaced {
            let draining = group
                .sinks
                .iter()
                .filter_map(|route| update.draining.get(route));
            let drained = join_all(draining.cloned().map(CancellationToken::cancelled_owned));
            let stop = lifetime.stop.clone();
            self.tasks.spawn(async move {
                stop.run_until_cancelled(drained).await;
                stop.cancel();
                Ok(())
            });
            self.stopping.push((group, lifetime));
        }
        for added in update.added {
            self.start(added);
        }
    }

    /// Starts a task after its predecessors have ended, because two at once would break the order.
    fn start(&mut self, GroupTask { group, task, span }: GroupTask) {
        let predecessors = self
            .stopping
            .iter()
            .filter(|(old, _)| group.may_succeed(old));
        let predecessors: Vec<_> = predecessors.cloned().collect();
        let lifetime = TaskLifetime {
            stop: self.stop.child_token(),
            ended: CancellationToken::new(),
        };
        let stop = lifetime.stop.clone();
        let ended = lifetime.ended.clone().drop_guard();
        let close_timeout = self.close_timeout;
        self.active.push((group.clone(), lifetime));
        let run = async move {
            let _ended = ended;
            wait_for_handover(&group, predecessors).await;
            if stop.is_cancelled() {
                return Ok(());
            }
            let overdue = async {
                stop.cancelled().await;
                sleep(close_timeout).await;
            };
            tokio::select! {
                biased;
                result = task.run(stop.clone()) => result,
                () = overdue => Ok(()),
            }
        };
        self.tasks.spawn(run.instrument(span));
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use parking_lot::Mutex;
    use tokio::time::Instant;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    /// Reloads after 10 s and shuts down after 20 s. A task takes a second to stop, and the route
    /// `removed` takes five to drain. Returns when each task of `before` and `added` ran.
    async fn run_times(
        before: &[RouteGroup],
        kept: &[RouteGroup],
        added: &[RouteGroup],
    ) -> Vec<(u64, u64)> {
        let start = Instant::now();
        let times = Arc::new(Mutex::new(Vec::new()));
        let task = |group: &RouteGroup| {
            let times = Arc::clone(&times);
            let index = times.lock().len();
            times.lock().push((0, 0));
            let task = Task::new(move |stop| async move {
                let started = start.elapsed().as_secs();
                stop.cancelled().await;
                sleep(SECOND).await;
                times.lock()[index] = (started, start.elapsed().as_secs());
                Ok(())
            });
            GroupTask {
                group: group.clone(),
                task,
                span: Span::none(),
            }
        };
        let first = Update {
            added: before.iter().map(task).collect(),
            ..Update::default()
        };
        let drained = CancellationToken::new();
        let next = Update {
            kept: kept.iter().cloned().collect(),
            added: added.iter().map(task).collect(),
            draining: [("removed".into(), drained.clone())].into(),
        };
        let shutdown = CancellationToken::new();
        let (updates, receiver) = mpsc::channel(1);
        let operator = async {
            sleep(SECOND * 10).await;
            updates.send(next).await.unwrap();
            sleep(SECOND * 5).await;
            drained.cancel();
            sleep(SECOND * 5).await;
            shutdown.cancel();
        };
        let supervisor = Supervisor::new(&shutdown, SECOND * 3);
        tokio::join!(supervisor.run(first, receiver), operator)
            .0
            .unwrap();
        times.lock().clone()
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_new_source_waits_for_a_replaced_source() {
        let before = ["kept", "changed"].map(|id| RouteGroup::source(&id.into()));
        let added = [before[1].clone(), RouteGroup::sink(&"changed".into())];
        let times = run_times(&before, &before[..1], &added).await;
        assert_eq!(times, [(0, 21), (0, 11), (11, 21), (10, 21)]);
    }

    #[tokio::test(start_paused = true)]
    async fn removed_route_keeps_its_sink_until_it_has_drained() {
        let removed = "removed".into();
        let before = [RouteGroup::source(&removed), RouteGroup::sink(&removed)];
        assert_eq!(run_times(&before, &[], &[]).await, [(0, 11), (0, 16)]);
        let added = [RouteGroup::sink(&"new".into())];
        let times = run_times(&before, &[], &added).await;
        assert_eq!(times, [(0, 11), (0, 16), (16, 21)]);
    }

    #[tokio::test(start_paused = true)]
    async fn changed_route_waits_only_briefly_for_a_removed_one() {
        let before = ["changed", "removed"].map(|id| RouteGroup::sink(&id.into()));
        let times = run_times(&before, &[], &before[..1]).await;
        assert_eq!(times, [(0, 11), (0, 16), (12, 21)]);
    }

    #[tokio::test(start_paused = true)]
    async fn removed_route_drains_only_briefly_on_a_connection_that_another_needs() {
        let after = RouteGroup::sink(&"kept".into());
        let mut before = after.clone();
        before.sinks.push("removed".into());
        let times = run_times(&[before], &[], &[after]).await;
        assert_eq!(times, [(0, 13), (13, 21)]);
    }
}
