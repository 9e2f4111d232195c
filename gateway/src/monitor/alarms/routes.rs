//! The alarms that follow from the state and the counters of a route.

use std::collections::HashMap;
use std::time::Duration;

use tokio::time::Instant;
use weida_engine::adapter::{Incident, RoleKind};
use weida_engine::engine::CauseCounts;
use weida_engine::metrics::RouteState;
use weida_engine::remedy::{READ_FASTER, SPEED_UP};
use weida_engine::{DropCause, Reason, Untrusted};

use super::timers::{EventCounts, has_elapsed};
use super::{ALARM_DELAY, Alarm, AlarmCode, alarm};
use crate::monitor::{GatewayState, advice};
use crate::route::RouteHandle;

/// How often the slowest subscribers are looked up, which visits every session.
const LOOKUP_INTERVAL: Duration = Duration::from_secs(30);
/// Fewer failed requests raise no alarm, because their senders notice and can repeat them.
const MIN_FAILED_REQUESTS: u64 = 5;

/// The cause of a wait for which a route has no other reason.
pub(super) const BEHIND: Reason = Reason::advised("the destination has not caught up", SPEED_UP);

/// Returns the alarm of a route that is failing or broken.
pub(super) fn failure(route: &RouteHandle, now: Instant) -> Option<Alarm> {
    let reason = route.engine().failure(now)?;
    let mut failing = alarm(AlarmCode::RouteFailing, route.name().as_str(), reason);
    failing.remedy = advice::for_route(&failing.remedy, route.config());
    Some(failing)
}

/// Removes the advice that the route of an alarm cannot follow.
pub(super) fn limit_advice(alarm: &mut Alarm, route: &RouteHandle) {
    // A listener can have the name of a route.
    if alarm.code != AlarmCode::ClientsRefused {
        alarm.remedy = advice::for_route(&alarm.remedy, route.config());
    }
}

/// Returns the alarms for messages that do not move.
pub(super) fn waits(route: &RouteHandle, started: Instant, now: Instant) -> Vec<Alarm> {
    let name = route.name().as_str();
    let (state, reason) = route.state(now);
    let mut alarms = Vec::new();
    if matches!(state, RouteState::Blocked | RouteState::Retrying) {
        let reason = reason.clone().unwrap_or_default();
        let cause =
            reason.map_text(|text| format!("{} for more than a minute: {text}", state.as_str()));
        alarms.push(alarm(AlarmCode::RouteStuck, name, cause));
    }
    // A backlog from before the start gets the same time to drain as a new one.
    if let Some(oldest) = route.engine().oldest()
        && has_elapsed(ALARM_DELAY, oldest.max(started), now)
    {
        let age = humantime::format_duration(Duration::from_secs((now - oldest).as_secs()));
        let sender = route.engine().main_sender();
        let sender = sender.map(|sender| format!("; most of the backlog is from {sender}"));
        let sender = sender.unwrap_or_default();
        let topic = route.engine().busiest_topic().map(|topic| {
            let topic = Untrusted(topic.as_str());
            format!("; the topic {topic:?} has more messages than can be sent one after another")
        });
        let topic = topic.unwrap_or_default();
        let cause = reason.unwrap_or(BEHIND);
        let cause =
            cause.map_text(|text| format!("a message has waited for {age}: {text}{sender}{topic}"));
        alarms.push(alarm(AlarmCode::MessagesWaiting, name, cause));
    }
    alarms
}

/// Returns the alarms for the route's failed requests, dead letters and counters.
pub(super) fn outcomes(route: &RouteHandle, counts: &mut EventCounts, now: Instant) -> Vec<Alarm> {
    let name = route.name().as_str();
    let counters = route.engine().counters();
    let mut recent = |code, totals: CauseCounts| -> Vec<(DropCause, u64)> {
        let totals = totals.iter().filter(|(_, total)| *total > 0);
        let increases = totals.filter_map(|(cause, total)| {
            let counter = format!("{} {cause}", route.id());
            Some((cause, counts.sample(code, &counter, total, now)?))
        });
        increases.collect()
    };
    let mut alarms = Vec::new();
    if route.config().route.is_request {
        let failed = recent(AlarmCode::RequestsFailed, counters.dropped);
        alarms.extend(failed_requests(name, &failed));
    }
    let dead = recent(AlarmCode::DeadLettersNew, counters.dead_lettered);
    if !dead.is_empty() {
        let stored = route.dead_letters().map_or(0, |queue| queue.size().0);
        alarms.push(new_dead_letters(name, &dead, stored));
    }
    if counters.difference() != 0 {
        let message = format!("{} messages are unaccounted for", counters.difference());
        alarms.push(alarm(AlarmCode::AccountsDiffer, name, message));
    }
    alarms
}

/// Returns the alarm for new dead letters. It advises a replay only while some are `stored`.
fn new_dead_letters(route: &str, dead: &[(DropCause, u64)], stored: usize) -> Alarm {
    let message = format!("new dead letters: {}", list(dead));
    let raised = alarm(AlarmCode::DeadLettersNew, route, message);
    if stored == 0 {
        return raised.with_remedy(
            "The route holds none of them now. If more follow, `weida-gateway tap {route}` shows \
             the error.",
        );
    }
    if dead.iter().all(|(cause, _)| *cause == DropCause::TooLarge) {
        return raised.with_remedy(
            "Raise the size limit that `weida-gateway routes dead list {route}` shows, or send \
             smaller messages. `weida-gateway routes dead replay {route}` sends only those whose \
             payload was kept. The route's own limit is `max_message_bytes`.",
        );
    }
    raised
}

fn failed_requests(route: &str, failed: &[(DropCause, u64)]) -> Option<Alarm> {
    let total: u64 = failed.iter().map(|(_, count)| *count).sum();
    if total < MIN_FAILED_REQUESTS {
        return None;
    }
    let message = format!("failed requests: {}", list(failed));
    Some(alarm(AlarmCode::RequestsFailed, route, message))
}

/// Returns the incident for the copies that the route's weida subscribers have missed.
pub(super) fn missed_copies(route: &RouteHandle, state: &GatewayState) -> Incident {
    let topics = route.topic_drops().into_iter();
    let missed = topics.map(|topic| topic.subscriber_budget + topic.subscriber_queue);
    let name = route.slow_subscriber().map(|key| {
        let links = state.peers().links();
        let site = links.sites.iter().find(|site| site.key == key);
        site.map_or(key, |site| site.name.clone())
    });
    Incident::slow_subscriber(route.name().as_str().into(), name.as_deref(), missed.sum())
}

fn list(counts: &[(DropCause, u64)]) -> String {
    let parts = counts
        .iter()
        .map(|(cause, count)| format!("{count} ({cause})"));
    Vec::from_iter(parts).join(", ")
}

/// The client with the longest queue in each protocol.
#[derive(Debug, Default)]
pub(super) struct SlowestClients {
    by_protocol: HashMap<String, String>,
    looked_up_at: Option<Instant>,
}

impl SlowestClients {
    /// Adds the client's name to the alarm of a route that waits for a subscriber.
    pub(super) fn name_in(
        &mut self,
        alarm: &mut Alarm,
        route: &RouteHandle,
        state: &GatewayState,
        now: Instant,
    ) {
        if ![READ_FASTER, SPEED_UP].contains(&&*alarm.remedy) {
            return;
        }
        let to = &route.config().to;
        if to.adapter.role != RoleKind::Listener {
            return;
        }
        if self
            .looked_up_at
            .is_none_or(|at| now >= at + LOOKUP_INTERVAL)
        {
            self.looked_up_at = Some(now);
            self.look_up(state);
        }
        if let Some(client) = self.by_protocol.get(to.adapter.protocol) {
            READ_FASTER.clone_into(&mut alarm.remedy);
            alarm.message += &format!("; {client} has the longest queue");
        }
    }

    fn look_up(&mut self, state: &GatewayState) {
        let mut sessions = state.sessions();
        sessions.retain(|session| session.queued > 0);
        sessions.sort_by_key(|session| session.queued_bytes);
        self.by_protocol.clear();
        for session in sessions {
            let place = session.address.as_deref().unwrap_or("offline");
            let client = format!("client {:?} ({place})", Untrusted(&session.unproved_id));
            self.by_protocol.insert(session.protocol, client);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replay_is_advised_only_while_dead_letters_are_stored() {
        let remedy = |stored| new_dead_letters("up", &[(DropCause::Expired, 1)], stored).remedy;
        assert!(remedy(1).contains("replay up"));
        assert!(!remedy(0).contains("replay"));
    }

    #[test]
    fn replay_of_oversized_messages_is_not_promised() {
        let remedy = new_dead_letters("up", &[(DropCause::TooLarge, 1)], 1).remedy;
        assert!(remedy.contains("only those whose payload was kept"));
    }

    #[test]
    fn only_repeated_failures_of_requests_raise_an_alarm() {
        let failed = [(DropCause::Expired, 4), (DropCause::Unroutable, 1)];
        assert_eq!(failed_requests("ask", &failed[..1]), None);
        let raised = failed_requests("ask", &failed).unwrap();
        assert!(raised.remedy.contains("responder"));
    }
}
