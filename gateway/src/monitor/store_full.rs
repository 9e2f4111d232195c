//! The alarms for a full disk or store, and for routes and queues that have used their share of the store.

use weida_engine::adapter::RoleKind;
use weida_engine::store::StoreSpace;
use weida_engine::store::shares::MARGIN_PERCENT;

use super::GatewayState;
use super::alarms::{Alarm, AlarmCode, alarm};
use crate::config::RouteConfig;
use crate::storage::{RouteStorage, StoreLimit};

/// The most other routes that an alarm names.
const MAX_NAMED: usize = 10;
/// A backlog stops just short of the margin.
const FULL_PERCENT: u64 = 99 - MARGIN_PERCENT;

impl GatewayState {
    /// `has_refused` is whether the store has recently refused a write for lack of room.
    pub(super) fn store_full_alarms(&self, has_refused: bool) -> Vec<Alarm> {
        let mut alarms = Vec::new();
        let routes = self.routes();
        let registry = self.started_registry();
        let persistence = registry.as_ref().and_then(|routes| routes.persistence());
        let space_error = persistence.and_then(|routes| routes.store().space_error());
        let space_error = space_error.as_deref();
        for route in routes.iter() {
            let Some(limit) = route.storage().and_then(RouteStorage::reached_limit) else {
                continue;
            };
            if let (StoreLimit::Disk, Some(error)) = (limit, space_error) {
                alarms.push(no_space(route.name().as_str(), error));
                continue;
            }
            let others = routes.iter().filter(|other| {
                other.name() != route.name() && may_share_session(route.config(), other.config())
            });
            let others: Vec<_> = others.map(|other| format!("`{}`", other.name())).collect();
            let name = route.name().as_str();
            let mut message = describe(&format!("route `{name}`"), others);
            if let Some(sender) = route.engine().main_sender() {
                message += &format!(" Most of its backlog is from {sender}.");
            }
            alarms.push(alarm(AlarmCode::StoreFull, name, message).with_remedy(remedy(limit)));
        }
        if let Some(persistence) = persistence {
            for (name, limit) in persistence.full_queues() {
                if let (StoreLimit::Disk, Some(error)) = (limit, space_error) {
                    alarms.push(no_space(name.as_str(), error));
                    continue;
                }
                let message = describe(&format!("`{name}`"), Vec::new());
                alarms.push(
                    alarm(AlarmCode::StoreFull, name.as_str(), message).with_remedy(remedy(limit)),
                );
            }
            // The alarm of a route or queue already names the limit.
            let space = persistence.store().space();
            let of_store = space.and_then(|space| store_alarm(space, has_refused, space_error));
            let is_first = alarms.is_empty();
            alarms.extend(of_store.filter(|alarm| is_first || alarm.code == AlarmCode::DiskFull));
        }
        alarms
    }
}

/// Returns the alarm for a write that the operating system has refused with `error`.
fn no_space(subject: &str, error: &str) -> Alarm {
    let message =
        format!("the disk has refused a write, so the source may be discarding messages: {error}");
    alarm(AlarmCode::StoreFull, subject, message).with_remedy(
        "Free disk space or inodes (`df -h` and `df -i` show which is short), or raise the disk \
         quota.",
    )
}

fn store_alarm(space: StoreSpace, has_refused: bool, space_error: Option<&str>) -> Option<Alarm> {
    if space.available_disk_bytes == 0 {
        let message = "the disk is full down to `store.min_free_disk`, so the store cannot grow";
        return Some(alarm(AlarmCode::DiskFull, "store", message.to_owned()));
    }
    if has_refused && let Some(error) = space_error {
        return Some(no_space("store", error));
    }
    let on_disk = space.bytes.saturating_add(space.available_disk_bytes);
    let (limit, max_bytes) = if on_disk < space.max_bytes {
        (StoreLimit::Disk, on_disk)
    } else {
        (StoreLimit::Size, space.max_bytes)
    };
    let message = if space.bytes >= max_bytes / 100 * FULL_PERCENT {
        "the store has no room for more backlog"
    } else if has_refused {
        "the store has refused a write for lack of room"
    } else {
        return None;
    };
    Some(alarm(AlarmCode::StoreFull, "store", message.to_owned()).with_remedy(remedy(limit)))
}

/// Returns whether one session, which is acknowledged in order, can feed both routes.
fn may_share_session(route: &RouteConfig, other: &RouteConfig) -> bool {
    let (Some(from), Some(other_from)) = (&route.from, &other.from) else {
        return false;
    };
    // At a broker, a route that spills has a session of its own.
    let is_separate = from.adapter.role == RoleKind::Broker
        && (route.settings.spool.spills || other.settings.spool.spills);
    let has_same_source =
        from.instance == other_from.instance && route.source.address == other.source.address;
    route.source.origin.flow.needs_prompt_acks() && has_same_source && !is_separate
}

pub(super) const fn remedy(limit: StoreLimit) -> &'static str {
    match limit {
        StoreLimit::Size => "Let the backlog drain, or raise `store.max_bytes` and reload.",
        StoreLimit::Disk => "Free disk space. The store leaves `store.min_free_disk` unused.",
    }
}

fn describe(subject: &str, mut others: Vec<String>) -> String {
    if others.len() > MAX_NAMED {
        let unnamed = others.split_off(MAX_NAMED).len();
        others.push(format!("{unnamed} more"));
    }
    let others = if others.is_empty() {
        String::new()
    } else {
        format!(
            " Other routes wait too where they share its session: {}.",
            others.join(", ")
        )
    };
    format!(
        "{subject} has used its share of the store and waits, so the source may be discarding \
         messages.{others}"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refusal_by_the_system_is_quoted_although_bytes_are_free() {
        let space = StoreSpace {
            bytes: 1 << 20,
            max_bytes: 1 << 30,
            available_disk_bytes: 1 << 30,
        };
        let error = Some("No space left on device");
        let raised = store_alarm(space, true, error).unwrap();
        assert!(raised.message.ends_with("No space left on device"));
        assert!(raised.remedy.contains("df -i"));
        assert_eq!(store_alarm(space, false, error), None);
    }
}
