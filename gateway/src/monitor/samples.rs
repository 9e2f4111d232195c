//! Samples routes and brokers once a second, for rates, recent errors and alarms.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::time::Instant;
use tracing::info;
use utoipa::ToSchema;
use weida_engine::adapter::status::NOT_CONNECTED;
use weida_engine::engine::Status;
use weida_engine::metrics::RouteState;
use weida_engine::{Counters, RouteId};

use super::GatewayState;
use super::alarms::{Alarm, Alarms, format_time};
use super::fill::FillTrends;
use super::history::{HistoryRange, Impact, TrafficHistory, TrafficRate, TrafficSeries};
use super::impact::backlog;
use super::losses::{Loss, LossLedger};
use super::unmatched::MatchWatches;
use super::unmatched_topics::UnmatchedLog;

/// How long a route keeps showing the error that caused a message to be dropped or dead-lettered.
const LOSS_ERROR_DURATION: Duration = Duration::from_secs(60);

/// The most recent error, which may since have been resolved.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct LastError {
    /// When the error occurred, to the second. For one that repeats, when it began.
    pub at: String,
    /// Error message.
    pub message: String,
}

impl LastError {
    fn new(message: &str, age: Duration) -> Self {
        Self {
            at: format_time(SystemTime::now() - age),
            message: crate::hints::explain(message).into_owned(),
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
    /// When the route was first sampled in that state.
    state_since: Instant,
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
    /// The history of the listeners, brokers and queues, and of routes that have been removed.
    other_parts: Mutex<Option<TrafficHistory>>,
    ledger: Mutex<LossLedger>,
    brokers: Mutex<HashMap<Arc<str>, BrokerSample>>,
    alarms: Mutex<Alarms>,
    pub(super) fill_trends: Mutex<FillTrends>,
    pub(super) watches: Mutex<MatchWatches>,
    pub(super) unmatched_log: Mutex<UnmatchedLog>,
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

    /// Returns the history of a route, or with `None` that of all other parts. It is empty before the
    /// first sample.
    #[must_use]
    pub fn series(&self, route: Option<&RouteId>, range: HistoryRange) -> TrafficSeries {
        let series = |history: &TrafficHistory| history.series(range);
        let found = match route {
            Some(route) => self
                .routes
                .lock()
                .get(route)
                .map(|sample| series(&sample.history)),
            None => self.other_parts.lock().as_ref().map(series),
        };
        found.unwrap_or_default()
    }

    /// Returns the number of messages that all parts have dropped, expired or evicted since startup.
    #[must_use]
    pub fn lost(&self) -> u64 {
        self.ledger.lock().total
    }

    /// Returns the number of messages that were lost unexpectedly since the last sample. No sample
    /// is taken during a shutdown, so this covers all of it.
    pub(crate) fn take_final_losses(&self, state: &GatewayState) -> u64 {
        let losses = self.ledger.lock().sample(state);
        let unexpected = losses.iter().filter(|loss| !loss.cause.is_expected());
        unexpected.map(|loss| loss.messages).sum()
    }

    /// Returns the largest backlog and the losses of a route in the last `samples`.
    pub(super) fn route_impact(&self, route: &RouteId, samples: u64) -> Impact {
        let routes = self.routes.lock();
        let sample = routes.get(route);
        sample.map_or_else(Impact::default, |sample| sample.history.impact(samples))
    }

    /// Returns the losses of the listener, broker or queue `name` in the last `samples`.
    pub(super) fn lost_elsewhere(&self, name: &str, samples: u64) -> u64 {
        let history = self.other_parts.lock();
        history
            .as_ref()
            .map_or(0, |history| history.losses_of(name, samples))
    }

    /// Returns the number of messages that a route lost unexpectedly in the last minute.
    #[must_use]
    pub fn dropped_last_minute(&self, route: &RouteId) -> u64 {
        let routes = self.routes.lock();
        let sample = routes.get(route);
        sample.map_or(0, |sample| sample.history.unexpected_losses(60))
    }

    /// Returns the alarms of the last sample. See also [`GatewayState::alarms`].
    #[must_use]
    pub fn alarms(&self) -> Vec<Alarm> {
        self.alarms.lock().active.clone()
    }

    /// Returns the error that is delaying a route now, or else one that caused a drop or dead
    /// letter in the last minute.
    #[must_use]
    pub fn route_error(&self, route: &RouteId, status: &Status, now: Instant) -> Option<LastError> {
        let routes = self.routes.lock();
        let sample = routes.get(route);
        match &status.reason {
            Some(reason) if is_stuck(status.state) => {
                let unchanged = sample.filter(|sample| sample.state == status.state);
                let since = status.since.or_else(|| Some(unchanged?.state_since));
                let age = now.saturating_duration_since(since.unwrap_or(now));
                Some(LastError::new(reason, age))
            }
            _ => Some(sample?.last_loss.clone()?.0),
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
        let losses = self.ledger.lock().sample(state);
        let mut by_route = HashMap::<_, Vec<_>>::new();
        for loss in losses.iter().filter(|loss| loss.part.is_route()) {
            by_route.entry(&*loss.part.name).or_default().push(loss);
        }
        let mut routes = self.routes.lock();
        for route in all.iter() {
            let counters = route.engine().counters();
            let (route_state, reason) = route.state(now);
            let sample = routes
                .entry(route.id().clone())
                .or_insert_with(|| RouteSample {
                    state: route_state,
                    state_since: now,
                    rate: TrafficRate::default(),
                    history: TrafficHistory::new(&counters, now),
                    counters,
                    last_loss: None,
                });
            sample.last_loss.take_if(|(_, until)| *until <= now);
            if let Some(error) = describe_loss(&sample.counters, &counters) {
                sample.last_loss = Some((
                    LastError::new(&error, Duration::ZERO),
                    now + LOSS_ERROR_DURATION,
                ));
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
                sample.state_since = now;
                let name = route.name().as_str();
                let reason = reason.as_deref();
                let event =
                    json!({ "route": name, "state": route_state.as_str(), "reason": reason });
                state.events().push("state", event);
            }
            for loss in by_route.remove(route.name().as_str()).unwrap_or_default() {
                sample.history.record_loss(loss, None);
            }
            if let Some(rate) = sample.history.sample(&counters, backlog(route), now) {
                sample.rate = rate;
                if has_subscribers {
                    rates.push(rates_entry(Some(route.name()), rate, &sample.history));
                }
            }
        }
        // A reload has removed routes.
        if routes.len() > all.len() {
            let ids = HashSet::<_>::from_iter(all.iter().map(|route| route.id()));
            routes.retain(|id, _| ids.contains(id));
        }
        drop(routes);
        let of_removed_routes = by_route.into_values().flatten();
        let elsewhere = losses.iter().filter(|loss| !loss.part.is_route());
        rates.extend(self.sample_other_parts(state, elsewhere.chain(of_removed_routes), now));
        if has_subscribers {
            state.events().push("rates", rates);
        }
        self.sample_brokers(state);
        state.sample_topics(now);
        state.sample_unmatched_topics(now);
        state.session_pages.expire(now);
        self.alarms.lock().evaluate(state, &losses, now);
    }

    /// Samples the parts that are not routes, and returns their entry of the event `rates`.
    fn sample_other_parts<'a>(
        &self,
        state: &GatewayState,
        losses: impl Iterator<Item = &'a Loss>,
        now: Instant,
    ) -> Option<Value> {
        let backlog = state.queued_messages(|_| true);
        let no_traffic = Counters::default();
        let mut history = self.other_parts.lock();
        let history = history.get_or_insert_with(|| TrafficHistory::new(&no_traffic, now));
        for loss in losses {
            history.record_loss(loss, Some(&loss.part));
        }
        let rate = history.sample(&no_traffic, backlog, now)?;
        Some(rates_entry(None, rate, history))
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
                let error = LastError::new(error, Duration::ZERO);
                let last = sample.last_error.as_ref();
                if sample.was_running || last.is_none_or(|last| last.message != error.message) {
                    sample.last_error = Some(error);
                }
            }
            sample.connects = broker.connects;
            sample.was_running = broker.is_running();
        }
    }
}

/// Returns the entry of a route, or of the other parts, in the event `rates`.
fn rates_entry(route: Option<&RouteId>, rate: TrafficRate, history: &TrafficHistory) -> Value {
    json!({
        "route": route.map(RouteId::as_str),
        "received_per_second": rate.received,
        "delivered_per_second": rate.delivered,
        "dropped_per_second": rate.dropped,
        "received_bytes_per_second": rate.received_bytes,
        "delivered_bytes_per_second": rate.delivered_bytes,
        "backlog": history.impact(1).backlog,
        "lost": history.latest_losses(),
    })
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
