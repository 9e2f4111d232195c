//! The alarm for routes and queues that have used their share of the store.

use weida_engine::engine::Overflow;

use super::GatewayState;
use super::alarms::{Alarm, alarm};
use crate::config::RouteConfig;
use crate::storage::{RouteStorage, StoreLimit};

/// The most other routes that an alarm names.
const MAX_NAMED: usize = 10;

impl GatewayState {
    pub(super) fn store_full_alarms(&self) -> Vec<Alarm> {
        let mut alarms = Vec::new();
        let routes = self.routes();
        for route in routes.iter() {
            let Some(limit) = route.storage().and_then(RouteStorage::reached_limit) else {
                continue;
            };
            let others = routes.iter().filter(|other| {
                other.name() != route.name() && may_share_session(route.config(), other.config())
            });
            let others: Vec<_> = others.map(|other| format!("`{}`", other.name())).collect();
            let name = route.name().as_str();
            let message = describe(&format!("route `{name}`"), limit, others);
            alarms.push(alarm("store_full", name, message));
        }
        let registry = self.started_registry();
        if let Some(persistence) = registry.as_ref().and_then(|routes| routes.persistence()) {
            for (name, limit) in persistence.full_queues() {
                let message = describe(&format!("`{name}`"), limit, Vec::new());
                alarms.push(alarm("store_full", name.as_str(), message));
            }
        }
        alarms
    }
}

/// Returns whether one session, which is acknowledged in order, can feed both routes.
fn may_share_session(route: &RouteConfig, other: &RouteConfig) -> bool {
    let (Some(from), Some(other_from)) = (&route.from, &other.from) else {
        return false;
    };
    // At a broker, a route that spills has a session of its own.
    let is_separate = from.section.has("broker")
        && [route.settings.overflow, other.settings.overflow].contains(&Overflow::Spill);
    route.source.needs_prompt_acks && from.instance == other_from.instance && !is_separate
}

fn describe(subject: &str, limit: StoreLimit, mut others: Vec<String>) -> String {
    let remedy = match limit {
        StoreLimit::Size => "raise `store.max_bytes` and reload",
        StoreLimit::Disk => "free disk space (`store.min_free_disk` stays unused)",
        StoreLimit::Tenant => "raise the tenant's `store_bytes` and restart",
    };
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
         messages.{others} Let the backlog drain, or {remedy}"
    )
}
