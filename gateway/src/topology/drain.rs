//! Graceful shutdown within `drain_timeout`.
//!
//! | Step | Until | Action |
//! | --- | --- | --- |
//! | 1 | `drain_delay` | The gateway reports that it is not ready, but keeps serving. |
//! | 2 | half of the remaining time | Listeners report their clients as disconnected. Routes to brokers, clients and other routes stop reading, and deliver their buffered messages. |
//! | 3 | 1 s before the deadline | Listeners and brokers stop reading. Routes to weida deliver their buffered messages. |
//! | 4 | the deadline | Clients are disconnected, the routes close, and weida peers are disconnected. |
//!
//! The process performs step 1, and the topology performs the others.
//!
//! Messages that are still undelivered at the deadline are counted in the [`DrainReport`]. A second
//! signal ends all steps at once.

use std::fmt;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;
use weida_engine::TaskScope;
use weida_engine::adapter::{DrainPhases, RoleKind};

use super::Topology;
use crate::monitor::GatewayState;
use crate::route::{RouteHandle, writers_first};

/// The time that is reserved for disconnecting clients and peers.
const DISCONNECT_TIME: Duration = Duration::from_secs(1);
/// How long the last tasks may take to close their connections, even after the deadline.
const CLOSE_TIME: Duration = Duration::from_millis(250);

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
    /// Messages that were unfinished when the routes closed.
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

/// The tasks and routes that a shutdown stops.
#[derive(Debug)]
pub(crate) struct Shutdown {
    state: Arc<GatewayState>,
    phases: Arc<DrainPhases>,
    components: TaskScope,
    background: TaskScope,
    /// The routes that a reload has removed and that still have messages.
    removed_routes: Vec<Arc<RouteHandle>>,
    close_routes: CancellationToken,
}

impl Topology {
    /// Prepares to stop all routes and components.
    pub(crate) fn into_shutdown(self) -> Shutdown {
        // A listener's port must close when its component stops accepting.
        self.active.sockets.close();
        Shutdown {
            state: self.state,
            phases: self.routes.process().shared(),
            components: self.components,
            background: self.background,
            removed_routes: self.routes.draining(),
            close_routes: self.routes.close.clone(),
        }
    }
}

impl Shutdown {
    /// Stops everything within `timeout`. Cancelling `abort` moves the deadline to now.
    pub(crate) async fn run(self, timeout: Duration, abort: &CancellationToken) -> DrainReport {
        let state = self.state;
        let phases = self.phases;
        let start = Instant::now();
        let deadline = start + timeout;
        if !state.is_draining() {
            state.set_draining();
        }
        // A slow subscriber must not use up the time needed to deliver what publishers have sent.
        let halfway = deadline - timeout / 2;
        let soft_deadline = deadline - DISCONNECT_TIME.min(timeout / 2);

        for component in state.components().iter() {
            wait_until(start + timeout / 4, abort, component.handle.before_drain()).await;
        }
        let routes = [&state.routes()[..], &self.removed_routes].concat();
        let routes = writers_first(&routes);
        let (readers, rest): (Vec<_>, Vec<_>) =
            routes.iter().partition(|route| route.config().is_reader());
        let (from_peers, others): (Vec<_>, Vec<_>) = rest
            .into_iter()
            .partition(|route| route.config().is_from_peer());
        // A route with no weida end must be empty before the components stop, because its source
        // and destination stop at the same time. So must a route whose path leads to other routes.
        // Routes of dead letters and replies stay open for the routes that feed them.
        let has_no_weida_end = |route: &&&Arc<RouteHandle>| {
            let config = route.config();
            (!config.is_to_peer() || config.sink.has_readers)
                && !config.carries_dead_letters()
                && config.replies_of().is_none()
        };
        let non_weida_routes: Vec<_> = others.iter().filter(has_no_weida_end).collect();
        for route in &routes {
            route.stop_timer();
            route.engine().drain();
        }
        for route in &non_weida_routes {
            route.engine().set_paused(true);
        }
        wait_until(halfway, abort, phases.stop_sources()).await;
        let running = phases.abort_sources();
        let mut tasks_aborted = if abort.is_cancelled() { 0 } else { running };
        wait_until(halfway, abort, async {
            wait_for_routes(&from_peers).await;
            for route in &non_weida_routes {
                route.engine().finished().await;
            }
            wait_for_routes(&readers).await;
        })
        .await;

        self.components.token().cancel();
        if state.cluster().is_some() {
            // The standby waits for this drain, and the listener would wait until its deadline for
            // publishes that a paused route never admits. Their clients send them again.
            for route in &non_weida_routes {
                let from = route.config().from.as_ref();
                let is_from_listener =
                    from.is_some_and(|from| from.adapter.role == RoleKind::Listener);
                if is_from_listener && route.engine().unfinished() == 0 {
                    route.engine().close();
                }
            }
        }
        // A reader whose destination has stopped spools what it still gets.
        let others = [others, readers].concat();
        wait_until(soft_deadline, abort, wait_for_routes(&others)).await;
        let stopped = abort.run_until_cancelled(self.components.finish_by(deadline));
        tasks_aborted += stopped.await.map_or(1, |finished| finished.aborted);
        // Wait again, because a component may push messages that it has already read until its task
        // exits.
        wait_until(soft_deadline, abort, wait_for_routes(&others)).await;

        let before_close = state.totals();
        self.close_routes.cancel();
        routes.iter().for_each(|route| route.engine().close());
        // Closing the routes has completed the remaining messages. Now send the delivery reports
        // that weida senders requested for them.
        wait_until(deadline, abort, async {
            for route in routes.iter() {
                route.reports().finished().await;
            }
        })
        .await;
        let now = Instant::now();
        phases.set_deadline(if abort.is_cancelled() {
            now
        } else {
            // Leave some time for the last transport receipts, even if another component has used
            // up the whole timeout.
            deadline.max(now + CLOSE_TIME / 2)
        });
        let _: weida_engine::ShutdownSummary = self
            .background
            .finish_by(deadline.max(now) + CLOSE_TIME)
            .await;

        let totals = state.totals();
        DrainReport {
            delivered: totals.delivered,
            settled: totals.delivered + totals.not_forwarded,
            spooled: totals.spooled,
            requeued: totals.requeued.saturating_sub(before_close.requeued),
            dropped: totals.dropped,
            unsettled: before_close.unsettled,
            lost: totals.dropped.saturating_sub(before_close.dropped),
            tasks_aborted,
            took: start.elapsed(),
        }
    }
}

/// Waits for `work`, at most until `deadline` or `abort`.
async fn wait_until(deadline: Instant, abort: &CancellationToken, work: impl Future<Output = ()>) {
    abort.run_until_cancelled(timeout_at(deadline, work)).await;
}

/// Waits until the routes have finished their messages and reports.
async fn wait_for_routes(routes: &[&Arc<RouteHandle>]) {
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
            components,
            background: scope(),
            removed_routes: Vec::new(),
            close_routes: CancellationToken::new(),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn stuck_component_is_aborted_at_the_timeout() {
        let abort = CancellationToken::new();
        let report = shutdown_with_stuck_component().run(TIMEOUT, &abort).await;
        assert_eq!((report.took, report.tasks_aborted), (TIMEOUT, 1));
    }
}
