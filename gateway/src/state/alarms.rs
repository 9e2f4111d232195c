//! What an operator should look at: found once a second, told when it begins and when it is over. [gateway 5, 14]

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::time::{Duration, SystemTime};

use serde::Serialize;
use serde_json::json;
use tokio::time::Instant;
use tracing::{info, warn};
use utoipa::ToSchema;
use weida_bridge::RouteId;
use weida_bridge::metrics::{RefusedCause, RouteState};
use weida_bridge::pressure::Level;

use super::machine::near_file_limit;
use super::{AdapterSample, State, Value};
use crate::kept::RouteStorage;

/// A state that lasts so long is worth an alarm.
pub(super) const PATIENCE: Duration = Duration::from_secs(60);
/// So is a step of the wall clock beyond this.
const CLOCK_STEP: Duration = Duration::from_secs(60);
/// How long that alarm stands: a step has no end of its own.
const STEP_STANDS: Duration = Duration::from_mins(10);
/// How long an eviction of dead letters remains an alarm.
const EVICTION_STANDS: Duration = Duration::from_secs(3600);
/// How long a message that an MQTT subscriber missed remains an alarm.
const MISS_STANDS: Duration = Duration::from_mins(10);
/// Alarms remembered.
const MAX_RECENT: usize = 100;
const DAY: Duration = Duration::from_hours(24);
/// Days that a certificate has left at most; the alarm is raised anew at each.
const STAGES: [(u32, &str); 4] = [
    (0, "certificate has expired"),
    (1, "certificate expires within a day"),
    (7, "certificate expires within 7 days"),
    (14, "certificate expires within 14 days"),
];
const CERTIFICATE_ENDS: &str = "certificate_ends";

/// A condition that needs an operator's attention.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct Alarm {
    /// `broker_down`, `route_stuck`, `certificate_ends`, `reload_rejected`, `files_rejected`, `sessions_not_kept`, `store_full`,
    /// `memory_high`, `clients_banned`, `store_repaired`, `open_files`, `clock_step`.
    pub code: String,
    /// The affected broker, route or listener.
    pub subject: String,
    /// Description of the problem.
    pub message: String,
}

/// An alarm with its start and end times.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct RaisedAlarm {
    /// The alarm as it was raised.
    pub alarm: Alarm,
    /// When the alarm was raised.
    pub since: String,
    /// When the alarm was cleared or replaced.
    pub until: Option<String>,
}

#[derive(Default)]
pub(super) struct Alarms {
    pub(super) active: Vec<Alarm>,
    /// Newest first.
    pub(super) recent: VecDeque<RaisedAlarm>,
    pub(super) damages: Option<Box<dyn Fn() -> u64 + Send>>,
    /// Both clocks at the last look.
    clocks: Option<(Instant, SystemTime)>,
    /// When the wall clock last stepped, and how far.
    step: Option<(Instant, Duration)>,
    /// Per listener, the QoS 1 and 2 messages that subscribers missed, and when the last one was.
    missed: BTreeMap<String, (u64, Instant)>,
}

impl Alarms {
    pub(super) fn look(&mut self, state: &State, stuck: &[(RouteId, RouteState)], now: Instant) {
        let mut found = find(state, stuck, now);
        // Not `now`, which is when this look was due: a process that was held up has seen no step.
        found.extend(self.clock_step(Instant::now(), SystemTime::now()));
        found.extend(self.missed_messages(&state.adapter_samples(), now));
        if self.damages.as_ref().is_some_and(|count| count() > 0) {
            let message = "the store was damaged; unreadable data was quarantined";
            found.push(alarm("store_repaired", "store", message.to_owned()));
        }
        self.tell(state, found);
    }

    fn missed_messages(&mut self, samples: &[AdapterSample], now: Instant) -> Vec<Alarm> {
        let mut totals = BTreeMap::<&str, u64>::new();
        for sample in samples {
            let label = |key| sample.labels.iter().find(|(name, _)| *name == key);
            if sample.name.ends_with("mqtt_queue_dropped_total")
                && let Value::Counter(count @ 1..) = sample.value
                && label("policy").is_some_and(|(_, policy)| !policy.starts_with("qos0"))
                && let Some((_, listener)) = label("listener")
            {
                *totals.entry(listener).or_default() += count;
            }
        }
        let alarms = totals.into_iter().filter_map(|(listener, total)| {
            let last = self.missed.entry(listener.to_owned()).or_insert((0, now));
            if last.0 != total {
                *last = (total, now);
            }
            let message = "an MQTT subscriber missed messages because its queue was full; \
                           see mqtt.queue_messages";
            (now < last.1 + MISS_STANDS)
                .then(|| alarm("subscriber_queue_full", listener, message.to_owned()))
        });
        alarms.collect()
    }

    fn clock_step(&mut self, now: Instant, wall: SystemTime) -> Option<Alarm> {
        let (then, wall_then) = self.clocks.replace((now, wall))?;
        let off = wall.duration_since(wall_then + (now - then));
        let off = off.unwrap_or_else(|back| back.duration());
        if off > CLOCK_STEP {
            self.step = Some((now, off));
        }
        let (_, off) = self.step.filter(|(at, _)| now < *at + STEP_STANDS)?;
        let message = format!("the system clock jumped by {} s", off.as_secs());
        Some(alarm("clock_step", "process", message))
    }

    fn tell(&mut self, state: &State, found: Vec<Alarm>) {
        let same = |a: &Alarm, b: &Alarm| a.code == b.code && a.subject == b.subject;
        let at = || time(SystemTime::now());
        let mut end = |old: &Alarm| {
            if let Some(raised) = self.recent.iter_mut().find(|it| same(&it.alarm, old)) {
                raised.until = Some(at());
            }
        };
        let mut raised = Vec::new();
        for new in &found {
            match self.active.iter().find(|old| same(old, new)) {
                Some(old) if old.code == CERTIFICATE_ENDS && old != new => end(old),
                Some(_) => continue,
                None => {}
            }
            warn!(
                code = "ALM001",
                alarm = new.code,
                subject = new.subject,
                "{}",
                new.message
            );
            state
                .events()
                .push("alarm", json!({ "alarm": new, "active": true }));
            raised.push(RaisedAlarm {
                alarm: new.clone(),
                since: at(),
                until: None,
            });
        }
        for old in &self.active {
            if !found.iter().any(|new| same(old, new)) {
                info!(
                    code = "ALM002",
                    alarm = old.code,
                    subject = old.subject,
                    "alarm cleared"
                );
                state
                    .events()
                    .push("alarm", json!({ "alarm": old, "active": false }));
                end(old);
            }
        }
        for new in raised {
            self.recent.push_front(new);
        }
        self.recent.truncate(MAX_RECENT);
        self.active = found;
    }
}

impl fmt::Debug for Alarms {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(&self.active).finish()
    }
}

/// A moment as the pages show it.
pub(super) fn time(at: SystemTime) -> String {
    humantime::format_rfc3339_seconds(at).to_string()
}

fn alarm(code: &str, subject: &str, message: String) -> Alarm {
    Alarm {
        code: code.to_owned(),
        subject: subject.to_owned(),
        message,
    }
}

/// What can be told without remembering anything.
fn find(state: &State, stuck: &[(RouteId, RouteState)], now: Instant) -> Vec<Alarm> {
    let mut found: Vec<_> = stuck
        .iter()
        .map(|(id, is)| {
            let message = format!("{} for more than a minute", is.as_str());
            alarm("route_stuck", id.as_str(), message)
        })
        .collect();
    for broker in state.brokers() {
        if broker.state != "running" && now >= broker.since + PATIENCE {
            let reason = broker.reason.as_deref().unwrap_or("not connected");
            found.push(alarm("broker_down", &broker.name, reason.to_owned()));
        }
    }
    let (clock, others) = (SystemTime::now(), state.configured.certificates.load());
    for (whose, end) in state.certificates().iter().chain(others.iter()) {
        if let Some((_, message)) = STAGES.iter().find(|(days, _)| *end <= clock + DAY * *days) {
            found.push(alarm(CERTIFICATE_ENDS, whose, (*message).to_owned()));
        }
    }
    if !state.reloads().last_succeeded() {
        let message = "the last reload was rejected; the previous configuration remains active";
        found.push(alarm(
            "reload_rejected",
            "configuration",
            message.to_owned(),
        ));
    }
    if !state.reloads().files_are_good() {
        let message =
            "a certificate or password file is invalid; the previous version remains active";
        found.push(alarm("files_rejected", "configuration", message.to_owned()));
    }
    if !state.keeps_sessions() {
        let message = "the store cannot write; sessions are not being persisted";
        found.push(alarm("sessions_not_kept", "store", message.to_owned()));
    }
    for route in state.routes().iter() {
        let name = route.id().as_str();
        if route.storage().is_some_and(RouteStorage::is_full) {
            let message = "the store is full; new messages wait at the source";
            found.push(alarm("store_full", name, message.to_owned()));
        }
        let evicted = route.letters().and_then(|letters| letters.last_eviction());
        if evicted.is_some_and(|at| now < at + EVICTION_STANDS) {
            let message = "the dead-letter queue is full; older dead letters are being evicted";
            found.push(alarm("dead_letters_evicted", name, message.to_owned()));
        }
    }
    for (name, messages) in state.orphaned_spools() {
        let message = format!(
            "the store holds {messages} spooled messages or dead letters of a route that is not \
             configured; add a route with this name to send or discard them"
        );
        found.push(alarm("spool_orphaned", &name, message));
    }
    if state.pressure() != Level::None {
        let message = "memory is low; new sessions are rejected and routes buffer less";
        found.push(alarm("memory_high", "process", message.to_owned()));
    }
    for listener in state
        .refusal_log()
        .lately(RefusedCause::Banned.as_str(), now)
    {
        let message = "clients are temporarily banned after repeated failed logins, protocol violations or client ID takeovers";
        found.push(alarm("clients_banned", &listener, message.to_owned()));
    }
    if let Some(limit) = near_file_limit() {
        let message = format!("close to the limit of {limit} open files");
        found.push(alarm("open_files", "process", message));
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::BrokerView;

    fn state() -> std::sync::Arc<State> {
        let key = weida_core::Fingerprint::of_spki(b"k");
        State::new("test".into(), key, Vec::new(), Vec::new())
    }

    #[test]
    fn gateway_14_a_certificate_raises_an_alarm_at_each_stage() {
        let state = state();
        let look = |days: u32| {
            state.set_certificates(vec![("tls".into(), SystemTime::now() + DAY * days)]);
            state.look(Instant::now());
            state.pulse().recent_alarms().len()
        };
        assert_eq!(
            [15, 14, 8, 7, 2, 1, 0, 0, 90].map(look),
            [0, 1, 1, 2, 2, 3, 4, 4, 4]
        );
        assert_eq!(state.pulse().alarms(), []);
        let recent = state.pulse().recent_alarms();
        assert_eq!(recent[0].alarm.message, "certificate has expired");
        assert!(recent.iter().all(|it| it.until.is_some()));
        assert_eq!((0..300).map(|it| look(it % 2)).max(), Some(MAX_RECENT));
    }

    #[test]
    fn messages_that_a_subscriber_misses_are_an_alarm_for_a_while() {
        let (mut alarms, start) = (Alarms::default(), Instant::now());
        for (policy, count, minutes, expected) in [
            ("qos0-away", 5, 0, 0),
            ("drop-newest", 0, 0, 0),
            ("drop-newest", 3, 1, 1),
            ("drop-newest", 3, 10, 1),
            ("drop-newest", 3, 11, 0),
            ("drop-newest", 4, 12, 1),
        ] {
            let sample = AdapterSample {
                name: "weida_gateway_mqtt_queue_dropped_total".into(),
                labels: vec![("listener", "devices".into()), ("policy", policy.into())],
                value: Value::Counter(count),
            };
            let found = alarms.missed_messages(&[sample], start + Duration::from_mins(minutes));
            assert_eq!(found.len(), expected, "{policy} {count} {minutes}");
        }
    }

    #[test]
    fn gateway_14_a_step_of_the_clock_is_an_alarm_for_a_while() {
        let (now, wall) = (Instant::now(), SystemTime::now());
        for stepped in [wall + CLOCK_STEP * 2, wall - CLOCK_STEP * 2] {
            let mut alarms = Alarms::default();
            assert_eq!(alarms.clock_step(now, wall - DAY), None);
            let now = now + DAY;
            assert_eq!(alarms.clock_step(now, wall), None, "both went on");
            assert!(
                alarms
                    .clock_step(now, stepped)
                    .unwrap()
                    .message
                    .ends_with("120 s")
            );
            assert_eq!(
                alarms.clock_step(now + STEP_STANDS, stepped + STEP_STANDS),
                None
            );
        }
    }

    #[test]
    fn gateway_14_a_broker_that_stays_away_is_an_alarm() {
        let (state, since) = (state(), Instant::now());
        state.add_brokers(move || {
            vec![BrokerView {
                name: "b".into(),
                protocol: "mqtt",
                version: None,
                state: "connecting",
                reason: Some("refused".into()),
                since,
                connects: 0,
                in_flight: 0,
                rtt: None,
                missing: false,
            }]
        });
        state.look(since + PATIENCE / 2);
        assert_eq!(state.pulse().alarms(), []);
        state.look(since + PATIENCE);
        assert_eq!(
            state.pulse().alarms(),
            [alarm("broker_down", "b", "refused".to_owned())]
        );
    }
}
