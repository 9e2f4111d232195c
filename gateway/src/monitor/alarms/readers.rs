//! The alarm for a route that holds up the path that it reads.

use std::collections::HashSet;
use std::sync::Arc;

use tokio::time::Instant;
use weida_engine::metrics::RouteState;

use super::{Alarm, alarm};
use crate::route::RouteHandle;

const WAITS: [&str; 2] = ["route_stuck", "messages_waiting"];

/// Replaces the alarms of the writers that wait for a reader with one alarm about that reader.
pub(super) fn name_the_cause(alarms: &mut Vec<Alarm>, routes: &[Arc<RouteHandle>], now: Instant) {
    let mut waiting = HashSet::new();
    let mut awaited = HashSet::new();
    for writer in routes {
        for reader in writer.awaited_readers() {
            waiting.insert(writer.name().as_str());
            awaited.insert(reader);
        }
    }
    alarms.retain(|alarm| !(WAITS.contains(&&*alarm.code) && waiting.contains(&*alarm.subject)));
    for reader in routes.iter().filter(|route| awaited.contains(route.name())) {
        let name = reader.name().as_str();
        // This reader only passes on the wait for a reader of the next path.
        if waiting.contains(name) {
            continue;
        }
        let is_own = |alarm: &Alarm| alarm.code == "route_stuck" && alarm.subject == name;
        let own = alarms.extract_if(.., |alarm| is_own(alarm)).next();
        let mut stuck = own.unwrap_or_else(|| without_own_alarm(reader, now));
        let path = reader
            .config()
            .source
            .address
            .as_deref()
            .unwrap_or_default();
        stuck.message += &format!("; the writers and the other readers of {path} wait for it");
        alarms.push(stuck);
    }
}

/// Describes a reader that would be healthy if it had the path to itself.
fn without_own_alarm(reader: &RouteHandle, now: Instant) -> Alarm {
    let name = reader.name().as_str();
    let (state, reason) = reader.state(now);
    let reason = reason.unwrap_or_else(|| "the destination has not caught up".into());
    let stuck = alarm("route_stuck", name, reason.into_owned());
    if state == RouteState::Paused {
        return stuck.with_remedy("Run `weida-gateway routes resume NAME`.");
    }
    stuck.with_remedy_for_cause()
}
