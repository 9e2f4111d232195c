//! Conditions that need an operator's attention. They are evaluated once a second, and logged when
//! they are raised and cleared.

mod losses;
pub(super) mod past;
mod readers;
mod routes;
mod sites;
mod subscriptions;
mod table;
mod timers;

use std::collections::{BTreeMap, HashMap, HashSet};
use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::time::Instant;
use tracing::{info, warn};
use utoipa::ToSchema;
use weida_engine::Reason;
use weida_engine::adapter::pressure::PressureLevel;
use weida_engine::adapter::status::NOT_CONNECTED;
use weida_engine::adapter::{Incident, QueueKind};
use weida_engine::config::Secret;
use weida_engine::metrics::{RefusedCause, STORE_ERRORS};
use weida_login::Credentials;

use self::losses::RecentLosses;
use self::past::{Raise, timestamp};
use self::routes::SlowestClients;
use self::sites::Absences;
pub use self::table::{AlarmCode, Severity};
pub(super) use self::timers::has_elapsed;
use self::timers::{Delays, EventCounts, capped, is_recent};
use super::GatewayState;
use super::losses::Loss;
use crate::config::{Config, current_tokens};
use crate::hints;
use crate::telemetry::process_metrics::near_file_limit;

/// How long a message may wait, or a broker be disconnected, without an alarm.
const ALARM_DELAY: Duration = Duration::from_secs(60);
/// The smallest jump of the system clock that raises an alarm.
const CLOCK_STEP: Duration = Duration::from_secs(60);
const DAY: Duration = Duration::from_hours(24);
/// The number of days before a certificate's expiry at which its alarm is raised again, with the
/// message for each stage.
const EXPIRY_STAGES: [(u32, &str); 4] = [
    (0, "certificate has expired"),
    (1, "certificate expires within a day"),
    (7, "certificate expires within 7 days"),
    (14, "certificate expires within 14 days"),
];

/// The subject of alarms whose own is not shown.
pub(super) const OTHER_SUBJECTS: &str = "(others)";
/// The subject of an alarm that many sites share.
const MANY_SITES: &str = "sites";
/// The subjects that are the same words in every gateway.
const FIXED_SUBJECTS: [&str; 10] = [
    "admin",
    "admin.bind",
    "admin.socket",
    "cluster",
    "configuration",
    "identity",
    "process",
    MANY_SITES,
    "store",
    "telemetry.audit",
];

pub(super) const SESSIONS_NOT_PERSISTED: &str =
    "the store cannot write; sessions are not being persisted";

/// A condition that needs an operator's attention.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Alarm {
    /// The kind of alarm, such as `broker_down`. `docs/operations/alarms.md` lists them.
    #[schema(value_type = String)]
    pub code: AlarmCode,
    /// The urgency.
    pub severity: Severity,
    /// The affected broker, route or listener.
    pub subject: String,
    /// Description of the problem.
    #[serde(default)]
    pub message: String,
    /// What to do about it. Empty if that is not known.
    #[serde(default)]
    pub remedy: String,
}

impl Alarm {
    /// Replaces the remedy, in which `{route}` stands for the subject.
    pub(super) fn with_remedy(mut self, remedy: &str) -> Self {
        self.remedy = fill_in(remedy, &self.subject);
        self
    }
}

#[derive(Debug, Default)]
pub(super) struct Alarms {
    pub(super) active: Vec<Alarm>,
    /// The monotonic and wall-clock times of the last sample.
    clocks: Option<(Instant, SystemTime)>,
    /// When the wall clock last stepped, and how far.
    step: Option<(Instant, Duration)>,
    counts: EventCounts,
    delays: Delays,
    losses: RecentLosses,
    absences: Absences,
    slowest: SlowestClients,
}

impl Alarms {
    /// Updates the alarms. `losses` are those since the previous call.
    pub(super) fn evaluate(&mut self, state: &GatewayState, losses: &[Loss], now: Instant) {
        let mut current = process_alarms(state, now);
        current.extend(topology_alarms(state, now));
        let links = state.peers().links();
        current.extend(sites::alarms(&links.sites));
        self.absences.record(&links.sites, state.past());
        current.extend(pause_alarms(state, now));
        current.extend(state.sample_fill_levels(now));
        current.extend(state.sample_refusals(now));
        let refused = state.metrics.value(&STORE_ERRORS, &[("kind", "full")]);
        let refused = refused.unwrap_or_default() as u64;
        let refused = self
            .counts
            .sample(AlarmCode::StoreFull, "store", refused, now);
        current.extend(state.store_full_alarms(refused.is_some()));
        let mut incidents = Vec::new();
        for route in state.routes().iter() {
            incidents.push(routes::missed_copies(route, state));
            current.extend(routes::failure(route, now));
            current.extend(routes::waits(route, state.started, now));
            current.extend(routes::outcomes(route, &mut self.counts, now));
        }
        current.extend(self.losses.sample(losses, now));
        readers::name_the_cause(&mut current, &state.routes(), now);
        for component in state.components().iter() {
            incidents.extend(component.handle.incidents());
        }
        current.extend(self.recent_incidents(incidents, now));
        // `now` is the scheduled time, so read the clocks again. Otherwise a suspended process
        // would report a jump.
        current.extend(self.clock_step(Instant::now(), SystemTime::now()));
        self.counts.retain_sampled(now);
        self.delays.retain_due(&mut current, now);
        remove_implied(&mut current);
        self.adapt_to_routes(&mut current, state, now);
        self.update(state, current);
        sample_outages(state, now);
    }

    /// Adapts the message and the remedy of each alarm that is about a route.
    fn adapt_to_routes(&mut self, alarms: &mut [Alarm], state: &GatewayState, now: Instant) {
        if alarms.is_empty() {
            return;
        }
        let all = state.routes();
        let by_name = all.iter().map(|route| (route.name().as_str(), route));
        let by_name = HashMap::<_, _>::from_iter(by_name);
        for alarm in alarms {
            if let Some(route) = by_name.get(&*alarm.subject) {
                self.slowest.name_in(alarm, route, state, now);
                routes::limit_advice(alarm, route);
            }
        }
    }

    fn recent_incidents(&mut self, incidents: Vec<Incident>, now: Instant) -> Vec<Alarm> {
        // A route, a listener and a broker can have the same name.
        let mut merged = BTreeMap::new();
        for incident in incidents.into_iter().filter(|incident| incident.count > 0) {
            let entry = merged.entry((AlarmCode::of_incident(incident.kind), incident.subject));
            entry.or_insert((0, incident.message)).0 += incident.count;
        }
        let mut alarms = Vec::new();
        for ((code, subject), (count, message)) in merged {
            if self.counts.sample(code, &subject, count, now).is_some() {
                alarms.push(alarm(code, &subject, message));
            }
        }
        alarms
    }

    fn clock_step(&mut self, now: Instant, wall: SystemTime) -> Option<Alarm> {
        let (previous, previous_wall) = self.clocks.replace((now, wall))?;
        let offset = wall.duration_since(previous_wall + (now - previous));
        let offset = offset.unwrap_or_else(|back| back.duration());
        if offset > CLOCK_STEP {
            self.step = Some((now, offset));
        }
        let (_, offset) = self
            .step
            .filter(|(at, _)| is_recent(AlarmCode::ClockStep, *at, now))?;
        let message = format!("the system clock jumped by {} s", offset.as_secs());
        Some(alarm(AlarmCode::ClockStep, "process", message))
    }

    /// Makes `current` the active alarms, and records those that were raised or cleared.
    fn update(&mut self, state: &GatewayState, current: Vec<Alarm>) {
        let was_active = by_identity(&self.active);
        let is_active = by_identity(&current);
        let past = state.past();
        for new in &current {
            let identity = (new.code, &*new.subject);
            // Alarms with the same code and subject share one entry.
            if !std::ptr::eq(is_active[&identity], new) {
                continue;
            }
            match was_active.get(&identity) {
                Some(&old) if old.code == AlarmCode::CertificateEnds && old != new => {
                    past.clear(old.code, &old.subject, timestamp());
                    announce(state, new);
                }
                Some(_) if !follows_alarm(new) => {}
                Some(_) => past.update(new, || state.impact(new, 1)),
                None => announce(state, new),
            }
        }
        for old in &self.active {
            if !is_active.contains_key(&(old.code, &*old.subject)) {
                info!(
                    code = "ALM002",
                    alarm = old.code.as_str(),
                    subject = old.subject,
                    "alarm cleared"
                );
                state
                    .events()
                    .push("alarm", json!({ "alarm": old, "active": false }));
                if follows_alarm(old) {
                    // Messages can expire in the second in which an outage ends.
                    past.update(old, || state.impact(old, 1));
                    past.clear(old.code, &old.subject, timestamp());
                }
            }
        }
        self.active = current;
    }
}

/// Tells the history which brokers are down, because it follows an outage across a restart.
fn sample_outages(state: &GatewayState, now: Instant) {
    if !state.has_components() {
        return;
    }
    let past = state.past();
    let clock = timestamp();
    let mut down = HashSet::new();
    for broker in state
        .brokers()
        .into_iter()
        .filter(|broker| !broker.is_running())
    {
        if let Some(reason) = broker.reason.filter(|reason| *reason != NOT_CONNECTED) {
            let seconds = now.saturating_duration_since(broker.since).as_secs();
            let pending = alarm(AlarmCode::BrokerDown, &broker.name, reason);
            past.sample_outage(pending, clock.saturating_sub(seconds), clock);
        }
        down.insert(broker.name);
    }
    let delay = capped(ALARM_DELAY).as_secs();
    let impact = |alarm: &Alarm| state.impact(alarm, delay + 1);
    past.end_outages(|broker| down.contains(broker), delay, clock, impact);
}

/// Logs, publishes and records an alarm that has been raised.
fn announce(state: &GatewayState, new: &Alarm) {
    warn!(
        code = "ALM001",
        alarm = new.code.as_str(),
        subject = new.subject,
        remedy = (!new.remedy.is_empty()).then_some(&*new.remedy),
        "{}",
        new.message
    );
    state
        .events()
        .push("alarm", json!({ "alarm": new, "active": true }));
    if !follows_alarm(new) {
        return;
    }
    let delay = match new.code {
        AlarmCode::BrokerDown | AlarmCode::MessagesWaiting => ALARM_DELAY,
        code => code.kind().delay,
    };
    let delay = capped(delay).as_secs();
    let since = timestamp().saturating_sub(delay);
    state.past().raise(Raise {
        alarm: new,
        since,
        impact: state.impact(new, delay + 1),
        caused_by: state.outage_behind(new, since),
    });
}

/// Returns whether the history's entry begins and ends with an alarm. [`Absences`] keeps the others.
fn follows_alarm(alarm: &Alarm) -> bool {
    alarm.code != AlarmCode::SiteOffline
}

/// Returns the first alarm of each code and subject.
fn by_identity(alarms: &[Alarm]) -> HashMap<(AlarmCode, &str), &Alarm> {
    let last_first = alarms.iter().rev();
    HashMap::from_iter(last_first.map(|alarm| ((alarm.code, &*alarm.subject), alarm)))
}

/// Formats a time for the admin API.
pub(super) fn format_time(at: SystemTime) -> String {
    humantime::format_rfc3339_seconds(at).to_string()
}

/// Creates an alarm. It has the remedy of its `cause`, or else the one in the table.
pub(crate) fn alarm(code: AlarmCode, subject: &str, cause: impl Into<Reason>) -> Alarm {
    let kind = code.kind();
    let cause = cause.into();
    Alarm {
        code,
        severity: kind.severity,
        subject: subject.to_owned(),
        remedy: fill_in(cause.remedy().unwrap_or(kind.remedy), subject),
        message: hints::explain(&cause).into_owned(),
    }
}

/// Returns the remedy of `reason` as it is shown for the route or broker `subject`.
pub(crate) fn remedy_of(reason: &Reason, subject: &str) -> Option<String> {
    Some(fill_in(reason.remedy()?, subject))
}

fn fill_in(remedy: &str, subject: &str) -> String {
    hints::remedy(&remedy.replace("{route}", &hints::word(subject)))
}

/// Removes the alarm for waiting messages of each route that is stuck.
fn remove_implied(alarms: &mut Vec<Alarm>) {
    let stuck = alarms
        .iter()
        .filter(|alarm| alarm.code == AlarmCode::RouteStuck);
    let stuck: HashSet<_> = stuck.map(|alarm| alarm.subject.clone()).collect();
    alarms.retain(|alarm| {
        alarm.code != AlarmCode::MessagesWaiting || !stuck.contains(&alarm.subject)
    });
}

impl GatewayState {
    /// Returns the active alarms, the most severe first. Every view of the gateway's health is
    /// derived from them.
    #[must_use]
    pub fn alarms(&self) -> Vec<Alarm> {
        let now = Instant::now();
        let mut alarms = self.monitor().alarms();
        // A failing route shows at once, not at the next sample.
        alarms.retain(|alarm| alarm.code != AlarmCode::RouteFailing);
        alarms.extend(
            self.routes()
                .iter()
                .filter_map(|route| routes::failure(route, now)),
        );
        // No sample can report that samples are not being taken.
        if self.since_last_tick() > AlarmCode::NotReady.kind().delay && !self.is_draining() {
            let message = "startup is not complete, or the main loop is unresponsive";
            alarms.push(alarm(AlarmCode::NotReady, "process", message.to_owned()));
        }
        alarms.sort_by_key(|alarm| alarm.code);
        alarms
    }

    /// Replaces each subject that is neither a fixed word nor the name of a route, broker, listener
    /// or queue. Others name a client, a site, a file or a server.
    pub(crate) fn hide_private_subjects(&self, alarms: &mut [Alarm]) {
        if alarms.is_empty() {
            return;
        }
        let mut public = HashSet::from(FIXED_SUBJECTS.map(str::to_owned));
        public.extend(self.routes().iter().map(|route| route.name().to_string()));
        public.extend(self.orphans().into_iter().map(|(route, _)| route));
        if let Some(config) = self.config() {
            public.extend(config.instances.iter().map(|table| table.name.to_string()));
        }
        let queues = self.queues().all();
        let queues = queues.iter().flat_map(|queue| queue.describe());
        let queues = queues.filter(|queue| queue.kind != QueueKind::Subscription);
        public.extend(queues.map(|queue| queue.path));
        for alarm in alarms {
            if !public.contains(&alarm.subject) {
                OTHER_SUBJECTS.clone_into(&mut alarm.subject);
            }
        }
    }

    /// Returns the name of the gateway's state, given its [`alarms`](Self::alarms).
    #[must_use]
    pub fn overall_state(&self, alarms: &[Alarm]) -> &'static str {
        let is_degraded = alarms.iter().any(|alarm| alarm.severity > Severity::Info);
        if self.is_draining() {
            "draining"
        } else if self.is_retiring() {
            "retiring"
        } else if self.is_standby() {
            if is_degraded { "degraded" } else { "standby" }
        } else if self.is_ready() {
            if is_degraded { "degraded" } else { "ready" }
        } else if self.is_started() {
            "unready"
        } else {
            "starting"
        }
    }
}

/// Returns the alarms of the routes and components.
fn topology_alarms(state: &GatewayState, now: Instant) -> Vec<Alarm> {
    let mut current = Vec::new();
    for broker in state.brokers() {
        if !broker.is_running() && has_elapsed(ALARM_DELAY, broker.since, now) {
            let reason = broker.reason.unwrap_or(Reason::new("not connected"));
            current.push(alarm(AlarmCode::BrokerDown, &broker.name, reason));
        }
    }
    let clock = SystemTime::now();
    let configured = state.active_config.load();
    for (subject, expiry) in &configured.certificates {
        if let Some((_, message)) = EXPIRY_STAGES
            .iter()
            .find(|(days, _)| *expiry <= clock + DAY * *days)
        {
            let mut ends = alarm(AlarmCode::CertificateEnds, subject, (*message).to_owned());
            if **subject == *"identity" {
                ends = ends.with_remedy("Renew the certificate, and restart the gateway.");
            }
            current.push(ends);
        }
    }
    // Many lists last only for days, so an earlier warning would never clear.
    let lists = configured.revocation_lists.iter();
    for (subject, _) in lists.filter(|(_, expiry)| *expiry <= clock) {
        let cause = Reason::advised(
            "revocation list has expired; it still applies, but may lack newer revocations",
            "Have the CA write a new list, with `openssl ca -gencrl`. The gateway loads the new \
             file by itself.",
        );
        current.push(alarm(AlarmCode::CertificateEnds, subject, cause));
    }
    let starts = configured.certificate_starts.iter();
    for (subject, _) in starts.filter(|(_, start)| *start > clock) {
        let message = "certificate is not valid yet";
        current.push(alarm(
            AlarmCode::CertificateEarly,
            subject,
            message.to_owned(),
        ));
    }
    for lack in configured
        .config
        .iter()
        .flat_map(|config| &config.unavailable)
    {
        current.push(alarm(
            AlarmCode::Unavailable,
            &lack.path,
            lack.message.clone(),
        ));
    }
    for component in state.components().iter() {
        let failure = component.failure.get().cloned();
        current
            .extend(failure.map(|cause| alarm(AlarmCode::ComponentDown, &component.name, cause)));
    }
    for (name, cause) in state.bind_retries().waiting() {
        current.push(alarm(AlarmCode::ComponentDown, &name, cause));
    }
    if let Some(cause) = state.audit().failure() {
        current.push(alarm(AlarmCode::Unavailable, "telemetry.audit", cause));
    }
    if !state.is_persisting_sessions() {
        current.push(alarm(
            AlarmCode::SessionsNotKept,
            "store",
            SESSIONS_NOT_PERSISTED.to_owned(),
        ));
    }
    for route in state.routes().iter() {
        let name = route.name().as_str();
        if let Some(gaps) = route.engine().gaps()
            && is_recent(AlarmCode::SourceGap, gaps.found_at, now)
        {
            current.push(alarm(AlarmCode::SourceGap, name, gaps.reason));
        }
        if let Some(reason) = route.engine().recreated_source() {
            current.push(alarm(AlarmCode::SourceRecreated, name, reason));
        }
        let evicted = route.dead_letters().and_then(|queue| queue.last_eviction());
        if evicted.is_some_and(|at| is_recent(AlarmCode::DeadLettersEvicted, at, now)) {
            let message = "the dead-letter queue is full; older dead letters are being evicted";
            current.push(alarm(
                AlarmCode::DeadLettersEvicted,
                name,
                message.to_owned(),
            ));
        }
    }
    for queue in state.queues().all() {
        current.extend(subscriptions::abandoned(&queue.describe()));
    }
    for (name, message) in state.orphans() {
        current.push(alarm(AlarmCode::SpoolOrphaned, &name, message));
    }
    current
}

/// Returns an alarm for each route whose pause may have been forgotten.
fn pause_alarms(state: &GatewayState, now: Instant) -> Vec<Alarm> {
    let Some(registry) = state.started_registry() else {
        return Vec::new();
    };
    let mut alarms = Vec::new();
    for route in state.routes().iter() {
        if registry.pauses().needs_reminder(route.id(), now) {
            let name = route.name().as_str();
            let message = "an operator paused the route more than an hour ago".to_owned();
            alarms.push(alarm(AlarmCode::RoutePaused, name, message));
        }
    }
    alarms
}

/// Returns an alarm for each file from which a secret cannot be renewed.
fn secret_alarms(config: &Config) -> Vec<Alarm> {
    // Only its reader knows the format of the token file, and no caller may have presented a token.
    if let Some(token) = &config.admin.token {
        current_tokens(token);
    }
    let mut alarms = Vec::new();
    for (path, error) in Secret::unusable_files(&config.named_files) {
        let path = path.display().to_string();
        // A file that has been unusable since startup has the alarm `unavailable`.
        let mut lacks = config.unavailable.iter();
        if !lacks.any(|lack| lack.message.contains(&path)) {
            let error = hints::complete(&error.to_string()).into_owned();
            let message = format!("cannot use the file: {error}");
            alarms.push(alarm(AlarmCode::FilesRejected, &path, message));
        }
    }
    alarms
}

/// Returns the alarms of the process as a whole.
fn process_alarms(state: &GatewayState, now: Instant) -> Vec<Alarm> {
    let membership = state.membership();
    let mut current = membership.map_or_else(Vec::new, |membership| membership.sample(now));
    if !(state.is_standby() || state.is_retiring() || state.is_draining()) {
        let mut checks = state.readiness_checks().into_iter();
        let problem = checks.find_map(|(_, problem)| problem);
        current.extend(problem.map(|problem| alarm(AlarmCode::NotReady, "process", problem)));
    }
    if !state.reloads().last_succeeded() {
        let message = "the last reload was rejected; the previous configuration remains active";
        current.push(alarm(
            AlarmCode::ReloadRejected,
            "configuration",
            message.to_owned(),
        ));
    }
    if let Some(problem) = state.reloads().file_problem() {
        let message = format!("{problem}; the previous version remains active");
        current.push(alarm(AlarmCode::FilesRejected, "configuration", message));
    }
    if let Some(config) = state.config() {
        current.extend(secret_alarms(&config));
    }
    if state.metrics.value(&STORE_ERRORS, &[("kind", "corrupt")]) > Some(0.0) {
        let message = "the store was damaged; STO004 in the log says how many records were lost";
        current.push(alarm(AlarmCode::StoreRepaired, "store", message.to_owned()));
    }
    if state.metrics.value(&STORE_ERRORS, &[("kind", "missing")]) > Some(0.0) {
        let message = "files of the store were deleted, moved or replaced";
        current.push(alarm(AlarmCode::StoreMissing, "store", message.to_owned()));
    }
    if let Some(registry) = state.started_registry() {
        let persistence = registry.persistence();
        if let Some(cause) = persistence.and_then(|routes| routes.store().write_error()) {
            let message = format!("I/O error while writing to the store: {cause}");
            current.push(alarm(AlarmCode::StoreFailing, "store", message));
        }
        if let Some(rows) = persistence.and_then(|routes| routes.store().undecodable_rows()) {
            for owner in rows.owners() {
                let message =
                    "the store has records that this release cannot decode; they are kept";
                current.push(alarm(
                    AlarmCode::StoreUndecodable,
                    &owner,
                    message.to_owned(),
                ));
            }
        }
        let problems = registry.process().shared::<Credentials>().key_problems();
        let problems = problems.into_iter();
        current.extend(
            problems.map(|(issuer, problem)| alarm(AlarmCode::TokenKeys, &issuer, problem)),
        );
        for (listener, limits) in registry.process().security.reached_limits() {
            let causes = Vec::from_iter(limits.iter().map(ToString::to_string));
            let message = format!("clients are refused: {}", causes.join("; "));
            current.push(alarm(AlarmCode::LimitReached, &listener, message));
        }
        for (login, problems) in registry.process().security.accounts().problems() {
            let message = problems.join("; ");
            current.push(alarm(AlarmCode::LimitReached, login.as_str(), message));
        }
    }
    if state.pressure() != PressureLevel::None {
        let message = "memory is low; new sessions are rejected and routes buffer less";
        current.push(alarm(AlarmCode::MemoryHigh, "process", message.to_owned()));
    }
    // A connection is `rate_limited` only during a lockout.
    let causes = [RefusedCause::Banned, RefusedCause::RateLimited];
    for listener in state.rejection_log().recent_listeners(&causes, now) {
        let message = "clients are rejected after repeated failed logins, or by a ban";
        current.push(alarm(
            AlarmCode::ClientsBanned,
            &listener,
            message.to_owned(),
        ));
    }
    if let Some(limit) = near_file_limit() {
        let message = format!("close to the limit of {limit} open files");
        current.push(alarm(AlarmCode::OpenFiles, "process", message));
    }
    current
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::monitor::active_config::ActiveConfig;

    #[test]
    fn an_expiring_certificate_raises_an_alarm_at_each_stage() {
        let key = weida_core::Fingerprint::of_spki(b"k");
        let state = GatewayState::new("test".into(), key, Default::default());
        let sample = |days: u32| {
            let mut configured = ActiveConfig::default();
            configured.certificates = vec![("tls".into(), SystemTime::now() + DAY * days)];
            state.active_config.store(Arc::new(configured));
            state.sample(Instant::now());
            state.past().alarms().len()
        };
        assert_eq!(
            [15, 14, 8, 7, 2, 1, 0, 0, 90].map(sample),
            [0, 1, 1, 2, 2, 3, 4, 4, 4]
        );
        assert_eq!(state.monitor().alarms(), []);
        let recent = state.past().alarms();
        assert_eq!(recent[0].alarm.message, "certificate has expired");
        assert!(recent.iter().all(|raised| raised.until.is_some()));
    }

    #[test]
    fn alarm_has_the_remedy_of_its_cause_and_does_not_guess_one() {
        let known = Reason::advised("full", "Purge `{route}`.");
        for code in [
            AlarmCode::BrokerDown,
            AlarmCode::ComponentDown,
            AlarmCode::RouteFailing,
            AlarmCode::RouteStuck,
        ] {
            assert_eq!(alarm(code, "a", known.clone()).remedy, "Purge `a`.");
            assert_eq!(alarm(code, "a", "not authorized").remedy, "");
        }
    }

    #[test]
    fn lowest_severity_does_not_change_the_state() {
        let state = GatewayState::new("test".into(), None, Default::default());
        state.set_components(Vec::new());
        state.set_started();
        let with = |code| state.overall_state(&[alarm(code, "a", String::new())]);
        assert_eq!(
            [
                AlarmCode::ClientsBanned,
                AlarmCode::QueueTimeout,
                AlarmCode::DiskFull
            ]
            .map(with),
            ["ready", "degraded", "degraded"]
        );
    }

    #[tokio::test(start_paused = true)]
    async fn start_that_hangs_raises_an_alarm_without_a_sample() {
        let state = GatewayState::new("test".into(), None, Default::default());
        assert_eq!(state.alarms(), []);
        tokio::time::sleep(Duration::from_mins(3)).await;
        assert_eq!(state.alarms()[0].code, AlarmCode::NotReady);
    }

    #[test]
    fn clock_jump_alarm_lasts_ten_minutes() {
        let now = Instant::now();
        let wall = SystemTime::now();
        for stepped in [wall + CLOCK_STEP * 2, wall - CLOCK_STEP * 2] {
            let mut alarms = Alarms::default();
            assert_eq!(alarms.clock_step(now, wall - DAY), None);
            let now = now + DAY;
            assert_eq!(
                alarms.clock_step(now, wall),
                None,
                "both clocks advanced equally"
            );
            assert!(
                alarms
                    .clock_step(now, stepped)
                    .unwrap()
                    .message
                    .ends_with("120 s")
            );
            assert_eq!(
                alarms.clock_step(
                    now + Duration::from_mins(10),
                    stepped + Duration::from_mins(10)
                ),
                None
            );
        }
    }
}
