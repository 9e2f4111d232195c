//! Logs drops and rejections that are too frequent to log one by one.
//!
//! The event loop (`event_loop.rs`) compares their counters once a second. It logs the first
//! increase at once, and later ones at most once a minute. The metrics have the exact numbers.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use tracing::warn;
use weida_engine::RouteId;
use weida_engine::adapter::WatchedCounter;
use weida_engine::metrics::{CopyDropCause, MetricsScope, ReportLossCause, label};

use crate::config::Config;
use crate::monitor::GatewayState;
use crate::route::RouteHandle;
use crate::telemetry::logging;

/// Minimum interval between two log lines about one counter.
const LOG_INTERVAL: Duration = Duration::from_mins(1);
/// Minimum interval between two summaries of suppressed log lines.
const SUMMARY_INTERVAL: Duration = Duration::from_secs(10);

/// The value of a counter when it was last logged.
#[derive(Debug, Default)]
struct LoggedCount {
    count: u64,
    at: Option<Instant>,
}

impl LoggedCount {
    /// Returns the increase since the last line, if another line is due.
    fn increase(&mut self, count: u64, now: Instant) -> Option<u64> {
        let increase = count.saturating_sub(self.count);
        if increase == 0 || self.at.is_some_and(|at| now < at + LOG_INTERVAL) {
            return None;
        }
        self.count = count;
        self.at = Some(now);
        Some(increase)
    }
}

/// The counters of all routes and listeners.
#[derive(Debug, Default)]
pub(crate) struct CounterWatch {
    /// For each route: the dropped copies for weida subscribers, and the dropped delivery reports
    /// for weida pushers.
    routes: HashMap<RouteId, (LoggedCount, LoggedCount)>,
    /// Keyed by listener name and by index into the adapter's list of watched counters.
    listeners: HashMap<(Arc<str>, usize), LoggedCount>,
    summarized_at: Option<Instant>,
}

impl CounterWatch {
    /// Logs the counters that have increased.
    pub(super) fn check(&mut self, state: &GatewayState, config: &Config, now: Instant) {
        let mut previous = std::mem::take(&mut self.routes);
        for route in state.routes().iter() {
            let mut logged = previous.remove(route.id()).unwrap_or_default();
            check_route(route, &mut logged, now);
            self.routes.insert(route.id().clone(), logged);
        }
        self.check_listeners(state, config, now);
    }

    /// Logs how many lines the process has suppressed.
    pub(super) fn summarize_suppressed(&mut self, now: Instant) {
        if self
            .summarized_at
            .is_none_or(|at| now >= at + SUMMARY_INTERVAL)
        {
            for (site, lines) in logging::take_suppressed() {
                self.summarized_at = Some(now);
                warn!(
                    code = "LOG001",
                    site, lines, "repeated log lines suppressed"
                );
            }
        }
    }

    fn check_listeners(&mut self, state: &GatewayState, config: &Config, now: Instant) {
        state.refresh_metrics();
        let mut previous = std::mem::take(&mut self.listeners);
        for listener in config.listeners() {
            let metrics = state.metrics().with_label(label::LISTENER, &*listener.name);
            for (index, counter) in listener.adapter.watched.iter().enumerate() {
                let key = (Arc::clone(&listener.name), index);
                let mut logged = previous.remove(&key).unwrap_or_default();
                if let Some(increase) = logged.increase(watched_total(&metrics, counter), now) {
                    (counter.log)(&listener.name, increase);
                }
                self.listeners.insert(key, logged);
            }
        }
    }
}

/// Adds up the series that `counter` selects.
fn watched_total(metrics: &MetricsScope, counter: &WatchedCounter) -> u64 {
    let mut total = 0;
    for (labels, count) in metrics.values(&counter.metric) {
        let has =
            |(name, value): (&'static str, &'static str)| labels.contains(&(name, value.into()));
        if counter.labels.iter().copied().all(has) && !counter.except.is_some_and(has) {
            total += count as u64;
        }
    }
    total
}

fn check_route(route: &RouteHandle, logged: &mut (LoggedCount, LoggedCount), now: Instant) {
    let topics = route.topic_drops();
    // Skip copies that the ACL denied: that subscriber is not slow, and the denial was logged when
    // it subscribed.
    let causes = CopyDropCause::ALL
        .iter()
        .filter(|cause| **cause != CopyDropCause::Declined);
    let total = |cause: &CopyDropCause| {
        let count: u64 = topics.iter().map(|topic| topic.count(*cause)).sum();
        (count > 0).then(|| (cause.as_str(), count))
    };
    let total: Vec<_> = causes.filter_map(total).collect();
    let dropped = total.iter().map(|(_, count)| count).sum();
    if let Some(copies) = logged.0.increase(dropped, now) {
        warn!(
            code = "RTE002",
            route = %route.name(),
            copies,
            ?total,
            "dropped messages for slow weida subscribers"
        );
    }
    let lost = route.reports().lost(ReportLossCause::Full);
    if let Some(reports) = logged.1.increase(lost, now) {
        warn!(
            code = "RTE003",
            route = %route.name(),
            reports,
            "delivery reports dropped: weida pushers are not reading them"
        );
    }
}

#[cfg(test)]
mod tests {
    use weida_engine::metrics::RELOADS;

    use super::*;

    #[test]
    fn excepted_series_is_not_counted() {
        let metrics = MetricsScope::default();
        let scopes =
            ["applied", "rejected", "unchanged"].map(|result| metrics.with_label("result", result));
        let counters = scopes.each_ref().map(|scope| scope.counter(&RELOADS));
        for counter in &counters {
            counter.inc();
        }
        let mut watched = WatchedCounter {
            metric: RELOADS,
            labels: &[],
            except: Some(("result", "unchanged")),
            log: |_, _| {},
        };
        assert_eq!(watched_total(&metrics, &watched), 2);
        watched.labels = &[("result", "applied")];
        assert_eq!(watched_total(&metrics, &watched), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn first_increase_is_logged_at_once_and_the_next_after_a_minute() {
        let mut logged = LoggedCount::default();
        let start = Instant::now();
        assert_eq!(logged.increase(0, start), None);
        assert_eq!(logged.increase(3, start), Some(3));
        assert_eq!(logged.increase(5, start + LOG_INTERVAL / 2), None);
        assert_eq!(logged.increase(9, start + LOG_INTERVAL), Some(6));
        assert_eq!(logged.increase(9, start + LOG_INTERVAL * 3), None);
    }
}
