//! How routes and brokers were a moment ago: rates and their past, and since when each is as it is. The main loop looks once a
//! second.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime};

use serde::Serialize;
use serde_json::json;
use tokio::time::Instant;
use tracing::info;
use utoipa::ToSchema;
use weida_bridge::metrics::RouteState;
use weida_bridge::{Counters, RouteId};

use super::State;
use super::alarms::{Alarm, Alarms, PATIENCE, RaisedAlarm, time};
use super::history::{History, Past, Track};

/// How long a route that is healthy again shows the error that lost a message.
const LOSS_IS_SHOWN: Duration = Duration::from_secs(60);

/// What moved in a second: messages, and their bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Rate {
    /// That entered the route.
    pub received: f64,
    /// That reached what it asks for.
    pub delivered: f64,
    /// That were lost.
    pub dropped: f64,
    /// Payload bytes that entered.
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
struct Dialled {
    connects: u64,
    was_running: bool,
    last_error: Option<LastError>,
}

#[derive(Debug)]
struct Beat {
    state: RouteState,
    since: Instant,
    rate: Rate,
    history: History,
    row: Counters,
    last_error: Option<LastError>,
    /// Until when `last_error` is shown although the route is healthy again.
    error_until: Instant,
}

/// What the last look found.
#[derive(Debug, Default)]
pub struct Pulse {
    routes: Mutex<HashMap<RouteId, Beat>>,
    brokers: Mutex<HashMap<Arc<str>, Dialled>>,
    alarms: Mutex<Alarms>,
}

impl Pulse {
    /// How much moved in the last second.
    #[must_use]
    pub fn rate(&self, route: &RouteId) -> Rate {
        self.routes()
            .get(route)
            .map_or_else(Rate::default, |beat| beat.rate)
    }

    /// How much a route moved until now; nothing for a route that was never looked at.
    #[must_use]
    pub fn track(&self, route: &RouteId, past: Past) -> Track {
        let routes = self.routes();
        let beat = routes.get(route);
        beat.map_or_else(Track::default, |beat| beat.history.track(past))
    }

    /// How many messages a route lost in the last minute.
    #[must_use]
    pub fn lost_lately(&self, route: &RouteId) -> u64 {
        let routes = self.routes();
        let beat = routes.get(route);
        beat.map_or(0, |beat| beat.history.lost_within(60))
    }

    /// What is wrong now.
    #[must_use]
    pub fn alarms(&self) -> Vec<Alarm> {
        lock(&self.alarms).active.clone()
    }

    /// The last alarms, newest first, over or not.
    #[must_use]
    pub fn recent_alarms(&self) -> Vec<RaisedAlarm> {
        lock(&self.alarms).recent.iter().cloned().collect()
    }

    /// Who says how often the store met damage.
    pub(crate) fn watch_store(&self, damages: impl Fn() -> u64 + Send + 'static) {
        lock(&self.alarms).damages = Some(Box::new(damages));
    }

    /// What last held a route up, or cost it a message.
    #[must_use]
    pub fn route_error(&self, route: &RouteId) -> Option<LastError> {
        self.routes().get(route)?.last_error.clone()
    }

    /// Why a broker was last away.
    #[must_use]
    pub fn broker_error(&self, broker: &str) -> Option<LastError> {
        lock(&self.brokers).get(broker)?.last_error.clone()
    }

    /// Looks at everything once, and tells whoever watches what is another way.
    pub(super) fn look(&self, state: &State, now: Instant) {
        let all = state.routes();
        let mut rates = Vec::new();
        let mut routes = self.routes();
        // A reload may have taken some away.
        routes.retain(|id, _| all.iter().any(|route| route.id() == id));
        for route in all.iter() {
            let row = route.engine().counters();
            let (is, reason) = route.state(now);
            let beat = routes.entry(route.id().clone()).or_insert_with(|| Beat {
                state: is,
                since: now,
                rate: Rate::default(),
                history: History::new(row, now),
                row,
                last_error: None,
                error_until: now,
            });
            let stands = reason
                .as_deref()
                .filter(|_| is_stuck(is))
                .map(str::to_owned);
            if let Some(error) = stands {
                beat.last_error = Some(LastError::now(error));
            } else if let Some(error) = loss(&beat.row, &row) {
                beat.last_error = Some(LastError::now(error));
                beat.error_until = now + LOSS_IS_SHOWN;
            } else if beat.error_until <= now {
                beat.last_error = None;
            }
            beat.row = row;
            if beat.state != is {
                // A message now and then is no news.
                let is_well = |it| matches!(it, RouteState::Idle | RouteState::Flowing);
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
        known.retain(|name, _| all.iter().any(|it| it.name == *name));
        for broker in all {
            let seen = known.entry(broker.name).or_default();
            // It came and went between two looks.
            let was_away = seen.was_running && broker.connects > seen.connects;
            let short = was_away.then_some("connection lost and immediately re-established");
            if let Some(error) = broker.reason.as_deref().or(short) {
                seen.last_error = Some(LastError::now(error));
            }
            (seen.connects, seen.was_running) = (broker.connects, broker.state == "running");
        }
    }

    fn routes(&self) -> MutexGuard<'_, HashMap<RouteId, Beat>> {
        lock(&self.routes)
    }
}

const fn is_stuck(state: RouteState) -> bool {
    matches!(
        state,
        RouteState::Blocked | RouteState::Retrying | RouteState::Failing | RouteState::Broken
    )
}

/// Why a message was given up between two looks, if one was.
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
