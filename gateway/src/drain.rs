//! The end: bounded, counted, one line (`gateway.md` 7.3, [weida BR-17]).
//!
//! | Step | At most | What |
//! | --- | --- | --- |
//! | a | at once | not ready any more |
//! | b | `drain_delay` | keep serving; what is left of `drain_timeout` is the time of the other steps |
//! | c | until half of the time | stop reading weida, and the sources of routes between two foreign ends; what came goes to its end while foreign clients and brokers can take it |
//! | d, e | until 1 s before the deadline | foreign listeners stop accepting and reading; messages on their way to weida go to their end, sources are settled |
//! | f | rest | foreign clients are told, weida drains and closes |
//! | g | - | one summary line |
//!
//! What is left at the deadline is cut and counted; a second signal cuts at once.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;
use weida_bridge::Scope;

use crate::config::valid::{ForeignEnd, Gateway};
use crate::route::RouteHandle;
use crate::state::{State, Totals};

/// Kept for telling clients and for weida's own drain.
const FAREWELL: Duration = Duration::from_secs(1);

/// How long adapters may take for their last messages: they have the second half of what `drain_delay` leaves, and a second of that is
/// for the last words, or half of it where it is short.
pub(crate) fn drain_of_adapters(gateway: &Gateway) -> Duration {
    let left = gateway.drain_timeout.saturating_sub(gateway.drain_delay);
    left / 2 - FAREWELL.min(left / 4)
}

/// Everything that ends.
#[derive(Debug)]
pub struct Ending {
    /// What the process shows.
    pub state: Arc<State>,
    /// Tasks that read weida endpoints.
    pub sources: Scope,
    /// Tasks that keep destinations dialled.
    pub dials: Scope,
    /// Adapters; their token tells them to end politely.
    pub adapters: Scope,
    /// The weida runtime.
    pub runtime: weida::Runtime,
    /// Cuts every message.
    pub cut: CancellationToken,
    /// A second signal.
    pub abort: CancellationToken,
}

/// How a drain went.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct DrainReport {
    /// Messages that reached what their route asks for, over the whole life.
    pub delivered: u64,
    /// Of those and of the ones with a definite other end: answered to their source, over the whole life.
    pub settled: u64,
    /// Messages that wait in the store for the next start.
    pub spooled: u64,
    /// Messages that were cut and that their sources redeliver.
    pub requeued: u64,
    /// Messages lost with a cause, over the whole life.
    pub dropped: u64,
    /// Messages without an end when the time was over; they were cut.
    pub unsettled: u64,
    /// Messages that were cut and that neither a source nor the spool has.
    pub lost: u64,
    /// weida transfers whose receipt came during the drain.
    pub weida_delivered: u64,
    /// weida transfers without a receipt.
    pub weida_outstanding: u64,
    /// Tasks that had to be cut.
    pub tasks_cut: usize,
    /// How long it took.
    pub took: Duration,
}

impl DrainReport {
    /// Returns whether no message was lost and every task ended in time.
    #[must_use]
    pub const fn is_complete(&self) -> bool {
        self.lost == 0 && self.tasks_cut == 0
    }
}

impl fmt::Display for DrainReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            delivered,
            settled,
            spooled,
            requeued,
            dropped,
            unsettled,
            ..
        } = self;
        write!(
            f,
            "delivered {delivered}, settled {settled}, spooled {spooled}, requeued {requeued}, dropped {dropped}, unsettled {unsettled}"
        )
    }
}

impl Ending {
    /// Ends everything within `drain_timeout`, of which the first `drain_delay` is still served.
    pub async fn run(self, drain_timeout: Duration, drain_delay: Duration) -> DrainReport {
        let Self {
            state,
            sources,
            dials,
            adapters,
            runtime,
            cut,
            abort,
        } = self;
        let begun = Instant::now();
        // From the first moment on: whoever kills what is left counts from there, and not from the end of the delay.
        let deadline = begun + drain_timeout;
        state.set_draining();
        if !drain_delay.is_zero() {
            let _: Option<()> = abort
                .run_until_cancelled(tokio::time::sleep(drain_delay))
                .await;
        }
        let left = deadline.saturating_duration_since(Instant::now());
        let soft = deadline - FAREWELL.min(left / 2);
        // A slow reader on the foreign side must not use up the time of what its publishers sent.
        let half = deadline - left / 2;
        // A second signal moves every deadline to now.
        let aborted = || abort.clone().cancelled_owned();

        let routes = state.routes();
        let routes = &**routes;
        for route in routes {
            route.engine().drain();
        }
        // Both adapters of such a route end at the same moment, so its source is told before that.
        // Dead letters come from routes that have to end first.
        let is_across = |it: &&Arc<RouteHandle>| {
            let config = it.config();
            let letters = matches!(config.from.foreign(), Some(ForeignEnd::Letters(_)));
            config.weida().is_none() && !letters
        };
        let across: Vec<_> = routes.iter().filter(is_across).cloned().collect();
        for route in &across {
            let _was_running: bool = route.engine().set_paused(true);
        }
        // Nothing more comes from weida; what came goes out while the foreign side is still there to take it.
        let sources = sources.finish_by(half);
        let mut tasks_cut = tokio::select! {
            biased;
            () = aborted() => 0,
            finished = sources => finished.cut,
        };
        until(half, aborted(), async {
            finished(routes, true).await;
            for route in &across {
                route.engine().finished().await;
            }
        })
        .await;
        // Adapters stop accepting and reading, and settle what the routes still owe them.
        let stopping = adapters.token().clone();
        stopping.cancel();
        until(soft, aborted(), finished(routes, false)).await;
        let adapters = adapters.finish_by(deadline);
        tasks_cut += tokio::select! {
            biased;
            () = aborted() => 1,
            finished = adapters => finished.cut,
        };
        // An adapter may hand in what it had read until its last moment.
        until(soft, aborted(), finished(routes, false)).await;
        let before_cut = state.totals();
        cut.cancel();
        for route in routes {
            route.engine().close();
        }
        // Closing ends the waits of pushers that asked for a report.
        until(deadline, aborted(), async {
            for route in routes {
                route.reports().finished().await;
            }
        })
        .await;
        dials.token().cancel();
        let _ended: weida_bridge::Finished = dials.finish_by(deadline).await;
        let left = deadline.saturating_duration_since(Instant::now());
        let left = if abort.is_cancelled() {
            Duration::ZERO
        } else {
            left.max(Duration::from_millis(100))
        };
        let drained = runtime.drain(left).await;
        let totals = state.totals();
        DrainReport {
            delivered: totals.delivered,
            settled: settled(&totals),
            spooled: totals.spooled,
            requeued: totals.requeued.saturating_sub(before_cut.requeued),
            dropped: totals.dropped,
            unsettled: before_cut.unsettled,
            lost: totals.dropped.saturating_sub(before_cut.dropped),
            weida_delivered: drained.delivered,
            weida_outstanding: drained.outstanding,
            tasks_cut,
            took: begun.elapsed(),
        }
    }
}

const fn settled(totals: &Totals) -> u64 {
    totals.delivered + totals.set_aside
}

/// Waits for `what`, at most until `at` or the abort.
async fn until(at: Instant, aborted: impl Future<Output = ()>, what: impl Future<Output = ()>) {
    tokio::select! {
        biased;
        () = aborted => {}
        _done = timeout_at(at, what) => {}
    }
}

/// Waits until the routes from weida, or all others, have finished their messages and reports.
async fn finished(routes: &[Arc<RouteHandle>], from_weida: bool) {
    for route in routes {
        if route.config().from.weida().is_some() == from_weida {
            route.engine().finished().await;
            route.reports().finished().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use weida::RuntimeConfig;

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(8);
    const DELAY: Duration = Duration::from_secs(5);

    /// A process without routes whose adapter never ends by itself.
    fn stubborn() -> Ending {
        let never = CancellationToken::new();
        let scope = || Scope::new(&never, TIMEOUT);
        let mut adapters = scope();
        adapters.spawn(pending());
        let identity = weida::Identity::generate().unwrap();
        Ending {
            state: State::new(
                "test".into(),
                identity.fingerprint().unwrap(),
                Vec::new(),
                Vec::new(),
            ),
            sources: scope(),
            dials: scope(),
            adapters,
            runtime: weida::Runtime::new(RuntimeConfig::default()).unwrap(),
            cut: CancellationToken::new(),
            abort: CancellationToken::new(),
        }
    }

    /// `drain_timeout` bounds the whole drain: whoever kills the process afterwards counts from the signal.
    #[tokio::test(start_paused = true)]
    async fn gateway_rule_10_the_delay_is_part_of_the_drains_time() {
        for delay in [Duration::ZERO, DELAY] {
            let report = stubborn().run(TIMEOUT, delay).await;
            assert_eq!((report.took, report.tasks_cut), (TIMEOUT, 1), "{delay:?}");
        }
    }

    /// Until the delay is over everything is served as before, only not ready any more.
    #[tokio::test(start_paused = true)]
    async fn gateway_7_3_nothing_stops_before_the_delay_is_over() {
        let ending = stubborn();
        let (state, adapters) = (Arc::clone(&ending.state), ending.adapters.token().clone());
        let begun = Instant::now();
        let told = async {
            adapters.cancelled().await;
            begun.elapsed()
        };
        let (report, told) = tokio::join!(ending.run(TIMEOUT, DELAY), told);
        assert!(state.is_draining());
        assert_eq!((told, report.took), (DELAY, TIMEOUT));
    }
}
