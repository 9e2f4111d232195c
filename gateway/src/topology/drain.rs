//! Graceful shutdown within `drain_timeout`.
//!
//! For `drain_delay`, the process reports that it is not ready, but keeps serving. The topology
//! then stops in stages. The function `stages` lists them in order, with their deadlines.
//!
//! Messages that are still undelivered at the deadline return to their sources or are stored, and are
//! counted in the [`DrainReport`]. A second signal ends all stages at once.

use std::fmt;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;
use weida_engine::adapter::{DrainPhases, RoleKind};
use weida_engine::{DropCause, TaskScope};

use super::Topology;
use crate::monitor::{GatewayState, Totals};
use crate::route::summary::EndPeriods;
use crate::route::{RouteHandle, writers_first};

/// The time that is reserved for disconnecting clients and peers.
const DISCONNECT_TIME: Duration = Duration::from_secs(1);
/// How long the last tasks may take to close their connections, even after the deadline.
const CLOSE_TIME: Duration = Duration::from_millis(250);
/// How long the routes may take to store their last messages, even after the deadline.
const STORE_TIME: Duration = Duration::from_secs(5);

/// A step of the shutdown.
#[derive(Clone, Copy, Debug)]
enum Stage {
    /// Listeners report their clients as disconnected.
    NotifyComponents,
    /// Timers, the sources of weida routes and the routes with no weida end stop reading.
    StopSources,
    /// Routes to brokers, clients and other routes deliver their buffered messages, and then the
    /// summaries of their open periods.
    EmptyRoutesToComponents,
    /// Listeners and brokers stop reading.
    StopComponents,
    /// Routes to weida deliver their buffered messages. A reader whose destination has stopped
    /// spools what it still gets.
    EmptyRemainingRoutes,
    /// Clients are disconnected, and the components' tasks end.
    JoinComponents,
    /// The routes store the undelivered messages that no source will send again.
    StoreRest,
    /// The routes complete their remaining messages, and send weida's delivery reports for them.
    CloseRoutes,
    /// Weida peers are disconnected.
    DisconnectPeers,
}

/// Returns the stages in order, each with the time at which it stops waiting.
fn stages(start: Instant, timeout: Duration) -> [(Stage, Instant); 10] {
    let deadline = start + timeout;
    // A slow subscriber must not use up the time needed to deliver what publishers have sent.
    let halfway = deadline - timeout / 2;
    let soft_deadline = deadline - DISCONNECT_TIME.min(timeout / 2);
    [
        (Stage::NotifyComponents, start + timeout / 4),
        (Stage::StopSources, halfway),
        (Stage::EmptyRoutesToComponents, halfway),
        (Stage::StopComponents, halfway),
        (Stage::EmptyRemainingRoutes, soft_deadline),
        (Stage::JoinComponents, deadline),
        // A component may push messages that it has already read until its task exits.
        (Stage::EmptyRemainingRoutes, soft_deadline),
        (Stage::StoreRest, deadline),
        (Stage::CloseRoutes, deadline),
        (Stage::DisconnectPeers, deadline),
    ]
}

/// The result of a shutdown.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct DrainReport {
    /// Messages delivered since startup.
    pub delivered: u64,
    /// Messages delivered, filtered, expired or dead-lettered since startup.
    pub settled: u64,
    /// Messages that wait in the store for the next start.
    pub spooled: u64,
    /// Unfinished messages that their sources redeliver.
    pub requeued: u64,
    /// Messages dropped since startup.
    pub dropped: u64,
    /// Messages that were requeued or dropped when the routes closed.
    pub unsettled: u64,
    /// Unfinished messages that are lost, because no source will redeliver them and they are not in
    /// the spool.
    pub lost: u64,
    /// Tasks that had to be aborted.
    pub tasks_aborted: usize,
    /// How long the shutdown took.
    pub took: Duration,
}

impl DrainReport {
    /// Returns whether no message was lost and every task ended in time.
    #[must_use]
    pub const fn is_complete(&self) -> bool {
        self.lost == 0 && self.tasks_aborted == 0
    }
}

impl fmt::Display for DrainReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "delivered {}, settled {}, spooled {}, requeued {}, dropped {}, unsettled {}",
            self.delivered, self.settled, self.spooled, self.requeued, self.dropped, self.unsettled
        )
    }
}

/// The routes of a shutdown. In each list, the writers of a path come before its readers.
#[derive(Debug, Default)]
struct RouteGroups {
    /// Includes the routes that a reload has removed and that still have messages.
    all: Vec<Arc<RouteHandle>>,
    readers: Vec<Arc<RouteHandle>>,
    from_peers: Vec<Arc<RouteHandle>>,
    /// Those that are in neither `readers` nor `from_peers`.
    others: Vec<Arc<RouteHandle>>,
    /// Those of `others` that must be empty before the components stop.
    non_weida: Vec<Arc<RouteHandle>>,
}

impl RouteGroups {
    fn new(routes: &[Arc<RouteHandle>]) -> Self {
        let mut groups = Self::default();
        for route in writers_first(routes) {
            let config = route.config();
            if config.is_reader() {
                groups.readers.push(Arc::clone(&route));
            } else if config.is_from_peer() {
                groups.from_peers.push(Arc::clone(&route));
            } else {
                groups.others.push(Arc::clone(&route));
                // Without a weida end, the source and the destination stop at the same time. That
                // includes a route whose path leads to other routes. Routes of dead letters,
                // replies and summaries stay open for the routes that feed them.
                if (!config.is_to_peer() || config.sink.has_readers()) && !config.is_carrier() {
                    groups.non_weida.push(Arc::clone(&route));
                }
            }
            groups.all.push(route);
        }
        groups
    }

    /// Returns how many messages the routes have dropped because a source, a sink or they themselves
    /// were closed. One that was in flight then has used up its only attempt.
    fn abandoned(&self) -> u64 {
        let abandoned = |route: &Arc<RouteHandle>| {
            let dropped = route.engine().counters().dropped;
            dropped.of(DropCause::Shutdown) + dropped.of(DropCause::AttemptsExhausted)
        };
        self.all.iter().map(abandoned).sum()
    }
}

/// The tasks and routes that a shutdown stops.
#[derive(Debug)]
pub(crate) struct Shutdown {
    state: Arc<GatewayState>,
    phases: Arc<DrainPhases>,
    routes: RouteGroups,
    stop_components: CancellationToken,
    close_routes: CancellationToken,
    /// Taken by [`Stage::JoinComponents`].
    components: Option<TaskScope>,
    /// Taken by [`Stage::DisconnectPeers`].
    background: Option<TaskScope>,
    tasks_aborted: usize,
    before_close: Totals,
}

impl Topology {
    /// Prepares to stop all routes and components.
    pub(crate) fn into_shutdown(self) -> Shutdown {
        // A listener's port must close when its component stops accepting.
        self.active.sockets.close();
        let mut routes = self.state.routes().to_vec();
        routes.extend(self.routes.draining());
        Shutdown {
            state: self.state,
            phases: self.routes.process().shared(),
            routes: RouteGroups::new(&routes),
            stop_components: self.components.token().clone(),
            close_routes: self.routes.close.clone(),
            components: Some(self.components),
            background: Some(self.background),
            tasks_aborted: 0,
            before_close: Totals::default(),
        }
    }
}

impl Shutdown {
    /// Stops everything within `timeout`. Cancelling `abort` moves the deadline to now.
    pub(crate) async fn run(mut self, timeout: Duration, abort: &CancellationToken) -> DrainReport {
        let start = Instant::now();
        if !self.state.is_draining() {
            self.state.set_draining();
        }
        let lost_before = self.routes.abandoned();
        for (stage, deadline) in stages(start, timeout) {
            self.run_stage(stage, deadline, abort).await;
        }
        let totals = self.state.totals();
        let requeued = totals.requeued.saturating_sub(self.before_close.requeued);
        DrainReport {
            delivered: totals.delivered,
            settled: totals.delivered + totals.not_forwarded,
            spooled: totals.spooled,
            requeued,
            dropped: totals.dropped,
            unsettled: requeued + totals.dropped.saturating_sub(self.before_close.dropped),
            lost: self.routes.abandoned() - lost_before,
            tasks_aborted: self.tasks_aborted,
            took: start.elapsed(),
        }
    }

    /// Runs one stage. `deadline` and `abort` end its waits, but skip none of its actions.
    async fn run_stage(&mut self, stage: Stage, deadline: Instant, abort: &CancellationToken) {
        let routes = &self.routes;
        match stage {
            Stage::NotifyComponents => {
                for component in self.state.components().iter() {
                    wait_until(deadline, abort, component.handle.before_drain()).await;
                }
            }
            Stage::StopSources => {
                for route in &routes.all {
                    route.stop_timer();
                    route.engine().stop();
                }
                for route in &routes.non_weida {
                    route.engine().pause_input();
                }
                wait_until(deadline, abort, self.phases.stop_sources()).await;
                let running = self.phases.abort_sources();
                if !abort.is_cancelled() {
                    self.tasks_aborted += running;
                }
            }
            Stage::EmptyRoutesToComponents => {
                wait_until(deadline, abort, async {
                    wait_for_routes(&routes.from_peers).await;
                    for route in &routes.non_weida {
                        route.engine().finished().await;
                    }
                    wait_for_routes(&routes.readers).await;
                    end_periods(&routes.all, EndPeriods::Send).await;
                })
                .await;
            }
            Stage::StopComponents => {
                self.stop_components.cancel();
                if self.state.cluster().is_some() {
                    end_empty_listener_routes(&routes.non_weida);
                }
            }
            Stage::EmptyRemainingRoutes => {
                wait_until(deadline, abort, async {
                    wait_for_routes(&routes.others).await;
                    wait_for_routes(&routes.readers).await;
                })
                .await;
            }
            Stage::JoinComponents => {
                if let Some(components) = self.components.take() {
                    let stopped = abort.run_until_cancelled(components.finish_by(deadline));
                    self.tasks_aborted += stopped.await.map_or(1, |finished| finished.aborted);
                }
            }
            Stage::StoreRest => {
                for route in &routes.all {
                    route.engine().start_storing();
                }
                let stored = join_all(routes.all.iter().map(|route| route.engine().stored()));
                let deadline = deadline.max(Instant::now() + STORE_TIME);
                wait_until(deadline, abort, stored).await;
                wait_until(deadline, abort, end_periods(&routes.all, EndPeriods::Store)).await;
            }
            Stage::CloseRoutes => {
                self.before_close = self.state.totals();
                self.close_routes.cancel();
                routes.all.iter().for_each(|route| route.engine().close());
                wait_until(deadline, abort, async {
                    for route in &routes.all {
                        route.reports().finished().await;
                    }
                })
                .await;
            }
            Stage::DisconnectPeers => {
                let now = Instant::now();
                self.phases.set_deadline(if abort.is_cancelled() {
                    now
                } else {
                    // Leave some time for the last transport receipts, even if another component
                    // has used up the whole timeout.
                    deadline.max(now + CLOSE_TIME / 2)
                });
                if let Some(background) = self.background.take() {
                    let _: weida_engine::ShutdownSummary =
                        background.finish_by(deadline.max(now) + CLOSE_TIME).await;
                }
            }
        }
    }
}

/// Shortens the drain for which a standby waits. A listener would wait until its deadline for
/// publishes that a paused route never admits. Their clients send them again.
fn end_empty_listener_routes(routes: &[Arc<RouteHandle>]) {
    for route in routes {
        let from = route.config().from.as_ref();
        let is_from_listener = from.is_some_and(|from| from.adapter.role == RoleKind::Listener);
        if is_from_listener && route.engine().unfinished() == 0 {
            route.engine().start_storing();
        }
    }
}

/// Waits for `work`, at most until `deadline` or `abort`.
async fn wait_until(deadline: Instant, abort: &CancellationToken, work: impl Future) {
    abort.run_until_cancelled(timeout_at(deadline, work)).await;
}

async fn end_periods(routes: &[Arc<RouteHandle>], how: EndPeriods) {
    join_all(routes.iter().map(|route| route.end_periods(how))).await;
}

/// Waits until the routes have finished their messages and reports.
async fn wait_for_routes(routes: &[Arc<RouteHandle>]) {
    for route in routes {
        route.engine().finished().await;
        route.reports().finished().await;
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use weida_core::Fingerprint;
    use weida_engine::metrics::MetricsScope;

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(8);

    /// Returns the shutdown of a gateway with one component that never stops.
    fn shutdown_with_stuck_component() -> Shutdown {
        let scope = || TaskScope::new(&CancellationToken::new(), TIMEOUT);
        let mut components = scope();
        components.spawn(pending());
        Shutdown {
            state: GatewayState::new(
                "test".into(),
                Fingerprint::of_spki(&[1]),
                MetricsScope::default(),
            ),
            phases: Arc::default(),
            routes: RouteGroups::default(),
            stop_components: components.token().clone(),
            close_routes: CancellationToken::new(),
            components: Some(components),
            background: Some(scope()),
            tasks_aborted: 0,
            before_close: Totals::default(),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn stuck_component_is_aborted_at_the_timeout() {
        let abort = CancellationToken::new();
        let report = shutdown_with_stuck_component().run(TIMEOUT, &abort).await;
        assert_eq!((report.took, report.tasks_aborted), (TIMEOUT, 1));
    }
}
