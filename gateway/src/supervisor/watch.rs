//! What the main loop says by itself: losses and refusals that nobody else would hear of. `[gateway.md rule 2, 6.1]`
//!
//! Once a second it compares counters; the first change is said at once, a further one at most once a minute. Counted
//! exactly they are in the metrics.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use tracing::{info, warn};
use weida_bridge::RouteId;
use weida_bridge::metrics::{CopyDropCause, ReportLossCause};

use crate::logging;
use crate::metrics::copies_dropped;
use crate::state::{AdapterSample, State, Value};

/// Between two lines about the same thing.
const QUIET: Duration = Duration::from_mins(1);

/// Between two sums of log lines that were left out.
const SUM_UP: Duration = Duration::from_secs(10);

/// A counter, as far as it was told.
#[derive(Debug, Default)]
struct Told {
    count: u64,
    at: Option<Instant>,
}

impl Told {
    /// What came since it was last told, when it is time to tell it.
    fn news(&mut self, count: u64, now: Instant) -> Option<u64> {
        let more = count.saturating_sub(self.count);
        if more == 0 || self.at.is_some_and(|at| now < at + QUIET) {
            return None;
        }
        self.count = count;
        self.at = Some(now);
        Some(more)
    }
}

/// What was told of every route and listener, by their names.
#[derive(Debug, Default)]
pub(super) struct Watch {
    routes: BTreeMap<RouteId, Told>,
    reports: BTreeMap<RouteId, Told>,
    listeners: BTreeMap<Arc<str>, (Told, Told)>,
    /// Publishes of MQTT clients that nobody took, per listener.
    untaken: BTreeMap<String, Told>,
    /// Copies that the queues of slow MQTT clients dropped, per listener.
    overflown: BTreeMap<String, Told>,
    /// Messages that the queues of slow ZeroMQ peers dropped, per listener.
    zmq_overflown: BTreeMap<String, Told>,
    /// When it was last said which log lines are left out.
    sites_told: Option<Instant>,
}

impl Watch {
    /// Looks once.
    pub(super) fn look(&mut self, state: &State, now: Instant) {
        let routes = state.routes();
        // A reload may have taken some away.
        let is_there = |id: &RouteId| routes.iter().any(|route| route.id() == id);
        self.routes.retain(|id, _| is_there(id));
        self.reports.retain(|id, _| is_there(id));
        for route in routes.iter() {
            if route.publishers().is_empty() {
                continue;
            }
            let told = self.routes.entry(route.id().clone()).or_default();
            // Whom a grant refuses was named when it subscribed (GRT001): it is not slow.
            let declined = CopyDropCause::Declined.as_str();
            let causes = copies_dropped(route);
            let causes = causes.iter().filter(|(cause, _)| *cause != declined);
            let sum = causes.clone().map(|(_, count)| count).sum();
            if let Some(copies) = told.news(sum, now) {
                let causes: Vec<_> = causes.filter(|(_, count)| *count > 0).collect();
                warn!(
                    code = "RTE002",
                    route = %route.id(),
                    copies,
                    total = ?causes,
                    "dropped messages for slow weida subscribers"
                );
            }
        }
        if self.sites_told.is_none_or(|at| now >= at + SUM_UP) {
            let sites = logging::left_out();
            if !sites.is_empty() {
                self.sites_told = Some(now);
            }
            for (site, lines) in sites {
                warn!(
                    code = "LOG001",
                    site, lines, "repeated log lines suppressed"
                );
            }
        }
        for route in routes.iter() {
            let told = self.reports.entry(route.id().clone()).or_default();
            let lost = route.reports().lost(ReportLossCause::Full);
            if let Some(reports) = told.news(lost, now) {
                warn!(
                    code = "RTE003",
                    route = %route.id(),
                    reports,
                    "delivery reports dropped: weida pushers are not reading them"
                );
            }
        }
        let samples = state.adapter_samples();
        for (listener, count) in sums(&samples, "mqtt_queue_dropped_total", &[]) {
            let told = self.overflown.entry(listener.clone()).or_default();
            if let Some(copies) = told.news(count, now) {
                warn!(
                    code = "MQT003",
                    listener, copies, "dropped messages for a slow MQTT client"
                );
            }
        }
        for (listener, count) in sums(&samples, "zmq_lost_total", &[("cause", "queue_full")]) {
            let told = self.zmq_overflown.entry(listener.clone()).or_default();
            if let Some(copies) = told.news(count, now) {
                warn!(
                    code = "ZMQ002",
                    listener, copies, "dropped messages for a slow ZeroMQ subscriber"
                );
            }
        }
        let untaken = [("dir", "ingress"), ("result", "no_subscriber")];
        for (listener, count) in sums(&samples, "mqtt_publish_total", &untaken) {
            let told = self.untaken.entry(listener.clone()).or_default();
            if let Some(messages) = told.news(count, now) {
                warn!(
                    code = "MQT002",
                    listener, messages, "published messages matched no route or subscriber"
                );
            }
        }
        for (name, binding) in state.bindings().iter() {
            let (failed, capped) = self.listeners.entry(Arc::clone(name)).or_default();
            let stats = binding.stats();
            if let Some(connections) = failed.news(stats.handshakes_failed, now) {
                info!(
                    code = "WEI005",
                    listener = &**name,
                    connections,
                    "handshakes failed: the peer has no key, is not in identity.trust, or is not a weida client"
                );
            }
            if let Some(connections) = capped.news(stats.refused_at_a_cap, now) {
                info!(
                    code = "WEI006",
                    listener = &**name,
                    connections,
                    "connections refused: connection limit reached"
                );
            }
        }
    }
}

/// The counters of one name that have these labels, added up per listener.
fn sums(samples: &[AdapterSample], name: &str, wanted: &[(&str, &str)]) -> BTreeMap<String, u64> {
    let mut sums = BTreeMap::new();
    for sample in samples.iter().filter(|it| it.name.ends_with(name)) {
        let label = |key: &str| {
            let found = sample.labels.iter().find(|(label, _)| *label == key);
            found.map(|(_, value)| &**value)
        };
        if let (Some(listener), Value::Counter(count)) = (label("listener"), &sample.value)
            && wanted.iter().all(|(key, value)| label(key) == Some(value))
        {
            *sums.entry(listener.to_owned()).or_default() += count;
        }
    }
    sums
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_first_change_is_said_at_once_and_the_next_after_a_minute() {
        let mut told = Told::default();
        let begun = Instant::now();
        assert_eq!(told.news(0, begun), None);
        assert_eq!(told.news(3, begun), Some(3));
        assert_eq!(told.news(5, begun + QUIET / 2), None);
        assert_eq!(told.news(9, begun + QUIET), Some(6));
        assert_eq!(told.news(9, begun + QUIET * 3), None, "nothing new");
    }
}
