//! Samples routes and brokers once a second, for rates, recent errors and alarms.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime};

use serde::Serialize;
use serde_json::json;
use tokio::time::Instant;
use tracing::info;
use utoipa::ToSchema;
use weida_bridge::metrics::RouteState;
use weida_bridge::status::NOT_CONNECTED;
use weida_bridge::{Counters, RouteId};

use super::State;
use super::alarms::{Alarm, Alarms, PATIENCE, RaisedAlarm, time};
use super::history::{History, Past, Track};

/// How long a route that is healthy again shows the error that lost a message.
const LOSS_IS_SHOWN: Duration = Duration::from_secs(60);

/// The traffic of a route, per second.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Rate {
    /// Messages received.
    pub received: f64,
    /// Messages delivered.
    pub delivered: f64,
    /// Messages dropped.
    pub dropped: f64,
    /// Payload bytes received.
    pub received_bytes: f64,
    /// Payload bytes that were delivered.
    pub delivered_bytes: f64,
}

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
            at: time(SystemTime::now()),
            message: message.into(),
        }
    }
}

#[derive(Debug, Default)]
struct BrokerSample {
    connects: u64,
    was_running: bool,
    last_error: Option<LastError>,
}

#[derive(Debug)]
struct RouteSample {
    state: RouteState,
    since: Instant,
    rate: Rate,
    history: History,
    row: Counters,
    /// The most recent loss of a message, and until when it is shown.
    last_loss: Option<(LastError, Instant)>,
}

/// The most recent samples of routes and brokers.
#[derive(Debug, Default)]
pub struct Pulse {
    routes: Mutex<HashMap<RouteId, RouteSample>>,
    brokers: Mutex<HashMap<Arc<str>, BrokerSample>>,
    alarms: Mutex<Alarms>,
}

impl Pulse {
    /// Returns a route's traffic in the last second.
    #[must_use]
    pub fn rate(&self, route: &RouteId) -> Rate {
        self.routes()
            .get(route)
            .map_or_else(Rate::default, |beat| beat.rate)
    }

    /// Returns a route's traffic history, which is empty before the first sample.
    #[must_use]
    pub fn track(&self, route: &RouteId, past: Past) -> Track {
        let routes = self.routes();
        let beat = routes.get(route);
        beat.map_or_else(Track::default, |beat| beat.history.track(past))
    }

    /// Returns the number of messages that a route dropped in the last minute.
    #[must_use]
    pub fn lost_lately(&self, route: &RouteId) -> u64 {
        let routes = self.routes();
        let beat = routes.get(route);
        beat.map_or(0, |beat| beat.history.lost_within(60))
    }

    /// Returns the active alarms.
    #[must_use]
    pub fn alarms(&self) -> Vec<Alarm> {
        lock(&self.alarms).active.clone()
    }

    /// Returns the most recent alarms, newest first, including cleared ones.
    #[must_use]
    pub fn recent_alarms(&self) -> Vec<RaisedAlarm> {
        lock(&self.alarms).recent.iter().cloned().collect()
    }

    /// Returns the error that delays a route now, or that lost a message in the last minute.
    #[must_use]
    pub fn route_error(
        &self,
        route: &RouteId,
        state: RouteState,
        reason: Option<&str>,
    ) -> Option<LastError> {
        match reason {
            Some(reason) if is_stuck(state) => Some(LastError::now(reason)),
            _ => Some(self.routes().get(route)?.last_loss.clone()?.0),
        }
    }

    /// Returns a broker's most recent connection error.
    #[must_use]
    pub fn broker_error(&self, broker: &str) -> Option<LastError> {
        lock(&self.brokers).get(broker)?.last_error.clone()
    }

    /// Takes one sample, and publishes events for what has changed.
    pub(super) fn look(&self, state: &State, now: Instant) {
        let all = state.routes();
        let mut rates = Vec::new();
        let mut routes = self.routes();
        // A reload may have removed routes.
        routes.retain(|id, _| all.iter().any(|route| route.id() == id));
        for route in all.iter() {
            let row = route.engine().counters();
            let (is, reason) = route.state(now);
            let beat = routes
                .entry(route.id().clone())
                .or_insert_with(|| RouteSample {
                    state: is,
                    since: now,
                    rate: Rate::default(),
                    history: History::new(row, now),
                    row,
                    last_loss: None,
                });
            beat.last_loss.take_if(|(_, until)| *until <= now);
            if let Some(error) = loss(&beat.row, &row) {
                beat.last_loss = Some((LastError::now(error), now + LOSS_IS_SHOWN));
            }
            beat.row = row;
            if beat.state != is {
                // Changes between idle and flowing are too frequent to log.
                let is_well = |state| matches!(state, RouteState::Idle | RouteState::Flowing);
                if !(is_well(is) && is_well(beat.state)) {
                    info!(code = "RTE014", route = %route.id(), state = is.as_str(), reason = reason.as_deref(), "route state changed");
                }

                (beat.state, beat.since) = (is, now);
                let name = route.id().as_str();
                let said = json!({ "route": name, "state": is.as_str(), "reason": reason });
                state.events().push("state", said);
            }
            if let Some(rate) = beat.history.look(row, now) {
                beat.rate = rate;
                rates.push((route.id().clone(), rate, beat.history.newest_lost()));
            }
        }
        let stuck: Vec<_> = routes
            .iter()
            .filter(|(_, beat)| is_stuck(beat.state) && now >= beat.since + PATIENCE)
            .map(|(id, beat)| (id.clone(), beat.state))
            .collect();
        drop(routes);
        if state.events().is_watched() {
            let each = rates.iter().map(|(id, rate, lost)| {
                json!({
                    "route": id.as_str(),
                    "received_per_second": rate.received,
                    "delivered_per_second": rate.delivered,
                    "dropped_per_second": rate.dropped,
                    "received_bytes_per_second": rate.received_bytes,
                    "delivered_bytes_per_second": rate.delivered_bytes,
                    "lost": lost,
                })
            });
            state.events().push("rates", each.collect::<Vec<_>>());
        }
        self.look_at_brokers(state);
        lock(&self.alarms).look(state, &stuck, now);
    }

    fn look_at_brokers(&self, state: &State) {
        let all = state.brokers();
        let mut known = lock(&self.brokers);
        known.retain(|name, _| all.iter().any(|broker| broker.name == *name));
        for broker in all {
            let seen = known.entry(Arc::clone(&broker.name)).or_default();
            // The broker reconnected between two samples.
            let was_away = seen.was_running && broker.connects > seen.connects;
            let short = was_away.then_some("connection lost and immediately re-established");
            let reason = broker
                .reason
                .as_ref()
                .filter(|reason| **reason != NOT_CONNECTED);
            if let Some(error) = reason.map(|reason| &**reason).or(short) {
                seen.last_error = Some(LastError::now(error));
            }
            (seen.connects, seen.was_running) = (broker.connects, broker.is_running());
        }
    }

    fn routes(&self) -> MutexGuard<'_, HashMap<RouteId, RouteSample>> {
        lock(&self.routes)
    }
}

const fn is_stuck(state: RouteState) -> bool {
    matches!(
        state,
        RouteState::Blocked | RouteState::Retrying | RouteState::Failing | RouteState::Broken
    )
}

/// Describes a message that was dropped or dead-lettered between two samples.
fn loss(before: &Counters, now: &Counters) -> Option<String> {
    let ends = [
        ("dead letter", &before.dead_lettered, &now.dead_lettered),
        ("dropped", &before.dropped, &now.dropped),
    ];
    ends.into_iter().find_map(|(end, before, now)| {
        let mut causes = now.iter().zip(before.iter());
        let ((cause, _), _) = causes.find(|(now, before)| now.1 > before.1)?;
        Some(format!("{end}: {}", cause.as_str()))
    })
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
