//! The alarm for a route that holds up the path that it reads.

use std::collections::HashSet;
use std::sync::Arc;

use tokio::time::Instant;

use super::routes::BEHIND;
use super::{Alarm, AlarmCode, alarm};
use crate::route::RouteHandle;

const WAITS: [AlarmCode; 2] = [AlarmCode::RouteStuck, AlarmCode::MessagesWaiting];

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
    alarms.retain(|alarm| !(WAITS.contains(&alarm.code) && waiting.contains(&*alarm.subject)));
    for reader in routes.iter().filter(|route| awaited.contains(route.name())) {
        let name = reader.name().as_str();
        // This reader only passes on the wait for a reader of the next path.
        if waiting.contains(name) {
            continue;
        }
        let is_own = |alarm: &Alarm| alarm.code == AlarmCode::RouteStuck && alarm.subject == name;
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
    let (_, reason) = reader.state(now);
    alarm(AlarmCode::RouteStuck, name, reason.unwrap_or(BEHIND))
}
