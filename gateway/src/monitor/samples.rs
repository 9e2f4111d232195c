//! Samples routes and brokers once a second, for rates, recent errors and alarms.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use parking_lot::Mutex;
use serde::Serialize;
use serde_json::json;
use tokio::time::Instant;
use tracing::info;
use utoipa::ToSchema;
use weida_engine::adapter::status::NOT_CONNECTED;
use weida_engine::metrics::RouteState;
use weida_engine::{Counters, RouteId};

use super::GatewayState;
use super::alarms::{Alarm, Alarms, RaisedAlarm, format_time};
use super::fill::FillTrends;
use super::history::{HistoryRange, TrafficHistory, TrafficRate, TrafficSeries};
use super::unmatched::MatchWatches;

/// How long a route keeps showing the error that caused a message to be dropped or dead-lettered.
const LOSS_ERROR_DURATION: Duration = Duration::from_secs(60);

/// The most recent error, which may since have been resolved.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct LastError {
    /// When the error last occurred, to the second.
    pub at: String,
    /// Error message.
    pub message: String,
}

impl LastError {
    fn now(message: impl Into<String>) -> Self {
        Self {
            at: format_time(SystemTime::now()),
            message: message.into(),
        }
    }
}

#[derive(Debug, Default)]
struct BrokerSample {
    connects: u64,
    was_running: bool,
    /// The revision of the broker's secret and certificate files.
    files: Option<u64>,
    last_error: Option<LastError>,
}

#[derive(Debug)]
struct RouteSample {
    state: RouteState,
    rate: TrafficRate,
    history: TrafficHistory,
    counters: Counters,
    /// The most recent drop or dead letter, and the time until which it is shown.
    last_loss: Option<(LastError, Instant)>,
}

/// The most recent samples of routes and brokers.
#[derive(Debug, Default)]
pub struct Monitor {
    routes: Mutex<HashMap<RouteId, RouteSample>>,
    brokers: Mutex<HashMap<Arc<str>, BrokerSample>>,
    alarms: Mutex<Alarms>,
    pub(super) fill_trends: Mutex<FillTrends>,
    pub(super) watches: Mutex<MatchWatches>,
}

impl Monitor {
    /// Returns a route's traffic in the last second.
    #[must_use]
    pub fn rate(&self, route: &RouteId) -> TrafficRate {
        self.routes
            .lock()
            .get(route)
            .map_or_else(TrafficRate::default, |sample| sample.rate)
    }

    /// Returns a route's traffic history, which is empty before the first sample.
    #[must_use]
    pub fn series(&self, route: &RouteId, range: HistoryRange) -> TrafficSeries {
        let routes = self.routes.lock();
        let sample = routes.get(route);
        sample.map_or_else(TrafficSeries::default, |sample| {
            sample.history.series(range)
        })
    }

    /// Returns the number of messages that a route dropped in the last minute.
    #[must_use]
    pub fn dropped_last_minute(&self, route: &RouteId) -> u64 {
        let routes = self.routes.lock();
        let sample = routes.get(route);
        sample.map_or(0, |sample| sample.history.dropped_within(60))
    }

    /// Returns the alarms of the last sample. See also [`GatewayState::alarms`].
    #[must_use]
    pub fn alarms(&self) -> Vec<Alarm> {
        self.alarms.lock().active.clone()
    }

    /// Returns the most recent alarms, newest first, including cleared ones.
    #[must_use]
    pub fn recent_alarms(&self) -> Vec<RaisedAlarm> {
        self.alarms.lock().recent.iter().cloned().collect()
    }

    /// Returns the error that is delaying a route now, or else one that caused a drop or dead
    /// letter in the last minute.
    #[must_use]
    pub fn route_error(
        &self,
        route: &RouteId,
        state: RouteState,
        reason: Option<&str>,
    ) -> Option<LastError> {
        match reason {
            Some(reason) if is_stuck(state) => Some(LastError::now(reason)),
            _ => Some(self.routes.lock().get(route)?.last_loss.clone()?.0),
        }
    }

    /// Returns a broker's most recent connection error.
    #[must_use]
    pub fn broker_error(&self, broker: &str) -> Option<LastError> {
        self.brokers.lock().get(broker)?.last_error.clone()
    }

    /// Takes one sample, and publishes an event for each change.
    pub(super) fn sample(&self, state: &GatewayState, now: Instant) {
        let all = state.routes();
        let has_subscribers = state.events().has_subscribers();
        let mut rates = Vec::new();
        let mut routes = self.routes.lock();
        for route in all.iter() {
            let counters = route.engine().counters();
            let (route_state, reason) = route.state(now);
            let sample = routes
                .entry(route.id().clone())
                .or_insert_with(|| RouteSample {
                    state: route_state,
                    rate: TrafficRate::default(),
                    history: TrafficHistory::new(counters, now),
                    counters,
                    last_loss: None,
                });
            sample.last_loss.take_if(|(_, until)| *until <= now);
            if let Some(error) = describe_loss(&sample.counters, &counters) {
                sample.last_loss = Some((LastError::now(error), now + LOSS_ERROR_DURATION));
            }
            sample.counters = counters;
            if sample.state != route_state {
                // Changes between idle and flowing are too frequent to log.
                let is_healthy = |state| matches!(state, RouteState::Idle | RouteState::Flowing);
                if !(is_healthy(route_state) && is_healthy(sample.state)) {
                    info!(
                        code = "RTE014", route = %route.name(),
                        state = route_state.as_str(), reason = reason.as_deref(),
                        "route state changed"
                    );
                }

                sample.state = route_state;
                let name = route.name().as_str();
                let reason = reason.as_deref();
                let event =
                    json!({ "route": name, "state": route_state.as_str(), "reason": reason });
                state.events().push("state", event);
            }
            if let Some(rate) = sample.history.sample(counters, now) {
                sample.rate = rate;
                if has_subscribers {
                    rates.push((route.name(), rate, sample.history.latest_drops()));
                }
            }
        }
        // A reload has removed routes.
        if routes.len() > all.len() {
            let ids = HashSet::<_>::from_iter(all.iter().map(|route| route.id()));
            routes.retain(|id, _| ids.contains(id));
        }
        drop(routes);
        if has_subscribers {
            let entries = rates.iter().map(|(name, rate, drops)| {
                json!({
                    "route": name.as_str(),
                    "received_per_second": rate.received,
                    "delivered_per_second": rate.delivered,
                    "dropped_per_second": rate.dropped,
                    "received_bytes_per_second": rate.received_bytes,
                    "delivered_bytes_per_second": rate.delivered_bytes,
                    "lost": drops,
                })
            });
            let entries: Vec<_> = entries.collect();
            state.events().push("rates", entries);
        }
        self.sample_brokers(state);
        state.sample_topics(now);
        self.alarms.lock().evaluate(state, now);
    }

    fn sample_brokers(&self, state: &GatewayState) {
        let all = state.brokers();
        let mut known = self.brokers.lock();
        let names = HashSet::<_>::from_iter(all.iter().map(|broker| &broker.name));
        known.retain(|name, _| names.contains(name));
        for broker in all {
            let sample = known.entry(Arc::clone(&broker.name)).or_default();
            // A rejected login is retried slowly, but renewed credentials need not wait for that.
            let files = state.broker_files_revision(&broker.name);
            if sample
                .files
                .replace(files)
                .is_some_and(|last| last != files)
                && let Some(status) = state.broker_status(&broker.name)
            {
                status.retry_now();
            }
            // The broker reconnected between two samples.
            let has_reconnected = sample.was_running && broker.connects > sample.connects;
            let brief_outage =
                has_reconnected.then_some("connection lost and immediately re-established");
            let reason = broker
                .reason
                .as_ref()
                .filter(|reason| **reason != NOT_CONNECTED);
            if let Some(error) = reason.map(|reason| &**reason).or(brief_outage) {
                sample.last_error = Some(LastError::now(error));
            }
            sample.connects = broker.connects;
            sample.was_running = broker.is_running();
        }
    }
}

const fn is_stuck(state: RouteState) -> bool {
    matches!(
        state,
        RouteState::Blocked | RouteState::Retrying | RouteState::Failing | RouteState::Broken
    )
}

/// Describes a message that was dropped or dead-lettered between two samples.
fn describe_loss(before: &Counters, now: &Counters) -> Option<String> {
    let kinds = [
        ("dead letter", &before.dead_lettered, &now.dead_lettered),
        ("dropped", &before.dropped, &now.dropped),
    ];
    kinds.into_iter().find_map(|(kind, before, now)| {
        let mut causes = now.iter().zip(before.iter());
        let ((cause, _), _) = causes.find(|(now, before)| now.1 > before.1)?;
        Some(format!("{kind}: {}", cause.as_str()))
    })
}
